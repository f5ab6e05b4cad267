//! The messaging guarantees on every kind of route, with the direct link as the oracle.
//!
//! `ZMESH_SEEDS` sets the number of seeds, and `ZMESH_SEED` selects one.

mod guarantees;
mod machine;
mod pauses;
mod publishing;
mod world;

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::sleep;
use zmesh::{HandlerError, Peer};

use self::guarantees::{Observed, observe};
use self::machine::address;
use self::pauses::Setup;
use self::world::{QUEUE_BYTES, RelayFault, RouteKind, World};

const SECOND: Duration = Duration::from_secs(1);

static DIRECT: LazyLock<Observed> = LazyLock::new(|| run(0, RouteKind::Direct, RelayFault::Killed));

fn simulate<T>(future: impl Future<Output = T>) -> T {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    runtime.enable_time().start_paused(true).build().unwrap().block_on(future)
}

fn run(seed: u64, kind: RouteKind, fault: RelayFault) -> Observed {
    simulate(async {
        let world = World::new(seed, kind).await;
        observe(&world, world.disturb(fault)).await
    })
}

fn seeds() -> std::ops::Range<u64> {
    let number = |name| std::env::var(name).ok().map(|text| text.parse::<u64>().unwrap());
    let default = if std::env::var_os("ZMESH_FULL").is_some() { 10 } else { 1 };
    number("ZMESH_SEED")
        .map_or_else(|| 0..number("ZMESH_SEEDS").unwrap_or(default), |it| it..it + 1)
}

fn differences<'a>(seen: &'a [String], direct: &'a [String]) -> impl Iterator<Item = &'a String> {
    seen.iter().filter(|row| !direct.contains(row))
}

fn equals_the_direct_link(kind: RouteKind) {
    use RelayFault::{Draining, Healthy, Hung, Killed, Lagging};
    let mut wrong = Vec::new();
    for (seed, fault) in
        seeds().flat_map(|it| [Healthy, Draining, Killed, Hung, Lagging].map(|of| (it, of)))
    {
        let seen = run(seed, kind, fault);
        // Two sites have one uplink at a time.
        let has_outage = kind == RouteKind::Sites && matches!(fault, Killed | Hung);
        let outages = differences(&seen.availability, &DIRECT.availability).filter(|_| !has_outage);
        let rows = differences(&seen.rows, &DIRECT.rows).chain(outages);
        wrong.extend(rows.map(|row| format!("seed {seed}, {fault:?}: {row}")));
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn direct_link_keeps_the_guarantees() {
    let expected = [
        "calls: handled once if answered: true, 0 unknown",
        "ticks: all in order: true",
        "publications: all in order: true, losses are reported: true",
        "long call: Ok(140), stream: Ok(true)",
        r#"errors: Err("server refused with REFUSED: caller\nSome(\"b\")"), Err((NoHandler, None)), cancelled: true"#,
        "large replies: 24",
        "pause: Err((RequestTimeout, Unknown)), only the accepted are handled: true",
        "drain: Ok(5), Err((ShuttingDown, None)); crash: Err((PeerLost, Unknown)), promptly: true, \
         then Err((NodeNotFound, None))",
        "calls: 0 slow, first error None",
        "ticks: 140 accepted",
        "publications: 140 received, 0 losses",
    ];
    assert_eq!([&DIRECT.rows[..], &DIRECT.availability].concat(), expected);
}

#[test]
fn one_relay_equals_the_direct_link() {
    equals_the_direct_link(RouteKind::OneRelay);
}

#[test]
fn route_into_nat_equals_the_direct_link() {
    equals_the_direct_link(RouteKind::Nat);
}

#[test]
fn two_relays_equal_the_direct_link() {
    equals_the_direct_link(RouteKind::TwoRelays);
}

#[test]
fn route_across_sites_equals_the_direct_link() {
    equals_the_direct_link(RouteKind::Sites);
}

#[test]
fn conversation_outlasts_a_restart_of_its_only_relay() {
    for fault in [RelayFault::Draining, RelayFault::Killed] {
        let seen = simulate(async {
            let world = World::empty(0, RouteKind::OneRelay);
            world.start_relay(1);
            for name in ["caller", "server"] {
                world.start(name, &[], |it| it.connect(address(1)));
            }
            sleep(SECOND).await;
            observe(&world, world.disturb(fault)).await
        });
        assert_eq!(seen.rows, DIRECT.rows, "{fault:?}");
    }
}

#[test]
fn change_from_a_lagging_relay_to_a_direct_link_is_invisible() {
    let seen = simulate(async {
        let world = World::empty(0, RouteKind::Direct);
        world.start_relay(1);
        world.start("server", &[], |it| it.bind(address(10)).connect(address(1)));
        let caller = world.start("caller", &[], |it| it.connect(address(1)));
        world.machine("caller").partition(&world.machine("server"), &world.network);
        sleep(SECOND * 3).await;
        let heal = async {
            sleep(SECOND).await;
            world.machine("n1").lag(SECOND / 2);
            sleep(SECOND).await;
            world.network.heal();
            sleep(SECOND * 8).await;
            assert_eq!((caller.peers().len(), caller.reachable().len()), (2, 0));
        };
        observe(&world, heal).await
    });
    assert_eq!(seen, *DIRECT);
}

/// The link does not return, so its own pings never report the count.
#[tokio::test(start_paused = true)]
async fn ticks_lost_with_a_direct_link_are_counted_when_a_relay_takes_over() {
    let world = World::new(0, RouteKind::Direct).await;
    let caller = world.node("caller");
    let server = world.node("server");
    let (sender, arrivals) = tokio::sync::mpsc::unbounded_channel();
    let record = move |_: Peer, (): ()| {
        sender.send(()).unwrap();
        async {}
    };
    server.on_tick("tick", record).unwrap();
    let mut accepted = 0;
    for step in 0..200 {
        if step == 10 {
            world.machine("caller").partition(&world.machine("server"), &world.network);
        }
        accepted += u64::from(caller.tick("server", "tick", &()).is_ok());
        sleep(SECOND / 10).await;
    }
    let unsent = caller.status().counters.dropped_not_connected;
    let lost = server.status().counters.ticks_lost;
    assert!(lost > 0 && arrivals.len() > 100, "{lost} lost, {} arrived", arrivals.len());
    assert_eq!(arrivals.len() as u64 + unsent + lost, accepted);
}

#[tokio::test(start_paused = true)]
async fn traffic_spreads_over_the_relays() {
    let world = World::new(0, RouteKind::OneRelay).await;
    let caller = world.node("caller");
    for name in (0..12).map(|it| format!("worker-{it}")) {
        world.start(&name, &[], |it| it.connect(address(1)));
        sleep(SECOND).await;
        caller.tick(&name, "work", &()).unwrap();
    }
    assert_eq!(BTreeSet::from_iter(caller.reachable().into_iter().map(|it| it.via)).len(), 3);
}

#[tokio::test(start_paused = true)]
async fn mesh_heals_after_a_long_outage_without_its_seed() {
    let world = World::empty(0, RouteKind::Direct);
    let seed = world.start("seed", &[], |it| it.bind(address(1)));
    let [a, _] = [("a", 2), ("b", 3)].map(|(name, port)| {
        world.start(name, &[], |it| it.bind(address(port)).connect(address(1)))
    });
    sleep(SECOND * 2).await;
    seed.stop().await;
    world.machine("a").partition(&world.machine("b"), &world.network);
    sleep(SECOND * 600).await;
    assert_eq!(a.peers().len(), 0);
    world.network.heal();
    sleep(SECOND * 12).await;
    assert_eq!(a.peers().len(), 1);
}

/// Two services stay linked to each other, but neither leads to the rest of the mesh.
#[tokio::test(start_paused = true)]
async fn services_find_a_node_again_that_was_down_after_their_seed_was_retired() {
    let world = World::empty(0, RouteKind::Direct);
    (1..=2).for_each(|port| world.start_relay(port));
    let services = [("a", 10), ("b", 11)].map(|(name, port)| {
        world.start(name, &[], |it| it.bind(address(port)).connect(address(1)))
    });
    sleep(SECOND * 2).await;
    for name in ["n1", "n2"] {
        world.node(name).stop().await;
        world.machine(name).kill();
    }
    sleep(SECOND * 600).await;
    world.start_relay(2);
    sleep(SECOND * 12).await;
    assert_eq!(services.map(|it| it.peers().len()), [2, 2]);
}

#[tokio::test(start_paused = true)]
async fn caller_that_does_not_read_holds_back_only_its_own_requests() {
    let world = World::new(0, RouteKind::OneRelay).await;
    let caller = world.node("caller");
    let started = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&started);
    let large = move |_: Peer, (): ()| {
        count.fetch_add(1, Ordering::Relaxed);
        async {
            sleep(SECOND / 100).await;
            Ok::<_, HandlerError>("x".repeat(QUEUE_BYTES / 4))
        }
    };
    world.node("server").on("large").concurrent(2).backlog(100).request(large).unwrap();
    let request = async |node: &zmesh::Node, within| {
        node.request::<_, String>("server", "large", &()).timeout(within).await
    };
    request(&caller, SECOND).await.unwrap();
    world.machine("caller").hang(SECOND * 4);
    let meanwhile = async {
        sleep(SECOND * 2).await;
        request(&world.node("n1"), SECOND).await.unwrap();
        started.load(Ordering::Relaxed)
    };
    let (replies, started) =
        tokio::join!(join_all((0..60).map(|_| request(&caller, SECOND * 30))), meanwhile);
    assert_eq!(replies.iter().flatten().count(), 60);
    assert!(started < 20, "{started} handlers ran while nobody read");
}

/// Each sends as soon as it has a route, and then gets one direct link after the other.
#[test]
fn nodes_that_both_bind_keep_the_order_while_their_links_come_up() {
    let flood = async |from: &zmesh::Node, to: &zmesh::Node| {
        let (sender, mut arrivals) = tokio::sync::mpsc::unbounded_channel();
        to.on_tick("tick", move |_: Peer, (number, _): (u32, String)| {
            sender.send(number).unwrap();
            async {}
        })
        .unwrap();
        for number in 0..60 {
            sleep(SECOND / 100).await;
            while from.tick(to.id(), "tick", &(number, "x".repeat(2_000))).is_err() {
                sleep(SECOND / 100).await;
            }
        }
        for number in 0..60 {
            assert_eq!(tokio::time::timeout(SECOND * 9, arrivals.recv()).await, Ok(Some(number)));
        }
    };
    for (seed, is_service) in (0..8).flat_map(|it| [(it, true), (it, false)]) {
        simulate(async {
            let world = World::empty(seed, RouteKind::Direct);
            world.network.set_rate(100_000);
            world.start_relay(1);
            let [a, b] = [("a", 10), ("b", 11)].map(|(name, port)| {
                world.start(name, &[], |it| {
                    it.listen(is_service).bind(address(port)).connect(address(1))
                })
            });
            tokio::join!(flood(&a, &b), flood(&b, &a));
        });
    }
}

#[tokio::test(start_paused = true)]
async fn slow_route_carries_nothing_twice() {
    let world = World::new(0, RouteKind::OneRelay).await;
    let client = world.start("client", &[], |it| it.queue(10_000, 64 << 20).connect(address(1)));
    let length = async |_: Peer, text: String| Ok::<_, HandlerError>(text.len());
    world.node("server").serve("length", length).unwrap();
    sleep(SECOND).await;
    world.network.set_rate(200_000);
    let request = client.request::<_, usize>("server", "length", &"x".repeat(4_000_000));
    assert_eq!(request.timeout(SECOND * 22).await, Ok(4_000_000));
}

#[test]
fn conversation_outlasts_a_gateway_that_is_given_up() {
    let seen = simulate(async {
        let world = World::new(0, RouteKind::Sites).await;
        let hang = async {
            sleep(SECOND).await;
            let gateway = world.node("caller").reachable().remove(0).via;
            world.disturb_relay(gateway.as_str(), RelayFault::Ghost).await;
        };
        observe(&world, hang).await
    });
    assert_eq!(seen.rows, DIRECT.rows);
}

#[test]
fn program_that_publishes_once_and_stops_is_heard() {
    use RouteKind::{Direct, OneRelay, Sites, TwoRelays};
    let script = async |kind, hangs| {
        let world = World::new(0, kind).await;
        let server =
            world.start("subscriber", if kind == TwoRelays { &[1, 2] } else { &[] }, |it| {
                if kind == Direct { it.listen(true).bind(address(11)) } else { it }
                    .connect(address(3))
            });
        let mut events = server.subscribe("event").await.unwrap();
        sleep(SECOND * 2).await;
        let blocked: &[u16] = if kind == TwoRelays { &[3, 4] } else { &[] };
        let node = world.start("script", blocked, |it| it.connect(address(1)).connect(address(2)));
        node.wait_for_peers(&zmesh::route::Filter::any(), 1, SECOND).await.unwrap();
        if hangs {
            sleep(SECOND * 2).await;
            node.tick("subscriber", "open", &()).unwrap();
            let route = node.reachable().into_iter().find(|it| it.node == *server.id()).unwrap();
            world.machine(route.via.as_str()).hang(SECOND * 60);
        }
        let sent = node.publish("event", &()).await.unwrap();
        node.stop().await;
        let mut seen = Vec::new();
        while let Ok(next) = tokio::time::timeout(SECOND * 20, events.next()).await {
            seen.push(next.is_ok());
        }
        (kind, hangs, sent, seen)
    };
    let healthy = [Direct, OneRelay, TwoRelays, Sites].map(|kind| (kind, false));
    let cases = healthy.into_iter().chain([(OneRelay, true), (TwoRelays, true)]);
    let results = cases.map(|(kind, hangs)| simulate(script(kind, hangs)));
    assert_eq!(Vec::from_iter(results.filter(|it| it.2 != 1 || it.3 != [true])), []);
}

#[test]
fn calls_move_to_a_relay_when_their_link_goes_silent() {
    for (seed, is_service) in (0..4).flat_map(|it| [(it, true), (it, false)]) {
        simulate(async {
            let world = World::empty(seed, RouteKind::Direct);
            world.start_relay(1);
            let server = world.start("server", &[], |it| {
                it.listen(is_service).bind(address(10)).connect(address(1))
            });
            let caller = world.start("caller", &[], |it| {
                if seed % 2 == 0 { it } else { it.listen(is_service).bind(address(11)) }
                    .connect(address(1))
            });
            server.serve("work", async |_: Peer, (): ()| Ok::<_, HandlerError>(())).unwrap();
            sleep(SECOND * 5).await;
            caller.call::<_, ()>("work", &()).await.unwrap();
            world.machine("caller").partition(&world.machine("server"), &world.network);
            let call = async |step| {
                sleep(SECOND / 20 * step).await;
                caller.call::<_, ()>("work", &()).timeout(SECOND * 30).await.map_err(|it| it.code())
            };
            let mut outcomes = join_all((0..400).map(call)).await;
            outcomes.dedup();
            assert_eq!(outcomes, [Err(zmesh::ErrorCode::PeerLost), Ok(())], "{seed} {is_service}");
        });
    }
}

/// The simulated network closes a connection only after three seconds of silence.
#[test]
fn silent_link_is_left_within_two_seconds() {
    let directions = [(true, true), (true, false), (false, true)];
    for (seed, (is_forward, is_back)) in (0..12).zip(directions.into_iter().cycle()) {
        simulate(async {
            let world = World::empty(seed, RouteKind::Direct);
            (1..=3).for_each(|port| world.start_relay(port));
            let setups = [Setup::Dials, Setup::Listens, Setup::Binds, Setup::Dials];
            let setup = setups[usize::try_from(seed / 3).unwrap()];
            let listener = if seed < 6 { Setup::Listens } else { Setup::Binds };
            let server =
                world.start("server", &[], |it| listener.apply(it.connect(address(1)), 10));
            let caller = world.start("caller", &[], |it| setup.apply(it.connect(address(1)), 11));
            server.serve("work", async |_: Peer, (): ()| Ok::<_, HandlerError>(())).unwrap();
            sleep(SECOND * 5).await;
            caller.call::<_, ()>("work", &()).await.unwrap();
            let ends = [(is_forward, "caller", "server"), (is_back, "server", "caller")];
            for (_, from, to) in ends.into_iter().filter(|it| it.0) {
                world.machine(from).cut(&world.machine(to), &world.network);
            }
            let call = async |step| {
                sleep(SECOND / 20 * step).await;
                caller.call::<_, ()>("work", &()).timeout(SECOND / 2).await.is_ok()
            };
            let outcomes = join_all((0..400).map(call)).await;
            let last_failure = outcomes.iter().rposition(|is_ok| !is_ok).unwrap();
            assert!(last_failure < 40, "seed {seed}: call {last_failure} failed");
        });
    }
}

/// The link counts as silent meanwhile, but TCP delivers everything when the network is back.
#[test]
fn outage_of_two_seconds_fails_no_call() {
    let directions = [(true, true), (true, false), (false, true)];
    for (seed, (is_forward, is_back)) in (0..18).zip(directions.into_iter().cycle()) {
        simulate(async {
            let world = World::empty(seed, RouteKind::Direct);
            (1..=3).for_each(|port| world.start_relay(port));
            let setups = [Setup::Dials, Setup::Listens, Setup::Binds];
            let setup = setups[usize::try_from(seed / 3 % 3).unwrap()];
            let listener = if seed < 9 { Setup::Listens } else { Setup::Binds };
            let server =
                world.start("server", &[], |it| listener.apply(it.connect(address(1)), 10));
            let caller = world.start("caller", &[], |it| setup.apply(it.connect(address(1)), 11));
            let runs = Arc::new(AtomicUsize::new(0));
            let count = Arc::clone(&runs);
            let work = move |_: Peer, step: u32| {
                count.fetch_add(1, Ordering::Relaxed);
                async move {
                    sleep(SECOND / 5).await;
                    Ok::<_, HandlerError>(step)
                }
            };
            server.serve("work", work).unwrap();
            sleep(SECOND * 5).await;
            let outage = async {
                sleep(SECOND).await;
                let ends = [(is_forward, &caller, "server"), (is_back, &server, "caller")];
                for (_, from, to) in ends.into_iter().filter(|it| it.0) {
                    world.machine(to).stall(from.incarnation(), SECOND * 2);
                }
            };
            let call = async |step| {
                sleep(SECOND / 20 * step).await;
                caller.call::<_, u32>("work", &step).await.err()
            };
            let ((), errors) = tokio::join!(outage, join_all((0..200).map(call)));
            assert_eq!(Vec::from_iter(errors.into_iter().flatten()), [], "seed {seed}");
            assert_eq!(runs.load(Ordering::Relaxed), 200, "seed {seed}");
            assert!(caller.peer("server").is_some(), "seed {seed}: the link is used again");
        });
    }
}

/// Both paths to the server are suspended: the relay's link to it, and the caller's to the other service.
#[test]
fn outage_behind_a_relay_fails_no_call() {
    for seed in 0..6 {
        simulate(async {
            let world = World::empty(seed, RouteKind::Direct);
            world.start_relay(1);
            let other = world.start("other", &[], |it| it.bind(address(10)).connect(address(1)));
            let server = world.start("server", &[], |it| it.connect(address(1)));
            let caller = world.start("caller", &[], |it| it.connect(address(1)));
            let work = async |_: Peer, step: u32| {
                sleep(SECOND / 5).await;
                Ok::<_, HandlerError>(step)
            };
            server.serve("work", work).unwrap();
            other.serve("other", work).unwrap();
            sleep(SECOND * 5).await;
            let outage = async {
                sleep(SECOND).await;
                world.machine("caller").stall(other.incarnation(), SECOND * 5);
                world.machine("other").stall(caller.incarnation(), SECOND * 5);
                sleep(SECOND * 3 / 2).await;
                // The route through it then comes later than the withdrawal of the direct one.
                world.machine("other").lag(Duration::from_millis(60 * seed));
                world.machine("server").stall(world.node("n1").incarnation(), SECOND * 3);
                world.machine("n1").stall(server.incarnation(), SECOND * 3);
            };
            let call = async |step| {
                sleep(SECOND / 20 * step).await;
                let subject = if step % 2 == 0 { "work" } else { "other" };
                caller.call::<_, u32>(subject, &step).timeout(SECOND * 20).await.err()
            };
            let ((), errors) = tokio::join!(outage, join_all((0..200).map(call)));
            assert_eq!(Vec::from_iter(errors.into_iter().flatten()), [], "seed {seed}");
        });
    }
}

#[tokio::test(start_paused = true)]
async fn outage_at_the_first_publication_loses_nothing() {
    let world = World::empty(0, RouteKind::Direct);
    world.start_relay(1);
    let [subscriber, publisher] =
        ["subscriber", "publisher"].map(|name| world.start(name, &[], |it| it.connect(address(1))));
    let mut news = subscriber.subscribe("news").await.unwrap();
    sleep(SECOND * 3).await;
    world.machine("n1").stall(publisher.incarnation(), SECOND * 5 / 2);
    assert_eq!(publisher.publish("news", &1).await, Ok(1));
    assert_eq!(news.next().await.unwrap().unwrap().decode(), Ok(1));
}

/// Each would otherwise open a tunnel to every other, and register there.
#[tokio::test(start_paused = true)]
async fn subscribers_send_nothing_to_relayed_nodes_that_never_publish() {
    let world = World::empty(0, RouteKind::Direct);
    world.start_relay(1);
    let start = |number| world.start(&format!("s{number}"), &[], |it| it.connect(address(1)));
    let nodes = Vec::from_iter((0..20).map(start));
    sleep(SECOND * 5).await;
    let sent = || nodes[0].status().counters.sent;
    let before = sent();
    let subscribe = async |node: &zmesh::Node| node.subscribe("news").await.unwrap();
    let mut subscriptions = join_all(nodes.iter().map(subscribe)).await;
    sleep(SECOND).await;
    assert!(sent() - before < 19, "{} messages", sent() - before);
    assert_eq!(nodes[0].publish("news", &1).await, Ok(19));
    for subscription in &mut subscriptions[1..] {
        assert_eq!(subscription.next().await.unwrap().unwrap().decode(), Ok(1));
    }
}

/// Neither has had a reason to contact the other before, and their relays differ.
#[test]
fn first_publication_reaches_a_subscription_that_has_just_returned() {
    for seed in 0..40 {
        simulate(async {
            let world = World::empty(seed, RouteKind::Direct);
            (1..=3).for_each(|port| world.start_relay(port));
            let subscriber = world.start("subscriber", &[], |it| it.connect(address(1)));
            let publisher = world.start("publisher", &[], |it| it.connect(address(2)));
            sleep(SECOND * 3).await;
            // The announcement of the publisher crosses that of the subscriber.
            let early = async {
                sleep(Duration::from_millis(seed)).await;
                if seed % 4 > 0 {
                    publisher.publish("other", &0).await.unwrap();
                }
            };
            let late = async {
                sleep(Duration::from_millis(20)).await;
                let mut news = subscriber.subscribe("news").await.unwrap();
                assert_eq!(publisher.publish("news", &1).await, Ok(1), "seed {seed}");
                assert_eq!(news.next().await.unwrap().unwrap().decode(), Ok(1), "seed {seed}");
            };
            tokio::join!(early, late);
        });
    }
}

#[tokio::test(start_paused = true)]
async fn link_to_a_node_that_pauses_is_kept() {
    let world = World::new(0, RouteKind::Direct).await;
    world.node("server").serve("work", async |_: Peer, (): ()| Ok::<_, HandlerError>(7)).unwrap();
    world.machine("server").hang(SECOND * 8);
    let request = world.node("caller").request::<_, u32>("server", "work", &());
    assert_eq!(request.timeout(SECOND * 9).await, Ok(7));
}

#[tokio::test(start_paused = true)]
async fn first_call_waits_for_a_server_that_pauses() {
    let world = World::new(0, RouteKind::OneRelay).await;
    world.node("server").serve("work", async |_: Peer, (): ()| Ok::<_, HandlerError>(7)).unwrap();
    world.machine("server").hang(SECOND * 3);
    assert_eq!(world.node("caller").call::<_, u32>("work", &()).await, Ok(7));
}

#[tokio::test(start_paused = true)]
async fn stop_counts_what_no_relay_has_delivered() {
    let world = World::new(0, RouteKind::OneRelay).await;
    (1..=4).for_each(|it| world.machine(&format!("n{it}")).hang(SECOND * 60));
    let caller = world.node("caller");
    caller.tick("server", "last", &()).unwrap();
    caller.stop().await;
    assert_eq!(caller.status().counters.dropped_not_connected, 1);
}
