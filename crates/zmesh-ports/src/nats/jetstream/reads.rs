//! Shell: The memory for messages on their way from the log to an outbox.
//!
//! Their size is not known in advance, so each read reserves a fixed amount. Reads take only a part
//! of the budget for replies, because an outbox that finds no memory loses its client.

use std::time::Duration;

use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::timeout;

use super::error::ApiResult;
use crate::memory::{Budget, Priority, Reservation};
use crate::port::problem::Problem;

/// One part each for gets, deliveries and outboxes.
const PARTS: usize = 3;
/// The requests that run take a smaller part, and each of them these bytes.
const CALL_PARTS: usize = 16;
const CALL_BYTES: usize = 8 << 10;
/// How long a request waits for its turn. Its client has given up by then.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) struct StreamReads {
    budget: Budget,
    turns: Semaphore,
    bytes: usize,
}

/// One read in flight.
pub(super) struct StreamReadTurn<'a> {
    _memory: Reservation,
    _turn: SemaphorePermit<'a>,
}

impl StreamReads {
    /// `bytes` is the size of one read.
    pub(super) fn new(budget: &Budget, bytes: usize) -> Self {
        Self::within(budget, PARTS, bytes)
    }

    /// Admits requests. One that runs takes several times the memory of one that waits.
    pub(super) fn of_calls(budget: &Budget) -> Self {
        Self::within(budget, CALL_PARTS, CALL_BYTES)
    }

    fn within(budget: &Budget, parts: usize, bytes: usize) -> Self {
        let part = (budget.largest(Priority::Reply) / parts).max(1);
        let bytes = bytes.clamp(1, part);
        Self { budget: budget.clone(), turns: Semaphore::new(part / bytes), bytes }
    }

    pub(super) async fn turn_of_request(&self) -> ApiResult<StreamReadTurn<'_>> {
        timeout(REQUEST_TIMEOUT, self.turn())
            .await
            .map_err(|_| Problem::busy("the node's memory budget for replies is exhausted"))?
    }

    pub(super) async fn turn(&self) -> ApiResult<StreamReadTurn<'_>> {
        let turn = self.turns.acquire().await.expect("the semaphore is never closed");
        let memory = self.budget.reserve(self.bytes, Priority::Reply).await;
        Ok(StreamReadTurn { _memory: memory.map_err(Problem::from)?, _turn: turn })
    }
}
