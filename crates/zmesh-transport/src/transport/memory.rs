//! Shell: An in-process network for simulations and for users' tests.
//!
//! The page of `zmesh::transport::memory` describes it for users.

use std::collections::BTreeMap;
use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Sleep;

mod core;

use zmesh_base::internals;

use self::core::Core;
use super::{
    Address, BindError, Counters, DialError, Event, LinkId, Options, Report, Route, RoutingId,
    SendError, Transport,
};
use crate::time::{Clock, Time};

/// Identifies a transport within its network.
#[derive(Clone, Copy, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub struct Station(u64);

/// The faults injected into every connection.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Faults {
    /// The minimum delay of a message or connection attempt [default: 0].
    pub delay_min: Duration,
    /// The maximum delay [default: 0]. Messages in one direction stay in order.
    pub delay_max: Duration,
    /// The probability that a message is lost, 0 to 1 [default: 0].
    pub loss: f64,
}

impl Default for Faults {
    fn default() -> Self {
        Self { delay_min: Duration::ZERO, delay_max: Duration::ZERO, loss: 0.0 }
    }
}

/// A simulated network. Clones share the same network.
#[derive(Clone)]
pub struct Network {
    hub: Arc<Mutex<NetworkHub>>,
}

struct NetworkHub {
    core: Core,
    wakers: BTreeMap<Station, Waker>,
    time_source: TimeSource,
}

/// The source of the network's time.
enum TimeSource {
    /// Set manually through [`Network::advance`].
    Manual(Time),
    /// The runtime's clock, started on first use.
    Runtime(Option<Clock>),
}

impl TimeSource {
    fn now(&mut self) -> Time {
        match self {
            Self::Manual(now) => *now,
            Self::Runtime(clock) => clock.get_or_insert_with(Clock::start).now(),
        }
    }
}

#[internals]
impl Network {
    /// A network without faults that draws every random choice from `seed`.
    pub fn new(seed: u64) -> Self {
        Self::with_time_source(seed, TimeSource::Runtime(None))
    }

    /// Like [`new`](Self::new), but with a manual clock that moves only when
    /// advanced, so that transports on several runtimes agree on the time.
    pub fn by_hand(seed: u64) -> Self {
        Self::with_time_source(seed, TimeSource::Manual(Time::ZERO))
    }

    fn with_time_source(seed: u64, time_source: TimeSource) -> Self {
        let hub = NetworkHub { core: Core::new(seed), wakers: BTreeMap::new(), time_source };
        Self { hub: Arc::new(Mutex::new(hub)) }
    }

    /// Sets the [manual clock](Self::by_hand) to `to`, and wakes the transports that have received
    /// something. Has no effect on a network that uses the runtime's clock.
    #[internal]
    pub(crate) fn advance(&self, to: Time) {
        if let TimeSource::Manual(now) = &mut self.hub.lock().time_source {
            *now = to;
        }
        self.with(|core, now| core.handle(now));
    }

    /// A new transport in this network.
    pub fn transport(&self, options: Options) -> MemoryTransport {
        let station = self.hub.lock().core.join(options);
        MemoryTransport { network: self.clone(), station, sleep: None }
    }

    /// Injects `faults` from now on.
    pub fn set_faults(&self, faults: Faults) {
        self.hub.lock().core.faults = faults;
    }

    /// Limits the bandwidth of each direction of each connection. It is unlimited by default.
    pub fn set_rate(&self, bytes_per_second: u32) {
        self.hub.lock().core.rate = Some(bytes_per_second.max(1));
    }

    /// Drops all traffic from one station to the other, but not in the reverse direction. Links
    /// between the two become not ready after three seconds, simulating a heartbeat timeout.
    pub fn cut(&self, from: Station, to: Station) {
        self.with(|core, now| core.cut(now, from, to));
    }

    /// Cuts both directions between two stations.
    pub fn partition(&self, one: Station, other: Station) {
        self.cut(one, other);
        self.cut(other, one);
    }

    /// Removes all cuts. Configured faults remain.
    pub fn heal(&self) {
        self.with(|core, now| core.heal(now));
    }

    /// Runs `action` at the current time and wakes the affected transports.
    fn with<T>(&self, action: impl FnOnce(&mut Core, Time) -> T) -> T {
        let mut hub = self.hub.lock();
        let now = hub.time_source.now();
        let result = action(&mut hub.core, now);
        let touched = hub.core.take_touched();
        let wakers: Vec<Waker> =
            touched.iter().filter_map(|station| hub.wakers.remove(station)).collect();
        drop(hub);
        wakers.into_iter().for_each(Waker::wake);
        result
    }
}

impl fmt::Debug for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Network")
    }
}

/// A [`Transport`] within a [`Network`].
///
/// Must be used within a tokio runtime that has time enabled; it panics elsewhere.
#[derive(Debug)]
pub struct MemoryTransport {
    network: Network,
    station: Station,
    sleep: Option<Pin<Box<Sleep>>>,
}

impl MemoryTransport {
    /// The id of this transport, for [`Network::cut`].
    pub fn station(&self) -> Station {
        self.station
    }

    /// Polls a timer for the network's next deadline.
    fn poll_deadline(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let hub = self.network.hub.lock();
        let (TimeSource::Runtime(Some(clock)), Some(deadline)) =
            (&hub.time_source, hub.core.next_deadline())
        else {
            return Poll::Pending;
        };
        let deadline = clock.instant(deadline);
        drop(hub);
        let sleep = match &mut self.sleep {
            Some(sleep) if sleep.deadline() == deadline => sleep,
            Some(sleep) => {
                sleep.as_mut().reset(deadline);
                sleep
            }
            none => none.insert(Box::pin(tokio::time::sleep_until(deadline))),
        };
        sleep.as_mut().poll(cx)
    }
}

impl Transport for MemoryTransport {
    fn bind(&mut self, address: &Address) -> Result<Address, BindError> {
        self.network.with(|core, now| core.bind(now, self.station, address))
    }

    fn unbind(&mut self) {
        self.network.with(|core, now| core.unbind(now, self.station));
    }

    fn dial(
        &mut self,
        link: LinkId,
        address: &Address,
        routing_id: RoutingId,
    ) -> Result<(), DialError> {
        self.network.with(|core, now| core.dial(now, self.station, link, address, routing_id))
    }

    fn hang_up(&mut self, link: LinkId) {
        self.network.with(|core, _| core.hang_up(self.station, link));
    }

    fn send(&mut self, route: Route, message: &Bytes) -> Result<(), SendError> {
        self.network.with(|core, now| core.send(now, self.station, route, message))
    }

    fn poll_event(&mut self, cx: &mut Context<'_>) -> Poll<Event> {
        loop {
            let event = self.network.with(|core, now| {
                core.handle(now);
                core.next_event(self.station)
            });
            if let Some(event) = event {
                return Poll::Ready(event);
            }
            {
                let mut hub = self.network.hub.lock();
                hub.wakers.insert(self.station, cx.waker().clone());
            }
            // An event that arrived between the two locks found no waker, so check again.
            let event = self.network.with(|core, _| core.next_event(self.station));
            if let Some(event) = event {
                return Poll::Ready(event);
            }
            if self.poll_deadline(cx).is_pending() {
                return Poll::Pending;
            }
        }
    }

    fn next_report(&mut self) -> Option<Report> {
        self.network.with(|core, _| core.next_report(self.station))
    }

    fn counters(&self) -> Counters {
        self.network.hub.lock().core.counters(self.station)
    }
}

impl Drop for MemoryTransport {
    fn drop(&mut self) {
        self.network.hub.lock().wakers.remove(&self.station);
        // Outside a runtime, tokio's clock is unavailable and no task is waiting on it.
        let by_hand = matches!(self.network.hub.lock().time_source, TimeSource::Manual(_));
        if by_hand || tokio::runtime::Handle::try_current().is_ok() {
            self.network.with(|core, now| core.leave(now, self.station));
        } else {
            let mut hub = self.network.hub.lock();
            let now = hub.core.next_deadline().unwrap_or(Time::ZERO);
            hub.core.leave(now, self.station);
        }
        // Another transport must take over the deadline that this one was waiting for.
        let wakers = std::mem::take(&mut self.network.hub.lock().wakers);
        wakers.into_values().for_each(Waker::wake);
    }
}

#[cfg(test)]
mod tests;
