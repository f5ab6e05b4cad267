//! The transport of a simulated machine, which can hang, lag, stall, die, or be unable to dial some
//! ports.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::{Instant, Sleep, sleep};
use zmesh::Address;
use zmesh::keys::AllowList;
use zmesh::transport::memory::{MemoryTransport, Network};
use zmesh::transport::{BindError, Counters, Transport};
use zmesh_base::Incarnation;
use zmesh_transport::transport::{
    DialError, Event, LinkId, Options, Report, Route, RoutingId, SendError,
};

#[derive(Clone)]
pub(super) struct Machine(Arc<Mutex<State>>);

struct State {
    inner: MemoryTransport,
    blocked: Vec<Address>,
    hung_until: Instant,
    lag: Duration,
    /// The node whose frames are held.
    stalled: Option<Incarnation>,
    held: VecDeque<Event>,
    /// Events that have arrived, and when the node gets them.
    delayed: VecDeque<(Instant, Event)>,
    timer: Pin<Box<Sleep>>,
    waker: Option<Waker>,
}

pub(super) fn address(port: u16) -> Address {
    Address::tcp("memory", port)
}

impl Machine {
    pub(super) fn new(network: &Network, blocked: &[u16]) -> Self {
        Self(Arc::new(Mutex::new(State {
            inner: network.transport(Options::default()),
            blocked: blocked.iter().copied().map(address).collect(),
            hung_until: Instant::now(),
            lag: Duration::ZERO,
            stalled: None,
            held: VecDeque::new(),
            delayed: VecDeque::new(),
            timer: Box::pin(sleep(Duration::ZERO)),
            waker: None,
        })))
    }

    /// Reads nothing for this long.
    pub(super) fn hang(&self, time: Duration) {
        self.0.lock().hung_until = Instant::now() + time;
    }

    /// Gets the frames of one node only after this time, as with TCP during an outage.
    pub(super) fn stall(&self, from: Incarnation, time: Duration) {
        let until = Instant::now() + time;
        self.0.lock().stalled = Some(from);
        let machine = self.clone();
        tokio::spawn(async move {
            tokio::time::sleep_until(until).await;
            let state = &mut *machine.0.lock();
            state.stalled = None;
            state.delayed.extend(state.held.drain(..).map(|event| (until, event)));
            state.waker.take().into_iter().for_each(Waker::wake);
        });
    }

    pub(super) fn lag(&self, lag: Duration) {
        self.0.lock().lag = lag;
    }

    /// Breaks all connections without a goodbye, for good.
    pub(super) fn kill(&self) {
        let mut state = self.0.lock();
        state.inner = Network::new(0).transport(Options::default());
        state.delayed.clear();
        state.waker.take().into_iter().for_each(Waker::wake);
    }

    /// Drops what this machine sends to the other.
    pub(super) fn cut(&self, other: &Self, network: &Network) {
        network.cut(self.0.lock().inner.station(), other.0.lock().inner.station());
    }

    pub(super) fn partition(&self, other: &Self, network: &Network) {
        network.partition(self.0.lock().inner.station(), other.0.lock().inner.station());
    }
}

impl State {
    fn poll_until(&mut self, due: Instant, cx: &mut Context<'_>) -> Poll<()> {
        if due <= Instant::now() {
            return Poll::Ready(());
        }
        self.timer.as_mut().reset(due);
        self.timer.as_mut().poll(cx)
    }
}

/// The field `from` of a frame's first envelope.
fn sender_of(event: &Event) -> Option<Incarnation> {
    let Event::Message { message, .. } = event else { return None };
    Some(Incarnation(u64::from_le_bytes(*message.get(24..)?.first_chunk()?)))
}

impl Transport for Machine {
    fn bind(&mut self, address: &Address) -> Result<Address, BindError> {
        self.0.lock().inner.bind(address)
    }

    fn unbind(&mut self) {
        self.0.lock().inner.unbind();
    }

    fn dial(&mut self, link: LinkId, to: &Address, id: RoutingId) -> Result<(), DialError> {
        let mut state = self.0.lock();
        let to = if state.blocked.contains(to) { &address(9_999) } else { to };
        state.inner.dial(link, to, id)
    }

    fn hang_up(&mut self, link: LinkId) {
        self.0.lock().inner.hang_up(link);
    }

    fn send(&mut self, route: Route, message: &Bytes) -> Result<(), SendError> {
        self.0.lock().inner.send(route, message)
    }

    fn poll_event(&mut self, cx: &mut Context<'_>) -> Poll<Event> {
        let state = &mut *self.0.lock();
        state.waker = Some(cx.waker().clone());
        ready!(state.poll_until(state.hung_until, cx));
        while let Poll::Ready(event) = state.inner.poll_event(cx) {
            if state.stalled.is_some() && state.stalled == sender_of(&event) {
                state.held.push_back(event);
            } else {
                state.delayed.push_back((Instant::now() + state.lag, event));
            }
        }
        let Some(&(due, _)) = state.delayed.front() else { return Poll::Pending };
        ready!(state.poll_until(due, cx));
        Poll::Ready(state.delayed.pop_front().unwrap().1)
    }

    fn next_report(&mut self) -> Option<Report> {
        let mut state = self.0.lock();
        if state.delayed.is_empty() { state.inner.next_report() } else { None }
    }

    fn allow(&mut self, allowed: Arc<AllowList>) {
        self.0.lock().inner.allow(allowed);
    }

    fn counters(&self) -> Counters {
        self.0.lock().inner.counters()
    }
}
