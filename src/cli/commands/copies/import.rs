//! `zmesh import`: copies the keys of a running Redis to a Redis port, and compares the result.
//!
//! Each key is one `DUMP` and one `RESTORE`, or is copied in [`parts`] if it is too large for that. So
//! it arrives whole or not at all. The source is only read. The comparison uses ordinary commands, so
//! that it shows what an application will see.

mod contents;
mod pages;
mod parts;
mod server;
mod url;

use std::collections::BTreeSet;
use std::io::Write;

use redis::{Cmd, Value, cmd};
use serde::Serialize;
use zmesh::config::Period;

use self::server::{KeyError, RedisServer, SourceKey};
use self::url::ServerUrl;
use crate::cli::Context;
use crate::cli::output::failure::{Exit, Failure, note_change};
use crate::cli::output::progress::ProgressMeter;
use crate::cli::output::terminal;

/// How many keys are read at a time, and their size unless there is only one.
const PAGE_KEYS: usize = 500;
const PAGE_BYTES: u64 = 8 << 20;
/// The largest payload that is restored among others, and the largest that is restored at all.
const PIPELINED_BYTES_MAX: usize = 512 << 10;
const RESTORED_BYTES_MAX: usize = 8 << 20;
/// The first bytes of the payloads of hashes whose fields have no TTL.
const PLAIN_HASHES: [u8; 4] = [4, 9, 13, 16];
/// The databases of the target.
const DATABASES: i64 = 16;

/// Arguments of `zmesh import`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// URL of the running Redis, such as `redis://old-host:6379`. If it names a database, only that
    /// one is copied. Pass a URL with a password in the variable.
    #[arg(env = "SOURCE_REDIS_URL", hide_env_values = true)]
    source: String,
    /// URL of a Redis port of zmesh. If it names a database, the one source database is copied there.
    #[arg(env = "TARGET_REDIS_URL", hide_env_values = true)]
    target: String,
    /// Replace the keys that the target already has, instead of only comparing them.
    #[arg(long)]
    replace: bool,
    /// Only compare; change nothing.
    #[arg(long, conflicts_with = "replace")]
    check: bool,
    /// Send passwords to other machines without TLS.
    #[arg(long)]
    allow_plaintext: bool,
    /// How long to wait for each response.
    #[arg(long, default_value = "2m")]
    timeout: Period,
}

/// What became of the keys of all databases.
#[derive(Debug, Default, Serialize)]
struct ImportCounts {
    copied: u64,
    /// Not copied, because the target has a key of that name.
    existing: u64,
    failed: u64,
    equal: u64,
    /// Including the keys that are missing in the target.
    different: u64,
    only_in_target: u64,
    /// The databases with keys that the source's URL leaves out.
    omitted_databases: Vec<i64>,
    /// What else the source has, and the target lacks: `functions` or `notify-keyspace-events`.
    omitted_settings: Vec<&'static str>,
}

/// A key with its `DUMP` and its `PTTL`.
struct DumpedKey<'a> {
    key: &'a SourceKey,
    payload: &'a [u8],
    ttl: i64,
    replaces: bool,
}

struct RedisImport {
    source: RedisServer,
    target: RedisServer,
    counts: ImportCounts,
    progress: ProgressMeter,
}

/// Runs `zmesh import`.
pub(crate) fn run(args: &Args, context: &Context) -> Result<(), Failure> {
    let source = ServerUrl::parse("source", &args.source)?;
    let target = ServerUrl::parse("target", &args.target)?;
    for url in [&source, &target] {
        url.check_password(context.command_matches(), args.allow_plaintext)?;
    }
    let mut source = RedisServer::connect(source, args.timeout.0)?;
    let mut target = RedisServer::connect(target, args.timeout.0)?;
    let filled = source.databases()?;
    let info = target.info("server")?;
    if !info.contains("server_name:zmesh") {
        let failure = Failure::new(Exit::Usage, "the target is not zmesh; nothing was changed");
        return Err(failure.next("name the source first: zmesh import SOURCE TARGET"));
    }
    if source.info("cluster")?.contains("cluster_enabled:1") {
        warn("the source is one shard of a cluster: import from each of its primaries");
    }
    let pairs = pairs(&filled, source.database, target.database)?;
    let omitted_databases =
        filled.into_iter().filter(|it| pairs.iter().all(|p| p.0 != *it)).collect();
    let omitted_settings = omitted_settings(&mut source, &mut target)?;
    let counts = ImportCounts { omitted_databases, omitted_settings, ..ImportCounts::default() };
    let mut import =
        RedisImport { source, target, counts, progress: ProgressMeter::new(context.out) };
    for (from, to) in pairs {
        import.database(from, to, args).map_err(|failure| {
            let copied = format!("{} keys were copied, and some more may be", import.counts.copied);
            if args.check { failure } else { failure.adding(&copied).next("run the command again") }
        })?;
    }
    drop(import.progress);
    report(&import.counts, args, context)
}

/// Pairs each database to copy with its place in the target.
fn pairs(filled: &[i64], from: Option<i64>, to: Option<i64>) -> Result<Vec<(i64, i64)>, Failure> {
    let pairs = match (from, to) {
        (Some(from), to) => vec![(from, to.unwrap_or(from))],
        (None, Some(to)) if filled.iter().any(|it| *it != to) => {
            let message = format!(
                "the target names database {to}, but the source has keys in {filled:?}; nothing was changed"
            );
            let next = "name a database in both URLs, or in neither to copy all";
            return Err(Failure::new(Exit::Usage, message).next(next));
        }
        (None, _) => filled.iter().map(|it| (*it, *it)).collect(),
    };
    if let Some((from, to)) = pairs.iter().find(|(_, to)| !(0..DATABASES).contains(to)) {
        let message = format!("the target has no database {to}; nothing was changed");
        let next = format!("copy the databases one by one, and {from} into one below {DATABASES}");
        return Err(Failure::new(Exit::Usage, message).next(next));
    }
    Ok(pairs)
}

impl RedisImport {
    fn database(&mut self, from: i64, to: i64, args: &Args) -> Result<(), Failure> {
        self.source.select(from)?;
        self.target.select(to)?;
        let mut failed = BTreeSet::new();
        if !args.check {
            self.each_page(&format!("copying database {from}"), |import, keys| {
                import.copy(from, keys, args.replace, &mut failed)
            })?;
        }
        let mut present = 0;
        self.each_page(&format!("comparing database {from}"), |import, keys| {
            let [source, target] = [&mut import.source, &mut import.target];
            for (key, found) in keys.iter().zip(contents::compare(source, target, keys)?) {
                present += u64::from(found.is_in_target);
                match found.difference {
                    _ if failed.contains(&key.name) || found.has_expired => {}
                    Some(difference) => {
                        import.counts.different += 1;
                        warn_about(from, key, &difference);
                    }
                    None => import.counts.equal += 1,
                }
            }
            Ok(())
        })?;
        self.counts.only_in_target +=
            self.target.query::<u64>(&cmd("DBSIZE"))?.saturating_sub(present);
        Ok(())
    }

    /// Lists the keys of the source's database, and calls `work` for a few at a time.
    fn each_page(
        &mut self,
        what: &str,
        mut work: impl FnMut(&mut Self, &[SourceKey]) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let names = self.source.keys()?;
        for (done, page) in (0..).step_by(PAGE_KEYS).zip(names.chunks(PAGE_KEYS)) {
            self.progress.set(what, done, names.len() as u64);
            let keys = self.source.describe(page)?;
            let mut bytes = 0;
            let is_full = |key: &SourceKey| {
                bytes = if bytes > PAGE_BYTES { key.bytes } else { bytes + key.bytes };
                bytes > PAGE_BYTES
            };
            keys.split_inclusive(is_full).try_for_each(|keys| work(self, keys))?;
        }
        Ok(())
    }

    fn copy(
        &mut self,
        database: i64,
        keys: &[SourceKey],
        replaces: bool,
        failed: &mut BTreeSet<Vec<u8>>,
    ) -> Result<(), Failure> {
        let reads = keys.iter().flat_map(|key| ["DUMP", "PTTL"].map(|it| key.command(it, &[])));
        let dumps = self.source.pipeline(reads)?;
        let mut all = Vec::new();
        let mut results = Vec::new();
        for (key, replies) in keys.iter().zip(dumps.as_chunks().0) {
            match replies {
                // It has expired, or was deleted.
                [Value::Nil, _] | [_, Value::Int(-2)] => {}
                [Value::BulkString(payload), Value::Int(ttl)] => {
                    all.push(DumpedKey { key, payload, ttl: *ttl, replaces });
                }
                other => {
                    let error = other.iter().find_map(server::error).unwrap_or_default();
                    results.push((key, Err(KeyError::Refused(error))));
                }
            }
        }
        let (small, large): (Vec<_>, Vec<_>) =
            all.into_iter().partition(|it| it.payload.len() <= PIPELINED_BYTES_MAX);
        note_change();
        let replies = self.target.pipeline(small.iter().map(DumpedKey::restore))?;
        for (dumped, reply) in small.iter().zip(replies) {
            results.push((dumped.key, self.conclude(dumped, server::error(&reply))));
        }
        results.extend(large.iter().map(|dumped| (dumped.key, self.copy_large(dumped))));
        for (key, result) in results {
            match result {
                Ok(true) => self.counts.copied += 1,
                Ok(false) => self.counts.existing += 1,
                Err(KeyError::Failed(failure)) => return Err(failure),
                Err(KeyError::Refused(error)) => {
                    self.counts.failed += 1;
                    let is = if error.starts_with("UNCERTAIN") { "may not be" } else { "not" };
                    warn_about(database, key, &format!("{is} copied: {error}"));
                    failed.insert(key.name.clone());
                }
            }
        }
        Ok(())
    }

    /// Sends a key alone, because the port closes the connection if it is too large.
    fn copy_large(&mut self, dumped: &DumpedKey<'_>) -> Result<bool, KeyError> {
        if dumped.payload.len() > RESTORED_BYTES_MAX {
            return self.copy_in_parts(dumped);
        }
        let error = match self.target.ask(dumped.restore()) {
            Err(KeyError::Refused(error)) => error,
            other => return other.map(|_| true),
        };
        self.target.reconnect()?;
        self.conclude(dumped, Some(error))
    }

    /// Continues after the reply to `RESTORE`. Returns false if the target had the key.
    fn conclude(
        &mut self,
        dumped: &DumpedKey<'_>,
        error: Option<String>,
    ) -> Result<bool, KeyError> {
        match error {
            None => Ok(true),
            Some(error) if error.starts_with("BUSYKEY") => Ok(false),
            // A small payload may expand beyond the limits of a command.
            Some(error) if error.starts_with("ERR") && dumped.has_parts() => {
                self.copy_in_parts(dumped)
            }
            Some(error) => Err(KeyError::Refused(error)),
        }
    }

    fn copy_in_parts(&mut self, dumped: &DumpedKey<'_>) -> Result<bool, KeyError> {
        if !dumped.has_parts() {
            let reason = "the target has no module types, and no hash fields that expire";
            return Err(KeyError::Refused(reason.to_owned()));
        }
        parts::copy(&mut self.source, &mut self.target, dumped.key, dumped.replaces)
    }
}

impl DumpedKey<'_> {
    fn restore(&self) -> Cmd {
        let mut restore = self.key.command("RESTORE", &[]);
        restore.arg(if self.ttl < 0 { 0 } else { self.ttl.max(1) }).arg(self.payload);
        restore.arg(self.replaces.then_some("REPLACE"));
        restore
    }

    /// Whether ordinary commands can rebuild it without a loss.
    fn has_parts(&self) -> bool {
        match self.key.kind.as_str() {
            "hash" => self.payload.first().is_some_and(|kind| PLAIN_HASHES.contains(kind)),
            "list" | "set" | "stream" | "string" | "zset" => true,
            _ => false,
        }
    }
}

/// Warns of what the source has apart from its keys, and returns the names of that.
fn omitted_settings(
    source: &mut RedisServer,
    target: &mut RedisServer,
) -> Result<Vec<&'static str>, Failure> {
    const EVENTS: &str = "notify-keyspace-events";
    let mut omitted = Vec::new();
    if !source.words(&["FUNCTION", "LIST"])?.is_empty() {
        warn("the source has functions, which zmesh does not support: they are not copied");
        omitted.push("functions");
    }
    let [wanted, present] = [source, target].map(|it| it.words(&["CONFIG", "GET", EVENTS]));
    let wanted = wanted?.pop().unwrap_or_default();
    let present = present?.pop().unwrap_or_default();
    if !wanted.iter().all(|flag| present.contains(flag)) {
        let flags = String::from_utf8_lossy(&wanted);
        warn(&format!("{EVENTS} is not copied: run CONFIG SET {EVENTS} {flags} in the target"));
        omitted.push(EVENTS);
    }
    Ok(omitted)
}

fn report(counts: &ImportCounts, args: &Args, context: &Context) -> Result<(), Failure> {
    let ImportCounts { copied, existing, failed, equal, different, only_in_target, .. } = counts;
    if !counts.omitted_databases.is_empty() {
        warn(&format!("the source also has keys in the databases {:?}", counts.omitted_databases));
    }
    if context.out.is_json() {
        context.out.json(counts)?;
    } else {
        let copy = format!("{copied} keys copied, {existing} already there, {failed} failed\n");
        let copy = if args.check { "" } else { &copy };
        context.out.text(&format!(
            "{copy}{equal} keys equal, {different} different, {only_in_target} only in the target"
        ))?;
    }
    let next = match (failed, different) {
        (0, 0) => return Ok(()),
        (0, _) => "stop the writers of both servers, and import with --replace",
        _ => "run the command again; the warnings above explain why a key has failed",
    };
    let message =
        format!("{} keys of the source are not in the target as they are", failed + different);
    Err(Failure::new(Exit::Refused, message).next(next))
}

fn warn_about(database: i64, key: &SourceKey, text: &str) {
    warn(&format!("database {database}, key {}: {text}", terminal::one_line(&key.name)));
}

fn warn(text: &str) {
    drop(writeln!(terminal::stderr(), "warning: {}", terminal::one_line(text)));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn databases_are_never_merged() {
        let pairs = |from, to| pairs(&[0, 2], from, to).ok();
        assert_eq!(pairs(None, None), Some(vec![(0, 0), (2, 2)]));
        assert_eq!(pairs(Some(2), None), Some(vec![(2, 2)]));
        assert_eq!(pairs(Some(20), Some(0)), Some(vec![(20, 0)]));
        assert_eq!([pairs(None, Some(0)), pairs(Some(20), None)], [None, None]);
    }
}
