//! Shell: The introspection commands: `HELLO`, `CONFIG` and `COMMAND`.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use zmesh_base::SmallMap;
use zmesh_base::erased;
use zmesh_base::feature::Feature;
use zmesh_base::limit::{REDIS_COMMAND_BYTES, REDIS_SLOW_LOG_ENTRIES};

use super::request::{self, PORT_COMMANDS};
use super::shared::{CONNECTIONS_MAX, Shared};
use super::slow_log;
use crate::kv::layout::DATABASE_COUNT;
use crate::kv::notifications::Flags;
use crate::kv::redis::args::{Args, parsed};
use crate::kv::redis::commands;
use crate::kv::redis::glob::Glob;
use crate::kv::redis::reply::{Answer, OK, Reply, require, shown};
use crate::kv::{Eviction, Usage};
use crate::port::problem::Problem;

/// The Redis version that the port reports. Client libraries use it to decide which commands to
/// send.
pub(super) const REDIS_VERSION: &str = "7.2.0";
const NOTIFY: &str = "notify-keyspace-events";
const WORK_LIMIT: &str = "work-limit";
const KEEPS_OLDER_KEYS: &str = "flush-keeps-older-keys";
const INVALID_FLAGS: &str = "ERR CONFIG SET failed (possibly related to argument \
    'notify-keyspace-events') - Invalid event class character. Use 'Ag$lshzxetdnKE'.";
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

/// The Redis policy that is closest to the store's.
pub(super) fn policy(usage: &Usage) -> &'static str {
    if usage.eviction == Eviction::Off { "noeviction" } else { "volatile-lru" }
}

#[erased]
pub(super) async fn config(port: &Shared, args: &mut Args<'_>) -> Answer {
    if args.option(&["GET", "SET"]).ok_or_else(|| args.unknown_subcommand())? == "SET" {
        return configure(port, args.pairs()?).await.map(|()| OK);
    }
    let globs = args.rest().iter().map(|it| Glob::new(&it.to_ascii_lowercase()));
    let globs = globs.collect::<Answer<Vec<_>>>()?;
    let is_named = |name: &str| globs.iter().any(|glob| glob.matches(name.as_bytes(), &mut 0));
    let found = settings(port, is_named).await?;
    Ok(Reply::map(found.into_iter().map(|(name, value)| (name, value.into()))))
}

pub(super) async fn usage(port: &Shared) -> Answer<Usage> {
    Ok(port.store.kv.usage().await.map_err(|error| Problem::from(error).of_read())?)
}

/// The named settings. Clients ask for some when they connect, so only those of the store wait for
/// it.
async fn settings(
    port: &Shared,
    is_named: impl Fn(&str) -> bool,
) -> Answer<Vec<(&'static str, String)>> {
    let usage = if is_named("maxmemory") || is_named("maxmemory-policy") {
        usage(port).await?
    } else {
        Usage::default()
    };
    let notified = if is_named(NOTIFY) {
        port.store.ask(vec!["_notify.get".into()]).await?
    } else {
        Bytes::new()
    };
    let work_limit = if is_named(WORK_LIMIT) {
        port.store.ask(vec!["_work.get".into()]).await?
    } else {
        Bytes::new()
    };
    let all = [
        ("appendonly", "yes".to_owned()),
        ("cluster-enabled", "no".to_owned()),
        ("databases", DATABASE_COUNT.to_string()),
        ("maxclients", CONNECTIONS_MAX.to_string()),
        ("maxmemory", usage.state.limits.bytes_max.to_string()),
        ("maxmemory-policy", policy(&usage).to_owned()),
        (NOTIFY, shown(&notified).into_owned()),
        ("proto-max-bulk-len", REDIS_COMMAND_BYTES.to_string()),
        ("save", String::new()),
        (slow_log::THRESHOLD, port.slow_log.threshold.load(Ordering::Relaxed).to_string()),
        (slow_log::LENGTH, port.slow_log.length.load(Ordering::Relaxed).to_string()),
        ("timeout", "0".to_owned()),
        (WORK_LIMIT, shown(&work_limit).into_owned()),
    ];
    Ok(all.into_iter().filter(|(name, _)| is_named(name)).collect())
}

/// Runs `CONFIG SET`. It checks all settings before it changes one.
async fn configure(port: &Shared, pairs: &[[Bytes; 2]]) -> Answer<()> {
    let mut of_store = Vec::new();
    let mut of_port = Vec::new();
    for [name, value] in pairs {
        let name = shown(name).to_ascii_lowercase();
        let current = settings(port, |other| other == name).await?;
        let failed = |reason: &str| {
            format!("ERR CONFIG SET failed (possibly related to argument '{name}') - {reason}")
        };
        let number = |least: i64, most: i64| {
            let number = parsed(value).filter(|it| (least..=most).contains(it));
            number.ok_or_else(|| failed(&format!("argument must be between {least} and {most}")))
        };
        match name.as_str() {
            _ if current.iter().any(|(_, current)| current == value) => {}
            NOTIFY => {
                require(Flags::parse(value).is_some(), INVALID_FLAGS)?;
                of_store.push(vec!["_notify.set".into(), value.clone()]);
            }
            WORK_LIMIT => {
                number(1, u32::MAX.into())?;
                of_store.push(vec!["_work.set".into(), value.clone()]);
            }
            KEEPS_OLDER_KEYS => {
                let is_flag = [&b"yes"[..], b"no"].iter().any(|it| value.eq_ignore_ascii_case(it));
                require(is_flag, failed("argument must be 'yes' or 'no'"))?;
                require(port.store.has(Feature::SparingFlush), failed("it needs feature level 8"))?;
                of_store.push(vec!["_flush.keep".into(), value.clone()]);
            }
            slow_log::THRESHOLD => of_port.push((&port.slow_log.threshold, number(-1, i64::MAX)?)),
            slow_log::LENGTH => {
                of_port.push((&port.slow_log.length, number(0, REDIS_SLOW_LOG_ENTRIES)?));
            }
            _ => require(
                LAYOUT.iter().any(|part| name.contains(part)),
                failed("it cannot be set here: see `zmesh kv limits` and `zmesh config print`"),
            )?,
        }
    }
    if !of_port.is_empty() {
        port.require_administrator("CONFIG SET")?;
    }
    for words in of_store {
        port.store.ask(words).await?;
    }
    of_port.into_iter().for_each(|(setting, value)| setting.store(value, Ordering::Relaxed));
    Ok(())
}

pub(super) fn command(args: &mut Args<'_>) -> Answer {
    if args.flag("GETKEYS") {
        return keys_of(args.rest());
    }
    let of_store = commands::all()
        .map(|it| (it.name, (it.arity, Some(if it.is_write { "write" } else { "readonly" }))));
    let all = of_store.chain(PORT_COMMANDS.iter().map(|&(name, arity)| (name, (arity, None))));
    let all: SmallMap<_, _> = all.filter(|(name, _)| !name.starts_with('_')).collect();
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

/// Answers `COMMAND GETKEYS` for the command `words`.
fn keys_of(words: &[Bytes]) -> Answer {
    let (name, arity) = request::signature(words).ok_or("ERR Invalid command specified")?;
    let has_arity = Args::new(words).check_arity(arity).is_ok();
    require(has_arity, "ERR Invalid number of arguments specified for command")?;
    // Of the port's own commands only `WATCH` has keys, and the store runs it by another name.
    let name = if name == "watch" { "_watch" } else { name };
    let keys = commands::named(name.as_bytes()).map_or(Ok(Vec::new()), |it| it.keys(words));
    let keys = keys.map_err(|_| "ERR Invalid arguments specified for command")?;
    require(!keys.is_empty(), "ERR The command has no key arguments")?;
    Ok(Reply::array(keys))
}
