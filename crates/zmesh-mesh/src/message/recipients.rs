//! Selects the recipients of a message for any or all nodes that match a filter.

use zmesh_base::error::ErrorCode;
use zmesh_base::{NodeId, Time};
use zmesh_protocol::access::Verb;
use zmesh_protocol::labels::Labels;

use super::peer_choice::{Candidate, Choice, Filter, ZONE_LABEL};
use crate::core::Core;
use crate::error::RequestError;
use crate::event::{Event, Source};

/// The system label of a draining node, which finishes its requests and accepts no new ones.
pub const DRAINING_LABEL: &str = "_draining";

fn is_draining(labels: &Labels) -> bool {
    labels.contains_key(DRAINING_LABEL)
}

impl<T> Core<T> {
    /// Picks one matching node that is not in `tried`. `with_self` makes this node a candidate.
    ///
    /// If no matching node may serve the subject, returns one of them, so that sending reports why.
    pub(crate) fn choose(
        &mut self,
        now: Time,
        filter: &Filter,
        subject: &str,
        choice: &Choice,
        tried: &[NodeId],
        with_self: bool,
    ) -> Option<NodeId> {
        self.find_barred(filter, subject);
        let identity = &self.settings.identity;
        let itself = Candidate {
            node: &identity.node,
            labels: &identity.labels,
            up: false,
            down: false,
            in_flight: self.requests.own_load.requests(),
        };
        let itself = Some(itself)
            .filter(|itself| with_self && !is_draining(itself.labels) && filter.accepts(itself));
        let candidates = || {
            let peers = self.peers.matching(filter).filter(|peer| !is_draining(peer.labels));
            let peers = peers.filter(|peer| !self.barred.contains(peer.node));
            peers.chain(itself).filter(|candidate| !tried.contains(candidate.node))
        };
        let zone = identity.labels.get(ZONE_LABEL);
        let distance = |candidate: &Candidate<'_>| {
            let is_linked = candidate.up || candidate.down || *candidate.node == identity.node;
            let is_near = is_linked || self.peers.relayed_identity(candidate.node).is_some();
            (zone.is_some() && candidate.labels.get(ZONE_LABEL) != zone, !is_near)
        };
        // A sticky choice must be the same on every node, so it ignores locality.
        let may_differ = zone.is_some() || self.peers.has_remote();
        let nearest = if may_differ && !matches!(choice, Choice::Sticky(_)) {
            candidates().map(|candidate| distance(&candidate)).min()
        } else {
            None
        };
        let candidates = candidates()
            .filter(|candidate| nearest.is_none_or(|nearest| distance(candidate) == nearest));
        let chosen = self.chooser.choose(choice, candidates).cloned();
        if chosen.is_some() || !tried.is_empty() {
            return chosen;
        }
        if self.barred.first().is_none() {
            self.report_no_match(now);
        }
        self.barred.first().cloned()
    }

    /// All matching nodes that may serve the subject, in the order of their ids. If there are none,
    /// returns one that may not, so that sending reports why.
    pub(crate) fn choose_all(
        &mut self,
        now: Time,
        filter: &Filter,
        subject: &str,
        with_self: bool,
    ) -> Vec<NodeId> {
        self.find_barred(filter, subject);
        let peers = self.peers.matching(filter).filter(|peer| !is_draining(peer.labels));
        let peers = peers.filter(|peer| !self.barred.contains(peer.node));
        let mut chosen: Vec<NodeId> = peers.map(|peer| peer.node.clone()).collect();
        let identity = &self.settings.identity;
        let node = &identity.node;
        let labels = &identity.labels;
        let itself = Candidate { node, labels, up: false, down: false, in_flight: 0 };
        if with_self && !is_draining(labels) && filter.accepts(&itself) {
            let place = chosen.partition_point(|other| other < node);
            chosen.insert(place, node.clone());
        }
        if chosen.is_empty() {
            chosen.extend(self.barred.first().cloned());
        }
        if chosen.is_empty() {
            self.report_no_match(now);
        }
        chosen
    }

    /// Sets `barred` to the matching nodes that may not serve the subject, in the order of their ids.
    fn find_barred(&mut self, filter: &Filter, subject: &str) {
        if !self.authority.policy().is_enforced() {
            return self.barred.clear();
        }
        let mut barred = std::mem::take(&mut self.barred);
        let is_barred = |node: &&NodeId| {
            let restricted = self.restricted(node.as_str());
            restricted.is_some_and(|server| !server.rights().allows(Verb::Serve, subject))
        };
        barred.refill(self.peers.matching(filter).map(|peer| peer.node).filter(is_barred));
        self.barred = barred;
    }

    /// Every joined peer that matches, in the order of their ids.
    pub(crate) fn matching(&self, filter: &Filter) -> Vec<NodeId> {
        self.peers.matching(filter).map(|candidate| candidate.node.clone()).collect()
    }

    fn report_no_match(&mut self, now: Time) {
        self.note_no_receiver(now);
        let joined = self.peers.len();
        let message = format!("{}; {joined} peers have joined", RequestError::NoNodesMatchFilter);
        let code = ErrorCode::NoNodesMatchFilter;
        self.event(Event::Error { source: Source::Node, code, message });
    }
}

/// A set whose memory is reused from one message to the next.
#[derive(Default)]
pub(crate) struct BarredNodes(Vec<NodeId>);

impl BarredNodes {
    /// Replaces the set with `nodes`, which are in the order of their ids.
    pub(crate) fn refill<'a>(&mut self, nodes: impl Iterator<Item = &'a NodeId>) {
        self.0.clear();
        self.0.extend(nodes.cloned());
        debug_assert!(self.0.is_sorted());
    }

    #[inline]
    pub(crate) fn clear(&mut self) {
        self.0.clear();
    }

    #[inline]
    pub(crate) fn contains(&self, node: &NodeId) -> bool {
        self.0.binary_search(node).is_ok()
    }

    pub(crate) fn first(&self) -> Option<&NodeId> {
        self.0.first()
    }
}
