//! Shell: Where the messages of a consumer go at this port: to its waiting pull requests in turn, or
//! to the subscribers of its deliver subject. It never waits, and never calls the log.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use zmesh_mesh::internals::*;

use super::super::acks;
use super::super::backend::PAGE_BYTES;
use super::super::catalog::KnownStream;
use super::super::consumer_config::ConsumerConfig;
use super::super::pull::PullRequest;
use super::super::push::PushPace;
use super::super::requester::StreamRequester;
use super::super::stored::{StreamMessage, status};
use crate::access::Identity;
use crate::log::subjects::{AckMode, FilteredGroup, RecordDemand, TakenRecord, TakenRecords};
use crate::nats::decoder::Message;
use crate::nats::hub::{DrainHolds, RecipientState, StreamRecipients};
use crate::nats::router::Router;
use crate::nats::subscriptions::{Audience, ClientId};
use crate::time::Time;

/// The most records of one exchange.
const RECORDS_MAX: u32 = 1_024;
/// The largest limit of bytes that one exchange fills. Larger ones are approached in pages.
const LAST_PAGE_BYTES: u64 = 4 * PAGE_BYTES as u64;
/// The intervals at which it checks whether its clients are still there, and have caught up.
const PRESENCE_INTERVAL: Duration = Duration::from_secs(1);
const CONGESTION_INTERVAL: Duration = Duration::from_millis(5);
/// How long a pull request waits for its client to reconnect, and the interval at which it checks.
pub(super) const RECONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const RECONNECT_INTERVAL: Duration = Duration::from_millis(100);

pub(super) struct ConsumerOutlet {
    router: Arc<Router>,
    pub(super) stream: Arc<KnownStream>,
    pub(super) id: u64,
    pub(super) idle_timeout: Option<Duration>,
    pub(super) takes_acks: bool,
    /// `None` unless each message is acknowledged by itself.
    pub(super) ack_wait: Option<Duration>,
    pub(super) config: ConsumerConfig,
    /// The consumer's counters, as of the last exchange.
    deliveries: u64,
    delivered_end: u64,
    undelivered: u64,
    /// Whether it was paused when it was last read.
    was_paused: bool,
    pulls: VecDeque<WaitingPull>,
    /// `None` unless it pushes to subscribers.
    pace: Option<PushPace>,
    /// The number of those subscribers.
    pub(super) bound: usize,
    /// Whether some client has yet to take its earlier messages.
    is_congested: bool,
    /// Whether the current exchange asks for all the bytes that a request has left.
    is_last_page: bool,
}

pub(super) struct WaitingPull {
    request: PullRequest,
    pub(super) requester: StreamRequester,
    /// Whether no exchange has ended since it arrived. It does not expire before one has.
    is_new: bool,
    /// Whether the current exchange takes records for it.
    is_served: bool,
    /// Whether its next message is taken alone, to find out exactly whether it fits.
    is_tight: bool,
    /// Since when nobody receives its replies. Meanwhile it takes nothing, and is not counted.
    absent_since: Option<Time>,
}

impl WaitingPull {
    pub(super) fn new(request: PullRequest, requester: StreamRequester) -> Self {
        Self {
            request,
            requester,
            is_new: true,
            is_served: false,
            is_tight: false,
            absent_since: None,
        }
    }

    /// Looks for its client, which may have reconnected.
    fn locate(
        &mut self,
        stream: &KnownStream,
        now: Time,
        holds: &mut DrainHolds,
    ) -> RecipientState {
        let mut state = self.state(stream, holds);
        if state == RecipientState::Absent && self.requester.follow_inbox() {
            state = self.state(stream, holds);
        }
        self.absent_since =
            (state == RecipientState::Absent).then_some(self.absent_since.unwrap_or(now));
        state
    }

    fn end(&self, code: u16, description: &str) {
        self.requester.send_status(&self.request.ending(code, description));
    }

    fn state(&self, stream: &KnownStream, holds: &mut DrainHolds) -> RecipientState {
        self.requester
            .user
            .router
            .with(|hub| hub.state_of(self.requester.recipients(Some(&stream.topic)), holds))
    }
}

impl ConsumerOutlet {
    pub(super) fn new(
        router: Arc<Router>,
        stream: Arc<KnownStream>,
        group: &FilteredGroup,
    ) -> Self {
        Self {
            router,
            stream,
            id: group.id,
            idle_timeout: group.definition.terms.idle_timeout,
            takes_acks: group.definition.terms.acks != AckMode::None,
            ack_wait: (group.definition.terms.acks == AckMode::Each)
                .then_some(group.definition.options.ack_timeout),
            config: ConsumerConfig::of(&group.name, &group.definition),
            deliveries: group.deliveries,
            delivered_end: group.delivered_end,
            undelivered: group.waiting,
            was_paused: group.is_paused,
            pulls: VecDeque::new(),
            pace: None,
            bound: 0,
            is_congested: false,
            is_last_page: false,
        }
    }

    /// Adopts the current state of the same consumer.
    pub(super) fn update(&mut self, stream: Arc<KnownStream>, group: &FilteredGroup) {
        let pulls = std::mem::take(&mut self.pulls);
        let pace = self.pace.take();
        *self = Self { pulls, pace, ..Self::new(Arc::clone(&self.router), stream, group) };
    }

    /// Sends a final status. Returns the new requests, which do not get it.
    pub(super) fn close(mut self, status: &[u8]) -> impl Iterator<Item = WaitingPull> + use<> {
        self.end_pulls(|it| (!it.is_new).then(|| status.to_vec()));
        self.pulls.into_iter()
    }

    pub(super) fn admit(&mut self, arrivals: impl ExactSizeIterator<Item = WaitingPull>) {
        let limit = usize::try_from(self.config.max_waiting).unwrap_or(0);
        if self.pulls.len() + arrivals.len() > limit {
            let holds = &mut DrainHolds::default();
            self.pulls.retain(|it| it.state(&self.stream, holds) != RecipientState::Absent);
        }
        for pull in arrivals {
            if let Some(refusal) = pull.request.refusal(&self.config) {
                pull.requester.send_status(&refusal);
            } else if self.pulls.len() < limit {
                self.pulls.push_back(pull);
            } else if !pull.request.has_heartbeats() {
                // A client that expects heartbeats would retry immediately, so it only misses them.
                pull.requester.send_status(&status(409, "Exceeded MaxWaiting", &[]));
            }
        }
    }

    /// Forgets the clients that stay away, ends expired requests, and sends heartbeats. Of the
    /// identities that subscribe to a deliver subject, the first one fetches for all.
    pub(super) fn tend(&mut self, identity: &Identity, now: Time, holds: &mut DrainHolds) {
        self.is_congested = false;
        self.expire(now);
        self.pulls.retain_mut(|pull| {
            let state = pull.locate(&self.stream, now, holds);
            pull.is_served = state == RecipientState::Ready;
            pull.is_new &= pull.is_served;
            self.is_congested |= state == RecipientState::Congested;
            pull.absent_since.is_none_or(|it| now < it + RECONNECT_TIMEOUT)
        });
        // nats.py relies on this when `max_ack_pending` holds back the rest of a batch.
        self.end_pulls(|it| {
            let is_over = it.request.ends_when_drained() && it.request.needs_heartbeat(now);
            is_over.then(|| status(404, "No Messages", &[]))
        });
        for at in 0..self.pulls.len() {
            if self.pulls[at].request.take_heartbeat(now) {
                self.pulls[at].requester.send_status(&self.heartbeat());
            }
        }
        if !self.config.is_push() {
            return;
        }
        let to = self.subscribers();
        let group = Some(self.config.deliver_group.as_bytes());
        let (bound, state) =
            self.router.with(|hub| (hub.bound_identities(to, group), hub.state_of(to, holds)));
        if bound.iter().min() != Some(identity) {
            self.pace = None;
            self.bound = 0;
            return;
        }
        self.bound = bound.len();
        self.is_congested = state != RecipientState::Ready;
        let pace = self.pace.get_or_insert_with(|| PushPace::new(now));
        if pace.take_heartbeat(&self.config, self.deliveries, now) {
            self.push_status(&self.heartbeat(), "");
        }
    }

    pub(super) fn dismiss(&mut self, client: ClientId) {
        self.end_pulls(|it| {
            (it.requester.user.client == client).then(|| it.request.ending(409, "Server Shutdown"))
        });
    }

    /// Ends the requests that cannot wait for the log to return.
    pub(super) fn endure_outage(&mut self, now: Time) {
        self.end_pulls(|it| {
            (it.request.no_wait || it.request.is_expired(now))
                .then(|| it.request.ending(408, "Request Timeout"))
        });
    }

    /// Chooses whom the next exchange serves, and returns what they have room for. The log applies
    /// one limit of bytes, so a request with such a limit is served alone.
    pub(super) fn demand(&mut self, now: Time) -> Option<RecordDemand> {
        self.is_last_page = false;
        let page = RecordDemand {
            records: RECORDS_MAX,
            bytes: PAGE_BYTES.into(),
            record_overhead: 0,
            takes_one: true,
        };
        if let Some(pace) = &self.pace {
            let bytes = pace.allowance(&self.config, now).min(page.bytes);
            return (bytes > 0 && !self.is_congested).then_some(RecordDemand { bytes, ..page });
        }
        let mut served = self.pulls.iter_mut().filter(|it| it.is_served);
        let WaitingPull {
            request: PullRequest { mut messages, bytes, has_received, .. },
            is_tight,
            ..
        } = *served.next()?;
        for other in served {
            other.is_served = bytes.is_none() && other.request.bytes.is_none();
            messages =
                messages.saturating_add(if other.is_served { other.request.messages } else { 0 });
        }
        let records = RECORDS_MAX.min(messages.try_into().unwrap_or(u32::MAX));
        let Some(bytes) = bytes else { return Some(RecordDemand { records, ..page }) };
        // The log counts a payload even if it is not delivered.
        let takes_one = self.config.headers_only && !has_received;
        let fitting = (bytes / u64::from(self.reply_bytes(1)) + 1).try_into().unwrap_or(u32::MAX);
        let records = if is_tight { 1 } else { records.min(fitting) };
        self.is_last_page = is_tight || bytes <= LAST_PAGE_BYTES;
        let bytes = if self.is_last_page { bytes } else { page.bytes };
        Some(RecordDemand { records, bytes, record_overhead: self.reply_bytes(records), takes_one })
    }

    /// Sends a message, and returns whether anybody has got it.
    pub(super) fn deliver(
        &mut self,
        record: &TakenRecord,
        mut message: StreamMessage,
        now: Time,
    ) -> bool {
        if self.config.headers_only {
            let payload = std::mem::take(&mut message.payload);
            message.add_header("Nats-Msg-Size", payload.len());
        }
        let reply = self.ack_subject(record);
        let bytes = message.bytes() + reply.len();
        let message = message.with_reply(reply.as_bytes());
        if let Some(pace) = &mut self.pace {
            // Another port may have taken it.
            self.deliveries = self.deliveries.max(record.delivery);
            self.delivered_end = self.delivered_end.max(record.offset.saturating_add(1));
            pace.delivered = record.delivery;
            pace.count(&self.config, bytes, now);
            let is_delivered =
                self.router.with(|hub| hub.deliver_stored(self.subscribers(), &message));
            self.control_flow();
            return is_delivered;
        }
        while let Some(mut pull) = self.next_served().or_else(|| self.next_with_room(bytes)) {
            let to = pull.requester.recipients(Some(&self.stream.topic));
            if self.router.with(|hub| hub.deliver_stored(to, &message)) {
                pull.request.receive(bytes, now);
                pull.is_tight = false;
                if !pull.request.is_complete() {
                    self.pulls.push_back(pull);
                } else if pull.request.bytes > Some(0) {
                    pull.end(409, "Batch Completed");
                }
                return true;
            }
        }
        false
    }

    /// Ends the requests for which an exchange has shown that they get no more.
    pub(super) fn conclude(&mut self, taken: &TakenRecords, demand: Option<RecordDemand>) {
        self.deliveries = taken.deliveries;
        self.delivered_end = taken.delivered_end;
        self.undelivered = taken.waiting;
        self.pulls.iter_mut().for_each(|it| it.is_new = false);
        let Some(demand) = demand else { return };
        // The status must directly follow the last messages, or nats.js does not pull again.
        let is_certain = !taken.records.is_empty() || demand.records == 1;
        if taken.is_cut && self.is_last_page && is_certain {
            self.next_served().inspect(|it| it.end(409, "Message Size Exceeds MaxBytes"));
        } else if taken.is_cut {
            self.pulls
                .iter_mut()
                .for_each(|it| it.is_tight = it.is_served && taken.records.is_empty());
        } else if !taken.has_more && (taken.waiting == 0 || self.is_paused()) {
            self.end_pulls(|it| {
                it.request.ends_when_drained().then(|| status(404, "No Messages", &[]))
            });
        } else if !taken.has_more {
            self.end_surplus_pulls(taken.waiting);
        }
    }

    /// While messages wait for acknowledgements, so do the requests without a wait. Those that earlier
    /// requests leave nothing for end.
    fn end_surplus_pulls(&mut self, waiting: u64) {
        let mut wanted = 0_u64;
        self.pulls.retain(|pull| {
            let is_surplus = pull.request.no_wait && !pull.request.has_received && waiting < wanted;
            if is_surplus {
                pull.requester.send_status(&status(408, "Requests Pending", &[]));
            } else {
                wanted = wanted.saturating_add(pull.request.messages);
            }
            !is_surplus
        });
    }

    fn is_paused(&self) -> bool {
        let now = self.router.node.wall().unix_ms();
        self.config.pause_until.map_or(self.was_paused, |until| now < until.unix_ms())
    }

    /// Handles the answer to a flow control request.
    pub(super) fn confirm(&mut self, request: u64) {
        self.pace.iter_mut().for_each(|it| it.confirm(request));
        self.control_flow();
    }

    /// Whether all its pull requests have had the records that were there before them.
    pub(super) fn awaits_news(&self) -> bool {
        self.pace.is_none() && self.pulls.iter().all(|it| !it.is_new && !it.request.no_wait)
    }

    /// The number of pull requests, if each has had a message.
    pub(super) fn workers(&self) -> Option<usize> {
        self.pulls.iter().all(|it| it.request.has_received).then(|| self.waiting())
    }

    pub(super) fn is_used(&self) -> bool {
        self.pace.is_some() || self.pulls.iter().any(|it| it.absent_since.is_none())
    }

    pub(super) fn waiting(&self) -> usize {
        self.pulls.iter().filter(|it| it.absent_since.is_none()).count()
    }

    /// When it must next be [tended](Self::tend).
    pub(super) fn deadline(&self, now: Time) -> Option<Time> {
        let check = now + if self.is_congested { CONGESTION_INTERVAL } else { PRESENCE_INTERVAL };
        let pushed = self.pace.as_ref().and_then(|it| it.deadline(&self.config, now));
        let pulled = self.pulls.iter().filter_map(|it| it.request.deadline());
        let absent = (self.waiting() < self.pulls.len()).then_some(now + RECONNECT_INTERVAL);
        // The port's search for subscribers wakes a push consumer.
        let checks = self.is_used() && (self.is_congested || self.pace.is_none());
        pulled.chain(pushed).chain(absent).chain(checks.then_some(check)).min()
    }

    fn expire(&mut self, now: Time) {
        self.end_pulls(|it| {
            (!it.is_new && it.request.is_expired(now))
                .then(|| it.request.ending(408, "Request Timeout"))
        });
    }

    /// Ends each request for which there is a status.
    fn end_pulls(&mut self, status: impl Fn(&WaitingPull) -> Option<Vec<u8>>) {
        self.pulls
            .retain(|pull| status(pull).inspect(|it| pull.requester.send_status(it)).is_none());
    }

    fn next_served(&mut self) -> Option<WaitingPull> {
        self.pulls.remove(self.pulls.iter().position(|it| it.is_served)?)
    }

    /// Returns a request for a message whose own has ended, as they do during an outage.
    fn next_with_room(&mut self, bytes: usize) -> Option<WaitingPull> {
        let has_room = |it: &WaitingPull| it.absent_since.is_none() && it.request.has_room(bytes);
        self.pulls.remove(self.pulls.iter().position(has_room)?)
    }

    fn control_flow(&mut self) {
        if let Some(request) = self.pace.as_mut().and_then(|it| it.take_request(&self.config)) {
            self.push_status(&status(100, "FlowControl Request", &[]), &self.flow_subject(request));
        }
    }

    fn push_status(&self, headers: &[u8], reply: &str) {
        let to = self.subscribers();
        let message =
            Message { subject: to.subject, reply: reply.as_bytes(), headers, payload: b"" };
        self.router.with(|hub| hub.deliver_stored(to, &message));
    }

    fn heartbeat(&self) -> Vec<u8> {
        let headers = status(
            100,
            "Idle Heartbeat",
            &[("Nats-Last-Consumer", &self.deliveries), ("Nats-Last-Stream", &self.delivered_end)],
        );
        let mut heartbeat = StreamMessage { headers, ..StreamMessage::default() };
        if let Some(request) = self.pace.as_ref().and_then(|it| it.asked) {
            heartbeat.add_header("Nats-Consumer-Stalled", self.flow_subject(request));
        }
        heartbeat.headers
    }

    fn subscribers(&self) -> StreamRecipients<'_> {
        StreamRecipients {
            subject: self.config.deliver_subject.as_bytes(),
            audience: Audience::All,
            topic: Some(&self.stream.topic),
        }
    }

    /// Estimates the size of the reply subjects of the next deliveries, which clients count too.
    fn reply_bytes(&self, records: u32) -> u32 {
        let ahead = if self.undelivered == 0 {
            records.into()
        } else {
            self.undelivered.min(records.into())
        };
        let last = TakenRecord {
            offset: self.delivered_end.saturating_add(ahead),
            time: self.router.node.wall().unix_ms(),
            delivery: self.deliveries + ahead,
            tries: 1,
            waiting: self.undelivered.saturating_sub(1),
        };
        self.ack_subject(&last).len().try_into().unwrap_or(u32::MAX)
    }

    fn ack_subject(&self, record: &TakenRecord) -> String {
        acks::subject(&self.stream.config.name, &self.config.name, self.id, record)
    }

    fn flow_subject(&self, request: u64) -> String {
        format!("$JS.FC.{}.{}.{request}", self.stream.config.name, self.config.name)
    }
}
