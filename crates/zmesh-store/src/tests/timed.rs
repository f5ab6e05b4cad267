//! A store with a clock, driven as a leader drives it.

use bytes::Bytes;
use zmesh_base::feature::LEVEL_MAX;
use zmesh_commands::internals::*;

use crate::KvMachine;
use crate::codec::Row;
use crate::kv::command::edit::{KvEdit, Step};
use crate::kv::command::{
    Annotations, Event, EventQuery, InvalidCommand, KeyRange, Position, Response, Selection, Usage,
};
use crate::kv::table::{
    ApplyEdit, GetEvents, GetUsage, ListKeys, Logical, StoreCommand, StoreQuery,
};
use crate::redis::batch::{BatchEnd, Outcome, RedisBatch};
use crate::replica::{Effects, NoAppliedLog, Stamp, StateMachine, image_bytes};

pub(super) const NOON: u64 = 1_800_000_000_000;

#[derive(Clone)]
pub(super) struct Timed {
    pub(super) machine: KvMachine,
    pub(super) index: u64,
    pub(super) level: u32,
    /// The wall clock of the Redis port.
    pub(super) port_time: u64,
}

pub(super) struct Annotated {
    pub(super) annotations: Annotations,
    pub(super) response: Response,
}

impl Timed {
    pub(super) fn new() -> Self {
        let mut world = Self::without_clock();
        world.stamp(NOON, Some(0));
        world
    }

    pub(super) fn without_clock() -> Self {
        Self { machine: KvMachine::new(), index: 0, level: LEVEL_MAX, port_time: NOON }
    }

    pub(super) fn stamp(&mut self, time: u64, step: Option<u64>) {
        self.machine.advance(Stamp { time, step }, &mut Effects::at_level(self.level));
    }

    /// Lets time pass, without a tick.
    pub(super) fn pass(&mut self, millis: u64) {
        self.stamp(self.machine.time.now + millis, None);
    }

    /// Runs one tick, if there is work for it.
    pub(super) fn tick(&mut self) -> bool {
        let is_due = self.machine.next_timer(0).is_some_and(|due| due <= self.machine.time.now);
        if is_due {
            self.index += 1;
            self.pass(0);
            self.machine.tick(self.index, &mut Effects::at_level(self.level));
        }
        is_due
    }

    /// Runs ticks until nothing is due, and returns their number.
    pub(super) fn settle(&mut self) -> usize {
        let ticks = (0..100_000).take_while(|_| self.tick()).count();
        assert!(ticks < 100_000, "ticks make no progress");
        ticks
    }

    pub(super) fn apply(&mut self, command: &Bytes) -> Bytes {
        self.index += 1;
        self.machine.apply(self.index, command, &mut Effects::at_level(self.level))
    }

    pub(super) fn command(
        &mut self,
        command: &impl Row<Table = StoreCommand, Error = InvalidCommand>,
    ) -> Response {
        Response::decode(&self.apply(&command.request().unwrap())).unwrap()
    }

    pub(super) fn edit(&mut self, then: impl Into<Vec<Step>>) -> Response {
        let edit = ApplyEdit { edit: KvEdit { then: then.into(), ..KvEdit::default() } };
        Response::decode(&self.apply(&edit.request().unwrap())).unwrap()
    }

    /// Builds a batch from commands separated by `;`.
    pub(super) fn batch(&self, text: &str) -> RedisBatch {
        let words = |line: &str| line.split_whitespace().map(|it| it.to_owned().into()).collect();
        let commands = text.split(';').map(words).collect();
        RedisBatch {
            now: self.port_time,
            seed: self.index << 32,
            commands,
            ..RedisBatch::default()
        }
    }

    pub(super) fn outcome(&mut self, batch: &RedisBatch) -> Outcome {
        Outcome::decode(self.apply(&batch.encode())).unwrap()
    }

    /// Runs Redis commands, in as many batches as they take, and returns the replies on one line.
    pub(super) fn redis(&mut self, text: &str) -> String {
        let mut batch = self.batch(text);
        let mut replies = Vec::new();
        while !batch.commands.is_empty() {
            batch.seed = self.index << 32;
            let outcome = self.outcome(&batch);
            batch.commands.drain(..outcome.replies.len());
            replies.extend(outcome.replies);
        }
        String::from_utf8_lossy(&replies.concat()).trim().replace("\r\n", " ")
    }

    /// Whether a transaction commits if `between` runs after its `WATCH` of `k`.
    pub(super) fn commits(&mut self, between: impl FnOnce(&mut Self)) -> bool {
        let watch = self.machine.query(&self.batch("_watch k").encode(), &NoAppliedLog);
        let watched = Some(Outcome::decode(watch).unwrap().numbered);
        between(self);
        self.outcome(&RedisBatch { watched, ..self.batch("set done 1") }).end == BatchEnd::Done
    }

    pub(super) fn ask(
        &self,
        query: &impl Row<Table = StoreQuery, Error = InvalidCommand>,
    ) -> Annotated {
        let query = Logical { as_of: 0, query: query.request().unwrap() }.request().unwrap();
        let mut response = self.machine.query(&query, &NoAppliedLog);
        let annotations = Annotations::detach(&mut response).unwrap();
        Annotated { annotations, response: Response::decode(&response).unwrap() }
    }

    /// The keys and values that a native reader sees at a revision.
    pub(super) fn list_at(&self, revision: u64) -> String {
        let selection = Selection { revision, ..Selection::of(KeyRange::all()) };
        let Response::Page(page) = self.ask(&ListKeys { selection }).response else { panic!() };
        let entries = page.entries.iter();
        let entries =
            entries.map(|it| format!("{}={}", it.key.escape_ascii(), it.value.escape_ascii()));
        entries.collect::<Vec<_>>().join(", ")
    }

    /// The events that a native watcher sees after a revision.
    pub(super) fn events(&self, after: u64) -> Vec<Event> {
        let mut from = Position::after(after);
        let mut events = Vec::new();
        while from < Position::after(self.machine.revision()) {
            let range = KeyRange::all();
            let limit = u32::MAX;
            let bytes_max = u32::MAX;
            let query = EventQuery { range, from, limit, bytes_max, wants_previous: true };
            let Response::Events(found) = self.ask(&GetEvents { query }).response else { panic!() };
            from = found.next;
            events.extend(found.events);
        }
        events
    }

    pub(super) fn usage(&self) -> Usage {
        Usage::decode(&self.machine.query(&GetUsage {}.request().unwrap(), &NoAppliedLog)).unwrap()
    }

    /// Replaces the machine with one restored from its snapshot, which must be equal.
    pub(super) fn restore(&mut self) {
        let mut restored = KvMachine::new();
        restored.restore(&mut &image_bytes(self.machine.snapshot())[..]).unwrap();
        assert!(restored == self.machine, "the snapshot differs from the state");
        self.machine = restored;
    }
}

/// The numbers in a range, separated by spaces.
pub(super) fn numbers(range: std::ops::Range<usize>) -> String {
    range.map(|number| number.to_string()).collect::<Vec<_>>().join(" ")
}
