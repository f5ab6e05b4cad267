//! Shell: The introspection commands: `HELLO`, `INFO`, `CONFIG` and `COMMAND`.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::timeout;

use super::request::PORT_COMMANDS;
use super::shared::{CONNECTIONS_MAX, Shared};
use crate::kv::VALUE_BYTES_MAX;
use crate::kv::layout::DATABASE_COUNT;
use crate::kv::redis::args::Args;
use crate::kv::redis::commands;
use crate::kv::redis::glob::Glob;
use crate::kv::redis::reply::{Answer, OK, Reply, require, shown};
use crate::kv::{Eviction, Usage};
use crate::port::problem::Problem;
use crate::port::traffic::Traffic;

/// The Redis version that the port reports. Client libraries use it to decide which commands to
/// send.
const REDIS_VERSION: &str = "7.2.0";
/// How long `INFO` waits for the store. Clients send `INFO` when they connect, and connecting must
/// work without a quorum.
const STORE_TIMEOUT: Duration = Duration::from_millis(500);
/// Name fragments of settings that only affect how Redis lays out or frees memory.
const LAYOUT: [&str; 7] =
    ["-listpack-", "-ziplist-", "-intset-", "list-compress-", "stream-node-", "lazyfree-", "hz"];

pub(super) fn hello(id: u64, is_resp3: bool) -> Reply {
    Reply::map([
        ("server", "zmesh".into()),
        ("version", REDIS_VERSION.into()),
        ("proto", Reply::Integer(if is_resp3 { 3 } else { 2 })),
        ("id", id.into()),
        ("mode", "standalone".into()),
        ("role", "master".into()),
        ("modules", Reply::Array(Vec::new())),
    ])
}

pub(super) async fn info(port: &Shared, traffic: &Traffic, requested: &[Bytes]) -> Reply {
    let is_requested =
        |name: &str| requested.iter().any(|it| it.eq_ignore_ascii_case(name.as_bytes()));
    let is_all =
        requested.is_empty() || ["all", "default", "everything"].into_iter().any(is_requested);
    let mut sections = Vec::new();
    for name in [
        "Server",
        "Clients",
        "Memory",
        "Persistence",
        "Stats",
        "Replication",
        "Cluster",
        "Keyspace",
    ] {
        if is_all || is_requested(name) {
            let lines = timeout(STORE_TIMEOUT, section(port, traffic, name))
                .await
                .ok()
                .flatten()
                .unwrap_or_default();
            sections.push(format!("# {name}\n{lines}"));
        }
    }
    sections.join("\n").replace('\n', "\r\n").into()
}

async fn section(port: &Shared, traffic: &Traffic, name: &str) -> Option<String> {
    Some(match name {
        "Server" => format!(
            "redis_version:{REDIS_VERSION}\nredis_mode:standalone\nserver_name:zmesh\nzmesh_version:{}\n\
             zmesh_node:{}\narch_bits:{}\nprocess_id:{}\nuptime_in_seconds:{}\n",
            env!("CARGO_PKG_VERSION"),
            port.node.id(),
            usize::BITS,
            std::process::id(),
            port.node.clock().now().since_start().as_secs(),
        ),
        "Clients" => format!(
            "connected_clients:{}\nblocked_clients:{}\nmaxclients:{CONNECTIONS_MAX}\n",
            traffic.connections(),
            port.clients.lock().blocked(),
        ),
        "Memory" => {
            let usage = port.store.kv.usage().await.ok()?;
            format!(
                "used_memory:{}\nmaxmemory:{}\nmaxmemory_policy:{}\n",
                usage.state.bytes,
                usage.state.limits.bytes_max,
                policy(&usage)
            )
        }
        "Persistence" => "loading:0\n".to_owned(),
        "Stats" => {
            let evicted = port.store.kv.usage().await.map_or(0, |usage| usage.evicted);
            format!(
                "total_connections_received:{}\nrejected_connections:{}\nevicted_keys:{evicted}\n",
                port.clients.lock().total,
                traffic.refused(),
            )
        }
        // Every node accepts writes, so clients need not know the other nodes.
        "Replication" => "role:master\nconnected_slaves:0\n".to_owned(),
        "Cluster" => "cluster_enabled:0\n".to_owned(),
        _ => {
            let (keys, usage) = tokio::join!(port.store.number("dbsize"), port.store.kv.usage());
            format!("db0:keys={},expires={},avg_ttl=0\n", keys?, usage.ok()?.expiring)
        }
    })
}

/// The Redis policy that is closest to the store's.
fn policy(usage: &Usage) -> &'static str {
    if usage.eviction == Eviction::Off { "noeviction" } else { "volatile-lru" }
}

pub(super) async fn config(port: &Shared, args: &mut Args<'_>) -> Answer {
    // Clients ask for the other settings when they connect, so only the policy waits for the store.
    let names_policy = args.clone().rest().iter().any(|word| {
        let glob = Glob::new(&word.to_ascii_lowercase());
        glob.is_ok_and(|glob| glob.matches(b"maxmemory-policy", &mut 0))
    });
    let usage = match names_policy {
        true => port.store.kv.usage().await.map_err(|error| Problem::from(error).of_read())?,
        false => Usage::default(),
    };
    let (clients, bytes) = (CONNECTIONS_MAX.to_string(), VALUE_BYTES_MAX.to_string());
    let databases = DATABASE_COUNT.to_string();
    let settings = [
        ("appendonly", "yes"),
        ("cluster-enabled", "no"),
        ("databases", &databases),
        ("maxclients", &clients),
        ("maxmemory-policy", policy(&usage)),
        ("notify-keyspace-events", ""),
        ("proto-max-bulk-len", &bytes),
        ("save", ""),
        ("timeout", "0"),
    ];
    if args.option(&["GET", "SET"]).ok_or_else(|| args.unknown_subcommand())? == "SET" {
        let changes_nothing = |[name, value]: &[Bytes; 2]| {
            settings.contains(&(&shown(name), &shown(value)))
                || LAYOUT.iter().any(|part| shown(name).contains(part))
        };
        let error = "ERR CONFIG SET is not supported: `zmesh config print` shows the settings";
        return require(args.pairs()?.iter().all(changes_nothing), error).map(|()| OK);
    }
    let globs = args
        .rest()
        .iter()
        .map(|it| Glob::new(&it.to_ascii_lowercase()))
        .collect::<Answer<Vec<_>>>()?;
    let found = settings
        .into_iter()
        .filter(|(name, _)| globs.iter().any(|glob| glob.matches(name.as_bytes(), &mut 0)));
    Ok(Reply::map(found.map(|(name, value)| (name, value.into()))))
}

pub(super) fn command(args: &mut Args<'_>) -> Answer {
    let of_store = commands::all()
        .map(|it| (it.name, (it.arity, Some(if it.is_write { "write" } else { "readonly" }))));
    let all = of_store.chain(PORT_COMMANDS.iter().map(|&(name, arity)| (name, (arity, None))));
    let all: BTreeMap<_, _> = all.filter(|(name, _)| !name.starts_with('_')).collect();
    let describe = |name: &str| {
        let (arity, flag) = *all.get(name)?;
        let known = [
            name.into(),
            i64::from(arity).into(),
            Reply::Set(flag.map(Reply::Status).into_iter().collect()),
        ];
        // Key positions matter only to Redis Cluster clients.
        let rest = [vec![Reply::Integer(0); 3], vec![Reply::Array(Vec::new()); 4]];
        Some(Reply::array(known.into_iter().chain(rest.concat())))
    };
    match (args.option(&["COUNT", "LIST", "INFO"]), args.rest()) {
        (Some("COUNT"), []) => Ok(all.len().into()),
        (Some("LIST"), []) => Ok(Reply::array(all.keys().copied())),
        (_, []) => Ok(Reply::array(all.keys().map(|name| describe(name)))),
        (Some("INFO"), names) => {
            Ok(Reply::array(names.iter().map(|it| describe(&shown(it).to_ascii_lowercase()))))
        }
        // This includes `DOCS`, so redis-cli falls back to its built-in help.
        _ => Err(args.unknown_subcommand()),
    }
}
