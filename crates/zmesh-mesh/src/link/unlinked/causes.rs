//! Missing links: their last known cause, and rate limiting of the warnings about them.
//!
//! Pure.

use std::time::Duration;

use zmesh_base::{NodeId, SmallMap, Time};
use zmesh_transport::transport::Address;

use crate::event::unlinked::Unlinked;
use crate::wire::handshake::RefuseReason;

/// The target of the warnings. Commands filter by it, because they report missing links themselves.
const TARGET: &str = "zmesh::missing_links";

/// How long a link may be missing before a warning is logged. Nodes that start together have no
/// peers at first, and the name of a killed node is free again after 1.5 ping intervals.
const GRACE: Duration = Duration::from_secs(4);
/// The minimum time between two warnings with the same cause. `CHANGE_INTERVAL` applies if the
/// cause has changed.
const REPEAT_INTERVAL: Duration = Duration::from_secs(60);
const CHANGE_INTERVAL: Duration = Duration::from_secs(10);
/// The maximum numbers of tracked failures and of warnings per minute. Both are bounded because
/// unauthenticated peers can invent any number of names.
const FAILURES_MAX: usize = 1_024;
const LINES_MAX: u32 = 30;

/// Why links are missing, in either direction.
#[derive(Debug, Default)]
pub(crate) struct MissingLinks {
    /// Why there is no link to an address.
    addresses: LinkFailures<Address>,
    /// Why the handshakes of other nodes were refused.
    refused_nodes: LinkFailures<NodeId>,
}

impl MissingLinks {
    /// Records why there is no link to an address. If a warning is due, logs and returns it.
    pub(crate) fn failed(
        &mut self,
        now: Time,
        address: &Address,
        cause: String,
        is_transient: bool,
    ) -> Option<Unlinked> {
        if !self.addresses.note(now, address, cause, is_transient) {
            return None;
        }
        let unlinked = self.describe(address.clone());
        tracing::warn!(target: TARGET, %address, cause = unlinked.cause, "no link to this address");
        Some(unlinked)
    }

    /// Records and logs a refused handshake, with the address that the node announced.
    pub(crate) fn refused(
        &mut self,
        now: Time,
        node: &NodeId,
        address: Option<&Address>,
        reason: RefuseReason,
    ) {
        // It is normal for a node to find its own address in its peer list.
        if reason != RefuseReason::Itself
            && self.refused_nodes.note(now, node, reason.to_string(), is_transient(reason))
        {
            let address = address.map(tracing::field::display);
            tracing::warn!(target: TARGET, %node, address, %reason, "refused a node");
        }
    }

    /// Clears the failures that a new link resolves, and those of addresses that are not `unlinked`.
    pub(crate) fn linked(&mut self, node: &NodeId, dialed: Option<&Address>, unlinked: &[Address]) {
        self.refused_nodes.settled(node);
        if let Some(address) = dialed {
            self.addresses.settled(address);
        }
        self.addresses.open.retain(|address, _| unlinked.contains(address));
    }

    /// An address with the cause of its last failure.
    pub(crate) fn describe(&self, address: Address) -> Unlinked {
        Unlinked::new(self.addresses.cause(&address), address)
    }
}

/// Whether a refusal is usually transient, such as after a restart.
pub(crate) fn is_transient(reason: RefuseReason) -> bool {
    matches!(reason, RefuseReason::DuplicateId | RefuseReason::Itself | RefuseReason::Stopping)
}

/// The current failures of several links, by key.
#[derive(Debug)]
struct LinkFailures<K> {
    open: SmallMap<K, LinkFailure>,
    /// The start of the current minute, and the number of warnings in it.
    minute: Time,
    lines: u32,
}

#[derive(Debug)]
struct LinkFailure {
    since: Time,
    last: Time,
    cause: String,
    /// The time and cause of the last warning.
    reported: Option<(Time, String)>,
}

impl<K> Default for LinkFailures<K> {
    fn default() -> Self {
        Self { open: SmallMap::new(), minute: Time::ZERO, lines: 0 }
    }
}

impl<K: Clone + Ord> LinkFailures<K> {
    /// Records a failure; returns whether to report it now. Transient failures get a grace period.
    fn note(&mut self, now: Time, key: &K, cause: String, is_transient: bool) -> bool {
        if self.open.len() >= FAILURES_MAX && !self.open.contains_key(key) {
            self.open.retain(|_, old| now.saturating_since(old.last) < REPEAT_INTERVAL);
            if self.open.len() >= FAILURES_MAX {
                return false;
            }
        }
        let new = || LinkFailure { since: now, last: now, cause: String::new(), reported: None };
        let failure = self.open.entry(key.clone()).or_insert_with(new);
        failure.last = now;
        failure.cause = cause;
        let is_due = match &failure.reported {
            None => !is_transient || now.saturating_since(failure.since) >= GRACE,
            Some((at, reported)) => {
                let wait =
                    if *reported == failure.cause { REPEAT_INTERVAL } else { CHANGE_INTERVAL };
                now.saturating_since(*at) >= wait
            }
        };
        if now.saturating_since(self.minute) >= REPEAT_INTERVAL {
            self.minute = now;
            self.lines = 0;
        }
        let is_reported = is_due && self.lines < LINES_MAX;
        if is_reported {
            self.lines += 1;
            failure.reported = Some((now, failure.cause.clone()));
        }
        is_reported
    }

    /// The cause of the last failure.
    fn cause(&self, key: &K) -> Option<&str> {
        self.open.get(key).map(|failure| failure.cause.as_str())
    }

    /// Clears the failure of a link that has recovered.
    fn settled(&mut self, key: &K) {
        self.open.remove(key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Time {
        Time::from_start(Duration::from_secs(seconds))
    }

    /// A start or restart causes no warning; a lasting failure is reported once a minute, and when
    /// its cause changes.
    #[test]
    fn lasting_failure_is_reported_and_repeated_rarely() {
        let mut failures = LinkFailures::default();
        let reported = |failures: &mut LinkFailures<u8>, from, to, cause: &str| -> Vec<u64> {
            let seconds = from..to;
            seconds.filter(|now| failures.note(at(*now), &1, cause.to_owned(), true)).collect()
        };
        assert_eq!(reported(&mut failures, 0, 100, "refused"), [4, 64]);
        assert_eq!(reported(&mut failures, 100, 140, "unknown"), [100]);
        assert_eq!(failures.cause(&1), Some("unknown"));
        failures.settled(&1);
        assert_eq!(reported(&mut failures, 140, 143, "refused"), [0_u64; 0]);
        assert!(
            failures.note(at(143), &2, "another mesh".to_owned(), false),
            "a permanent failure has no grace period"
        );
    }

    /// Unauthenticated peers choose their names.
    #[test]
    fn inventing_names_fills_neither_memory_nor_log() {
        let mut failures = LinkFailures::default();
        let mut note = |name| failures.note(at(0), &name, "refused".to_owned(), false);
        assert_eq!((0..5_000).filter(|name| note(*name)).count(), 30);
        assert_eq!(failures.open.len(), FAILURES_MAX);
        assert!(
            failures.note(at(61), &5_000, "refused".to_owned(), false),
            "expired entries free capacity"
        );
    }
}
