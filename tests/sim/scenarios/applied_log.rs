//! Tests of the applied log that a state machine can read.

use zmesh::replica::AppliedLog;
use zmesh_replica::{AppliedCommands, AppliedLogError};

use super::*;

fn indexes(past: &AppliedCommands) -> Vec<u64> {
    past.commands.iter().map(|(index, _)| *index).collect()
}

/// A query must only see applied commands, not entries that are merely in the log.
#[test]
fn applied_log_has_only_applied_commands() {
    let (mut cluster, leader) = Cluster::elected(3);
    for ticket in 0..3 {
        cluster.propose(leader, &format!("{ticket}"), ticket);
        cluster.talk();
    }
    cluster.cut_off = Some(leader);
    cluster.propose(leader, "unconfirmed", 3);
    cluster.pass(Duration::from_millis(50));
    let core = &cluster.at(leader).core;
    let applied = core.applied();
    assert_eq!(core.consensus().last_index(), applied + 1, "there is more in the log");
    let past = core.past().commands(Bootstrap::INDEX + 1, u64::MAX).unwrap();
    assert_eq!(indexes(&past), [applied - 2, applied - 1, applied], "the first entry of a leader");
    assert_eq!(past.commands[1].1, set("1"));
    assert_eq!(past.next, applied + 1);
    let end = core.past().commands(past.next, u64::MAX).unwrap();
    assert_eq!(end, AppliedCommands { commands: Vec::new(), next: past.next });
}

/// A read with a small byte limit must not read the whole log, and must make progress.
#[test]
fn applied_log_is_read_in_batches_that_make_progress() {
    let (mut cluster, leader) = Cluster::elected(1);
    for ticket in 0..20 {
        cluster.propose(leader, &format!("{ticket:>100}"), ticket);
        cluster.talk();
    }
    let core = &cluster.at(leader).core;
    let mut next = Bootstrap::INDEX + 1;
    let mut seen = Vec::new();
    let mut batches = 0;
    while next <= core.applied() {
        let past = core.past().commands(next, 500).unwrap();
        assert!(past.next > next, "no progress");
        assert!(past.commands.len() <= 5, "{} commands in one batch", past.commands.len());
        seen.extend(indexes(&past));
        next = past.next;
        batches += 1;
    }
    assert_eq!(seen, (core.applied() - 19..=core.applied()).collect::<Vec<_>>());
    assert!(batches >= 4);
    let one = core.past().commands(core.applied(), 0).unwrap();
    assert_eq!(indexes(&one), [core.applied()], "at least one, however small the limit");
}

/// A state machine must be able to distinguish compacted entries from absent ones.
#[test]
fn compacted_range_is_distinguished_from_an_empty_one() {
    let (mut cluster, leader) = Cluster::elected(1);
    let first = Bootstrap::INDEX + 1;
    let forgotten = cluster.at(leader).core.past().commands(first - 1, 1).unwrap_err();
    assert_eq!(forgotten, AppliedLogError::Forgotten { first });
}
