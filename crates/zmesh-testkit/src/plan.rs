//! The parameters of a simulation, generated from its seed.

use std::time::Duration;

use zmesh::replica::{self, SyncMode};
use zmesh::transport::memory::Faults;
use zmesh_mesh::link::heartbeat::Heartbeat;
use zmesh_storage::wal;

/// A kind of fault. Each seed enables a random subset, so that faults are also tested in isolation.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Kind {
    /// A process is killed.
    Kill,
    /// A process stops gracefully and transfers its leaderships.
    Stop,
    /// A computer loses power, and with it the unsynced writes.
    PowerCut,
    /// All computers lose power simultaneously.
    Blackout,
    /// A process is suspended and resumed.
    Pause,
    /// The network is partitioned.
    Partition,
    /// The network delays all messages and drops some.
    DegradedNetwork,
    /// Syncs are slow.
    SlowDisk,
    /// One disk operation fails.
    DiskError,
    /// A disk is temporarily full.
    DiskFull,
    /// Members are added or removed, or leadership is transferred.
    Members,
    /// A wall clock jumps forward or back by up to a day.
    ClockJump,
    /// A bit flips in one computer's files while it is down.
    FlippedBit,
    /// One computer restarts with an empty disk.
    Wiped,
    /// The files of one computer are copied, or replaced by an earlier copy.
    OldCopy,
    /// The worst case of `OldCopy`, in a cluster of three: when the copy is restored, the only
    /// other member with the newer writes is isolated.
    OldCopyAmongLaggards,
}

const ALL: [Kind; 12] = [
    Kind::Kill,
    Kind::Stop,
    Kind::PowerCut,
    Kind::Blackout,
    Kind::Pause,
    Kind::Partition,
    Kind::DegradedNetwork,
    Kind::SlowDisk,
    Kind::DiskError,
    Kind::DiskFull,
    Kind::Members,
    Kind::ClockJump,
];

/// How a lost cluster is replaced.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Rebuild {
    /// All data directories are wiped.
    Empty,
    /// A new cluster is force-recovered from one data directory, and the members presumed lost
    /// return later.
    Recovered,
    /// All data directories are wiped, and a dump of the old cluster is restored.
    Restored,
}

/// A deliberately injected bug, which the simulation must detect.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Mutant {
    /// Disks acknowledge syncs without performing them.
    LyingDisk,
    /// A client retries a command with an unknown outcome under a new sequence number.
    RetryWithNewId,
    /// A client reads the local state of an arbitrary replica.
    StaleReads,
    /// A watch occasionally loses its position and resumes at the current revision.
    WatchFromNow,
    /// Only half of a transaction that appends to two lists is applied.
    HalfTransactions,
    /// A client serves list reads from its cache.
    CachedLists,
    /// A client repeats a transaction with an unknown outcome.
    RepeatedTransactions,
    /// A reader reuses its offset after the topic was recreated.
    OffsetOfAnyTopic,
    /// A watch resumes in a rebuilt cluster from a revision of the old cluster.
    RevisionOfAnyCluster,
    /// Members announce the newest feature level without supporting it.
    LevelTooHigh,
    /// A member restored from an older copy starts normally and votes.
    CopyVotes,
    /// A write that fails on a full disk is treated as successful.
    FullDiskIgnored,
}

impl Mutant {
    /// All mutants.
    pub const ALL: [Self; 12] = [
        Self::LyingDisk,
        Self::RetryWithNewId,
        Self::StaleReads,
        Self::WatchFromNow,
        Self::HalfTransactions,
        Self::CachedLists,
        Self::RepeatedTransactions,
        Self::OffsetOfAnyTopic,
        Self::RevisionOfAnyCluster,
        Self::LevelTooHigh,
        Self::CopyVotes,
        Self::FullDiskIgnored,
    ];

    /// Adjusts `plan` to trigger this bug, if random plans rarely trigger it.
    pub fn adjust_plan(self, plan: Plan) -> Plan {
        if self != Self::CopyVotes {
            return plan;
        }
        let kinds = vec![Kind::OldCopyAmongLaggards];
        let sync = SyncMode::Always;
        Plan {
            computers: 3,
            victim: 0,
            older: 0,
            rebuild: None,
            fault_interval_max: ms(4_000),
            kinds,
            sync,
            ..plan
        }
    }
}

/// The parameters of one run.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The initial number of members. One more computer may join.
    pub computers: usize,
    /// The kinds of faults to inject.
    pub kinds: Vec<Kind>,
    /// The only computer whose files may be damaged, and that may lose unsynced writes.
    pub victim: usize,
    /// How many members start with a build that supports only the lowest feature level. A later
    /// restart upgrades them.
    pub older: usize,
    /// When writes are synced.
    pub sync: SyncMode,
    /// The deliberately injected bug, if any.
    pub mutant: Option<Mutant>,
    /// The maximum interval between two faults.
    pub fault_interval_max: Duration,
    /// The duration of the fault phase.
    pub fault_duration: Duration,
    /// Whether and when the cluster is lost, and how it is rebuilt.
    pub rebuild: Option<(Rebuild, Duration)>,
    /// The options of every replica.
    pub options: replica::Options,
    /// The options of every WAL.
    pub wal: wal::Options,
    /// The heartbeat settings of every node.
    pub heartbeat: Heartbeat,
    /// The network conditions without faults.
    pub normal_network: Faults,
    /// The probability that a consensus message is duplicated.
    pub duplicate_rate: f64,
    /// The probability that a consensus message is reordered.
    pub reorder_rate: f64,
    /// The maximum relative drift of each clock. When enabled, it is ten times the drift of real
    /// clocks. With much more drift, messages would be wrongly rejected as expired.
    pub drift: f64,
}

impl Plan {
    /// Generates a random plan.
    pub fn draw(rng: &mut fastrand::Rng) -> Self {
        let mut kinds: Vec<Kind> = ALL.into_iter().filter(|_| rng.bool()).collect();
        let sync =
            [SyncMode::Always, SyncMode::Always, SyncMode::Interval(ms(40)), SyncMode::Never];
        let sync = sync[rng.usize(..4)];
        if sync != SyncMode::Always {
            // Unsynced writes are not guaranteed to survive a blackout.
            kinds.retain(|kind| *kind != Kind::Blackout);
        }
        // Faults that need operator repair are never combined with random membership changes.
        if !kinds.contains(&Kind::Members) {
            let damage = [Kind::FlippedBit, Kind::Wiped, Kind::OldCopy].get(rng.usize(..5));
            kinds.extend(damage);
        }
        let read_leases = rng.bool();
        // With zero, disk writes always run in the background, which allows more interleavings.
        let write_aside_from = [ms(0), ms(1)][rng.usize(..2)];
        let computers = [3, 3, 3, 3, 3, 5, 5, 7][rng.usize(..8)];
        let fault_duration = ms(rng.u64(3_000..7_000));
        let rebuild = [Rebuild::Empty, Rebuild::Recovered, Rebuild::Restored].get(rng.usize(..12));
        // Replacing many members one at a time would exceed the recovery timeout.
        let rebuild = rebuild.filter(|kind| computers == 3 || **kind != Rebuild::Recovered);
        let rebuild = rebuild.map(|kind| (*kind, fault_duration / 10 * rng.u32(3..9)));
        let older = [0, 0, 0, rng.usize(1..=computers)][rng.usize(..4)];
        // A forced recovery raises the level to the newest, which an older member could not join.
        let rebuild = rebuild.filter(|_| older == 0);
        Self {
            computers,
            older,
            kinds,
            victim: rng.usize(..computers),
            sync,
            mutant: None,
            fault_interval_max: ms(rng.u64(100..1_500)),
            fault_duration,
            rebuild,
            options: replica::Options { read_leases, write_aside_from, ..options(rng) },
            wal: wal::Options {
                segment_bytes: 16 << 10,
                reserve_bytes: 0,
                window_bytes_max: 8 << 10,
            },
            heartbeat: heartbeat(rng),
            normal_network: Faults { delay_min: ms(0), delay_max: ms(rng.u64(1..15)), loss: 0.0 },
            duplicate_rate: [0.0, 0.02][rng.usize(..2)],
            reorder_rate: [0.0, 0.02][rng.usize(..2)],
            drift: [0.0, 0.002][rng.usize(..2)],
        }
    }
}

/// Generates replica options with short timeouts and low limits, so that even a short run has
/// elections and reaches the limits.
fn options(rng: &mut fastrand::Rng) -> replica::Options {
    let election_timeout_min = ms(rng.u64(10..20) * 10);
    replica::Options {
        consensus: zmesh_storage::consensus::Options {
            tick_interval: ms(10),
            heartbeat_interval: ms(30),
            election_timeout_min,
            election_timeout_max: election_timeout_min * 2,
            ..Default::default()
        },
        snapshot_entries: rng.u64(20..400),
        snapshot_bytes: 256 << 10,
        snapshot_part_bytes: 512,
        hash_interval: ms(400),
        scrub_bytes_per_second: 64 << 10,
        scrub_interval: ms(2_000),
        repair_interval: ms(100),
        in_sync_lag_max: ms(1_000),
        ..Default::default()
    }
}

fn heartbeat(rng: &mut fastrand::Rng) -> Heartbeat {
    let ping_interval = ms(rng.u64(50..200));
    Heartbeat {
        ping_interval,
        health_check_interval: ping_interval,
        ghost_timeout: ping_interval * 8,
        handshake_timeout: ms(1_000),
    }
}

/// A duration in milliseconds.
pub fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}
