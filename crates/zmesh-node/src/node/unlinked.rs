//! Links that should be there and are not: what is known of the reason, and how often it is said.
//!
//! Pure.

use std::collections::BTreeMap;
use std::time::Duration;

use super::Node;
use crate::time::Time;
use crate::transport::Address;

/// How long a link may be missing before that is worth a line. Nodes that start together find no one at first,
/// and the name of a node that was killed is free again after a ping and a half.
const GRACE: Duration = Duration::from_secs(4);
/// The time between two lines about the same reason, and about different ones.
const REMIND: Duration = Duration::from_secs(60);
const CHANGE: Duration = Duration::from_secs(10);
/// The most links that are remembered, and the most lines in a minute; strangers may invent names.
const COMPLAINTS_MAX: usize = 1_024;
const LINES_MAX: u32 = 30;

/// An address that a node was given to dial, and to which it has no link.
#[derive(Clone, Debug, Eq, PartialEq, serde::Deserialize, serde::Serialize)]
#[non_exhaustive]
pub struct Unlinked {
    /// The address, as it was given.
    pub address: Address,
    /// What came of the last attempt, for people.
    pub cause: String,
}

impl Unlinked {
    pub(super) fn new(cause: Option<&str>, address: Address) -> Self {
        let cause = cause.unwrap_or("it has not answered yet").to_owned();
        Self { address, cause }
    }
}

impl Node {
    /// The addresses that this node was given to dial ([`Builder::connect`](super::Builder::connect)) and has no
    /// link to, with the reason. It keeps trying. Addresses of this node itself are left out.
    pub fn unlinked(&self) -> Vec<Unlinked> {
        self.handle.shared.with(|core, now| core.unlinked(now))
    }
}

/// What is wrong with several links, each under its key.
#[derive(Debug)]
pub(super) struct Complaints<K> {
    open: BTreeMap<K, Complaint>,
    /// When the present minute began, and the lines in it.
    minute: Time,
    lines: u32,
}

#[derive(Debug)]
struct Complaint {
    since: Time,
    last: Time,
    cause: String,
    /// When something was said, and what.
    said: Option<(Time, String)>,
}

impl<K> Default for Complaints<K> {
    fn default() -> Self {
        Self { open: BTreeMap::new(), minute: Time::ZERO, lines: 0 }
    }
}

impl<K: Clone + Ord> Complaints<K> {
    /// Notes what has failed; returns whether it is time to say so. What may pass by itself has some time for
    /// that.
    pub(super) fn note(&mut self, now: Time, key: &K, cause: String, may_pass: bool) -> bool {
        if self.open.len() >= COMPLAINTS_MAX && !self.open.contains_key(key) {
            self.open.retain(|_, old| now.saturating_since(old.last) < REMIND);
            if self.open.len() >= COMPLAINTS_MAX {
                return false;
            }
        }
        let new = || Complaint { since: now, last: now, cause: String::new(), said: None };
        let complaint = self.open.entry(key.clone()).or_insert_with(new);
        (complaint.last, complaint.cause) = (now, cause);
        let is_due = match &complaint.said {
            None => !may_pass || now.saturating_since(complaint.since) >= GRACE,
            Some((at, said)) => {
                let wait = if *said == complaint.cause { REMIND } else { CHANGE };
                now.saturating_since(*at) >= wait
            }
        };
        if now.saturating_since(self.minute) >= REMIND {
            (self.minute, self.lines) = (now, 0);
        }
        let is_said = is_due && self.lines < LINES_MAX;
        if is_said {
            self.lines += 1;
            complaint.said = Some((now, complaint.cause.clone()));
        }
        is_said
    }

    /// What was wrong last.
    pub(super) fn cause(&self, key: &K) -> Option<&str> {
        self.open.get(key).map(|complaint| complaint.cause.as_str())
    }

    /// It is in order again.
    pub(super) fn settled(&mut self, key: &K) {
        self.open.remove(key);
    }

    /// Forgets all that do not matter any more.
    pub(super) fn retain(&mut self, matters: impl Fn(&K) -> bool) {
        self.open.retain(|key, _| matters(key));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Time {
        Time::from_start(Duration::from_secs(seconds))
    }

    /// A start and a restart are no news; what lasts is said once a minute, and when it changes.
    #[test]
    fn what_lasts_is_said_and_repeated_rarely() {
        let mut complaints = Complaints::default();
        let said = |complaints: &mut Complaints<u8>, from, to, cause: &str| -> Vec<u64> {
            let seconds = from..to;
            seconds.filter(|now| complaints.note(at(*now), &1, cause.to_owned(), true)).collect()
        };
        assert_eq!(said(&mut complaints, 0, 100, "refused"), [4, 64]);
        assert_eq!(said(&mut complaints, 100, 140, "unknown"), [100]);
        assert_eq!(complaints.cause(&1), Some("unknown"));
        complaints.settled(&1);
        assert_eq!(said(&mut complaints, 140, 143, "refused"), [0_u64; 0]);
        assert!(complaints.note(at(143), &2, "another mesh".to_owned(), false), "it will not pass");
    }

    /// Names are a stranger's choice.
    #[test]
    fn inventing_names_fills_neither_memory_nor_log() {
        let mut complaints = Complaints::default();
        let mut note = |name| complaints.note(at(0), &name, "refused".to_owned(), false);
        assert_eq!((0..5_000).filter(|name| note(*name)).count(), 30);
        assert_eq!(complaints.open.len(), COMPLAINTS_MAX);
        assert!(
            complaints.note(at(61), &5_000, "refused".to_owned(), false),
            "room comes with time"
        );
    }
}
