//! Decides where a node gets its policy from, by the versions that its neighbours announce.
//!
//! A site with a store follows that store. A site without one follows its hub. A higher revision of
//! the same cluster is accepted from any member, so a change spreads without a quorum. Anything else
//! that differs may be a lagging member, or a store that was restored, recovered or rolled back.
//! Only the leader can tell, and only with a quorum.
//!
//! Pure. Invariant: a node goes back to an older revision only if the leader confirms it.

use std::fmt;

use uuid::Uuid;
use zmesh_base::NodeId;

/// Identifies the content of a policy. Its text form is `CLUSTER REVISION CHECKSUM`.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct PolicyVersion {
    pub(super) cluster: Uuid,
    pub(super) revision: u64,
    pub(super) checksum: u32,
}

/// A node that may have a policy.
#[derive(Clone, Debug)]
pub(super) struct PolicySource {
    pub(super) node: NodeId,
    pub(super) kind: SourceKind,
    pub(super) version: Option<PolicyVersion>,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum SourceKind {
    /// A node of this site that is linked to the hub.
    Gateway,
    /// The hub that this node has dialed.
    Hub,
    /// A member of this site's store.
    Member,
    /// This node's own replica.
    Own,
}

#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) enum PolicyStep {
    /// Read the policy from the leader, and report it with [`PolicySelector::confirmed`].
    Confirm,
    /// Get the policy from one of these nodes, of which the first is best.
    Fetch(Vec<NodeId>),
    /// Drop the hub's policy, because this site has a store.
    Forget,
    Keep,
}

#[derive(Debug, Default)]
pub(super) struct PolicySelector {
    /// The version that the node applies, and whether it is from the store of this site.
    held: Option<(PolicyVersion, bool)>,
    has_store: bool,
    /// Whether a policy is known to exist.
    is_expected: bool,
    /// The versions that were announced when the leader confirmed another one.
    dismissed: Vec<PolicyVersion>,
}

impl PolicySelector {
    /// Records that the node applies this version.
    pub(super) fn hold(&mut self, version: PolicyVersion, is_local: bool) {
        self.held = Some((version, is_local));
        self.has_store |= is_local;
    }

    /// Records that a policy exists, although no source shows it.
    pub(super) fn expect(&mut self) {
        self.is_expected = true;
    }

    /// Records the leader's answer. `sources` were read before the question.
    pub(super) fn confirmed(&mut self, version: Option<PolicyVersion>, sources: &[PolicySource]) {
        let announced = sources.iter().filter_map(|source| source.version);
        self.dismissed = announced.filter(|it| Some(*it) != version).collect();
    }

    pub(super) fn step(&mut self, sources: &[PolicySource]) -> PolicyStep {
        self.has_store |= sources.iter().any(|it| it.kind.is_of_store());
        if self.has_store && self.held.take_if(|(_, is_local)| !*is_local).is_some() {
            self.is_expected = false;
            return PolicyStep::Forget;
        }
        let held = self.held.map(|(version, _)| version);
        let mut offers = self.offers(sources);
        self.is_expected |= !offers.is_empty();
        let is_shared = offers.iter().any(|(version, _)| Some(*version) == held);
        if !is_shared {
            self.dismissed.clear();
        }
        offers.retain(|(version, _)| Some(*version) != held && !self.dismissed.contains(version));
        let is_other =
            |version: &PolicyVersion| held.is_some_and(|it| it.cluster != version.cluster);
        let is_wanted = |(version, source): &&(PolicyVersion, &PolicySource)| match source.kind {
            SourceKind::Gateway | SourceKind::Hub if is_other(version) => !is_shared,
            SourceKind::Gateway | SourceKind::Hub | SourceKind::Member | SourceKind::Own => {
                self.accepts(*version, source.kind)
            }
        };
        let wanted = Vec::from_iter(offers.iter().filter(is_wanted).map(|it| it.1.node.clone()));
        if !wanted.is_empty() {
            return PolicyStep::Fetch(wanted);
        }
        let is_doubtful = |(version, source): &(PolicyVersion, &PolicySource)| {
            !is_shared || is_other(version) || source.kind == SourceKind::Own
        };
        if self.has_store && offers.iter().any(is_doubtful) {
            PolicyStep::Confirm
        } else {
            PolicyStep::Keep
        }
    }

    /// Whether the node may apply this version from such a source without asking the leader.
    pub(super) fn accepts(&self, version: PolicyVersion, kind: SourceKind) -> bool {
        self.held.is_none_or(|(held, _)| {
            if held.cluster == version.cluster {
                version.revision > held.revision
            } else {
                !kind.is_of_store()
            }
        })
    }

    /// Whether a policy exists that the node does not have.
    pub(super) const fn is_pending(&self) -> bool {
        self.is_expected && self.held.is_none()
    }

    /// The versions of the sources that count, best first.
    fn offers<'a>(&self, sources: &'a [PolicySource]) -> Vec<(PolicyVersion, &'a PolicySource)> {
        let has_hub = sources.iter().any(|source| source.kind == SourceKind::Hub);
        let counts = |source: &&PolicySource| match source.kind {
            SourceKind::Gateway => !self.has_store && !has_hub,
            SourceKind::Hub => !self.has_store,
            SourceKind::Member | SourceKind::Own => true,
        };
        let mut offers =
            Vec::from_iter(sources.iter().filter(counts).filter_map(|it| Some((it.version?, it))));
        offers.sort_by_key(|(it, source)| (u64::MAX - it.revision, source.kind != SourceKind::Own));
        offers
    }
}

impl SourceKind {
    pub(super) const fn is_of_store(self) -> bool {
        matches!(self, Self::Member | Self::Own)
    }
}

impl PolicyVersion {
    pub(super) fn parse(text: &str) -> Option<Self> {
        let mut words = text.split(' ');
        Some(Self {
            cluster: words.next()?.parse().ok()?,
            revision: words.next()?.parse().ok()?,
            checksum: words.next()?.parse().ok()?,
        })
    }
}

impl fmt::Display for PolicyVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} {}", self.cluster, self.revision, self.checksum)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn version(cluster: u128, revision: u64) -> PolicyVersion {
        PolicyVersion { cluster: Uuid::from_u128(cluster), revision, checksum: 0 }
    }

    fn source(node: &str, kind: SourceKind, cluster: u128, revision: u64) -> PolicySource {
        let version = (revision > 0).then(|| version(cluster, revision));
        PolicySource { node: node.parse().unwrap(), kind, version }
    }

    fn holding(revision: u64, is_local: bool) -> PolicySelector {
        let mut selector = PolicySelector::default();
        selector.hold(version(1, revision), is_local);
        selector
    }

    fn fetch(nodes: &[&str]) -> PolicyStep {
        PolicyStep::Fetch(nodes.iter().map(|node| node.parse().unwrap()).collect())
    }

    #[test]
    fn a_node_is_pending_from_the_first_announcement_until_it_has_a_copy() {
        let mut selector = PolicySelector::default();
        assert_eq!(selector.step(&[source("a", SourceKind::Member, 1, 0)]), PolicyStep::Keep);
        assert!(!selector.is_pending(), "the store has no policy");
        let members =
            [source("a", SourceKind::Member, 1, 2), source("b", SourceKind::Member, 1, 3)];
        assert_eq!(selector.step(&members), fetch(&["b", "a"]));
        assert_eq!(selector.step(&[]), PolicyStep::Keep);
        assert!(selector.is_pending(), "losing the members must not open the node");
        selector.hold(version(1, 3), true);
        assert_eq!((selector.step(&members), selector.is_pending()), (PolicyStep::Keep, false));
    }

    #[test]
    fn only_the_leader_can_take_a_node_back_or_to_another_cluster() {
        // The node's own replica passes through old revisions while it replays another cluster's log.
        let own = source("me", SourceKind::Own, 2, 1);
        for other in
            [source("a", SourceKind::Member, 1, 4), source("a", SourceKind::Member, 2, 9), own]
        {
            assert_eq!(holding(5, true).step(&[other]), PolicyStep::Confirm);
        }
        assert_eq!(
            holding(5, true).step(&[source("a", SourceKind::Member, 2, 0)]),
            PolicyStep::Keep
        );
    }

    #[test]
    fn a_revision_that_was_rolled_back_is_not_fetched_again() {
        let mut selector = holding(9, true);
        let sources = [source("me", SourceKind::Own, 1, 5), source("b", SourceKind::Member, 1, 9)];
        assert_eq!(selector.step(&sources), PolicyStep::Confirm);
        selector.confirmed(Some(version(1, 5)), &sources);
        selector.hold(version(1, 5), true);
        assert_eq!(selector.step(&sources), PolicyStep::Keep);
    }

    #[test]
    fn a_site_follows_its_hub_only_if_it_has_no_store() {
        let hub = source("hub", SourceKind::Hub, 2, 1);
        let gateway = source("g", SourceKind::Gateway, 1, 7);
        let mut selector = holding(5, false);
        assert_eq!(selector.step(std::slice::from_ref(&gateway)), fetch(&["g"]));
        assert_eq!(selector.step(&[gateway, hub.clone()]), fetch(&["hub"]));
        assert_eq!(
            selector.step(&[hub.clone(), source("a", SourceKind::Member, 3, 0)]),
            PolicyStep::Forget
        );
        assert_eq!((selector.step(&[hub]), selector.is_pending()), (PolicyStep::Keep, false));
    }
}
