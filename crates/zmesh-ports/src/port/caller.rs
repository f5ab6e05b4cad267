//! Shell: The client of a connection: whether it has authenticated, and what it may use.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::problem::Problem;
use super::slots::Slots;
use super::tokens::{Credentials, Tokens};
use super::traffic::Traffic;
use crate::memory::{Budget, Priority};
use crate::time::Clock;

/// The id of the caller that stands for the port itself. No connection has it.
const PORT_ID: u64 = 0;

/// The client of one connection. Dropping it frees the connection's slot.
#[derive(Debug)]
pub(crate) struct Caller {
    gate: Arc<Gate>,
    id: u64,
    is_admitted: AtomicBool,
}

impl Caller {
    /// Checks a token; on a port without tokens, any will do. After the first success the
    /// connection is admitted: it keeps its slot, and uses the memory of authenticated clients.
    pub(crate) fn authenticate(&self, token: &[u8]) -> Result<Credentials, Denied> {
        let tokens = self.gate.tokens.as_ref();
        let credentials = tokens.map(|all| Credentials::new(all, token)).unwrap_or_default();
        if !credentials.is_valid() {
            return Err(Denied::Token);
        }
        if !self.is_admitted() {
            self.gate.slots.lock().admit(self.id).map_err(|limit| {
                self.gate.traffic.count_refused();
                Denied::Full(Problem::busy(format!("{limit} connections are open")))
            })?;
            self.is_admitted.store(true, Ordering::Relaxed);
        }
        Ok(credentials)
    }

    /// Returns the number of the connection, which is unique within the port.
    pub(crate) fn id(&self) -> u64 {
        self.id
    }

    /// Returns whether the port requires a token.
    pub(crate) fn needs_token(&self) -> bool {
        self.gate.tokens.is_some()
    }

    /// Returns the priority at which this client reserves memory that is meant for `purpose`.
    pub(crate) fn priority(&self, purpose: Priority) -> Priority {
        match self.is_admitted() {
            true => purpose,
            false if self.id == PORT_ID => Priority::Subscription,
            false => Priority::Anonymous,
        }
    }

    /// Returns the node's memory budget.
    pub(crate) fn budget(&self) -> &Budget {
        &self.gate.budget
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
pub(crate) enum Denied {
    /// The port has its maximum of authenticated connections.
    Full(Problem),
    /// The token is not valid.
    Token,
}

/// The state that the callers of one port share.
#[derive(Debug)]
pub(super) struct Gate {
    tokens: Option<Arc<Tokens>>,
    slots: Mutex<Slots<oneshot::Sender<()>>>,
    budget: Budget,
    clock: Clock,
    traffic: Traffic,
}

impl Gate {
    pub(super) fn new(
        connections_max: usize,
        tokens: Option<Tokens>,
        budget: Budget,
        clock: Clock,
        traffic: Traffic,
    ) -> Arc<Self> {
        let (tokens, slots) = (tokens.map(Arc::new), Mutex::new(Slots::new(connections_max)));
        Arc::new(Self { tokens, slots, budget, clock, traffic })
    }

    /// Registers a new connection. The receiver gets a message if the connection is evicted.
    pub(super) fn enter(self: &Arc<Self>) -> (Caller, oneshot::Receiver<()>) {
        let (evict, evicted) = oneshot::channel();
        let (id, replaced) = self.slots.lock().open(evict);
        self.dismiss(replaced);
        self.traffic.count_opened();
        (Caller { gate: Arc::clone(self), id, is_admitted: AtomicBool::new(false) }, evicted)
    }

    /// Returns a caller without a connection, for messages that the port routes to its subscribers.
    /// It reserves all memory from the share of subscriptions.
    pub(super) fn of_port(self: &Arc<Self>) -> Caller {
        Caller { gate: Arc::clone(self), id: PORT_ID, is_admitted: AtomicBool::new(false) }
    }

    /// Evicts the oldest unauthenticated connection. Returns whether there was one.
    pub(super) fn evict(&self) -> bool {
        let oldest = self.slots.lock().evict();
        self.dismiss(oldest)
    }

    fn dismiss(&self, connection: Option<oneshot::Sender<()>>) -> bool {
        let Some(connection) = connection else { return false };
        let _has_ended = connection.send(());
        self.traffic.count_refused();
        true
    }
}
