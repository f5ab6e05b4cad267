//! Scripts as every replica sees them: as records of the commands that they called.
//!
//! The leader runs a script on a copy of the store, and records each call with a digest of its
//! reply. Applying the record repeats the calls on the real store. A script depends on the store
//! only through these replies, so if all are equal, it would have done the same there. Otherwise
//! the batch is stale, and changes nothing.
//!
//! ```text
//! record   reply: value | cached u8 | if so: loaded u8, source: value | list of: words, digest
//! ```
//!
//! Pure and deterministic, except for the `ScriptMode::Record` of a leader.

#[cfg(feature = "lua")]
pub(crate) mod recorder;

use bytes::Bytes;

use super::args::Args;
use super::batch::{BatchEnd, EncodedWords, Words, borrow_value};
use super::commands::{Command, RECORD};
use super::db::Db;
use super::reply::{Answer, Error, Reply, require};
use super::script_cache as cache;
use super::switch;
use crate::capacity::SpacePriority;
use crate::codec::{Encoding, Malformed, Reader, Sink};
use crate::draft::DraftAccess;

pub const NOT_BUSY: Error = Error::new("NOTBUSY No scripts in execution right now.");
const FLUSH_TOO_LARGE: Error =
    Error::new("ERR too many keys to flush in a script (nothing was changed)");
/// No client sees this error.
const STALE: Error = Error::new("ERR the script must run again");

/// The commands that scripts may call, but that are otherwise the port's.
const CONNECTION_COMMANDS: [&str; 7] =
    ["echo", "ping", "publish", "spublish", "time", "wait", "waitaof"];
/// The size of a SHA-1 hash.
const HASH_BYTES: usize = 20;

/// The state of the scripts in a batch.
#[derive(Default)]
pub(crate) struct Scripting {
    pub(crate) mode: ScriptMode,
    /// Whether a record did not match the store.
    pub(crate) is_stale: bool,
    /// The `PUBLISH` commands that the port runs after the commit.
    pub(super) published: Vec<Vec<Bytes>>,
    /// For each record that was replayed, whether its script had been killed.
    pub(crate) killed: Vec<bool>,
}

/// What happens to the scripts in a batch.
#[derive(Default)]
pub(crate) enum ScriptMode {
    #[cfg(feature = "lua")]
    Record(Box<recorder::ScriptRecorder>),
    #[default]
    Refuse,
    Replay,
}

/// What a script did.
#[derive(Debug)]
pub(crate) struct ScriptRecord {
    /// The script's reply, in RESP. It is empty if the script has to wait for memory.
    pub(crate) reply: Bytes,
    /// The script to add to the cache.
    cached: Option<cache::CachedScript>,
    /// The encoded calls. Decoded, they would take several times the memory.
    calls: Bytes,
}

impl Scripting {
    pub(crate) fn new(mode: ScriptMode) -> Self {
        Self { mode, ..Self::default() }
    }

    /// Runs a command that may be a script or a record.
    pub(super) fn run(&mut self, db: &mut Db<'_>, command: &Command, words: &[Bytes]) -> Answer {
        let args = &mut Args::new(words);
        match &mut self.mode {
            #[cfg(feature = "lua")]
            ScriptMode::Record(recorder) if needs_lua(words) => Ok(recorder.record(db, args)),
            ScriptMode::Replay if command.name == RECORD => self.replay(db, &words[1]),
            // The transaction ended before this script when it was prepared.
            ScriptMode::Replay if needs_lua(words) => {
                self.is_stale = true;
                Err(STALE)
            }
            #[cfg(feature = "lua")]
            ScriptMode::Record(_) => (command.run)(db, args),
            ScriptMode::Refuse | ScriptMode::Replay => (command.run)(db, args),
        }
    }

    /// Repeats what a script did.
    fn replay(&mut self, db: &mut Db<'_>, record: &Bytes) -> Answer {
        let record = ScriptRecord::decode(record.clone()).map_err(|_| STALE)?;
        let mut session = ScriptCalls::begin(db);
        let mut published = Vec::new();
        let is_same = !self.is_stale
            && record.cached.as_ref().is_none_or(|script| cache::insert(db, script).is_ok())
            && record.calls().all(|(words, expected)| {
                let reply = session.call(db, &words);
                let name = (words.len() == 3).then(|| Args::new(&words).name());
                if name.is_some_and(|name| matches!(name.as_str(), "publish" | "spublish")) {
                    published.push(words);
                }
                reply.is_ok_and(|reply| digest(&reply) == expected)
            });
        let was_killed = record.reply.strip_prefix(b"-").map(<[u8]>::trim_ascii_end)
            == Some(switch::KILLED.text().as_bytes());
        self.killed.push(was_killed);
        session.end(db);
        self.is_stale = !is_same;
        require(is_same, STALE)?;
        db.awaits_memory = record.reply.is_empty();
        self.published.append(&mut published);
        Ok(Reply::Encoded(record.reply))
    }

    /// Whether a pipeline should start no further command.
    pub(super) fn has_done_enough(&self) -> bool {
        match &self.mode {
            #[cfg(feature = "lua")]
            ScriptMode::Record(recorder) => recorder.has_done_enough(),
            ScriptMode::Refuse | ScriptMode::Replay => self.is_stale,
        }
    }
}

impl ScriptRecord {
    pub(crate) fn decode(mut input: Bytes) -> Result<Self, Malformed> {
        let reply = input.value()?;
        let cached = if input.flag()? {
            Some(cache::CachedScript { is_loaded: input.flag()?, source: input.value()? })
        } else {
            None
        };
        let count = input.u32()?;
        let mut calls = &input[..];
        (0..count).try_for_each(|_| borrow_call(&mut calls).map(drop))?;
        calls.end()?;
        Ok(Self { reply, cached, calls: input })
    }

    /// The commands, without decoding them.
    pub(super) fn encoded_calls(&self) -> impl Iterator<Item = EncodedWords<'_>> {
        let mut input = &self.calls[..];
        std::iter::from_fn(move || borrow_call(&mut input).ok())
    }

    /// The commands, each with the [`digest`] of its reply.
    pub(crate) fn calls(&self) -> impl Iterator<Item = (Vec<Bytes>, Bytes)> {
        let mut input = self.calls.clone();
        std::iter::from_fn(move || Some((Words::read(&mut input).ok()?, input.value().ok()?)))
    }
}

/// Reads the words of a call, and skips its digest.
fn borrow_call<'a>(input: &mut &'a [u8]) -> Result<EncodedWords<'a>, Malformed> {
    let words = EncodedWords::read(input)?;
    borrow_value(input).map(|_| words)
}

/// Whether a command is valid and has to run or compile a script.
pub fn needs_lua(words: &[Bytes]) -> bool {
    let is = |word: &Bytes, name: &str| word.eq_ignore_ascii_case(name.as_bytes());
    match words {
        // This is asked of every command, several times.
        [name, ..] if !matches!(name.first(), Some(b'e' | b'E' | b's' | b'S')) => false,
        [name, verb, _] if is(name, "script") => is(verb, "load"),
        [name, _, _, ..] => {
            ["eval", "eval_ro", "evalsha", "evalsha_ro"].iter().any(|it| is(name, it))
        }
        _ => false,
    }
}

/// The calls of one script. Recording and replaying share this, so that they act alike.
struct ScriptCalls {
    /// The seed of `math.random`.
    #[cfg_attr(not(feature = "lua"), expect(dead_code))]
    seed: u64,
    /// The highest priority of any call, by which the script as a whole must fit into the store.
    priority: SpacePriority,
    /// The caller's database, which a script's `SELECT` does not change.
    database: u8,
}

impl ScriptCalls {
    fn begin(db: &mut Db<'_>) -> Self {
        Self { seed: db.random(), priority: SpacePriority::Ordinary, database: db.draft.database }
    }

    /// Runs a command. Returns its reply, or `Err` if it reached a limit of the store.
    fn call(&mut self, db: &mut Db<'_>, words: &[Bytes]) -> Answer {
        if let Some(limit) = db.draft.exhausted() {
            return Err(db.error(limit));
        }
        let name = Args::new(words).name();
        let mark = db.draft.mark();
        if CONNECTION_COMMANDS.contains(&name.as_str()) {
            return Ok(connection_command(db, &name, words).unwrap_or_else(Reply::from));
        }
        let reply = super::call(db, words, None)?;
        if db.draft.has_written_since(mark) {
            self.priority = self.priority.max(db.priority);
        }
        // A blocking command has the reply of its timeout.
        require(std::mem::take(&mut db.end) != BatchEnd::Again, FLUSH_TOO_LARGE).map(|()| reply)
    }

    fn end(self, db: &mut Db<'_>) {
        db.priority = self.priority;
        db.draft.access = DraftAccess::Redis;
        db.draft.database = self.database;
    }
}

fn connection_command(db: &Db<'_>, name: &str, words: &[Bytes]) -> Answer {
    let mut args = Args::new(words);
    Ok(match (name, args.rest()) {
        ("echo" | "ping", [text]) => text.into(),
        ("ping", []) => Reply::Status("PONG"),
        // Nobody has received the message yet.
        ("publish" | "spublish", [_, _]) => Reply::Integer(0),
        ("time", []) => {
            let now = db.reading.time.to_wall(db.now);
            Reply::pair((now / 1_000).to_string(), (now % 1_000 * 1_000).to_string())
        }
        ("wait", [_, _]) => Reply::Integer(0),
        ("waitaof", [_, _, _]) => Reply::pair(0_i64, 0_i64),
        _ => return Err(args.wrong_number()),
    })
}

/// A short reply itself in RESP2, and the hash of a longer one.
fn digest(reply: &Reply) -> Bytes {
    let mut digest = ReplyDigest::default();
    reply.emit(false, &mut digest);
    match digest.hash {
        Some(hash) => Bytes::copy_from_slice(&hash.digest().bytes()),
        None => digest.start.into(),
    }
}

/// Hashes a reply while it is encoded, because its encoding may be a large part of the store.
#[derive(Default)]
struct ReplyDigest {
    start: Vec<u8>,
    hash: Option<sha1_smol::Sha1>,
}

impl Sink for ReplyDigest {
    fn copy(&mut self, bytes: &[u8]) {
        if self.hash.is_none() && self.start.len() + bytes.len() < HASH_BYTES {
            return self.start.extend_from_slice(bytes);
        }
        self.hash.get_or_insert_with(|| sha1_smol::Sha1::from(&self.start)).update(bytes);
    }

    fn share(&mut self, bytes: &Bytes) {
        self.copy(bytes);
    }
}
