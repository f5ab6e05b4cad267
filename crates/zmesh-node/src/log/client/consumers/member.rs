//! Shell: A consumer, which fetches records, sends heartbeats and leaves its consumer group
//! gracefully.
//!
//! Fetching runs in a background task, so that cancelling a call loses no record. A second task
//! sends the heartbeats. Both stop with the consumer.
//!
//! Invariant: every fetched record is either returned to the caller or released to the consumer
//! group.

use std::collections::VecDeque;
use std::future::poll_fn;
#[cfg(feature = "stream")]
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::sync::{Notify, mpsc, oneshot};
use tokio::task::{AbortHandle, JoinHandle};

use super::delivery::{Delivery, Settler, Ticket, send_settlements};
use super::error::GroupError;
use super::group::{Group, invalid};
use crate::id::NodeId;
use crate::log::consumers::GroupCommand;
use crate::log::consumers::Refusal;
use crate::log::consumers::{BATCH_MAX, GroupOptions};
use crate::log::consumers::{Delivered, GroupResponse, Settlement};
use crate::log::{self, Error, ReadLimits};
use crate::time::Clock;

/// Initial backoff after an empty or failed fetch. It doubles up to [`PAUSE_MAX`].
const PAUSE_MIN: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_millis(500);
/// Heartbeats per session timeout.
const HEARTBEATS_PER_TIMEOUT: u32 = 4;
/// The largest offset gap that one read spans. A larger gap starts a separate request.
const GAP_MAX: u64 = 16;

/// Options for joining a consumer group, created by [`Group::member`].
#[derive(Clone, Debug)]
#[must_use = "the consumer does not join until `join` is called"]
pub struct MemberBuilder {
    group: Group,
    name: String,
    prefetch: u32,
}

/// A consumer in a consumer group. It sends heartbeats until it is dropped.
///
/// Dropping it leaves the consumer group in the background, like [`leave`](Self::leave).
///
/// # Examples
///
/// ```no_run
/// # async fn example(group: zmesh::log::groups::Group) -> Result<(), zmesh::log::groups::GroupError> {
/// let mut member = group.member("w1").join().await?;
/// for _ in 0..10 {
///     let delivery = member.next().await?;
///     println!("{:?}, try {}", delivery.record.value, delivery.tries);
///     delivery.ack().await?;
/// }
/// member.leave().await?;
/// # Ok(()) }
/// ```
#[derive(Debug)]
pub struct Member {
    records: mpsc::Receiver<Result<Delivery, GroupError>>,
    demand: Arc<Demand>,
    /// Dropping this sender makes the fetch task leave the consumer group.
    stop: oneshot::Sender<()>,
    left: JoinHandle<Result<(), GroupError>>,
    /// Set while the stream waits for a record.
    waits: Option<DemandGuard>,
    /// The stream has yielded a terminal error.
    #[cfg(feature = "stream")]
    has_ended: bool,
}

/// State shared between the handle and its tasks: the demand for records and the current consumer
/// id.
#[derive(Debug)]
struct Demand {
    /// The number of records that the application is waiting for.
    records: AtomicU32,
    changed: Notify,
    /// Notified when the consumer group no longer knows this consumer.
    lost: Notify,
    /// The consumer id, which changes on every rejoin.
    member: AtomicU64,
    clock: Clock,
}

impl Group {
    /// Prepares to join under `name`, which consists of letters, digits, `.`, `_` and `-`. Joining
    /// creates a missing consumer group with default options, and replaces any consumer of the same
    /// name.
    pub fn member(&self, name: impl Into<String>) -> MemberBuilder {
        MemberBuilder::new(self.clone(), name.into())
    }
}

impl MemberBuilder {
    pub(crate) fn new(group: Group, name: String) -> Self {
        Self { group, name, prefetch: 0 }
    }

    /// Sets the number of records to prefetch [default: 0; at most 1,024]. Prefetching improves
    /// throughput for small records. However, prefetched records are reserved for this consumer
    /// while others may be idle, and their [ack timeout](GroupOptions::ack_timeout) is already
    /// running; they are released when it expires.
    pub fn prefetch(mut self, records: u32) -> Self {
        self.prefetch = records.min(u32::try_from(BATCH_MAX).unwrap_or(u32::MAX));
        self
    }

    /// Joins the consumer group. Requires a tokio runtime for the consumer's background tasks.
    ///
    /// # Errors
    ///
    /// [`GroupError`]; with [`Effect::Unknown`](crate::error::Effect::Unknown) an orphaned consumer
    /// may remain in the consumer group until its session times out.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future does not cancel the join: an orphaned consumer may remain in the
    /// consumer group until its session times out.
    pub async fn join(self) -> Result<Member, GroupError> {
        let Self { group, name, prefetch } = self;
        // Consumer ids are valid in one cluster only; another cluster requires a new join.
        let group = group.pinned().await?;
        let (member, options) = join(&group, &name).await?;
        let demand = Demand {
            records: AtomicU32::new(0),
            changed: Notify::new(),
            lost: Notify::new(),
            member: AtomicU64::new(member),
            clock: group.topic().clock(),
        };
        let demand = Arc::new(demand);
        let (settler, requests) = mpsc::unbounded_channel();
        let (out, records) = mpsc::channel(BATCH_MAX);
        let (stop, stopped) = oneshot::channel();
        let alive = tokio::spawn(keep_alive(group.clone(), Arc::clone(&demand), options));
        let task = Task {
            settled: tokio::spawn(send_settlements(group.clone(), requests)),
            alive: alive.abort_handle(),
            demand: Arc::clone(&demand),
            group,
            name,
            options,
            prefetch,
            settler,
            out,
        };
        Ok(Member {
            records,
            demand,
            stop,
            left: tokio::spawn(task.run(stopped)),
            waits: None,
            #[cfg(feature = "stream")]
            has_ended: false,
        })
    }
}

impl Member {
    /// Waits for the next record.
    ///
    /// # Errors
    ///
    /// [`GroupError`]. After a [retryable](GroupError::is_retryable) error, call this again. After
    /// any other error the consumer has left and must join again to continue. Examples are
    /// [`Refusal::NoGroup`] (the consumer group was deleted), [`GroupError::TopicRemade`] (the
    /// topic was deleted and recreated) and
    /// [`OtherCluster`](crate::replica::ClientError::OtherCluster) (the cluster was replaced).
    ///
    /// # Cancel safety
    ///
    /// Dropping the future loses nothing: the next call returns the record.
    pub async fn next(&mut self) -> Result<Delivery, GroupError> {
        self.waits = None;
        let Self { records, demand, .. } = self;
        let _waits = demand.want(1);
        poll_fn(|cx| poll_receive(records, demand, cx)).await
    }

    /// Waits for at least one record, then returns as many as are available, up to `max` (at most
    /// 1,024).
    ///
    /// # Errors
    ///
    /// As [`next`](Self::next).
    ///
    /// # Cancel safety
    ///
    /// As [`next`](Self::next).
    pub async fn fetch(&mut self, max: usize) -> Result<Vec<Delivery>, GroupError> {
        self.waits = None;
        let Self { records, demand, .. } = self;
        let max = max.clamp(1, BATCH_MAX);
        let _waits = demand.want(u32::try_from(max).unwrap_or(1));
        let mut fetched = vec![poll_fn(|cx| poll_receive(records, demand, cx)).await?];
        while fetched.len() < max {
            match records.try_recv() {
                Ok(Ok(delivery)) if demand.is_current(&delivery) => fetched.push(delivery.seen()),
                Ok(Ok(_stale)) => {}
                Ok(Err(_)) | Err(_) => break,
            }
        }
        Ok(fetched)
    }

    /// Leaves the consumer group gracefully. Stops fetching and releases the records that the
    /// application has not received, without counting an attempt. Then waits up to the [ack
    /// timeout](GroupOptions::ack_timeout) for the remaining deliveries to be settled or dropped.
    ///
    /// # Errors
    ///
    /// [`GroupError`]: the consumer group was not notified, and removes the consumer after the session timeout.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future does not stop the consumer from leaving.
    pub async fn leave(self) -> Result<(), GroupError> {
        let Self { records, stop, left, .. } = self;
        drop((records, stop));
        left.await.unwrap_or(Err(GroupError::Left))
    }
}

impl Demand {
    /// Requests `records` records until the returned guard is dropped.
    fn want(self: &Arc<Self>, records: u32) -> DemandGuard {
        self.records.store(records, Ordering::Relaxed);
        self.changed.notify_one();
        DemandGuard(Arc::clone(self))
    }

    /// Whether a delivery belongs to the current consumer id and has not expired. Otherwise another
    /// consumer may already hold the record or have processed it.
    fn is_current(&self, delivery: &Delivery) -> bool {
        delivery.member() == self.member() && self.clock.now() < delivery.expires()
    }

    fn member(&self) -> u64 {
        self.member.load(Ordering::Relaxed)
    }
}

/// Held while a caller waits for records.
#[derive(Debug)]
struct DemandGuard(Arc<Demand>);

impl Drop for DemandGuard {
    fn drop(&mut self) {
        self.0.records.store(0, Ordering::Relaxed);
    }
}

/// Polls for the next valid delivery. Deliveries that expired in the buffer are released.
fn poll_receive(
    records: &mut mpsc::Receiver<Result<Delivery, GroupError>>,
    demand: &Demand,
    cx: &mut Context<'_>,
) -> Poll<Result<Delivery, GroupError>> {
    loop {
        let delivery = ready!(records.poll_recv(cx)).unwrap_or(Err(GroupError::Left))?;
        // A buffer slot is free.
        demand.changed.notify_one();
        if demand.is_current(&delivery) {
            return Poll::Ready(Ok(delivery.seen()));
        }
    }
}

#[cfg(feature = "stream")]
impl futures_core::Stream for Member {
    type Item = Result<Delivery, GroupError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.has_ended {
            return Poll::Ready(None);
        }
        let Self { records, demand, waits, .. } = &mut *self;
        waits.get_or_insert_with(|| demand.want(1));
        let next = ready!(poll_receive(records, demand, cx));
        self.waits = None;
        self.has_ended = next.as_ref().is_err_and(|error| !error.is_retryable());
        Poll::Ready(Some(next))
    }
}

pub(super) async fn join(group: &Group, name: &str) -> Result<(u64, GroupOptions), GroupError> {
    let command = GroupCommand::Join { group: group.name().to_owned(), name: name.to_owned() };
    match group.command(&command).await? {
        (_, GroupResponse::Joined { member, options }) => Ok((member, options)),
        (node, _) => Err(invalid(node)),
    }
}

/// Sends heartbeats, and notifies the fetch task if the consumer group no longer knows the
/// consumer. Continues after a failed heartbeat.
async fn keep_alive(group: Group, demand: Arc<Demand>, options: GroupOptions) {
    loop {
        tokio::time::sleep(options.session_timeout / HEARTBEATS_PER_TIMEOUT).await;
        let (group_name, member) = (group.name().to_owned(), demand.member());
        let alive = GroupCommand::KeepAlive { group: group_name, member };
        if let Err(error) = group.done(&alive).await {
            tracing::debug!(group = group.name(), member, %error, "heartbeat failed");
            if is_unknown(&error) {
                demand.lost.notify_one();
            }
        }
    }
}

/// The task that fetches records until it is stopped, and then leaves the consumer group.
struct Task {
    group: Group,
    name: String,
    options: GroupOptions,
    prefetch: u32,
    demand: Arc<Demand>,
    settler: Settler,
    settled: JoinHandle<()>,
    alive: AbortHandle,
    out: mpsc::Sender<Result<Delivery, GroupError>>,
}

impl Task {
    async fn run(self, mut stop: oneshot::Receiver<()>) -> Result<(), GroupError> {
        let (mut pause, mut is_likely) = (PAUSE_MIN, false);
        let ended = loop {
            // A stop request interrupts only the wait, never a fetch, so fetched records are not
            // lost.
            let waited = tokio::select! {
                biased;
                _ = &mut stop => break Ok(()),
                waited = self.wait(is_likely) => waited,
            };
            let fetched = match (waited, self.unmet_demand()) {
                (Ok(true), 1..) => self.fetch().await,
                // The long poll timed out, or the application no longer wants records.
                (Ok(_), _) => continue,
                (Err(error), _) => Err(error),
            };
            match self.handle_fetch_result(fetched).await {
                Ok(has_some) => is_likely = has_some,
                Err(error) => break Err(error),
            }
            if is_likely {
                pause = PAUSE_MIN;
                continue;
            }
            tokio::select! {
                biased;
                _ = &mut stop => break Ok(()),
                () = tokio::time::sleep(pause.mul_f64(0.5 + fastrand::f64() / 2.0)) => {}
            }
            pause = (pause * 2).min(PAUSE_MAX);
        };
        self.leave(ended).await
    }

    /// Waits until the application wants records and the consumer group has some available.
    /// `is_likely` is set after a non-empty fetch and skips the availability check. Returns false
    /// if the long poll times out.
    async fn wait(&self, is_likely: bool) -> Result<bool, GroupError> {
        loop {
            let changed = self.demand.changed.notified();
            if self.unmet_demand() > 0 {
                break;
            }
            changed.await;
        }
        if is_likely {
            return Ok(true);
        }
        tokio::select! {
            biased;
            () = self.demand.lost.notified() => Err(Refusal::NotMember.into()),
            ready = self.group.ready(self.demand.member()) => ready,
        }
    }

    /// The number of records requested but not yet buffered.
    fn unmet_demand(&self) -> u32 {
        let demand = self.demand.records.load(Ordering::Relaxed).max(self.prefetch);
        let here = self.out.max_capacity() - self.out.capacity();
        demand.saturating_sub(u32::try_from(here).unwrap_or(u32::MAX))
    }

    /// Fetches and buffers records. Returns whether there were any.
    async fn fetch(&self) -> Result<bool, GroupError> {
        let (group, member) = (self.group.name().to_owned(), self.demand.member());
        // This expiry errs on the early side: the consumer group starts the ack timeout later, when
        // it assigns the records.
        let expires = self.demand.clock.now() + self.options.ack_timeout;
        let max = self.unmet_demand();
        let fetched = self.group.command(&GroupCommand::Fetch { group, member, max }).await?;
        let (node, GroupResponse::Fetched(fetched)) = fetched else {
            return Err(invalid(fetched.0));
        };
        let has_some = !fetched.is_empty();
        let ticket = |delivered: &Delivered| {
            let Delivered { offset, delivery, .. } = *delivered;
            Ticket::new(Settlement { offset, delivery }, member, expires, self.settler.clone())
        };
        // On any later failure, dropping the tickets releases the records.
        let mut fetched: Vec<_> = fetched.iter().map(|of| (*of, ticket(of))).collect();
        fetched.sort_by_key(|(delivered, _)| delivered.offset);
        self.read(node, member, VecDeque::from(fetched)).await?;
        Ok(has_some)
    }

    /// Reads the assigned records from the topic and buffers them.
    async fn read(
        &self,
        node: NodeId,
        member: u64,
        mut fetched: VecDeque<(Delivered, Ticket)>,
    ) -> Result<(), GroupError> {
        while let Some(from) = fetched.front().map(|(delivered, _)| delivered.offset) {
            let records = read_span(fetched.iter().map(|(delivered, _)| delivered.offset));
            let limits = ReadLimits { records, ..ReadLimits::default() };
            let (records, headers, gaps) =
                match self.group.topic().read_of(None, from, limits).await {
                    // The topic, and so the consumer group, was recreated after this consumer
                    // joined.
                    Ok((origin, ..)) if origin.id > member => return Err(Refusal::NotMember.into()),
                    Ok((_, found, headers)) => (found.records, headers, found.gaps),
                    Err(Error::Refused(log::Refusal::OffsetTooOld { first })) if first > from => {
                        // Retention removed these records; the consumer group will drop them too.
                        fetched.retain(|(delivered, _)| delivered.offset >= first);
                        continue;
                    }
                    Err(error) => return Err(error.into()),
                };
            if records.first().is_none_or(|first| first.offset != from && !gaps) {
                return Err(invalid(node));
            }
            for (stored, headers) in records.into_iter().zip(headers) {
                // Missing records were compacted away.
                let is_gone = |(delivered, _): &(Delivered, _)| delivered.offset < stored.offset;
                while fetched.front().is_some_and(is_gone) {
                    fetched.pop_front().into_iter().for_each(|(_, ticket)| ticket.gone());
                }
                let is_next = |(delivered, _): &(Delivered, _)| delivered.offset == stored.offset;
                if fetched.front().is_some_and(is_next)
                    && let Some((delivered, ticket)) = fetched.pop_front()
                {
                    let delivery = Delivery::new(stored, headers, delivered.tries, ticket);
                    // If the consumer was dropped, this releases the record.
                    let _ignored = self.out.send(Ok(delivery)).await;
                }
            }
        }
        Ok(())
    }

    /// Handles the result of a fetch. Retryable errors do not stop the consumer.
    async fn handle_fetch_result(
        &self,
        fetched: Result<bool, GroupError>,
    ) -> Result<bool, GroupError> {
        let error = match fetched {
            Ok(has_some) => return Ok(has_some),
            Err(error) if is_unknown(&error) => match self.rejoin().await {
                Ok(()) => return Ok(false),
                Err(error) => error,
            },
            Err(error) => error,
        };
        if !error.is_retryable() {
            return Err(error);
        }
        tracing::debug!(group = self.group.name(), member = self.name, %error, "fetch failed");
        if self.demand.records.load(Ordering::Relaxed) > 0 {
            let _ignored = self.out.send(Err(error)).await;
        }
        Ok(false)
    }

    /// Recovers when a replica does not know the consumer: the replica may be lagging, or the
    /// consumer may have timed out or been replaced.
    async fn rejoin(&self) -> Result<(), GroupError> {
        let (group, member) = (self.group.name().to_owned(), self.demand.member());
        match self.group.done(&GroupCommand::KeepAlive { group, member }).await {
            Err(GroupError::Refused(Refusal::NotMember)) => {}
            Err(GroupError::Refused(Refusal::NoGroup)) => return Err(self.why_gone(member).await),
            other => return other,
        }
        let members = self.group.members().await?;
        if members.iter().any(|other| other.name == self.name) {
            return Err(GroupError::Replaced { name: self.name.clone() });
        }
        let (member, _) = join(&self.group, &self.name).await?;
        tracing::info!(group = self.group.name(), member = self.name, "rejoined consumer group");
        self.demand.member.store(member, Ordering::Relaxed);
        Ok(())
    }

    /// Determines why the consumer group is missing: it may have been deleted with its topic, which
    /// may since have been recreated.
    async fn why_gone(&self, member: u64) -> GroupError {
        let topic = self.group.topic();
        match topic.lookup(topic.clock().now()).await {
            // Topic and consumer ids are the log indexes of the commands that created them, so a
            // higher topic id means that the topic was created after this consumer joined.
            Ok((origin, _)) if origin.id > member => {
                GroupError::TopicRemade { topic: topic.name().to_owned() }
            }
            Ok(_) => Refusal::NoGroup.into(),
            Err(error) => error.into(),
        }
    }

    /// Waits for outstanding deliveries to be settled, then leaves the consumer group.
    async fn leave(self, ended: Result<(), GroupError>) -> Result<(), GroupError> {
        let Self { group, demand, settler, settled, alive, out, options, .. } = self;
        if let Err(error) = &ended {
            tracing::debug!(group = group.name(), %error, "leaving consumer group");
            // The application's next call to `next` or `fetch` returns this error.
            let _ignored = out.try_send(Err(error.clone()));
        }
        drop((settler, out));
        let _late = tokio::time::timeout(options.ack_timeout, settled).await;
        alive.abort();
        let (group_name, member) = (group.name().to_owned(), demand.member());
        let goodbye = group.done(&GroupCommand::Leave { group: group_name, member }).await;
        ended.and(goodbye)
    }
}

/// Whether the error means that the replica does not know the consumer.
fn is_unknown(error: &GroupError) -> bool {
    matches!(
        error,
        GroupError::Refused(Refusal::NotMember | Refusal::NoGroup)
            | GroupError::Log(Error::Refused(log::Refusal::TopicUnknown))
    )
}

/// The number of records that one read should cover, from the first offset up to the first large
/// gap.
fn read_span(mut offsets: impl Iterator<Item = u64>) -> u32 {
    let Some(first) = offsets.next() else { return 0 };
    let mut last = first;
    for offset in offsets {
        if offset - last > GAP_MAX {
            break;
        }
        last = offset;
    }
    u32::try_from(last - first + 1).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reading across a small gap is cheaper than a second request.
    #[test]
    fn read_spans_small_gaps_only() {
        let run = |offsets: &[u64]| read_span(offsets.iter().copied());
        assert_eq!(run(&[]), 0);
        assert_eq!(run(&[7]), 1);
        assert_eq!(run(&[7, 8, 9]), 3);
        assert_eq!(run(&[7, 7 + GAP_MAX, 7 + 2 * GAP_MAX + 1]), 17);
    }
}
