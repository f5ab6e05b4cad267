//! Shell: `SENTINEL` and `ROLE`.
//!
//! Every port accepts writes. So it acts as a Sentinel that names the port itself as the primary,
//! for as long as it [reaches a leader](super::health). A client then asks the next one in its list.

use std::net::SocketAddr;
use std::sync::atomic::Ordering;

use bytes::Bytes;

use super::shared::Shared;
use crate::kv::redis::args::Args;
use crate::kv::redis::reply::{Answer, Reply, shown};

/// The name of the primary in Redis's sample configuration.
const USUAL_NAME: &str = "mymaster";
const SUBCOMMANDS: [&str; 8] = [
    "CKQUORUM",
    "GET-MASTER-ADDR-BY-NAME",
    "GET-PRIMARY-ADDR-BY-NAME",
    "MASTER",
    "MASTERS",
    "REPLICAS",
    "SENTINELS",
    "SLAVES",
];

/// Runs `SENTINEL` for a client that has connected to `address`.
pub(super) fn answer(port: &Shared, address: SocketAddr, args: &mut Args<'_>) -> Answer {
    let subcommand = args.option(&SUBCOMMANDS).ok_or_else(|| args.unknown_subcommand())?;
    let name = (subcommand != "MASTERS").then(|| args.word()).transpose()?.map(|it| shown(it));
    args.end()?;
    port.health.has_sentinel_clients.store(true, Ordering::Relaxed);
    let (ip, number) = (address.ip().to_canonical().to_string(), address.port().to_string());
    let primary = |name: &str| {
        let flags = if port.health.is_down() { "s_down,o_down,master" } else { "master" };
        let fields = [
            ("name", name),
            ("ip", &ip),
            ("port", &number),
            ("runid", &port.node.incarnation().to_string()),
            ("flags", flags),
            ("role-reported", "master"),
            ("num-slaves", "0"),
            ("num-other-sentinels", &super::replicas::connected(&port.store).to_string()),
            ("quorum", "1"),
        ];
        Reply::map(fields.map(|(name, value)| (name, Bytes::from(value.to_owned()).into())))
    };
    Ok(match subcommand {
        "CKQUORUM" => {
            port.health.check().map(|()| Reply::Status("OK the node reaches a leader"))?
        }
        "MASTER" => primary(&name.unwrap_or_default()),
        "MASTERS" => Reply::array([USUAL_NAME, &port.node.status().cluster].map(primary)),
        "REPLICAS" | "SENTINELS" | "SLAVES" => Reply::Array(Vec::new()),
        _ if port.health.is_down() => Reply::NullArray,
        _ => Reply::pair(ip.clone(), number.clone()),
    })
}

/// Runs `ROLE`. A port that is down looks like a replica that has lost its primary.
pub(super) fn role(port: &Shared) -> Reply {
    Reply::Array(if port.health.is_down() {
        vec!["slave".into(), "".into(), Reply::Integer(0), "connect".into(), Reply::Integer(-1)]
    } else {
        vec!["master".into(), Reply::Integer(0), Reply::Array(Vec::new())]
    })
}
