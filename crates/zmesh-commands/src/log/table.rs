//! Every command and query of the log: its opcode, its feature, its fields and its response.
//!
//! To add one, add its row. The compiler then asks for its handler in `machine/dispatch.rs` and
//! its rights in `machine/permissions.rs` of `zmesh-log`. A row whose body is plain bytes is
//! built and decoded only by the server.
//!
//! The bytes are specified in `docs/internals/wire-store.md`. Pure; decoding never panics and
//! copies no record.

use std::ops::Range;

use bytes::Bytes;

use super::TopicHealth;
use super::ancestry::{ANCESTORS_MAX, TopicAncestor};
use super::batch::{Batch, Batches};
use super::command::answer::{
    AppendedRange, CompactionReply, Dirty, MirrorReply, NamedPage, Page, TopicView,
};
use super::command::query::Read;
use super::command::refusal::Refusal;
use super::command::valid_name::{NamePrefix, ValidName};
use super::command::{Append, Expected, InvalidCommand, TOPIC_ID_BYTES};
use super::jobs::{
    BatchJobs, DiscardedJobs, JobNote, JobNotes, JobPlace, JobReport, JobReports, JobState,
    QueueSummary,
};
use super::name::NAME_BYTES_MAX;
use super::options::TopicOptions;
use super::queue::{QueueOptions, QueueStatus};
use super::relayed::{Intake, Lineage, OrUnknown, Placements, ProcessedJobs, RelayedOffset, Run};
use super::schedule::{Due, FirstScheduled, IDS_MAX, Listing, are_items};
use super::subjects::details::{DetailKey, IndexDetail};
use super::subjects::{
    AppendOutcome, AppendTerms, CatalogEntry, CatalogPage, DueWork, FilteredGroup, FoundPage,
    GroupDefinition, GroupStart, GroupVerdict, OffsetVerdict, PurgeRange, ReadyGroups,
    RecordDemand, RecordSearch, SubjectCounts, SubjectFilter, SubjectOptions, SubjectStatus,
    TakenRecords, TopicOutline,
};
use crate::codec::{
    Encoding, Feature, List, Name, Padded, Plain, Reader, Repeated, Rest, Row, Tagged, Trailing,
    Value, Wire,
};

/// The encoding of a response without content.
pub type AsDone = Tagged<0>;
/// The encoding of an offset or a count.
pub type AsOffset = Tagged<3>;
/// The encoding of a [`TopicView`].
pub type AsView = Tagged<4>;
/// The encoding of a [`Refusal`], with which any row may be answered.
pub type AsRefusal = Tagged<255>;
/// The encoding of an id or an epoch for the relay.
pub type AsRelayedNumber = Tagged<21, Tagged<0>>;
/// The encoding of a command, or its body, that the leader should propose. Empty if there is none.
type AsProposal = Tagged<9, Rest>;
type AsSubjects<E = Plain> = Tagged<33, E>;
type AsJobs = Tagged<34>;

zmesh_protocol::table! {
    /// A command that changes the log.
    pub enum LogCommand: InvalidCommand;

    /// Appends records to a topic atomically.
    [1] Initial => Append -> AppendedRange;
    /// Creates a topic, unless it exists with the same options.
    #[wire(check = |it: &Self| check_options(&it.options))]
    [2] Initial => CreateTopic { topic: ValidName, options: TopicOptions } -> TopicView as AsView;
    /// Replaces the options of a topic.
    #[wire(check = |it: &Self| check_options(&it.options))]
    [3] Initial => ConfigureTopic { topic: ValidName, options: TopicOptions }
        -> TopicView as AsView;
    /// Deletes a topic, if it exists.
    [4] Initial => DeleteTopic { topic: ValidName } -> () as AsDone;
    /// Removes the records below an offset, and responds with the oldest retained offset.
    [5] Initial => TrimTopic { topic: ValidName, before: u64 } -> u64 as AsOffset;
    /// Sets a cursor.
    [6] Initial => SetCursor {
        topic: ValidName, cursor: ValidName, expected: Expected, offset: u64
    } -> () as AsDone;
    /// Deletes a cursor, if it exists.
    [7] Initial => ClearCursor { topic: ValidName, cursor: ValidName } -> () as AsDone;
    /// Advances record age from `seen` by `step` seconds, at feature levels 1 to 3.
    [8] Initial => AdvanceAge { seen: u32, step: u32 } -> () as AsDone;
    /// Carries a [`ConsumerCommand`](super::consumers::table::ConsumerCommand) and its response.
    [9] Initial => ChangeGroups { topic: ValidName, command: Bytes as Rest }
        -> Bytes as Tagged<8, Rest>;
    /// Relocates old records into this entry.
    [10] Initial => RelocateRecords { parts: Bytes as Rest } -> () as AsDone;
    /// Starts a compaction round, which responds with its end, or performs one step.
    [11] Initial => CompactTopic { step: Bytes as Rest } -> CompactionReply;

    /// Appends records from another cluster to a mirror whose next offset is `next`. They keep
    /// their offsets, between which there may be gaps.
    #[wire(ensure = |it: &Self| it.batches.first().is_some_and(|first| first.base >= it.next))]
    [12] Mirrors => CopyRecords {
        topic: ValidName, id: u64, next: u64, batches: Vec<Batch> as Batches
    } -> AppendedRange;
    /// Begins, steers or ends a topic's time as a mirror. The response depends on the action.
    [13] MirrorPromotion => ControlMirror { control: Bytes as Rest } -> MirrorReply;
    /// Passes the keys that the leader has read to an ordered consumer group.
    [14] ConsumerPolicies => LearnKeys { scan: Bytes as Rest } -> () as AsDone;

    /// Schedules records, which get consecutive ids.
    [16] ScheduledRecords => ScheduleRecords {
        topic: ValidName, must_exist: bool, due: Due, count: u32, records: Bytes as Rest
    } -> FirstScheduled;
    /// Cancels scheduled records, and responds with the number that were pending. A mirror process
    /// sets `mirror` to the topic's id, and other clients to 0.
    #[wire(ensure = |it: &Self| it.ids.len() <= IDS_MAX as usize)]
    [17] ScheduledRecords => CancelScheduled { topic: ValidName, mirror: u64, ids: Vec<u64> }
        -> u64 as AsOffset;
    /// Schedules records from a dump or another cluster, preserving their ids. Ids that the topic
    /// has already passed are skipped; the response counts those that are not pending. A mirror
    /// process passes the end offset of its copy.
    #[wire(ensure = |it: &Self| are_items(&it.items))]
    [18] ScheduledRecords => CopyScheduled {
        topic: ValidName, id: u64, mirror_end: Option<u64> as Padded, items: Vec<Batch> as Batches
    } -> u64 as AsOffset;
    /// Appends scheduled records that are due.
    [19] ScheduledRecords => ReleaseScheduled { parts: Bytes as Rest } -> () as AsDone;

    /// Appends the entries `first` to `last` of an outbox, unless the first was appended before.
    /// Each transaction is its revision, and the number of records before its first.
    #[wire(
        ensure = |it: &Self| it.append.expected.is_none() && it.first <= it.last,
        check = |it: &Self| it.append.check()
    )]
    [20] Outbox => RelayedAppend {
        source: u64, first: u128, last: u128,
        transactions: Vec<(u64, u64)> as List<(Plain, Plain)>, append: Append as Tagged<1>
    } -> Intake;
    /// Acknowledges records, whoever holds them, and responds with offsets that will never be
    /// delivered again. Without jobs, it is the command of a recovery, which begins an
    /// [epoch](Lineage) and responds with its [number](AsRelayedNumber).
    #[wire(check = |it: &Self| it.jobs.as_ref().map_or(Ok(()), |it| check_length(&it.group)))]
    [21] Outbox => AcknowledgeJobs { jobs: Option<ProcessedJobs> as Trailing }
        -> Vec<Run> as Tagged<21, Tagged<3>>;

    /// Moves a page of a topic's index into or out of memory.
    [23] IndexPaging => MoveIndexPage { paging: Bytes as Rest } -> () as AsDone;

    /// Replaces the queue options of a topic.
    [26] Queues => ConfigureQueue { topic: ValidName, must_exist: bool, options: QueueOptions }
        -> QueueStatus as Tagged<26>;
    /// Keeps the consumed records of a queue from an offset on, for a mirror or a dump. A duration
    /// of 0 ends that.
    [27] Queues => HoldRecords { topic: ValidName, name: ValidName, offset: u64, duration_ms: u64 }
        -> () as AsDone;
    /// Appends each record whose terms hold to a topic with a subject index. `terms` is empty or has an
    /// item for each record. An `id` other than 0 must be the topic's.
    #[wire(
        ensure = |it: &Self| it.append.expected.is_none()
            && (it.terms.is_empty() || it.terms.len() == it.append.count as usize),
        check = |it: &Self| it.append.check()
    )]
    [33, 0] Subjects => AppendEach { id: u64, terms: Vec<AppendTerms>, append: Append }
        -> Vec<AppendOutcome> as AsSubjects;
    /// Replaces the options of a subject index. Without `replaces`, gives an index to a new or empty
    /// topic, which then starts at `first` or later. It is refused after `deadline`, unless that is 0.
    /// A topic with records needs `adopts`, which must describe them all. One that is being restored
    /// needs `is_restore`.
    [33, 1] Subjects => DefineSubjects {
        topic: ValidName, first: u64, deadline: u64, options: Box<SubjectOptions>,
        replaces: Option<Box<SubjectOptions>>, adopts: Option<Box<TopicOutline>>, is_restore: bool
    } -> SubjectStatus as AsSubjects;
    /// In the first Raft group, keeps other topics from claiming overlapping patterns, and returns until
    /// when. Without patterns, it ends the claim.
    [33, 2] Subjects => ClaimSubjects {
        topic: ValidName, token: u64, patterns: Vec<Bytes> as List<Value>
    } -> Option<u64> as AsSubjects;
    /// Removes records, in steps if they are many. Returns their number, and whether steps remain.
    [33, 3] Subjects => PurgeRecords { topic: ValidName, filter: SubjectFilter, range: PurgeRange }
        -> (u64, bool) as AsSubjects<(Plain, Plain)>;
    /// Creates a consumer group at `start`, or replaces its definition.
    [33, 4] Subjects => DefineGroup {
        topic: ValidName, group: ValidName, start: GroupStart, definition: Box<GroupDefinition>,
        replaces: Option<Box<GroupDefinition>>
    } -> GroupVerdict as AsSubjects;
    /// Settles offsets, and then takes records. `None` if the consumer group is gone, or has another id
    /// than a nonzero `id`.
    [33, 5] Subjects => ExchangeRecords {
        topic: ValidName, group: ValidName, id: u64,
        verdicts: Vec<(u64, OffsetVerdict)> as List<(Plain, Plain)>, demand: Option<RecordDemand>
    } -> Option<TakenRecords> as AsSubjects;
    /// Deletes a consumer group, and returns whether it has. With `if_idles`, that needs only the right
    /// to consume, and spares one without an idle timeout.
    [33, 6] Subjects => RemoveGroup { topic: ValidName, group: ValidName, if_idles: bool }
        -> bool as AsSubjects;
    /// Adds a detail of a dump to a mirror, or to a consumer group that has just been placed.
    #[wire(ensure = |it: &Self| it.detail.is_valid())]
    [33, 7] Subjects => RestoreDetail { topic: ValidName, id: u64, detail: IndexDetail }
        -> () as AsSubjects;
    /// Declares that no later entry has a record that was erased by a request up to the number `covers`.
    [33, 8] Subjects => PlaceBarrier { covers: u64 } -> () as AsSubjects;

    /// Creates a topic as a job queue, unless one with that name is in use.
    [34, 0] JobQueues => OpenQueue { topic: ValidName } -> QueueStatus as AsJobs;
    /// Cancels a job that is neither running nor done, and responds whether it is cancelled. The other
    /// fields are from its [`JobReport`]. `is_producer` is set for a caller that may not consume.
    [34, 1] JobQueues => CancelJob {
        topic: ValidName, id: u64, place: JobPlace, key_hash: u64, keep_ms: u64, is_producer: bool
    } -> bool as AsJobs;
    /// Gives a copy the [`JobNotes`] of a consumer group that has just been placed, or without a
    /// `group` the cancellations.
    #[wire(ensure = |it: &Self| it.notes.len() <= IDS_MAX as usize)]
    [34, 2] JobQueues => RestoreJobNotes {
        topic: ValidName, id: u64, group: NamePrefix, start: u64, notes: Vec<JobNote>
    } -> () as AsJobs;
    /// Replaces the ancestors of a topic that is being restored, newest first.
    #[wire(ensure = |it: &Self| it.ancestors.len() <= ANCESTORS_MAX)]
    [34, 3] JobQueues => SetAncestors { topic: ValidName, id: u64, ancestors: Vec<TopicAncestor> }
        -> () as AsJobs;
    /// Like [`CancelJob`], and also cancels a job that is running.
    [34, 4] JobPipelines => StopJob { cancel: CancelJob } -> bool as AsJobs;
}

zmesh_protocol::table! {
    /// A query about the log.
    ///
    /// A query changes nothing, so a replica answers it whatever the agreed level. Its feature says
    /// from when on every replica does.
    pub enum LogQuery: InvalidCommand;

    /// Reads records, with their headers if `headers` is set. As a waiting query, it waits for
    /// records.
    #[wire(check = |it: &Self| <ValidName>::validate(&it.read.topic))]
    [1] Initial => ReadRecords { read: Read, headers: Option<()> as Trailing<Tagged<1>> }
        -> Page as Tagged<2>;
    /// The offset of the first record at or after a time.
    [2] Initial => FindOffset { topic: ValidName, timestamp: u64 } -> u64 as AsOffset;
    /// The options and state of a topic.
    [3] Initial => GetTopic { topic: ValidName } -> TopicView as AsView;
    /// A page of topics.
    [4] Initial => ListTopics { prefix: NamePrefix, after: NamePrefix, limit: u16 }
        -> NamedPage<TopicView> as Tagged<5>;
    /// The offset of a cursor.
    [5] Initial => GetCursor { topic: ValidName, cursor: ValidName }
        -> Option<u64> as Tagged<6, Padded>;
    /// A page of a topic's cursors.
    [6] Initial => ListCursors { topic: ValidName, after: NamePrefix, limit: u16 }
        -> NamedPage<u64> as Tagged<7>;
    /// Carries a [`ConsumerQuery`](super::consumers::table::ConsumerQuery) and its response.
    [7] Initial => QueryGroups { topic: ValidName, query: Bytes as Rest }
        -> Bytes as Tagged<8, Rest>;
    /// The parts to relocate, so that the Raft log has at most twice the retained bytes plus
    /// `slack`.
    [8] Initial => NextRelocation { slack: u64 } -> Bytes as AsProposal;
    /// The first topic after a name that is due for compaction.
    [9] Initial => NextDirty { after: NamePrefix } -> Option<Dirty> as Tagged<10, Trailing>;
    /// The next parts of a topic's sweep.
    [10] Initial => NextSweep { topic: ValidName, id: u64, until: u64 } -> Bytes as AsProposal;

    /// The [`LearnKeys`] after the one for this topic and consumer group id, or nothing. As a
    /// waiting query, it waits until one is needed.
    [14] ConsumerPolicies => NextKeyScan {
        topic: Bytes as Name, group: u64, ignored: Bytes as Rest
    } -> Bytes as Rest;

    /// The pending records with ids above `after`.
    [16] ScheduledRecords => ListScheduled {
        topic: ValidName, after: u64, limit: u32, with_records: bool
    } -> Listing;
    /// A page of the topics that have pending records, and how many.
    [17] ScheduledRecords => CountScheduled { after: NamePrefix } -> NamedPage<u64> as Tagged<7>;
    /// The next [`ReleaseScheduled`]. `turn` selects the topic that goes first. As a waiting query,
    /// it waits for due records.
    [18] ScheduledRecords => NextRelease { turn: u32 } -> Bytes as AsProposal;

    /// What a topic accepts, and what it has received from a store.
    [20] Outbox => GetIntake { topic: ValidName, source: u64 } -> Intake;
    /// The offset of a transaction's first record. As a waiting query, it waits while that is
    /// pending.
    [21, 0] Outbox => FindRelayed { topic: ValidName, source: u64, revision: u64 } -> RelayedOffset;
    /// The lineage of a consumer group.
    #[wire(check = |it: &Self| check_length(&it.group))]
    [21, 1] Outbox => GetLineage { topic: ValidName, group: String as Name }
        -> Option<Lineage> as OrUnknown<Tagged<21, Tagged<4>>>;
    /// Like [`GetIntake`], as of before the first append that has an entry after `revision`, unless
    /// that is too long ago.
    [21, 2] Outbox => GetIntakeAt { topic: ValidName, source: u64, revision: u64 }
        -> Option<Intake> as OrUnknown;
    /// The id, if the consumer group exists, even in a topic that a mirror has set aside.
    #[wire(check = |it: &Self| check_length(&it.group))]
    [21, 3] Outbox => FindGroup { topic: ValidName, group: String as Name, id: u64 }
        -> Option<u64> as OrUnknown<AsRelayedNumber>;

    /// The [`MoveIndexPage`] commands that are due, in order.
    [23] IndexPaging => NextIndexPages {} -> Vec<Bytes> as Repeated<Value>;
    /// What the records take on disk.
    [24] UncountedState => GetDiskReport {} -> DiskReport as Tagged<24>;
    /// The parts to relocate, so that no record is in an entry below `end`.
    [25] UncountedState => NextRelocationBelow { end: u64 } -> Bytes as AsProposal;
    /// The state of a topic as a queue.
    [26] Queues => GetQueue { topic: ValidName } -> QueueStatus as Tagged<26>;
    /// The first queue after a name that keeps finished records behind an unfinished one.
    [27] Queues => NextPinnedQueue { after: NamePrefix } -> Bytes as Tagged<27, Rest>;
    /// Where a topic has put a store's entries after a sequence number.
    [28] Queues => ListPlacements { topic: ValidName, source: u64, after: u128 }
        -> Placements as Tagged<28>;
    /// A query that lists topics, limited to the topics that its caller may see.
    [30] Permissions => ListPermitted { restricted: Bytes as Rest } -> Bytes as Rest;
    /// How much of the next topics after a name a standby has.
    [32] ClusterCopies => ListCopies { after: Bytes as Name } -> Bytes as Tagged<32, Rest>;
    /// The state of a topic's subject index. As a waiting query, it waits for the end of a purge.
    [33, 0] Subjects => GetSubjects { topic: ValidName } -> SubjectStatus as AsSubjects;
    /// Searches records. It returns at least one if there is one, whatever the limits.
    [33, 1] Subjects => FindRecords {
        topic: ValidName, filter: SubjectFilter, search: RecordSearch, records_max: u32,
        bytes_max: u32, counts: bool
    } -> FoundPage as AsSubjects;
    /// Reads records that were taken, even if they were removed since, with the producers' times.
    /// `offsets` must rise. Returns how many of them it has handled, at least one. Waits for a replica
    /// that lacks them.
    #[wire(ensure = |it: &Self| it.offsets.is_sorted_by(|one, other| one < other))]
    [33, 2] Subjects => ReadOffsets { topic: ValidName, id: u64, bytes_max: u32, offsets: Vec<u64> }
        -> (u64, Vec<Batch>) as AsSubjects<(Plain, Plain)>;
    /// Counts the records of each subject, for at most a page of bytes.
    [33, 3] Subjects => CountSubjects { topic: ValidName, filter: SubjectFilter, skip: u64, limit: u32 }
        -> SubjectCounts as AsSubjects;
    /// The runs of offsets from `from` on that have records, or the first 65,536 of those runs.
    [33, 4] Subjects => ListPresent { topic: ValidName, id: u64, from: u64 }
        -> Vec<Range<u64>> as AsSubjects;
    /// The consumer groups from the name `from` on, for at most a page of bytes.
    [33, 5] Subjects => ListFiltered { topic: ValidName, from: NamePrefix, limit: u16 }
        -> Vec<FilteredGroup> as AsSubjects;
    /// The consumer groups for which an exchange would find something. Waits while the version is `known`.
    [33, 6] Subjects => ListReady { topic: ValidName, known: u64 } -> ReadyGroups as AsSubjects;
    /// Lists the topics with a subject index. Waits while the version is `known`.
    [33, 7] Subjects => ListCatalog { after: NamePrefix, known: Option<u64> }
        -> CatalogPage as AsSubjects;
    /// What a NATS port must know of a topic.
    [33, 8] Subjects => GetCatalogEntry { topic: ValidName } -> CatalogEntry as AsSubjects;
    /// Whether another topic of this Raft group captures a subject of these patterns.
    [33, 9] Subjects => FindOverlap { topic: ValidName, patterns: Vec<Bytes> as List<Value> }
        -> bool as AsSubjects;
    /// What waits for an append.
    [33, 10] Subjects => GetDueWork { topic: ValidName } -> DueWork as AsSubjects;
    /// A detail for a dump, if there is one.
    [33, 11] Subjects => GetDetail { topic: ValidName, key: DetailKey }
        -> Option<IndexDetail> as AsSubjects;
    /// What is left to do for erased records.
    [33, 12] Subjects => GetErasure {} -> ErasureReport as AsSubjects;
    /// The start and the end of the ids of scheduled records that the topic skipped before its own.
    [33, 13] Subjects => GetSkippedIds { topic: ValidName }
        -> (u64, u64) as AsSubjects<(Plain, Plain)>;

    /// Describes a job. `None` if the topic has not come that far, or has a record without `token` there.
    [34, 0] JobQueues => GetJob {
        topic: ValidName, place: JobPlace, token: Option<u128>, with_record: bool
    } -> Option<JobReport> as AsJobs;
    /// Whether a job is over. As a waiting query, it waits until then.
    [34, 1] JobQueues => AwaitJob { topic: ValidName, id: u64, place: JobPlace, key_hash: u64 }
        -> bool as AsJobs;
    /// The jobs in a state other than done, with their records.
    [34, 2] JobQueues => ListJobs { topic: ValidName, state: JobState, from: JobPlace, limit: u16 }
        -> JobReports as AsJobs;
    /// The next queues and topics with consumer groups after a name. An empty page is the last.
    [34, 3] JobQueues => ListQueues { after: NamePrefix } -> Vec<QueueSummary> as AsJobs;
    /// A page of the notes of a consumer group, or without a `group` of the cancellations.
    [34, 4] JobQueues => ListJobNotes { topic: ValidName, group: NamePrefix, from: JobPlace }
        -> JobNotes as AsJobs;
    /// The unprocessed jobs that a command for this topic would discard.
    [34, 5] JobQueues => CountDiscards { topic: ValidName, command: Bytes as Rest }
        -> Vec<DiscardedJobs> as AsJobs;
    /// The topics from which the topic with this id was restored, newest first.
    [34, 6] JobQueues => ListAncestors { topic: ValidName, id: u64 } -> Vec<TopicAncestor> as AsJobs;
    /// Whether the consumer groups need an operator. `now` is in milliseconds since the Unix epoch.
    [34, 7] JobQueues => GetHealth { topic: ValidName, now: u64 } -> TopicHealth as AsJobs;
    /// The next topics with a subject index after a name. An empty page is the last.
    [34, 8] JobQueues => ListSubjects { after: NamePrefix }
        -> Vec<(Bytes, SubjectStatus)> as Tagged<34, List<(Name, Plain)>>;
    /// The jobs that are not done, among some that have consecutive tokens and one key.
    [34, 9] JobPipelines => ListBatchJobs { topic: ValidName, first: u128, count: u32, key_hash: u64 }
        -> BatchJobs as AsJobs;
}

/// What the leader of a Raft group must know to erase records.
#[derive(Clone, Debug, Eq, PartialEq, Wire)]
pub struct ErasureReport {
    /// The number of the last request, if any waits for a barrier.
    pub request: Option<u64>,
    /// The name, the id and the end of each topic that needs a compaction round before that.
    #[wire(with = List<(Name, (Plain, Plain))>)]
    pub topics: Vec<(Bytes, (u64, u64))>,
    /// The log index of the last barrier.
    pub barrier: Option<u64>,
    /// The log index of the oldest entry that is needed.
    pub low_water_mark: Option<u64>,
    /// The bytes of the records that are retained or scheduled.
    pub retained: u64,
}

/// What the records of a Raft group take on disk, in bytes.
#[derive(Clone, Debug, Eq, PartialEq, Wire)]
pub struct DiskReport {
    /// The records that are retained or scheduled.
    pub retained: u64,
    /// The Raft log from the oldest of them on.
    pub log: u64,
    /// The largest topics without a retention limit.
    #[wire(with = List<(Plain, Name)>)]
    pub growing: Vec<(u64, Bytes)>,
}

impl LogCommand {
    /// Decodes a command whose feature the Raft group `has` at this feature level, and the id of
    /// the topic to which it is restricted, if any.
    ///
    /// # Errors
    ///
    /// Why the command is refused, which all releases must agree on.
    #[inline]
    pub fn parse(
        bytes: &Bytes,
        level: u32,
        has: impl FnOnce(Feature) -> bool,
    ) -> Result<(Self, Option<u64>), InvalidCommand> {
        let has_ids = Feature::TopicIds.is_enabled_at(level);
        match Self::decode(bytes, has).ok_or(InvalidCommand::Unknown)? {
            Ok(Self::Append(mut append)) if has_ids => {
                let id = append.take_id(level);
                Ok((Self::Append(append), id))
            }
            Ok(command) => Ok((command, None)),
            Err(error) => Self::split_id(bytes)
                .filter(|_| has_ids)
                .ok_or_else(|| reason(Self::ROWS, bytes, error)),
        }
    }

    /// The topic of a command that may end with a topic id.
    pub fn restrictable_topic(&self) -> Option<&Bytes> {
        if let Self::Append(append) = self {
            return Some(&append.topic);
        }
        let (Self::ClearCursor(ClearCursor { topic, .. })
        | Self::ConfigureTopic(ConfigureTopic { topic, .. })
        | Self::CreateTopic(CreateTopic { topic, .. })
        | Self::DeleteTopic(DeleteTopic { topic })
        | Self::SetCursor(SetCursor { topic, .. })
        | Self::TrimTopic(TrimTopic { topic, .. })) = self
        else {
            return None;
        };
        Some(topic)
    }

    fn split_id(bytes: &Bytes) -> Option<(Self, Option<u64>)> {
        let end = bytes.len().checked_sub(TOPIC_ID_BYTES)?;
        let command = Self::decode(&bytes.slice(..end), |_| true)?.ok()?;
        command.restrictable_topic()?;
        Some((command, Some((&bytes[end..]).u64().ok()?)))
    }
}

impl LogQuery {
    /// Decodes a query.
    ///
    /// # Errors
    ///
    /// Why the query is refused.
    #[inline]
    pub fn parse(bytes: &Bytes) -> Result<Self, InvalidCommand> {
        let query = Self::decode(bytes, |_| true).ok_or(InvalidCommand::Unknown)?;
        query.map_err(|error| reason(Self::ROWS, bytes, error))
    }
}

/// Decodes `bytes` if they are a valid `R`.
pub fn peek<R: Row>(bytes: &Bytes) -> Option<R> {
    R::matches(bytes).then(|| R::from_bytes(bytes.slice(R::OPCODE.len()..)).ok())?
}

/// Decodes the log's response to an `R`, which may be a refusal. `None` if it is malformed.
pub fn response_to<R: Row>(response: &Bytes) -> Option<Result<R::Response, Refusal>> {
    // The refusal is tried first, because the responses of some rows may be any bytes.
    match AsRefusal::decode(response.clone()) {
        Ok(refusal) => Some(Err(refusal)),
        Err(_) => R::response(response).map(Ok),
    }
}

/// Why a request is refused. Only the rows of the first release report what is wrong with them; a
/// later one that is malformed is unknown.
fn reason(rows: &[(&[u8], &str, Feature)], bytes: &[u8], error: InvalidCommand) -> InvalidCommand {
    let is_initial = rows.iter().any(|row| bytes.starts_with(row.0) && row.2 == Feature::Initial);
    if is_initial { error } else { InvalidCommand::Unknown }
}

fn check_options(options: &TopicOptions) -> Result<(), InvalidCommand> {
    options.check().map_err(|_| InvalidCommand::Options)
}

fn check_length(group: &str) -> Result<(), InvalidCommand> {
    if group.len() <= NAME_BYTES_MAX { Ok(()) } else { Err(InvalidCommand::Name) }
}
