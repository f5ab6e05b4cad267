//! Flow-control windows, which limit the unacknowledged ticks for each link and subject.
//!
//! A flow-controlled tick is a request that is answered when its handler has started. It needs no
//! entry in the table of requests, because its id says all that the answer has to undo:
//!
//! ```text
//! hash of the subject (32 bits) | 1 | KiB of the payload (31 bits)
//! ```
//!
//! So the ticks of a stream have the same id, and one reply acknowledges all that have started
//! together. Such replies widen a window, and single ones narrow it. A fast handler is thus kept
//! busy, and the sender stays only a few ticks ahead of a slow one.
//!
//! Pure. Invariant: a window ends with its link.

use std::collections::BTreeMap;

use zmesh_base::error::ErrorCode;
use zmesh_base::limit::{UNACKNOWLEDGED_TICKS_MAX, UNACKNOWLEDGED_TICKS_MIN};
use zmesh_base::{RequestId, SmallMap, Time};
use zmesh_protocol::subject::SUBJECT_BYTES_MAX;
use zmesh_transport::transport::Route;

use super::FLOW_CONTROL_SUBJECT;
use crate::core::Core;
use crate::error::TickError;
use crate::message::{FLOW_CONTROL_PREFIX, LOOPBACK, Message};

/// Set in the id of a flow-controlled tick, and in that of no other request.
const TICK_BIT: u64 = 1 << 31;
const KIB_MASK: u64 = TICK_BIT - 1;
/// The id of the question whether a node acknowledges ticks. No payload has that size.
const PROBE: RequestId = RequestId(TICK_BIT | KIB_MASK);
/// The most KiB in a window, unless it has only one tick.
const KIB_MAX: u64 = 1 << 10;

/// The windows of all links.
#[derive(Debug, Default)]
pub(crate) struct TickWindows {
    links: SmallMap<Route, LinkWindows>,
    last: LastSubject,
}

/// The subject of the last flow-controlled tick, which the next one probably has too.
#[derive(Debug, Default)]
struct LastSubject {
    /// As it is sent. It is empty or valid.
    wrapped: String,
    hash: u64,
}

impl LastSubject {
    #[inline]
    fn is(&self, subject: &str) -> bool {
        self.wrapped.get(FLOW_CONTROL_PREFIX.len()..) == Some(subject)
    }

    fn set(&mut self, subject: &str) {
        self.wrapped.clear();
        self.wrapped.push_str(FLOW_CONTROL_PREFIX);
        self.wrapped.push_str(subject);
        self.hash = hash_of(subject);
    }
}

#[derive(Debug)]
struct LinkWindows {
    /// Whether the peer acknowledges ticks; `None` until it has answered.
    acknowledges: Option<bool>,
    /// By the hash of their subject. Subjects with the same hash share a window.
    windows: BTreeMap<u64, Window>,
}

#[derive(Debug)]
struct Window {
    ticks: u32,
    /// Twice the limit. A narrowing window thus lets one tick in for every two that leave, and
    /// never stops its sender for long.
    halves_max: u32,
    kib: u64,
}

impl<T> Core<T> {
    /// Like [`tick`](Self::tick), but also fails with `Full` while the peer's handler is behind.
    /// The caller tries again, so that is not counted.
    #[inline]
    pub(crate) fn flow_controlled_tick(
        &mut self,
        now: Time,
        to: &str,
        message: Message<'_>,
    ) -> Result<(), TickError> {
        if self.stopped {
            return Err(TickError::Stopped);
        }
        if self.tick_windows.last.is(message.subject) {
            self.check_beside_syntax(message).map_err(TickError::Invalid)?;
        } else {
            self.check(message).map_err(TickError::Invalid)?;
            self.tick_windows.last.set(message.subject);
        }
        let headers = self.admit(to, message).map_err(TickError::Invalid)?;
        let message = Message { headers: headers.as_ref().unwrap_or(message.headers), ..message };
        let found = if self.is_itself(to) {
            Some((self.settings.identity.node.clone(), LOOPBACK))
        } else {
            self.route_to(now, to, message.subject)
        };
        let Some((peer, route)) = found else {
            self.note_absence(now, message);
            return Err(TickError::NoPeer { peer: to.to_owned() });
        };
        let has_capacity = if route == LOOPBACK {
            self.outputs.has_loopback_capacity(message.payload_bytes(), self.settings.queue)
        } else {
            self.links.has_capacity(route, message)
        };
        if has_capacity && self.send_in_window(now, route, message) {
            Ok(())
        } else {
            Err(TickError::Full { peer })
        }
    }

    /// Sends a tick of the last subject, unless it has to wait for the peer. The send queue has
    /// capacity for it.
    #[inline]
    fn send_in_window(&mut self, now: Time, route: Route, tick: Message<'_>) -> bool {
        let Some(link) = self.tick_windows.links.get_mut(&route) else {
            let link = LinkWindows { acknowledges: None, windows: BTreeMap::new() };
            self.tick_windows.links.insert(route, link);
            self.push_untracked(now, route, PROBE, Message::of_system(FLOW_CONTROL_SUBJECT, &[]));
            return false;
        };
        let Some(acknowledges) = link.acknowledges else { return false };
        if !acknowledges || FLOW_CONTROL_PREFIX.len() + tick.subject.len() > SUBJECT_BYTES_MAX {
            self.push_untracked(now, route, RequestId::NONE, tick);
            return true;
        }
        let hash = self.tick_windows.last.hash;
        let Some(id) = link.take(hash, tick.payload_bytes()) else { return false };
        let wrapped = std::mem::take(&mut self.tick_windows.last.wrapped);
        self.push_untracked(now, route, id, tick.wrapped(&wrapped, &[]));
        self.tick_windows.last.wrapped = wrapped;
        true
    }

    /// Queues a request without a deadline, or a tick if it has no id.
    #[inline]
    fn push_untracked(&mut self, now: Time, route: Route, id: RequestId, message: Message<'_>) {
        if route == LOOPBACK {
            return self.deliver_to_itself(id, None, message);
        }
        if id == RequestId::NONE {
            self.links.push_tick(now, route, message);
        } else {
            self.links.push_request(now, route, id, None, message);
        }
        self.silence.sent(now);
    }
}

impl TickWindows {
    /// Handles the response to a request, and returns whether that was a flow-controlled tick.
    #[inline]
    pub(crate) fn acknowledge(&mut self, route: Route, id: RequestId, answer: TickAnswer) -> bool {
        if id.0 & TICK_BIT == 0 {
            return false;
        }
        let Some(link) = self.links.get_mut(&route) else { return false };
        match answer {
            TickAnswer::Started(_) | TickAnswer::Failed if id == PROBE => {
                link.acknowledges = Some(true)
            }
            TickAnswer::Unsupported if id == PROBE => link.acknowledges = Some(false),
            TickAnswer::Started(ticks) => link.release(id, ticks),
            TickAnswer::Failed | TickAnswer::Unsupported => link.release(id, 1),
        }
        true
    }

    /// Forgets the windows of a link that has ended. Returns the number of their ticks.
    pub(crate) fn close(&mut self, route: Route) -> u64 {
        self.links.remove(&route).map_or(0, |link| link.ticks())
    }

    /// Whether an answer is expected on a link.
    pub(crate) fn is_waiting(&self, route: Route) -> bool {
        self.links.get(&route).is_some_and(|link| link.acknowledges.is_none() || link.ticks() > 0)
    }
}

impl LinkWindows {
    /// Adds a tick to its window, and returns its id; `None` if the window is full.
    #[inline]
    fn take(&mut self, hash: u64, bytes: usize) -> Option<RequestId> {
        let kib = bytes as u64 >> 10;
        let window = match self.windows.get_mut(&hash) {
            Some(window) => window,
            None => self.open(hash),
        };
        if window.ticks > 0 && (2 * window.ticks >= window.halves_max || window.kib + kib > KIB_MAX)
        {
            return None;
        }
        window.ticks += 1;
        window.kib += kib;
        Some(RequestId(hash << 32 | TICK_BIT | kib))
    }

    #[cold]
    fn open(&mut self, hash: u64) -> &mut Window {
        // Subjects come and go, so the empty windows are removed whenever their number doubles.
        if self.windows.len() >= 64 && self.windows.len().is_power_of_two() {
            self.windows.retain(|_, window| window.ticks > 0);
        }
        let window = Window { ticks: 0, halves_max: 2 * UNACKNOWLEDGED_TICKS_MIN, kib: 0 };
        self.windows.entry(hash).or_insert(window)
    }

    /// The id and the number come from the peer, hence the saturating arithmetic.
    fn release(&mut self, id: RequestId, ticks: u32) {
        let Some(window) = self.windows.get_mut(&(id.0 >> 32)) else { return };
        window.ticks = window.ticks.saturating_sub(ticks);
        window.kib = window.kib.saturating_sub((id.0 & KIB_MASK) * u64::from(ticks));
        let halves = match ticks {
            ..=1 => window.halves_max - 1,
            _ => window.halves_max.saturating_add(ticks.saturating_mul(2)),
        };
        window.halves_max =
            halves.clamp(2 * UNACKNOWLEDGED_TICKS_MIN, 2 * UNACKNOWLEDGED_TICKS_MAX);
    }

    fn ticks(&self) -> u64 {
        self.windows.values().map(|window| u64::from(window.ticks)).sum()
    }
}

/// What a response means, if its request is a flow-controlled tick or the probe.
#[derive(Clone, Copy, Debug)]
pub(crate) enum TickAnswer {
    Started(u32),
    Unsupported,
    /// It was over the rate limit of a node that would acknowledge it, or could not be sent.
    Failed,
}

impl TickAnswer {
    /// A reply is empty, or has the number of the ticks that it acknowledges.
    #[inline]
    pub(crate) fn of(error: Option<ErrorCode>, payload: &[u8]) -> Self {
        match error {
            None => Self::Started(payload.try_into().map_or(1, u32::from_le_bytes)),
            Some(ErrorCode::Busy) => Self::Failed,
            Some(_) => Self::Unsupported,
        }
    }
}

/// FNV-1a.
#[inline]
fn hash_of(subject: &str) -> u64 {
    let step = |hash: u32, byte: u8| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193);
    subject.bytes().fold(0x811c_9dc5, step).into()
}
