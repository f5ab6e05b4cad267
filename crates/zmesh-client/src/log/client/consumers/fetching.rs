//! Shell: The background work of a consumer: fetching records, heartbeats and leaving.
//!
//! Invariant: heartbeats continue until the consumer leaves, so that the deliveries that the
//! application is still processing stay assigned to it.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinHandle};
use zmesh_base::backoff::ExponentialBackoff;
use zmesh_base::error::ErrorCode;
use zmesh_base::{NodeId, erased};
use zmesh_commands::log::consumers::table::{
    FetchJobs, FetchRecords, KeepMember, LeaveGroup, NoteStop, RenewMember,
};
use zmesh_commands::log::consumers::{Delivered, Refusal, Settlement};
use zmesh_commands::log::jobs::StopReason;
use zmesh_mesh::internals::*;
use zmesh_mesh::lifecycle::Phase;
use zmesh_protocol::headers::Headers;

use super::delivery::{Delivery, DeliveryTicket, Settler, send_settlements};
use super::error::GroupError;
use super::group::{Group, decode};
use super::joined::{JoinedConsumer, join};
use super::recent::{DecodedPage, LIFETIME, RecentPages};
use crate::log::bookmark::TopicOrigin;
use crate::log::{self, Error, ReadLimits, Stored};
use crate::replica::ClientError;

/// The pause after a failed fetch, or an empty one that a replica had reported records for. It
/// grows while fetches fail or that replica lags.
const BACKOFF: ExponentialBackoff = ExponentialBackoff::from_millis(10, 500);
/// Heartbeats per session timeout.
const HEARTBEATS_PER_TIMEOUT: u32 = 4;
/// The largest offset gap that one read spans, as a size in bytes, and the limits on it in records.
/// A larger gap starts a separate request.
const GAP_BYTES: usize = 16 * 1024;
const GAP_MIN: u64 = 16;
const GAP_MAX: u64 = 256;

/// Starts the heartbeats and settlements of a consumer that has joined. The returned future fetches
/// records into `out` until the consumer is closed or fails, and then leaves.
pub(super) fn start(
    consumer: Arc<JoinedConsumer>,
    mut group: Group,
    name: String,
    prefetch: u32,
    out: mpsc::Sender<Result<Delivery, GroupError>>,
) -> impl Future<Output = Result<(), GroupError>> + Send {
    let node = &consumer.node;
    let (settler, requests) = mpsc::unbounded_channel();
    let alive = keep_alive(group.clone(), Arc::clone(&consumer));
    let alive = node.spawn_task(alive).abort_handle();
    let settled = node.spawn_task(send_settlements(group.clone(), requests));
    group.consumer.clone_from(&name);
    let group = Arc::new(group);
    FetchTask { group, name, prefetch, consumer, settler, settled, alive, out }.run()
}

/// Sends heartbeats and stops, and notifies the fetch task if the consumer group no longer knows the
/// consumer. Continues after a failed heartbeat.
async fn keep_alive(group: Group, consumer: Arc<JoinedConsumer>) {
    let mut noted = None;
    loop {
        let interval = consumer.options().session_timeout / HEARTBEATS_PER_TIMEOUT;
        let _elapsed = tokio::time::timeout(interval, consumer.stop_changed.notified()).await;
        let member = consumer.member();
        let stop = consumer.stop.lock().map(|reason| (member, reason));
        let sent = async {
            heartbeat(&group, &consumer, member).await?;
            note_stop(&group, &mut noted, stop).await
        };
        if let Err(error) = sent.await {
            tracing::debug!(group = group.name(), member, %error, "heartbeat failed");
            if is_unknown(&error) {
                consumer.lost.notify_one();
            }
        }
    }
}

/// Sends one heartbeat, and takes over options that have changed.
async fn heartbeat(
    group: &Group,
    consumer: &JoinedConsumer,
    member: u64,
) -> Result<(), GroupError> {
    let name = group.name().to_owned();
    let options = group.command(RenewMember { group: name, member }).await?;
    *consumer.options.lock() = options;
    Ok(())
}

/// Replaces the stop that the consumer group has `noted`. Each is of one consumer id.
async fn note_stop(
    group: &Group,
    noted: &mut Option<(u64, StopReason)>,
    stop: Option<(u64, StopReason)>,
) -> Result<(), GroupError> {
    if stop == *noted {
        return Ok(());
    }
    let note = |(member, reason), is_stopped| {
        group.command(NoteStop { group: group.name().to_owned(), member, reason, is_stopped })
    };
    if let Some(ended) = *noted
        && let Err(error) = note(ended, false).await
        && !is_unknown(&error)
    {
        return Err(error);
    }
    *noted = None;
    if let Some(stop) = stop {
        note(stop, true).await?;
    }
    *noted = stop;
    Ok(())
}

/// The result of fetching.
#[derive(Clone, Copy, Eq, PartialEq)]
enum FetchResult {
    Nothing,
    /// Records, until a fetch was empty.
    All,
    /// Records, and there may be more.
    Part,
}

/// The response to a fetch.
struct Assigned {
    /// The replica that responded, and the log index of the fetch.
    node: NodeId,
    index: u64,
    /// In offset order. Dropping a ticket releases its record.
    records: VecDeque<(Delivered, DeliveryTicket)>,
}

/// The task that fetches records until it is stopped, and then leaves the consumer group.
struct FetchTask {
    group: Arc<Group>,
    name: String,
    prefetch: u32,
    consumer: Arc<JoinedConsumer>,
    settler: Settler,
    settled: JoinHandle<Option<()>>,
    alive: AbortHandle,
    out: mpsc::Sender<Result<Delivery, GroupError>>,
}

impl FetchTask {
    async fn run(self) -> Result<(), GroupError> {
        let mut retries = 0_u32;
        let mut is_likely = self.consumer.priority.is_some();
        // The log index of the last fetch.
        let mut index = 0;
        let mut recent = RecentPages::default();
        let ended = loop {
            self.consumer.set_empty(!is_likely);
            // A stop request interrupts only the wait, never a fetch, so fetched records are not
            // lost.
            let waited = tokio::select! {
                biased;
                () = self.consumer.closed.notified() => break Ok(()),
                waited = self.wait(is_likely) => waited,
                never = free_when_idle(&mut recent) => match never {},
            };
            let is_current = waited.as_ref().is_ok_and(|seen| *seen > Some(index));
            let fetched = match (waited, self.unmet_demand()) {
                (Ok(Some(_)), max @ 1..) => self.fetch(max, &mut index, &mut recent).await,
                // The long poll timed out, or the application no longer wants records.
                (Ok(seen), _) => {
                    is_likely |= seen.is_some() && self.consumer.priority.is_some();
                    continue;
                }
                (Err(error), _) => Err(error),
            };
            if is_current && fetched.is_ok() {
                retries = 0;
            }
            let was_guess = is_likely && fetched.is_ok();
            let found = match self.handle_fetch_result(fetched).await {
                Ok(found) => found,
                Err(error) => break Err(error),
            };
            is_likely = found == FetchResult::Part;
            if found != FetchResult::Nothing || was_guess {
                retries = 0;
                continue;
            }
            self.consumer.set_empty(true);
            tokio::select! {
                biased;
                () = self.consumer.closed.notified() => break Ok(()),
                () = tokio::time::sleep(BACKOFF.delay(retries, fastrand::f64())) => {}
            }
            retries = retries.saturating_add(1);
        };
        self.leave(ended).await
    }

    /// Waits until the application wants records and the consumer group has some available.
    /// `is_likely` is set after a non-empty fetch and skips the availability check. Returns the
    /// log index at which that was seen, or `None` if the long poll times out.
    async fn wait(&self, is_likely: bool) -> Result<Option<u64>, GroupError> {
        loop {
            let changed = self.consumer.changed.notified();
            // A worker must know of records with priority before it has a free handler.
            if self.unmet_demand() > 0 || !is_likely && self.consumer.priority.is_some() {
                break;
            }
            changed.await;
        }
        if is_likely {
            return Ok(Some(0));
        }
        tokio::select! {
            biased;
            () = self.consumer.lost.notified() => Err(Refusal::NotMember.into()),
            ready = self.group.ready(self.consumer.member()) => ready,
        }
    }

    /// The number of records requested but not yet buffered.
    fn unmet_demand(&self) -> u32 {
        // A caller on another thread takes a record and withdraws its demand under this lock.
        let _buffer = self.consumer.buffer.lock();
        let demand = self.consumer.wanted.load(Ordering::Relaxed).max(self.prefetch);
        let here = self.out.max_capacity() - self.out.capacity();
        demand.saturating_sub(u32::try_from(here).unwrap_or(u32::MAX))
    }

    /// Fetches and buffers up to `max` records, and more while the application wants them. Sets
    /// `index` to the log index of the last fetch.
    ///
    /// The next records are assigned while the previous ones are read, so a busy consumer takes
    /// part in every commit.
    #[erased]
    async fn fetch(
        &self,
        max: u32,
        index: &mut u64,
        recent: &mut RecentPages,
    ) -> Result<FetchResult, GroupError> {
        let member = self.consumer.member();
        let mut assigned = self.assign(member, max, index).await?;
        if assigned.records.is_empty() {
            return Ok(FetchResult::Nothing);
        }
        while !assigned.records.is_empty() {
            let unread = u32::try_from(assigned.records.len()).unwrap_or(u32::MAX);
            let max = self.unmet_demand().saturating_sub(unread);
            let read = self.read(member, assigned, recent);
            if max == 0 || self.out.is_closed() {
                return read.await.map(|()| FetchResult::Part);
            }
            let (read, next) = tokio::join!(read, self.assign(member, max, index));
            assigned = read.and(next)?;
        }
        Ok(FetchResult::All)
    }

    /// Has up to `max` records assigned.
    async fn assign(&self, member: u64, max: u32, index: &mut u64) -> Result<Assigned, GroupError> {
        let group = self.group.name().to_owned();
        // This expiry errs on the early side: the consumer group starts the ack timeout later, when
        // it assigns the records.
        let expires = self.consumer.node.clock().now() + self.consumer.options().ack_timeout;
        let fetch = FetchRecords { group, member, max };
        let answer = self.group.propose(FetchJobs { fetch }).await?;
        *index = answer.1.index;
        let node = answer.0.clone();
        let (fetched, revocations) = decode::<FetchJobs>(answer)?;
        let ticket = |delivered: &Delivered| {
            let Delivered { offset, delivery, .. } = *delivered;
            DeliveryTicket::new(
                Settlement { offset, delivery },
                member,
                expires,
                self.settler.clone(),
            )
            .with_revocations(revocations)
        };
        let mut fetched: Vec<_> = fetched.iter().map(|of| (*of, ticket(of))).collect();
        fetched.sort_by_key(|(delivered, _)| delivered.offset);
        Ok(Assigned { node, index: *index, records: fetched.into() })
    }

    /// Buffers the assigned records, and reads those that are not `recent` from the topic.
    #[erased]
    async fn read(
        &self,
        member: u64,
        assigned: Assigned,
        recent: &mut RecentPages,
    ) -> Result<(), GroupError> {
        let Assigned { node, index, records: mut fetched } = assigned;
        let mut gap = GAP_MIN;
        let mut gone = Vec::new();
        let mut compacted = 0..0;
        let topic = self.group.topic();
        let clock = self.consumer.node.clock();
        recent.refresh(member, clock.now());
        while let Some(from) = fetched.front().map(|(delivered, _)| delivered.offset) {
            if let Some((origin, (stored, headers))) = recent.take(from) {
                self.deliver(&mut fetched, origin, stored, headers).await;
                continue;
            }
            let records = read_span(fetched.iter().map(|(delivered, _)| delivered.offset), gap);
            let limits = ReadLimits { records, ..ReadLimits::PAGE };
            let (origin, read) = match topic.page_after(&node, index, from, limits).await {
                // The topic, and so the consumer group, was recreated after this consumer joined.
                Ok((origin, _)) if origin.id > member => return Err(Refusal::NotMember.into()),
                Ok(found) => found,
                Err(Error::Refused(log::Refusal::OffsetTooOld { first })) if first > from => {
                    // Retention removed these records; the consumer group will drop them too.
                    fetched.retain(|(delivered, _)| delivered.offset >= first);
                    continue;
                }
                Err(error) => return Err(error.into()),
            };
            // A subject index has removed the rest, which also ends their deliveries.
            if read.gaps && read.next <= from {
                fetched.drain(..).for_each(|(_, ticket)| ticket.gone());
                break;
            }
            let mut page = DecodedPage::new(origin, &read.batches).map_err(Error::from)?;
            if page.batch_from(from).is_none_or(|batch| batch.start > from && !read.gaps) {
                return Err(invalid(node));
            }
            // The records of an ordered consumer group are scattered.
            let bytes: usize = read.batches.iter().map(|batch| batch.records.len()).sum();
            let count: usize = read.batches.iter().map(|batch| batch.count as usize).sum();
            gap = ((GAP_BYTES * count / bytes.max(1)) as u64).clamp(GAP_MIN, GAP_MAX);
            while let Some(offset) = fetched.front().map(|(delivered, _)| delivered.offset)
                && let Some(batch) = page.batch_from(offset)
            {
                match page.take(offset) {
                    Some((stored, headers)) => {
                        self.deliver(&mut fetched, origin, stored, headers).await
                    }
                    // Missing records were compacted away.
                    None if offset < batch.start => {
                        compacted = offset..batch.start;
                        gone.extend(
                            fetched.drain(
                                ..fetched.partition_point(|(it, _)| it.offset < batch.start),
                            ),
                        );
                    }
                    // The record was assigned twice.
                    None => return Err(invalid(node)),
                }
            }
            recent.insert(page, clock.now());
        }
        if !gone.is_empty() {
            let of =
                |(it, _): &(Delivered, _)| Settlement { offset: it.offset, delivery: it.delivery };
            let deliveries = gone.iter().map(of).collect();
            self.group.skip(member, deliveries, compacted).await?;
            // This has an effect only in a consumer group that cannot skip yet.
            gone.into_iter().for_each(|(_, ticket)| ticket.gone());
        }
        Ok(())
    }

    /// Buffers the first of the assigned records.
    async fn deliver(
        &self,
        fetched: &mut VecDeque<(Delivered, DeliveryTicket)>,
        origin: TopicOrigin,
        stored: Stored,
        headers: Headers,
    ) {
        let Some((Delivered { tries, .. }, ticket)) = fetched.pop_front() else { return };
        let group = Arc::clone(&self.group);
        // If the consumer was dropped, this releases the record.
        self.buffer(Ok(Delivery::new(stored, headers, tries, ticket, group, origin))).await;
    }

    async fn buffer(&self, item: Result<Delivery, GroupError>) {
        let _closed = self.out.send(item).await;
        // An item can still enter a buffer that is being closed.
        if self.out.is_closed() {
            self.consumer.close();
        }
    }

    /// Handles the result of a fetch. Retryable errors do not stop the consumer.
    async fn handle_fetch_result(
        &self,
        fetched: Result<FetchResult, GroupError>,
    ) -> Result<FetchResult, GroupError> {
        let error = match fetched {
            Ok(found) => {
                self.consumer.set_stopped(StopReason::Memory, false);
                return Ok(found);
            }
            Err(error) if is_unknown(&error) => match self.rejoin().await {
                Ok(()) => return Ok(FetchResult::Nothing),
                Err(error) => error,
            },
            Err(error) => error,
        };
        // Memory returns as the unfinished records are settled.
        if error.code() == ErrorCode::QuotaExceeded {
            tracing::warn!(group = self.group.name(), %error, "waiting for memory to fetch records");
            self.consumer.set_stopped(StopReason::Memory, true);
            return Ok(FetchResult::Nothing);
        }
        if !error.is_retryable() {
            return Err(error);
        }
        tracing::debug!(group = self.group.name(), member = self.name, %error, "fetch failed");
        if self.consumer.wanted.load(Ordering::Relaxed) > 0 {
            self.buffer(Err(error)).await;
        }
        Ok(FetchResult::Nothing)
    }

    /// Recovers when a replica does not know the consumer: the replica may be lagging, or the
    /// consumer may have timed out or been replaced.
    async fn rejoin(&self) -> Result<(), GroupError> {
        let group = self.group.name().to_owned();
        let member = self.consumer.member();
        match self.group.command(KeepMember { group, member }).await {
            Err(GroupError::Refused(Refusal::NotMember)) => {}
            Err(GroupError::Refused(Refusal::NoGroup)) => return Err(self.why_gone(member).await),
            other => return other,
        }
        let members = self.group.members().await?;
        if members.iter().any(|other| other.name == self.name) {
            return Err(GroupError::Replaced { name: self.name.clone() });
        }
        let (member, options) = join(&self.group, &self.name).await?;
        *self.consumer.options.lock() = options;
        tracing::info!(group = self.group.name(), member = self.name, "rejoined consumer group");
        self.consumer.member.store(member, Ordering::Relaxed);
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
        let Self { group, consumer, settler, settled, alive, out, .. } = self;
        if let Err(error) = &ended {
            tracing::debug!(group = group.name(), %error, "leaving consumer group");
            // The application's next call to `next` or `fetch` returns this error.
            *consumer.failure.lock() = Some(error.clone());
        }
        drop((settler, out));
        // A drain has its own limit, and the application may be extending its deliveries.
        let is_drained = consumer.node.has_reached(Phase::Leaving);
        let limit = if is_drained { Duration::MAX } else { consumer.options().ack_timeout };
        let _late = tokio::time::timeout(limit, settled).await;
        alive.abort();
        let group_name = group.name().to_owned();
        let member = consumer.member();
        let goodbye = group.command(LeaveGroup { group: group_name, member }).await;
        ended.and(goodbye)
    }
}

/// Frees the cached pages once they have expired.
async fn free_when_idle(recent: &mut RecentPages) -> Infallible {
    if !recent.is_empty() {
        tokio::time::sleep(LIFETIME).await;
        *recent = RecentPages::default();
    }
    std::future::pending().await
}

/// The error for a page that lacks the records that `node` has assigned.
fn invalid(node: NodeId) -> GroupError {
    Error::from(ClientError::InvalidAnswer { node }).into()
}

/// Whether the error means that the replica does not know the consumer.
fn is_unknown(error: &GroupError) -> bool {
    matches!(
        error,
        GroupError::Refused(Refusal::NotMember | Refusal::NoGroup)
            | GroupError::Log(Error::Refused(log::Refusal::TopicUnknown))
    )
}

/// The number of records that one read should cover, from the first offset up to the first gap
/// larger than `gap`.
fn read_span(mut offsets: impl Iterator<Item = u64>, gap: u64) -> u32 {
    let Some(first) = offsets.next() else { return 0 };
    let mut last = first;
    for offset in offsets {
        if offset - last > gap {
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
        let run = |offsets: &[u64]| read_span(offsets.iter().copied(), 16);
        assert_eq!(run(&[]), 0);
        assert_eq!(run(&[7]), 1);
        assert_eq!(run(&[7, 8, 9]), 3);
        assert_eq!(run(&[7, 23, 40]), 17);
    }
}
