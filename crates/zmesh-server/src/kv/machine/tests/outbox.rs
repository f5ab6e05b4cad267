//! What the store remembers of processed records, across snapshots and deletions.

use zmesh_base::feature::LEVEL_MAX;

use crate::codec::Row;
use crate::kv::KvMachine;
use crate::kv::command::edit::KvEdit;
use crate::kv::command::outbox::{ClaimedJob, GroupId, Output, Transacted};
use crate::kv::table::{ForgetGroup, TransactOutbox};
use crate::replica::{Effects, Machine, Stamp, image_bytes};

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
    process(&mut machine, 3, 0, 0);
    process(&mut machine, 4, 0, 0);
    apply(&mut machine, &ForgetGroup { group: group(4) });
    let revision = machine.revision();
    assert_eq!(process(&mut machine, 4, 0, revision - 1), Transacted::Unchecked { revision });
    assert!(was_processed(&mut machine, 0));
    assert!(matches!(process(&mut machine, 5, 0, revision), Transacted::Committed { .. }));
}
