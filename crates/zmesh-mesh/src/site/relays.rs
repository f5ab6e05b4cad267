//! Which relays a node that only dials follows, and what a relay announces.
//!
//! Two such nodes have no link, so they use the routes of a node that both have dialed. Each follows
//! a few of those: enough to lose no route with one of them, whatever their number.
//!
//! Pure.

use std::collections::BTreeSet;

use zmesh_base::NodeId;

use crate::message::peer_choice::sticky_weight;

/// The number of relays to follow. A short-lived node follows one.
const FOLLOWED: usize = 3;
/// The number of relays in a site. A change of a label is sent on every link, so with all nodes as
/// relays, one join could cost the square of the mesh.
const RELAYS: usize = 7;
/// Stands for more than one node in a relay's label.
const SEVERAL: &str = "*";

/// A node that listens, and can relay.
#[derive(Clone, Copy, Debug)]
pub(super) struct RelayCandidate<'a> {
    pub(super) node: &'a NodeId,
    /// Members are preferred, because every client can dial them.
    pub(super) is_member: bool,
    /// A service listens for its own callers, and relays only if nothing else can.
    pub(super) is_service: bool,
}

/// Whether `own` is one of the relays. Linked nodes agree on them.
pub(super) fn is_relay<'a>(
    own: RelayCandidate<'_>,
    others: impl Iterator<Item = RelayCandidate<'a>>,
) -> bool {
    let rank = |relay: RelayCandidate<'_>| {
        (relay.is_service, !relay.is_member, sticky_weight(&[], relay.node))
    };
    let better = Vec::from_iter(others.filter(|other| rank(*other) < rank(own)));
    better.len() < RELAYS && better.iter().all(|other| other.is_service == own.is_service)
}

/// The label of a relay with these nodes. Naming a single one tells it that there is no other.
pub(super) fn label<'a>(mut relayed: impl Iterator<Item = &'a NodeId>) -> Option<String> {
    let first = relayed.next()?;
    Some(if relayed.next().is_some() { SEVERAL } else { first.as_str() }.to_owned())
}

/// Adds to the relays that `own` follows from the `offering` ones. Nodes prefer different relays.
pub(super) fn top_up<'a>(
    followed: &mut BTreeSet<NodeId>,
    own: &NodeId,
    is_visitor: bool,
    offering: impl Iterator<Item = &'a NodeId>,
) {
    let wanted = if is_visitor { 1 } else { FOLLOWED }.saturating_sub(followed.len());
    let mut others = Vec::from_iter(offering.filter(|relay| !followed.contains(*relay)));
    others.sort_by_key(|relay| sticky_weight(own.as_str().as_bytes(), relay));
    followed.extend(others.into_iter().take(wanted).cloned());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn few_nodes_relay_and_the_members_are_among_them() {
        let names =
            Vec::from_iter((0..50).map(|number| NodeId::new(&format!("n{number}")).unwrap()));
        let all = || {
            (0..).zip(&names).map(|(at, node)| RelayCandidate {
                node,
                is_member: at < 3,
                is_service: false,
            })
        };
        let relays = Vec::from_iter(all().filter(|own| is_relay(*own, all())));
        assert_eq!(
            (relays.len(), relays.iter().filter(|relay| relay.is_member).count()),
            (RELAYS, 3)
        );
    }
}
