//! Shell: Serves one consumer for the clients of one identity at this port.
//!
//! Each round is one command to the log: it settles the acknowledgements that have arrived, and
//! takes as many records as the [`outlet`] has room for. Nothing is taken in advance, so any number
//! of ports can serve a consumer, and one that dies costs only an `ack_wait`. While there is room
//! but nothing to take, it waits for [news](super::readiness). If other ports push the same consumer,
//! the records pass through the [`relay`]. If they pull from it, all take [turns](super::turns).

mod lateness;
mod outlet;

use std::future::pending;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use lateness::Lateness;
use outlet::{ConsumerOutlet, RECONNECT_TIMEOUT, WaitingPull};
use tokio::sync::{mpsc, oneshot};
use tokio::task::yield_now;
use tokio::time::{sleep, sleep_until, timeout};
use zmesh_base::erased;
use zmesh_base::limit::OUTAGE_MAX;
use zmesh_mesh::internals::*;

use super::acks::{self, AckedDelivery};
use super::advisories::StreamAdvisory;
use super::appender::StreamAppender;
use super::backend::{PAGE_BYTES, StreamTopic};
use super::error::{ApiError, ApiResult};
use super::names;
use super::pull::PullRequest;
use super::readiness::{ConsumerReadiness, SeenConsumer};
use super::reads::StreamReads;
use super::relay::{self, PushRelay};
use super::requester::StreamRequester;
use super::stored::{StreamMessage, status};
use super::turns::PullTurns;
use super::workload::WorkTicket;
use crate::access::Identity;
use crate::error::ErrorCode;
use crate::log::groups::BATCH_MAX;
use crate::log::subjects::{OffsetVerdict, RecordDemand, TakenRecord, TakenRecords};
use crate::log::table::ExchangeRecords;
use crate::log::{self, ValidName, request};
use crate::nats::hub::DrainHolds;
use crate::nats::router::PortMailbox;
use crate::nats::subscriptions::ClientId;
use crate::time::{Clock, Time};

/// How long a dispatcher without clients stays.
const LINGER: Duration = RECONNECT_TIMEOUT;
/// The pause after the log has failed.
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// How long an input waits, at least, behind an exchange that does not end.
const OUTAGE_WAIT: Duration = Duration::from_secs(5);
/// The least time between two commands that only keep a consumer from expiring.
const KEEPALIVE_MIN: Duration = Duration::from_millis(20);
/// The same for a watcher, of which there can be thousands. The log waits a minute for a silent port.
const WATCHER_KEEPALIVE_MIN: Duration = Duration::from_secs(20);
const NO_RECORDS: RecordDemand =
    RecordDemand { records: 0, bytes: 0, record_overhead: 0, takes_one: false };

pub(super) enum DispatcherInput {
    Ack(ReceivedAck),
    /// Asks for the number of waiting pull requests, once all that was taken has been delivered.
    Count(oneshot::Sender<usize>),
    /// Ends the pull requests of a client, and then drops the sender.
    Dismiss(ClientId, mpsc::Sender<()>),
    /// The answer to a flow control request.
    Flow(u64, WorkTicket),
    Pull(PullRequest, StreamRequester, WorkTicket),
    /// The subscribers of the deliver subject may have changed.
    Subscribers,
}

pub(super) struct ReceivedAck {
    pub(super) delivery: AckedDelivery,
    pub(super) message: StreamMessage,
    /// Who waits for the confirmation.
    pub(super) requester: Option<StreamRequester>,
    pub(super) _ticket: WorkTicket,
}

pub(super) struct ConsumerDispatcher {
    appender: Arc<StreamAppender>,
    reads: Arc<StreamReads>,
    readiness: Arc<ConsumerReadiness>,
    topic: StreamTopic,
    group: ValidName,
    identity: Identity,
    clock: Clock,
    pub(super) inputs: mpsc::UnboundedReceiver<DispatcherInput>,
    seen: SeenConsumer,
    /// `None` until the consumer is found.
    outlet: Option<ConsumerOutlet>,
    relay: Option<PushRelay>,
    turns: PullTurns,
    /// Whether the consumer must be read again.
    is_stale: bool,
    arrivals: Vec<WaitingPull>,
    acks: Vec<ReceivedAck>,
    counts: Vec<oneshot::Sender<usize>>,
    /// The records that were taken, but that nobody has received.
    unwanted: Vec<TakenRecord>,
    /// The clients for which the last round has taken records.
    holds: DrainHolds,
    /// Whether an exchange may find something. Otherwise `poll` ends when it may.
    may_have_more: bool,
    poll: Option<oneshot::Receiver<u64>>,
    last_exchange: Time,
    lateness: Lateness,
    last_use: Time,
}

impl ConsumerDispatcher {
    pub(super) fn new(
        appender: Arc<StreamAppender>,
        reads: Arc<StreamReads>,
        readiness: Arc<ConsumerReadiness>,
        topic: StreamTopic,
        group: ValidName,
        identity: Identity,
        inputs: mpsc::UnboundedReceiver<DispatcherInput>,
    ) -> Self {
        let clock = appender.router.node.clock();
        let (outlet, arrivals, acks, counts, unwanted, poll) = Default::default();
        Self {
            appender,
            reads,
            readiness,
            topic,
            group,
            identity,
            clock,
            inputs,
            seen: SeenConsumer::default(),
            outlet,
            relay: None,
            turns: PullTurns::default(),
            is_stale: true,
            arrivals,
            acks,
            counts,
            unwanted,
            holds: DrainHolds::default(),
            may_have_more: true,
            poll,
            last_exchange: clock.now(),
            lateness: Lateness::default(),
            last_use: clock.now(),
        }
    }

    /// Serves the consumer until it is gone or unused.
    pub(super) async fn run(&mut self) {
        loop {
            self.accept_queued();
            // A round releases what the previous one could not deliver.
            let previous = std::mem::take(&mut self.holds);
            let result = self.round().await;
            drop(previous);
            if self.unwanted.is_empty() {
                self.holds = DrainHolds::default();
            }
            let waiting = self.outlet.as_ref().map_or(0, ConsumerOutlet::waiting);
            self.counts.drain(..).for_each(|count| _ = count.send(waiting));
            match result {
                // The sessions write what was delivered.
                Ok(true) => yield_now().await,
                Ok(false) if self.clock.now() >= self.last_use + LINGER => return,
                Ok(false) => self.wait().await,
                Err(error) if error.is_temporary() && self.outlet.is_some() => {
                    self.endure_outage();
                    sleep(RETRY_PAUSE).await;
                }
                Err(error) => return self.fail(&error),
            }
        }
    }

    /// Ends what cannot wait for the log, so that the sessions read on.
    fn endure_outage(&mut self) {
        self.admit();
        self.acks.clear();
        self.counts.retain(|count| !count.is_closed());
        self.outlet.iter_mut().for_each(|it| it.endure_outage(self.clock.now()));
    }

    fn accept_queued(&mut self) {
        while self.acks.len() < BATCH_MAX
            && let Ok(input) = self.inputs.try_recv()
        {
            self.accept(input);
        }
    }

    fn accept(&mut self, input: DispatcherInput) {
        self.last_use = self.clock.now();
        match input {
            DispatcherInput::Ack(ack) => {
                self.is_stale |= self.outlet.as_ref().is_some_and(|it| !ack.delivery.is_of(it.id));
                ack.verdict().into_iter().for_each(|it| self.turns.hear(it));
                self.acks.push(ack);
            }
            DispatcherInput::Count(count) => self.counts.push(count),
            DispatcherInput::Dismiss(client, _done) => {
                self.admit();
                self.outlet.iter_mut().for_each(|it| it.dismiss(client));
            }
            DispatcherInput::Flow(request, _ticket) => {
                self.outlet.iter_mut().for_each(|it| it.confirm(request))
            }
            DispatcherInput::Pull(request, requester, _ticket) => {
                self.arrivals.push(WaitingPull::new(request, requester))
            }
            DispatcherInput::Subscribers => {}
        }
    }

    /// Does what is due. Returns whether that has involved the log.
    #[erased]
    async fn round(&mut self) -> ApiResult<bool> {
        let stream = self.appender.catalog.get(&self.topic.name);
        let stream = stream.filter(|it| !self.is_stale && self.seen.is_current(Some(it)));
        match self.outlet.as_mut().zip(stream) {
            // Each version lists all consumers, so the old ones must not stay in memory.
            Some((outlet, stream)) => outlet.stream = stream,
            None => self.load().await?,
        }
        self.admit();
        if self.outlet.as_ref().is_some_and(|it| it.waiting() > 0) {
            // A release leaves a gap in the consumer's sequence, which ordered consumers take for a loss.
            let unwanted = std::mem::take(&mut self.unwanted);
            self.deliver_all(&unwanted).await?;
        }
        let now = self.clock.now();
        let keepalive = self.next_keepalive();
        let outlet = self.outlet.as_mut().ok_or(ApiError::NO_CONSUMER)?;
        let was_used = outlet.is_used();
        outlet.tend(&self.identity, now, &mut self.holds);
        if outlet.is_used() {
            self.last_use = now;
        }
        // The inactivity of a consumer counts from when its last client left.
        let shows_use = keepalive.is_some_and(|it| it <= now || !outlet.is_used());
        self.may_have_more |= outlet.is_used() && !was_used;
        self.unwanted.extend(self.relay.iter_mut().flat_map(|it| it.tend(outlet.bound)));
        let has_backlog = self.relay.as_ref().is_some_and(PushRelay::has_backlog);
        let id = outlet.id;
        let mut demand = outlet.demand(now).filter(|_| !has_backlog);
        let has_returned = self.turns.returned > 0 && !outlet.config.is_push();
        match demand.as_mut().filter(|_| has_returned || outlet.awaits_news()) {
            Some(RecordDemand { records, .. }) => {
                let is_ack = |it: &&ReceivedAck| it.verdict() == Some(OffsetVerdict::Ack);
                let workers = outlet.workers();
                let finished = self.acks.iter().filter(is_ack).count();
                if !self.turns.may_refill(finished, workers, now) {
                    *records = self.turns.allowance(*records, workers, self.may_have_more, now);
                }
            }
            None => self.turns.begins = None,
        }
        self.acks
            .extract_if(.., |it| !outlet.takes_acks || !it.delivery.is_of(id))
            .for_each(ReceivedAck::refuse);
        let has_verdicts = !self.acks.is_empty() || !self.unwanted.is_empty();
        let may_take = demand.is_some_and(|it| it.records > 0) && self.may_have_more;
        let is_due = has_verdicts || shows_use || may_take;
        if is_due {
            self.exchange(id, demand).await?;
        }
        Ok(self.deliver_relayed().await? || is_due)
    }

    /// Reads the consumer. One with another id starts afresh.
    async fn load(&mut self) -> ApiResult<()> {
        let stream = self.appender.catalog.current(&self.topic).await?;
        let group = self
            .topic
            .group(&names::from_native(&self.group))
            .await?
            .ok_or(ApiError::NO_CONSUMER)?;
        self.seen =
            SeenConsumer { id: group.id, revision: stream.revision_of(group.id), exchanges: 0 };
        match &mut self.outlet {
            Some(outlet) if outlet.id == group.id && outlet.stream.id == stream.id => {
                outlet.update(stream, &group)
            }
            Some(_) | None => {
                self.close(&ApiError::NO_CONSUMER);
                self.outlet =
                    Some(ConsumerOutlet::new(Arc::clone(&self.appender.router), stream, &group));
            }
        }
        let config = &self.outlet.as_ref().ok_or(ApiError::NO_CONSUMER)?.config;
        if self
            .relay
            .as_ref()
            .is_none_or(|it| it.mailbox.is_queue() == config.deliver_group.is_empty())
        {
            let mailbox = relay::address(&self.topic, &group, config)
                .map(|it| PortMailbox::new(Arc::clone(&self.appender.router), it));
            self.relay = mailbox.map(|it| PushRelay::new(it, group.deliveries));
        }
        self.is_stale = false;
        Ok(())
    }

    fn admit(&mut self) {
        let Some(outlet) = &mut self.outlet else { return };
        self.may_have_more |= !self.arrivals.is_empty();
        outlet.admit(self.arrivals.drain(..));
    }

    async fn exchange(&mut self, id: u64, mut demand: Option<RecordDemand>) -> ApiResult<()> {
        let verdict = |it: &ReceivedAck| Some((it.delivery.offset, it.verdict()?));
        let released = self.unwanted.drain(..).rev().map(|it| (it.offset, OffsetVerdict::Release));
        let verdicts = Vec::from_iter(released.chain(self.acks.iter().filter_map(verdict)));
        let settled = verdicts.iter().filter(|it| it.1 != OffsetVerdict::Extend).count();
        let topic = self.topic.name.clone();
        let group = self.group.clone();
        let in_use =
            self.outlet.as_ref().is_some_and(ConsumerOutlet::is_used).then_some(NO_RECORDS);
        let command = ExchangeRecords { topic, group, id, verdicts, demand: demand.or(in_use) };
        let mut result = self.commit(command.clone()).await;
        if demand.is_some()
            && result.as_ref().is_err_and(|it| it.code() == ErrorCode::QuotaExceeded)
        {
            // The log has no memory for more pending records. Only the verdicts can free some.
            demand = None;
            sleep(RETRY_PAUSE).await;
            let command = ExchangeRecords { demand: in_use, ..command };
            result = self.commit(command).await;
        }
        let Some(mut taken) = result? else {
            self.is_stale = true;
            return Ok(());
        };
        self.seen.exchanges = taken.exchanges;
        self.lateness.begin_exchange();
        self.poll = None;
        self.may_have_more = taken.has_more || taken.is_cut || demand.is_none();
        self.turns.conclude(demand.is_some_and(|it| it.records > 0), &taken, self.clock.now());
        if let Some(ack_wait) = self.outlet.as_ref().and_then(|it| it.ack_wait) {
            self.turns.count(settled, taken.records.len(), ack_wait, self.clock.now());
        }
        self.report(&taken).await;
        if let Some((relay, outlet)) = self.relay.as_mut().zip(self.outlet.as_ref()) {
            relay.share(&mut taken, outlet.takes_acks).await;
        }
        self.deliver_all(&taken.records).await?;
        self.outlet.iter_mut().for_each(|it| it.conclude(&taken, demand));
        Ok(())
    }

    /// Retries an exchange through an outage. It may have taken records, which only its response names.
    async fn commit(
        &mut self,
        command: ExchangeRecords,
    ) -> Result<Option<TakenRecords>, log::Error> {
        let readiness = Arc::clone(&self.readiness);
        let topic = self.topic.clone();
        let clock = self.clock;
        let mut committed = pin!(async {
            let _turn = readiness.turn(&topic).await;
            (clock.now(), request::command(&topic.client.with_timeout(OUTAGE_MAX), command).await)
        });
        loop {
            let queued = self.inputs.len();
            if let Ok((began, result)) = timeout(OUTAGE_WAIT, &mut committed).await {
                self.last_exchange = began;
                return result;
            }
            for _ in 0..queued {
                self.inputs.try_recv().into_iter().for_each(|input| self.accept(input));
            }
            self.endure_outage();
        }
    }

    /// Delivers a page from the relay. Returns whether there was one, and room for it.
    async fn deliver_relayed(&mut self) -> ApiResult<bool> {
        let Some((relay, outlet)) = self.relay.as_mut().zip(self.outlet.as_mut()) else {
            return Ok(false);
        };
        let records = relay.ready(self.clock.now());
        let room = outlet.demand(self.clock.now());
        let Some(room) = room.filter(|_| !records.is_empty()) else { return Ok(false) };
        let handled = self.deliver(&records, room.bytes.try_into().unwrap_or(PAGE_BYTES)).await?;
        self.relay.iter_mut().for_each(|it| it.finish(&records[..handled]));
        Ok(true)
    }

    async fn deliver_all(&mut self, mut records: &[TakenRecord]) -> ApiResult<()> {
        while !records.is_empty() {
            let handled = self.deliver(records, 2 * PAGE_BYTES).await;
            records = &records[handled.inspect_err(|_| self.unwanted.extend(records))?..];
        }
        Ok(())
    }

    /// Reads and delivers at least the first record. Returns how many it has handled.
    #[erased]
    async fn deliver(&mut self, records: &[TakenRecord], bytes_max: u32) -> ApiResult<usize> {
        let outlet = self.outlet.as_mut().ok_or(ApiError::NO_CONSUMER)?;
        let ascending =
            records.chunk_by(|one, next| one.offset < next.offset).next().unwrap_or_default();
        let offsets = ascending.iter().map(|it| it.offset).collect();
        let _turn = self.reads.turn().await?;
        let (handled, batches) = self.topic.read(outlet.stream.id, offsets, bytes_max).await?;
        let now = self.clock.now();
        let waited = now.saturating_since(self.last_exchange);
        if self.relay.is_none() && self.lateness.must_release(waited, outlet.ack_wait) {
            self.unwanted.extend(records);
            return Ok(records.len());
        }
        for found in outlet.stream.reader(&self.appender.router).decode(&batches)? {
            // No record overtakes one that has found no room.
            if let Ok(at) = records[..handled].binary_search_by_key(&found.offset, |it| it.offset)
                && !(self.unwanted.is_empty() && outlet.deliver(&records[at], found.message, now))
            {
                self.unwanted.push(records[at]);
            }
        }
        Ok(handled)
    }

    /// Confirms the acknowledgements of an exchange, and publishes its advisories.
    async fn report(&mut self, taken: &TakenRecords) {
        let mut advisories = Vec::from_iter(taken.exhausted.iter().map(StreamAdvisory::exhausted));
        for ack in self.acks.drain(..) {
            let reason = acks::reason(&ack.message.payload);
            advisories.extend(reason.map(|it| StreamAdvisory::terminated(&ack.delivery, it)));
            if let Some(requester) = &ack.requester {
                requester.respond(b"", b"").await;
            }
        }
        for advisory in advisories {
            let (stream, consumer) = self.names();
            advisory.publish(&self.appender, &stream, Some(&consumer)).await;
        }
    }

    /// Waits until a round may have something to do.
    async fn wait(&mut self) {
        let now = self.clock.now();
        let keepalive = self.next_keepalive();
        let Some(outlet) = &self.outlet else { return };
        let gap_ends = self.relay.as_ref().and_then(|it| it.gap_ends);
        let deadlines = [outlet.deadline(now), gap_ends, keepalive, self.turns.begins];
        let deadline = deadlines.into_iter().flatten().min().unwrap_or(self.last_use + LINGER);
        if outlet.is_used() && !self.may_have_more && self.poll.is_none() {
            self.poll = Some(self.readiness.news(&self.topic.name, self.seen));
        }
        let relayed = async {
            let relay = self.relay.as_mut()?;
            let mail = relay.mailbox.received.recv().await?;
            relay.accept(mail);
            Some(())
        };
        let polled = async {
            match &mut self.poll {
                Some(poll) => poll.await.unwrap_or(0),
                None => pending().await,
            }
        };
        tokio::select! {
            Some(input) = self.inputs.recv() => self.accept(input),
            exchanges = polled => {
                self.turns.observe(exchanges);
                (self.poll, self.may_have_more) = (None, true);
            }
            Some(()) = relayed => {}
            () = sleep_until(self.clock.instant(deadline)) => {}
        }
    }

    /// When the log must next hear that the consumer is in use.
    fn next_keepalive(&self) -> Option<Time> {
        let outlet = self.outlet.as_ref().filter(|it| it.is_used())?;
        let least = if outlet.config.is_watcher() { WATCHER_KEEPALIVE_MIN } else { KEEPALIVE_MIN };
        Some(self.last_exchange + least.max(outlet.idle_timeout? / 3))
    }

    /// Ends the requests that the consumer has served. The others may be meant for its successor.
    fn close(&mut self, error: &ApiError) {
        let status =
            if error.is_missing() { status(409, "Consumer Deleted", &[]) } else { failure(error) };
        if let Some(outlet) = self.outlet.take() {
            self.arrivals.splice(..0, outlet.close(&status));
        }
        self.unwanted.clear();
        self.turns = PullTurns::default();
        self.relay = None;
        self.poll = None;
        self.may_have_more = true;
    }

    fn fail(&mut self, error: &ApiError) {
        self.close(error);
        let (stream, consumer) = self.names();
        for WaitingPull { requester, .. } in self.arrivals.drain(..) {
            if error.is_missing() {
                requester.no_responders(
                    format!("$JS.API.CONSUMER.MSG.NEXT.{stream}.{consumer}").as_bytes(),
                );
            } else {
                requester.send_status(&failure(error));
            }
        }
        self.acks.drain(..).for_each(ReceivedAck::refuse);
    }

    /// The names of the stream and the consumer.
    fn names(&self) -> (String, String) {
        (names::from_native(&self.topic.name), names::from_native(&self.group))
    }
}

impl ReceivedAck {
    fn verdict(&self) -> Option<OffsetVerdict> {
        acks::verdict(&self.message.payload)
    }

    /// Clients take any other reply for a confirmation.
    fn refuse(self) {
        self.requester.inspect(|it| it.no_responders(&self.message.subject));
    }
}

/// Returns the status for an error. Clients pull again after a change of the leader.
fn failure(error: &ApiError) -> Vec<u8> {
    if error.is_temporary() {
        status(409, "Leadership Change", &[])
    } else {
        status(error.code, &error.description, &[])
    }
}
