//! Digests of what the releases answer to a seeded [`corpus`] of valid, truncated and mutated
//! commands and queries: a3273874 up to feature level 4, 4536904f at level 5, 25d9e096 at 6, and
//! 3ed17070 at 7.
//!
//! Members of different releases apply the same Raft log, so the digest of a released level must
//! never change.

mod corpus;
mod rows;

use std::collections::BTreeSet;
use std::fmt::Debug;

use bytes::Bytes;
use corpus::Corpus;

use crate::LogMachine;
use crate::codec::Row;
use crate::consumers::table::{FetchRecords, ListGroups};
use crate::log::table::{GetTopic, ListTopics, LogQuery, QueryGroups, ReadRecords, response_to};
use crate::replica::{AppliedCommands, AppliedLog, AppliedLogError, Effects, Stamp, StateMachine};

const RELEASED_LEVEL: u32 = 7;
const STEPS: usize = 1_500;

/// Every command that was ever submitted, from log index 1.
#[derive(Default)]
struct SubmittedCommands(Vec<Bytes>);

impl AppliedLog for SubmittedCommands {
    fn commands(&self, from: u64, _: u64) -> Result<AppliedCommands, AppliedLogError> {
        let later = self.0.iter().skip(usize::try_from(from).unwrap() - 1);
        let commands: Vec<_> = (from..).zip(later.cloned()).take(64).collect();
        Ok(AppliedCommands { next: from + commands.len() as u64, commands })
    }
}

#[derive(Default)]
struct CorpusRun {
    machine: LogMachine,
    log: SubmittedCommands,
    corpus: Corpus,
    /// Commands that the state machine has asked the leader to propose.
    requested: Vec<Bytes>,
    /// The opcodes of the commands that were not refused.
    accepted: BTreeSet<u8>,
    /// The digest of responses, timers and snapshots.
    applied: u32,
}

impl CorpusRun {
    fn run(&mut self, level: u32, has_clock: bool, steps: usize) {
        for step in 0..steps {
            if has_clock {
                self.advance(level);
            }
            let command = self.requested.pop().unwrap_or_else(|| self.corpus.command());
            let damaged = self.corpus.damage(&command);
            self.apply(&damaged, level);
            self.apply(&command, level);
            let query = self.corpus.query();
            let damaged = self.corpus.damage(&query);
            self.query(&damaged);
            self.query(&query);
            if step % 50 == 0 {
                let alarms = self.machine.alarms().into_iter();
                self.requested.extend(alarms.map(|alarm| alarm.command).take(8));
                let snapshot = crate::replica::image_bytes(self.machine.snapshot());
                self.applied = crc32c::crc32c_append(self.applied, &snapshot);
            }
        }
    }

    fn advance(&mut self, level: u32) {
        let time = self.corpus.later();
        let effects = &mut Effects::at_level(level);
        self.machine.advance(Stamp { time, step: None }, effects);
        if self.machine.next_timer(0).is_some_and(|due| due <= time) {
            self.machine.tick(self.log.0.len() as u64, effects);
        }
    }

    fn apply(&mut self, command: &Bytes, level: u32) {
        self.log.0.push(command.clone());
        let index = self.log.0.len() as u64;
        let mut effects = Effects::at_level(level);
        let response = self.machine.apply(index, command, &mut effects);
        note(&mut self.applied, &(&response, effects.take_alarms(), self.machine.log_floor()));
        self.accepted.extend(command.first().filter(|_| response[0] != 255));
        self.corpus.learn(index, command, &response, &self.machine);
        self.decode_damaged(&response);
    }

    fn query(&mut self, query: &Bytes) {
        // A query changes nothing, so one that is newer than the release is answered at any level.
        let unknown = Bytes::from_static(&[u8::MAX]);
        let is_newer = !self.corpus.has_level_5 && matches!(query.first(), Some(24..=28));
        let query = if is_newer { &unknown } else { query };
        let response = self.machine.query(query, &self.log);
        // These wait for other events than in the releases, but have the same answers.
        let waits_anew = matches!(
            LogQuery::parse(query),
            Ok(LogQuery::AwaitJob(_) | LogQuery::GetSubjects(_) | LogQuery::QueryGroups(_))
        );
        note(&mut self.applied, &(&response, waits_anew || self.machine.may_answer(query)));
        self.requested.extend(corpus::requested(query, &response));
        self.decode_damaged(&response);
    }

    /// Damages a response, which must not make a client panic. That advances the corpus, so the
    /// digests depend on this call.
    fn decode_damaged(&mut self, response: &Bytes) {
        let damaged = self.corpus.damage(response);
        _ = response_to::<ReadRecords>(&damaged);
        _ = GetTopic::response(&damaged);
        _ = ListTopics::response(&damaged);
        if let Some(of_group) = QueryGroups::response(&damaged) {
            _ = FetchRecords::response(&of_group);
            _ = ListGroups::response(&of_group);
        }
    }

    /// Gives a topic so many index points that pages are due.
    fn fill(&mut self, level: u32) {
        for _ in 0..1_600 {
            let append = corpus::append_to_large_topic();
            self.apply(&append, level);
            self.log.0.push(append.clone());
            self.machine.skip(self.log.0.len() as u64, &append);
        }
    }
}

fn note(digest: &mut u32, value: &impl Debug) {
    *digest = crc32c::crc32c_append(*digest, format!("{value:?}").as_bytes());
}

#[test]
fn each_level_answers_as_released() {
    let digests = (1..=RELEASED_LEVEL).map(|level| {
        let mut replay = CorpusRun::default();
        replay.corpus.has_level_5 = level >= 5;
        replay.corpus.has_level_7 = level >= 7;
        replay.run(level, level >= 5, STEPS);
        replay.applied
    });
    let released = [
        3_391_970_330,
        4_084_006_334,
        13_086_141,
        3_605_083_866,
        919_255_326,
        4_253_676_245,
        92_357_818,
    ];
    assert_eq!(Vec::from_iter(digests), released);
}

#[test]
fn upgraded_log_answers_as_released() {
    let mut replay = CorpusRun::default();
    replay.fill(1);
    for level in 1..=4 {
        replay.run(level, false, STEPS / 10);
    }
    replay.run(4, true, STEPS * 3);
    assert_eq!(
        Vec::from_iter(replay.accepted.clone()),
        Vec::from_iter((1..=14).chain(16..=21).chain([23]))
    );
    assert_eq!(replay.applied, 3_259_735_002);

    replay.corpus.has_level_5 = true;
    replay.run(5, true, STEPS);
    assert!(replay.accepted.is_superset(&[26, 27].into()));
    assert_eq!(replay.applied, 843_002_457);
}
