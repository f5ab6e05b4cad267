//! What the store remembers of processed records, across snapshots and deletions.

use std::collections::BTreeSet;
use std::ops::Range;

use zmesh_base::feature::LEVEL_MAX;

use crate::KvMachine;
use crate::codec::Row;
use crate::kv::command::edit::KvEdit;
use crate::kv::command::outbox::{ClaimedJob, GroupId, Output, Transacted};
use crate::kv::command::{KeyRange, Selection};
use crate::kv::table::{AddProcessed, ForgetGroup, ListProcessed, TransactOutbox};
use crate::log::relayed::Run;
use crate::replica::{Effects, NoAppliedLog, Stamp, StateMachine, image_bytes};
use crate::rows::outbox::{PROCESSED, processed_of};

fn group(id: u64) -> GroupId {
    GroupId { topic: "jobs".into(), name: "workers".to_owned(), id }
}

fn apply<R: Row>(machine: &mut KvMachine, command: &R) -> R::Response {
    let effects = &mut Effects::at_level(LEVEL_MAX);
    machine.advance(Stamp { time: 1_000, step: None }, effects);
    let response = machine.apply(machine.revision() + 1, &command.request().ok().unwrap(), effects);
    R::response(&response).unwrap()
}

/// Acknowledges a record in a transaction.
fn process(machine: &mut KvMachine, id: u64, offset: u64, checked: u64) -> Transacted {
    let then = Output {
        parcels: Vec::new(),
        jobs: vec![ClaimedJob { group: group(id), epoch: 0, offset }],
    };
    let outputs = [then, Output::default()];
    apply(machine, &TransactOutbox { source: 7, checked, edit: KvEdit::default(), outputs })
}

fn was_processed(machine: &mut KvMachine, offset: u64) -> bool {
    matches!(process(machine, 3, offset, 0), Transacted::Processed { .. })
}

#[test]
fn processed_offsets_merge_and_survive_a_snapshot() {
    let mut machine = KvMachine::new();
    for offset in [4, 0, 2, 1, 7] {
        assert!(!was_processed(&mut machine, offset));
    }
    let mut restored = KvMachine::new();
    restored.restore(&mut &image_bytes(machine.snapshot())[..]).unwrap();
    assert_eq!(restored, machine);
    let processed = (0..9).filter(|offset| was_processed(&mut restored, *offset));
    assert_eq!(Vec::from_iter(processed), [0, 1, 2, 4, 7]);
}

#[test]
fn unknown_consumer_group_must_be_checked_once_any_was_forgotten() {
    let mut machine = KvMachine::new();
    // The id that is used last fences the other.
    process(&mut machine, 4, 0, 0);
    process(&mut machine, 3, 0, 0);
    apply(&mut machine, &ForgetGroup { group: group(4) });
    let revision = machine.revision();
    assert_eq!(process(&mut machine, 4, 0, revision - 1), Transacted::Unchecked { revision });
    assert!(was_processed(&mut machine, 0));
    assert!(matches!(process(&mut machine, 5, 0, revision), Transacted::Committed { .. }));
}

fn add_runs(machine: &mut KvMachine, runs: impl Iterator<Item = Range<u64>>) {
    for runs in Vec::from_iter(runs.map(|offsets| Run { epoch: 0, offsets })).chunks(500) {
        apply(machine, &AddProcessed { group: group(3), runs: runs.to_vec() });
    }
}

/// The runs as a release reads them: one from each row, page by page.
fn listed(machine: &KvMachine) -> Vec<Range<u64>> {
    let selection = Selection { limit: 100, ..Selection::of(KeyRange::prefix(PROCESSED)) };
    let rows = super::list(machine, &selection).unwrap().into_iter().skip(1);
    let run = |row: &[u8], value: &[u8]| {
        u64::from_be_bytes(*row.last_chunk().unwrap())
            ..u64::from_le_bytes(value.try_into().unwrap())
    };
    rows.map(|row| run(&row.key, &row.value)).collect()
}

#[test]
fn runs_in_any_order_are_those_of_a_set() {
    let mut rng = fastrand::Rng::with_seed(1);
    let mut machine = KvMachine::new();
    let mut offsets = BTreeSet::new();
    for longest in [2, 2, 3, 2, 900, 2] {
        let starts = Vec::from_iter((0..1_500 / longest).map(|_| rng.u64(..9_000)));
        let runs = Vec::from_iter(starts.iter().map(|it| *it..it + rng.u64(1..longest)));
        offsets.extend(runs.iter().cloned().flatten());
        add_runs(&mut machine, runs.into_iter());
        let found = listed(&machine);
        assert!(found.is_sorted_by(|one, next| one.end < next.start));
        assert!(found.into_iter().flatten().eq(offsets.iter().copied()));
        for offset in (0..100).map(|_| rng.u64(..9_000)) {
            assert_eq!(was_processed(&mut machine, offset), !offsets.insert(offset));
        }
    }
}

#[test]
fn mirror_copies_the_rows_that_changed_last() {
    let mut machine = KvMachine::new();
    let copied = |machine: &KvMachine| {
        let query = ListProcessed { revision: machine.revision() }.request().unwrap();
        let (rows, has_more) =
            ListProcessed::response(&machine.query(&query, &NoAppliedLog)).unwrap();
        let runs = rows.iter().flat_map(|(row, value)| processed_of(row, value).unwrap().1);
        (Vec::from_iter(runs.map(|run| run.offsets)), has_more)
    };
    let far = |number: u64| number << 40..(number << 40) + (1 << 39);
    add_runs(&mut machine, (0..1_000).map(far));
    assert_eq!(copied(&machine), ((0..1_000).map(far).collect(), false));
    add_runs(&mut machine, (1_000..9_000).map(far));
    assert!(!was_processed(&mut machine, 1 << 39));
    let (runs, has_more) = copied(&machine);
    assert!(has_more && runs[0].contains(&(1 << 39)) && runs.last() == Some(&far(8_999)));
    assert!(!runs.contains(&far(500)));
}
