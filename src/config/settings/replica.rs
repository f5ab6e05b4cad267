//! The `[replica]` settings: the replicated log and key-value store.

use std::path::PathBuf;
use std::time::Duration;

use zmesh_commands::log::GROUPS_MAX;

use crate::NodeId;
use crate::config::declare::settings;
use crate::config::rules::{DAY, ZERO, interval, not_zero, within};
use crate::config::{Period, Size, Sync};
use crate::replica::Options;

settings! {
    /// The replicated log and key-value store.
    #[command(next_help_heading = "Replica")]
    replica: ReplicaSettings {
        /// Data directory for the store and the log; makes this node a replica
        /// [default: no replica].
        ///
        /// Created if missing, with one subdirectory per replica: kv, log0 and so on. It is
        /// permanently bound to one node of one cluster.
        #[arg(long, env = "ZMESH_DATA_DIR", value_name = "DIR")]
        data_dir: PathBuf;

        /// Names of the initial members; use the same list on each [default: only this node].
        ///
        /// Read on first start only; after that, membership is stored in the Raft log. More members
        /// tolerate more failures but slow down writes. An even number tolerates no more failures
        /// than the odd number below it.
        #[arg(long, env = "ZMESH_MEMBERS", value_name = "NAME", value_delimiter = ',')]
        members: Vec<NodeId>;

        /// Join an existing cluster as a new member [default: false].
        ///
        /// Read on first start only. The node waits until it is added with `zmesh member add`. Use
        /// --peer to locate the cluster, and omit --members.
        #[arg(long, env = "ZMESH_JOIN", value_name = "BOOL")]
        #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        join: bool = false;

        /// Number of Raft groups across which topics are sharded [default: 4; at most 16; 0
        /// disables the log].
        ///
        /// Must be the same on all members and cannot be changed after the cluster is created.
        /// Larger values allow more concurrent appends, but an idle node uses more memory and disk.
        /// Smaller values spread the work over fewer disks and cores.
        #[arg(long, env = "ZMESH_LOG_GROUPS", value_name = "COUNT")]
        log_groups: u16 = 4, where within(0..=GROUPS_MAX);

        /// Interval between leader heartbeats [default: 100ms].
        ///
        /// At most a third of the election timeout. With larger values, followers learn of commits
        /// later when there are no writes. Smaller values send more messages on an idle mesh.
        #[arg(long, env = "ZMESH_HEARTBEAT_INTERVAL", value_name = "DURATION")]
        heartbeat_interval: Period = Period(Duration::from_millis(100)), where interval;

        /// Time without contact from the leader before an election may start [default: 300ms].
        ///
        /// Each timeout is randomized between this value and twice this value. With larger values,
        /// writes pause longer when a leader fails. With smaller values, a slow disk or a busy
        /// machine can depose a healthy leader.
        #[arg(long, env = "ZMESH_ELECTION_TIMEOUT", value_name = "DURATION")]
        election_timeout: Period = Period(Duration::from_millis(300)), where interval;

        /// Maximum time since a voter was last fully caught up for it to count as in sync
        /// [default: 10s].
        ///
        /// Writes with acknowledgement level `all` wait for every in-sync voter. With larger
        /// values, they wait longer for a slow or dead voter. With smaller values, a short pause
        /// drops a voter from the in-sync set.
        #[arg(long, env = "ZMESH_IN_SYNC_LAG_MAX", value_name = "DURATION")]
        in_sync_lag_max: Period = Period(Options::default().in_sync_lag_max), where interval;

        /// Let the leader serve reads locally while a majority has promised not to elect another
        /// leader [default: false].
        ///
        /// This cuts a single client's read latency to about a quarter. Reads still see every
        /// acknowledged write, provided that no member's clock runs at twice the rate of another's
        /// or stops while the others continue, as in a suspended virtual machine. The lease is
        /// based on the shortest election timeout among the responding members. Without read
        /// leases, reads are confirmed with a majority and do not depend on clocks.
        #[arg(long, env = "ZMESH_READ_LEASES", value_name = "BOOL")]
        #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        read_leases: bool = false;

        /// When writes are synced to disk: always, interval or never [default: always].
        ///
        /// always: before they are acknowledged; concurrent writes share one sync. interval: within
        /// the sync interval. never: when the operating system decides. The last two are faster,
        /// but a power failure can lose acknowledged writes; every reply indicates this. The Raft
        /// term and vote are always synced.
        ///
        /// After a power failure, a replica that uses interval or never does not vote until it has
        /// recovered all data from the other members. If all members lose power together, no
        /// trustworthy majority remains and an operator must run `zmesh recover` on one data
        /// directory. Use these modes only if members have independent power. Killing the process
        /// loses nothing, as long as the file system is local.
        #[arg(long, env = "ZMESH_SYNC", value_name = "MODE")]
        sync: Sync = Sync::Always;

        /// Interval between syncs with --sync interval [default: 100ms].
        ///
        /// With larger values, a power failure loses more writes. With smaller values, writes wait
        /// for the disk more often.
        #[arg(long, env = "ZMESH_SYNC_INTERVAL", value_name = "DURATION")]
        sync_interval: Period = Period(Duration::from_millis(100)), where interval;

        /// Size at which a new WAL segment is started [default: 64MiB; 1MiB to 2GiB].
        ///
        /// The Raft groups of the log use segments a quarter of this size. Larger values reclaim
        /// disk space later and in bigger steps. Smaller values create more files.
        #[arg(long, env = "ZMESH_SEGMENT_BYTES", value_name = "SIZE")]
        segment_bytes: Size = Size(64 << 20), where within(Size(1 << 20)..=Size(2 << 30));

        /// Number of entries since the last snapshot that triggers the next one [default: 500000].
        ///
        /// A snapshot is never taken before the Raft log has grown by the size of the previous
        /// snapshot. Larger values mean more entries to replay on start and a larger WAL. Smaller
        /// values write snapshots more often.
        #[arg(long, env = "ZMESH_SNAPSHOT_ENTRIES", value_name = "COUNT")]
        snapshot_entries: u64 = Options::default().snapshot_entries, where not_zero;

        /// Raft log growth since the last snapshot that triggers the next one [default: 64MiB].
        ///
        /// A snapshot is taken at this limit or at --snapshot-entries, whichever is reached first.
        /// The trade-off is the same as for --snapshot-entries.
        #[arg(long, env = "ZMESH_SNAPSHOT_BYTES", value_name = "SIZE")]
        snapshot_bytes: Size = Size(Options::default().snapshot_bytes), where not_zero;

        /// Chunk size for sending a snapshot to another replica [default: 256KiB; 4KiB to 1MiB].
        ///
        /// Larger chunks delay other messages for longer. Smaller chunks need more messages.
        #[arg(long, env = "ZMESH_SNAPSHOT_PART", value_name = "SIZE")]
        snapshot_part: Size = Size(256 << 10), where within(Size(4 << 10)..=Size(1 << 20));

        /// Maximum lag, in entries, at which a learner can be promoted to voter [default: 1000].
        ///
        /// With larger values, the quorum may have to wait for the new voter. With smaller values,
        /// a learner may never qualify under load. It must also lack at most 8 MiB.
        #[arg(long, env = "ZMESH_PROMOTE_LAG", value_name = "COUNT")]
        promote_lag: u64 = Options::default().promote_lag_max;

        /// Bytes per second at which data files are re-read to detect corruption
        /// [default: 5MiB; 0 disables scrubbing].
        ///
        /// Larger values use more disk bandwidth. Smaller values detect corruption later, possibly
        /// after two replicas are affected.
        #[arg(long, env = "ZMESH_SCRUB_RATE", value_name = "SIZE")]
        scrub_rate: Size = Size(Options::default().scrub_bytes_per_second);

        /// Time between the end of one scrub pass and the start of the next [default: 1day].
        ///
        /// Larger values detect corruption later. Smaller values use more disk bandwidth.
        #[arg(long, env = "ZMESH_SCRUB_INTERVAL", value_name = "DURATION")]
        scrub_interval: Period = Period(Options::default().scrub_interval), where interval;

        /// Interval between state hash comparisons across replicas
        /// [default: 10m; 0s disables them].
        ///
        /// Each comparison costs one Raft entry and one background pass over the state on each
        /// replica; it is skipped if nothing was written. Larger values detect a diverged replica
        /// later. Smaller values cost more work.
        #[arg(long, env = "ZMESH_HASH_INTERVAL", value_name = "DURATION")]
        hash_interval: Period = Period(Options::default().hash_interval), where within(ZERO..=DAY);
    }
}
