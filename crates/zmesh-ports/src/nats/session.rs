//! Shell: One NATS connection: runs the client's operations in order, and writes its outbox.
//!
//! A `PING`, or a message that leaves the port, waits for the client's earlier subscriptions to take
//! effect in the mesh. So a `PONG` confirms them, and no reply can overtake the subscription to its
//! subject.

mod publishing;
mod rights;

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::future::poll_fn;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Buf;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use zmesh_base::erased;
use zmesh_base::limit::{NATS_CONNECT_TIMEOUT, NATS_UNANSWERED_PINGS, STOP_GRACE};
use zmesh_node::Node;

use super::calls::{self, ClientCalls};
use super::decoder::{self, Message, NatsInput, Operation};
use super::frame;
use super::inboxes::is_inbox;
use super::info::{ClientTransport, Connect, Notice};
use super::jetstream::{ClientWorkload, StreamUser};
use super::outboxes::Pause;
use super::router::{Destinations, QueueMembership, RECONNECT_TIMEOUT};
use super::shared::Shared;
use super::subscriptions::{self, ClientId};
use super::trie::{is_pattern, is_subject, is_wildcard, words};
use crate::access::Rights;
use crate::memory::Priority;
use crate::port::ClientStream;
use crate::port::caller::{Caller, RightsChanges};
use crate::port::charge::Charge;
use crate::port::credentials::Credentials;
use crate::port::problem::Problem;
use crate::port::socket::{Ended, Socket};
use crate::time::Time;

/// How long a stopping port serves an idle client, for the messages that are on their way to it.
const LAME_DUCK: Duration = Duration::from_millis(800);
/// How long a stopping port reads on, for what a client has sent before it saw the connection end.
const LINGER: Duration = Duration::from_secs(1);
/// The interval at which a stopping port checks whether a silent client's requests have ended.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// How long the `PING` of a queue group member waits for an `UNSUB` behind it, and the least time
/// between two such waits, so that a client which flushes often is not slowed down.
const DRAIN_WAIT: Duration = Duration::from_millis(2);
const DRAIN_WAIT_INTERVAL: Duration = Duration::from_millis(50);
/// How long the `PING` after an `UNSUB` waits for the messages that are being taken from a stream.
const DELIVERY_WAIT: Duration = Duration::from_secs(1);
/// The input after which other connections get a turn.
const TURN_BYTES: usize = 32 << 10;

pub(super) const NO_SLOT: &str = "maximum connections exceeded";

pub(super) struct Session<'a> {
    port: &'a Shared,
    caller: &'a Caller,
    socket: Socket<'a>,
    client: ClientId,
    ip: Option<IpAddr>,
    transport: ClientTransport,
    options: Connect,
    /// `None` until the client has authenticated.
    credentials: Option<Credentials>,
    /// The handle on behalf of the client, and its rights as of the last of the `changes`.
    node: Node,
    rights: Rights,
    changes: RightsChanges<'a>,
    /// The ports that the first `INFO` has listed, until the first `PING`.
    first_urls: Option<Vec<String>>,
    /// The memory of the subscriptions.
    charge: Charge,
    /// Whether the router has to settle: once, and after the subscriptions have changed.
    has_changes: bool,
    /// Whether the client may publish: the node has had its links, and knew the served subjects.
    is_linked: bool,
    /// Whether a message of the client may be queued for a queue group member of this port.
    has_queued: bool,
    /// The last subject and its reach. That holds for everything that was received before.
    last: (Vec<u8>, Option<Destinations>),
    pings: u8,
    calls: ClientCalls,
    /// The client as JetStream knows it. `None` until it is needed, and after its rights have changed.
    stream_user: Option<Arc<StreamUser>>,
    workload: ClientWorkload,
    has_pulled: bool,
    /// Whether there was an `UNSUB` since the last `PING`.
    has_unsubscribed: bool,
    /// Whether the last message has filled the workload.
    is_ahead: bool,
    /// Whether the streams were refreshed after the current input had arrived.
    knows_streams: bool,
    /// When a `PING` may next wait for an `UNSUB`. `None` until the client joins a queue group.
    next_drain_wait: Option<Time>,
    /// When the port began to stop.
    stop_began: Option<Time>,
    /// The queue groups that a stopping port stands in for until the client has reconnected.
    held: Vec<QueueMembership>,
}

/// Why a connection closes: the error for the client, if any.
struct CloseReason(Option<String>);

impl CloseReason {
    fn with(error: impl ToString) -> Self {
        Self(Some(error.to_string()))
    }
}

impl From<Ended> for CloseReason {
    fn from(ended: Ended) -> Self {
        match ended {
            Ended::Gone => Self(None),
            // After any other form of error, most libraries would not reconnect.
            Ended::Refused(problem) => Self::with(format_args!("Permissions Violation: {problem}")),
        }
    }
}

/// What the next operation has to wait for.
enum Wait {
    /// The messages that were being taken from streams when the client unsubscribed.
    Deliveries,
    /// The `UNSUB` of a client that may be draining.
    Drain,
    /// The rest of an operation of at least this size.
    Input(usize),
    /// The first links of a node that has just started.
    Links,
    Mesh,
    /// The log, which has yet to take earlier messages.
    Streams,
    Subscribers(Pause),
}

impl<'a> Session<'a> {
    pub(super) fn new(
        port: &'a Shared,
        stream: &'a mut ClientStream,
        caller: &'a Caller,
        notice: &Notice<'_>,
    ) -> Self {
        Self {
            port,
            caller,
            socket: Socket::new(stream, caller),
            client: port.router.with(|hub| hub.outboxes.open(caller.id())),
            ip: notice.client_ip,
            transport: notice.transport,
            options: Connect::default(),
            credentials: None,
            node: port.router.node.clone(),
            rights: caller.credentials().rights(),
            changes: caller.changes(),
            first_urls: Some(notice.urls.to_vec()),
            charge: Charge::default(),
            has_changes: !port.router.has_settled(),
            is_linked: false,
            has_queued: false,
            last: (Vec::new(), None),
            pings: 0,
            calls: ClientCalls::new(),
            stream_user: None,
            workload: ClientWorkload::default(),
            has_pulled: false,
            has_unsubscribed: false,
            is_ahead: false,
            knows_streams: false,
            next_drain_wait: None,
            stop_began: None,
            held: Vec::new(),
        }
    }

    /// Serves the client until the connection should close.
    pub(super) async fn run(mut self, stop: watch::Receiver<()>) {
        let Err(CloseReason(error)) = self.serve(stop).await;
        let router = &self.port.router;
        if self.is_stopping() {
            self.held.extend(router.hold_groups(self.client));
            if self.has_pulled {
                self.port.jetstream.dismiss(self.client).await;
            }
        }
        router.with(|hub| hub.dismiss(self.client));
        if let Some(error) = &error {
            tracing::debug!(error, "NATS: closing a connection");
            self.send(&frame::error(error));
        }
        let is_open = (error.is_some() || self.is_stopping()) && self.flush().await.is_ok();
        let is_stopping = self.is_stopping();
        let held = self.held.clone();
        let reading = async {
            if is_open && error.is_none() {
                let _gone_or_late = timeout(LINGER, self.read_on()).await;
            }
            if is_stopping {
                let drained = router.with(|hub| hub.drained(self.client));
                let finished = self.workload.finished();
                let _late = timeout(LINGER, async { tokio::join!(drained, finished) }).await;
            }
        };
        let handing_over = async {
            if is_stopping {
                router.hand_over(&held).await;
            }
        };
        tokio::join!(reading, handing_over);
    }

    /// Ends the connection for the client, and runs the operations that are still on their way.
    async fn read_on(&mut self) -> Result<Infallible, CloseReason> {
        self.socket.half_close().await?;
        loop {
            let wants = self.run_received().await?;
            self.socket.fill(wants).await?;
        }
    }

    #[erased]
    async fn serve(&mut self, mut stop: watch::Receiver<()>) -> Result<Infallible, CloseReason> {
        let port = self.port;
        let client = self.client;
        let clock = self.caller.clock();
        let mut stopped = pin!(stop.changed());
        let mut timer = pin!(sleep(NATS_CONNECT_TIMEOUT));
        loop {
            let wants = self.run_received().await?;
            self.continue_stop()?;
            let delay = tokio::select! {
                biased;
                _ = &mut stopped, if !self.is_stopping() => self.begin_stop(),
                () = &mut timer => self.time_out()?,
                () = self.changes.arrival() => continue,
                filled = self.socket.fill_with_backpressure(wants) => { filled?; continue }
                () = ready(port, client) => continue,
            };
            timer.as_mut().reset(clock.instant(clock.now() + delay));
        }
    }

    /// Runs the complete operations and writes the outbox. Returns the least size of the next one.
    async fn run_received(&mut self) -> Result<usize, CloseReason> {
        let router = &self.port.router;
        let mut turn_bytes = 0;
        loop {
            if self.changes.take() {
                self.refresh_rights()?;
            }
            let mut input = std::mem::take(self.socket.input());
            let mut rest = &input[..];
            let wait = self.run_operations(&mut rest).await?;
            let size = input.len() - rest.len();
            input.advance(size);
            *self.socket.input() = input;
            turn_bytes += size;
            match wait {
                Wait::Input(wants) if self.socket.fill_now(wants) => {}
                Wait::Input(wants) => {
                    let received = self.socket.input().len();
                    if turn_bytes > TURN_BYTES {
                        self.flush_during(router.pause(Pause::Yield)).await?;
                    } else {
                        self.flush().await?;
                    }
                    // A flush that has to wait also reads.
                    if self.socket.input().len() == received {
                        return Ok(wants);
                    }
                    turn_bytes = 0;
                }
                Wait::Deliveries => {
                    let drained = router.with(|hub| hub.drained(self.client));
                    self.flush_during(async { _ = timeout(DELIVERY_WAIT, drained).await }).await?;
                    self.has_unsubscribed = false;
                }
                Wait::Drain => self.unsubscribe_early().await?,
                Wait::Links => {
                    self.flush_during(zmesh_node::__private::linked(&router.node)).await?;
                    self.flush_during(router.node.learn_subjects()).await?;
                    self.flush_during(Box::pin(self.port.jetstream.learn_streams())).await?;
                    self.is_linked = true;
                }
                Wait::Mesh => {
                    self.subscribe_early();
                    self.flush_during(router.settle()).await?;
                    self.has_changes = false;
                    self.has_queued = false;
                }
                Wait::Streams => {
                    self.flush_during(self.workload.relieved(self.caller.budget())).await?;
                    self.is_ahead = false;
                }
                Wait::Subscribers(pause) => self.flush_during(router.pause(pause)).await?,
            }
        }
    }

    /// Runs operations and removes them from `input`, until one has to wait.
    async fn run_operations(&mut self, input: &mut &[u8]) -> Result<Wait, CloseReason> {
        self.last.1 = None;
        self.knows_streams = false;
        loop {
            let decoded =
                decoder::decode(input, self.port.info.payload_max).map_err(CloseReason::with)?;
            let (operation, size) = match decoded {
                NatsInput::Complete(operation, size) => (operation, size),
                NatsInput::Wants(size) => return Ok(Wait::Input(size)),
            };
            if self.credentials.is_none() && !matches!(operation, Operation::Connect(_)) {
                self.authenticate(None, "")?;
            }
            let mut pause = None;
            match operation {
                Operation::Connect(json) => self.connect(json)?,
                Operation::Ping if self.may_be_draining() => return Ok(Wait::Drain),
                Operation::Ping if self.has_changes || self.has_queued => return Ok(Wait::Mesh),
                Operation::Ping if self.has_unsubscribed => return Ok(Wait::Deliveries),
                Operation::Ping => self.pong(),
                Operation::Pong => {}
                Operation::Publish(_) if !self.is_linked => return Ok(Wait::Links),
                Operation::Publish(_) if self.is_ahead => return Ok(Wait::Streams),
                Operation::Publish(it) if self.has_changes && self.leaves_port(&it) => {
                    return Ok(Wait::Mesh);
                }
                Operation::Publish(message) => pause = self.publish(&message).await,
                Operation::Subscribe { pattern, group, sid } => self.subscribe(sid, pattern, group),
                Operation::Unsubscribe { sid, after } => self.unsubscribe(sid, after),
            }
            *input = &input[size..];
            self.pings = 0;
            self.socket.end_request();
            if let Some(pause) = pause {
                return Ok(Wait::Subscribers(pause));
            }
        }
    }

    fn connect(&mut self, json: &[u8]) -> Result<(), CloseReason> {
        let mut options = Connect::decode(json).map_err(CloseReason::with)?;
        let (user, secret) = options.take_credentials();
        self.authenticate(user.as_deref(), &secret)?;
        self.port.router.with(|hub| {
            hub.outboxes.get(self.client).into_iter().for_each(|outbox| {
                outbox.supports_headers = options.headers;
            });
        });
        self.options = options;
        self.acknowledge();
        Ok(())
    }

    /// Answers a `PING`. Until the first `PONG`, clients accept no further `INFO`.
    fn pong(&mut self) {
        self.send(b"PONG\r\n");
        let Some(first_urls) = self.first_urls.take() else { return };
        if self.options.protocol > 0 {
            self.port.router.with(|hub| {
                hub.outboxes
                    .get(self.client)
                    .into_iter()
                    .for_each(|it| it.accepts_info = Some(self.transport));
            });
            if self.is_stopping() || first_urls != self.port.urls(self.transport) {
                self.inform();
            }
        }
    }

    /// Whether a message is published to the mesh, or becomes a call.
    fn leaves_port(&self, message: &Message<'_>) -> bool {
        let router = &self.port.router;
        router.reach(message.subject) != Destinations::Port
            || (!message.reply.is_empty() && calls::is_served(&router.node, message.subject))
    }

    /// Adds the subscriptions that have already arrived, so that one confirmation covers them all.
    /// It stops at one that could get an earlier message of this client.
    fn subscribe_early(&mut self) {
        let input = std::mem::take(self.socket.input());
        let mut rest = &input[..];
        let mut published = BTreeSet::new();
        while let Ok(NatsInput::Complete(operation, size)) =
            decoder::decode(rest, self.port.info.payload_max)
        {
            match operation {
                Operation::Publish(message) => drop(published.insert(message.subject)),
                Operation::Subscribe { pattern, group: None, sid } => {
                    let is_apart = is_pattern(pattern)
                        && !words(pattern).any(is_wildcard)
                        && !published.contains(pattern);
                    if !is_apart || self.try_subscribe(sid, pattern, None).is_err() {
                        break;
                    }
                }
                Operation::Unsubscribe { after: 1.., .. } | Operation::Pong => {}
                Operation::Connect(_)
                | Operation::Ping
                | Operation::Subscribe { .. }
                | Operation::Unsubscribe { .. } => break,
            }
            rest = &rest[size..];
        }
        *self.socket.input() = input;
    }

    /// Returns where the messages of a subject have to go, or reports that it is invalid.
    fn reach(&mut self, subject: &[u8]) -> Option<Destinations> {
        if self.last.1.is_none() || self.last.0 != subject {
            let is_valid = is_subject(subject);
            if !is_valid || self.options.pedantic && words(subject).any(is_wildcard) {
                self.send(&frame::error("Invalid Publish Subject"));
            }
            subject.clone_into(&mut self.last.0);
            self.last.1 = is_valid.then(|| self.port.router.reach(subject));
        }
        self.last.1
    }

    fn subscribe(&mut self, sid: &[u8], pattern: &[u8], group: Option<&[u8]>) {
        if !is_pattern(pattern) {
            return self.send(&frame::error("Invalid Subject"));
        }
        match self.try_subscribe(sid, pattern, group) {
            Ok(()) => self.acknowledge(),
            Err(problem) => self.send(&frame::denied_subscription(pattern, group, problem)),
        }
    }

    fn try_subscribe(
        &mut self,
        sid: &[u8],
        pattern: &[u8],
        group: Option<&[u8]>,
    ) -> Result<(), Problem> {
        self.check_subscription(pattern)?;
        if self.port.router.with(|hub| hub.table.has_sid(self.client, sid)) {
            return Ok(());
        }
        // A stopping port attracts no work. The client joins again when it has reconnected.
        if self.is_stopping() && group.is_some() {
            return Ok(());
        }
        self.reserve(subscriptions::memory_of(sid, pattern))?;
        self.has_changes |= !is_inbox(pattern);
        self.port.router.resubscribed.notify_one();
        if group.is_some() {
            self.next_drain_wait = Some(self.caller.clock().now() + DRAIN_WAIT_INTERVAL);
        }
        let router = &self.port.router;
        let Some(id) = router.subscribe(self.client, sid, pattern, group)? else { return Ok(()) };
        self.offer(id, pattern).inspect_err(|_| _ = router.unsubscribe(self.client, sid, 0))
    }

    fn unsubscribe(&mut self, sid: &[u8], after: u64) {
        self.has_changes |= self.port.router.unsubscribe(self.client, sid, after);
        self.has_unsubscribed = true;
        let _shrinks = self.reserve(0);
        self.acknowledge();
    }

    fn may_be_draining(&self) -> bool {
        self.next_drain_wait.is_some_and(|at| at <= self.caller.clock().now())
    }

    /// Applies the `UNSUB`s that directly follow a `PING`. When `nats-py` drains, it writes them in
    /// that order, and discards the messages that arrive after the `PONG`.
    async fn unsubscribe_early(&mut self) -> Result<(), CloseReason> {
        self.flush().await?;
        let _buffers_input = timeout(DRAIN_WAIT, self.socket.closed()).await;
        self.next_drain_wait = Some(self.caller.clock().now() + DRAIN_WAIT_INTERVAL);
        let port = self.port;
        let mut rest = &self.socket.input()[..];
        while let Ok(NatsInput::Complete(operation, size)) =
            decoder::decode(rest, port.info.payload_max)
        {
            if let Operation::Unsubscribe { sid, after: 0 } = operation {
                self.has_changes |= port.router.unsubscribe(self.client, sid, 0);
                self.has_unsubscribed = true;
            } else if !matches!(operation, Operation::Ping) {
                break;
            }
            rest = &rest[size..];
        }
        Ok(())
    }

    /// Reserves the memory of the subscriptions, and `more` bytes.
    fn reserve(&mut self, more: usize) -> Result<(), Problem> {
        let memory = self.port.router.with(|hub| hub.table.memory(self.client));
        self.charge.set(self.caller, Priority::Subscription, memory + more)
    }

    fn is_stopping(&self) -> bool {
        self.stop_began.is_some()
    }

    /// Enters lame duck mode. Returns the least time until the connection closes.
    fn begin_stop(&mut self) -> Duration {
        self.stop_began = Some(self.caller.clock().now());
        self.port.router.begin_handover(self.client);
        let accepts_info = self
            .port
            .router
            .with(|hub| hub.outboxes.get(self.client).is_some_and(|it| it.accepts_info.is_some()));
        if accepts_info {
            self.inform();
        }
        LAME_DUCK
    }

    /// Closes the connection to a stopping port once no request is in flight.
    fn continue_stop(&mut self) -> Result<(), CloseReason> {
        let Some(began) = self.stop_began else { return Ok(()) };
        let now = self.caller.clock().now();
        if now < began + LAME_DUCK && self.credentials.is_some() {
            return Ok(());
        }
        self.held.extend(self.port.router.hold_groups(self.client));
        // The last member of a queue group may never be idle, and needs time to reconnect.
        let grace = if self.held.is_empty() { STOP_GRACE } else { STOP_GRACE - RECONNECT_TIMEOUT };
        let is_late = now >= began + grace;
        if is_late {
            self.calls.cut_off();
        }
        let is_answered = self
            .port
            .router
            .with(|hub| hub.outboxes.get(self.client).is_none_or(|it| it.unanswered.is_empty(now)));
        if self.calls.is_empty() && (is_answered || is_late) {
            Err(CloseReason(None))
        } else {
            Ok(())
        }
    }

    /// Handles the timer, and returns the time until it fires again.
    fn time_out(&mut self) -> Result<Duration, CloseReason> {
        if self.is_stopping() {
            return Ok(IDLE_CHECK_INTERVAL);
        }
        match self.credentials {
            None if self.caller.needs_token() => {
                return Err(CloseReason::with("Authentication Timeout"));
            }
            _ if self.pings >= NATS_UNANSWERED_PINGS => {
                return Err(CloseReason::with("Stale Connection"));
            }
            None | Some(_) => self.send(b"PING\r\n"),
        }
        self.pings += 1;
        Ok(self.port.ping_interval)
    }

    fn inform(&self) {
        let urls = &self.port.urls(self.transport);
        let is_stopping = self.is_stopping();
        let client_id = self.client.serial;
        let asks_for_token = self.caller.accepts_tokens();
        let notice = Notice {
            transport: self.transport,
            client_id,
            client_ip: self.ip,
            urls,
            is_stopping,
            asks_for_token,
        };
        self.send(&self.port.info_line(&notice));
    }

    fn acknowledge(&self) {
        if self.options.verbose {
            self.send(b"+OK\r\n");
        }
    }

    fn send(&self, line: &[u8]) {
        self.port.router.with(|hub| hub.outboxes.send_line(self.client, line));
    }

    /// Writes the outbox.
    async fn flush(&mut self) -> Result<(), CloseReason> {
        let is_evicted = self.port.router.exchange(self.client, self.socket.output());
        loop {
            // A client must not keep a subscription by reading slowly.
            tokio::select! {
                biased;
                () = self.changes.arrival() => {}
                flushed = self.socket.flush() => break flushed?,
            }
            self.changes.take();
            self.refresh_rights()?;
        }
        if is_evicted { Err(CloseReason(None)) } else { Ok(()) }
    }

    /// Waits for `future`, and writes the outbox meanwhile.
    async fn flush_during(&mut self, future: impl Future<Output = ()>) -> Result<(), CloseReason> {
        let mut future = pin!(future);
        loop {
            self.flush().await?;
            tokio::select! {
                biased;
                () = &mut future => return Ok(()),
                () = ready(self.port, self.client) => {}
            }
        }
    }
}

impl Drop for Session<'_> {
    fn drop(&mut self) {
        self.port.router.release(&self.held);
        self.port.router.disconnect(self.client);
    }
}

/// Waits until a client's outbox has something to write.
async fn ready(port: &Shared, client: ClientId) {
    poll_fn(|cx| port.router.with(|hub| hub.outboxes.poll_ready(client, cx))).await;
}
