//! What the store remembers of processed records, across snapshots and recoveries of the log.

use uuid::Uuid;

use crate::kv::KvMachine;
use crate::kv::command::edit::Edit;
use crate::kv::command::outbox::{GroupId, Job, OutboxCommand, OutboxResponse, Output};
use crate::replica::{Effects, Machine, Stamp, image_bytes};

/// Acknowledges a record in a transaction, and returns whether it had been processed.
fn was_processed(machine: &mut KvMachine, cluster: u128, offset: u64, timestamp: u64) -> bool {
    let cluster = Uuid::from_u128(cluster);
    let group = GroupId { topic: "jobs".into(), name: "workers".to_owned(), id: 3, cluster };
    let then = Output { parcels: Vec::new(), jobs: vec![Job { group, offset, timestamp }] };
    let outputs = [then, Output::default()];
    let command = OutboxCommand::Transact { source: 7, edit: Edit::default(), outputs };
    let effects = &mut Effects::at_level(4);
    machine.advance(Stamp { time: 1_000, step: None }, effects);
    let response = machine.apply(machine.revision() + 1, &command.encode().unwrap(), effects);
    matches!(OutboxResponse::decode(&response).unwrap(), OutboxResponse::Processed { .. })
}

#[test]
fn processed_offsets_merge_and_survive_a_snapshot() {
    let mut machine = KvMachine::new();
    for offset in [4, 0, 2, 1, 7] {
        assert!(!was_processed(&mut machine, 1, offset, 10));
    }
    let mut restored = KvMachine::new();
    restored.restore(&mut &image_bytes(machine.snapshot())[..]).unwrap();
    assert_eq!(restored, machine);
    let processed = (0..9).filter(|offset| was_processed(&mut restored, 1, *offset, 10));
    assert_eq!(Vec::from_iter(processed), [0, 1, 2, 4, 7]);
}

/// The recovered log has kept offset 0, and has given offset 1 to a new record.
#[test]
fn recovered_log_repeats_no_record_and_may_reuse_offsets() {
    let mut machine = KvMachine::new();
    assert!(!was_processed(&mut machine, 1, 0, 10) && !was_processed(&mut machine, 1, 1, 20));
    assert!(was_processed(&mut machine, 2, 0, 10));
    assert!(!was_processed(&mut machine, 2, 1, 90));
    assert!(was_processed(&mut machine, 2, 1, 90));
}
