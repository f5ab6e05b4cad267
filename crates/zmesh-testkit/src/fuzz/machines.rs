//! Applies sequences of commands and queries to the store and to the log, as a leader would.
//!
//! Every [`STEP_BYTES`] of an input seed one step, so a sequence shrinks by leaving steps out. Two
//! replicas run each step. One is restored from its snapshot now and then, and must not differ.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use bytes::Bytes;
use zmesh::kv::{Failure, KvMachine};
use zmesh::replica::AppliedLog;
use zmesh_base::feature::Feature;
use zmesh_commands::kv::Response;
use zmesh_commands::kv::table::{StoreCommand, StoreQuery};
use zmesh_commands::log::consumers::table::{ConsumerCommand, ConsumerQuery};
use zmesh_commands::log::table::{LogCommand, LogQuery};
use zmesh_log::LogMachine;
use zmesh_protocol::replica::stamp::Stamp;
use zmesh_replica::{
    AppliedCommands, AppliedLogError, Attempt, Sessions, Stage, StateMachine, image_bytes,
};
use zmesh_server::kv::redis::batch::{BatchEnd, Outcome};
use zmesh_server::kv::redis::commands;

use super::grammar::{Expansion, Grammar, RowTable, Symbol};
use super::{START, effects, restore, started};

/// The size of a step in an input.
pub const STEP_BYTES: usize = 4;
/// Enough to move a page of a topic's index to disk.
const BULK_COMMANDS: usize = 1_100;

/// A state machine whose inputs are generated.
pub trait Fuzzed: Default + StateMachine {
    /// For rows that need a state of their own: an entry that creates it, and the entries that use it.
    const FOCUS: Option<[&'static str; 2]> = None;

    /// Its tables: the name of each, and the names and opcodes of its rows.
    fn tables() -> Vec<RowTable>;

    /// Its rules.
    fn rules() -> &'static Rules;

    /// Those rows of a message that have succeeded, according to its response.
    fn successes(rows: Vec<Symbol>, response: &Bytes) -> Vec<Symbol>;

    /// Whether a replica's answer to a query depends only on the replicated state.
    fn is_replicated(_rows: &[Symbol], _answer: &Bytes) -> bool {
        true
    }
}

/// A grammar, which is loaded once.
pub struct Rules(pub(super) LazyLock<Grammar>);

impl Fuzzed for KvMachine {
    fn tables() -> Vec<RowTable> {
        vec![
            table("StoreCommand", StoreCommand::ROWS),
            table("StoreQuery", StoreQuery::ROWS),
            ("RedisCommand", commands::all().map(|it| (it.name, it.name.as_bytes())).collect()),
        ]
    }

    fn rules() -> &'static Rules {
        static RULES: Rules = Rules(LazyLock::new(|| load::<KvMachine>(&["store", "redis"])));
        &RULES
    }

    fn successes(mut rows: Vec<Symbol>, response: &Bytes) -> Vec<Symbol> {
        let batch = Outcome::decode(response.clone()).unwrap_or_default();
        if matches!(Response::decode(response), Ok(Response::Failed { .. } | Response::Refused(_)))
            || matches!(batch.end, BatchEnd::Failed(_))
            || response.starts_with(b"\x18{\"Err\"")
        {
            return Vec::new();
        }
        let mut replies = batch.replies.iter();
        rows.retain(|row| {
            row.starts_with(char::is_uppercase)
                || replies.next().is_some_and(|reply| !reply.starts_with(b"-"))
        });
        rows
    }

    fn is_replicated(rows: &[Symbol], answer: &Bytes) -> bool {
        // Row events may include rows of other streams, depending on the cache that has them.
        const LOCAL: [&str; 4] = ["CountLimited", "GetRowEvents", "GetUsage", "KillFoundScript"];
        // A snapshot has no pins, which keep compacted revisions readable. A renewal then
        // pins a later revision, so either replica may have what the other lacks.
        let may_be_pinned = matches!(
            Response::decode(answer),
            Ok(Response::Failed { failure: Failure::Compacted { .. }, .. })
        );
        !may_be_pinned && !rows.iter().any(|row| LOCAL.contains(row))
    }
}

impl Fuzzed for LogMachine {
    const FOCUS: Option<[&'static str; 2]> = Some([
        "#0 #33 #1 len8('t') u64(0) u64(0) subject_options #0 #0 #0",
        "entry | 3* #0 indexed_command",
    ]);

    fn tables() -> Vec<RowTable> {
        vec![
            table("LogCommand", LogCommand::ROWS),
            table("LogQuery", LogQuery::ROWS),
            table("ConsumerCommand", ConsumerCommand::ROWS),
            table("ConsumerQuery", ConsumerQuery::ROWS),
        ]
    }

    fn rules() -> &'static Rules {
        static RULES: Rules = Rules(LazyLock::new(|| load::<LogMachine>(&["log"])));
        &RULES
    }

    fn successes(rows: Vec<Symbol>, response: &Bytes) -> Vec<Symbol> {
        // The refusals of the log, and of a consumer group.
        let is_refused = matches!(response[..], [255, ..] | [8, 1, ..]);
        let is_void = matches!(
            (&rows[..], &response[..]),
            (["DefineGroup"], [_, 1..=3]) | (["ExchangeRecords" | "RemoveGroup"], [_, 0])
        );
        if is_refused || is_void { Vec::new() } else { rows }
    }
}

fn table(name: Symbol, rows: &[(&'static [u8], Symbol, Feature)]) -> RowTable {
    (name, rows.iter().map(|&(opcode, row, _)| (row, opcode)).collect())
}

fn load<M: Fuzzed>(files: &[&str]) -> Grammar {
    let sessions = ("Sessions", vec![("OpenSession", &[2_u8][..])]);
    Grammar::load(&[&["common"], files].concat(), &[M::tables(), vec![sessions]].concat())
}

/// Two replicas of a state machine, and their log.
pub struct Twins<M> {
    original: Sessions<M>,
    restored: Sessions<M>,
    /// The entries, by index.
    entries: Vec<Bytes>,
    now: u64,
    outcomes: Vec<(Symbol, Bytes)>,
    /// What was done, with which rows and bytes.
    trace: Vec<(&'static str, Vec<Symbol>, Bytes)>,
}

impl<M: Fuzzed> Default for Twins<M> {
    fn default() -> Self {
        Self {
            original: Sessions::new(started()),
            restored: Sessions::new(started()),
            entries: vec![Bytes::new(); 2],
            now: START.time,
            outcomes: Vec::new(),
            trace: Vec::new(),
        }
    }
}

impl<M: Fuzzed> Twins<M> {
    /// Runs the steps of an input. If its first byte is a multiple of 64, they meet a large state.
    /// A third of the inputs have the [focus](Fuzzed::FOCUS).
    pub fn run(&mut self, data: &[u8]) {
        let focus = M::FOCUS.zip(data.first().filter(|first| **first % 3 == 1));
        let entries = if let Some(([opening, entries], seed)) = focus {
            let rng = &mut fastrand::Rng::with_seed((*seed).into());
            let (rows, entry) = self.generate(opening, rng);
            self.apply(rows, entry);
            entries
        } else {
            self.submit("#0 first_command");
            "entry"
        };
        self.submit("#0 second_command");
        if data.first().is_some_and(|first| first.is_multiple_of(64)) {
            (0..BULK_COMMANDS).for_each(|_| drop(self.submit("#0 bulk_command")));
        }
        for seed in data.as_chunks::<STEP_BYTES>().0 {
            let rng = &mut fastrand::Rng::with_seed(u32::from_le_bytes(*seed).into());
            match rng.u8(..100) {
                0..70 => self.propose(entries, rng),
                70..90 => self.query(rng),
                90..96 => self.pass_time(rng),
                96..99 => self.restore(),
                _ => self.restore_damaged(rng),
            }
        }
        self.restore();
    }

    /// Applies an entry in the notation of the grammar, and returns its outcome.
    pub fn submit(&mut self, entry: &'static str) -> Bytes {
        let (rows, entry) = self.generate(entry, &mut fastrand::Rng::with_seed(0));
        self.apply(rows, entry)
    }

    /// Compares the replicas, and restarts one from its snapshot.
    pub fn restore(&mut self) {
        self.trace.push(("restore", Vec::new(), Bytes::new()));
        let image = image_bytes(self.original.snapshot());
        assert!(image_bytes(self.restored.snapshot()) == image, "the states differ");
        self.restored = Sessions::new(M::default());
        self.restored.restore(&mut &image[..]).expect("its own image");
        assert!(image_bytes(self.restored.snapshot()) == image, "restoring changes the state");
        let _ = self.original.footprint();
    }

    /// The rows that have succeeded.
    pub fn reached(&self) -> BTreeSet<Symbol> {
        self.outcomes.iter().map(|(row, _)| *row).collect()
    }

    /// One line for each thing that was done.
    pub fn trace(&self) -> Vec<String> {
        self.trace.iter().map(|(verb, rows, bytes)| format!("{verb} {rows:?} {bytes:?}")).collect()
    }

    fn propose(&mut self, text: &'static str, rng: &mut fastrand::Rng) {
        let (mut rows, mut entry) = self.generate(text, rng);
        match rng.u8(..40) {
            0 | 1 => (rows, entry) = (Vec::new(), damaged(&entry, rng)),
            // A retry.
            2 => (rows, entry) = (Vec::new(), rng.choice(&self.entries[2..]).unwrap().clone()),
            _ => {}
        }
        let leader = &self.original;
        self.trace.push(("inspect", rows.clone(), entry.clone()));
        let _ = (leader.growth(&entry), leader.disk_use(&entry), leader.is_slow(&entry));
        let _ = (leader.refusal(&entry), leader.may_start_ttl(&entry));
        let mut parts = Vec::new();
        if leader.stage(&entry) == Stage::Unprepared
            && rng.u8(..10) > 0
            && let Some(Attempt::Prepared(it)) = leader.preparer(self.now, 1 << 20)(&entry, false)
        {
            entry = if rng.u8(..10) == 0 { damaged(&it, rng) } else { it };
            if rng.bool() && leader.stage(&entry) == Stage::Prepared {
                parts = leader.split(&mut entry);
            }
        }
        self.trace.pop();
        for part in parts {
            self.apply(Vec::new(), part);
        }
        if rng.bool() && Stamp::detach(&entry).is_none() {
            self.now += rng.u64(..3);
            entry = Stamp { time: self.now, step: None }.attach(&entry);
        }
        self.apply(rows, entry);
    }

    fn pass_time(&mut self, rng: &mut fastrand::Rng) {
        self.now += match rng.u8(..40) {
            0 => rng.u64(..1 << 32),
            1..4 => rng.u64(..100_000),
            _ => rng.u64(..2_000),
        };
        let step = (rng.u8(..8) == 0).then(|| rng.u64(..3) * 1_000);
        // Without a tick, the next steps meet timers that are overdue.
        for _ in 0..rng.u8(..3) {
            self.apply(Vec::new(), Stamp { time: self.now, step }.attach(&[]));
        }
        if let Some(alarm) = rng.choice(self.original.alarms()).filter(|_| rng.u8(..8) == 0) {
            self.apply(Vec::new(), alarm.command);
        }
    }

    fn apply(&mut self, rows: Vec<Symbol>, entry: Bytes) -> Bytes {
        self.trace.push(("apply", rows.clone(), entry.clone()));
        let index = self.entries.len() as u64;
        let outcome = self.original.apply(index, &entry, &mut effects());
        assert_eq!(self.restored.apply(index, &entry, &mut effects()), outcome);
        assert_eq!(self.restored.log_floor(), self.original.log_floor());
        self.entries.push(entry);
        self.now = self.now.max(self.original.log_time().unwrap().time);
        // Otherwise the session has refused the command, or has answered for an earlier one.
        if outcome[0] == 0 && (outcome[1..9] == index.to_le_bytes() || outcome.len() == 9) {
            let successes = M::successes(rows, &outcome.slice(9..));
            self.outcomes.extend(successes.into_iter().map(|row| (row, outcome.clone())));
        }
        outcome
    }

    fn query(&mut self, rng: &mut fastrand::Rng) {
        let (rows, query) = self.generate("query", rng);
        let is_intact = rng.u8(..20) > 0;
        let query = if is_intact { query } else { damaged(&query, rng) };
        self.trace.push(("query", rows.clone(), query.clone()));
        let _ = self.original.is_slow_query(&query);
        let _ = self.original.may_answer(&query);
        let since = rng.u64(..self.entries.len() as u64);
        if let Some(machine) = self.original.watchable().filter(|it| it.watch_of(&query).is_some())
        {
            let _ = machine.poll_watch(&query, since, None);
        }
        let polled = self.original.poll_query(&query, self);
        let answer = polled.unwrap_or_else(|| self.original.query(&query, self));
        let other = self.restored.query(&query, self);
        if is_intact {
            let is_replicated = [&answer, &other].iter().all(|it| M::is_replicated(&rows, it));
            assert!(other == answer || !is_replicated, "{other:?}, {answer:?}");
            let successes = M::successes(rows, &answer);
            self.outcomes.extend(successes.into_iter().map(|row| (row, answer.clone())));
        }
    }

    fn restore_damaged(&mut self, rng: &mut fastrand::Rng) {
        let image = damaged(&image_bytes(self.original.snapshot()), rng);
        self.trace.push(("restore damaged", Vec::new(), image.clone()));
        restore(Sessions::new(M::default()), Sessions::new(M::default()), &image);
    }

    fn generate(&self, text: &'static str, rng: &mut fastrand::Rng) -> (Vec<Symbol>, Bytes) {
        let fixed = [("index", self.entries.len() as u64 - 1), ("now", self.now)];
        let mut expansion = Expansion {
            grammar: &M::rules().0,
            rng,
            ask: &|query| self.original.query(query, self),
            outcomes: &self.outcomes,
            fixed: fixed.map(|(name, number)| (name, Bytes::from(number.to_string()))).into(),
            rows: Vec::new(),
        };
        let bytes = expansion.generate(text);
        (expansion.rows, bytes)
    }
}

impl<M: Fuzzed> AppliedLog for Twins<M> {
    fn commands(&self, from: u64, _bytes_max: u64) -> Result<AppliedCommands, AppliedLogError> {
        assert!(self.original.log_floor().is_some_and(|it| it <= from), "{from} was released");
        let entry = self.entries.get(usize::try_from(from).unwrap());
        let commands = Vec::from_iter(entry.map(|entry| (from, entry.clone())));
        Ok(AppliedCommands { next: from + commands.len() as u64, commands })
    }

    fn now(&self) -> Option<u64> {
        Some(self.now)
    }
}

fn damaged(bytes: &[u8], rng: &mut fastrand::Rng) -> Bytes {
    let at = rng.usize(..bytes.len());
    let mut bytes = bytes.to_vec();
    match rng.u8(..6) {
        0 => bytes.truncate(at + 1),
        1 => bytes.insert(at + 1, rng.u8(..)),
        2 => bytes[at..].iter_mut().take(8).for_each(|byte| *byte = u8::MAX),
        3 => bytes[at] = rng.u8(..3),
        _ => bytes[at] ^= 1 << rng.u8(..8),
    }
    bytes.into()
}
