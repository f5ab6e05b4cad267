//! Shell: The wait of a blocked command.
//!
//! A woken client first looks at its keys with a query, and writes only if there is something to
//! take. Idle clients therefore cause no log entries.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::sleep;

use super::super::request::Request;
use super::super::socket::MustClose;
use super::super::transaction::memory_of;
use super::super::waiters;
use super::{Session, only_reply};
use crate::kv::redis::batch::{BatchEnd, Blocked, Outcome};
use crate::kv::redis::reply::Answer;

/// How long an element is left for an older client of another node, which may have failed.
const TURN_TIMEOUT: Duration = Duration::from_millis(500);

impl Session<'_> {
    /// Retries a blocked command when it is its turn. Returns `None` on timeout. Neither a timeout
    /// nor `CLIENT UNBLOCK` cancels an attempt that is already in flight.
    pub(super) async fn wait(
        &mut self,
        request: &Request,
        blocked: &Blocked,
    ) -> Result<Option<Answer>, MustClose> {
        self.socket.flush().await?;
        let port = Arc::clone(&self.port);
        let mut batch = self.batch_of(vec![blocked.words.clone()]);
        let memory = memory_of(&blocked.words) + blocked.keys.len() * waiters::KEY_BYTES;
        let _charge = match self.socket.park(memory) {
            Ok(charge) => charge,
            Err(problem) => return Ok(Some(Err(problem.into()))),
        };
        let mut waiter = port.waiters.join(blocked);
        let woken = Arc::clone(&waiter.woken);
        let (unblock, mut unblocked) = oneshot::channel();
        port.clients.lock().get(self.id).unblock = Some(unblock);
        let mut expired = pin!(sleep(Duration::from_millis(blocked.millis)));
        let mut ahead = None;
        let mut turn = pin!(sleep(TURN_TIMEOUT));
        let mut changes = self.caller.changes();
        loop {
            tokio::select! {
                biased;
                closed = self.socket.closed() => return Err(closed),
                _ = self.stop.changed() => return Err(MustClose(None)),
                () = &mut expired, if blocked.millis > 0 => return Ok(None),
                error = &mut unblocked => return Ok(error.ok().flatten().map(Err)),
                () = &mut turn, if ahead.is_some() => {
                    ahead.take().into_iter().for_each(|index| waiter.overtake(index));
                }
                () = woken.notified() => {}
                () = changes.arrival() => {}
                error = port.waiters.failed() => return Ok(Some(Err(error))),
            }
            // After a change of the policy, the query tells whether the client may still wait.
            let has_new_rights = changes.take();
            let has_change = waiter.has_change();
            if has_new_rights {
                self.check_rights()?;
            } else if !has_change {
                continue;
            }
            let mut outcome = self.socket.attend(pin!(port.store.probe(&mut batch))).await;
            if !has_change && outcome.is_ok() {
                continue;
            }
            if outcome.as_ref().is_ok_and(|it| it.end == BatchEnd::Writes) {
                let former = std::mem::replace(&mut ahead, waiter.ahead());
                if ahead.is_some() {
                    if ahead != former {
                        turn.set(sleep(TURN_TIMEOUT));
                    }
                    continue;
                }
                self.check_open().await?;
                outcome = self.store(&mut batch, true, None).await;
            }
            match outcome {
                Ok(Outcome { end: BatchEnd::Blocked(_), .. }) => waiter.found_nothing(),
                Ok(outcome) if awaits_other_type(request, blocked, &outcome) => {
                    waiter.found_nothing()
                }
                outcome => return Ok(Some(outcome.map(only_reply))),
            }
            ahead = None;
        }
    }

    /// Fails if the client has disconnected.
    async fn check_open(&mut self) -> Result<(), MustClose> {
        tokio::select! {
            biased;
            closed = self.socket.closed() => Err(closed),
            () = std::future::ready(()) => Ok(()),
        }
    }
}

/// Whether a client keeps waiting although its key now has another type. It does not if it could
/// miss an element of another key, if the type may be that of a target, or if its group is gone.
fn awaits_other_type(request: &Request, blocked: &Blocked, outcome: &Outcome) -> bool {
    blocked.keys.len() == 1
        && !matches!(request.name, "blmove" | "brpoplpush" | "xreadgroup")
        && outcome.replies.last().is_some_and(|reply| reply.starts_with(b"-WRONGTYPE"))
}
