//! Which Redis port the Sentinels of a mesh name as the primary.
//!
//! Every port that works announces itself. The one that has worked longest is the primary, so it
//! changes only when it fails. Every port accepts writes, and so two that disagree for a moment do no
//! harm. That is why this needs no consensus, and works beside a store that is electing a leader.
//!
//! Pure. Invariant: whenever a client may be using a port that has failed, there is a [`PrimarySwitch`]
//! from it. Some clients never ask a second time.

use std::net::IpAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use zmesh_base::SmallMap;

use crate::id::NodeId;
use crate::time::Time;

/// How long a port counts as working after its last announcement.
pub(in crate::redis) const SILENCE_MAX: Duration = Duration::from_secs(3);

/// Where clients reach a port.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(in crate::redis) struct PortAddress {
    pub(in crate::redis) host: String,
    pub(in crate::redis) port: u16,
}

/// What a working port announces.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(super) struct Candidacy {
    pub(super) address: PortAddress,
    /// Since when it has worked, by its wall clock. A wrong clock only changes the choice.
    pub(super) since_ms: u64,
    /// Equal for the ports that share their loopback addresses.
    pub(super) machine: String,
    /// Whether it has given its own address to a client.
    pub(super) has_named_itself: bool,
    pub(super) run_id: String,
}

/// Clients should leave one address for another.
#[derive(Debug, Eq, PartialEq)]
pub(super) struct PrimarySwitch {
    pub(super) from: PortAddress,
    pub(super) to: PortAddress,
    pub(super) has_failed: bool,
}

/// The working ports, as one of them knows them.
#[derive(Debug, Default)]
pub(super) struct PrimaryElection {
    candidates: SmallMap<NodeId, (Candidacy, Time)>,
    /// The primary that the clients know.
    announced: Option<PortAddress>,
    /// The addresses that clients may still be using, although their ports have failed.
    failed: Vec<PortAddress>,
}

impl PortAddress {
    pub(super) fn is_loopback(&self) -> bool {
        self.host.eq_ignore_ascii_case("localhost")
            || self.host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
    }
}

impl PrimaryElection {
    /// Notes that a port works, and returns whether that is news.
    pub(super) fn hear(&mut self, node: &NodeId, candidacy: Candidacy, now: Time) -> bool {
        self.failed.retain(|address| *address != candidacy.address);
        self.candidates.insert(node.clone(), (candidacy, now)).is_none()
    }

    pub(super) fn lose(&mut self, node: &NodeId) {
        let Some((lost, _)) = self.candidates.remove(node) else { return };
        let is_used = lost.has_named_itself || self.announced.as_ref() == Some(&lost.address);
        if is_used && !self.failed.contains(&lost.address) {
            self.failed.push(lost.address);
        }
    }

    /// Drops the silent ports. Returns what clients must learn, once there is a primary.
    pub(super) fn decide(&mut self, now: Time) -> Vec<PrimarySwitch> {
        let silent = self.candidates.iter().filter(|(_, (_, heard))| now - *heard > SILENCE_MAX);
        for node in Vec::from_iter(silent.map(|(node, _)| node.clone())) {
            self.lose(&node);
        }
        let Some(to) = self.primary().map(|(_, it)| it.address.clone()) else { return Vec::new() };
        let former = self.announced.replace(to.clone()).filter(|it| !self.failed.contains(it));
        let left = self.failed.drain(..).map(|it| (it, true)).chain(former.map(|it| (it, false)));
        let failover = |(from, has_failed)| PrimarySwitch { from, to: to.clone(), has_failed };
        left.filter(|(from, _)| *from != to).map(failover).collect()
    }

    pub(super) fn primary(&self) -> Option<(&NodeId, &Candidacy)> {
        self.working().min_by_key(|(node, candidacy)| (candidacy.since_ms, *node))
    }

    pub(super) fn working(&self) -> impl Iterator<Item = (&NodeId, &Candidacy)> {
        self.candidates.iter().map(|(node, (candidacy, _))| (node, candidacy))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(port: u16) -> NodeId {
        NodeId::new(&format!("n{port}")).unwrap()
    }

    fn hear(election: &mut PrimaryElection, port: u16, since_ms: u64, is_named: bool, now: Time) {
        let address = PortAddress { host: "host".to_owned(), port };
        let (machine, run_id) = Default::default();
        let candidacy =
            Candidacy { address, since_ms, machine, has_named_itself: is_named, run_id };
        election.hear(&node(port), candidacy, now);
    }

    fn moves(election: &mut PrimaryElection, now: Time) -> Vec<(u16, u16)> {
        election.decide(now).iter().map(|it| (it.from.port, it.to.port)).collect()
    }

    #[test]
    fn primary_changes_when_it_is_silent_and_not_when_it_returns() {
        let mut election = PrimaryElection::default();
        let later = Time::ZERO + SILENCE_MAX * 2;
        (1..=3).for_each(|port| hear(&mut election, port, port.into(), false, Time::ZERO));
        assert_eq!(moves(&mut election, Time::ZERO), []);
        (2..=3).for_each(|port| hear(&mut election, port, port.into(), false, later));
        assert_eq!(moves(&mut election, later), [(1, 2)]);
        hear(&mut election, 1, 9, false, later);
        assert_eq!(moves(&mut election, later), []);
    }

    /// A port that has just started names itself until it hears the others.
    #[test]
    fn clients_leave_any_failed_port_that_was_named() {
        let mut election = PrimaryElection::default();
        (1..=3).for_each(|port| hear(&mut election, port, port.into(), port == 3, Time::ZERO));
        assert_eq!(moves(&mut election, Time::ZERO), []);
        [2, 3].into_iter().for_each(|port| election.lose(&node(port)));
        assert_eq!(moves(&mut election, Time::ZERO), [(3, 1)]);
    }
}
