//! Replica settings: timeouts, limits and the data directory.
//!
//! Pure.

use std::path::PathBuf;
use std::time::Duration;

use crate::consensus;
use crate::id::NodeId;
use crate::{limit, wal};

/// Timeouts and limits of a replica.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Options {
    /// Options of the consensus layer.
    pub consensus: consensus::Options,
    /// Maximum number of proposals waiting for a quorum [default: 16,384]. Larger values use more
    /// memory while there is no quorum; smaller values reject bursts.
    pub proposals_max: usize,
    /// Maximum total size of the commands waiting for a quorum, in bytes [default: 32 MiB]. The
    /// trade-off is the same as for `proposals_max`. Must not exceed the limit of the consensus
    /// layer.
    pub proposal_bytes_max: usize,
    /// Maximum number of reads waiting for a quorum [default: 65,536].
    pub reads_max: usize,
    /// A voter is in sync if it was fully caught up at some point within this period
    /// [default: 10 s]; see [`Acks::All`](crate::ack::Acks::All). With larger values, `all` writes wait
    /// longer for a slow or dead replica; with smaller values, a short pause drops a replica from
    /// the in-sync set.
    pub in_sync_lag_max: Duration,
    /// Maximum lag, in entries, at which a learner may be promoted [default: 1,000]. With larger
    /// values the quorum may have to wait for the new voter; with smaller values a learner may
    /// never get close enough under load. It must also lack at most 8 MiB of committed entries.
    pub promote_lag_max: u64,
    /// Maximum command size in bytes [default: 8 MiB + 8 KiB].
    pub command_bytes_max: usize,
    /// The number of entries since the last snapshot that triggers a new one [default: 500,000].
    /// Larger values mean more entries to replay at startup and to keep in memory and on disk.
    /// Smaller values mean more snapshots, but none is taken before the log has grown by the size
    /// of the last one.
    pub snapshot_entries: u64,
    /// The log growth in bytes since the last snapshot that triggers a new one [default: 64 MiB].
    /// The trade-off is the same as for `snapshot_entries`. Up to twice this much log is retained,
    /// or twice the size of the last snapshot if that is larger, so that a corrupt snapshot loses
    /// no data.
    pub snapshot_bytes: u64,
    /// The chunk size for sending a snapshot to a replica that needs compacted entries
    /// [default: 256 KiB, maximum: 1 MiB]. At most four chunks are in flight. Larger chunks delay
    /// other messages longer; smaller chunks need more messages.
    pub snapshot_part_bytes: usize,
    /// The interval between marks, at which the replicas compare their state hashes
    /// [default: 10 min; zero disables it]. Each mark costs one entry and a background hash of the
    /// state on every replica. No mark is proposed without new commands. Longer intervals detect
    /// divergence later; shorter ones cost more work.
    pub hash_interval: Duration,
    /// The rate, in bytes per second, at which files are reread to detect corruption while other
    /// copies still exist [default: 5 MiB; 0 disables it]. Higher rates add disk load; lower rates
    /// detect corruption later.
    pub scrub_bytes_per_second: u64,
    /// The interval between the end of one scrub pass and the start of the next [default: 1 day].
    /// Longer intervals detect corruption later; shorter ones add disk load.
    pub scrub_interval: Duration,
    /// Whether the leader uses read leases [default: false]. After a quorum has responded, the
    /// leader then serves reads locally for a quarter of the minimum election timeout. Without
    /// leases, every read is confirmed by a quorum and no clock is trusted.
    ///
    /// Leases rely on clocks: none may run twice as fast as another, or stop while the others keep
    /// running, as in a paused virtual machine. If other replicas have a shorter election timeout,
    /// the lease is shorter. If they run builds that do not report how long they withhold their
    /// votes, every read is confirmed by a quorum.
    pub read_leases: bool,
    /// The average write latency at or above which the replica sleeps during disk writes
    /// [default: 1 ms; zero means always]. On a faster disk and while writes are back to back, the
    /// replica busy-polls for 0.2 ms before it sleeps, and a node that uses busy-polling continues
    /// to poll during the write. With larger values a slow disk costs more CPU time; with smaller
    /// values each of these writes takes up to 0.1 ms longer.
    pub write_aside_from: Duration,
    /// How often a leader measures follower lag [default: 2 s]. This only affects the status;
    /// followers catch up regardless.
    pub repair_interval: Duration,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            consensus: consensus::Options::default(),
            proposals_max: limit::PROPOSALS,
            proposal_bytes_max: limit::PROPOSAL_BYTES,
            reads_max: limit::WAITING_OPERATIONS,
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
    /// The data directory, used by this replica only. It is created if missing.
    pub data_dir: PathBuf,
    /// The initial members of the cluster, including this node. Only used while the directory is
    /// empty.
    pub members: Vec<NodeId>,
    /// Whether a replica with an empty directory joins an existing cluster. It waits until a
    /// connected node runs a replica, and participates once it has been
    /// added with `Replica::add_learner`. `members` is then ignored.
    pub join: bool,
    /// When writes are synced [default: [`SyncMode::Always`]]. In other modes, every response
    /// reports that copies may be in memory only, and after a host crash a replica does not vote
    /// until it has rejoined as a learner.
    pub sync: SyncMode,
    /// WAL sizes.
    pub wal: wal::Options,
    /// Timeouts and limits.
    pub options: Options,
}

impl ReplicaSettings {
    /// Creates settings with default options.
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

    /// Creates settings with default options for a replica that joins an existing cluster.
    pub fn joining(data_dir: impl Into<PathBuf>) -> Self {
        Self { join: true, ..Self::new(data_dir, Vec::new()) }
    }
}

/// When a write counts as persisted. Term and vote are synced in every mode.
///
/// The last two modes resemble Kafka's `flush.ms` and NATS's `sync_interval`. Unlike in those
/// systems, every response reports the weaker durability, and a replica that may have lost writes
/// does not vote with its remaining data.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub enum SyncMode {
    /// A write counts once it is synced. Concurrent writes share one sync.
    #[default]
    Always,
    /// A write counts once it is written, and is synced within this interval.
    Interval(Duration),
    /// A write counts once it is written. The operating system decides when to sync it.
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
