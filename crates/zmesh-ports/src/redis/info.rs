//! Shell: `INFO`. A field of Redis that has no true value here is left out.

use std::fmt::Display;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::timeout;
use zmesh_mesh::internals::*;

use super::channels::Census;
use super::introspection::{self, REDIS_VERSION, policy};
use super::replicas;
use super::shared::{CONNECTIONS_MAX, Shared};
use super::statistics::{CommandTotals, INVALID};
use crate::kv::Usage;
use crate::kv::redis::reply::{Answer, OK, Reply};
use crate::port::traffic::Traffic;

/// How long `INFO` waits for the store. Clients send `INFO` when they connect, and connecting must
/// work without a quorum.
const STORE_TIMEOUT: Duration = Duration::from_millis(500);
/// The one section that is not shown by default.
const COMMANDS: &str = "Commandstats";
const SECTIONS: [&str; 10] = [
    "Server",
    "Clients",
    "Memory",
    "Persistence",
    "Stats",
    "Replication",
    COMMANDS,
    "Errorstats",
    "Cluster",
    "Keyspace",
];

pub(super) async fn info(port: &Shared, traffic: &Traffic, requested: &[Bytes]) -> Reply {
    let names = |name: &str| requested.iter().any(|it| it.eq_ignore_ascii_case(name.as_bytes()));
    let is_shown = |name: &str| {
        let is_default = (requested.is_empty() || names("default")) && name != COMMANDS;
        is_default || names(name) || names("all") || names("everything")
    };
    let usage = async {
        let is_needed = is_shown("Memory") || is_shown("Stats");
        timeout(STORE_TIMEOUT, is_needed.then(|| port.store.kv.usage())?).await.ok()?.ok()
    };
    let keyspace =
        async { timeout(STORE_TIMEOUT, is_shown("Keyspace").then(|| keyspace(port))?).await.ok()? };
    let scripts =
        async { timeout(STORE_TIMEOUT, is_shown("Memory").then(|| scripts(port))?).await.ok()? };
    let (usage, keyspace, scripts) = tokio::join!(usage, keyspace, scripts);
    let sections = SECTIONS.into_iter().filter(|name| is_shown(name)).map(|name| {
        let lines = match name {
            "Server" => server(port),
            "Clients" => clients(port, traffic),
            "Memory" => {
                usage.as_ref().map(memory).unwrap_or_default()
                    + scripts.as_deref().unwrap_or_default()
            }
            "Persistence" => lines(&[("loading", &0), ("async_loading", &0)]),
            "Stats" => stats(port, traffic, usage.as_ref()),
            "Replication" => replication(port),
            COMMANDS => commands(port, traffic),
            "Errorstats" => errors(port),
            "Cluster" => lines(&[("cluster_enabled", &0)]),
            _ => keyspace.clone().unwrap_or_default(),
        };
        format!("# {name}\n{lines}")
    });
    sections.collect::<Vec<_>>().join("\n").replace('\n', "\r\n").into()
}

fn lines(fields: &[(&str, &dyn Display)]) -> String {
    fields.iter().map(|(name, value)| format!("{name}:{value}\n")).collect()
}

fn server(port: &Shared) -> String {
    let uptime = port.node.clock().now().since_start().as_secs();
    lines(&[
        ("redis_version", &REDIS_VERSION),
        ("redis_mode", &"standalone"),
        ("server_name", &"zmesh"),
        ("zmesh_version", &env!("CARGO_PKG_VERSION")),
        ("zmesh_node", port.node.id()),
        ("os", &format!("{} {}", std::env::consts::OS, std::env::consts::ARCH)),
        ("arch_bits", &usize::BITS),
        ("process_id", &std::process::id()),
        ("run_id", &port.node.incarnation()),
        ("tcp_port", port.tcp_port.get().unwrap_or(&0)),
        ("server_time_usec", &port.node.wall().unix_ms().saturating_mul(1_000)),
        ("uptime_in_seconds", &uptime),
        ("uptime_in_days", &(uptime / 86_400)),
    ])
}

fn clients(port: &Shared, traffic: &Traffic) -> String {
    let [keys, keys_of_groups] = port.waiters.keys();
    let clients = port.clients.lock();
    lines(&[
        ("connected_clients", &traffic.connections()),
        ("maxclients", &CONNECTIONS_MAX),
        ("blocked_clients", &clients.count(|client| client.unblock.is_some())),
        ("tracking_clients", &0),
        ("pubsub_clients", &clients.count(|client| client.is_subscribed)),
        ("total_blocking_keys", &keys),
        ("total_blocking_keys_on_nokey", &keys_of_groups),
    ])
}

fn memory(usage: &Usage) -> String {
    let used = usage.state.bytes;
    let most = usage.state.limits.bytes_max;
    lines(&[
        ("used_memory", &used),
        ("used_memory_human", &human(used)),
        ("used_memory_dataset", &used),
        ("maxmemory", &most),
        ("maxmemory_human", &human(most)),
        ("maxmemory_policy", &policy(usage)),
    ])
}

/// The lines about the script cache.
async fn scripts(port: &Shared) -> Option<String> {
    let usage = port.store.ask(vec!["_scripts".into()]).await.ok()?;
    let (count, bytes) = str::from_utf8(&usage).ok()?.split_once(' ')?;
    Some(lines(&[
        ("used_memory_scripts_eval", &bytes),
        ("number_of_cached_scripts", &count),
        ("used_memory_scripts", &bytes),
        ("used_memory_scripts_human", &human(bytes.parse().ok()?)),
    ]))
}

/// Formats a size as Redis does.
fn human(bytes: u64) -> String {
    match [(30, 'G'), (20, 'M'), (10, 'K')].into_iter().find(|(shift, _)| bytes >> shift > 0) {
        Some((shift, unit)) => format!("{:.2}{unit}", bytes as f64 / (1_u64 << shift) as f64),
        None => format!("{bytes}B"),
    }
}

/// The counters of the section `Stats`, since startup.
fn counters(port: &Shared, traffic: &Traffic, usage: Option<&Usage>) -> Vec<(&'static str, u64)> {
    let mut all = vec![
        ("total_connections_received", port.clients.lock().total),
        ("rejected_connections", traffic.refused()),
    ];
    if let Some(usage) = usage {
        all.extend([("expired_keys", usage.expired), ("evicted_keys", usage.evicted)]);
    }
    let [hits, misses] = port.store.lookups.each_ref().map(|count| count.load(Ordering::Relaxed));
    all.extend([("keyspace_hits", hits), ("keyspace_misses", misses)]);
    all
}

/// Runs `CONFIG RESETSTAT`.
pub(super) async fn reset(port: &Shared, traffic: &Traffic) -> Answer {
    port.require_administrator("CONFIG RESETSTAT")?;
    let usage = introspection::usage(port).await?;
    let counters = counters(port, traffic, Some(&usage));
    port.statistics.lock().reset(traffic, counters);
    Ok(OK)
}

fn stats(port: &Shared, traffic: &Traffic, usage: Option<&Usage>) -> String {
    let counters = counters(port, traffic, usage);
    let census = Census::of(&port.node);
    let statistics = port.statistics.lock();
    let calls = statistics.calls(traffic);
    let run = calls.iter().filter(|(name, _)| **name != INVALID);
    let line = |(name, total): (&str, u64)| lines(&[(name, &statistics.growth(name, total))]);
    counters.into_iter().map(line).collect::<String>()
        + &lines(&[
            ("total_commands_processed", &run.map(|(_, it)| it.all).sum::<u64>()),
            ("total_error_replies", &calls.values().map(|it| it.failed).sum::<u64>()),
            ("pubsub_channels", &census.channels.len()),
            ("pubsub_patterns", &census.patterns.len()),
            ("pubsubshard_channels", &census.shards.len()),
        ])
}

fn commands(port: &Shared, traffic: &Traffic) -> String {
    let line = |(name, CommandTotals { all, failed, rejected, seconds }): (&str, CommandTotals)| {
        let micros = seconds * 1e6;
        let mean = seconds * 1e6 / all.max(1) as f64;
        format!(
            "cmdstat_{name}:calls={all},usec={micros:.0},usec_per_call={mean:.2},\
             rejected_calls={rejected},failed_calls={failed}\n"
        )
    };
    let calls = port.statistics.lock().calls(traffic);
    calls.into_iter().filter(|(name, _)| *name != INVALID).map(line).collect()
}

fn errors(port: &Shared) -> String {
    let line = |(code, count): (&String, &u64)| format!("errorstat_{code}:count={count}\n");
    port.statistics.lock().errors.iter().map(line).collect()
}

async fn keyspace(port: &Shared) -> Option<String> {
    let lines = port.store.ask(vec!["_keyspace".into()]).await.ok()?;
    Some(String::from_utf8_lossy(&lines).into_owned())
}

fn replication(port: &Shared) -> String {
    match port.sentinel.followed() {
        _ if port.health.is_down() => lines(&[("role", &"slave"), ("master_link_status", &"down")]),
        Some(primary) => lines(&[
            ("role", &"slave"),
            ("master_host", &primary.host),
            ("master_port", &primary.port),
            ("master_link_status", &"up"),
            ("slave_read_only", &0),
        ]),
        None => {
            lines(&[("role", &"master"), ("connected_slaves", &replicas::connected(&port.store))])
        }
    }
}
