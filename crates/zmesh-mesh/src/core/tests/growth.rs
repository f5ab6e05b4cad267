//! What a mesh costs as it grows.

use super::*;

/// Adds a node that dials the first one, and follows gossip.
fn join(world: &mut World, listens: bool) -> usize {
    let incarnation = Incarnation(fastrand::Rng::with_seed(world.nodes.len() as u64).u64(1..));
    let node = world.add(|settings| {
        settings.gossip = true;
        settings.peers_max = 1_000;
        Arc::make_mut(&mut settings.identity).incarnation = incarnation;
        if !listens {
            dial_only(settings);
        }
    });
    if node > 0 {
        world.connect(node, 0);
    }
    node
}

/// The bytes that each node costs in an idle second, and in the second in which one joins.
fn costs(nodes: usize) -> (usize, usize) {
    let mut world = World::default();
    (0..nodes).for_each(|_| _ = join(&mut world, true));
    let client = join(&mut world, false);
    world.run_for(1.0);
    assert!((0..=nodes).all(|node| world.peers(node).len() == nodes), "the mesh is whole");
    world.run_for(1.5);
    let before = world.bytes;
    world.run_for(12.0);
    let idle = (world.bytes - before) / 12;
    let before = world.bytes;
    let last = join(&mut world, true);
    world.run_for(0.9);
    assert_eq!([last, client].map(|node| world.peers(node).len()), [nodes + 1; 2]);
    (idle / nodes, (world.bytes - before).saturating_sub(idle) / nodes)
}

#[test]
fn join_costs_each_node_the_same_in_a_larger_mesh_and_idling_grows_linearly() {
    let few = zmesh_base::tier::scale(6, 10);
    let (small_idle, small_join) = costs(few);
    let (large_idle, large_join) = costs(3 * few);
    assert!(large_join < 2 * small_join.max(1_000), "{small_join} and {large_join} bytes");
    assert!(large_idle < 4 * small_idle, "{small_idle} and {large_idle} bytes");
}

#[test]
fn hub_does_not_repeat_its_list_to_nodes_that_dial_only_the_hub() {
    let idle_bytes = |listens: bool| {
        let mut world = World::default();
        join(&mut world, true);
        for _ in 0..30 {
            let leaf = world.add(|settings| {
                if !listens {
                    dial_only(settings);
                }
            });
            world.connect(leaf, 0);
        }
        world.run_for(3.0);
        let before = world.bytes;
        world.run_for(65.0);
        world.bytes - before
    };
    // The hub dials back to those that listen, which doubles the pings. One more list for each node
    // would add far more than the margin.
    let listed = idle_bytes(true);
    let unlisted = idle_bytes(false);
    assert!(listed <= 2 * unlisted + unlisted / 50, "{listed} and {unlisted} bytes");
}
