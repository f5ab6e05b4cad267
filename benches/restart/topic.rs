//! The memory and restart time of a member, by the size of its topic.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use zmesh::Node;
use zmesh::log::{Log, ReadLimits, Record};
use zmesh_commands::log::Append;
use zmesh_node::status::Running;
use zmesh_protocol::codec::Row;
use zmesh_protocol::replica::submission::Submission;
use zmesh_server::log::Upkeep;
use zmesh_storage::wal::{Entry, EntryKind, HardState, Options, RealDisk, Wal};
use zmesh_testkit::bench::usage::memory;
use zmesh_testkit::files::bytes_of;
use zmesh_testkit::processes::{DEADLINE, Processes};

use super::MIB;
use super::member::fetch_status;

const TOPIC: &str = "topic";
/// The data of an entry, which holds one record, and the entry's size in the WAL.
const ENTRY_BYTES: usize = 128;
const STORED_BYTES: u64 = 160;
/// The segment size that a member uses for topics by default.
const SEGMENT_BYTES: u64 = 16 * MIB;
/// The most entries that are written before the member applies them.
const STEP_ENTRIES: u64 = 1_024 * MIB / STORED_BYTES;
/// The entries after the last snapshot, which a start applies. A member has between none and about
/// 400,000, so this is an average start, and the same at every size.
const REPLAYED: u64 = 200_000;
/// Reads at evenly spaced offsets after each start.
const READS: u64 = 100;

/// A member, and the number of records in its topic.
struct Member {
    process: Processes,
    records: u64,
}

/// Grows a directory to each size, and then restarts their members in turn, `rounds` times each.
pub(super) async fn run(sizes: &[u64], rounds: usize) {
    println!("\none member with a topic of {ENTRY_BYTES}-byte entries; medians of {rounds} starts");
    println!(
        "{:>8} {:>12} {:>10} {:>10} {:>10} {:>12} {:>12}",
        "MiB", "records", "replayed", "start ms", "peak MiB", "time ratio", "memory ratio"
    );
    let mut members = Vec::new();
    for size in sizes {
        let mut member = Member::create().await;
        let replayed = member.grow(size / STORED_BYTES).await;
        members.push((member, replayed, Vec::new(), Vec::new()));
    }
    for _ in 0..rounds {
        for (member, _, times, peaks) in &mut members {
            let (ms, peak) = member.restart().await;
            times.push(ms);
            peaks.push(peak);
        }
    }
    let mut first = None;
    for (member, replayed, times, peaks) in members {
        let [ms, peak] = [times, peaks].map(|mut figures| {
            figures.sort_by(f64::total_cmp);
            figures[rounds / 2]
        });
        let (first_ms, first_peak) = *first.get_or_insert((ms, peak));
        println!(
            "{:>8} {:>12} {replayed:>10} {ms:>10.0} {peak:>10.1} {:>12.2} {:>12.2}",
            bytes_of(&member.process.data_dir(0).join("log0")) / MIB,
            member.records,
            ms / first_ms,
            peak / first_peak,
        );
    }
}

impl Member {
    /// Creates the directory of a stopped member with an empty topic.
    async fn create() -> Self {
        let process = Processes::start_with(1, &["--log-groups", "1"]).await;
        let mut member = Self { process, records: 0 };
        let node = member.process.client("client", 0).await;
        let topic = Log::new(&node).with_timeout(DEADLINE).topic(TOPIC);
        topic.create(Default::default()).await.unwrap();
        member.process.stop(0).await;
        member
    }

    /// Grows the topic to about `records`. Returns the number of entries after the last snapshot.
    async fn grow(&mut self, records: u64) -> u64 {
        let mut replayed = 0;
        let has_snapshot = records > 4 * REPLAYED;
        // The last steps are small, so that the last snapshot finds the index paged out.
        let bulk = if has_snapshot { records - 3 * REPLAYED } else { records };
        while self.records < bulk {
            replayed = self.add((bulk - self.records).min(STEP_ENTRIES)).await;
        }
        if !has_snapshot {
            return replayed;
        }
        while self.records < records || replayed > REPLAYED {
            replayed = self.add(REPLAYED).await;
        }
        self.add(REPLAYED - replayed).await
    }

    /// Writes records into the WAL of the stopped member, and runs it until it has applied them and
    /// paged out their index. Returns the number of entries after the last snapshot.
    async fn add(&mut self, records: u64) -> u64 {
        let last = self.write(records);
        self.process.spawn(0).await;
        let node = self.process.client("client", 0).await;
        let mut status = self.until(&node, |status| status.applied > last).await;
        loop {
            let applied = status.applied;
            tokio::time::sleep(Upkeep::default().every + Duration::from_secs(1)).await;
            status = self.until(&node, |status| !status.snapshot_writing).await;
            if status.applied == applied {
                break;
            }
        }
        self.process.stop(0).await;
        status.applied - status.snapshot_index.unwrap_or(0)
    }

    /// Appends committed entries directly, which is much faster than a client. Returns the last
    /// index.
    fn write(&mut self, records: u64) -> u64 {
        let dir = self.process.data_dir(0).join("log0");
        let identity = Wal::identity(&RealDisk, &dir).unwrap().unwrap();
        let options =
            Options { segment_bytes: SEGMENT_BYTES, reserve_bytes: 0, window_bytes_max: 0 };
        let (mut wal, found) = Wal::open(Arc::new(RealDisk), &dir, options, identity).unwrap();
        let term = found.last_term;
        let last = found.last_index + records;
        let data = submission(ENTRY_BYTES - submission(0).len());
        for first in (found.last_index + 1..=last).step_by(4_096) {
            let entry = |index| Entry { term, index, kind: EntryKind::Normal, data: data.clone() };
            wal.append(&Vec::from_iter((first..=last.min(first + 4_095)).map(entry))).unwrap();
        }
        wal.sync().unwrap();
        wal.store_hard_state(HardState { commit: last, ..found.hard_state }).unwrap();
        self.records += records;
        last
    }

    /// Starts the member, reads from all over the topic, and kills it. Returns the milliseconds
    /// until it served its last record, and its peak memory in MiB.
    async fn restart(&mut self) -> (f64, f64) {
        let began = Instant::now();
        self.process.spawn(0).await;
        let node = self.process.client("client", 0).await;
        let topic = Log::new(&node).with_timeout(DEADLINE).topic(TOPIC);
        let read = async |offset| {
            let page = topic.read(offset, ReadLimits { bytes: 1, records: 1 }).await.unwrap();
            assert_eq!((page.records[0].offset, page.end), (offset, self.records));
        };
        // Polling avoids the backoff of a client that finds no leader.
        self.until(&node, |status| status.leader.is_some() && status.applied >= status.commit)
            .await;
        read(self.records - 1).await;
        let ms = began.elapsed().as_secs_f64() * 1e3;
        for number in 0..READS {
            read(self.records * number / READS).await;
        }
        let peak = memory(self.process.pid(0), "VmHWM").unwrap();
        self.process.kill(0).await;
        (ms, peak)
    }

    /// Waits until the status of the topic's replica satisfies `holds`.
    async fn until(&self, node: &Node, holds: impl Fn(&Running) -> bool) -> Running {
        loop {
            let status = fetch_status(node, self.process.id(0)).await;
            let running = status.as_ref().and_then(|status| status.log.first()?.running());
            if let Some(running) = running.filter(|running| holds(running)) {
                return running.clone();
            }
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    }
}

/// The data of an entry that appends one record of this size.
fn submission(value_bytes: usize) -> Bytes {
    let append = Append::new(TOPIC, 1, &[Record::new(vec![0xAB; value_bytes])]).unwrap();
    Submission::Once { command: append.request().unwrap() }.encode()
}
