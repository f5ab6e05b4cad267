//! Redis commands, implemented as store commands and queries.
//!
//! Every replica runs a [`RedisBatch`] on a draft of the store and commits the draft in one
//! revision.
//!
//! Pure and deterministic: the log supplies the time, and the batch a random seed. Any change to a
//! command's effect, reply or limits requires a new feature level.

pub mod args;
pub mod batch;
pub mod commands;
pub mod cost;
mod db;
pub(crate) mod execution;
pub mod glob;
pub(crate) mod large_batches;
#[cfg(feature = "lua")]
pub(crate) mod lua;
pub mod messages;
pub mod reply;
pub(crate) mod restricted;
pub mod script_cache;
pub(crate) mod scripted;
pub mod scripts;
pub(crate) mod spool;
pub(crate) mod switch;
mod watch;

use args::Args;
use batch::{BatchEnd, Outcome, RedisBatch};
use bytes::{Bytes, BytesMut};
use db::Db;
use reply::{Error, OK, Reply, require};
use scripts::{ScriptMode, Scripting};
use spool::{REPLIES_BYTES_MAX, Spool, SpoolSize};
use zmesh_base::feature::Feature;

use crate::capacity::SpacePriority;
use crate::draft;
use crate::draft::{DraftAccess, DraftLimit, Drafted, Purge};
use crate::keys::keyspace::Keyspace;

/// The reply size after which the rest of a pipeline is deferred to another batch.
pub(crate) const REPLIES_BYTES: usize = 128 << 10;
const TOO_LARGE: Error = Error::new("ERR the reply would exceed 8 MiB: ask for less at a time");
const TOO_LARGE_TO_SPOOL: Error = Error::new(
    "ERR the reply would exceed two fifths of the store's limit: ask for less at a time, or raise \
     --memory-max",
);
const TOO_LARGE_AT_LEVEL_5: Error = Error::new(
    "ERR the reply would exceed a quarter of the store's limit: ask for less at a time, or raise \
     --memory-max",
);
const FLUSH_TOO_LARGE: Error =
    Error::new("ERR too many keys to flush in a transaction: send the command outside MULTI");

/// How a batch runs.
#[derive(Clone, Copy)]
pub(crate) enum BatchMode<'a> {
    /// It may write, as long as its session or the spool can keep the replies for a retry.
    Command { pinned_bytes_max: usize, spool: &'a Spool },
    /// It stops before the first command that writes.
    Query,
}

impl BatchMode<'_> {
    pub(crate) const fn may_write(self) -> bool {
        matches!(self, Self::Command { .. })
    }
}

/// Runs a batch.
pub(crate) fn run(
    keyspace: Keyspace<'_>,
    batch: &RedisBatch,
    mode: BatchMode<'_>,
    scripting: &mut Scripting,
) -> (Drafted, Outcome) {
    let mut db = Db::new(keyspace, batch.seed);
    let may_write = mode.may_write();
    db.is_query = !may_write;
    scripting.killed.clear();
    let is_resp3 = batch.is_resp3;
    let allows_spooling = batch.allows_spooling;
    let mut bytes_max = REPLIES_BYTES_MAX;
    let mut spooled = 0;
    let is_exact = db.draft.supports(Feature::ExactRedis);
    let spool_size = SpoolSize::new(db.draft.store.limits, is_exact);
    if may_write {
        db.draft.expect_commands(batch.commands.len());
    }
    match mode {
        _ if !allows_spooling => {}
        BatchMode::Query => db.draft.limit_to_query(),
        BatchMode::Command { pinned_bytes_max, spool } => {
            // The spool may hold a script's own batch, so a script must not wait for that memory.
            if matches!(scripting.mode, ScriptMode::Refuse) {
                spooled = spool.bytes();
            }
            db.draft.limit_beside_spool(spooled);
            bytes_max = spool.outcome_bytes_max(spool_size, db.keyspace.now).max(pinned_bytes_max);
        }
    }
    db.draft.database = batch.database.unwrap_or(0);
    let mut replies = BatchReplies {
        is_resp3,
        allows_spooling,
        is_exact,
        all: Vec::with_capacity(batch.commands.len()),
        bytes_max,
        ..BatchReplies::default()
    };
    let end = match &batch.watched {
        None => pipeline(&mut db, &batch.commands, may_write, &mut replies, scripting),
        Some(watched) => {
            let end = transaction(&mut db, watched, batch, &mut replies, scripting);
            if may_write || !db.draft.has_written_since(0) { end } else { BatchEnd::Writes }
        }
    };
    let is_first = batch.watched.is_some() || replies.is_first_refused;
    let lacks_memory = db.draft.limit() == Some(DraftLimit::Memory);
    let is_large = replies.needed > 0 || lacks_memory;
    let awaits_spool =
        (1..=spool_size.content).contains(&replies.needed) || (lacks_memory && spooled > 0);
    // The leader keeps the record of a script that waits, so that applying it ends the batch here.
    let awaits_memory = db.awaits_memory && matches!(scripting.mode, ScriptMode::Replay);
    let postponed = match (allows_spooling && is_first, may_write) {
        // Only a command has the memory for a large reply, and can spool it.
        (true, false) => is_large.then_some(BatchEnd::Writes),
        (true, true) => (awaits_spool || awaits_memory).then_some(BatchEnd::Again),
        (false, _) => None,
    };
    let is_postponed = postponed.is_some();
    let end = postponed.unwrap_or(end);
    let has_failed = matches!(end, BatchEnd::Failed(_) | BatchEnd::Writes);
    if is_postponed || (has_failed && batch.watched.is_some()) {
        db.draft.roll_back(0);
        replies.all.clear();
        scripting.published.clear();
        scripting.killed.clear();
    }
    let numbered = db.numbered;
    let published = std::mem::take(&mut scripting.published);
    let lookups = if batch.database.is_some() { db.lookups.counts } else { [0; 2] };
    let mut drafted = db.keyspace.draft.finish();
    drafted.was_limited = !is_postponed && (drafted.was_limited || (is_first && is_large));
    let replies = replies.all;
    (drafted, Outcome { replies, numbered, end, published, lookups, messages_revision: 0 })
}

/// Runs a pipeline, in which each command is atomic on its own.
fn pipeline(
    db: &mut Db<'_>,
    commands: &[Vec<Bytes>],
    may_write: bool,
    replies: &mut BatchReplies,
    scripting: &mut Scripting,
) -> BatchEnd {
    let is_extended = db.draft.supports(Feature::ExtendedRedis);
    for words in commands {
        let mark = db.draft.mark();
        let published = scripting.published.len();
        let reply = call(db, words, Some(scripting));
        if !may_write && db.draft.has_written_since(mark) {
            db.draft.roll_back(mark);
            // A waiting `XREADGROUP` would only record that its consumer was seen.
            if !(is_extended && matches!(db.end, BatchEnd::Blocked(_))) {
                return BatchEnd::Writes;
            }
        }
        if db.end == BatchEnd::Again && reply.is_ok() {
            return match (is_extended, may_write) {
                (false, _) => BatchEnd::Again,
                (true, false) => BatchEnd::Writes,
                (true, true) => {
                    db.draft.purge =
                        replies.push(&OK).ok().map(|()| Purge::Unprotected(db.flushed));
                    BatchEnd::Done
                }
            };
        }
        if let Err(limit) = reply.and_then(|reply| replies.push(&reply)) {
            replies.is_first_refused = replies.all.is_empty();
            db.draft.roll_back(mark);
            scripting.published.truncate(published);
            // The command reached a batch limit. If it was the first in the batch, reply with the
            // error. Otherwise it is retried in a new batch, with a fresh budget.
            if replies.all.is_empty() {
                let _fits = replies.push(&limit.into());
            }
            return BatchEnd::Done;
        }
        let has_done_enough = db.draft.has_done_enough() || scripting.has_done_enough();
        if db.end != BatchEnd::Done || replies.bytes > REPLIES_BYTES || has_done_enough {
            break;
        }
    }
    std::mem::take(&mut db.end)
}

/// Runs a transaction. As in Redis, one command's error does not stop the others. Reaching a limit
/// rolls them all back.
fn transaction(
    db: &mut Db<'_>,
    watched: &[(u64, Bytes)],
    batch: &RedisBatch,
    replies: &mut BatchReplies,
    scripting: &mut Scripting,
) -> BatchEnd {
    let has_changed = watched.iter().any(|(version, key)| db.has_changed(key, *version));
    let all = db.check(0).and_then(|()| {
        batch.commands.iter().filter(|_| !has_changed).try_for_each(|words| {
            if batch.commits_messages && messages::is_queued(words) {
                scripting.published.push(words.clone());
                return replies.push(&OK);
            }
            replies.push(&call(db, words, Some(scripting))?)?;
            match (db.end == BatchEnd::Again, db.draft.supports(Feature::ExtendedRedis)) {
                (false, _) => Ok(()),
                (true, false) => Err(db.error(DraftLimit::Work)),
                (true, true) => Err(FLUSH_TOO_LARGE),
            }
        })
    });
    match all {
        Ok(()) if has_changed => BatchEnd::Conflict,
        Ok(()) => BatchEnd::Done,
        Err(limit) => BatchEnd::Failed(limit),
    }
}

/// Runs one command. Returns its reply, which may be an error reply, or `Err` if it reached a
/// limit. The calls of a script have no `scripting`.
fn call(
    db: &mut Db<'_>,
    words: &[Bytes],
    scripting: Option<&mut Scripting>,
) -> Result<Reply, Error> {
    db.draft.begin_command();
    let mark = db.draft.mark();
    db.end = BatchEnd::Done;
    db.priority = SpacePriority::Ordinary;
    let reply = commands::find(words).and_then(|command| {
        if db.draft.supports(Feature::ExtendedRedis) {
            db.priority = command.priority;
            db.draft.access =
                if command.shrinks { DraftAccess::Shrinking } else { DraftAccess::Redis };
        } else if command.is_extended {
            return Err(commands::unknown(words));
        }
        db.draft.spend(words.len() * draft::STEP);
        db.lookups.start(command.name, command.is_write);
        if let Some(scripting) = scripting.filter(|_| command.is_script) {
            return scripting.run(db, command, words);
        }
        let reply = (command.run)(db, &mut Args::new(words))?;
        commands::events::notify(&mut db.draft, mark, command.events, words);
        Ok(reply)
    });
    if reply.is_err() {
        db.draft.roll_back(mark);
    }
    require(!db.awaits_memory, Error::NO_BUDGET)?;
    db.check(mark).map(|()| reply.unwrap_or_else(Reply::from))
}

/// The encoded replies of a batch.
#[derive(Default)]
struct BatchReplies {
    is_resp3: bool,
    allows_spooling: bool,
    is_exact: bool,
    all: Vec<Bytes>,
    bytes: usize,
    bytes_max: usize,
    /// The size that the replies would have had, if that was too much.
    needed: usize,
    /// Whether the first command of a pipeline has reached a limit.
    is_first_refused: bool,
    buffer: BytesMut,
}

impl BatchReplies {
    fn push(&mut self, reply: &Reply) -> Result<(), Error> {
        if let Reply::Encoded(encoded) = reply {
            return self.push_encoded(encoded.clone());
        }
        if self.buffer.capacity() < 256 {
            self.buffer = BytesMut::with_capacity(4_096);
        }
        reply.write(self.is_resp3, &mut self.buffer);
        let encoded = self.buffer.split().freeze();
        self.push_encoded(encoded)
    }

    fn push_encoded(&mut self, encoded: Bytes) -> Result<(), Error> {
        let bytes = self.bytes + size_of::<u32>() + encoded.len();
        if bytes > self.bytes_max {
            self.needed = bytes;
            return Err(match (self.allows_spooling, self.is_exact) {
                (false, _) => TOO_LARGE,
                (true, false) => TOO_LARGE_AT_LEVEL_5,
                (true, true) => TOO_LARGE_TO_SPOOL,
            });
        }
        self.bytes = bytes;
        self.all.push(encoded);
        Ok(())
    }
}

/// The lookups of one batch.
#[derive(Debug, Default)]
struct LookupCounter {
    /// The hits and the misses.
    counts: [u32; 2],
    is_counting: bool,
    /// A command may look at one key several times, which counts once.
    last: Option<Bytes>,
}

impl LookupCounter {
    fn start(&mut self, name: &str, is_write: bool) {
        self.is_counting = !is_write && name != "scan" && !name.starts_with('_');
        self.last = None;
    }

    fn count(&mut self, key: &Bytes, is_found: bool) {
        if self.is_counting && self.last.replace(key.clone()).is_none_or(|last| last != key) {
            let count = &mut self.counts[usize::from(!is_found)];
            *count = count.saturating_add(1);
        }
    }
}

#[cfg(test)]
mod tests;
