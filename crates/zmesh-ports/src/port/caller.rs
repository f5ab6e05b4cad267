//! Shell: The client of a connection: who it is, and what it may use.
//!
//! One task per port follows the policy, the token file and the allow-list. After a change it wakes
//! every connection, which then sees the change through its [`RightsChanges`].

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::Poll;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot, watch};
use tokio::time::sleep;
use zmesh_base::limit::STOP_WAIT_GRACE;
use zmesh_node::internals::*;

use super::credentials::{Credential, Credentials, Issuer};
use super::grace::changed;
use super::problem::Problem;
use super::slots::Slots;
use super::traffic::Traffic;
use crate::memory::{Budget, Priority};
use crate::time::Clock;

/// The interval at which credentials are checked against the token file and the allow-list.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// The id of the caller that stands for the port itself. No connection has it.
const PORT_ID: u64 = 0;

/// The client of one connection. Dropping it frees the connection's slot.
#[derive(Debug)]
pub(crate) struct Caller {
    gate: Arc<Gate>,
    id: u64,
    is_admitted: AtomicBool,
    /// The credentials with which the client last authenticated.
    current: Mutex<Option<Credentials>>,
}

impl Caller {
    /// [Identifies](Self::identify) the client, and [admits](Self::admit) it.
    pub(crate) fn authenticate(&self, proof: Credential<'_>) -> Result<Credentials, Rejection> {
        self.admit(self.identify(proof)?)
    }

    /// Returns the credentials that a proof is worth, without using them.
    pub(crate) fn identify(&self, proof: Credential<'_>) -> Result<Credentials, Rejection> {
        self.gate.issuer.issue(proof).ok_or_else(|| {
            let is_token = matches!(proof, Credential::Token(_));
            if is_token && self.gate.issuer.access().policy().is_pending() {
                Rejection::Pending(Problem::busy(
                    "this node has not received the access policy yet",
                ))
            } else {
                Rejection::Invalid
            }
        })
    }

    /// Makes these the credentials of the connection, which ends when they are revoked. From the
    /// first success on, it keeps its slot and uses the memory of authenticated clients.
    pub(crate) fn admit(&self, credentials: Credentials) -> Result<Credentials, Rejection> {
        if !self.is_admitted() {
            self.gate.slots.lock().admit(self.id).map_err(|limit| {
                self.gate.traffic.count_refused();
                Rejection::Full(Problem::busy(format!("{limit} connections are open")))
            })?;
            self.is_admitted.store(true, Ordering::Relaxed);
        }
        *self.current.lock() = Some(credentials.clone());
        Ok(credentials)
    }

    /// Forgets the credentials of the connection.
    pub(crate) fn sign_out(&self) {
        *self.current.lock() = None;
    }

    /// Returns the credentials of the connection. Before it has any, they allow nothing.
    pub(crate) fn credentials(&self) -> Credentials {
        self.current.lock().clone().unwrap_or_default()
    }

    /// Starts to follow changes of rights and revocations, for use in the connection's own task.
    pub(crate) fn changes(&self) -> RightsChanges<'_> {
        RightsChanges { count: &self.gate.count, seen: self.gate.count.load(Ordering::Relaxed) }
    }

    /// Completes shortly after the credentials were revoked, which leaves the protocol time to send
    /// its own error. Until then, it wakes the task for its [`RightsChanges`].
    pub(super) async fn cut_off(&self) {
        let is_revoked = || self.current.lock().as_ref().is_some_and(|it| !it.is_valid());
        let mut changes = self.gate.changes.subscribe();
        loop {
            changed(&changes).await;
            changes.mark_unchanged();
            if is_revoked() {
                sleep(STOP_WAIT_GRACE).await;
                if is_revoked() {
                    return;
                }
            }
        }
    }

    /// Returns whether a token can make a difference.
    pub(crate) fn accepts_tokens(&self) -> bool {
        let policy = self.gate.issuer.access().policy();
        self.needs_token() || policy.is_pending() || policy.revision() > 0
    }

    /// Returns the number of the connection, which is unique within the port.
    pub(crate) fn id(&self) -> u64 {
        self.id
    }

    /// Returns whether the port requires a token.
    pub(crate) fn needs_token(&self) -> bool {
        self.gate.issuer.needs_token
    }

    /// Returns the priority at which this client reserves memory that is meant for `purpose`.
    pub(crate) fn priority(&self, purpose: Priority) -> Priority {
        if self.is_admitted() {
            purpose
        } else if self.id == PORT_ID {
            Priority::Subscription
        } else {
            Priority::Anonymous
        }
    }

    /// Returns the node's memory budget.
    pub(crate) fn budget(&self) -> &Budget {
        &self.gate.budget
    }

    /// Lets a slow request hold `bytes` more of the budget without having its whole size. A port's
    /// requests get half of the budget in this way, so that they can finish in the other half.
    pub(super) fn allow_partial(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.gate.partial_bytes).try_acquire_many_owned(bytes.try_into().ok()?).ok()
    }

    /// Returns the port's counters.
    pub(crate) fn traffic(&self) -> &Traffic {
        &self.gate.traffic
    }

    /// Returns the node's clock.
    pub(crate) fn clock(&self) -> Clock {
        self.gate.clock
    }

    fn is_admitted(&self) -> bool {
        self.is_admitted.load(Ordering::Relaxed)
    }
}

impl Drop for Caller {
    fn drop(&mut self) {
        if self.id != PORT_ID {
            self.gate.slots.lock().close(self.id, self.is_admitted());
            self.gate.traffic.count_closed();
        }
    }
}

/// Why a client is not admitted.
#[derive(Debug)]
pub(crate) enum Rejection {
    /// The port has its maximum of authenticated connections.
    Full(Problem),
    /// The proof is missing or not valid.
    Invalid,
    /// The node cannot tell yet whether the token is valid.
    Pending(Problem),
}

/// Tells a connection that its rights may have changed, or that its credentials may be revoked.
pub(crate) struct RightsChanges<'a> {
    count: &'a AtomicU64,
    seen: u64,
}

impl RightsChanges<'_> {
    /// Returns whether there was a change since the last call.
    pub(crate) fn take(&mut self) -> bool {
        let count = self.count.load(Ordering::Relaxed);
        std::mem::replace(&mut self.seen, count) != count
    }

    /// Waits for a change, without taking it. It needs no waker, and so no lock, because
    /// [`Caller::cut_off`] wakes the task.
    pub(crate) async fn arrival(&self) {
        poll_fn(|_| {
            if self.count.load(Ordering::Relaxed) == self.seen {
                Poll::Pending
            } else {
                Poll::Ready(())
            }
        })
        .await;
    }
}

/// The state that the callers of one port share.
#[derive(Debug)]
pub(super) struct Gate {
    issuer: Issuer,
    slots: Mutex<Slots<oneshot::Sender<()>>>,
    /// The number of changes so far, and the channel that wakes the connections after each.
    count: AtomicU64,
    changes: watch::Sender<()>,
    budget: Budget,
    /// The bytes that slow requests may still hold without having their whole size.
    partial_bytes: Arc<Semaphore>,
    clock: Clock,
    traffic: Traffic,
}

impl Gate {
    pub(super) fn new(
        connections_max: usize,
        issuer: Issuer,
        budget: Budget,
        clock: Clock,
        traffic: Traffic,
    ) -> Arc<Self> {
        let slots = Mutex::new(Slots::new(connections_max));
        let count = AtomicU64::new(0);
        let changes = watch::Sender::new(());
        let half = (budget.largest(Priority::Request) / 2).min(Semaphore::MAX_PERMITS);
        let partial_bytes = Arc::new(Semaphore::new(half));
        Arc::new(Self { issuer, slots, count, changes, budget, partial_bytes, clock, traffic })
    }

    /// Revokes credentials and reports changes of the policy. It runs on the port's thread.
    pub(super) async fn follow(self: Arc<Self>) {
        let mut policy = self.issuer.access().changes();
        let has_files = self.issuer.has_files();
        loop {
            let is_new_policy = tokio::select! {
                Ok(()) = policy.changed() => true,
                () = sleep(CHECK_INTERVAL), if has_files => false,
                else => return,
            };
            if self.issuer.revoke_outdated() || is_new_policy {
                self.count.fetch_add(1, Ordering::Relaxed);
                self.changes.send_replace(());
            }
        }
    }

    /// Registers a new connection. The receiver gets a message if the connection is evicted.
    pub(super) fn enter(self: &Arc<Self>) -> (Caller, oneshot::Receiver<()>) {
        let (evict, evicted) = oneshot::channel();
        let (id, replaced) = self.slots.lock().open(evict);
        self.dismiss(replaced);
        self.traffic.count_opened();
        (self.caller(id), evicted)
    }

    /// Returns a caller without a connection, for messages that the port routes to its subscribers.
    /// It reserves all memory from the share of subscriptions.
    pub(super) fn of_port(self: &Arc<Self>) -> Caller {
        self.caller(PORT_ID)
    }

    /// Evicts the oldest unauthenticated connection. Returns whether there was one.
    pub(super) fn evict(&self) -> bool {
        let oldest = self.slots.lock().evict();
        self.dismiss(oldest)
    }

    fn caller(self: &Arc<Self>, id: u64) -> Caller {
        let (is_admitted, current) = Default::default();
        Caller { gate: Arc::clone(self), id, is_admitted, current }
    }

    fn dismiss(&self, connection: Option<oneshot::Sender<()>>) -> bool {
        let Some(connection) = connection else { return false };
        let _has_ended = connection.send(());
        self.traffic.count_refused();
        true
    }
}
