//! What a state machine reports about its size, and about the cost of a command.
//!
//! Pure. None of it is replicated, so estimates may differ between replicas and builds.

macro_rules! state_parts {
    ($($(#[$doc:meta])* $part:ident: $name:literal, $description:literal, $remedy:literal;)*) => {
        /// A kind of replicated state.
        #[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
        #[non_exhaustive]
        pub enum StatePart {
            $($(#[$doc])* $part,)*
        }

        impl StatePart {
            /// Every part.
            pub const ALL: &'static [Self] = &[$(Self::$part,)*];

            /// The name in status and metrics.
            pub const fn name(self) -> &'static str {
                match self { $(Self::$part => $name,)* }
            }

            pub(super) const fn description(self) -> &'static str {
                match self { $(Self::$part => $description,)* }
            }

            pub(super) const fn remedy(self) -> &'static str {
                match self { $(Self::$part => $remedy,)* }
            }
        }
    };
}

state_parts! {
    /// The store's current keys and values.
    Keys: "keys", "keys", "delete keys";
    /// The store's past versions.
    History: "history", "past versions", "lower the history limits";
    /// The records that the store holds for the log.
    Outbox: "outbox", "records in the outbox", "see `zmesh kv outbox`";
    /// The store's leases.
    Leases: "leases", "leases", "revoke leases";
    /// Cached Lua scripts.
    Scripts: "scripts", "scripts", "run SCRIPT FLUSH";
    /// The access policy.
    Policy: "policy", "access rules", "remove unused identities";
    /// Client sessions, and the responses that are kept for retries.
    Sessions: "sessions", "client sessions", "wait until idle ones expire";
    /// The ids of writes with an idempotency key.
    IdempotencyKeys: "idempotency_keys", "idempotency keys",
        "wait until old ones expire, lower --idempotency-ttl";
    /// Topics, with their indexes and cursors.
    Topics: "topics", "topics and cursors", "delete unused ones";
    /// Consumer groups, with their pending records and dead letters.
    ConsumerGroups: "consumer_groups", "consumer groups", "delete unused ones, or drop dead letters";
    /// Records that are not due yet.
    ScheduledRecords: "scheduled_records", "scheduled records",
        "cancel some, wait until they are due, lower the store's limits";
}

/// The approximate size of a state, in bytes.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub struct Footprint {
    parts: [u64; StatePart::ALL.len()],
    /// The memory that the store's limits allow for keys, history and outbox together.
    pub store_limit: u64,
    /// For a state machine that keeps records in its Raft log, how much of the log it needs.
    pub log_bytes: Option<u64>,
    /// Whether an earlier state is kept for a reader, so that each write takes more memory.
    pub has_copies: bool,
}

impl Footprint {
    /// Counts memory for a part.
    pub const fn add(&mut self, part: StatePart, bytes: u64) {
        self.parts[part as usize] = self.get(part).saturating_add(bytes);
    }

    /// The memory of a part.
    pub const fn get(&self, part: StatePart) -> u64 {
        self.parts[part as usize]
    }

    /// The parts outside the store's limits.
    pub(super) fn others(&self) -> impl Iterator<Item = (StatePart, u64)> {
        use StatePart::{History, Keys, Outbox};
        let parts = StatePart::ALL.iter().filter(|part| !matches!(part, History | Keys | Outbox));
        parts.map(|part| (*part, self.get(*part)))
    }

    pub(super) fn plus(mut self, other: &Self) -> Self {
        StatePart::ALL.iter().for_each(|part| self.add(*part, other.get(*part)));
        self.store_limit = self.store_limit.saturating_add(other.store_limit);
        self.log_bytes = self.log_bytes.into_iter().chain(other.log_bytes).reduce(|a, b| a + b);
        self.has_copies |= other.has_copies;
        self
    }
}

/// The memory that a command adds to a state.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct Growth {
    /// The part that grows.
    pub part: StatePart,
    /// An estimate of the bytes.
    pub bytes: u64,
}

impl Growth {
    /// Describes a command that adds about `bytes` to `part`.
    pub const fn new(part: StatePart, bytes: u64) -> Self {
        Self { part, bytes }
    }
}

/// What a command does to the disk, which decides how full a disk still accepts it.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub enum DiskUse {
    /// It adds records that stay in the log. These leave a reserve free for all others.
    Retains,
    /// It moves records to the end of the log, so that an earlier part can be deleted.
    Rewrites,
    /// The next snapshot replaces it.
    #[default]
    Transient,
    /// It frees space. If it is small, even a full disk accepts it.
    Frees,
}

/// What the leader knows about the age of applied commands, and about memory.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub struct Horizon {
    /// The agreed feature level.
    pub level: u32,
    /// The bytes that the smallest member has for state outside the store.
    pub memory: u64,
    /// Whether most of that memory is in use.
    pub is_memory_short: bool,
    /// The log index up to which the callers have had time to retry.
    pub settled: u64,
    /// The log index up to which idempotency keys have been kept for as long as promised.
    pub expired: u64,
}
