//! The commands and queries of the store, each with its opcode, feature, fields and response.
//!
//! To add one, add its row. The compiler then asks for its handler in `commands.rs` or
//! `queries.rs`, and for its rights in `permissions.rs` of `zmesh-store`. Any row may be
//! answered with the refusal or the failure of a [`Response`] instead.
//!
//! The bytes are specified in `docs/internals/wire-store.md`.
//!
//! Pure. Invariant: a released row changes neither its bytes nor the reason for which it refuses
//! invalid ones, because replicas of all releases store the same responses.

use std::time::Duration;

use bytes::Bytes;
use zmesh_protocol::access::amendment::Amendment;
use zmesh_protocol::access::ledger::StoredPolicy;
use zmesh_protocol::access::{Definition, Rejected};

use super::command::ceiling::Ceiling;
use super::command::edit::{KvEdit, LargeEdit};
use super::command::encodings::{AtMost, CheckedOnRead, Json, OptionalCeiling};
use super::command::outbox::{
    BacklogList, DelayedParcel, Feed, GroupId, Lane, LanePage, OUTPUTS_MAX, OutboxResponse, Output,
    Transacted, check_group, check_name, check_outputs, check_reason,
};
use super::command::policy::PolicyCommand;
use super::command::replies::{Granted, KvDone, LeaseList, Lookup, Pinned};
use super::command::schedules::{
    ScheduleId, SchedulePage, ScheduleProgress, StoredSchedule, Timing,
};
use super::command::{
    EventQuery, Events, Eviction, InvalidCommand, Limits, PAGE_LIMIT_MAX, Page, Response,
    Selection, Settled, State, Transaction, Usage, check_key, check_pair,
};
use crate::codec::{
    Feature, Key, List, Malformed, Name, Optional, Plain, Rest, Row as _, Tagged, Value,
};
use crate::log::ValidName;
use crate::log::relayed::{Parcel, Run};

/// Maximum keys per [`GetEntries`].
pub const KEYS_MAX: usize = PAGE_LIMIT_MAX as usize;

zmesh_protocol::table! {
    /// A command of the store.
    pub enum StoreCommand: InvalidCommand;

    /// Creates or overwrites a key.
    #[wire(check = |it: &Self| check_pair(&it.key, &it.value))]
    [1] Initial => SetKey { key: Bytes as Value, value: Bytes as Rest } -> KvDone;
    /// Deletes a key.
    #[wire(check = |it: &Self| check_key(&it.key))]
    [2] Initial => ClearKey { key: Bytes as Rest } -> KvDone;
    /// Applies several operations atomically.
    #[wire(check = |it: &Self| it.transaction.check())]
    [3] Initial => Transact { transaction: Transaction as CheckedOnRead }
        -> Settled as Tagged<7>;
    /// Grants a lease, whose id is the revision of this command.
    [4] Initial => GrantLease { ttl: Duration } -> Granted;
    /// Renews a lease.
    [5] Initial => KeepLease { lease: u64 } -> Granted;
    /// Ends a lease, and deletes its keys.
    [6] Initial => RevokeLease { lease: u64 } -> KvDone;
    /// Ends a lease, unless it was renewed after the revision `kept`.
    [7] Initial => ExpireLease { lease: u64, kept: u64 } -> KvDone;
    /// Discards the history before a revision.
    [8] Initial => CompactHistory { revision: u64 } -> KvDone;
    /// Sets the size limits.
    [9] Initial => SetLimits { limits: Limits } -> KvDone;

    /// Runs Redis commands. The server decodes the batch, and encodes its outcome.
    [10] RedisBatches => RunBatch { batch: Bytes as Rest } -> Bytes as Rest;
    /// A [`RunBatch`] that has scripts. The leader replaces it with a [`RunPrepared`].
    [21] Scripts => RunScripted { command: Bytes as Rest } -> Bytes as Rest;
    /// A [`RunBatch`] in which each script is replaced by the record of its calls.
    [22] Scripts => RunPrepared { command: Bytes as Rest } -> Bytes as Rest;
    /// Adds bytes to a batch that is larger than a message. At the offset 0, it starts the batch.
    [29, 0] LargeRedis => SpoolPart { id: u64, offset: u64, bytes: Bytes as Rest } -> KvDone;
    /// A [`RunBatch`] from the spool, with another seed.
    [29, 1] LargeRedis => RunSpooled { id: u64, seed: u64 } -> Bytes as Rest;
    /// A [`RunScripted`] from the spool, with another seed.
    [29, 2] LargeRedis => RunSpooledScripted { id: u64, seed: u64 } -> Bytes as Rest;
    /// A [`RunPrepared`] from the spool.
    [29, 3] LargeRedis => RunSpooledPrepared { id: u64 } -> Bytes as Rest;
    /// Removes a batch or an outcome from the spool.
    [29, 4] LargeRedis => DropSpooled { id: u64 } -> KvDone;
    /// A [`KillFoundScript`] for every replica, since each may become the leader.
    [29, 5] LargeRedis => CancelScript { script: u64 } -> KvDone;

    /// Applies several steps atomically.
    #[wire(check = |it: &Self| it.edit.check())]
    [12] LogicalKeys => ApplyEdit { edit: KvEdit as CheckedOnRead } -> Settled as Tagged<7>;
    /// An [`ApplyEdit`] that may also use the reserve and the history's memory.
    #[wire(check = |it: &Self| it.edit.check())]
    [25] RestoreWrites => RestoreEdit { edit: KvEdit as CheckedOnRead } -> Settled as Tagged<7>;
    /// Applies what a mirror copies of one or more transactions, atomically.
    #[wire(check = |it: &Self| it.edit.check())]
    [32] ClusterCopies => ApplyLargeEdit { edit: LargeEdit as CheckedOnRead } -> Settled as Tagged<7>;
    /// Keeps the current state readable, or renews the pin with this id.
    [13] LogicalKeys => PinState { id: u64 } -> Pinned;
    /// Releases a pin.
    [14] LogicalKeys => UnpinState { id: u64 } -> KvDone;
    /// Sets what a full store does.
    [15] LogicalKeys => SetEviction { eviction: Eviction } -> KvDone;
    /// Sets how much the smallest member can hold.
    [16] StoreCeiling => SetCeiling { ceiling: Option<Ceiling> as OptionalCeiling } -> KvDone;

    /// Applies an edit, and adds the output of the branch that ran to the outbox.
    ///
    /// `source` is a random number, which becomes the store's id in the log if it has none yet.
    /// `checked` is a revision after which the consumer groups of the jobs were seen to exist,
    /// or 0.
    #[wire(check = |it: &Self| check_outputs(&it.outputs).and_then(|()| it.edit.check()))]
    [17] Outbox => TransactOutbox {
        source: u64, checked: u64, edit: KvEdit as CheckedOnRead, outputs: [Output; 2]
    } -> Transacted;
    /// Creates a feed. For `source`, see [`TransactOutbox`].
    #[wire(check = |it: &Self| it.feed.check())]
    [18, 0] Outbox => AddFeed { source: u64, feed: Feed } -> OutboxResponse;
    /// Deletes a feed.
    #[wire(check = |it: &Self| check_name(&it.name))]
    [18, 1] Outbox => DeleteFeed {
        #[wire(invalid = Malformed)] name: Bytes as ValidName
    } -> OutboxResponse;
    /// Adds the next current keys of the topic's feeds to the outbox.
    #[wire(check = |it: &Self| check_name(&it.topic))]
    [18, 2] Outbox => CopyKeys {
        #[wire(invalid = Malformed)] topic: Bytes as ValidName
    } -> OutboxResponse;
    /// Fails if the feed could not be created, and changes nothing.
    #[wire(check = |it: &Self| it.feed.check())]
    [18, 3] Outbox => CheckFeed { feed: Feed } -> OutboxResponse;
    /// Removes the entries that the log has accepted.
    #[wire(check = |it: &Self| check_name(&it.lane.topic))]
    [19, 0] Outbox => ConfirmEntries {
        lane: Lane, through: u128, settled: Vec<(GroupId, Vec<Run>)> as List<(Plain, Plain)>
    } -> OutboxResponse;
    /// Records why the log does not accept the lane's first entry.
    #[wire(check = |it: &Self| check_reason(&it.reason).and_then(|()| check_name(&it.lane.topic)))]
    [19, 1] Outbox => BlockLane { lane: Lane, reason: String as Key } -> OutboxResponse;
    /// Removes some of what a deleted consumer group has processed.
    #[wire(check = |it: &Self| check_group(&it.group))]
    [19, 2] Outbox => ForgetGroup { group: GroupId } -> OutboxResponse;
    /// Removes some of a topic's records up to a revision.
    #[wire(check = |it: &Self| check_name(&it.topic))]
    [20, 0] Outbox => DiscardRecords {
        #[wire(invalid = Malformed)] topic: Bytes as ValidName, revision: u64
    } -> OutboxResponse;
    /// Adds the parcel that had this sequence number in the store `origin`, unless it or a later
    /// one for its topic was added before.
    #[wire(check = |it: &Self| check_name(&it.parcel.topic))]
    [20, 1] Outbox => RestoreParcel {
        source: u64, origin: u64, sequence: u128, parcel: Parcel
    } -> OutboxResponse;
    /// Adds what a consumer group has processed in the cluster that it was copied from.
    #[wire(check = |it: &Self| check_group(&it.group))]
    [20, 2] Outbox => AddProcessed { group: GroupId, runs: Vec<Run> } -> OutboxResponse;

    /// A [`TransactOutbox`] that also schedules records, and whose jobs of ordered consumer groups
    /// come with their [revocations](crate::log::consumers::table::JobCheck::revocations).
    #[wire(check = TransactJobs::check_limits)]
    [26] JobTransactions => TransactJobs {
        revocations: Vec<(GroupId, u64)> as List<(Plain, Plain)>,
        delayed: [Vec<DelayedParcel>; 2], base: TransactOutbox
    } -> Transacted;
    /// Like [`RestoreParcel`], for records that are due at a time since the Unix epoch.
    #[wire(check = |it: &Self| it.restore.check())]
    [27, 0] JobTransactions => RestoreDelayed { due: u64, restore: RestoreParcel } -> OutboxResponse;
    /// Removes some of the records that transactions have scheduled for a topic.
    #[wire(check = |it: &Self| check_name(&it.topic))]
    [27, 1] JobTransactions => DiscardDelayed {
        #[wire(invalid = Malformed)] topic: Bytes as ValidName
    } -> OutboxResponse;

    /// Creates or changes a schedule, and counts 1 if it did. One that `is_restored` keeps its progress,
    /// and replaces none.
    [33, 0] JobControl => DeclareSchedule { source: u64, is_restored: bool, schedule: StoredSchedule }
        -> OutboxResponse;
    /// Deletes a schedule.
    [33, 1] JobControl => DeleteSchedule { id: ScheduleId } -> OutboxResponse;
    /// Records due times, and emits the record of a run, if the schedule still has this revision.
    [33, 2] JobControl => AdvanceSchedule {
        id: ScheduleId, revision: u64, progress: ScheduleProgress, run: Option<Parcel>
    } -> OutboxResponse;
    /// Has the next transactions for a consumer group's name check their jobs in the log.
    #[wire(check = |it: &Self| check_group(&it.group))]
    [33, 3] JobControl => FenceGroup { group: GroupId } -> OutboxResponse;

    /// Changes the access policy, and returns its revision.
    [24] AccessPolicy => ChangePolicy {
        command: PolicyCommand as Json
    } -> Result<u64, Rejected> as Tagged<24, Json>;
    /// A [`ChangePolicy`] that also edits the ledger of credentials.
    [28] FinalRevocations => AmendPolicy {
        amendment: Amendment as Json
    } -> Result<u64, Rejected> as Tagged<24, Json>;
    /// A restriction and another command, which the server separates first.
    [30] Permissions => RestrictedCommand { rest: Bytes as Rest } -> Bytes as Rest;
}

zmesh_protocol::table! {
    /// A query of the store. Queries are not replicated, so a replica answers all that it knows.
    pub enum StoreQuery: InvalidCommand;

    /// Gets a key's value.
    #[wire(check = |it: &Self| check_key(&it.key))]
    [1] Initial => GetValue { key: Bytes as Rest } -> Response;
    /// Gets a key's entry at a revision, or now for 0.
    #[wire(check = |it: &Self| check_key(&it.key))]
    [2] Initial => GetEntry { revision: u64, key: Bytes as Rest } -> Lookup;
    /// Lists a page of keys.
    #[wire(check = |it: &Self| it.selection.range.check())]
    [3] Initial => ListKeys { selection: Selection } -> Page as Tagged<5>;
    /// Gets a key's changes after a revision.
    #[wire(check = |it: &Self| check_key(&it.key))]
    [4] Initial => GetHistory { after: u64, limit: u32, key: Bytes as Rest } -> Events as Tagged<6>;
    /// Gets changes in order. As a waiting query, it waits for one.
    #[wire(check = |it: &Self| it.query.range.check())]
    [5] Initial => GetEvents { query: EventQuery } -> Events as Tagged<6>;
    /// Runs another `Initial` query, except [`GetEvents`], once the replica has reached
    /// a revision.
    [6] Initial => AtLeast { revision: u64, query: Bytes as Rest } -> Bytes as Rest;
    /// Lists the leases with an id higher than `after`.
    [7] Initial => ListLeases { after: u64, limit: u32 } -> LeaseList;
    /// Gets the store's size.
    [8] Initial => GetState {} -> State as Tagged<9>;

    /// Runs Redis commands up to the first that writes.
    [10] RedisBatches => QueryBatch { batch: Bytes as Rest } -> Bytes as Rest;
    /// Ends the present run of a script, and returns whether there was one.
    [21] Scripts => KillScript {} -> bool;
    /// Names the script that the replica runs.
    [29, 3] LargeRedis => FindScript {} -> Option<u64> as Tagged<29, Optional>;
    /// Ends every run of that script here. Returns whether it was killed, once that is known.
    [29, 4] LargeRedis => KillFoundScript { script: u64 } -> Option<bool> as Tagged<29, Optional>;
    /// Reads the next bytes of an outcome in the spool. There are none if it has expired.
    [29, 0] LargeRedis => ReadSpooled { id: u64, offset: u64 } -> Bytes as Tagged<29, Rest>;
    /// Counts the Redis commands that have reached a limit of work or memory on this replica.
    [29, 1] LargeRedis => CountLimited {} -> u64 as Tagged<29>;

    /// Runs an `Initial` query on logical keys instead of rows. Its response may follow
    /// [annotations](super::command::Annotations). Keys that expired before the log time `as_of`
    /// are absent from a past revision.
    [12] LogicalKeys => Logical { as_of: u64, query: Bytes as Rest } -> Bytes as Rest;
    /// Runs an `Initial` query on rows. The entries of a list have
    /// [marked versions](super::command::ValueWriter).
    [35] SparingFlush => WithWriters { query: Bytes as Rest } -> Bytes as Rest;
    /// Gets the changes of the rows that store the keys in the query's range, with marked versions.
    #[wire(check = |it: &Self| it.query.range.check())]
    [13] LogicalKeys => GetRowEvents { query: EventQuery } -> Events as Tagged<6>;
    /// Gets how much of its capacity the store uses.
    [14] LogicalKeys => GetUsage {} -> Usage;
    /// Gets the keys that exist, in the given order, as [`Logical`] and [`AtLeast`] would. If the
    /// page is full, its next key is the first existing one that it lacks.
    #[wire(check = GetEntries::check_keys)]
    [15] LogicalKeys => GetEntries {
        as_of: u64, at_least: u64, revision: u64, keys: Vec<Bytes> as AtMost<KEYS_MAX, Key>
    } -> Page as Tagged<5>;

    /// Lists the topics that got work after a revision. As a waiting query, it waits for one.
    [17] Outbox => ListBacklogs { after: u64 } -> BacklogList;
    /// Gets the next entries of a lane after a sequence number: as many as one append should hold.
    [18] Outbox => ReadLane { lane: Lane, after: u128 } -> LanePage;
    /// Lists the consumer groups that have processed a job.
    [19, 1] Outbox => ListProcessors {} -> Vec<GroupId> as Tagged<17, Tagged<3>>;
    /// Lists the feeds.
    [19] Outbox => ListFeeds {} -> Vec<Feed> as Tagged<17, Tagged<2>>;

    /// Lists the topics for which transactions have scheduled records, with their number.
    [27] JobTransactions => CountDelayed {} -> Vec<(String, u64)> as Tagged<27, List<(Name, Plain)>>;

    /// Lists the schedules whose key has a prefix, and that have changed after a revision.
    [33, 0] JobControl => ListSchedules {
        prefix: Bytes as Key, from: Bytes as Key, changed_after: u64, with_records: bool
    } -> SchedulePage;
    /// The revision of the last declaration, or 0 in a standby. As a waiting query, it waits for another.
    [33, 1] JobControl => LastDeclaration { seen: u64 } -> u64 as Tagged<33, Tagged<1>>;
    /// Says what is wrong with a timing, if anything.
    [33, 2] JobControl => CheckTiming { timing: Timing } -> String as Tagged<33, Tagged<2, Rest>>;
    /// Whether a topic's records up to a revision have left the outbox. As a waiting query, it waits
    /// until they have.
    #[wire(check = |it: &Self| check_name(&it.topic))]
    [33, 3] JobPipelines => AwaitRelay {
        #[wire(invalid = Malformed)] topic: Bytes as ValidName, revision: u64
    } -> bool as Tagged<33, Tagged<3>>;

    /// Gets the rows of processed jobs at a revision, as they are stored, and whether some are left
    /// out. Those are the ones that have not changed for longest.
    [29, 2] LargeRedis => ListProcessed { revision: u64 }
        -> (Vec<(Bytes, Bytes)>, bool) as Tagged<29, (List<(Value, Value)>, Plain)>;

    /// Gets the access policy.
    [24] AccessPolicy => GetPolicy {} -> Definition as Tagged<25, Json>;
    /// Gets the access policy with its ledger.
    [28] FinalRevocations => GetStoredPolicy {} -> StoredPolicy as Tagged<28, Json>;
    /// [Merged](zmesh_protocol::replica::merged) queries that each [get a key](StoreQuery::is_mergeable).
    [31] MergedOperations => MergedQueries { parts: Bytes as Rest } -> Bytes as Rest;
    /// A restriction and another query, which the server separates first.
    [30] Permissions => RestrictedQuery { rest: Bytes as Rest } -> Bytes as Rest;
}

impl StoreCommand {
    /// Decodes a command for a store that `has` certain features.
    ///
    /// # Errors
    ///
    /// The reason with which the store refuses it.
    #[inline]
    pub fn read(bytes: &Bytes, has: impl Fn(Feature) -> bool) -> Result<Self, InvalidCommand> {
        Self::decode(bytes, &has).unwrap_or_else(|| {
            let mut known = Self::ROWS.iter().filter(|(_, _, feature)| has(*feature));
            let is_cut = known.any(|(opcode, ..)| opcode.starts_with(bytes));
            Err(if is_cut { InvalidCommand::Truncated } else { InvalidCommand::Unknown })
        })
    }

    /// Whether a command may share a log entry with others.
    #[inline]
    pub fn is_mergeable(bytes: &[u8]) -> bool {
        [SetKey::matches, ClearKey::matches, Transact::matches, ApplyEdit::matches]
            .iter()
            .any(|matches| matches(bytes))
    }

    /// The feature of a command, without decoding its fields.
    #[inline]
    pub fn feature(bytes: &[u8]) -> Option<Feature> {
        let first = bytes.first()?;
        let mut rows = Self::ROWS.iter();
        let row = rows.find(|(opcode, ..)| opcode[0] == *first && bytes.starts_with(opcode));
        row.map(|(_, _, feature)| *feature)
    }
}

impl StoreQuery {
    /// Whether a query gets one key, and may therefore share a request with others.
    #[inline]
    pub fn is_mergeable(bytes: &[u8]) -> bool {
        let inner = bytes.strip_prefix(Logical::OPCODE).and_then(|it| it.get(size_of::<u64>()..));
        inner.is_some_and(|inner| GetEntry::matches(inner) || GetValue::matches(inner))
    }

    /// Decodes a query, if its feature `is_allowed` where it stands.
    ///
    /// # Errors
    ///
    /// The reason with which the store refuses it. Only `Initial` queries have several.
    #[inline]
    pub fn read(
        bytes: &Bytes,
        is_allowed: impl FnOnce(Feature) -> bool,
    ) -> Result<Self, InvalidCommand> {
        let mut has_reasons = false;
        let decoded = Self::decode(bytes, |feature| {
            has_reasons = feature == Feature::Initial;
            is_allowed(feature)
        });
        match decoded {
            Some(Ok(query)) => Ok(query),
            Some(Err(reason)) if has_reasons => Err(reason),
            None if bytes.is_empty() => Err(InvalidCommand::Truncated),
            Some(Err(_)) | None => Err(InvalidCommand::Unknown),
        }
    }
}

impl TransactJobs {
    fn check_limits(&self) -> Result<(), InvalidCommand> {
        if self.delayed.iter().any(|it| it.len() > OUTPUTS_MAX) {
            return Err(InvalidCommand::Outputs);
        }
        self.delayed.iter().flatten().try_for_each(|it| check_name(&it.parcel.topic))?;
        crate::codec::Wire::check(&self.base)
    }
}

impl GetEntries {
    fn check_keys(&self) -> Result<(), InvalidCommand> {
        if self.keys.len() > KEYS_MAX {
            return Err(InvalidCommand::TooMany);
        }
        self.keys.iter().try_for_each(check_key)
    }
}
