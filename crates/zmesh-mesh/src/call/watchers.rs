//! The serving side of a node: which nodes follow its servers, and what each of them knows.
//!
//! A watcher confirms each update before it gets the next, so changes that come quickly are
//! combined. A node that never calls is no watcher, and is sent nothing.
//!
//! Pure: time enters as `now`.

use std::collections::BTreeMap;
use std::time::Duration;

use zmesh_base::{Incarnation, NodeId, SmallMap, Time};

use crate::message::distance::Reach;

/// The maximum number of watchers, including those that are unreachable.
const WATCHERS_MAX: usize = 65_536;
/// How long an unreachable watcher is remembered, since it may not have noticed the outage.
const ABSENT_TTL: Duration = Duration::from_secs(300);
/// How long a watcher may be silent before it is no longer waited for.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);
/// The delay before a failed request is repeated. It grows to a tenth of the time since the first
/// failure.
const RETRY_DELAY: Duration = Duration::from_millis(200);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(5);

/// The nodes that follow this node's servers.
#[derive(Debug, Default)]
pub(super) struct ServerWatchers(BTreeMap<NodeId, ServerWatcher>);

#[derive(Debug)]
struct ServerWatcher {
    incarnation: Incarnation,
    /// The revision that it is known to have.
    known: u64,
    absent_since: Option<Time>,
    updating: Exchange,
}

impl ServerWatchers {
    /// Adds a watcher that is being sent `revision`. Returns false if there are too many.
    pub(super) fn add(&mut self, node: &NodeId, incarnation: Incarnation, revision: u64) -> bool {
        if self.0.len() >= WATCHERS_MAX && !self.0.contains_key(node) {
            return false;
        }
        let updating = Exchange::default();
        let watcher = ServerWatcher { incarnation, known: revision, absent_since: None, updating };
        self.0.insert(node.clone(), watcher);
        true
    }

    /// Returns the watchers to update now, each with its incarnation and the revision that it has.
    /// The caller reports each response with [`answered`](Self::answered).
    pub(super) fn poll_updates(
        &mut self,
        now: Time,
        reachable: &SmallMap<NodeId, Reach>,
        revision: u64,
    ) -> Vec<(NodeId, Incarnation, u64)> {
        let mut due = Vec::new();
        self.0.retain(|node, watcher| {
            if reachable.get(node).is_none_or(|reach| reach.incarnation != watcher.incarnation) {
                return now - *watcher.absent_since.get_or_insert(now) < ABSENT_TTL;
            }
            watcher.absent_since = None;
            if watcher.known < revision && watcher.updating.begin(now) {
                due.push((node.clone(), watcher.incarnation, watcher.known));
            }
            true
        });
        due
    }

    /// When [`poll_updates`](Self::poll_updates) is next due.
    pub(super) fn poll_timeout(&self, revision: u64) -> Option<Time> {
        self.behind(revision).filter_map(|watcher| watcher.updating.due()).min()
    }

    /// Records the revision that a watcher has after an update; `None` if the update failed.
    pub(super) fn answered(&mut self, now: Time, node: &NodeId, of: Incarnation, has: Option<u64>) {
        if let Some(watcher) = self.0.get_mut(node).filter(|watcher| watcher.incarnation == of) {
            watcher.updating.end(now, has.is_some());
            watcher.known = has.unwrap_or(watcher.known);
        }
    }

    /// Until when to wait for the watchers to confirm a revision that was made at `began`.
    pub(super) fn awaited_until(&self, revision: u64, began: Time) -> Option<Time> {
        let since =
            |watcher: &ServerWatcher| watcher.updating.unanswered.unwrap_or(began).min(began);
        self.behind(revision).map(|watcher| since(watcher) + CONFIRM_TIMEOUT).max()
    }

    fn behind(&self, revision: u64) -> impl Iterator<Item = &ServerWatcher> {
        self.0
            .values()
            .filter(move |watcher| watcher.known < revision && watcher.absent_since.is_none())
    }
}

/// The requests to one node: one at a time, with a growing delay after failures.
#[derive(Debug, Default)]
pub(super) struct Exchange {
    is_in_flight: bool,
    /// When the oldest request without a response was sent.
    unanswered: Option<Time>,
    retry_at: Time,
}

impl Exchange {
    /// Begins a request if one may be sent now.
    pub(super) fn begin(&mut self, now: Time) -> bool {
        let is_due = self.due().is_some_and(|due| due <= now);
        if is_due {
            self.is_in_flight = true;
            self.unanswered.get_or_insert(now);
        }
        is_due
    }

    pub(super) fn end(&mut self, now: Time, is_ok: bool) {
        let failing = now - self.unanswered.unwrap_or(now);
        self.is_in_flight = false;
        if is_ok {
            self.unanswered = None
        } else {
            self.retry_at = now + (failing / 10).clamp(RETRY_DELAY, RETRY_DELAY_MAX)
        }
    }

    /// Whether a request is in flight, and none has failed before it.
    pub(super) fn is_first_in_flight(&self) -> bool {
        self.is_in_flight && self.retry_at == Time::ZERO
    }

    /// Ends the delay after a failure.
    pub(super) fn retry_now(&mut self) {
        self.retry_at = Time::ZERO;
    }

    /// From when a request may be sent; `None` while one is in flight.
    pub(super) fn due(&self) -> Option<Time> {
        (!self.is_in_flight).then_some(self.retry_at)
    }
}
