//! The bytes of the released store, and its responses to valid and damaged input at every level.
//!
//! Members of several releases apply the same log and keep the responses, so even the reason for a
//! refusal must not change. Each line of the files in `recorded/` has the start of one sample's
//! bytes, and digests of all its bytes and of what becomes of it and of its damaged forms. A line
//! changes only together with a new feature level; a new sample adds one.

mod notation;
mod samples;

use std::fmt::Write;

use bytes::Bytes;
use zmesh_base::feature::Feature;
use zmesh_commands::internals::*;

use crate::KvMachine;
use crate::kv::command::{Annotations, Response, Usage};
use crate::kv::table::{StoreCommand, StoreQuery};
use crate::redis::batch::Outcome;
use crate::replica::{Effects, NoAppliedLog, Stamp, StateMachine, image_bytes};

/// Longer samples exceed a limit, and are not damaged further.
const DAMAGED_BYTES_MAX: usize = 256;

#[test]
fn bytes_and_responses_are_those_of_the_releases() {
    let commands = [samples::commands(), samples::excessive_commands()].concat();
    let found = report([1, 2, 3, 4], &commands, &samples::queries(), &samples::responses());
    assert_recorded(&found, include_str!("recorded/expected.txt"));
}

#[test]
fn bytes_and_responses_are_those_of_level_5() {
    let commands =
        [samples::commands(), samples::excessive_commands(), samples::commands_of_level_5()];
    let queries = [samples::queries(), samples::queries_of_level_5()];
    let found = report([5], &commands.concat(), &queries.concat(), &[]);
    assert_recorded(&found, include_str!("recorded/level-5.txt"));
}

#[test]
fn bytes_and_responses_are_those_of_level_6() {
    let found =
        report([5, 6], &samples::commands_of_level_6(), &samples::queries_of_level_6(), &[]);
    assert_recorded(&found, include_str!("recorded/level-6.txt"));
}

#[test]
fn bytes_and_responses_are_those_of_level_8() {
    let found = report([8], &samples::commands_of_level_8(), &samples::queries_of_level_8(), &[]);
    assert_recorded(&found, include_str!("recorded/level-8.txt"));
}

/// The rows of a new feature level need samples, and a file of their own.
#[test]
fn every_command_and_query_has_a_sample() {
    let commands =
        [samples::commands(), samples::commands_of_level_5(), samples::commands_of_level_6()]
            .concat();
    let queries = [
        samples::queries(),
        samples::queries_of_level_5(),
        samples::queries_of_level_6(),
        samples::queries_of_level_8(),
    ]
    .concat();
    for (rows, samples) in [(StoreCommand::ROWS, commands), (StoreQuery::ROWS, queries)] {
        for (opcode, name, _) in rows {
            assert!(samples.iter().any(|it| it.starts_with(opcode)), "{name} has no sample");
        }
    }
}

fn assert_recorded(found: &str, expected: &str) {
    for (found, expected) in found.lines().zip(expected.lines()) {
        assert_eq!(found, expected);
    }
    assert_eq!(found.lines().count(), expected.lines().count(), "\n{found}");
}

fn report<const LEVELS: usize>(
    levels: [u32; LEVELS],
    commands: &[Bytes],
    queries: &[Bytes],
    responses: &[Bytes],
) -> String {
    let stores = levels.map(Store::filled);
    let mut report = String::new();
    let mut line = |kind: &str, sample: &Bytes, digests: &[u32]| {
        let start = sample.iter().take(DAMAGED_BYTES_MAX / 2).map(|byte| format!("{byte:02x}"));
        let start = String::from_iter(start);
        let whole = crc32c::crc32c(sample);
        writeln!(report, "{kind} {start} {whole:08x} {digests:08x?}").unwrap();
    };
    for sample in commands {
        line("command", sample, &stores.clone().map(|store| store.apply_damaged(sample)));
    }
    for sample in queries {
        line("query", sample, &stores.each_ref().map(|store| store.query_damaged(sample)));
    }
    for sample in responses {
        line("response", sample, &[decode_damaged(sample)]);
    }
    report
}

#[derive(Clone)]
struct Store {
    machine: KvMachine,
    level: u32,
    index: u64,
}

impl Store {
    /// A store that has applied all valid commands.
    fn filled(level: u32) -> Self {
        let mut store = Self { machine: KvMachine::new(), level, index: 0 };
        if Feature::LogTime.is_enabled_at(level) {
            let stamp = Stamp { time: samples::NOW, step: Some(0) };
            store.machine.advance(stamp, &mut Effects::at_level(level));
        }
        let newer = if level >= 5 { samples::commands_of_level_5() } else { Vec::new() };
        for command in [samples::commands(), newer].concat() {
            store.apply(&command);
        }
        store
    }

    fn apply(&mut self, command: &Bytes) -> String {
        let mut effects = Effects::at_level(self.level);
        self.index += 1;
        let response = self.machine.apply(self.index, command, &mut effects);
        let alarms = effects.take_alarms().into_iter();
        let alarms = alarms.map(|(id, alarm)| (id, alarm.map(|it| (it.after, it.command))));
        format!("{response:?} {:?}", Vec::from_iter(alarms))
    }

    fn apply_damaged(mut self, sample: &Bytes) -> u32 {
        let digest = digest(sample, |command| {
            let stage = self.machine.stage(command);
            let may_start_ttl = self.machine.may_start_ttl(command);
            let decoded = (command.len() <= DAMAGED_BYTES_MAX).then(|| notation::command(command));
            format!("{stage:?} {may_start_ttl} {decoded:?} {}", self.apply(command))
        });
        crc32c::crc32c_append(digest, &image_bytes(self.machine.snapshot()))
    }

    fn query_damaged(&self, sample: &Bytes) -> u32 {
        digest(sample, |query| {
            let response = self.machine.query(query, &NoAppliedLog);
            let polled = self.machine.poll_query(query, &NoAppliedLog);
            let may_answer = super::is_selected(&self.machine, query, u64::MAX);
            format!("{response:?} {polled:?} {may_answer} {:?}", notation::query(query))
        })
    }
}

fn decode_damaged(sample: &Bytes) -> u32 {
    digest(sample, |response| {
        let mut rest = response.clone();
        let annotated = Annotations::detach(&mut rest).ok().zip(Response::decode(&rest).ok());
        let annotated = annotated.map(|(it, response)| (it.time, it.entries, response));
        let usage = Usage::decode(response);
        let outcome = Outcome::decode(response.clone());
        let plain = Response::decode(response);
        // The recorded digests are of the fields that an outcome had in the releases.
        let outcome = format!("{:?}", outcome.ok()).replace(", messages_revision: 0", "");
        format!("{plain:?} {annotated:?} {usage:?} {}", outcome.replace("\", Refused)", "\")"))
    })
}

/// The digest of what `describe` says about a sample and each of its damaged forms.
fn digest(sample: &Bytes, mut describe: impl FnMut(&Bytes) -> String) -> u32 {
    let all = damaged(sample).into_iter().map(|bytes| describe(&bytes.into()));
    all.fold(0, |digest, text| crc32c::crc32c_append(digest, text.as_bytes()))
}

/// The sample, and its forms with one or two faults. The second shows which fault is reported.
fn damaged(sample: &[u8]) -> Vec<Vec<u8>> {
    let mut all = vec![sample.to_vec(), [sample, &[0]].concat()];
    all.push(sample[..sample.len() - 1].to_vec());
    if sample.len() > DAMAGED_BYTES_MAX {
        return all;
    }
    // Later opcodes are left out, so that a new command does not change every digest.
    all.extend((0..=24).chain([30, 255]).map(|opcode| [&[opcode], &sample[1..]].concat()));
    for at in 1..sample.len() {
        all.push(sample[..at].to_vec());
        for byte in [0, sample[at].wrapping_add(1), 255].into_iter().filter(|it| *it != sample[at])
        {
            let changed = [&sample[..at], &[byte], &sample[at + 1..]].concat();
            all.extend([changed[..=at].to_vec(), changed[..sample.len() - 1].to_vec(), changed]);
        }
    }
    all
}
