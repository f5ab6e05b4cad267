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
//! Pure and deterministic, except for the [`Mode::Record`] of a leader.

pub(super) mod cache;
#[cfg(feature = "lua")]
pub(in crate::kv::machine) mod recorder;

use bytes::{Bytes, BytesMut};

use super::super::capacity::Priority;
use super::super::draft::{Access, Limit};
use super::args::Args;
use super::batch::{self, End};
use super::commands;
use super::db::Db;
use super::reply::{Answer, Error, Reply, require};
use crate::codec::{Malformed, Reader};

/// The command that replaces a script in a prepared batch.
pub(super) const RECORD: &str = "_record";

pub const NOT_BUSY: Error = Error::new("NOTBUSY No scripts in execution right now.");
pub const NO_SCRIPT: Error = Error::new("NOSCRIPT No matching script. Please use EVAL.");
const NO_LUA: Error = Error::new(
    "ERR the store's leader was built without the feature `lua`, and cannot run scripts (nothing was done)",
);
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
pub(in crate::kv::machine) struct Scripting {
    pub(in crate::kv::machine) mode: Mode,
    /// Whether a record did not match the store.
    pub(in crate::kv::machine) is_stale: bool,
    /// The `PUBLISH` commands that the port runs after the commit.
    pub(super) published: Vec<Vec<Bytes>>,
}

/// What happens to the scripts in a batch.
#[derive(Default)]
pub(in crate::kv::machine) enum Mode {
    #[cfg(feature = "lua")]
    Record(Box<recorder::Recorder>),
    #[default]
    Refuse,
    Replay,
}

/// What a script did.
#[derive(Debug, Default)]
pub(in crate::kv::machine) struct Record {
    /// The script's reply, in RESP.
    pub(in crate::kv::machine) reply: Bytes,
    /// The script to add to the cache.
    cached: Option<cache::Script>,
    /// The commands, each with the [`digest`] of its reply.
    pub(in crate::kv::machine) calls: Vec<(Vec<Bytes>, Bytes)>,
}

impl Scripting {
    pub(in crate::kv::machine) fn new(mode: Mode) -> Self {
        Self { mode, ..Self::default() }
    }

    /// Whether a pipeline should start no further command.
    pub(super) fn has_done_enough(&self) -> bool {
        match &self.mode {
            #[cfg(feature = "lua")]
            Mode::Record(recorder) => recorder.has_done_enough(),
            Mode::Refuse | Mode::Replay => self.is_stale,
        }
    }
}

impl Record {
    pub(in crate::kv::machine) fn decode(mut input: Bytes) -> Result<Self, Malformed> {
        let reply = input.value()?;
        let cached = match input.flag()? {
            true => Some(cache::Script { is_loaded: input.flag()?, source: input.value()? }),
            false => None,
        };
        let calls = input.list(|input| Ok((batch::words(input)?, input.value()?)))?;
        input.end().map(|()| Self { reply, cached, calls })
    }
}

/// Whether a command is valid and has to run or compile a script.
pub fn needs_lua(words: &[Bytes]) -> bool {
    let is = |word: &Bytes, name: &str| word.eq_ignore_ascii_case(name.as_bytes());
    match words {
        [name, verb, _] if is(name, "script") => is(verb, "load"),
        [name, _, _, ..] => {
            ["eval", "eval_ro", "evalsha", "evalsha_ro"].iter().any(|it| is(name, it))
        }
        _ => false,
    }
}

/// The name of a script: its SHA-1 hash in hexadecimal.
pub fn name_of(source: &[u8]) -> String {
    sha1_smol::Sha1::from(source).digest().to_string()
}

/// Runs a command that [needs Lua](needs_lua).
#[cfg_attr(not(feature = "lua"), expect(unused_variables))]
pub(super) fn evaluate(db: &mut Db<'_>, args: &mut Args<'_>) -> Answer {
    match db.scripting.mode {
        #[cfg(feature = "lua")]
        Mode::Record(_) => recorder::record(db, args),
        Mode::Refuse => Err(NO_LUA),
        // The transaction ended before this script when it was prepared.
        Mode::Replay => {
            db.scripting.is_stale = true;
            Err(STALE)
        }
    }
}

/// Repeats what a script did.
pub(super) fn replay(db: &mut Db<'_>, args: &mut Args<'_>) -> Answer {
    if !matches!(db.scripting.mode, Mode::Replay) {
        return Err(commands::unknown(args.all));
    }
    let Record { reply, cached, calls } =
        Record::decode(args.word()?.clone()).map_err(|_| STALE)?;
    let mut session = Session::begin(db);
    let is_same = !db.scripting.is_stale
        && cached.is_none_or(|script| session.cache(db, &script).is_ok())
        && calls.iter().all(|(words, expected)| {
            session.call(db, words).is_ok_and(|reply| digest(&encoded(&reply, false)) == *expected)
        });
    session.end(db);
    db.scripting.is_stale = !is_same;
    require(is_same, STALE).map(|()| Reply::Encoded(reply))
}

/// The calls of one script. Recording and replaying share this, so that they act alike.
struct Session {
    /// The seed of `math.random`.
    #[cfg_attr(not(feature = "lua"), expect(dead_code))]
    seed: u64,
    /// The highest priority of any call, by which the script as a whole must fit into the store.
    priority: Priority,
    /// The caller's database, which a script's `SELECT` does not change.
    database: u8,
}

impl Session {
    fn begin(db: &mut Db<'_>) -> Self {
        Self { seed: db.random(), priority: Priority::Ordinary, database: db.draft.database }
    }

    fn cache(&mut self, db: &mut Db<'_>, script: &cache::Script) -> Answer<()> {
        cache::insert(db, script)?;
        self.priority = self.priority.max(cache::PRIORITY);
        Ok(())
    }

    /// Runs a command. Returns its reply, or `Err` if it reached a limit of the store.
    fn call(&mut self, db: &mut Db<'_>, words: &[Bytes]) -> Answer {
        require(!db.draft.is_exhausted(), Limit::Work.error())?;
        let (name, mark) = (Args::new(words).name(), db.draft.mark());
        if CONNECTION_COMMANDS.contains(&name.as_str()) {
            return Ok(connection_command(db, &name, words).unwrap_or_else(Reply::from));
        }
        require(name != RECORD, STALE)?;
        let reply = super::call(db, words)?;
        if db.draft.has_written_since(mark) {
            self.priority = self.priority.max(db.priority);
        }
        // A blocking command has the reply of its timeout.
        require(std::mem::take(&mut db.end) != End::Again, FLUSH_TOO_LARGE).map(|()| reply)
    }

    fn end(self, db: &mut Db<'_>) {
        (db.priority, db.draft.access) = (self.priority, Access::Redis);
        db.draft.database = self.database;
    }
}

fn connection_command(db: &mut Db<'_>, name: &str, words: &[Bytes]) -> Answer {
    let mut args = Args::new(words);
    Ok(match (name, args.rest()) {
        ("echo" | "ping", [text]) => text.into(),
        ("ping", []) => Reply::Status("PONG"),
        // Nobody has received the message yet.
        ("publish" | "spublish", [_, _]) => {
            db.scripting.published.push(words.to_vec());
            Reply::Integer(0)
        }
        ("time", []) => {
            let now = db.moment.time.to_wall(db.now);
            Reply::pair((now / 1_000).to_string(), (now % 1_000 * 1_000).to_string())
        }
        ("wait", [_, _]) => Reply::Integer(0),
        ("waitaof", [_, _, _]) => Reply::pair(0_i64, 0_i64),
        _ => return Err(args.wrong_number()),
    })
}

fn encoded(reply: &Reply, is_resp3: bool) -> Bytes {
    let mut out = BytesMut::new();
    reply.write(is_resp3, &mut out);
    out.freeze()
}

/// A short reply itself, and the hash of a longer one.
fn digest(reply: &Bytes) -> Bytes {
    match reply.len() < HASH_BYTES {
        true => reply.clone(),
        false => Bytes::copy_from_slice(&sha1_smol::Sha1::from(reply).digest().bytes()),
    }
}
