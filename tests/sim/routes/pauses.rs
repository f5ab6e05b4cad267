//! A publisher starts while a subscriber pauses, and so cannot send its subscriptions.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};
use zmesh::publish::{Loss, OnSlow, Subscription};
use zmesh::{Builder, Heartbeat, Node};

use super::machine::address;
use super::world::{RouteKind, World};
use super::{SECOND, simulate};

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Setup {
    Dials,
    Listens,
    Binds,
}

impl Setup {
    pub(super) fn apply(self, builder: Builder, port: u16) -> Builder {
        if self == Self::Dials {
            return builder;
        }
        builder.listen(self == Self::Listens).bind(address(port))
    }
}

/// The setups of a subscriber and of a publisher.
const PAIRS: [(Setup, Setup); 7] = [
    (Setup::Dials, Setup::Dials),
    (Setup::Dials, Setup::Listens),
    (Setup::Listens, Setup::Dials),
    (Setup::Listens, Setup::Listens),
    (Setup::Binds, Setup::Dials),
    (Setup::Dials, Setup::Binds),
    (Setup::Binds, Setup::Binds),
];

async fn start(world: &World, name: &str, port: u16, setup: Setup) -> Node {
    let node = world
        .start(name, &[], |it| setup.apply(it.connect(address(1)).queue(10_000, 8 << 20), port));
    node.wait_for_peers(&zmesh::route::Filter::any(), 1, SECOND).await.unwrap();
    node
}

async fn paused_subscriber(setup: Setup, pause: Duration) -> (World, Subscription) {
    let world = World::empty(0, RouteKind::Direct);
    (1..=3).for_each(|port| world.start_relay(port));
    let events = start(&world, "subscriber", 10, setup).await.subscribe("event").await.unwrap();
    sleep(SECOND * 3).await;
    world.machine("subscriber").hang(pause);
    (world, events)
}

/// The messages, and the count of each loss.
async fn read(mut events: Subscription) -> (Vec<u32>, Vec<u64>) {
    let mut numbers = Vec::new();
    let mut losses = Vec::new();
    while let Ok(next) = timeout(SECOND * 40, events.next()).await {
        match next {
            Ok(message) => numbers.push(message.unwrap().decode().unwrap()),
            Err(Loss::Missed { count, .. }) => losses.push(count),
            Err(other) => panic!("{other}"),
        }
    }
    (numbers, losses)
}

/// Returns the longest time that a publication after the first has taken.
async fn publish(node: &Node, count: u32) -> Duration {
    let mut longest = Duration::ZERO;
    for number in 0..count {
        let began = Instant::now();
        node.publish("event", &number).await.unwrap();
        longest = longest.max(began.elapsed() * number.min(1));
        sleep(SECOND / 10).await;
    }
    longest
}

async fn publish_bursts(node: &Node, rounds: u32, burst: u32) {
    for number in 0..rounds * burst {
        node.publish("event", &number).await.unwrap();
        if number % burst == 0 {
            sleep(SECOND / 10).await;
        }
    }
}

#[test]
fn script_that_publishes_once_is_heard() {
    for (subscriber, publisher) in PAIRS {
        let seen = simulate(async {
            let (world, events) = paused_subscriber(subscriber, SECOND * 6).await;
            let script = start(&world, "script", 11, publisher).await;
            let sent = script.publish("event", &7).await.unwrap();
            script.stop().await;
            (sent, read(events).await.0)
        });
        assert_eq!(seen, (1, vec![7]), "{subscriber:?}, {publisher:?}");
    }
}

#[test]
fn short_pause_loses_nothing_and_delays_nobody() {
    for (subscriber, publisher) in PAIRS {
        simulate(async {
            let (world, events) = paused_subscriber(subscriber, SECOND * 4).await;
            let node = start(&world, "publisher", 11, publisher).await;
            let seen = tokio::join!(publish(&node, 80), read(events));
            let expected = (Duration::ZERO, (Vec::from_iter(0..80), vec![]));
            assert_eq!(seen, expected, "{subscriber:?}, {publisher:?}");
        });
    }
}

/// Unlike a hung machine, which still sends, it is as silent as a stopped process.
async fn cut_off_subscriber(world: &World, time: Duration) {
    for other in ["n1", "n2", "n3", "publisher", "other"] {
        world.machine("subscriber").partition(&world.machine(other), &world.network);
    }
    sleep(time).await;
    world.network.heal();
}

/// The links end, so the publisher repeats what was lost. It may be idle by then, or have sent bursts.
#[test]
fn long_pause_loses_nothing_of_a_running_publisher() {
    for (subscriber, publisher) in PAIRS {
        for (is_hung, pause, rounds, burst) in [
            (true, 14, 1, 1),
            (true, 14, 200, 1),
            (false, 14, 1, 1),
            (false, 14, 200, 30),
            (false, 120, 1_400, 1),
        ] {
            simulate(async {
                let (world, events) = paused_subscriber(subscriber, Duration::ZERO).await;
                let node = start(&world, "publisher", 11, publisher).await;
                let _healthy =
                    start(&world, "other", 12, subscriber).await.subscribe("event").await;
                sleep(SECOND * 3).await;
                let outage = async {
                    if is_hung {
                        world.machine("subscriber").hang(SECOND * pause);
                    } else {
                        cut_off_subscriber(&world, SECOND * pause).await;
                    }
                };
                tokio::join!(outage, publish_bursts(&node, rounds, burst));
                let (numbers, losses) = read(events).await;
                let case = format!(
                    "{subscriber:?}, {publisher:?}, {is_hung}, {pause} s, {rounds}: {losses:?}"
                );
                assert!(numbers.into_iter().eq(0..rounds * burst), "{case}");
            });
        }
    }
}

/// Only the other end times out, so the handshake is repeated on a link that the subscriber still has.
#[test]
fn idle_publisher_replays_after_a_timeout_that_the_subscriber_has_not_noticed() {
    let impatient = Heartbeat {
        ping_interval: SECOND / 5,
        health_check_interval: SECOND / 5,
        ghost_timeout: SECOND,
        ..Heartbeat::default()
    };
    let patient = Heartbeat { ghost_timeout: SECOND * 10, ..impatient };
    let seen = ["n1", "publisher", "subscriber"].map(|listener| {
        simulate(async {
            let world = World::empty(0, RouteKind::Direct);
            for (name, heartbeat) in
                [("n1", impatient), ("publisher", impatient), ("subscriber", patient)]
            {
                world.start(name, &[], |it| {
                    let it = it.heartbeat(heartbeat);
                    if name == listener { it.bind(address(1)) } else { it.connect(address(1)) }
                });
            }
            let events = world.node("subscriber").subscribe("event").await.unwrap();
            sleep(SECOND * 3).await;
            for other in ["n1", "publisher"] {
                world.machine("subscriber").partition(&world.machine(other), &world.network);
            }
            publish(&world.node("publisher"), 3).await;
            sleep(SECOND * 2).await;
            world.network.heal();
            read(events).await.0
        })
    });
    assert_eq!(seen, [[0, 1, 2]; 3]);
}

#[tokio::test(start_paused = true)]
async fn flush_names_a_subscriber_whose_loss_has_ended_the_subscription() {
    for is_kept in [false, true] {
        let (world, _events) = paused_subscriber(Setup::Dials, Duration::ZERO).await;
        let node = start(&world, "publisher", 11, Setup::Dials).await;
        let subscriber = world.node("subscriber");
        let small = subscriber.subscribe("event").queue(2, 1 << 20).on_slow(OnSlow::Fail).await;
        publish(&node, 5).await;
        let _small = is_kept.then_some(small.unwrap());
        let missing = timeout(SECOND, node.flush(SECOND * 60)).await;
        assert_eq!(missing.unwrap(), [subscriber.id().clone()], "{is_kept}");
    }
}

/// The subscriber's queue overflows, or it crashes and restarts.
#[tokio::test(start_paused = true)]
async fn flush_names_a_subscriber_that_has_missed_messages_once() {
    for crashes in [false, true] {
        let (world, _events) = paused_subscriber(Setup::Dials, Duration::ZERO).await;
        let node = start(&world, "publisher", 11, Setup::Dials).await;
        let _small = world.node("subscriber").subscribe("event").queue(2, 1 << 20).await.unwrap();
        sleep(SECOND).await;
        if crashes {
            world.machine("subscriber").hang(SECOND * 60);
        }
        publish(&node, 5).await;
        if crashes {
            world.machine("subscriber").kill();
            start(&world, "subscriber", 10, Setup::Dials).await;
            sleep(SECOND * 3).await;
            assert!(node.subscribers().is_empty());
        }
        assert_eq!(node.flush(SECOND).await, [world.node("subscriber").id().clone()], "{crashes}");
        assert!(node.flush(SECOND).await.is_empty());
    }
}

/// The publisher has finished during the outage. Whether it waits decides whether its messages arrive.
#[test]
fn flush_outlasts_an_outage_or_names_the_subscriber() {
    for (subscriber, publisher) in PAIRS {
        for (outage, count, limit) in [(16, 10, 60), (16, 140, 60), (4, 10, 1)] {
            simulate(async {
                let (world, events) = paused_subscriber(subscriber, Duration::ZERO).await;
                let node = start(&world, "publisher", 11, publisher).await;
                let _healthy =
                    start(&world, "other", 12, subscriber).await.subscribe("event").await;
                sleep(SECOND * 3).await;
                let script = async {
                    sleep(SECOND / 10).await;
                    publish(&node, count).await;
                    let missing = node.flush(SECOND * limit).await;
                    node.stop().await;
                    Vec::from_iter(missing.iter().map(ToString::to_string))
                };
                let ((), missing) =
                    tokio::join!(cut_off_subscriber(&world, SECOND * outage), script);
                let case = format!("{subscriber:?}, {publisher:?}, {outage} s, {count}");
                if limit < outage {
                    assert_eq!(missing, ["subscriber"], "{case}");
                } else {
                    let seen = (missing, read(events).await.0);
                    assert_eq!(seen, (vec![], Vec::from_iter(0..count)), "{case}");
                }
            });
        }
    }
}

#[test]
fn flush_waits_neither_for_readers_nor_for_a_subscriber_that_has_stopped() {
    for (subscriber, publisher) in PAIRS {
        simulate(async {
            let (world, _unread) = paused_subscriber(subscriber, Duration::ZERO).await;
            let node = start(&world, "publisher", 11, publisher).await;
            let other = start(&world, "other", 12, subscriber).await;
            let _events = other.subscribe("event").await.unwrap();
            publish(&node, 30).await;
            other.stop().await;
            assert!(node.flush(SECOND / 2).await.is_empty(), "{subscriber:?}, {publisher:?}");
        });
    }
}

/// The later publisher starts when the mesh has given the subscriber up.
#[test]
fn losses_of_a_long_pause_are_reported() {
    for ((subscriber, publisher), delay) in PAIRS.into_iter().flat_map(|it| [(it, 0), (it, 25)]) {
        simulate(async {
            let (world, events) = paused_subscriber(subscriber, SECOND * 30).await;
            sleep(SECOND * delay).await;
            let node = start(&world, "publisher", 11, publisher).await;
            let (_, (numbers, losses)) = tokio::join!(publish(&node, 400), read(events));
            let case = format!("{subscriber:?}, {publisher:?}, {delay}: {losses:?} {numbers:?}");
            assert!(numbers.is_sorted() && numbers.last() == Some(&399), "{case}");
            let is_exact = numbers.len() as u64 + losses.iter().sum::<u64>() == 400;
            assert!(is_exact || delay > 0 && losses.contains(&0), "{case}");
        });
    }
}

/// The first ones wait for the subscriptions, and later ones must not overtake them.
#[tokio::test(start_paused = true)]
async fn overlapping_publications_keep_their_order() {
    for (is_script, pause) in [(false, 0), (true, 0), (true, 3)] {
        let (world, events) = paused_subscriber(Setup::Binds, SECOND * pause).await;
        let script = start(&world, "script", 11, Setup::Dials).await;
        let mut tasks = tokio::task::JoinSet::new();
        for number in 0..5000 {
            let publish = script.publish("event", &number);
            let publish = if is_script {
                zmesh_node::__private::via_relay_if_needed(publish)
            } else {
                publish
            };
            tasks.spawn(publish.into_future());
            if number % 2 == 0 {
                sleep(SECOND / 1000).await;
            }
        }
        assert!(tasks.join_all().await.iter().all(Result::is_ok));
        let is_whole = read(events).await == (Vec::from_iter(0..5000), vec![]);
        assert!(is_whole, "script {is_script}, pause {pause}");
    }
}
