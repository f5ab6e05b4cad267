//! Shell: The port's part in scripts. The store's leader runs them.
//!
//! A leader that was built without Lua cannot, but the locks of client libraries must keep working.
//! The port then runs a script itself, if it only uses strings that it names in `KEYS`: it watches
//! and reads these, runs the script on a copy, and sends its writes as a transaction.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::time::{sleep, timeout};
use uuid::Uuid;
use zmesh_base::erased;
use zmesh_mesh::internals::*;
use zmesh_protocol::codec::Row;

use super::scalars::scalars;
use super::shared::Shared;
use super::store::Store;
use super::{Sources, channels};
use crate::kv::redis::args::{Args, parsed};
use crate::kv::redis::batch::{BatchEnd, Outcome, RedisBatch};
use crate::kv::redis::commands::{self, NO_LUA};
use crate::kv::redis::reply::{Answer, Error, ErrorClass, OK, Reply, require};
use crate::kv::redis::script_cache::NO_SCRIPT;
use crate::kv::redis::scripts::{NOT_BUSY, needs_lua};
use crate::kv::table::{CancelScript, FindScript, KillFoundScript};
use crate::kv::{self, Rehearsal, rehearse};
use crate::port::problem::Problem;

/// How often the port runs a script whose keys keep changing.
const ATTEMPTS_MAX: usize = 32;
/// The commands that such a script may call. Each names only one key, or only keys.
const ON_ONE_KEY: &str = "decr decrby expire get incr incrby persist pexpire pttl set setnx ttl";
const ON_KEYS: &str = "del exists unlink";

/// How long `SCRIPT KILL` waits for its commit. That allows for a failover.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);
const KILL_POLL_INTERVAL: Duration = Duration::from_millis(10);
const NOT_COMMITTED: Error = Error::classified(
    ErrorClass::Uncertain,
    "UNCERTAIN the kill is not committed, so the script may run again: repeat SCRIPT KILL",
);

/// Runs a batch of a client, as [`Store::run`] does, with the port's part in its scripts.
pub(super) async fn run(
    port: &Shared,
    batch: &mut RedisBatch,
    is_write: bool,
    cluster: Option<Uuid>,
) -> Answer<Outcome> {
    let mut outcome = port.store.run(batch, is_write, cluster).await?;
    if outcome.end == BatchEnd::Failed(NO_LUA) && batch.watched.is_none() {
        let outcome = run_at_port(port, batch).await?;
        return Ok(outcome.unwrap_or_else(|| outcome_of(&NO_LUA.into(), batch)));
    }
    if !outcome.published.is_empty() {
        let published = std::mem::take(&mut outcome.published);
        Box::pin(publish(port, published, outcome.messages_revision)).await;
    }
    Ok(outcome)
}

/// Runs `SCRIPT KILL`. It succeeds only once the kill is committed, because until then another leader
/// may run the script again.
pub(super) async fn kill(store: &Store) -> Answer {
    let Some(script) = query(store, &FindScript {}).await? else { return Err(NOT_BUSY) };
    let killed = timeout(KILL_TIMEOUT, kill_everywhere(store, script)).await;
    let was_killed = killed.ok().flatten().ok_or(NOT_COMMITTED)?;
    require(was_killed, NOT_BUSY).map(|()| OK)
}

/// Returns whether a script was killed, unless that is unknown.
async fn kill_everywhere(store: &Store, script: u64) -> Option<bool> {
    let is_killed = async || loop {
        match query(store, &KillFoundScript { script }).await {
            Ok(Some(is_killed)) => return is_killed,
            Ok(None) | Err(_) => sleep(KILL_POLL_INTERVAL).await,
        }
    };
    // The query goes first, because the script may be holding back all commands.
    if !is_killed().await {
        return Some(false);
    }
    store.kv.client().command(CancelScript { script }.request().ok()?).await.ok()?;
    // Another leader may have run the script to its end meanwhile.
    Some(is_killed().await)
}

async fn query<R: Row>(store: &Store, row: &R) -> Result<R::Response, Problem> {
    let request = row.request().unwrap_or_default();
    let answer = store.kv.client().query(request).await;
    let (_, applied) = answer.map_err(|error| Problem::from(kv::Error::from(error)).of_read())?;
    R::response(&applied.response)
        .ok_or_else(|| Problem::busy("the leader has refused SCRIPT KILL"))
}

/// Publishes the messages of scripts that have committed.
async fn publish(port: &Shared, published: Vec<Vec<Bytes>>, revision: u64) {
    for words in published {
        if let Err(error) = channels::publish(port, &words, revision).await {
            tracing::debug!(error = error.text(), "a script's message was not published");
        }
    }
}

/// Whether a command is `SCRIPT`, or runs a script.
fn is_about_scripts(words: &[Bytes]) -> bool {
    needs_lua(words) || words.first().is_some_and(|name| name.eq_ignore_ascii_case(b"script"))
}

/// Runs a pipeline up to its first command about scripts, or that command if nothing precedes it.
/// Returns `None` if the port cannot run it.
#[erased]
async fn run_at_port(port: &Shared, batch: &RedisBatch) -> Answer<Option<Outcome>> {
    if batch.watched.is_some() {
        return Ok(None);
    }
    let before = batch.commands.iter().take_while(|words| !is_about_scripts(words));
    let commands = Vec::from_iter(before.cloned());
    if !commands.is_empty() {
        return port
            .store
            .run(&mut RedisBatch { commands, ..batch.clone() }, true, None)
            .await
            .map(Some);
    }
    let words = &batch.commands[0];
    let reply = match (words[0].eq_ignore_ascii_case(b"script"), batch.database) {
        (true, _) => manage(&port.sources, &mut Args::new(words)),
        (false, None | Some(0)) => evaluate(port, words, batch.is_resp3).await?,
        (false, Some(_)) => None,
    };
    Ok(reply.map(|reply| outcome_of(&reply, batch)))
}

/// The outcome of a batch of which only the first command has run.
fn outcome_of(reply: &Reply, batch: &RedisBatch) -> Outcome {
    let mut out = BytesMut::new();
    reply.write(batch.is_resp3, &mut out);
    Outcome { replies: vec![out.freeze()], ..Outcome::default() }
}

fn manage(sources: &Sources, args: &mut Args<'_>) -> Option<Reply> {
    Some(match (args.option(&["EXISTS", "FLUSH", "LOAD"])?, args.rest()) {
        ("EXISTS", names) => Reply::array(names.iter().map(|it| sources.get(it).is_some())),
        ("FLUSH", _) => {
            sources.clear();
            OK
        }
        (_, [source]) => sources.insert(source)?.into(),
        _ => return None,
    })
}

async fn evaluate(port: &Shared, words: &[Bytes], is_resp3: bool) -> Answer<Option<Reply>> {
    let Shared { node, sources, store, .. } = port;
    let name = words[0].to_ascii_lowercase();
    let mut words = words.to_vec();
    if let Some(suffix) = name.strip_prefix(b"evalsha") {
        let Some(source) = sources.get(&words[1]) else { return Ok(Some(NO_SCRIPT.into())) };
        words[0] = [b"eval", suffix].concat().into();
        words[1] = source;
    } else {
        sources.insert(&words[1]);
    }
    let Some(keys) = parsed(&words[2]).and_then(|count: usize| words[3..].get(..count)) else {
        return Ok(None);
    };
    for _ in 0..ATTEMPTS_MAX {
        let Some((watched, mut commands)) = read(store, keys).await? else { return Ok(None) };
        commands.push(words.clone());
        let now = node.wall().unix_ms();
        let seed = store.seed();
        let copy = RedisBatch {
            now,
            seed,
            is_resp3,
            watched: Some(vec![]),
            commands,
            ..RedisBatch::default()
        };
        let rehearsal = tokio::task::spawn_blocking(|| rehearse(copy)).await;
        let Rehearsal { reply, mut calls } =
            rehearsal.map_err(|error| format!("ERR {error}"))??;
        if !calls.iter().all(|call| stays_within(call, keys)) {
            return Ok(None);
        }
        calls.retain(|call| commands::find(call).is_ok_and(|command| command.is_write));
        let is_write = !calls.is_empty();
        match transact(store, watched, calls, is_write).await?.end {
            BatchEnd::Conflict => {}
            BatchEnd::Failed(limit) => return Err(limit),
            BatchEnd::Again | BatchEnd::Blocked(_) | BatchEnd::Done | BatchEnd::Writes => {
                return Ok(Some(Reply::Encoded(reply)));
            }
        }
    }
    let text = "TRYAGAIN the script's keys kept changing (nothing was done)";
    Err(Error::classified(ErrorClass::Unavailable, text))
}

type Versions = Vec<(u64, Bytes)>;

/// Returns the versions of keys and the commands that recreate them, unless one is no string.
async fn read(store: &Store, keys: &[Bytes]) -> Answer<Option<(Versions, Vec<Vec<Bytes>>)>> {
    let reads = keys.iter().flat_map(|key| ["pttl", "get"].map(|it| vec![it.into(), key.clone()]));
    let commands = reads.chain([[&[Bytes::from("_watch")][..], keys].concat()]).collect();
    let Outcome { replies, numbered, .. } = transact(store, Vec::new(), commands, false).await?;
    if replies.len() <= 2 * keys.len() {
        return Ok(None);
    }
    let mut commands = Vec::new();
    for (key, [ttl, value]) in keys.iter().zip(replies.as_chunks::<2>().0) {
        if value.starts_with(b"-") {
            return Ok(None);
        }
        let [ttl, value] = [ttl, value].map(|it| scalars(it.clone()).pop().unwrap_or_default());
        let set = vec!["set".into(), key.clone(), value];
        match parsed::<i64>(&ttl) {
            Some(-1) => commands.push(set),
            Some(ttl @ 0..) => {
                commands.push([set, vec!["px".into(), ttl.max(1).to_string().into()]].concat());
            }
            _ => {}
        }
    }
    Ok(Some((numbered, commands)))
}

async fn transact(
    store: &Store,
    watched: Versions,
    commands: Vec<Vec<Bytes>>,
    is_write: bool,
) -> Answer<Outcome> {
    let mut batch = RedisBatch { watched: Some(watched), commands, ..RedisBatch::default() };
    store.run(&mut batch, is_write, None).await
}

/// Whether a call depends on nothing but these strings.
fn stays_within(call: &[Bytes], keys: &[Bytes]) -> bool {
    let is_in =
        |names: &str| names.split(' ').any(|it| call[0].eq_ignore_ascii_case(it.as_bytes()));
    let count = if is_in(ON_KEYS) { usize::MAX } else { 1 };
    (is_in(ON_KEYS) || is_in(ON_ONE_KEY))
        && call[1..].iter().take(count).all(|it| keys.contains(it))
}
