//! Publish/subscribe while nodes are silent, cut off, draining or gone. Time and network are
//! simulated.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};
use zmesh::publish::{Loss, OnSlow, SubscribeError, Subscription};
use zmesh::route::Filter;
use zmesh::transport::memory::{Network, Station};
use zmesh::{Builder, Call, HandlerError, Heartbeat, Next, Node};
use zmesh_testkit::waiting::DEADLINE;
use zmesh_transport::transport::Options;

const HUB: &str = "inproc://hub";
const SECOND: Duration = Duration::from_secs(1);

/// A listening node, and the network on which others dial it.
struct World {
    network: Network,
    hub: Node,
    station: Station,
}

impl World {
    fn new() -> Self {
        let network = Network::new(1);
        let (hub, station) = builder(&network, "hub");
        Self { hub: hub.bind(HUB).start().unwrap(), network, station }
    }

    async fn start(&self, name: &str, dial: fn(Builder) -> Builder) -> (Node, Station) {
        let (builder, station) = builder(&self.network, name);
        let node = dial(builder).start().unwrap();
        node.wait_for_peers(&Filter::any(), 1, DEADLINE).await.unwrap();
        // Let the routes spread.
        sleep(SECOND).await;
        (node, station)
    }

    async fn peer(&self, name: &str) -> (Node, Station) {
        self.start(name, |builder| builder.connect(HUB)).await
    }

    async fn gateway(&self, name: &str) -> (Node, Station) {
        self.start(name, |builder| builder.uplink(HUB)).await
    }

    fn cut_off(&self, station: Station) {
        self.network.partition(self.station, station);
    }
}

fn builder(network: &Network, name: &str) -> (Builder, Station) {
    let transport = network.transport(Options::default());
    let station = transport.station();
    (Node::builder(name).heartbeat(Heartbeat::low_latency()).transport(transport), station)
}

/// Reads until nothing arrives for a minute: each number, `-N` for a loss, `?` for a possible gap.
async fn read(subscription: &mut Subscription) -> String {
    let mut items = Vec::new();
    while let Ok(item) = timeout(60 * SECOND, subscription.next()).await {
        items.push(match item {
            Ok(Some(message)) => message.decode::<u64>().unwrap().to_string(),
            Ok(None) => break,
            Err(loss) if loss.is_possible_gap() => "?".to_owned(),
            Err(Loss::Missed { count, .. }) => format!("-{count}"),
            Err(loss) => panic!("{loss}"),
        });
    }
    items.join(" ")
}

#[tokio::test(start_paused = true)]
async fn silent_node_delays_only_the_first_subscription_and_fails_none() {
    let world = World::new();
    let (laptop, station) = world.gateway("laptop").await;
    world.cut_off(station);
    let began = Instant::now();
    for _ in 0..5 {
        let mut news = world.hub.subscribe("news").echo().await.unwrap();
        assert_eq!(news.unconfirmed(), std::slice::from_ref(laptop.id()));
        assert_eq!(world.hub.publish("news", &1).await, Ok(1));
        assert!(news.next().await.unwrap().is_some());
    }
    assert!(began.elapsed() < 2 * SECOND);
}

#[tokio::test(start_paused = true)]
async fn late_confirmation_is_a_possible_gap_only_if_the_node_has_published_since() {
    let world = World::new();
    let (busy, one) = world.peer("busy").await;
    let (idle, other) = world.peer("idle").await;
    idle.publish("news", &0).await.unwrap();
    [one, other].into_iter().for_each(|station| world.cut_off(station));
    let mut news = world.hub.subscribe("news").await.unwrap();
    assert_eq!(busy.publish("news", &1).await, Ok(0));
    world.network.heal();
    assert_eq!(news.next().await, Err(Loss::Missed { from: busy.id().clone(), count: 0 }));
    assert_eq!((read(&mut news).await.as_str(), news.unconfirmed().len()), ("", 0));
    assert_eq!(busy.publish("news", &2).await, Ok(1));
    assert_eq!(read(&mut news).await, "2");
}

#[tokio::test(start_paused = true)]
async fn absent_subscriber_gets_a_gap_and_for_a_while_its_messages_or_their_count() {
    for (absence, expected) in [(10, ["? 1 1 1", "-3 ?"]), (400, ["?"; 2]), (2_000, ["?"; 2])] {
        let world = World::new();
        let (node, station) = world.peer("worker").await;
        let mut plain = node.subscribe("jobs").await.unwrap();
        let mut member = node.subscribe("jobs").group("workers").await.unwrap();
        world.cut_off(station);
        for _ in 0..3 {
            sleep(absence * SECOND).await;
            assert_eq!(world.hub.publish("jobs", &1).await, Ok(0));
        }
        world.network.heal();
        for (subscription, expected) in [&mut plain, &mut member].into_iter().zip(expected) {
            assert_eq!(read(subscription).await, expected, "after {absence} s");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn publisher_that_vanishes_is_a_possible_gap_and_one_that_stops_is_not() {
    let world = World::new();
    let (remote, _) = world.gateway("remote").await;
    let mut subscriptions =
        [world.hub.subscribe("n").await.unwrap(), remote.subscribe("n").await.unwrap()];
    for (ending, expected) in [("stops", "1"), ("dropped", "1"), ("vanishes", "1 ?"), ("idle", "")]
    {
        let (job, station) = world.peer(ending).await;
        if ending != "idle" {
            assert_eq!(job.publish("n", &1).await, Ok(2));
        }
        match ending {
            "stops" => job.stop().await,
            "dropped" => {}
            _ => {
                sleep(SECOND).await;
                world.cut_off(station);
            }
        }
        drop(job);
        for subscription in &mut subscriptions {
            assert_eq!(read(subscription).await, expected, "{ending}");
        }
    }
    assert_eq!(world.hub.publications().gaps, 1);
}

/// No later message reveals these losses.
#[tokio::test(start_paused = true)]
async fn stopping_publisher_reports_what_it_dropped_last() {
    let world = World::new();
    let (job, _) = world.peer("job").await;
    let subscribe = world.hub.subscribe("n").on_slow(OnSlow::Block(SECOND));
    let mut slow = subscribe.queue(1, 1_024).await.unwrap();
    for n in 1..=3 {
        job.publish("n", &n).await.unwrap();
    }
    job.stop().await;
    assert_eq!(read(&mut slow).await, "1 -2");
    assert_eq!((job.publications().dropped, world.hub.publications().missed), (2, 2));
}

#[tokio::test(start_paused = true)]
async fn queue_group_stays_in_the_site_while_it_has_a_member_there() {
    let world = World::new();
    let (near, _) = world.peer("near").await;
    let (far, _) = world.gateway("far").await;
    let mut first = near.subscribe("n").group("g").await.unwrap();
    let mut second = far.subscribe("n").group("g").await.unwrap();
    for n in 1..=4 {
        world.hub.publish("n", &n).await.unwrap();
    }
    assert_eq!(read(&mut first).await, "1 2 3 4");
    drop(first);
    sleep(SECOND).await;
    world.hub.publish("n", &5).await.unwrap();
    assert_eq!(read(&mut second).await, "5");
}

#[tokio::test(start_paused = true)]
async fn stalled_subscriber_blocks_the_publisher_once() {
    let world = World::new();
    let (sleeper, _) = world.peer("sleeper").await;
    let (other, _) = world.peer("other").await;
    let subscribe = sleeper.subscribe("n").on_slow(OnSlow::Block(SECOND));
    let mut sleeper = subscribe.queue(4, 1 << 20).await.unwrap();
    let mut other = other.subscribe("n").await.unwrap();
    let began = Instant::now();
    let mut sent = 0;
    for n in 0..1_000 {
        sent += world.hub.publish("n", &n).await.unwrap();
    }
    assert_eq!((sent, began.elapsed().as_secs()), (1_004, 1));
    let all = Vec::from_iter((0..1_000).map(|n| n.to_string()));
    assert_eq!(read(&mut other).await, all.join(" "));
    assert_eq!(read(&mut sleeper).await, "0 1 2 3 -996");
    let counts = Vec::from_iter(world.hub.subscribers().iter().map(|it| (it.sent, it.lost)));
    assert_eq!(counts, [(1_000, 0), (4, 996)]);
    assert_eq!(world.hub.publish("n", &1_000).await, Ok(2));
    assert_eq!(read(&mut sleeper).await, "1000");
}

#[tokio::test(start_paused = true)]
async fn publisher_waits_for_a_blocking_subscriber_that_is_absent() {
    let world = World::new();
    let (node, station) = world.peer("reader").await;
    let subscribe = node.subscribe("n").on_slow(OnSlow::Block(20 * SECOND));
    let mut numbers = subscribe.queue(4, 1 << 20).await.unwrap();
    world.cut_off(station);
    sleep(5 * SECOND).await;
    let publish = async {
        for n in 0..8 {
            world.hub.publish("n", &n).await.unwrap();
        }
    };
    let heal = async {
        sleep(5 * SECOND).await;
        world.network.heal();
        read(&mut numbers).await
    };
    assert_eq!(tokio::join!(publish, heal).1, "? 0 1 2 3 4 5 6 7");
}

#[tokio::test(start_paused = true)]
async fn drained_members_of_a_queue_group_lose_nothing() {
    let world = World::new();
    let mut workers = Vec::new();
    let mut readers = Vec::new();
    for name in ["a", "b", "stays"] {
        let (node, _) = world.peer(name).await;
        let mut mails = node.subscribe("mail").group("senders").await.unwrap();
        workers.push(node.clone());
        readers.push(tokio::spawn(async move {
            let mut count = 0;
            while mails.next().await.unwrap().is_some() {
                sleep(Duration::from_millis(20)).await;
                assert!(!node.is_stopped(), "the node stopped during the work");
                count += 1;
            }
            count
        }));
    }
    let draining = tokio::spawn(async move {
        for worker in workers {
            sleep(Duration::from_millis(100)).await;
            if worker.id().as_str() == "stays" {
                return worker;
            }
            assert_eq!(worker.drain(Duration::MAX).await, 0);
        }
        unreachable!("one worker stays")
    });
    let mut sent = 0;
    while !draining.is_finished() {
        sent += world.hub.publish("mail", &0).await.unwrap();
        sleep(Duration::from_millis(2)).await;
    }
    assert_eq!(draining.await.unwrap().drain(Duration::MAX).await, 0);
    for reader in readers {
        sent -= reader.await.unwrap();
    }
    assert_eq!(sent, 0);
}

#[tokio::test(start_paused = true)]
async fn drain_counts_the_unread_messages_of_queue_groups() {
    let world = World::new();
    let (worker, _) = world.peer("worker").await;
    let _member = worker.subscribe("n").group("g").await.unwrap();
    let _plain = worker.subscribe("n").await.unwrap();
    for n in 0..3 {
        world.hub.publish("n", &n).await.unwrap();
    }
    assert_eq!(worker.finish(SECOND).await, 0);
    assert!(matches!(worker.subscribe("n").group("g").await, Err(SubscribeError::Stopped)));
    assert_eq!(world.hub.publish("n", &3).await, Ok(1), "only the plain subscription is left");
    assert_eq!(worker.drain(SECOND).await, 3);
}

#[tokio::test(start_paused = true)]
async fn drain_waits_for_the_last_message_of_a_queue_group_and_counts_it_if_time_runs_out() {
    for (limit, unfinished) in [(60 * SECOND, 0), (5 * SECOND, 1)] {
        let world = World::new();
        let (worker, _) = world.peer("worker").await;
        let mut jobs = worker.subscribe("job").group("pool").await.unwrap();
        world.hub.publish("job", &0).await.unwrap();
        jobs.next().await.unwrap().unwrap();
        let work = async {
            sleep(10 * SECOND).await;
            let interrupted = usize::from(worker.is_stopped());
            assert_eq!(jobs.next().await, Ok(None));
            interrupted
        };
        assert_eq!(tokio::join!(worker.drain(limit), work), (unfinished, unfinished));
    }
}

#[tokio::test(start_paused = true)]
async fn drain_does_not_wait_for_a_reader_that_gave_up_on_an_empty_queue() {
    let world = World::new();
    let (worker, _) = world.peer("worker").await;
    let mut jobs = worker.subscribe("job").group("pool").await.unwrap();
    world.hub.publish("job", &7).await.unwrap();
    assert_eq!(read(&mut jobs).await, "7");
    assert_eq!(timeout(SECOND, worker.drain(Duration::MAX)).await, Ok(0));
}

#[tokio::test(start_paused = true)]
async fn drain_waits_for_a_blocked_publication_and_counts_it_if_time_runs_out() {
    let world = World::new();
    let (job, _) = world.peer("job").await;
    let subscribe = world.hub.subscribe("n").on_slow(OnSlow::Block(60 * SECOND));
    let mut slow = subscribe.queue(1, 1_024).await.unwrap();
    job.publish("n", &1).await.unwrap();
    let blocked = tokio::spawn(job.publish("n", &2).into_future());
    assert_eq!(job.finish(SECOND).await, 1);
    let late = async {
        sleep(SECOND).await;
        read(&mut slow).await
    };
    assert_eq!(tokio::join!(job.drain(10 * SECOND), late), (0, "1 2".to_owned()));
    assert_eq!(blocked.await.unwrap(), Ok(1));
}

#[test]
fn subscription_outlives_the_callers_runtime_and_ends_with_the_nodes() {
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let own = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
    let own = own.unwrap();
    let node = own.block_on(async { Node::builder("node").start().unwrap() });
    let mut news = runtime().block_on(node.subscribe("news").echo().into_future()).unwrap();
    runtime().block_on(async {
        assert!(timeout(Duration::ZERO, news.next()).await.is_err(), "it is still open");
        own.shutdown_background();
        assert_eq!(timeout(DEADLINE, news.next()).await, Ok(Ok(None)));
    });
}

#[tokio::test(start_paused = true)]
async fn first_publication_reaches_the_nodes_that_the_seed_lists() {
    let world = World::new();
    let (mailer, _) = world.start("mailer", |it| it.bind("inproc://mailer").connect(HUB)).await;
    let _orders = mailer.subscribe("orders").await.unwrap();
    let shop = builder(&world.network, "shop").0.connect(HUB).start().unwrap();
    shop.wait_for_peers(&Filter::any(), 1, DEADLINE).await.unwrap();
    assert_eq!(shop.publish("orders", &1).await.unwrap(), 1);
}

/// Reads until nothing arrives for a minute, and counts the messages. None may be lost.
async fn count(subscription: &mut Subscription) -> usize {
    let mut messages = 0;
    while let Ok(item) = timeout(60 * SECOND, subscription.next()).await {
        item.unwrap().unwrap();
        messages += 1;
    }
    messages
}

#[tokio::test(start_paused = true)]
async fn default_subscription_and_tick_handler_hold_a_burst_of_small_messages() {
    const BURST: usize = 15_000;
    let world = World::new();
    let (node, _) = world.peer("worker").await;
    let mut orders = node.subscribe("orders").await.unwrap();
    let (handled, mut ticks) = tokio::sync::mpsc::channel(1);
    let handler = move |_, (): ()| {
        let handled = handled.clone();
        async move { handled.send(()).await.unwrap() }
    };
    node.on_tick("metrics", handler).unwrap();
    for number in 0..BURST {
        world.hub.publish("orders", &number).await.unwrap();
        world.hub.tick("worker", "metrics", &()).unwrap();
    }
    assert_eq!(count(&mut orders).await, BURST);
    for _ in 0..BURST {
        timeout(SECOND, ticks.recv()).await.unwrap();
    }
}

/// The burst is larger than the publisher's pool, and the network loses what is sent meanwhile.
#[tokio::test(start_paused = true)]
async fn large_burst_and_stop_wait_for_a_silent_subscriber() {
    for (messages, is_relayed) in [(2, false), (2, true), (50, false)] {
        let world = World::new();
        let (node, station) = world.peer("worker").await;
        let shop = if is_relayed { world.peer("shop").await.0 } else { world.hub.clone() };
        let mut orders = node.subscribe("orders").await.unwrap();
        world.cut_off(station);
        let publishing = async {
            for _ in 0..messages {
                shop.publish_raw("orders", vec![0; 1 << 20]).await.unwrap();
            }
            shop.stop().await;
        };
        let healing = async {
            sleep(SECOND * 3 / 2).await;
            world.network.heal();
        };
        tokio::join!(publishing, healing);
        assert_eq!(count(&mut orders).await, messages, "relayed: {is_relayed}");
    }
}

#[tokio::test(start_paused = true)]
async fn subscriber_that_stays_silent_delays_a_burst_and_a_stop_only_once() {
    let world = World::new();
    let (node, station) = world.peer("worker").await;
    let _orders = node.subscribe("orders").await.unwrap();
    world.cut_off(station);
    let began = Instant::now();
    for _ in 0..50 {
        world.hub.publish_raw("orders", vec![0; 1 << 20]).await.unwrap();
    }
    world.hub.stop().await;
    assert!(began.elapsed() < 3 * Heartbeat::low_latency().ghost_timeout);
}

#[tokio::test(start_paused = true)]
async fn publications_pass_the_middleware() {
    let world = World::new();
    let (node, _) = world.peer("worker").await;
    let mut orders = node.subscribe("orders").await.unwrap();
    node.wrap(async |call: Call, next: Next| {
        sleep(SECOND).await;
        assert_eq!((call.peer.id().as_str(), call.peer.subject()), ("hub", "orders"));
        match call.peer.headers().get("token") {
            Some("secret") => next.run(call).await,
            _ => Err(HandlerError::refused("no valid token")),
        }
    });
    for (number, token) in [(1, "secret"), (2, "guess"), (3, "secret")] {
        world.hub.publish("orders", &number).header("token", token).await.unwrap();
    }
    // A read that is cancelled while the middleware runs loses nothing.
    assert!(timeout(SECOND / 2, orders.next()).await.is_err());
    assert_eq!(read(&mut orders).await, "1 3");

    world.hub.publish("orders", &4).await.unwrap();
    sleep(SECOND).await;
    node.stop().await;
    assert_eq!(orders.next().await, Ok(None));
}

#[tokio::test(start_paused = true)]
async fn publication_right_after_the_start_waits_for_the_first_link() {
    let world = World::new();
    let (subscriber, _) = world.peer("subscriber").await;
    let mut news = subscriber.subscribe("news").await.unwrap();
    let job = builder(&world.network, "job").0.connect(HUB).start().unwrap();
    assert_eq!(job.publish("news", &1).await, Ok(1));
    assert_eq!(read(&mut news).await, "1");
    let lonely = builder(&world.network, "lonely").0.connect("inproc://nobody").start().unwrap();
    let began = Instant::now();
    for _ in 0..2 {
        assert_eq!(lonely.publish("news", &1).await, Ok(0));
    }
    assert_eq!(began.elapsed().as_secs(), 3);
}
