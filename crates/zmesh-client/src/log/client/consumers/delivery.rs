//! Shell: Records delivered to a consumer, and their settlement. A consumer settles a delivery by
//! reporting a verdict, such as an acknowledgement or a failure.
//!
//! One task sends all of a consumer's acknowledgements, and batches them when they arrive faster
//! than they can be replicated.
//!
//! Invariant: every delivery is settled exactly once, either explicitly or on drop.

use std::fmt::Display;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::sync::{mpsc, oneshot};
use zmesh_base::{Effect, Time, internals};
use zmesh_commands::log::Record;
use zmesh_commands::log::consumers::{BATCH_MAX, Outcome, Settlement, TIMEOUT_MAX, Verdict};
use zmesh_mesh::lifecycle::pending_count::Counted;
use zmesh_protocol::headers::Headers;

use super::FailureText;
use super::claim::{Claim, Claimed};
use super::error::{GroupError, node_stopped};
use super::group::{DeliveryReport, Group};
use crate::log::Stored;
use crate::log::bookmark::TopicOrigin;

/// With their tracebacks, these take about a megabyte.
const FAILURES_PER_COMMAND: usize = 128;

/// A record delivered to this consumer for processing.
///
/// Dropping it counts as a failure, like [`retry`](Self::retry).
#[derive(Debug)]
pub struct Delivery {
    /// The record.
    pub record: Record,
    /// The offset of the record.
    pub offset: u64,
    /// The producer's timestamp, in milliseconds since the Unix epoch.
    pub timestamp: u64,
    /// The delivery attempt, starting at 1.
    pub tries: u32,
    headers: Headers,
    ticket: DeliveryTicket,
    /// When a worker has started its handler.
    pub(crate) started: Option<Time>,
    pub(super) group: Arc<Group>,
    pub(super) origin: TopicOrigin,
}

/// The right to settle a delivery.
#[derive(Debug)]
pub(crate) struct DeliveryTicket {
    settlement: Settlement,
    /// `None` once the delivery is settled.
    settler: Option<Settler>,
    /// What is sent if the ticket is dropped.
    on_drop: DeliveryReport,
    /// The id of the receiving consumer. A consumer gets a new id when it rejoins.
    member: u64,
    /// The record is guaranteed to be assigned to the consumer until this time.
    expires: Time,
    /// Makes a drain wait, once the application has received the record.
    counted: Option<Counted>,
    /// Set by a store transaction that has acknowledged the record.
    is_processed: OnceLock<Arc<AtomicBool>>,
    /// See [`JobCheck::revocations`](zmesh_commands::log::consumers::table::JobCheck::revocations).
    revocations: Option<u64>,
    /// Why it has failed, once it has.
    error: FailureText,
}

/// The sending end of the settlement queue. The queue needs no limit, because the number of
/// deliveries is bounded and each has at most one settlement queued.
pub(crate) type Settler = mpsc::UnboundedSender<SettleRequest>;

/// A queued verdict for one delivery.
#[derive(Debug)]
pub(crate) struct SettleRequest {
    settlement: Settlement,
    member: u64,
    report: DeliveryReport,
    reply: Option<oneshot::Sender<Result<(), GroupError>>>,
    _counted: Option<Counted>,
    error: FailureText,
}

/// The future result of a verdict that has been queued.
#[derive(Debug)]
pub enum Confirmation {
    /// The verdict needs no response, or could not be queued.
    Known(Option<GroupError>),
    /// The result has yet to arrive.
    Pending(oneshot::Receiver<Result<(), GroupError>>),
}

impl Future for Confirmation {
    type Output = Result<(), GroupError>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        match self.get_mut() {
            Self::Known(error) => Poll::Ready(error.take().map_or(Ok(()), Err)),
            Self::Pending(answer) => Pin::new(answer)
                .poll(cx)
                .map(|answer| answer.map_err(|_| node_stopped(Effect::Unknown))?),
        }
    }
}

#[internals]
impl Delivery {
    pub(super) fn new(
        stored: Stored,
        headers: Headers,
        tries: u32,
        ticket: DeliveryTicket,
        group: Arc<Group>,
        origin: TopicOrigin,
    ) -> Self {
        let Stored { offset, timestamp, record } = stored;
        Self { record, offset, timestamp, tries, headers, ticket, started: None, group, origin }
    }

    /// The headers of the record.
    pub fn headers(&self) -> &Headers {
        &self.headers
    }

    /// Acknowledges the record. Returns once this is durable on a quorum; the record is then never
    /// redelivered.
    ///
    /// # Errors
    ///
    /// [`GroupError`]; [`GroupError::Stale`] if this consumer was too slow and the record was
    /// reassigned. With [`Effect::Unknown`] the acknowledgement may
    /// or may not have been applied; if not, the record is redelivered after the ack timeout.
    ///
    /// # Cancel safety
    ///
    /// Once the future has been polled, dropping it does not cancel the acknowledgement.
    pub async fn ack(self) -> Result<(), GroupError> {
        self.start_ack().await
    }

    /// Queues the acknowledgement.
    pub(super) fn start_ack(self) -> Confirmation {
        self.ticket.settle(DeliveryReport::Verdict(Verdict::Ack))
    }

    /// Reports a failure and requests redelivery after the delay `after`, which may be zero. If the
    /// record has used up the attempts that the consumer group allows, it becomes a dead letter.
    ///
    /// # Errors
    ///
    /// As [`ack`](Self::ack). A delay of more than one day is rejected, except that
    /// [`Duration::MAX`] stands for one day.
    ///
    /// # Cancel safety
    ///
    /// As [`ack`](Self::ack).
    pub async fn nack(self, after: Duration) -> Result<(), GroupError> {
        let after = if after == Duration::MAX { TIMEOUT_MAX } else { after };
        self.ticket.settle(DeliveryReport::Verdict(Verdict::Again { after })).await
    }

    /// Reports a failure and requests redelivery after the consumer group's
    /// [backoff](zmesh_commands::log::consumers::Backoff). If the record has used up its attempts, it becomes a
    /// dead letter.
    ///
    /// # Errors
    ///
    /// As [`ack`](Self::ack).
    ///
    /// # Cancel safety
    ///
    /// As [`ack`](Self::ack).
    pub async fn retry(self) -> Result<(), GroupError> {
        self.ticket.settle(DeliveryReport::Retry).await
    }

    /// Reports a permanent failure: the record becomes a dead letter without further attempts.
    ///
    /// # Errors
    ///
    /// As [`ack`](Self::ack).
    ///
    /// # Cancel safety
    ///
    /// As [`ack`](Self::ack).
    pub async fn bury(self) -> Result<(), GroupError> {
        self.ticket.settle(DeliveryReport::Verdict(Verdict::Bury)).await
    }

    /// Like [`retry`](Self::retry). The job's status shows `error`, and so does a dead letter.
    ///
    /// # Errors
    ///
    /// As [`retry`](Self::retry).
    ///
    /// # Cancel safety
    ///
    /// As [`retry`](Self::retry).
    pub async fn fail(self, error: impl Display) -> Result<(), GroupError> {
        self.start_failure(&error, "", false).await
    }

    /// Like [`bury`](Self::bury), and the dead letter keeps `error`.
    ///
    /// # Errors
    ///
    /// As [`bury`](Self::bury).
    ///
    /// # Cancel safety
    ///
    /// As [`bury`](Self::bury).
    pub async fn bury_with(self, error: impl Display) -> Result<(), GroupError> {
        self.start_failure(&error, "", true).await
    }

    #[internal]
    pub(crate) fn start_failure(
        mut self,
        error: &impl Display,
        traceback: &str,
        buries: bool,
    ) -> Confirmation {
        self.ticket.error = FailureText::new(&error.to_string(), traceback);
        self.ticket.settle(DeliveryReport::Failed { buries })
    }

    /// Has the record redelivered after a delay of up to [`TIMEOUT_MAX`], without using up an
    /// attempt.
    ///
    /// # Errors
    ///
    /// As [`nack`](Self::nack).
    ///
    /// # Cancel safety
    ///
    /// As [`nack`](Self::nack).
    pub async fn postpone(self, after: Duration) -> Result<(), GroupError> {
        self.ticket.settle(DeliveryReport::Postponed(after)).await
    }

    /// The consumer group that has delivered it.
    pub fn group(&self) -> &Group {
        &self.group
    }

    /// Restarts the ack timeout, for processing that takes longer.
    ///
    /// # Errors
    ///
    /// As [`ack`](Self::ack).
    ///
    /// # Cancel safety
    ///
    /// As [`ack`](Self::ack).
    pub async fn extend(&self) -> Result<(), GroupError> {
        self.ticket.extend().await
    }

    /// Whether a [transaction](crate::kv::Txn::then_ack) with this delivery has acknowledged it, or
    /// has found that its record [was processed](crate::kv::Committed::was_processed) before. It
    /// then needs no settling. This asks no other node.
    pub fn is_processed(&self) -> bool {
        self.ticket.is_processed()
    }

    /// The delivery, for a store transaction that acknowledges it.
    #[internal]
    pub(crate) fn claim(&self) -> Claim {
        let is_processed = Arc::clone(self.ticket.is_processed.get_or_init(Arc::default));
        let record = Claimed::Delivered {
            offset: self.offset,
            revocations: self.ticket.revocations,
            is_processed,
        };
        Claim {
            group: Arc::clone(&self.group),
            member: self.ticket.member,
            delivery: self.settlement().delivery,
            record,
        }
    }

    /// Returns the record to the consumer group without counting an attempt, for a binding that
    /// has not passed it to its application.
    #[internal]
    pub(crate) fn release(mut self) {
        self.ticket.on_drop = DeliveryReport::Verdict(Verdict::Release);
    }

    /// The id of the receiving consumer.
    pub(crate) fn member(&self) -> u64 {
        self.ticket.member
    }

    /// Identifies the delivery to its consumer group.
    pub(crate) fn settlement(&self) -> Settlement {
        self.ticket.settlement
    }

    /// The time until which the record is guaranteed to be assigned to the consumer, unless
    /// [extended](Self::extend).
    pub(crate) fn expires(&self) -> Time {
        self.ticket.expires
    }

    /// Marks the delivery as received by the application, so that dropping it counts as a failure.
    pub(crate) fn seen(mut self, counted: Counted) -> Self {
        self.ticket.counted = Some(counted);
        self.ticket.on_drop = DeliveryReport::Retry;
        self
    }
}

impl DeliveryTicket {
    /// Creates a ticket for a record that the application has not yet received. Dropping it does
    /// not count as an attempt.
    pub(crate) fn new(
        settlement: Settlement,
        member: u64,
        expires: Time,
        settler: Settler,
    ) -> Self {
        Self {
            settlement,
            settler: Some(settler),
            on_drop: DeliveryReport::Verdict(Verdict::Release),
            member,
            expires,
            counted: None,
            is_processed: OnceLock::new(),
            revocations: None,
            error: FailureText::default(),
        }
    }

    pub(super) fn with_revocations(mut self, revocations: Option<u64>) -> Self {
        self.revocations = revocations;
        self
    }

    /// Acknowledges a record that the topic no longer contains.
    pub(crate) fn gone(mut self) {
        self.on_drop = DeliveryReport::Verdict(Verdict::Ack);
    }

    /// Whether a store transaction has acknowledged the record. No other verdict applies then.
    fn is_processed(&self) -> bool {
        self.is_processed.get().is_some_and(|it| it.load(Ordering::Relaxed))
    }

    /// Queues the final report.
    fn settle(mut self, report: DeliveryReport) -> Confirmation {
        if self.is_processed() {
            return Confirmation::Known(None);
        }
        let settler = self.settler.take();
        let counted = self.counted.take();
        self.submit(settler.as_ref(), report, counted)
    }

    fn extend(&self) -> Confirmation {
        if self.is_processed() {
            return Confirmation::Known(None);
        }
        self.submit(self.settler.as_ref(), DeliveryReport::Verdict(Verdict::Extend), None)
    }

    fn submit(
        &self,
        settler: Option<&Settler>,
        report: DeliveryReport,
        _counted: Option<Counted>,
    ) -> Confirmation {
        let Some(settler) = settler else { return Confirmation::Known(Some(GroupError::Left)) };
        let (reply, answer) = oneshot::channel();
        let settlement = self.settlement;
        let member = self.member;
        let request = SettleRequest {
            settlement,
            member,
            report,
            reply: Some(reply),
            _counted,
            error: self.error.clone(),
        };
        match settler.send(request) {
            Ok(()) => Confirmation::Pending(answer),
            // Only a stop of the node ends the queue while a delivery exists.
            Err(_) => Confirmation::Known(Some(node_stopped(Effect::None))),
        }
    }
}

impl Drop for DeliveryTicket {
    fn drop(&mut self) {
        if let Some(settler) = self.settler.take() {
            let report = if self.is_processed() {
                DeliveryReport::Verdict(Verdict::Ack)
            } else {
                self.on_drop
            };
            let settlement = self.settlement;
            let member = self.member;
            // If the queue is closed, the record is freed when the consumer leaves or times out.
            let _counted = self.counted.take();
            let _ignored = settler.send(SettleRequest {
                settlement,
                member,
                report,
                reply: None,
                _counted,
                error: FailureText::default(),
            });
        }
    }
}

/// Sends settlements to the consumer group until the consumer and all its deliveries are gone.
pub(crate) async fn send_settlements(
    group: Group,
    mut requests: mpsc::UnboundedReceiver<SettleRequest>,
) {
    let mut waiting = Vec::new();
    while requests.recv_many(&mut waiting, BATCH_MAX).await > 0 {
        // Keep the settlements of a delivery in order, so that the last one wins.
        while let Some(first) = waiting.first() {
            let report = first.report;
            let member = first.member;
            let same = |other: &SettleRequest| other.report == report && other.member == member;
            let end = waiting.iter().position(|other| !same(other)).unwrap_or(waiting.len());
            let is_failure = matches!(report, DeliveryReport::Failed { .. });
            let end = if is_failure { end.min(FAILURES_PER_COMMAND) } else { end };
            let batch: Vec<_> = waiting.drain(..end).collect();
            settle(&group, member, report, batch).await;
        }
    }
}

async fn settle(group: &Group, member: u64, report: DeliveryReport, batch: Vec<SettleRequest>) {
    let deliveries: Vec<_> = batch.iter().map(|request| request.settlement).collect();
    let errors = batch.iter().map(|request| request.error.clone()).collect();
    let outcomes = group.report(member, report, deliveries, errors).await;
    for (number, request) in batch.into_iter().enumerate() {
        let SettleRequest { settlement: Settlement { offset, .. }, reply: Some(reply), .. } =
            request
        else {
            continue;
        };
        let outcome = match &outcomes {
            Ok(outcomes) if outcomes.get(number) == Some(&Outcome::Done) => Ok(()),
            Ok(_) => Err(GroupError::Stale { offset }),
            Err(error) => Err(error.clone()),
        };
        // The caller may have stopped waiting.
        let _ignored = reply.send(outcome);
    }
}
