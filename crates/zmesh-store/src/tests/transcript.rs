//! The reply, rows and counted work of every Redis command, at each feature level from 4 on.
//!
//! Each replica ends a pipeline by the work and memory that it has counted. A build that saves one
//! lookup would run more commands of a log entry than a released member does, and diverge from it.
//!
//! `transcript/cases.txt` has the input, and `transcript/level-N.txt` one line for each batch:
//!
//! ```text
//! batch => replies | work LIMITED+UNLIMITED | memory CHANGES/PEAK | rows COUNT BYTES #DIGEST
//! ```
//!
//! The rows are those that changed, with the growth of the store. Long replies end in a digest.
//!
//! Invariant: a line of a released level never changes, so nothing regenerates a transcript. If all
//! its lines hold but cases are missing, the test fails and offers an extended copy. A level without a
//! file has the transcript of the level before it, and one that differs starts with an empty file.

mod cases;
mod runner;

use std::collections::BTreeSet;
use std::path::Path;

use zmesh_base::feature::{Feature, LEVEL_MAX};

use crate::redis::commands;
use cases::Line;

/// Time is paused, because a leader ends a round of scripts by the clock.
#[tokio::test(start_paused = true)]
async fn commands_reply_write_and_count_as_recorded() {
    let faults = Vec::from_iter((Feature::LogTime.level()..=LEVEL_MAX).filter_map(fault));
    assert!(faults.is_empty(), "{}", faults.join("\n\n"));
}

#[test]
fn every_command_has_a_case() {
    let mut missing = BTreeSet::from_iter(commands::all().map(|command| command.name));
    for line in cases::all() {
        if let Line::Case(text) = line {
            missing.remove(text.split(' ').next().unwrap());
        }
    }
    assert!(missing.is_empty(), "add cases to transcript/cases.txt for {missing:?}");
}

/// Describes how this build differs from the transcript of a level.
fn fault(level: u32) -> Option<String> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/tests/transcript");
    let mut paths = (1..=level).rev().map(|level| folder.join(format!("level-{level}.txt")));
    let path = paths.find(|it| it.exists()).unwrap();
    let recorded = std::fs::read_to_string(&path).unwrap();
    let found = runner::run(level);
    let mut rest = found.iter();
    let mut changed = Vec::new();
    for line in recorded.lines() {
        let same_case = rest.find(|it| it.split(" => ").next() == line.split(" => ").next());
        if same_case.is_none_or(|it| it != line) {
            changed.push(format!("- {line}\n+ {}", same_case.map_or("", String::as_str)));
        }
    }
    if !changed.is_empty() {
        let count = changed.len();
        let first = changed[..changed.len().min(10)].join("\n");
        return Some(format!(
            "{count} lines differ at feature level {level}. If that level is released, its members \
             would diverge from this build: put the change behind a new `Feature`.\n{first}"
        ));
    }
    (found.len() > recorded.lines().count()).then(|| {
        let (_, copy) = tempfile::NamedTempFile::new().unwrap().keep().unwrap();
        std::fs::write(&copy, found.join("\n") + "\n").unwrap();
        format!("Level {level} has new cases. Review them after:\ncp {copy:?} {path:?}")
    })
}
