//! Shell: Runs pops, and puts back what they take for a client that has gone.
//!
//! During an outage, a client times out or is disconnected while its pop may have been applied. Only
//! the reply tells what to put back, so such a pop is retried without its client.

use std::pin::pin;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::timeout;
use zmesh_node::__private::until_caller_gives_up;

use super::super::requeue;
use super::super::socket::MustClose;
use super::Session;
use crate::kv::redis::batch::{Outcome, RedisBatch};
use crate::kv::redis::reply::Answer;

/// A client that shuts down its sending side right after a command still expects the reply.
pub(super) const HALF_CLOSE_GRACE: Duration = Duration::from_secs(1);

impl Session<'_> {
    /// Runs a batch of [pops](requeue::is_pop). Within `grace`, it is answered even if the client
    /// seems to have gone.
    pub(super) async fn pop(
        &mut self,
        batch: &mut RedisBatch,
        is_write: bool,
        grace: Option<Duration>,
    ) -> Result<Answer<Outcome>, MustClose> {
        let (started, (presence, departure)) = (self.now(), oneshot::channel::<()>());
        let (count, mut abandoned) = (batch.commands.len(), AbandonedPops(0));
        let (outcome, closed) = {
            let run = pin!(self.port.store.run(batch, is_write, None));
            let mut run = pin!(until_caller_gives_up(departure, run));
            let closed = tokio::select! {
                biased;
                closed = self.socket.closed() => closed,
                outcome = &mut run => return Ok(outcome),
            };
            if let Some(left) = grace.and_then(|it| it.checked_sub(self.now() - started)) {
                drop(presence);
                if let Ok(outcome) = timeout(left, &mut run).await {
                    return Ok(outcome);
                }
            }
            abandoned.set(count);
            // A client that was disconnected must not wait for the pop in order to fail over.
            (tokio::join!(run, self.socket.half_close()).0, closed)
        };
        if outcome.as_ref().is_err_and(|it| it.text().starts_with("UNCERTAIN")) {
            return Err(closed);
        }
        let replies = outcome.map(|outcome| outcome.replies).unwrap_or_default();
        let pops = batch.commands.iter().zip(replies).rev();
        let undos = Vec::from_iter(pops.filter_map(|(pop, reply)| requeue::command(pop, reply)));
        abandoned.set(undos.len());
        for words in undos {
            let outcome = self.port.store.run_through_outage(&mut self.batch_of(vec![words])).await;
            if outcome.is_ok_and(|it| it.replies.iter().all(|reply| reply.starts_with(b":"))) {
                abandoned.set(abandoned.0 - 1);
            }
        }
        Err(closed)
    }
}

/// Counts the pops that are yet to be undone. It warns when dropped, so also if the port stops.
struct AbandonedPops(usize);

impl AbandonedPops {
    fn set(&mut self, count: usize) {
        self.0 = count;
    }
}

impl Drop for AbandonedPops {
    fn drop(&mut self) {
        if self.0 > 0 {
            tracing::warn!(
                pops = self.0,
                "a client left, and what its pop took may not be put back"
            );
        }
    }
}
