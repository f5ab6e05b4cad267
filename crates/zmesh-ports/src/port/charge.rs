//! Shell: A connection's reservation for one use of memory, such as its input buffer.
//!
//! The first [`FREE_BYTES`] need no reservation, so small requests never touch the budget and work
//! even if it is exhausted. The connection limit bounds their total.

use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::caller::Caller;
use super::problem::Problem;
use crate::memory::{Exhausted, Priority, Reservation};
use crate::time::Time;

/// The memory that needs no reservation, which is also the size of a connection's own buffers.
pub(crate) const FREE_BYTES: usize = 4 << 10;
/// How long a request waits for memory before it is refused.
pub(super) const WAIT_MAX: Duration = Duration::from_secs(5);
/// How long it lets larger requests that came earlier go first.
const TURN_WAIT_MAX: Duration = Duration::from_millis(250);
/// A request is slow if it is this far behind that rate.
const SLOW_LAG: Duration = Duration::from_millis(100);
const SLOW_BYTES_PER_MILLI: u64 = 4 << 10;

/// Reserved memory of varying size. Dropping it releases the memory.
#[derive(Debug, Default)]
pub(crate) struct Charge(Option<(Priority, Reservation)>);

impl Charge {
    /// Changes the size to `bytes`. After an error, the size is unchanged.
    pub(crate) fn set(
        &mut self,
        caller: &Caller,
        purpose: Priority,
        bytes: usize,
    ) -> Result<(), Problem> {
        if bytes <= FREE_BYTES {
            self.0 = None;
            return Ok(());
        }
        // Rounding spares most small steps a change of the reservation.
        let bytes = bytes.next_multiple_of(FREE_BYTES);
        let priority = caller.priority(purpose);
        match &mut self.0 {
            Some((held_at, held)) if *held_at == priority => {
                held.try_grow(bytes.saturating_sub(held.bytes()))?;
                held.shrink_to(bytes);
            }
            Some(_) | None => {
                self.0 = Some((priority, caller.budget().try_reserve(bytes, priority)?));
            }
        }
        Ok(())
    }

    /// Returns the reserved bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.0.as_ref().map_or(0, |(_, held)| held.bytes())
    }

    /// Like [`set`](Self::set), but a charge that holds memory waits a few seconds for more. Cancel
    /// safe.
    pub(super) async fn grow(
        &mut self,
        caller: &Caller,
        purpose: Priority,
        bytes: usize,
    ) -> Result<(), Problem> {
        if let Some((_, held)) = self.0.as_mut().filter(|it| it.0 == caller.priority(purpose)) {
            grow(held, bytes.next_multiple_of(FREE_BYTES)).await?;
        }
        self.set(caller, purpose, bytes)
    }

    /// Reserves `bytes`, and waits a few seconds for them if necessary. Cancel safe.
    pub(crate) async fn wait(
        caller: &Caller,
        purpose: Priority,
        bytes: usize,
    ) -> Result<Self, Problem> {
        Ok(Self(Some((caller.priority(purpose), wait(caller, purpose, bytes).await?))))
    }
}

/// Like [`Charge::wait`], for memory that is handed to code without a [`Caller`].
pub(crate) async fn wait(
    caller: &Caller,
    purpose: Priority,
    bytes: usize,
) -> Result<Reservation, Problem> {
    let delay = async { sleep(TURN_WAIT_MAX).await };
    briefly(bytes, caller.budget().reserve_or_overtake(bytes, caller.priority(purpose), delay))
        .await
}

/// Grows a reservation to at least `bytes`, and waits a few seconds for them if necessary.
pub(crate) async fn grow(held: &mut Reservation, bytes: usize) -> Result<(), Problem> {
    briefly(bytes, held.grow(bytes.saturating_sub(held.bytes()))).await
}

/// When a large request becomes slow, unless more than `received` bytes have arrived. A fast
/// request reserves all of its memory first, so that concurrent ones take turns instead of all
/// failing halfway. A slow one would block the others that way, so it holds only what has arrived.
pub(crate) fn slow_at(reserved_at: Time, received: usize) -> Time {
    reserved_at + SLOW_LAG + Duration::from_millis(received as u64 / SLOW_BYTES_PER_MILLI)
}

async fn briefly<T>(
    bytes: usize,
    reserving: impl Future<Output = Result<T, Exhausted>>,
) -> Result<T, Problem> {
    match timeout(WAIT_MAX, reserving).await {
        Ok(held) => Ok(held?),
        Err(_late) => Err(Problem::busy(format!(
            "the node's memory budget did not have {bytes} bytes free within {WAIT_MAX:?}: \
             try again later"
        ))),
    }
}
