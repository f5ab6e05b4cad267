//! The features that members must agree on, and the level that introduces each.
//!
//! Members of different builds apply the same log and must reach the same state. So a member treats
//! a feature as unknown until all have agreed on its level. Code asks for a feature, and only this
//! table knows the numbers. Only the state machines ask for those up to [`LEVEL_FLOOR`], because
//! they replay stored entries.
//!
//! Pure.

/// The feature level of the first release, at which every log begins.
pub const LEVEL_MIN: u32 = 1;
/// The lowest feature level at which a member serves. Lower levels occur only while stored entries
/// are replayed.
pub const LEVEL_FLOOR: u32 = 7;
/// The highest feature level that this build supports. The build rejects entries and snapshots of a
/// higher level rather than misinterpret them.
pub const LEVEL_MAX: u32 = 8;

macro_rules! features {
    ($($(#[$doc:meta])* $name:ident = $level:literal,)*) => {
        /// Something that a replicated service does only from a certain feature level on.
        #[derive(Clone, Copy, Debug, Eq, PartialEq)]
        pub enum Feature {
            $($(#[$doc])* $name,)*
        }

        impl Feature {
            /// The level that introduces the feature.
            #[inline]
            pub const fn level(self) -> u32 {
                match self {
                    $(Self::$name => $level,)*
                }
            }
        }

        $(const _: () = assert!(LEVEL_MIN <= $level && $level <= LEVEL_MAX);)*
    };
}

features! {
    /// Everything in the first release.
    Initial = 1,

    /// Raising the numbers that a state machine assigns, to continue another history.
    RaisedNumbers = 2,
    /// Commands that are bound to one incarnation of a topic.
    TopicIds = 2,
    /// The result `stale` for a delivery of a consumer group that was recreated.
    StaleSettlements = 2,

    /// Commands that are deduplicated by name instead of by session.
    NamedCommands = 3,
    /// Topics and keys that only their mirror may write.
    Mirrors = 3,
    /// Records with headers.
    RecordHeaders = 3,
    /// Batches of Redis commands.
    RedisBatches = 3,

    /// The replicated clock, which the leader stamps on commands.
    LogTime = 4,
    /// Commands that are limited to their caller's rights, and sessions that have an owner.
    Permissions = 4,
    /// Admission of the oldest command to a session whose response cache is full.
    OldestCommandAdmission = 4,

    /// Keys with a type and an expiry that all clients share; trims, pins and eviction.
    LogicalKeys = 4,
    /// A limit on the store's size that follows the members' memory.
    StoreCeiling = 4,
    /// The access policy, kept in the store.
    AccessPolicy = 4,
    /// Transactions and feeds that append records, and their relay to the log.
    Outbox = 4,
    /// Lua scripts, and other commands that the leader prepares.
    Scripts = 4,
    /// Numbered Redis databases, further commands, and replies that match those of Redis in detail.
    ExtendedRedis = 4,

    /// Replacing and promoting mirrors.
    MirrorPromotion = 4,
    /// Backoff and ordering by key in consumer groups.
    ConsumerPolicies = 4,
    /// Records that are appended when they are due.
    ScheduledRecords = 4,
    /// Moving a topic's index to disk.
    IndexPaging = 4,

    /// Idempotency keys that last for a time, and one limit on the responses kept for retries.
    RetryRetention = 5,
    /// Leases and scheduled records that are limited by memory instead of by a count.
    UncountedState = 5,
    /// Record age that counts all elapsed log time.
    ContinuousAge = 5,
    /// Writes of a restore, which may fill the store as far as a running cluster can.
    RestoreWrites = 5,
    /// Configuring, pausing and moving consumer groups, and remembering the deleted ones.
    GroupChanges = 5,
    /// Topics that keep their records until they are consumed, or reject appends when full.
    Queues = 5,
    /// Transactions that schedule records, and that keep the order of a key's jobs.
    JobTransactions = 5,
    /// Revocations that nothing undoes, temporary keys as sessions, and the cluster's own keys.
    FinalRevocations = 5,
    /// Packed collections, long members, strings in chunks, and Redis batches larger than a message.
    LargeRedis = 5,
    /// Independent commands or queries of one client in one request.
    MergedOperations = 5,

    /// Idempotency keys with a second name.
    KeyAliases = 6,
    /// Expired tokens that stay until the leader removes them, and the addresses of join tokens.
    TokenUpkeep = 6,
    /// Cuts across all Raft groups, and standbys that follow them.
    ClusterCopies = 6,
    /// The messages of Redis scripts and transactions, in the store's history.
    CommittedMessages = 6,
    /// Lists from which an element is removed without renumbering the others.
    ListGaps = 6,
    /// Stream reads that end only at their count, larger scripts, and unsigned `BITFIELD` overflow.
    ExactRedis = 6,
    /// Periodic and postponed jobs, the errors of dead letters, and fences of moved consumer groups.
    JobControl = 6,
    /// Topics with a subject index, and consumer groups with filters.
    Subjects = 6,

    /// Jobs that can be described and cancelled, and that take no place in the window while they wait.
    JobQueues = 7,

    /// Revocations of a token that also revoke the keys that it admitted.
    RevokedAdmissions = 8,
    /// Redis flushes that delete only what Redis clients wrote.
    SparingFlush = 8,
    /// Restored topics that no consumer group reads until the operator resumes them.
    HeldTopics = 8,
    /// Transactions that delete or list all keys of a range, or fail.
    WholeRanges = 8,
    /// Small results of jobs that may use the reserve of a full store.
    ResultReserve = 8,
    /// Cancellations that the store can tell from commits, and that a commit can withdraw.
    FinalCancellations = 8,
    /// New queues that keep their jobs for their first worker.
    ReservedQueues = 8,
    /// Limits on jobs, announced deaths, stopped jobs, and jobs that are found by their tokens.
    JobPipelines = 8,
}

impl Feature {
    /// Whether a service whose members have agreed on `level` has the feature.
    #[inline]
    pub const fn is_enabled_at(self, level: u32) -> bool {
        level >= self.level()
    }
}
