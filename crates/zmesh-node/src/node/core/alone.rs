//! Says in the log why messages find nobody, if that lies in how this node is connected: the error goes to a program,
//! and often no further.

use std::time::Duration;

use super::Core;
use crate::time::Time;

/// How long after a start or a new peer it is no wonder that somebody is missing.
const GRACE: Duration = Duration::from_secs(4);
/// The time between two lines.
const REMIND: Duration = Duration::from_secs(60);

/// When a node last got a peer, and when it last complained.
#[derive(Debug)]
pub(super) struct Alone {
    joined: Time,
    said: Option<Time>,
}

impl Alone {
    pub(super) const fn new(now: Time) -> Self {
        Self { joined: now, said: None }
    }

    /// A peer has joined; others may follow.
    pub(super) const fn joined(&mut self, now: Time) {
        self.joined = now;
    }

    fn is_due(&mut self, now: Time) -> bool {
        let is_due = now.saturating_since(self.joined) >= GRACE
            && self.said.is_none_or(|at| now.saturating_since(at) >= REMIND);
        if is_due {
            self.said = Some(now);
        }
        is_due
    }
}

impl<T> Core<T> {
    /// A message of the application has found nobody.
    pub(super) fn found_nobody(&mut self, now: Time) {
        if !self.stopped
            && let Some((cause, next)) = self.loneliness()
            && self.alone.is_due(now)
        {
            let (peers, address) = (self.peers.len(), self.settings.identity.address.as_ref());
            let address = address.map(tracing::field::display);
            tracing::warn!(peers, address, cause, next, "a message found no receiver");
        }
    }

    /// Why this node may never meet whom it looks for, and what to do about it. What is wrong with an address that
    /// it was given [is said](super::unlinked) anyway.
    fn loneliness(&self) -> Option<(&'static str, &'static str)> {
        let listens = self.settings.listens;
        match (self.peers.len(), listens) {
            (0, _) if !self.discovery.unlinked().is_empty() => None,
            (0, true) => Some((
                "no other node has dialed this one",
                "start others with its address (connect, --peer), or this one with theirs",
            )),
            (0, false) => Some((
                "this node neither listens nor dials",
                "give it an address to dial (connect) or to listen on (bind)",
            )),
            (_, false) => Some((
                "this node only dials, so it never meets others that only dial",
                "let this node or the others listen (bind)",
            )),
            (_, true) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Nodes that start together find nobody at first, and what lasts is said once a minute.
    #[test]
    fn loneliness_is_told_when_it_lasts() {
        let at = |second| Time::from_start(Duration::from_secs(second));
        let mut alone = Alone::new(at(10));
        let mut said: Vec<u64> = (10..100).filter(|second| alone.is_due(at(*second))).collect();
        alone.joined(at(130));
        said.extend((130..140).filter(|second| alone.is_due(at(*second))));
        assert_eq!(said, [14, 74, 134]);
    }
}
