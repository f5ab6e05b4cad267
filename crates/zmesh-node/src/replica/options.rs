//! The settings of a replica: times, limits and the data directory.
//!
//! Pure.

use std::path::PathBuf;
use std::time::Duration;

use crate::consensus;
use crate::id::NodeId;
use crate::wal;

/// Times and limits of a replica.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Options {
    /// Those of the consensus.
    pub consensus: consensus::Options,
    /// The most proposals that may wait for the quorum [default: 16,384]. Larger: more memory while there is
    /// no quorum. Smaller: bursts are refused.
    pub proposals_max: usize,
    /// The most bytes of commands that may wait for the quorum [default: 32 MiB]. Larger and smaller: as
    /// above. Must not exceed the limit of the consensus.
    pub proposal_bytes_max: usize,
    /// The most reads that may wait for the quorum [default: 65,536].
    pub reads_max: usize,
    /// A voter is in sync if it had everything at some moment within this time [default: 10 s]; see
    /// [`Acks::All`](super::Acks::All). Larger: writes for `all` wait longer for a slow or dead replica.
    /// Smaller: a short pause takes a replica out of the set.
    pub in_sync_lag_max: Duration,
    /// The most entries that a learner may lack when it becomes a voter [default: 1,000]. Larger: the quorum
    /// may have to wait for it. Smaller: under load it may never be close enough.
    pub promote_lag_max: u64,
    /// The largest command in bytes [default: 8 MiB and 8 KiB].
    pub command_bytes_max: usize,
    /// A snapshot is taken when there are this many entries after the last one [default: 500,000]. Larger: a
    /// start has to apply more entries again, and memory and disk hold more of them. Smaller: more snapshots,
    /// but never before the log has grown by the size of the last one.
    pub snapshot_entries: u64,
    /// A snapshot is taken when there are this many bytes of log after the last one [default: 64 MiB]. Larger
    /// and smaller: as above. Up to twice as much log is kept, or twice the size of the last snapshot if that
    /// is more, so that a damaged snapshot loses nothing.
    pub snapshot_bytes: u64,
    /// The size of the parts in which a snapshot is sent to a replica that lacks old entries [default: 256
    /// KiB]. At most four are in flight. Larger, up to 1 MiB: other messages wait longer behind each part.
    /// Smaller: more messages.
    pub snapshot_part_bytes: usize,
    /// Time between two marks, at which the replicas compare their states [default: 10 min; zero for never].
    /// Each costs one entry, and each replica hashes its state in the background; without new commands there
    /// is no mark. Larger: a replica with a wrong state is found later. Smaller: more work.
    pub hash_interval: Duration,
    /// Bytes per second that are read again from the files, to find damage while there are other copies
    /// [default: 5 MiB; 0 for none]. Larger: more load on the disk. Smaller: damage is found later.
    pub scrub_bytes_per_second: u64,
    /// Time between the end of one pass over all files and the next [default: 1 day]. Larger: damage is found
    /// later. Smaller: more load on the disk.
    pub scrub_interval: Duration,
    /// Whether a leader may answer reads by itself for a quarter of the shortest election timeout after a
    /// quorum has answered it [default: false]. This relies on clocks: none may run twice as fast as another,
    /// or stand still while the others go on, as in a virtual machine that is paused. If other replicas have
    /// a shorter election timeout, the leader asks more often; with builds that do not report their promises,
    /// it asks for every read. Without leases every read asks a quorum, and no clock is trusted.
    pub read_leases: bool,
    /// The average duration of a write from which on the replica sleeps while its disk writes [default: 1 ms;
    /// zero for always]. Below it, the replica first polls for 0.2 ms, and a node that polls goes on with
    /// that during a write. Larger: a slow disk costs more
    /// processor time. Smaller: a single write takes up to 0.1 ms longer.
    pub write_aside_from: Duration,
    /// How often a leader measures how far the others lag [default: 2 s]. This is for the status only;
    /// followers catch up without it.
    pub repair_interval: Duration,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            consensus: consensus::Options::default(),
            proposals_max: 16_384,
            proposal_bytes_max: 32 * 1024 * 1024,
            reads_max: 65_536,
            in_sync_lag_max: Duration::from_secs(10),
            promote_lag_max: 1_000,
            command_bytes_max: 8 * 1024 * 1024 + 8192,
            snapshot_entries: 500_000,
            snapshot_bytes: 64 * 1024 * 1024,
            snapshot_part_bytes: 256 * 1024,
            hash_interval: Duration::from_secs(600),
            scrub_bytes_per_second: 5 << 20,
            scrub_interval: Duration::from_secs(24 * 60 * 60),
            read_leases: false,
            write_aside_from: Duration::from_millis(1),
            repair_interval: Duration::from_secs(2),
        }
    }
}

/// The settings with which a replica is started.
#[derive(Clone, Debug)]
pub struct ReplicaSettings {
    /// The data directory of this replica alone; it is created if it is missing.
    pub data_dir: PathBuf,
    /// The initial members of the cluster, including this node. Only used while the directory is empty.
    pub members: Vec<NodeId>,
    /// Whether a replica with an empty directory joins a cluster that has already begun: it waits until a
    /// linked node runs a replica, and takes part once it was [added](super::Replica::add_learner). `members`
    /// is not used then.
    pub join: bool,
    /// When writes are synced [default: [`SyncMode::Always`]]. In other modes, every answer says that copies
    /// may be in memory only, and a replica whose machine has crashed does not vote until it has joined again
    /// as a learner.
    pub sync: SyncMode,
    /// Sizes of the log.
    pub wal: wal::Options,
    /// Times and limits.
    pub options: Options,
}

impl ReplicaSettings {
    /// A replica with default options.
    pub fn new(data_dir: impl Into<PathBuf>, members: Vec<NodeId>) -> Self {
        Self {
            data_dir: data_dir.into(),
            members,
            join: false,
            sync: SyncMode::Always,
            wal: wal::Options::default(),
            options: Options::default(),
        }
    }

    /// A replica that joins a cluster that has already begun, with default options.
    pub fn joining(data_dir: impl Into<PathBuf>) -> Self {
        Self { join: true, ..Self::new(data_dir, Vec::new()) }
    }
}

/// When a write counts as persisted. Term and vote are synced in every mode.
///
/// The last two modes are like Kafka's `flush.ms` and NATS's `sync_interval`. Unlike there, every answer says
/// so, and a replica that may have lost something does not vote with what is left.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub enum SyncMode {
    /// When it is synced; many writes share one sync.
    #[default]
    Always,
    /// When it is written; it is synced after at most this time.
    Interval(Duration),
    /// When it is written; the operating system decides when to sync it.
    Never,
}

impl SyncMode {
    /// The name in configuration files, flags and status.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Always => "always",
            Self::Interval(_) => "interval",
            Self::Never => "never",
        }
    }
}
