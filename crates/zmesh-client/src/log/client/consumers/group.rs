//! Shell: The handle to a consumer group. It works on any node that is linked to a replica.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use zmesh_base::{NodeId, erased, internals};
use zmesh_commands::log::Start;
use zmesh_commands::log::consumers::failure::FailedDelivery;
use zmesh_commands::log::consumers::table::{
    AsGroupRefusal, ConsumerCommand, ConsumerQuery, DeleteGroup, FailJobs, FailRecords, GetGroup,
    HasRecords, ListConsumers, ListGroups, PostponeRecords, RetryRecords, SettleRecords,
    SkipRecords,
};
use zmesh_commands::log::consumers::{
    BATCH_MAX, GroupOptions, GroupPolicy, GroupStatus, MemberStatus, Outcome, Refusal, Settlement,
    Verdict,
};
use zmesh_commands::log::table::{ChangeGroups, QueryGroups};
use zmesh_protocol::codec::{Encoding, Malformed, Row};
use zmesh_protocol::replica::ack::Applied;

use super::FailureText;
use super::error::GroupError;
use crate::log::{Discarding, Error, Topic, request};

/// Maximum rows per response.
#[expect(clippy::cast_possible_truncation, reason = "it is a small constant")]
const PAGE: u32 = BATCH_MAX as u32;

/// A handle to a consumer group, created by [`Topic::group`]. Clones are cheap.
#[derive(Clone, Debug)]
pub struct Group {
    topic: Topic,
    name: String,
    /// In the handle that a delivery has, the name of its consumer.
    pub(crate) consumer: String,
}

/// What a consumer reports about a delivery.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum DeliveryReport {
    /// A failure, after which the consumer group's backoff applies.
    Retry,
    Verdict(Verdict),
    /// Like `Retry` or [`Verdict::Bury`], with an error.
    Failed {
        buries: bool,
    },
    Postponed(Duration),
}

impl Topic {
    /// Returns a handle to a consumer group of this topic, which need not exist. If the name is
    /// invalid, every operation fails.
    pub fn group(&self, name: impl Into<String>) -> Group {
        Group::new(self.clone(), name.into())
    }

    /// Returns the status of all consumer groups, sorted by name.
    ///
    /// # Errors
    ///
    /// [`GroupError`]; the call has no side effects.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    #[erased]
    pub async fn groups(&self) -> Result<Vec<GroupStatus>, GroupError> {
        let mut all = Vec::<GroupStatus>::new();
        loop {
            let after = all.last().map(|last| last.name.clone()).unwrap_or_default();
            let page = self.query_groups(ListGroups { after, max: PAGE }).await?;
            let is_last = page.len() < BATCH_MAX;
            all.extend(page);
            if is_last {
                return Ok(all);
            }
        }
    }

    /// Runs a query about the topic's consumer groups.
    pub(crate) async fn query_groups<R>(&self, row: R) -> Result<R::Response, GroupError>
    where
        R: Row<Table = ConsumerQuery, Error = Malformed>,
    {
        let query = self.wrap_query(&row)?;
        decode::<R>(self.client().await?.query(query).await.map_err(Error::from)?)
    }

    pub(super) fn wrap_query(&self, row: &impl Row<Error = Malformed>) -> Result<Bytes, Error> {
        Ok(QueryGroups { topic: self.valid_name()?, query: encode(row) }.request()?)
    }
}

#[internals]
impl Group {
    fn new(topic: Topic, name: String) -> Self {
        Self { topic, name, consumer: String::new() }
    }

    /// The topic that the consumer group reads.
    pub fn topic(&self) -> &Topic {
        &self.topic
    }

    /// The name of the consumer group.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Creates the consumer group with the default [policy](GroupPolicy), and the topic if it does
    /// not exist. If the consumer group already exists with the same options and policy, this
    /// succeeds and leaves its position unchanged.
    ///
    /// # Errors
    ///
    /// [`GroupError`]; [`Refusal::Differs`](zmesh_commands::log::consumers::Refusal::Differs) if it exists
    /// with different options.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future does not cancel the operation, which may still take effect.
    pub async fn create(&self, start: Start, options: GroupOptions) -> Result<(), GroupError> {
        self.create_with(start, options, GroupPolicy::default()).await
    }

    /// Deletes the consumer group and its state, but not the records. Succeeds if it does not
    /// exist. Logs a warning if it has unprocessed jobs.
    ///
    /// # Errors
    ///
    /// [`GroupError`].
    ///
    /// # Cancel safety
    ///
    /// Dropping the future does not cancel the operation, which may still take effect.
    pub async fn delete(&self) -> Result<(), GroupError> {
        let timed = self.topic.warn_of(Discarding::DeleteGroup(self.name.clone())).await?;
        timed.group(self.name()).command(DeleteGroup { group: self.name.clone() }).await
    }

    /// Returns the status of the consumer group.
    ///
    /// # Errors
    ///
    /// [`GroupError`]; the call has no side effects.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    #[erased]
    pub async fn status(&self) -> Result<GroupStatus, GroupError> {
        self.topic.query_groups(GetGroup { group: self.name.clone() }).await
    }

    /// Lists the consumers, in join order.
    ///
    /// # Errors
    ///
    /// [`GroupError`]; the call has no side effects.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    pub async fn members(&self) -> Result<Vec<MemberStatus>, GroupError> {
        let mut members: Vec<MemberStatus> = Vec::new();
        loop {
            let from = members.last().map_or(0, |last| last.id + 1);
            let group = self.name.clone();
            let page = self.topic.query_groups(ListConsumers { group, from, max: PAGE }).await?;
            if page.is_empty() {
                return Ok(members);
            }
            members.extend(page);
        }
    }

    /// Returns a handle pinned to the current cluster.
    pub(crate) async fn pinned(&self) -> Result<Self, GroupError> {
        Ok(Self::new(self.topic.pinned().await?, self.name.clone()))
    }

    /// Submits a command to the consumer group.
    pub(crate) async fn command<R>(&self, row: R) -> Result<R::Response, GroupError>
    where
        R: Row<Table = ConsumerCommand, Error = Malformed>,
    {
        decode::<R>(self.propose(row).await?)
    }

    /// Like [`command`](Self::command), but leaves the answer to be [decoded](decode).
    pub(super) async fn propose<R>(&self, row: R) -> Result<(NodeId, Applied), Error>
    where
        R: Row<Table = ConsumerCommand, Error = Malformed>,
    {
        let topic = self.topic.valid_name()?;
        let command = ChangeGroups { topic, command: encode(&row) }.request()?;
        Ok(self.topic.client().await?.command(command).await?)
    }

    /// Settles deliveries of the consumer `member`.
    #[erased]
    pub(super) async fn report(
        &self,
        member: u64,
        report: DeliveryReport,
        deliveries: Vec<Settlement>,
        errors: Vec<FailureText>,
    ) -> Result<Vec<Outcome>, GroupError> {
        let group = self.name.clone();
        match report {
            DeliveryReport::Failed { buries } => {
                let (errors, tracebacks): (Vec<_>, Vec<_>) =
                    errors.into_iter().map(|it| (it.error, it.traceback)).unzip();
                let failed = |(settlement, error)| FailedDelivery { settlement, error };
                let deliveries = deliveries.into_iter().zip(errors).map(failed).collect();
                let fail = FailRecords { group, member, buries, deliveries };
                self.command(FailJobs { fail, tracebacks }).await
            }
            DeliveryReport::Postponed(after) => {
                self.command(PostponeRecords { group, member, after, deliveries }).await
            }
            DeliveryReport::Retry => self.command(RetryRecords { group, member, deliveries }).await,
            DeliveryReport::Verdict(verdict) => {
                self.command(SettleRecords { group, member, verdict, deliveries }).await
            }
        }
    }

    /// Reports deliveries whose records were compacted away, and a range without any record.
    pub(super) async fn skip(
        &self,
        member: u64,
        deliveries: Vec<Settlement>,
        gap: Range<u64>,
    ) -> Result<(), GroupError> {
        self.command(SkipRecords { group: self.name.clone(), member, deliveries, gap }).await?;
        Ok(())
    }

    /// Waits until a record is available for the consumer, or until shortly before the timeout.
    /// Returns the log index at which a replica has seen one.
    pub(crate) async fn ready(&self, member: u64) -> Result<Option<u64>, GroupError> {
        let (index, is_ready) = self.wait(HasRecords { group: self.name.clone(), member }).await?;
        Ok(is_ready.then_some(index))
    }

    /// Waits until all records are finished or wait behind a dead letter, and returns the number of
    /// those that wait. It outlasts errors.
    #[internal]
    #[erased]
    pub(crate) async fn until_empty(&self) -> u64 {
        let mut failures = 0_u32;
        loop {
            if let Ok(Some(blocked)) = self.only_blocked().await {
                return blocked;
            }
            request::wait_for(self.wait(GetGroup { group: self.name.clone() }), failures).await;
            failures = failures.saturating_add(1);
        }
    }

    /// The number of unfinished records, if all of them wait behind dead letters.
    async fn only_blocked(&self) -> Result<Option<u64>, GroupError> {
        let status = self.status().await?;
        let may_block = status.lag > 0 && status.dead > 0 && status.in_flight + status.delayed == 0;
        let blocked = if may_block { self.policy_status().await?.blocked_records } else { 0 };
        Ok((status.lag == blocked).then_some(blocked))
    }

    /// Sends a waiting query, and returns the log index of its response too.
    pub(crate) async fn wait<R>(&self, row: R) -> Result<(u64, R::Response), GroupError>
    where
        R: Row<Table = ConsumerQuery, Error = Malformed>,
    {
        let query = self.topic.wrap_query(&row)?;
        let answer = self.topic.client().await?.wait(query).await.map_err(Error::from)?;
        Ok((answer.1.index, decode::<R>(answer)?))
    }
}

/// Decodes the consumer group's response, turning a refusal into an error.
pub(super) fn decode<R: Row>(answer: (NodeId, Applied)) -> Result<R::Response, GroupError> {
    let response: Result<R::Response, Refusal> = request::decode(answer, |bytes| {
        let bytes = ChangeGroups::response(bytes)?;
        R::response(&bytes).map(Ok).or_else(|| AsGroupRefusal::decode(bytes).ok().map(Err))
    })?;
    Ok(response?)
}

pub(in crate::log) fn encode(row: &impl Row<Error = Malformed>) -> Bytes {
    row.request().expect("only the state machine checks the rows of consumer groups")
}
