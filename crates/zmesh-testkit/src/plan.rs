//! What kind of world a seed draws.

use std::time::Duration;

use zmesh::link::greeting::Heartbeat;
use zmesh::replica::{self, SyncMode};
use zmesh::transport::memory::Faults;
use zmesh::wal;

/// What may go wrong. Each seed has only some of them, so that each is also seen without the others.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Kind {
    /// A process is killed.
    Kill,
    /// A process is stopped in order: it hands on what it leads.
    Stop,
    /// A computer loses power, and what was not synced.
    PowerCut,
    /// All computers lose power at once.
    Blackout,
    /// A process stands still and goes on.
    Pause,
    /// Some cannot hear some others.
    Partition,
    /// Everything takes longer and some of it is lost.
    Weather,
    /// Syncs take long.
    SlowDisk,
    /// A disk fails once.
    DiskError,
    /// A disk is full for a time.
    DiskFull,
    /// Members are added, removed, and made leaders.
    Members,
    /// A clock on the wall is set forward or back by up to a day.
    ClockJump,
    /// A bit of one computer's files turns over while it is down.
    FlippedBit,
    /// One computer comes back with an empty disk.
    Wiped,
    /// The files of one computer are copied, or replaced by a copy that was made before.
    OldCopy,
    /// The same at the worst time: of three members, the one that has the newer writes as well is cut off.
    OldCopyAmongLaggards,
}

const ALL: [Kind; 12] = [
    Kind::Kill,
    Kind::Stop,
    Kind::PowerCut,
    Kind::Blackout,
    Kind::Pause,
    Kind::Partition,
    Kind::Weather,
    Kind::SlowDisk,
    Kind::DiskError,
    Kind::DiskFull,
    Kind::Members,
    Kind::ClockJump,
];

/// How a cluster comes to its end, and another one takes its place.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Rebuild {
    /// All directories are emptied.
    Anew,
    /// One of the directories becomes that of another cluster, by force, and the members that were
    /// thought to be gone come back later.
    Recovered,
    /// All directories are emptied, and the new cluster gets a dump of the former one.
    Restored,
}

/// A mistake, to see that it is caught.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Mutant {
    /// Disks say that they have synced, and have not.
    LyingDisk,
    /// A client that does not know what became of a command gives it another number.
    RetryAnew,
    /// A client reads from any replica what it has.
    StaleReads,
    /// A watch forgets now and then where it was, and goes on with what comes next.
    WatchFromNow,
    /// Of a transaction that appends to two lists only half is done.
    HalfTransactions,
    /// A client answers reads of lists with what it has seen before.
    RememberedLists,
    /// A client that does not know what became of a transaction does it again.
    TransactionsAnew,
    /// A reader takes his place in a topic for one in the next topic of its name.
    OffsetOfAnyTopic,
    /// A watch goes on in the next cluster after the revision that it has seen in the last.
    RevisionOfAnyCluster,
    /// Members say that they understand the second feature level, and do not.
    LevelTooHigh,
    /// A member whose files come from an older copy starts as if nothing had happened, and votes.
    CopyVotes,
    /// A write for which a disk has no room is taken for done.
    FullDiskIgnored,
}

impl Mutant {
    /// Every mistake.
    pub const ALL: [Self; 12] = [
        Self::LyingDisk,
        Self::RetryAnew,
        Self::StaleReads,
        Self::WatchFromNow,
        Self::HalfTransactions,
        Self::RememberedLists,
        Self::TransactionsAnew,
        Self::OffsetOfAnyTopic,
        Self::RevisionOfAnyCluster,
        Self::LevelTooHigh,
        Self::CopyVotes,
        Self::FullDiskIgnored,
    ];

    /// A plan in which this mistake matters, where chance seldom draws one.
    pub fn aim(self, plan: Plan) -> Plan {
        if self != Self::CopyVotes {
            return plan;
        }
        let (kinds, sync) = (vec![Kind::OldCopyAmongLaggards], SyncMode::Always);
        Plan {
            computers: 3,
            victim: 0,
            older: 0,
            rebuild: None,
            calm: ms(4_000),
            kinds,
            sync,
            ..plan
        }
    }
}

/// What a seed draws before anything begins.
#[derive(Clone, Debug)]
pub struct Plan {
    /// How many computers the cluster begins with, and one more that may join.
    pub computers: usize,
    /// The kinds of faults to inject.
    pub kinds: Vec<Kind>,
    /// The one computer whose files may be spoilt, and that may lose what was not synced.
    pub victim: usize,
    /// How many of them begin with a build that understands only the first feature level. They are
    /// upgraded with a later start.
    pub older: usize,
    /// When writes are synced.
    pub sync: SyncMode,
    /// The planted mistake, if any.
    pub mutant: Option<Mutant>,
    /// The longest pause between two faults.
    pub calm: Duration,
    /// How long things go wrong.
    pub faults_for: Duration,
    /// Whether the cluster is lost, and when.
    pub rebuild: Option<(Rebuild, Duration)>,
    /// The options of every replica.
    pub options: replica::Options,
    /// The options of every WAL.
    pub wal: wal::Options,
    /// The heartbeat settings of every node.
    pub heartbeat: Heartbeat,
    /// What the network is like when nothing goes wrong.
    pub fair: Faults,
    /// The probability that a consensus message is duplicated.
    pub doubled: f64,
    /// The probability that a consensus message is reordered.
    pub overtaken: f64,
    /// By how much clocks may go fast or slow, each for itself. What real ones do is a tenth of it.
    /// With much more, messages seem to be late when they are not, and are refused.
    pub drift: f64,
}

impl Plan {
    /// Draws a random plan.
    pub fn draw(rng: &mut fastrand::Rng) -> Self {
        let mut kinds: Vec<Kind> = ALL.into_iter().filter(|_| rng.bool()).collect();
        let sync =
            [SyncMode::Always, SyncMode::Always, SyncMode::Interval(ms(40)), SyncMode::Never];
        let sync = sync[rng.usize(..4)];
        if sync != SyncMode::Always {
            // Nothing that is only in memory is promised to survive this.
            kinds.retain(|kind| *kind != Kind::Blackout);
        }
        // What needs an operator afterwards leaves the members to him.
        if !kinds.contains(&Kind::Members) {
            let spoil = [Kind::FlippedBit, Kind::Wiped, Kind::OldCopy].get(rng.usize(..5));
            kinds.extend(spoil);
        }
        let read_leases = rng.bool();
        // With zero, somebody else always waits for the disk, and much can come in between.
        let write_aside_from = [ms(0), ms(1)][rng.usize(..2)];
        let computers = [3, 3, 3, 3, 3, 5, 5, 7][rng.usize(..8)];
        let faults_for = ms(rng.u64(3_000..7_000));
        let rebuild = [Rebuild::Anew, Rebuild::Recovered, Rebuild::Restored].get(rng.usize(..12));
        // To replace many members by hand takes longer than anybody has patience for.
        let rebuild = rebuild.filter(|kind| computers == 3 || **kind != Rebuild::Recovered);
        let rebuild = rebuild.map(|kind| (*kind, faults_for / 10 * rng.u32(3..9)));
        let older = [0, 0, 0, rng.usize(1..=computers)][rng.usize(..4)];
        // What makes a cluster anew needs the second level.
        let rebuild = rebuild.filter(|_| older == 0);
        Self {
            computers,
            older,
            kinds,
            victim: rng.usize(..computers),
            sync,
            mutant: None,
            calm: ms(rng.u64(100..1_500)),
            faults_for,
            rebuild,
            options: replica::Options { read_leases, write_aside_from, ..options(rng) },
            wal: wal::Options {
                segment_bytes: 16 << 10,
                reserve_bytes: 0,
                window_bytes_max: 8 << 10,
            },
            heartbeat: heartbeat(rng),
            fair: Faults { delay_min: ms(0), delay_max: ms(rng.u64(1..15)), loss: 0.0 },
            doubled: [0.0, 0.02][rng.usize(..2)],
            overtaken: [0.0, 0.02][rng.usize(..2)],
            drift: [0.0, 0.002][rng.usize(..2)],
        }
    }
}

/// Times that are short, so that much happens, and limits that are low, so that they are reached.
fn options(rng: &mut fastrand::Rng) -> replica::Options {
    let election_timeout_min = ms(rng.u64(10..20) * 10);
    replica::Options {
        consensus: zmesh::consensus::Options {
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
