//! Shell: A connection's reservation for one use of memory, such as its input buffer.
//!
//! The first [`FREE_BYTES`] need no reservation, so small requests never touch the budget and work
//! even if it is exhausted. The connection limit bounds their total.

use std::time::Duration;

use tokio::time::timeout;

use super::caller::Caller;
use super::problem::Problem;
use crate::memory::{Priority, Reservation};

/// The memory that needs no reservation, which is also the size of a connection's own buffers.
pub(crate) const FREE_BYTES: usize = 4 << 10;
/// How long a request waits for memory before it is refused.
const WAIT_MAX: Duration = Duration::from_secs(5);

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
        let (bytes, priority) = (bytes.next_multiple_of(FREE_BYTES), caller.priority(purpose));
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
    match timeout(WAIT_MAX, caller.budget().reserve(bytes, caller.priority(purpose))).await {
        Ok(held) => Ok(held?),
        Err(_late) => Err(Problem::busy(format!(
            "the node's memory budget did not have {bytes} bytes free within {WAIT_MAX:?}: \
             try again later"
        ))),
    }
}
