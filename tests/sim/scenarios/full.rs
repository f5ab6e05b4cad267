//! Tests of a disk filled by the replica's own WAL.

use zmesh::kv::Limits;
use zmesh_commands::kv::table::SetLimits;

use super::*;

const VALUE: usize = 100_000;
const KEYS: u32 = 10;

fn write(cluster: &mut Cluster, ticket: u32) -> Reply {
    let deadline = cluster.now + 5 * SECOND;
    let key = Bytes::from(format!("key-{}", ticket % KEYS));
    let command = SetKey { key, value: vec![b'x'; VALUE].into() }.request().unwrap();
    cluster.at(1).core.propose(command, deadline, ticket);
    cluster.pass(Duration::from_millis(100));
    cluster.answer(1, ticket).expect("a single replica responds immediately")
}

/// One megabyte of values is overwritten repeatedly on a disk a few times that size. Compaction
/// reclaims the space automatically, and most writes succeed.
#[test]
fn compaction_frees_space_automatically() {
    let options = Options { snapshot_bytes: 1 << 20, ..Options::default() };
    let mut cluster = Cluster::new(1, &options);
    cluster.at(1).disk.set_capacity(Some(5 << 20));
    cluster.pass(2 * SECOND);
    let limits = Limits { history_bytes_max: 0, ..Limits::default() };
    let limits = SetLimits { limits }.request().unwrap();
    let deadline = cluster.now + 5 * SECOND;
    cluster.at(1).core.propose(limits, deadline, 0);
    cluster.pass(SECOND);
    let mut refused = 0;
    let mut in_a_row = 0;
    for ticket in 1..=300 {
        match write(&mut cluster, ticket) {
            Ok(_) => in_a_row = 0,
            Err(error) => {
                assert_eq!(error, ReplicaError::NoSpace);
                refused += 1;
                in_a_row += 1;
                assert!(in_a_row < 10, "write {ticket} is refused, like {in_a_row} before it");
            }
        }
    }
    assert!(refused < 60, "{refused} writes of 300 were refused");
    let status = cluster.at(1).core.status();
    assert!(status.snapshots.taken > 5, "{status:?}");
}

/// The disk rejects every write, as a full copy-on-write file system does. The replica serves
/// reads, and resumes its pending write once space is freed.
#[test]
fn replica_waits_for_a_disk_that_rejects_all_writes() {
    let (mut cluster, _) = Cluster::elected(1);
    assert!(write(&mut cluster, 1).is_ok());
    cluster.at(1).disk.fail_all(DiskOperation::Write, Fault::Full);
    let deadline = cluster.now + 60 * SECOND;
    cluster.at(1).core.propose(set("two"), deadline, 2);
    cluster.pass(SECOND);
    assert_eq!(cluster.answer(1, 2), None, "it may yet be written");
    assert_eq!(write(&mut cluster, 3), Err(ReplicaError::NoSpace));
    assert_eq!(cluster.at(1).core.failure(), None);
    let query = GetValue { key: Bytes::from_static(b"key-1") }.request().unwrap();
    let (_, read) = cluster.at(1).core.read_stale(&query);
    assert!(matches!(Response::decode(&read), Ok(Response::Value { .. })), "reads still work");
    cluster.at(1).disk.heal();
    cluster.pass(SECOND);
    assert!(cluster.answer(1, 2).unwrap().is_ok());
    assert!(write(&mut cluster, 4).is_ok());
}
