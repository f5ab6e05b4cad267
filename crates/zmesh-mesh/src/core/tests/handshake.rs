//! Tests of which releases and programs may join.

use super::*;
use crate::peers::{PUBLISH_LABEL, publish_label};

/// The values of the label `_publish` in 0.2.0, its second release, and 0.3.0.
const OUTDATED: [&str; 3] =
    ["01 calls policy", "01 calls policy relays", "01 calls policy relays tunnels"];

/// The node `a`, and the node `b` with this value of the label.
fn beside(label: Option<&str>) -> World {
    let mut world = World::default();
    world.add(|_| {});
    world.add(|settings| {
        let labels = &mut Arc::make_mut(&mut settings.identity).labels;
        labels.extend(label.map(|value| (PUBLISH_LABEL.to_owned(), value.to_owned())));
    });
    world
}

fn causes(world: &World, node: usize) -> Vec<String> {
    let unlinked = world.nodes[node].core.unlinked(world.now);
    unlinked.into_iter().map(|unlinked| unlinked.cause).collect()
}

#[test]
fn outdated_dialer_is_refused_with_a_reason_that_it_knows() {
    for label in OUTDATED {
        let mut world = beside(Some(label));
        world.connect(1, 0);
        world.run_for(1.0);
        assert!(world.peers(0).is_empty() && world.peers(1).is_empty(), "{label}");
        let refused =
            ListenerEvent::ClientRefused { node: name(1), reason: RefuseReason::Outdated };
        let refused = Event::Server(refused);
        assert!(world.nodes[0].events.iter().any(|(_, event)| *event == refused), "{label}");
        let cause = "refused: the node speaks another version of the protocol";
        assert_eq!(causes(&world, 1), [cause]);
    }
}

#[test]
fn outdated_listener_is_refused_until_it_is_upgraded() {
    for label in OUTDATED {
        let mut world = beside(Some(label));
        world.connect(0, 1);
        world.run_for(1.0);
        assert!(world.peers(0).is_empty() && world.peers(1).is_empty(), "{label}");
        let cause = "refused: the node runs a release of zmesh before 0.4.0: upgrade it";
        assert_eq!(causes(&world, 0), [cause]);

        let current = Labels::from([(PUBLISH_LABEL.to_owned(), publish_label(Incarnation(1)))]);
        world.nodes[1].core.set_labels(world.now, current);
        world.run_for(30.0);
        assert_eq!(world.peers(0), ["b"]);
    }
}

/// A node with 64 labels of its own has no `_publish` either.
#[test]
fn other_programs_join_whichever_parts_of_the_protocol_they_leave_out() {
    for label in [None, Some("01"), Some("01 calls"), Some("01 calls policy acks")] {
        for (dialer, listener) in [(0, 1), (1, 0)] {
            let mut world = beside(label);
            world.connect(dialer, listener);
            world.run_for(1.0);
            assert_eq!(world.peers(0), ["b"], "{label:?}");
        }
    }
}
