//! Missing links: their last known cause, and rate limiting of the warnings about them.
//!
//! Pure.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::node::Node;
use crate::time::Time;
use crate::transport::Address;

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
/// The cause that is reported until the first attempt has a result.
const UNTRIED: &str = "it has not answered yet";

/// A configured address to which the node has no link.
#[derive(Clone, Debug, Eq, PartialEq, serde::Deserialize, serde::Serialize)]
#[non_exhaustive]
pub struct Unlinked {
    /// The address, as configured.
    pub address: Address,
    /// The human-readable result of the last attempt.
    pub cause: String,
}

impl Unlinked {
    pub(crate) fn new(cause: Option<&str>, address: Address) -> Self {
        let cause = cause.unwrap_or(UNTRIED).to_owned();
        Self { address, cause }
    }

    /// Whether the first attempt to link is still in progress.
    #[doc(hidden)]
    pub fn is_untried(&self) -> bool {
        self.cause == UNTRIED
    }
}

impl Node {
    /// The configured addresses ([`Builder::connect`](crate::node::Builder::connect)) that have no
    /// link, with the reasons. The node keeps retrying them. Its own addresses are omitted.
    pub fn unlinked(&self) -> Vec<Unlinked> {
        self.handle.shared.with(|core, now| core.unlinked(now))
    }
}

/// The current failures of several links, by key.
#[derive(Debug)]
pub(crate) struct Failures<K> {
    open: BTreeMap<K, Failure>,
    /// The start of the current minute, and the number of warnings in it.
    minute: Time,
    lines: u32,
}

#[derive(Debug)]
struct Failure {
    since: Time,
    last: Time,
    cause: String,
    /// The time and cause of the last warning.
    reported: Option<(Time, String)>,
}

impl<K> Default for Failures<K> {
    fn default() -> Self {
        Self { open: BTreeMap::new(), minute: Time::ZERO, lines: 0 }
    }
}

impl<K: Clone + Ord> Failures<K> {
    /// Records a failure; returns whether to report it now. Transient failures get a grace period.
    pub(crate) fn note(&mut self, now: Time, key: &K, cause: String, is_transient: bool) -> bool {
        if self.open.len() >= FAILURES_MAX && !self.open.contains_key(key) {
            self.open.retain(|_, old| now.saturating_since(old.last) < REPEAT_INTERVAL);
            if self.open.len() >= FAILURES_MAX {
                return false;
            }
        }
        let new = || Failure { since: now, last: now, cause: String::new(), reported: None };
        let failure = self.open.entry(key.clone()).or_insert_with(new);
        (failure.last, failure.cause) = (now, cause);
        let is_due = match &failure.reported {
            None => !is_transient || now.saturating_since(failure.since) >= GRACE,
            Some((at, reported)) => {
                let wait =
                    if *reported == failure.cause { REPEAT_INTERVAL } else { CHANGE_INTERVAL };
                now.saturating_since(*at) >= wait
            }
        };
        if now.saturating_since(self.minute) >= REPEAT_INTERVAL {
            (self.minute, self.lines) = (now, 0);
        }
        let is_reported = is_due && self.lines < LINES_MAX;
        if is_reported {
            self.lines += 1;
            failure.reported = Some((now, failure.cause.clone()));
        }
        is_reported
    }

    /// The cause of the last failure.
    pub(crate) fn cause(&self, key: &K) -> Option<&str> {
        self.open.get(key).map(|failure| failure.cause.as_str())
    }

    /// Clears the failure of a link that has recovered.
    pub(crate) fn settled(&mut self, key: &K) {
        self.open.remove(key);
    }

    /// Keeps only the failures whose key still matters.
    pub(crate) fn retain(&mut self, matters: impl Fn(&K) -> bool) {
        self.open.retain(|key, _| matters(key));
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
        let mut failures = Failures::default();
        let reported = |failures: &mut Failures<u8>, from, to, cause: &str| -> Vec<u64> {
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
        let mut failures = Failures::default();
        let mut note = |name| failures.note(at(0), &name, "refused".to_owned(), false);
        assert_eq!((0..5_000).filter(|name| note(*name)).count(), 30);
        assert_eq!(failures.open.len(), FAILURES_MAX);
        assert!(
            failures.note(at(61), &5_000, "refused".to_owned(), false),
            "expired entries free capacity"
        );
    }
}
