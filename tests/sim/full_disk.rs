//! A member whose disk fills up, in virtual time. `tests/process/cli/exhaustion.rs` has real disks.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use zmesh::host::Host;
use zmesh::kv::{Kv, Operation};
use zmesh::log::{Log, Record};
use zmesh::replica::ReplicaSettings;
use zmesh::transport::memory::Network;
use zmesh::{Address, ErrorCode, Node};
use zmesh_server::internals::*;
use zmesh_storage::wal::{self, Disk, MemoryDisk, OpenMode};
use zmesh_transport::transport::Options;

/// Takes all free space, as another program would.
fn fill(disk: &MemoryDisk) {
    let free = disk.free_bytes(Path::new("/data")).unwrap().unwrap();
    disk.open(Path::new("/data/ballast"), OpenMode::CreateNew).unwrap().allocate(free).unwrap();
}

/// No time passes during the burst. Deleting long keys takes as much log as it frees, and only
/// succeeds if the burst has left the whole reserve.
#[tokio::test(start_paused = true)]
async fn burst_that_fills_the_disk_leaves_the_reserve() {
    let sizes = [(24, 4), (20, 1), (29, 2), (33, 8), (47, 8)];
    let count = if std::env::var_os("ZMESH_FULL").is_some() { sizes.len() } else { 1 };
    for (disk_mib, segment_mib) in &sizes[..count] {
        fill_and_empty(disk_mib << 20, segment_mib << 20).await;
    }
}

/// Starts a member on `disk`, and a client of it.
fn start(disk: &MemoryDisk, segment_bytes: u64, log_groups: u16) -> (Host, Node) {
    let network = Network::new(0);
    let node = |name| Node::builder(name).transport(network.transport(Options::default()));
    let member = node("a").bind(Address::tcp("memory", 1)).start().unwrap();
    let settings = ReplicaSettings {
        wal: wal::Options { segment_bytes, ..Default::default() },
        ..ReplicaSettings::new("/data", vec![member.id().clone()])
    };
    let host = Host::start_on(Arc::new(disk.clone()), &member, &settings, log_groups).unwrap();
    (host, node("client").connect(Address::tcp("memory", 1)).start().unwrap())
}

async fn fill_and_empty(disk_bytes: u64, segment_bytes: u64) {
    let disk = MemoryDisk::new();
    disk.set_capacity(Some(disk_bytes));
    let (_host, client) = start(&disk, segment_bytes, 0);
    let kv = Kv::new(&client).with_timeout(Duration::from_secs(20));
    kv.state().await.unwrap();
    tokio::time::sleep(Duration::from_secs(1)).await;

    let apply = async |batch: u32, operation: fn(String) -> Operation| {
        let keys = (0..100).map(|number| format!("{batch}/{number:03900}"));
        keys.fold(kv.txn(), |txn, key| txn.then(operation(key))).await
    };
    let mut batches = 0;
    let refusal = loop {
        match apply(batches, |key| Operation::set(key, "x")).await {
            Ok(_) => batches += 1,
            Err(error) => break error,
        }
    };
    assert!(refusal.code() == ErrorCode::NoSpace && batches > 15, "after {batches}: {refusal}");
    fill(&disk);
    for batch in 0..batches {
        apply(batch, Operation::clear).await.unwrap();
    }
    kv.set("large", vec![7; 2_000_000]).await.unwrap();
}

/// The space of a deleted topic returns only if the reserve suffices to relocate the other records.
/// This disk keeps the unused end of each segment, so relocated records take more of it than before.
#[tokio::test(start_paused = true)]
async fn burst_of_records_leaves_the_reserve_for_their_relocation() {
    let disk = MemoryDisk::new();
    disk.set_capacity(Some(80 << 20));
    let (_host, client) = start(&disk, 8 << 20, 1);
    let log = Log::new(&client).with_timeout(Duration::from_secs(20));
    let append = async |topic| log.topic(topic).append(Record::new(vec![7; 200_000])).await;
    let mut records = 0;
    for topic in ["keep", "drop", "drop"].into_iter().cycle() {
        match append(topic).await {
            Err(error) if error.code() == ErrorCode::NoSpace => break,
            appended => drop(appended.unwrap()),
        }
        records += 1;
    }
    assert!(records > 150, "{records}");
    log.topic("drop").delete().await.unwrap();
    for _ in 0..records / 6 {
        append("new").await.unwrap();
    }
}
