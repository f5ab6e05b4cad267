//! Shell: The input buffer of a connection, which is reserved before it grows.
//!
//! Requests are slices of this buffer. A buffer that is larger than [`FREE_BYTES`] is charged
//! twice: the second half covers the copy that encodes a request for the mesh.

use std::time::Duration;

use bytes::BytesMut;
use tokio::sync::OwnedSemaphorePermit;

use super::caller::Caller;
use super::charge::{self, Charge, FREE_BYTES};
use super::problem::Problem;
use crate::memory::{Priority, Usage};
use crate::time::Time;

/// The buffer size for a pipeline of small requests.
const PIPELINE_BYTES: usize = 64 << 10;
/// How long a request that gets no bytes keeps memory for which others wait. It is counted in
/// several checks, so that a pause of this process does not look like one of the client.
pub(super) const STALL_MAX: Duration = Duration::from_secs(2);
pub(super) const STALL_CHECKS: u32 = 4;

/// Received bytes that are not decoded yet.
#[derive(Debug, Default)]
pub(super) struct Input {
    pub(super) bytes: BytesMut,
    /// The size of the allocation, including the part that is already decoded.
    size: usize,
    charge: Charge,
    /// Whether its requests wait for memory instead of being refused. They must then neither
    /// deadlock nor stall with it.
    pub(super) has_backpressure: bool,
    /// Covers the charge while the buffer is smaller than its slow request.
    partial: Option<OwnedSemaphorePermit>,
    stall: Option<Stall>,
    arrival: Arrival,
    /// Whether the buffer belongs to a request that waits indefinitely.
    pub(super) is_parked: bool,
}

/// How the current request arrives.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
enum Arrival {
    /// It has not needed a large buffer.
    #[default]
    Small,
    /// Its whole size is reserved.
    Fast { reserved_at: Time },
    /// It is [slow](charge::slow_at), so the buffer follows what has arrived.
    Slow,
    /// It is slow, but needs its whole size, because too many others hold a part of theirs.
    Whole,
}

/// The time since a slow request last got bytes.
#[derive(Debug)]
struct Stall {
    received: usize,
    checks: u32,
    checked_at: Time,
}

impl Input {
    /// Sizes the buffer for a request of at least `wants` bytes. Earlier requests must be done,
    /// because their memory is released. Cancel safe.
    pub(super) async fn fit(&mut self, caller: &Caller, wants: usize) -> Result<(), Problem> {
        self.is_parked = false;
        let received = self.bytes.len();
        let needed = if self.arrival == Arrival::Slow { 0 } else { wants }.max(received + 1);
        if needed <= FREE_BYTES {
            return self.resize(caller, FREE_BYTES);
        }
        // A client that keeps sending large requests must not starve those that wait for memory.
        let yields = self.arrival == Arrival::Small
            && received <= FREE_BYTES
            && self.size > PIPELINE_BYTES
            && usage(caller).waiting > 0;
        if !yields && (needed..=PIPELINE_BYTES.max(2 * needed)).contains(&self.size) {
            return self.resize(caller, self.size);
        }
        let size = (needed + FREE_BYTES).max(2 * received);
        // Doubling must not take the buffer far beyond a large value.
        let end = wants.max(received + received / 8) + FREE_BYTES;
        let mut size = if self.arrival == Arrival::Slow { size.min(end) } else { size };
        let is_partial = self.has_backpressure && self.arrival == Arrival::Slow && size < wants;
        if is_partial && !self.hold_partial(caller, cost(size)) {
            self.arrival = Arrival::Whole;
            size = wants + FREE_BYTES;
        }
        if received <= FREE_BYTES {
            // A connection that holds no memory waits in order of arrival.
            self.resize(caller, FREE_BYTES)?;
            self.charge = Charge::wait(caller, Priority::Request, cost(size)).await?;
        } else {
            self.charge.grow(caller, Priority::Request, cost(size)).await?;
        }
        if self.arrival == Arrival::Small && size > PIPELINE_BYTES {
            self.arrival = Arrival::Fast { reserved_at: caller.clock().now() };
        }
        self.partial.take_if(|_| size >= wants);
        self.resize(caller, size)
    }

    /// Notes that a request is complete.
    pub(super) fn end_request(&mut self) {
        self.arrival = Arrival::Small;
        self.is_parked = false;
        self.partial = None;
        self.stall = None;
    }

    /// Charges the buffer to the share of subscriptions, until the next request.
    pub(super) fn park(&mut self, caller: &Caller) -> Result<(), Problem> {
        self.charge.set(caller, Priority::Subscription, cost(self.size))?;
        self.is_parked = true;
        Ok(())
    }

    /// When a large request is [late](Self::handle_delay), unless more of it has arrived.
    pub(super) fn late_at(&mut self, caller: &Caller) -> Option<Time> {
        let received = self.bytes.len();
        match self.arrival {
            Arrival::Fast { reserved_at } => Some(charge::slow_at(reserved_at, received)),
            Arrival::Slow | Arrival::Whole if self.has_backpressure && self.charge.bytes() > 0 => {
                let new = Stall { received, checks: 0, checked_at: caller.clock().now() };
                self.stall.take_if(|it| it.received != received);
                Some(self.stall.get_or_insert(new).checked_at + STALL_MAX / STALL_CHECKS)
            }
            Arrival::Slow | Arrival::Small | Arrival::Whole => None,
        }
    }

    /// Makes a fast request slow, and ends a stalled one if others need its memory.
    pub(super) fn handle_delay(&mut self, caller: &Caller) -> Result<(), Problem> {
        let Some(stall) = &mut self.stall else {
            self.arrival = Arrival::Slow;
            return Ok(());
        };
        stall.checks += 1;
        stall.checked_at = caller.clock().now();
        if stall.checks >= STALL_CHECKS && usage(caller).waiting > 0 {
            return Err(Problem::invalid(format!(
                "the request has stalled for {STALL_MAX:?} while others wait for the memory budget"
            )));
        }
        Ok(())
    }

    /// Enlarges a small buffer that the last read has filled. Returns whether it did. That only saves
    /// time, so it leaves a quarter of the budget to the requests that need a large buffer.
    pub(super) fn grow_for_pipeline(&mut self, caller: &Caller, wants: usize) -> bool {
        let has_spare = |it: Usage| it.used < it.limit / 4 * 3;
        self.is_full()
            && (1..PIPELINE_BYTES).contains(&self.size)
            && wants <= PIPELINE_BYTES
            && has_spare(usage(caller))
            && self.resize(caller, PIPELINE_BYTES).is_ok()
    }

    /// Returns whether more can be read while earlier requests are still in use, after enlarging
    /// the buffer to at most `bytes_max` if necessary.
    pub(super) fn grow_for_backlog(&mut self, caller: &Caller, bytes_max: usize) -> bool {
        let received = self.bytes.len();
        let size = (2 * received).clamp(FREE_BYTES, bytes_max).max(self.size);
        // A buffer that stays almost full would be copied for every small read.
        !self.is_full() || received <= size / 4 * 3 && self.resize(caller, size).is_ok()
    }

    /// Returns whether the request may hold `bytes` without having its whole size.
    fn hold_partial(&mut self, caller: &Caller, bytes: usize) -> bool {
        let held = self.partial.as_ref().map_or(0, OwnedSemaphorePermit::num_permits);
        let Some(mut permit) = caller.allow_partial(bytes.saturating_sub(held)) else {
            return false;
        };
        self.partial.take().into_iter().for_each(|earlier| permit.merge(earlier));
        self.partial = Some(permit);
        true
    }

    fn is_full(&self) -> bool {
        self.bytes.len() == self.bytes.capacity()
    }

    /// Moves the received bytes to the front of a buffer of `size` bytes.
    fn resize(&mut self, caller: &Caller, size: usize) -> Result<(), Problem> {
        let purpose = if self.is_parked { Priority::Subscription } else { Priority::Request };
        self.charge.set(caller, purpose, cost(size))?;
        if size != self.size || !self.bytes.try_reclaim(size - self.bytes.len()) {
            let mut bytes = BytesMut::with_capacity(size);
            bytes.extend_from_slice(&self.bytes);
            self.bytes = bytes;
            self.size = size;
        }
        Ok(())
    }
}

fn usage(caller: &Caller) -> Usage {
    caller.budget().usage(caller.priority(Priority::Request))
}

/// It is rounded as a [`Charge`] rounds, so that a buffer needs no more than it has waited for.
fn cost(size: usize) -> usize {
    if size <= FREE_BYTES { 0 } else { (2 * size).next_multiple_of(FREE_BYTES) }
}
