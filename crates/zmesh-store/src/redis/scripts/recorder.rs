//! Shell: Runs the scripts of a batch on the leader's draft, and records what they do.
//!
//! Invariant: a script that reaches a limit leaves the draft as replaying its record will: unchanged.

use std::sync::Arc;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use tokio::time::Instant;
use zmesh_base::feature::Feature;
use zmesh_base::limit::SCRIPT_TRIAL_TIME;

use super::super::args::Args;
use super::super::batch::{self, RedisBatch};
use super::super::commands::{self, FLUSH_NEEDS_LEVEL, RECORD, TOPIC_PREFIX};
use super::super::db::Db;
use super::super::lua::{
    Compiled, INTERRUPTED, Interpreter, Invocation, ScriptLimits, Stopwatch, is_limit,
};
use super::super::reply::{Answer, Error, Reply, require};
use super::super::restricted::check_call;
use super::super::script_cache::{self as cache, NO_SCRIPT, name_of};
use super::super::switch::{Switch, script_id};
use super::{ScriptCalls, digest, needs_lua};
use crate::codec::Writer;
use crate::draft::DraftLimit;

/// The time after which a round starts no further batch, and a pipeline no further command.
pub(crate) const ROUND_TIME: Duration = Duration::from_millis(100);
/// How long after the start of its round a script on trial may run.
const TRIAL_ROUND_TIME: Duration = Duration::from_millis(250);
/// The size of the records after which a pipeline continues in another batch.
const RECORDS_BYTES: usize = 256 << 10;
/// An upper bound on the size of a batch without its commands, or of a record of an error.
const OVERHEAD_BYTES: usize = 256;

const TOO_LARGE: Error = Error::new(
    "ERR the script's commands and reply exceed 8 MiB: do less at a time (nothing was changed)",
);
const TOO_LARGE_TO_SPOOL: Error = Error::new(
    "ERR the script's commands and reply exceed their share of the store's limit: do less at a time, \
     or raise --memory-max (nothing was changed)",
);
const NOT_ALLOWED: Error = Error::new("ERR This Redis command is not allowed from script");
const READ_ONLY: Error = Error::new("ERR Write commands are not allowed from read-only scripts.");
/// The commands of connections and servers that Redis refuses in scripts, or that the port answers.
const FORBIDDEN: &str = "auth client cluster command config discard eval eval_ro evalsha evalsha_ro \
    exec function hello info multi psubscribe pubsub punsubscribe quit readonly readwrite reset \
    script ssubscribe subscribe sunsubscribe unsubscribe unwatch watch";

/// The records of a batch's scripts, and what the scripts may still use.
pub(crate) struct ScriptRecorder {
    interpreter: Arc<Interpreter>,
    switch: Arc<Switch>,
    /// That of the batch.
    seed: u64,
    is_resp3: bool,
    /// One for each command that [needs Lua](needs_lua) and has run.
    records: Vec<Bytes>,
    bytes: usize,
    bytes_max: usize,
    /// The start of the round.
    started: Instant,
    /// The scripts of a batch share one time limit.
    stopwatch: Stopwatch,
    /// Whether a slow script is interrupted, and whether one was.
    is_trial: bool,
    is_interrupted: bool,
    allows_spooling: bool,
    /// Whether a script has reached a limit of work or memory.
    was_limited: bool,
}

/// One script while it runs.
struct Recording<'a, 'b> {
    db: &'a mut Db<'b>,
    session: ScriptCalls,
    record: RecordWriter,
    /// The size by which the record may still grow.
    bytes_left: usize,
    too_large: Error,
    was_limited: bool,
}

/// A [record](super::ScriptRecord) without its reply.
#[derive(Default)]
struct RecordWriter {
    cached: Option<cache::CachedScript>,
    count: u32,
    calls: BytesMut,
}

impl ScriptRecorder {
    pub(crate) fn new(
        interpreter: Arc<Interpreter>,
        switch: Arc<Switch>,
        batch: &RedisBatch,
        started: Instant,
        bytes_max: usize,
        is_trial: bool,
    ) -> Self {
        let size =
            |words: &Vec<Bytes>| if needs_lua(words) { OVERHEAD_BYTES } else { batch::size(words) };
        let watched = batch.watched.iter().flatten().map(|(_, key)| 12 + key.len());
        let fixed = OVERHEAD_BYTES + batch.commands.iter().map(size).chain(watched).sum::<usize>();
        Self {
            interpreter,
            switch,
            seed: batch.seed,
            is_resp3: batch.is_resp3,
            records: Vec::new(),
            bytes: 0,
            bytes_max: bytes_max.saturating_sub(fixed),
            started,
            stopwatch: Stopwatch::start(),
            is_trial,
            is_interrupted: false,
            allows_spooling: batch.allows_spooling,
            was_limited: false,
        }
    }

    /// Runs a command that needs Lua, and appends its record.
    pub(super) fn record(&mut self, db: &mut Db<'_>, args: &mut Args<'_>) -> Reply {
        if self.is_interrupted {
            return INTERRUPTED.into();
        }
        let session = ScriptCalls::begin(db);
        let bytes_left = self.bytes_max.saturating_sub(self.bytes);
        let too_large = if self.allows_spooling { TOO_LARGE_TO_SPOOL } else { TOO_LARGE };
        let (record, was_limited) = Default::default();
        let mut recording = Recording { db, session, record, bytes_left, too_large, was_limited };
        let reply = recording.run(self, args);
        let Recording { db, session, record, was_limited, .. } = recording;
        db.awaits_memory = self.allows_spooling && reply == Err(Error::NO_BUDGET);
        let reply = if db.awaits_memory { Ok(Bytes::new()) } else { reply };
        self.was_limited |= was_limited || reply.as_ref().is_err_and(is_limit);
        session.end(db);
        self.is_interrupted = reply.as_ref().is_err_and(|error| *error == INTERRUPTED);
        let reply = reply.unwrap_or_else(|error| encoded(&error.into(), false));
        let bytes = record.finish(&reply);
        self.bytes += bytes.len();
        self.records.push(bytes);
        Reply::Encoded(reply)
    }

    pub(super) fn has_done_enough(&self) -> bool {
        self.is_interrupted || self.bytes > RECORDS_BYTES || self.started.elapsed() > ROUND_TIME
    }

    pub(crate) fn is_interrupted(&self) -> bool {
        self.is_interrupted
    }

    pub(crate) fn was_limited(&self) -> bool {
        self.was_limited
    }

    fn trial_end(&self) -> Option<Instant> {
        let since_start = || (self.started.elapsed() + SCRIPT_TRIAL_TIME).min(TRIAL_ROUND_TIME);
        self.is_trial.then(|| self.started + since_start())
    }

    /// Replaces the scripts by their records. Those that did not run lose their arguments.
    pub(crate) fn rewrite(self, commands: &mut [Vec<Bytes>]) {
        let mut records = self.records.into_iter();
        for words in commands.iter_mut().filter(|words| needs_lua(words)) {
            *words = match records.next() {
                Some(record) => vec![RECORD.into(), record],
                None => vec!["eval".into(), Bytes::new(), "0".into()],
            };
        }
    }
}

impl Recording<'_, '_> {
    fn run(&mut self, recorder: &ScriptRecorder, args: &mut Args<'_>) -> Answer<Bytes> {
        let command = args.name();
        let interpreter = &recorder.interpreter;
        if command == "script" {
            let source = &args.all[2];
            let name = name_of(source);
            interpreter.compile(&name, || Some(source.clone()))?;
            if !cache::is_loaded(self.db, name.as_bytes()) {
                self.cache(cache::CachedScript { is_loaded: true, source: source.clone() })?;
            }
            return Ok(encoded(&name.into(), false));
        }
        let script = args.word()?;
        let count = args.integer()?;
        let count = usize::try_from(count).map_err(|_| "ERR Number of keys can't be negative")?;
        let keys = (args.words(count))
            .map_err(|_| "ERR Number of keys can't be greater than number of args")?;
        let script = self.find(interpreter, script, command.starts_with("evalsha"))?;
        let is_read_only = command.ends_with("_ro");
        require(
            !is_read_only || script.may_write != Some(true),
            "ERR Can not execute a script with write flag using *_ro command.",
        )?;
        let may_write = !is_read_only && script.may_write != Some(false);
        let invocation = Invocation {
            keys,
            args: args.rest(),
            is_resp3: recorder.is_resp3,
            seed: self.session.seed,
            id: script_id(recorder.seed, recorder.records.len()),
            switch: &recorder.switch,
            stopwatch: recorder.stopwatch,
            trial_end: recorder.trial_end(),
            limits: ScriptLimits::of(&self.db.draft),
        };
        self.atomically(|this| {
            let mut call = |words: Vec<Bytes>, is_resp3| this.call(&words, is_resp3, may_write);
            let reply = interpreter.run(&script, &invocation, &mut call)?;
            this.spend(reply.len()).map(|()| reply)
        })
    }

    /// Returns a script by its name, or compiles and caches a source.
    fn find(&mut self, interpreter: &Interpreter, word: &Bytes, is_name: bool) -> Answer<Compiled> {
        if is_name {
            require(word.len() == 40 && cache::has(self.db, word), NO_SCRIPT)?;
            let name = String::from_utf8_lossy(word).to_ascii_lowercase();
            return interpreter.compile(&name, || cache::source(self.db, word));
        }
        let name = name_of(word);
        let script = interpreter.compile(&name, || Some(word.clone()))?;
        if !cache::has(self.db, name.as_bytes()) {
            // A script runs even if there is no space to cache it.
            drop(self.cache(cache::CachedScript { is_loaded: false, source: word.clone() }));
        }
        Ok(script)
    }

    fn cache(&mut self, script: cache::CachedScript) -> Answer<()> {
        self.atomically(|this| {
            this.spend(script.source.len())?;
            cache::insert(this.db, &script)
        })?;
        self.record.cached = Some(script);
        Ok(())
    }

    /// Undoes a step if it fails.
    fn atomically<T>(&mut self, step: impl FnOnce(&mut Self) -> Answer<T>) -> Answer<T> {
        let savepoint = self.db.draft.savepoint();
        let seed = self.db.seed.clone();
        let bytes_left = self.bytes_left;
        step(self).inspect_err(|_| {
            let limit = self.db.draft.limit().or_else(|| self.db.draft.exhausted());
            self.was_limited |= matches!(limit, Some(DraftLimit::Memory | DraftLimit::Work));
            self.db.draft.restore(savepoint);
            (self.record.count, self.record.calls) = Default::default();
            self.db.seed = seed;
            self.bytes_left = bytes_left;
        })
    }

    /// Runs a command of the script, and returns its reply in RESP. `Err` ends the script.
    fn call(&mut self, words: &[Bytes], is_resp3: bool, may_write: bool) -> Answer<Bytes> {
        if let Err(refusal) = admit(words, may_write) {
            return Ok(encoded(&refusal.into(), false));
        }
        if let Some(restriction) = self.db.draft.restriction {
            check_call(restriction, words)?;
        }
        let reply = self.session.call(self.db, words)?;
        // The script is undone and never replayed, so replicas of earlier releases agree.
        let has_taken_other_keys = !self.db.draft.supports(Feature::SparingFlush)
            && commands::takes_database_0(words, self.db.draft.database);
        require(!has_taken_other_keys, FLUSH_NEEDS_LEVEL)?;
        let digest = digest(&reply);
        self.spend(batch::size(words) + size_of::<u32>() + digest.len())?;
        self.record.count += 1;
        batch::put_words(&mut self.record.calls, words);
        self.record.calls.put_value(&digest);
        Ok(encoded(&reply, is_resp3))
    }

    fn spend(&mut self, bytes: usize) -> Answer<()> {
        self.was_limited |= bytes > self.bytes_left;
        self.bytes_left =
            self.bytes_left.checked_sub(bytes).ok_or_else(|| self.too_large.clone())?;
        Ok(())
    }
}

impl RecordWriter {
    fn finish(self, reply: &[u8]) -> Bytes {
        let mut out = BytesMut::with_capacity(OVERHEAD_BYTES + reply.len() + self.calls.len());
        out.put_value(reply);
        out.put_u8(self.cached.is_some().into());
        if let Some(cache::CachedScript { is_loaded, source }) = &self.cached {
            out.put_u8((*is_loaded).into());
            out.put_value(source);
        }
        out.put_u32_le(self.count);
        out.put_slice(&self.calls);
        out.freeze()
    }
}

fn encoded(reply: &Reply, is_resp3: bool) -> Bytes {
    let mut out = BytesMut::new();
    reply.write(is_resp3, &mut out);
    out.freeze()
}

/// Checks that a script may call a command, whatever the store contains.
fn admit(words: &[Bytes], may_write: bool) -> Answer<()> {
    let name = Args::new(words).name();
    require(!FORBIDDEN.split(' ').any(|it| it == name), NOT_ALLOWED)?;
    // Redis counts these as writes, because it replicates them.
    require(may_write || !matches!(name.as_str(), "pfcount" | "publish" | "spublish"), READ_ONLY)?;
    if super::CONNECTION_COMMANDS.contains(&name.as_str()) {
        return Ok(());
    }
    // The port serves these streams from the log.
    let keys = match name.as_str() {
        "xread" | "xreadgroup" => words.get(1..),
        "xgroup" | "xinfo" => words.get(2..3),
        _ => words.get(1..2).filter(|_| name.starts_with('x')),
    };
    require(
        !keys.unwrap_or_default().iter().any(|key| key.starts_with(TOPIC_PREFIX)),
        "ERR a script cannot use the streams zmesh:TOPIC",
    )?;
    let command = commands::named(name.as_bytes()).filter(|_| !name.starts_with('_'));
    let command = command.ok_or("ERR Unknown command called from script")?;
    (Args::new(words).check_arity(command.arity))
        .map_err(|_| "ERR Wrong number of args calling command from script")?;
    require(may_write || !command.is_write, READ_ONLY)
}
