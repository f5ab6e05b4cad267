//! Shell: `SENTINEL`, `ROLE` and the channels of Sentinel's events.
//!
//! Every port is a Sentinel as well as a server. The ports [agree](super::primary) on one of them as the
//! primary, and announce its successor when it fails. A port that is [down](super::health) names
//! the last one that it knew. If that was itself, it closes the connection, so that the client asks
//! the next in its list.

use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::sleep;

use super::primary::{NamedPort, SILENCE_MAX};
use super::replicas;
use super::shared::Shared;
use crate::kv::redis::args::Args;
use crate::kv::redis::glob::Glob;
use crate::kv::redis::reply::{Answer, Reply, shown};

const SUBCOMMANDS: [&str; 11] = [
    "CKQUORUM",
    "GET-MASTER-ADDR-BY-NAME",
    "GET-PRIMARY-ADDR-BY-NAME",
    "MASTER",
    "MASTERS",
    "MYID",
    "PRIMARIES",
    "PRIMARY",
    "REPLICAS",
    "SENTINELS",
    "SLAVES",
];
/// The channels of Sentinel's specification. Most have no event here.
const CHANNELS: &str = "+switch-master switch-master +sdown -sdown +odown -odown +slave +replica \
    +sentinel -dup-sentinel +reset-master +new-epoch +try-failover +elected-leader +failover-detected \
    +failover-end +failover-end-for-timeout +selected-slave +slave-reconf-sent +slave-reconf-inprog \
    +slave-reconf-done +replica-reconf-done +convert-to-slave +tilt -tilt";
/// How long the first client of a port waits, so that the next port that it asks has heard of this one.
const INTRODUCTION_DELAY: Duration = Duration::from_millis(50);
/// How long a port that is down delays `ROLE`. Clients give up after a number of wrong roles.
const ROLE_DELAY: Duration = Duration::from_secs(2);

/// Whether a subscription is made for Sentinel's events, unlike a pattern such as `*`.
pub(super) fn is_for_events(name: &[u8], glob: Option<&Glob>) -> bool {
    let matches = |channel: &[u8]| glob.map_or(name == channel, |it| it.matches(channel, &mut 0));
    // An application's own patterns, such as `s*`, must not pass for one of these.
    let is_specific = matches!(name.first(), Some(b'+' | b'-' | b'[')) || name == b"switch-master";
    is_specific && CHANNELS.split(' ').any(|channel| matches(channel.as_bytes()))
}

/// Runs `SENTINEL` for a client that has connected to `address`.
pub(super) async fn answer(port: &Shared, address: SocketAddr, args: &mut Args<'_>) -> Answer {
    let subcommand = args.option(&SUBCOMMANDS).ok_or_else(|| args.unknown_subcommand())?;
    let has_name = !matches!(subcommand, "MASTERS" | "MYID" | "PRIMARIES");
    let name = has_name.then(|| args.word()).transpose()?.map(|it| shown(it)).unwrap_or_default();
    args.end()?;
    let sentinel = &port.sentinel;
    port.health.has_sentinel_clients.store(true, Ordering::Relaxed);
    // A name with a space would add a word to the events.
    if !name.is_empty() && !name.contains(char::is_whitespace) {
        sentinel.remember(&name);
    }
    if sentinel.reached_at(address) {
        sleep(INTRODUCTION_DELAY).await;
    }
    while sentinel.is_new() {
        sleep(INTRODUCTION_DELAY).await;
    }
    let others = |ports: Vec<NamedPort>, flags| {
        Reply::array(ports.iter().map(|it| Reply::map(other(it, flags))))
    };
    Ok(match subcommand {
        "CKQUORUM" => {
            port.health.check().map(|()| Reply::Status("OK the node reaches a leader"))?
        }
        "MASTER" | "PRIMARY" => primary(port, address, &name),
        "MASTERS" | "PRIMARIES" => {
            Reply::array(sentinel.names().iter().map(|name| primary(port, address, name)))
        }
        "MYID" => port.node.incarnation().to_string().into(),
        "REPLICAS" | "SLAVES" => others(sentinel.replicas(), "slave"),
        "SENTINELS" => others(sentinel.sentinels(), "sentinel"),
        _ if port.health.is_down() => (sentinel.last_primary())
            .map_or(Reply::NullArray, |it| Reply::pair(it.host, it.port.to_string())),
        _ => {
            let address = sentinel.primary(address).address;
            Reply::pair(address.host, address.port.to_string())
        }
    })
}

/// Runs `ROLE`. A port that is down looks like a replica that has lost its primary.
pub(super) async fn role(port: &Shared) -> Reply {
    if port.health.is_down() && !port.sentinel.has_explicit_errors() {
        sleep(ROLE_DELAY).await;
    }
    let replica = |host: &str, port: u16, state: &str, offset: i64| {
        vec!["slave".into(), host.into(), u64::from(port).into(), state.into(), offset.into()]
    };
    Reply::Array(match port.sentinel.followed() {
        _ if port.health.is_down() => replica("", 0, "connect", -1),
        Some(primary) => replica(&primary.host, primary.port, "connected", 0),
        None => vec!["master".into(), Reply::Integer(0), Reply::Array(Vec::new())],
    })
}

type PortFields = Vec<(&'static str, Reply)>;

fn primary(port: &Shared, address: SocketAddr, name: &str) -> Reply {
    let flags = if port.health.is_down() { "s_down,o_down,master" } else { "master" };
    let mut fields = describe(name, &port.sentinel.primary(address), flags);
    let sentinels = port.sentinel.sentinels().len().max(replicas::connected(&port.store));
    fields.extend([
        ("role-reported", "master".into()),
        ("num-slaves", port.sentinel.replicas().len().to_string().into()),
        ("num-other-sentinels", sentinels.to_string().into()),
        ("quorum", "1".into()),
    ]);
    Reply::map(fields)
}

fn other(port: &NamedPort, flags: &'static str) -> PortFields {
    let mut fields = describe(&format!("{}:{}", port.address.host, port.address.port), port, flags);
    if flags == "slave" {
        fields.extend([("role-reported", "slave".into()), ("master-link-status", "ok".into())]);
    }
    fields
}

fn describe(name: &str, NamedPort { address, run_id }: &NamedPort, flags: &str) -> PortFields {
    let fields = [
        ("name", name.to_owned()),
        ("ip", address.host.clone()),
        ("port", address.port.to_string()),
        ("runid", run_id.clone()),
        ("flags", flags.to_owned()),
        ("down-after-milliseconds", SILENCE_MAX.as_millis().to_string()),
    ];
    fields.into_iter().map(|(name, value)| (name, Bytes::from(value).into())).collect()
}
