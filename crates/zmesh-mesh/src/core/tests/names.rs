//! Tests of two processes with one name: all nodes agree on the owner, and the other process is
//! notified.

use super::*;

/// The name of both processes.
fn worker() -> NodeId {
    "worker".parse().unwrap()
}

fn is_worker(settings: &mut Settings) {
    Arc::make_mut(&mut settings.identity).node = worker();
}

fn incarnation(world: &World, node: usize) -> Incarnation {
    world.nodes[node].core.identity().incarnation
}

/// The process that all links of `node` reach under the shared name.
fn owner(world: &World, node: usize) -> Option<Incarnation> {
    let peers = &world.nodes[node].core.peers;
    let reached = peers.reached(&worker())?;
    assert_eq!(peers.others(&worker(), reached), [], "linked to both");
    Some(reached)
}

fn causes(world: &World, node: usize) -> Vec<String> {
    let unlinked = world.nodes[node].core.unlinked(world.now);
    unlinked.into_iter().map(|unlinked| unlinked.cause).collect()
}

/// Regardless of which side dialed, an active process keeps the name, and a replaced process does
/// not get the name back.
#[test]
fn name_is_kept_while_its_process_is_active_and_not_returned() {
    let mut world = World::default();
    let hub = world.add(|_| {});
    let old = world.add(is_worker);
    let new = world.add(is_worker);
    world.connect(hub, old);
    world.connect(old, hub);
    world.run_to(1.0);
    world.connect(new, hub);
    world.connect(hub, new);
    world.run_to(20.0);
    assert_eq!(owner(&world, hub), Some(incarnation(&world, old)));
    assert_eq!(causes(&world, new), ["refused: another node with this id has joined"]);
    assert_eq!(causes(&world, hub).len(), 1, "the address of the second one");

    world.nodes[old].paused = true;
    world.run_for(8.0);
    assert_eq!(owner(&world, hub), Some(incarnation(&world, new)));
    world.nodes[old].paused = false;
    for _ in 0..100 {
        world.run_for(1.0);
        assert_eq!(owner(&world, hub), Some(incarnation(&world, new)));
    }
    let [refused, reported] = &causes(&world, old)[..] else {
        panic!("the conflict is not reported")
    };
    assert_eq!(refused, "refused: a newer incarnation of this node has joined");
    assert!(reported.contains("has the name of this node, worker"), "{reported}");
}

/// A restart is not a conflict: the new process listens at the same address.
#[test]
fn restarted_process_gets_its_name_immediately() {
    let mut world = World::default();
    let hub = world.add(|_| {});
    let old = world.add(is_worker);
    world.connect(old, hub);
    world.run_to(1.0);
    let address = world.nodes[old].address.clone();
    world.kill(old);
    let new = world.add(|settings| {
        is_worker(settings);
        Arc::make_mut(&mut settings.identity).address = Some(address.clone());
    });
    world.connect(hub, new);
    world.run_for(0.1);
    assert_eq!(owner(&world, hub), Some(incarnation(&world, new)));
}

/// During a partition each side has its own process. Both agree on one after the partition heals.
#[test]
fn halves_of_a_mesh_agree_on_one_process() {
    let mut world = World::default();
    let a = world.add(|_| {});
    let b = world.add(|_| {});
    let first = world.add(is_worker);
    let second = world.add(is_worker);
    let between = [(a, b), (first, b), (second, a)];
    between.into_iter().for_each(|(one, other)| world.cut(one, other));
    world.connect(a, b);
    for process in [first, second] {
        [a, b].into_iter().for_each(|hub| world.connect(process, hub));
    }
    world.run_to(5.0);
    assert_ne!(owner(&world, a), owner(&world, b));
    between.into_iter().for_each(|(one, other)| world.heal(one, other));
    world.run_for(45.0);
    for _ in 0..100 {
        world.run_for(1.0);
        let both = [owner(&world, a), owner(&world, b)];
        assert_eq!(both, [Some(incarnation(&world, second)); 2]);
    }
    assert_eq!(causes(&world, first).len(), 2, "both nodes report the conflict");
}

/// A process that only listens never gets a refusal. Instead, the node that dials it reports which
/// process holds the name.
#[test]
fn process_that_only_listens_learns_that_its_name_is_taken() {
    let mut world = World::default();
    let hub = world.add(|_| {});
    let known = world.add(is_worker);
    let other = world.add(is_worker);
    world.connect(hub, known);
    world.run_to(1.0);
    world.connect(hub, other);
    world.run_for(65.0);
    let [cause] = &causes(&world, other)[..] else { panic!("the conflict is not reported") };
    assert!(cause.contains("has the name of this node, worker"), "{cause}");
    assert!(causes(&world, known).is_empty());
}

/// The caller has no link to the successor, and would accept the old process at any time.
#[test]
fn replaced_process_stays_away_until_its_successor_ends() {
    let mut world = World::default();
    let hub = world.add(|_| {});
    let caller = world.add(|_| {});
    let old = world.add(is_worker);
    let new = world.add(is_worker);
    world.cut(caller, new);
    world.connect(caller, old);
    world.connect(old, hub);
    world.run_to(1.0);
    world.nodes[old].paused = true;
    world.connect(new, hub);
    world.run_for(7.0);
    world.nodes[old].paused = false;
    for _ in 0..100 {
        world.run_for(1.0);
        assert_eq!(owner(&world, caller), None);
    }
    world.kill(new);
    world.run_for(25.0);
    assert_eq!([owner(&world, hub), owner(&world, caller)], [Some(incarnation(&world, old)); 2]);
}

/// The old process resumes when one node has replaced it, and the other has not yet.
#[test]
fn process_that_one_node_has_replaced_leaves_the_name_everywhere() {
    let mut world = World::default();
    let a = world.add(|_| {});
    let b = world.add(|_| {});
    let old = world.add(is_worker);
    let new = world.add(is_worker);
    world.connect(a, b);
    world.cut(new, b);
    [a, b].into_iter().for_each(|hub| world.connect(old, hub));
    world.run_to(1.0);
    world.nodes[old].paused = true;
    [a, b].into_iter().for_each(|hub| world.connect(new, hub));
    world.run_for(7.0);
    assert_ne!(owner(&world, a), owner(&world, b));
    world.nodes[old].paused = false;
    world.run_for(0.1);
    world.heal(new, b);
    world.run_for(4.0);
    for _ in 0..60 {
        assert_eq!([owner(&world, a), owner(&world, b)], [Some(incarnation(&world, new)); 2]);
        world.run_for(1.0);
    }
}
