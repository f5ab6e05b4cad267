//! Shell: Transactions that also append records and acknowledge deliveries.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use zmesh_base::{erased, internals};
use zmesh_commands::kv::command::outbox::{DelayedParcel, Output, Transacted};
use zmesh_commands::kv::table::{TransactJobs, TransactOutbox};
use zmesh_commands::kv::{Condition, InvalidCommand, Operation, StepResult, Unmet};
use zmesh_commands::log::consumers::table::JobCheck;
use zmesh_commands::log::relayed::{Parcel, RelayedOffset};
use zmesh_commands::log::schedule::Due;
use zmesh_commands::log::{WithHeaders, is_name};
use zmesh_mesh::internals::*;

use crate::kv::client::write::issued_number;
use crate::kv::client::{Fence, Kv, Task, Txn};
use crate::kv::error::Error;
use crate::log::groups::Delivery;
use crate::log::{self, Claim, Topic};

/// A transaction that also appends records or acknowledges deliveries, created by
/// [`Txn::then_append`] or [`Txn::then_ack`]. Await it to commit it.
///
/// The keys change, the records are appended and the deliveries are acknowledged once and all
/// together, or not at all. The store and the log are separate Raft groups, so the records become
/// visible a moment after the keys; [`Committed::offsets`] waits for that. In each topic, they are
/// consecutive and in the order of the transactions' revisions.
///
/// # Errors
///
/// - [`Error::Log`]: the cluster has no log, or a topic is known to refuse a record. Nothing was
///   changed.
/// - [`Error::Group`]: the consumer group of a delivery was deleted, or could not be identified.
///   Nothing was changed.
/// - Otherwise as [`Txn`]. If the outcome is unknown and the transaction acknowledges a delivery,
///   repeating it is safe.
///
/// # Cancel safety
///
/// If the future is dropped, the transaction may or may not be committed.
///
/// # Examples
///
/// ```
/// # use zmesh::{kv::Kv, log::{Topic, groups::Delivery}};
/// # async fn example(kv: Kv, receipts: Topic, job: Delivery) -> Result<(), zmesh::kv::Error> {
/// use zmesh::{kv::Operation, log::Record};
///
/// let committed = kv
///     .txn()
///     .then(Operation::add("balance/ada", 5))
///     .then_append(&receipts, Record::with_key("ada", "+5"))
///     .then_ack(&job)
///     .await?;
/// if !committed.was_processed {
///     println!("the receipt is at {:?}", committed.offsets().await?);
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
#[must_use = "nothing is written unless it is awaited"]
pub struct OutboxTxn {
    txn: Txn,
    /// `then` and `otherwise`.
    branches: [Branch; 2],
}

/// The result of an [`OutboxTxn`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Committed {
    /// The store's latest revision. If the transaction changed, appended or acknowledged anything,
    /// this is the revision of the transaction.
    pub revision: u64,
    /// Whether one of the deliveries had already been processed. Then neither branch ran. That
    /// delivery counts as acknowledged, and any others remain to be settled:
    /// [`Delivery::is_processed`] tells them apart.
    pub was_processed: bool,
    /// The positions of those deliveries, counting `then` before `otherwise`.
    pub processed: Vec<u32>,
    /// The first condition that failed, if any. In that case the `otherwise` branch ran.
    pub unmet: Option<Unmet>,
    /// The result of each operation on keys, in order.
    pub results: Vec<StepResult>,
    source: u64,
    /// Each topic with the number of its records.
    appended: Vec<(Topic, u64)>,
}

#[derive(Clone, Debug, Default)]
struct Branch {
    appends: Vec<(Topic, Vec<WithHeaders>)>,
    scheduled: Vec<(Topic, WithHeaders, Due)>,
    claims: Vec<Claim>,
}

/// When a record that a transaction schedules is appended.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct DeliveryTime(Due);

impl From<Duration> for DeliveryTime {
    /// This long after the transaction, on the cluster's clock.
    fn from(delay: Duration) -> Self {
        Self(Due::after(delay))
    }
}

impl From<SystemTime> for DeliveryTime {
    fn from(time: SystemTime) -> Self {
        Self(Due::at(time))
    }
}

impl Txn {
    /// Appends a record to `topic` if all conditions hold. A missing topic is created, unless the
    /// handle is for an [existing](Topic::existing) one: then the record waits for it.
    pub fn then_append(self, topic: &Topic, record: impl Into<WithHeaders>) -> OutboxTxn {
        OutboxTxn::from(self).then_append(topic, record)
    }

    /// Like [`then_append`](Self::then_append), after a [`Duration`] or at a [`SystemTime`]. The
    /// record waits in the store, and counts against its limit.
    pub fn then_schedule(
        self,
        topic: &Topic,
        record: impl Into<WithHeaders>,
        when: impl Into<DeliveryTime>,
    ) -> OutboxTxn {
        OutboxTxn::from(self).then_schedule(topic, record, when)
    }

    /// Acknowledges a delivery if all conditions hold. The whole transaction is skipped if the
    /// record [was processed](Committed::was_processed) before, by any consumer.
    ///
    /// Once it is acknowledged, the delivery can simply be dropped. Otherwise it is still valid,
    /// for another transaction or to be settled.
    pub fn then_ack(self, delivery: &Delivery) -> OutboxTxn {
        OutboxTxn::from(self).then_ack(delivery)
    }

    /// Like [`then_append`](Self::then_append), if any condition fails.
    pub fn otherwise_append(self, topic: &Topic, record: impl Into<WithHeaders>) -> OutboxTxn {
        OutboxTxn::from(self).otherwise_append(topic, record)
    }

    /// Like [`then_ack`](Self::then_ack), if any condition fails.
    pub fn otherwise_ack(self, delivery: &Delivery) -> OutboxTxn {
        OutboxTxn::from(self).otherwise_ack(delivery)
    }
}

impl From<Txn> for OutboxTxn {
    fn from(txn: Txn) -> Self {
        Self { txn, branches: Default::default() }
    }
}

#[internals]
impl OutboxTxn {
    /// See [`Txn::when`].
    pub fn when(self, condition: Condition) -> Self {
        Self { txn: self.txn.when(condition), ..self }
    }

    /// See [`Txn::fenced_by`].
    pub fn fenced_by(self, fence: &Fence) -> Self {
        Self { txn: self.txn.fenced_by(fence), ..self }
    }

    /// See [`Txn::then`].
    pub fn then(self, operation: Operation) -> Self {
        Self { txn: self.txn.then(operation), ..self }
    }

    /// See [`Txn::then_expire`].
    pub fn then_expire(self, key: impl Into<Bytes>, ttl: Option<Duration>) -> Self {
        Self { txn: self.txn.then_expire(key, ttl), ..self }
    }

    /// See [`Txn::then_append`].
    pub fn then_append(mut self, topic: &Topic, record: impl Into<WithHeaders>) -> Self {
        self.branches[0].append(topic, record.into());
        self
    }

    /// See [`Txn::then_schedule`].
    pub fn then_schedule(
        mut self,
        topic: &Topic,
        record: impl Into<WithHeaders>,
        when: impl Into<DeliveryTime>,
    ) -> Self {
        self.branches[0].scheduled.push((topic.clone(), record.into(), when.into().0));
        self
    }

    /// Like [`then_schedule`](Self::then_schedule), if any condition fails.
    pub fn otherwise_schedule(
        mut self,
        topic: &Topic,
        record: impl Into<WithHeaders>,
        when: impl Into<DeliveryTime>,
    ) -> Self {
        self.branches[1].scheduled.push((topic.clone(), record.into(), when.into().0));
        self
    }

    /// See [`Txn::then_ack`].
    pub fn then_ack(self, delivery: &Delivery) -> Self {
        self.then_claim(delivery.claim())
    }

    /// Like [`then_ack`](Self::then_ack), for a delivery that the caller does not own.
    #[internal]
    pub(crate) fn then_claim(mut self, claim: Claim) -> Self {
        self.branches[0].claims.push(claim);
        self
    }

    /// See [`Txn::otherwise`].
    pub fn otherwise(self, operation: Operation) -> Self {
        Self { txn: self.txn.otherwise(operation), ..self }
    }

    /// See [`Txn::otherwise_expire`].
    pub fn otherwise_expire(self, key: impl Into<Bytes>, ttl: Option<Duration>) -> Self {
        Self { txn: self.txn.otherwise_expire(key, ttl), ..self }
    }

    /// See [`Txn::otherwise_append`].
    pub fn otherwise_append(mut self, topic: &Topic, record: impl Into<WithHeaders>) -> Self {
        self.branches[1].append(topic, record.into());
        self
    }

    /// See [`Txn::otherwise_ack`].
    pub fn otherwise_ack(self, delivery: &Delivery) -> Self {
        self.otherwise_claim(delivery.claim())
    }

    /// Like [`then_claim`](Self::then_claim), if any condition fails.
    #[internal]
    pub(crate) fn otherwise_claim(mut self, claim: Claim) -> Self {
        self.branches[1].claims.push(claim);
        self
    }

    /// Exchanges the two branches, so that what fills `then` can also fill `otherwise`.
    #[internal]
    pub(crate) fn swapped(mut self) -> Self {
        self.branches.swap(0, 1);
        std::mem::swap(&mut self.txn.edit.then, &mut self.txn.edit.otherwise);
        self
    }

    async fn run(self) -> Result<Committed, Error> {
        let Self { txn: Txn { kv, edit }, branches: [then, otherwise] } = self;
        let mut kv = issued_number(&edit).map_or_else(|| kv.clone(), |number| kv.of_number(number));
        let delayed = [then.delayed().await?, otherwise.delayed().await?];
        let source = kv.client.node().unique_id();
        let outputs = Default::default();
        let base = TransactOutbox { source, checked: 0, edit, outputs };
        let mut command = TransactJobs { revocations: Vec::new(), delayed, base };
        let mut may_be_cached = true;
        loop {
            let positions = prepare(&mut command, [&then, &otherwise], may_be_cached).await?;
            let transacted = if positions.is_empty() {
                submit(&kv, &command).await?
            } else {
                Transacted::Processed { revision: kv.state().await?.revision, positions }
            };
            match transacted {
                Transacted::Unchecked { revision } => {
                    command.base.checked = revision;
                    may_be_cached = false;
                    // An idempotency key would return the same response again.
                    kv.client = kv.client.without_key();
                }
                Transacted::Committed { source, settled } => {
                    let branch = if settled.unmet.is_none() { then } else { otherwise };
                    branch.claims.iter().for_each(Claim::mark_processed);
                    let appended = branch.appends.into_iter();
                    return Ok(Committed {
                        revision: settled.revision,
                        was_processed: false,
                        processed: Vec::new(),
                        unmet: settled.unmet,
                        results: settled.results,
                        source,
                        appended: appended.map(|(topic, all)| (topic, all.len() as u64)).collect(),
                    });
                }
                Transacted::Processed { revision, positions } => {
                    let claims = (0..).zip(then.claims.iter().chain(&otherwise.claims));
                    let processed = claims.filter(|(position, _)| positions.contains(position));
                    processed.for_each(|(_, claim)| claim.mark_processed());
                    return Ok(Committed {
                        revision,
                        was_processed: true,
                        processed: positions,
                        unmet: None,
                        results: Vec::new(),
                        source: 0,
                        appended: Vec::new(),
                    });
                }
            }
        }
    }
}

/// Fills in the outputs and the revocations. Returns the positions of the deliveries that are known
/// to count as processed.
#[erased]
async fn prepare(
    command: &mut TransactJobs,
    branches: [&Branch; 2],
    may_be_cached: bool,
) -> Result<Vec<u32>, Error> {
    let mut processed = Vec::new();
    let mut first = 0;
    let mut revocations = BTreeMap::new();
    for (branch, output) in branches.into_iter().zip(&mut command.base.outputs) {
        *output = branch.output(may_be_cached).await?;
        processed.extend(branch.repeated(output, first));
        for (position, (claim, job)) in (first..).zip(branch.claims.iter().zip(&output.jobs)) {
            let JobCheck { is_finished, revocations: count } = claim.check(may_be_cached).await?;
            processed.extend(u32::try_from(position).ok().filter(|_| is_finished));
            let Some(count) = count else { continue };
            // A later job must fence all earlier ones, and an earlier one must be fenced.
            if *revocations.entry(job.group.clone()).or_insert(count) != count && may_be_cached {
                return prepare(command, branches, false).await;
            }
        }
        first += branch.claims.len();
    }
    command.revocations = revocations.into_iter().collect();
    processed.sort_unstable();
    processed.dedup();
    Ok(processed)
}

/// Uses the shorter command if that is enough.
async fn submit(kv: &Kv, command: &TransactJobs) -> Result<Transacted, Error> {
    let is_plain = command.delayed.iter().all(Vec::is_empty) && command.revocations.is_empty();
    Ok(if is_plain {
        kv.command(&command.base).await?.found
    } else {
        kv.command(command).await?.found
    })
}

impl IntoFuture for OutboxTxn {
    type Output = Result<Committed, Error>;
    type IntoFuture = Task<Committed>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}

impl Branch {
    fn append(&mut self, topic: &Topic, record: WithHeaders) {
        match self.appends.iter_mut().find(|(known, _)| known.name() == topic.name()) {
            Some((_, records)) => records.push(record),
            None => self.appends.push((topic.clone(), vec![record])),
        }
    }

    /// The positions of the deliveries whose record is here again, in a later delivery. The caller
    /// has probably added the effects of both. Positions start at `first`.
    fn repeated(&self, output: &Output, first: usize) -> impl Iterator<Item = u32> + use<> {
        let jobs = output.jobs.iter().map(|job| (&job.group, job.epoch, job.offset));
        let deliveries = jobs.zip(self.claims.iter().map(|claim| claim.delivery));
        let mut latest = BTreeMap::new();
        for (job, delivery) in deliveries.clone() {
            latest.entry(job).and_modify(|it| *it = delivery.max(*it)).or_insert(delivery);
        }
        let earlier = (first..).zip(deliveries).filter(|(_, (job, it))| *it < latest[job]);
        Vec::from_iter(earlier.filter_map(|(position, _)| u32::try_from(position).ok())).into_iter()
    }

    /// Encodes the records and identifies the deliveries, checking both with the log.
    async fn output(&self, may_be_cached: bool) -> Result<Output, Error> {
        let mut output = Output::default();
        for (topic, records) in &self.appends {
            output.parcels.push(checked_parcel(topic, records).await?);
        }
        for claim in &self.claims {
            output.jobs.push(claim.job(may_be_cached).await?);
        }
        Ok(output)
    }

    async fn delayed(&self) -> Result<Vec<DelayedParcel>, Error> {
        let mut delayed = Vec::new();
        for (topic, record, due) in &self.scheduled {
            let delay = match *due {
                Due::After(delay) => delay,
                Due::At(time) => time.saturating_sub(topic.unix_ms()),
            };
            if Duration::from_millis(delay) > log::SCHEDULE_DELAY_MAX {
                return Err(log::Error::from(log::Refusal::ScheduleTooFar).into());
            }
            let parcel = checked_parcel(topic, std::slice::from_ref(record)).await?;
            delayed.push(DelayedParcel { due: *due, parcel });
        }
        Ok(delayed)
    }
}

async fn checked_parcel(topic: &Topic, records: &[WithHeaders]) -> Result<Parcel, Error> {
    if !is_name(topic.name().as_bytes()) {
        return Err(InvalidCommand::Name.into());
    }
    let mut records = records.to_vec();
    topic.add_trace(&mut records);
    let parcel = Parcel::new(topic.name_bytes(), topic.must_exist(), &records);
    let parcel = parcel.map_err(log::Error::from)?;
    topic.check_parcel(&parcel).await?;
    Ok(parcel)
}

impl Committed {
    /// Waits until the records are in their topics, for up to the timeout of each topic's handle.
    /// Returns each topic's name with the offsets of its records, in the order of the first appends.
    ///
    /// # Errors
    ///
    /// The transaction stays committed.
    ///
    /// - [`Error::NotRelayed`]: the records of a topic still wait in the outbox, or the log did not
    ///   answer. Call this again, or see [`Kv::outbox`](crate::kv::Kv::outbox) for the reason.
    /// - [`Error::OffsetsUnknown`]: the records were discarded, or 65,536 later transactions have
    ///   reached their Raft group.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    pub async fn offsets(&self) -> Result<Vec<(String, Range<u64>)>, Error> {
        let mut offsets = Vec::with_capacity(self.appended.len());
        for (handle, count) in &self.appended {
            let topic = handle.name().to_owned();
            match handle.relayed_offset(self.source, self.revision).await {
                Ok(RelayedOffset::At(first)) => offsets.push((topic, first..first + count)),
                Ok(RelayedOffset::Unknown) => return Err(Error::OffsetsUnknown { topic }),
                Ok(RelayedOffset::Pending) | Err(_) => {
                    return Err(Error::NotRelayed { topic });
                }
            }
        }
        Ok(offsets)
    }
}
