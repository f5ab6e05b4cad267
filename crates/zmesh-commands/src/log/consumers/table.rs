//! Every command and query of a consumer group, which the log's [table](crate::log::table) carries
//! to the consumer groups of one topic.
//!
//! Only the state machine checks names and limits, so that each has one refusal. The bytes are
//! specified in `docs/internals/wire-store.md`. Pure; decoding never panics.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;

use super::failure::{FailedDelivery, JobFailure, OldestJobs, RecordState};
use super::failure::{StopReason, TRACEBACK_BYTES_MAX};
use super::fields::{GroupText, RoundedUp};
use super::job_policy::{JobPolicy, Obstacle};
use super::legacy::WheelKind;
use super::options::{BATCH_MAX, GroupOptions, Start, TIMEOUT_MAX, check_name};
use super::policy::{GroupPolicy, PolicyStatus};
use super::refusal::Refusal;
use super::response::{
    DeadLetter, Delivered, GroupStatus, MemberStatus, Outcome, Settlement, Verdict,
};
use crate::codec::{Feature, Key, List, Malformed, Plain, Rest, Tagged, Wire};

/// The policy status of each consumer group of a topic, by name.
pub type Policies = BTreeMap<String, PolicyStatus>;

/// The encoding of a [`Refusal`], with which any row may be answered.
pub type AsGroupRefusal = Tagged<1>;
type AsDone = Tagged<0>;
type AsOutcomes = Tagged<4>;

zmesh_protocol::table! {
    /// A command that changes a consumer group.
    pub enum ConsumerCommand: Malformed;

    /// Creates a consumer group, unless it exists with the same options.
    [0] Initial => CreateGroup { group: String as GroupText, start: Start, options: GroupOptions }
        -> () as AsDone;
    /// Deletes a consumer group, if it exists.
    [1] Initial => DeleteGroup { group: String as GroupText } -> () as AsDone;
    /// Adds a consumer, and responds with its id.
    [2] Initial => JoinGroup { group: String as GroupText, name: String as GroupText }
        -> (u64, GroupOptions) as Tagged<2, (Plain, Plain)>;
    /// Removes a consumer.
    [3] Initial => LeaveGroup { group: String as GroupText, member: u64 } -> () as AsDone;
    /// A consumer's heartbeat.
    [4] Initial => KeepMember { group: String as GroupText, member: u64 } -> () as AsDone;
    /// Assigns records to a consumer.
    [5] Initial => FetchRecords { group: String as GroupText, member: u64, max: u32 }
        -> Vec<Delivered> as Tagged<3>;
    /// Settles deliveries.
    [6] Initial => SettleRecords {
        group: String as GroupText, member: u64, verdict: Verdict, deliveries: Vec<Settlement>
    } -> Vec<Outcome> as AsOutcomes;
    /// Requeues dead letters.
    [7] Initial => RequeueDead { group: String as GroupText, offsets: Vec<u64> }
        -> Vec<Outcome> as AsOutcomes;
    /// Discards dead letters.
    [8] Initial => DropDead { group: String as GroupText, offsets: Vec<u64> }
        -> Vec<Outcome> as AsOutcomes;
    /// Ends a round of a timer wheel, at feature levels 1 to 3.
    [9] Initial => TurnWheel { group: String as GroupText, id: u64, wheel: WheelKind, round: u64 }
        -> () as AsDone;
    /// Creates a consumer group with a policy.
    [16] ConsumerPolicies => CreateWithPolicy {
        group: String as GroupText, start: Start, options: GroupOptions, policy: GroupPolicy
    } -> () as AsDone;
    /// Reports failed deliveries, which are redelivered after the backoff.
    #[wire(ensure = |it: &Self| it.deliveries.len() <= BATCH_MAX)]
    [17] ConsumerPolicies => RetryRecords {
        group: String as GroupText, member: u64, deliveries: Vec<Settlement>
    } -> Vec<Outcome> as AsOutcomes;
    /// Reports deliveries whose records were compacted away, and a range without any record.
    #[wire(ensure = |it: &Self| it.deliveries.len() <= BATCH_MAX && !it.gap.is_empty())]
    [18] ConsumerPolicies => SkipRecords {
        group: String as GroupText, member: u64, deliveries: Vec<Settlement>, gap: Range<u64>
    } -> Vec<Outcome> as AsOutcomes;
    /// Replaces the options and the backoff. The ordering must be the same.
    [19] GroupChanges => ConfigureGroup {
        group: String as GroupText, options: GroupOptions, policy: GroupPolicy
    } -> () as AsDone;
    /// Stops or resumes deliveries.
    [20] GroupChanges => PauseGroup { group: String as GroupText, is_paused: bool } -> () as AsDone;
    /// Continues at another position, under a new id and without consumers.
    [21] GroupChanges => MoveGroup { group: String as GroupText, start: Start } -> () as AsDone;
    /// Like [`JoinGroup`], but does not recreate a consumer group that was deleted.
    [22] GroupChanges => JoinUnlessDeleted { group: String as GroupText, name: String as GroupText }
        -> (u64, GroupOptions) as Tagged<2, (Plain, Plain)>;
    /// Like [`KeepMember`], and responds with the current options.
    [23] GroupChanges => RenewMember { group: String as GroupText, member: u64 }
        -> GroupOptions as Tagged<23>;
    /// Has a consumer group that does not exist count as deleted, as it is in the source of a copy.
    [25] GroupChanges => NoteDeleted { group: String as GroupText } -> () as AsDone;
    /// Like [`FetchRecords`], and responds with the [revocations](JobCheck::revocations) too.
    [24] JobTransactions => FetchJobs { fetch: FetchRecords }
        -> (Vec<Delivered>, Option<u64>) as Tagged<24, (Plain, Plain)>;
    /// Like [`RetryRecords`], or with `buries` like [`Verdict::Bury`]. A dead letter keeps its error.
    [26] JobControl => FailRecords {
        group: String as GroupText, member: u64, buries: bool, deliveries: Vec<FailedDelivery>
    } -> Vec<Outcome> as AsOutcomes;
    /// Redelivers records after a delay, and does not count their present attempt.
    [27] JobControl => PostponeRecords {
        group: String as GroupText, member: u64, after: Duration as RoundedUp,
        deliveries: Vec<Settlement>
    } -> Vec<Outcome> as AsOutcomes;
    /// Gives restored dead letters their failures.
    [28] JobControl => RestoreFailures {
        group: String as GroupText, failures: Vec<(u64, JobFailure)> as List<(Plain, Plain)>
    } -> () as AsDone;
    /// Like [`FailRecords`], with a traceback for each delivery.
    #[wire(ensure = |it: &Self| it.tracebacks.iter().all(|it| it.len() <= TRACEBACK_BYTES_MAX))]
    [29] JobQueues => FailJobs { fail: FailRecords, tracebacks: Vec<String> as List<Key> }
        -> Vec<Outcome> as AsOutcomes;
    /// Says whether something keeps a consumer from taking records.
    [30] JobQueues => NoteStop {
        group: String as GroupText, member: u64, reason: StopReason, is_stopped: bool
    } -> () as AsDone;
    /// Replaces the job policy. A restore also names the dead letters that are yet to be announced.
    [31] JobPipelines => SetJobPolicy {
        group: String as GroupText, policy: JobPolicy, deaths: Vec<u64>
    } -> () as AsDone;
    /// Reports that these dead letters have been announced.
    [32] JobPipelines => ConfirmDeaths { group: String as GroupText, deaths: Vec<Settlement> }
        -> () as AsDone;
    /// Ends the delay of a record that waits for a retry, and responds whether it did wait.
    [33] JobPipelines => RetryNow { group: String as GroupText, offset: u64 } -> bool as Tagged<9>;
    /// Removes the consumer with this name as its successor would, and gives its records this error.
    [34] JobPipelines => ReportCrash {
        group: String as GroupText, name: String as GroupText, error: String as GroupText
    } -> () as AsDone;
}

zmesh_protocol::table! {
    /// A query about consumer groups.
    pub enum ConsumerQuery: Malformed;

    /// A page of consumer groups. `after` is empty for the first.
    [0] Initial => ListGroups { after: String as GroupText, max: u32 }
        -> Vec<GroupStatus> as Tagged<5>;
    /// The status of a consumer group. As a waiting query, it waits until all records are finished,
    /// or wait behind a dead letter.
    [1] Initial => GetGroup { group: String as GroupText } -> GroupStatus as Tagged<6>;
    /// A page of consumers, from an id on.
    [2] Initial => ListConsumers { group: String as GroupText, from: u64, max: u32 }
        -> Vec<MemberStatus> as Tagged<7>;
    /// A page of dead letters, from an offset on.
    [3] Initial => ListDead { group: String as GroupText, from: u64, max: u32 }
        -> Vec<DeadLetter> as Tagged<8>;
    /// Whether a fetch would return records. As a waiting query, it waits until one would.
    [4] Initial => HasRecords { group: String as GroupText, member: u64 } -> bool as Tagged<9>;
    /// The policies of all consumer groups.
    [16] ConsumerPolicies => ListPolicies {}
        -> Vec<(String, PolicyStatus)> as Tagged<16, List<(GroupText, Plain)>>;
    /// The lineage and position of the first consumer group after a name, or nothing.
    [17] MirrorPromotion => NextPosition { after: Bytes as Rest } -> Bytes as Tagged<17, Rest>;
    /// The names of the paused consumer groups.
    [96] GroupChanges => ListPaused {} -> Vec<String> as Tagged<96, List<GroupText>>;
    /// The names of the consumer groups that were deleted last, and do not exist again.
    [98] GroupChanges => ListDeleted {} -> Vec<String> as Tagged<98, List<GroupText>>;
    /// What a transaction must know about the record that it acknowledges.
    [97] JobTransactions => CheckJob { group: String as GroupText, offset: u64 }
        -> JobCheck as Tagged<97>;
    /// A page of the failures of dead letters, from an offset on.
    [99] JobControl => ListFailures { group: String as GroupText, from: u64, max: u32 }
        -> Vec<(u64, JobFailure)> as Tagged<99, List<(Plain, Plain)>>;
    /// The oldest jobs of all consumer groups.
    [100] JobControl => ListOldest {} -> Vec<OldestJobs> as Tagged<100>;
    /// What has become of a record.
    [101] JobControl => GetJobState { offset: u64 } -> RecordState as Tagged<101>;
    /// The job policy, and up to `max` dead letters that are yet to be announced. As a waiting
    /// query, it waits until there is one.
    [102] JobPipelines => GetJobPolicy { group: String as GroupText, max: u32 }
        -> (JobPolicy, Vec<Settlement>) as Tagged<102, (Plain, Plain)>;
    /// What keeps a waiting job with this hash of its key from starting.
    [103] JobPipelines => GetObstacle { group: String as GroupText, key_hash: u64 }
        -> Option<Obstacle> as Tagged<103>;
}

/// The state of a record in a consumer group, for a transaction that acknowledges it.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Wire)]
pub struct JobCheck {
    /// Whether an ordered consumer group is done with it, and may have gone on with its key.
    pub is_finished: bool,
    /// If the consumer group is ordered, how many records it has finished while a consumer may
    /// still have been working on them. The store does not know those, so it has a transaction
    /// with a lower number than an earlier one check its job again.
    pub revocations: Option<u64>,
}

impl ConsumerCommand {
    /// Decodes a command whose feature the Raft group `has`, and checks its names and limits.
    ///
    /// # Errors
    ///
    /// The refusal with which the command is answered.
    pub fn parse(bytes: &Bytes, has: impl FnOnce(Feature) -> bool) -> Result<Self, Refusal> {
        let command = Self::decode(bytes, has).and_then(Result::ok).ok_or(Refusal::Malformed)?;
        check_name(command.group())?;
        command.check().map(|()| command)
    }

    /// The name of the consumer group.
    pub fn group(&self) -> &str {
        match self {
            Self::CreateGroup(CreateGroup { group, .. })
            | Self::CreateWithPolicy(CreateWithPolicy { group, .. })
            | Self::ConfigureGroup(ConfigureGroup { group, .. })
            | Self::ConfirmDeaths(ConfirmDeaths { group, .. })
            | Self::DeleteGroup(DeleteGroup { group })
            | Self::DropDead(DropDead { group, .. })
            | Self::FailJobs(FailJobs { fail: FailRecords { group, .. }, .. })
            | Self::FailRecords(FailRecords { group, .. })
            | Self::FetchJobs(FetchJobs { fetch: FetchRecords { group, .. } })
            | Self::FetchRecords(FetchRecords { group, .. })
            | Self::JoinGroup(JoinGroup { group, .. })
            | Self::JoinUnlessDeleted(JoinUnlessDeleted { group, .. })
            | Self::KeepMember(KeepMember { group, .. })
            | Self::LeaveGroup(LeaveGroup { group, .. })
            | Self::MoveGroup(MoveGroup { group, .. })
            | Self::NoteDeleted(NoteDeleted { group })
            | Self::NoteStop(NoteStop { group, .. })
            | Self::PauseGroup(PauseGroup { group, .. })
            | Self::PostponeRecords(PostponeRecords { group, .. })
            | Self::RestoreFailures(RestoreFailures { group, .. })
            | Self::RenewMember(RenewMember { group, .. })
            | Self::ReportCrash(ReportCrash { group, .. })
            | Self::RequeueDead(RequeueDead { group, .. })
            | Self::RetryNow(RetryNow { group, .. })
            | Self::RetryRecords(RetryRecords { group, .. })
            | Self::SetJobPolicy(SetJobPolicy { group, .. })
            | Self::SettleRecords(SettleRecords { group, .. })
            | Self::SkipRecords(SkipRecords { group, .. })
            | Self::TurnWheel(TurnWheel { group, .. }) => group,
        }
    }

    /// The fetch, if the command is one.
    pub fn fetch(&mut self) -> Option<&mut FetchRecords> {
        let (Self::FetchJobs(FetchJobs { fetch }) | Self::FetchRecords(fetch)) = self else {
            return None;
        };
        Some(fetch)
    }

    fn check(&self) -> Result<(), Refusal> {
        let check_count = |count| if count <= BATCH_MAX { Ok(()) } else { Err(Refusal::Malformed) };
        match self {
            Self::ConfigureGroup(it) => it.options.check().and_then(|()| it.policy.check()),
            Self::ConfirmDeaths(it) => check_count(it.deaths.len()),
            Self::CreateGroup(it) => it.options.check(),
            Self::CreateWithPolicy(it) => it.options.check().and_then(|()| it.policy.check()),
            Self::DropDead(DropDead { offsets, .. })
            | Self::RequeueDead(RequeueDead { offsets, .. }) => check_count(offsets.len()),
            Self::JoinGroup(it) => check_name(&it.name),
            Self::JoinUnlessDeleted(it) => check_name(&it.name),
            Self::SettleRecords(SettleRecords { verdict: Verdict::Again { after }, .. })
            | Self::PostponeRecords(PostponeRecords { after, .. })
                if *after > TIMEOUT_MAX =>
            {
                Err(Refusal::InvalidOptions)
            }
            Self::FailJobs(FailJobs { fail: it, .. }) | Self::FailRecords(it) => {
                check_count(it.deliveries.len())
            }
            Self::PostponeRecords(it) => check_count(it.deliveries.len()),
            Self::RestoreFailures(it) => check_count(it.failures.len()),
            Self::SettleRecords(it) => check_count(it.deliveries.len()),
            Self::DeleteGroup(_)
            | Self::FetchJobs(_)
            | Self::FetchRecords(_)
            | Self::KeepMember(_)
            | Self::LeaveGroup(_)
            | Self::MoveGroup(_)
            | Self::NoteDeleted(_)
            | Self::NoteStop(_)
            | Self::PauseGroup(_)
            | Self::RenewMember(_)
            | Self::ReportCrash(_)
            | Self::RetryNow(_)
            | Self::RetryRecords(_)
            | Self::SetJobPolicy(_)
            | Self::SkipRecords(_)
            | Self::TurnWheel(_) => Ok(()),
        }
    }
}

impl ConsumerQuery {
    /// Decodes a query and checks its name.
    ///
    /// # Errors
    ///
    /// The refusal with which the query is answered.
    pub fn parse(bytes: &Bytes) -> Result<Self, Refusal> {
        let query = Self::decode(bytes, |_| true).and_then(Result::ok).ok_or(Refusal::Malformed)?;
        match &query {
            Self::ListGroups(it) if it.after.is_empty() => {}
            Self::CheckJob(CheckJob { group, .. })
            | Self::GetGroup(GetGroup { group })
            | Self::GetJobPolicy(GetJobPolicy { group, .. })
            | Self::GetObstacle(GetObstacle { group, .. })
            | Self::HasRecords(HasRecords { group, .. })
            | Self::ListConsumers(ListConsumers { group, .. })
            | Self::ListDead(ListDead { group, .. })
            | Self::ListFailures(ListFailures { group, .. })
            | Self::ListGroups(ListGroups { after: group, .. }) => check_name(group)?,
            Self::GetJobState(_)
            | Self::ListDeleted(_)
            | Self::ListOldest(_)
            | Self::ListPaused(_)
            | Self::ListPolicies(_)
            | Self::NextPosition(_) => {}
        }
        Ok(query)
    }
}
