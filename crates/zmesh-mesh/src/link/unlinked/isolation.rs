//! Logs a warning when a message finds no receiver because of how this node is connected. The
//! program also gets an error, but often does not report it. Also estimates for how long missing
//! links are normal after a start.

use std::time::Duration;

use zmesh_base::Time;
use zmesh_transport::transport::Address;

use crate::discovery::Discovery;

/// How long after a start or a join it is normal for peers to be missing.
const GRACE: Duration = Duration::from_secs(4);
/// The minimum time between two warnings.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// How long after its start a node without addresses to dial expects to be dialed. The others
/// retry once a second.
const DIALED_WITHIN: Duration = Duration::from_millis(1_200);
/// How long after a join gossip and routes may lead to further nodes.
const GOSSIP_WITHIN: Duration = Duration::from_millis(400);
/// How long after its first link a node expects further links at most.
const LINKED_WITHIN: Duration = Duration::from_secs(2);

/// When a peer last joined, and when the last warning was logged.
#[derive(Debug)]
pub(crate) struct Isolation {
    pub(crate) started: Time,
    joined: Time,
    first_joined: Option<Time>,
    warned: Option<Time>,
    /// Whether a seed has been asked for its list of nodes, and none has arrived since.
    pub(crate) awaits_list: bool,
}

impl Isolation {
    pub(crate) const fn new(now: Time) -> Self {
        Self { started: now, joined: now, first_joined: None, warned: None, awaits_list: false }
    }

    /// Records that a peer has joined, which restarts the grace period.
    pub(crate) fn joined(&mut self, now: Time) {
        self.joined = now;
        self.first_joined.get_or_insert(now);
    }

    /// Until when the nodes that the first peer lists may be waited for.
    pub(crate) fn listing_until(&self, now: Time) -> Option<Time> {
        self.first_joined.map(|first| first + GOSSIP_WITHIN).filter(|until| now < *until)
    }

    /// Until when the links and routes that follow from the first link may be waited for.
    pub(crate) fn starting_until(&self, now: Time) -> Option<Time> {
        self.first_joined.map(|first| first + LINKED_WITHIN).filter(|until| now < *until)
    }

    pub(crate) fn last_joined(&self) -> Time {
        self.joined
    }

    fn is_due(&mut self, now: Time) -> bool {
        let is_due = now.saturating_since(self.joined) >= GRACE
            && self.warned.is_none_or(|at| now.saturating_since(at) >= WARNING_INTERVAL);
        if is_due {
            self.warned = Some(now);
        }
        is_due
    }

    /// Until when the node's first links may still be coming up; `None` if that time is over.
    pub(crate) fn linking_until(&self, now: Time, discovery: &Discovery) -> Option<Time> {
        let Self { joined, first_joined, .. } = *self;
        let end = first_joined.map_or(now + Duration::MAX, |first| first + LINKED_WITHIN);
        if now >= end {
            return None;
        }
        let quiet = if first_joined.is_some() { GOSSIP_WITHIN } else { DIALED_WITHIN };
        let until = if discovery.unlinked().is_empty() { joined + quiet } else { end };
        Some(until.min(end)).filter(|until| *until > now)
    }

    /// Records that an application message found no receiver among this many `peers`.
    pub(crate) fn no_receiver(
        &mut self,
        now: Time,
        peers: usize,
        listens: bool,
        address: Option<&Address>,
        discovery: &Discovery,
    ) {
        if let Some((cause, next)) = cause(peers, listens, discovery)
            && self.is_due(now)
        {
            let address = address.map(tracing::field::display);
            tracing::warn!(peers, address, cause, next, "a message found no receiver");
        }
    }
}

/// Why this node may never reach its target, and how to fix that. Problems with a configured
/// address are [reported separately](super::causes).
fn cause(
    peers: usize,
    listens: bool,
    discovery: &Discovery,
) -> Option<(&'static str, &'static str)> {
    match (peers, listens) {
        (0, _) if !discovery.unlinked().is_empty() => None,
        (0, true) => Some((
            "no other node has dialed this one",
            "start others with its address (connect, --peer), or this one with theirs",
        )),
        (0, false) => Some((
            "this node neither listens nor dials",
            "give it an address to dial (connect) or to listen on (bind)",
        )),
        (1.., _) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Nodes that start together have no peers at first; lasting isolation is logged once a minute.
    #[test]
    fn lasting_isolation_is_logged() {
        let at = |second| Time::from_start(Duration::from_secs(second));
        let mut isolation = Isolation::new(at(10));
        let mut warned: Vec<u64> =
            (10..100).filter(|second| isolation.is_due(at(*second))).collect();
        isolation.joined(at(130));
        warned.extend((130..140).filter(|second| isolation.is_due(at(*second))));
        assert_eq!(warned, [14, 74, 134]);
    }
}
