//! Publish/subscribe between real nodes, over sockets and over a lossy simulated network.

use std::time::Duration;

use zmesh::publish::{
    History, Loss, Message, OnSlow, PatternId, PublishError, SubscribeError, Subscription,
};
use zmesh::route::Filter;
use zmesh::testing::TestCluster;
use zmesh::transport::memory::{Faults, Network, Station};
use zmesh::{Address, Builder, Heartbeat, Labels, Node};
use zmesh_testkit::scale;
use zmesh_testkit::waiting::{DEADLINE, until};
use zmesh_transport::transport::Options;

fn listen(name: &str) -> Builder {
    zmesh_testkit::node(name).bind("tcp://127.0.0.1:0")
}

/// Starts a full mesh of nodes.
async fn mesh(names: &[&str]) -> Vec<Node> {
    let mut nodes: Vec<Node> = Vec::new();
    for name in names {
        let builder = match nodes.first() {
            Some(first) => listen(name).connect(first.address().unwrap()),
            None => listen(name),
        };
        nodes.push(builder.start().unwrap());
    }
    for node in &nodes {
        node.wait_for_peers(&Filter::any(), names.len() - 1, DEADLINE).await.unwrap();
    }
    nodes
}

async fn next(subscription: &mut Subscription) -> Result<Option<Message>, Loss> {
    tokio::time::timeout(DEADLINE, subscription.next()).await.expect("a message in time")
}

async fn number(subscription: &mut Subscription) -> u64 {
    next(subscription).await.unwrap().unwrap().decode().unwrap()
}

/// Checks that each node receives the messages of all others in order, but not its own.
async fn chat() {
    let nodes = mesh(&["ada", "bob", "cy"]).await;
    let mut rooms = Vec::new();
    for node in &nodes {
        rooms.push(node.subscribe("chat.*").await.unwrap());
    }
    for line in 0..20_u64 {
        for node in &nodes {
            assert_eq!(node.publish("chat.tea", &line).await, Ok(2));
        }
    }
    for (node, room) in nodes.iter().zip(&mut rooms) {
        let mut received: Vec<(String, u64)> = Vec::new();
        for _ in 0..40 {
            let message = next(room).await.unwrap().unwrap();
            assert_eq!(message.subject(), "chat.tea");
            received.push((message.from.to_string(), message.decode().unwrap()));
        }
        // The sort is stable, so each publisher's messages stay in arrival order.
        received.sort_by(|a, b| a.0.cmp(&b.0));
        let others = nodes.iter().filter(|other| other.id() != node.id());
        let expected = others.flat_map(|other| (0..20).map(|line| (other.id().to_string(), line)));
        assert_eq!(received, expected.collect::<Vec<_>>());
    }
    // A stopped node receives nothing and no longer counts as a subscriber.
    nodes[2].stop().await;
    assert_eq!(next(&mut rooms[2]).await, Ok(None));
    until("cy has left", async || (nodes[0].publish("chat.tea", "?").await == Ok(1)).then_some(()))
        .await;
}

#[tokio::test]
async fn every_node_receives_from_all_others_on_one_thread() {
    chat().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_node_receives_from_all_others_on_many_threads() {
    chat().await;
}

/// The slow-joiner problem: many systems lose messages that are published right after startup.
#[tokio::test]
async fn first_messages_arrive_in_either_join_order() {
    let nodes = mesh(&["publisher", "early"]).await;
    let mut early = nodes[1].subscribe("first").await.unwrap();
    assert_eq!(nodes[0].publish("first", &1_u64).await, Ok(1));
    assert_eq!(number(&mut early).await, 1);
    // A publisher that joins later waits until it knows the subscribers.
    for round in 2..12_u64 {
        let late =
            zmesh_testkit::node("late").connect(nodes[1].address().unwrap()).start().unwrap();
        late.wait_for_peers(&Filter::label("_publish.subscribes", "1"), 1, DEADLINE).await.unwrap();
        assert_eq!(late.publish("first", &round).await, Ok(1));
        assert_eq!(number(&mut early).await, round);
        late.stop().await;
    }
}

/// A message that is still in the open batch counts as queued, also behind an earlier one.
#[tokio::test]
async fn own_messages_displace_earlier_ones_before_the_next_read() {
    let node = listen("alone").start().unwrap();
    let mut echo =
        node.subscribe("a").echo().queue(1, 1 << 20).on_slow(OnSlow::DropOldest).await.unwrap();
    for number in 0..3_u64 {
        node.publish("a", &number).await.unwrap();
    }
    assert!(matches!(next(&mut echo).await, Err(Loss::Missed { count: 2, .. })));
    assert_eq!(number(&mut echo).await, 2);
}

#[tokio::test]
async fn own_messages_are_received_only_with_echo() {
    let node = listen("alone").start().unwrap();
    let mut silent = node.subscribe("a").await.unwrap();
    assert_eq!(node.publish("a", &1_u64).await, Ok(0));
    let mut echo = node.subscribe("a").echo().await.unwrap();
    assert_eq!(node.publish("a", &2_u64).await, Ok(1));
    assert_eq!(number(&mut echo).await, 2);
    node.stop().await;
    assert_eq!(next(&mut silent).await, Ok(None));
    assert_eq!(node.publish("a", &1).await, Err(PublishError::Stopped));
    assert!(matches!(node.subscribe("a").await, Err(SubscribeError::Stopped)));
}

/// A publisher that is faster than its subscriber waits, so nothing is lost and memory is bounded.
#[tokio::test]
async fn publisher_waits_for_a_blocking_subscriber() {
    let nodes = mesh(&["publisher", "reader"]).await;
    let on_slow = OnSlow::Block(DEADLINE);
    let mut all = nodes[1].subscribe("n").on_slow(on_slow).queue(16, 1 << 20).await.unwrap();
    let publisher = nodes[0].clone();
    let published = tokio::spawn(async move {
        for n in 0..5_000_u64 {
            assert_eq!(publisher.publish("n", &n).await, Ok(1));
        }
    });
    for n in 0..5_000 {
        assert_eq!(number(&mut all).await, n);
    }
    published.await.unwrap();
}

/// The publisher also counts the messages that the subscriber drops.
#[tokio::test]
async fn both_ends_count_dropped_messages() {
    let nodes = mesh(&["publisher", "slow"]).await;
    let slow = &nodes[1];
    let mut oldest = slow.subscribe("n.*").queue(10, 1 << 20).await.unwrap();
    let mut latest = slow.subscribe("n.*").on_slow(OnSlow::KeepLatest).await.unwrap();
    let mut strict = slow.subscribe("n.*").on_slow(OnSlow::Fail).queue(10, 1 << 20).await.unwrap();
    for n in 0..100_u64 {
        let subject = if n % 2 == 0 { "n.even" } else { "n.odd" };
        assert_eq!(nodes[0].publish(subject, &n).await, Ok(3));
    }
    until("the publisher counts the losses", async || {
        let lost: Vec<u64> = nodes[0].subscribers().iter().map(|it| it.lost).collect();
        (lost[..2] == [90, 98]).then_some(())
    })
    .await;
    let from = nodes[0].id().clone();
    assert_eq!(next(&mut oldest).await, Err(Loss::Missed { from, count: 90 }));
    assert_eq!(number(&mut oldest).await, 90);
    for n in [98, 99] {
        let message = next(&mut latest).await.unwrap().unwrap();
        assert_eq!((message.decode::<u64>(), message.replaced), (Ok(n), 49));
    }
    assert_eq!(next(&mut strict).await, Err(Loss::TooSlow { waiting: 11 }));
    assert_eq!(next(&mut strict).await, Ok(None));
}

#[tokio::test]
async fn named_peer_publishes_for_its_sender() {
    let hub = listen("hub").start().unwrap();
    let dial =
        |name: &str| zmesh_testkit::node(name).connect(hub.address().unwrap()).start().unwrap();
    let ada = dial("ada");
    let bob = dial("bob");
    for node in [&ada, &bob] {
        node.wait_for_peers(&Filter::any(), 1, DEADLINE).await.unwrap();
    }
    let mut rooms = Vec::new();
    for node in [&hub, &ada, &bob] {
        rooms.push(node.subscribe("chat").await.unwrap());
    }
    assert_eq!(ada.publish("chat", &1_u64).via("hub").await, Ok(2));
    for room in [0, 2] {
        let message = next(&mut rooms[room]).await.unwrap().unwrap();
        assert_eq!((message.from, message.payload[0]), (ada.id().clone(), 1));
    }
    assert_eq!(bob.publish("chat", &2_u64).via("hub").await, Ok(2));
    assert_eq!(number(&mut rooms[1]).await, 2, "own messages are not delivered");
    let system = hub.publish("_kv.x", &1).via("hub").await;
    assert!(matches!(system, Err(PublishError::Invalid(_))));
    assert!(matches!(ada.publish("chat", &1).via("nobody").await, Err(PublishError::Via(_))));
}

#[tokio::test]
async fn queue_groups_share_a_subject() {
    let nodes = mesh(&["publisher", "a", "b"]).await;
    let mut members = Vec::new();
    for node in [1, 1, 2] {
        members.push(nodes[node].subscribe("jobs.*").group("workers").await.unwrap());
    }
    let mut all = nodes[2].subscribe("jobs.*").await.unwrap();
    for job in 0..30_u64 {
        assert_eq!(nodes[0].publish("jobs.x", &job).await, Ok(2));
    }
    let mut done = Vec::new();
    for member in &mut members {
        for _ in 0..10 {
            done.push(number(member).await);
        }
    }
    done.sort_unstable();
    assert_eq!(done, (0..30).collect::<Vec<_>>());
    assert_eq!(number(&mut all).await, 0);
}

/// Consecutive messages that match the same patterns travel as one burst; others do not.
#[tokio::test]
async fn one_publishers_messages_stay_in_order_across_patterns() {
    let nodes = mesh(&["publisher", "reader"]).await;
    let mut all = nodes[1].subscribe("job.data").timeout(DEADLINE).await.unwrap();
    let done = all.add("job.done").await.unwrap();
    let any = all.add("job.*").await.unwrap();
    let kinds = [("job.data", PatternId::FIRST), ("job.done", done)];
    let kind = |n: u64| kinds[usize::from(n % 5 == 4)];
    for n in 0..100 {
        assert_eq!(nodes[0].publish(kind(n).0, &n).await, Ok(2));
    }
    for n in 0..100 {
        for pattern in [kind(n).1, any] {
            let message = next(&mut all).await.unwrap().unwrap();
            assert_eq!((message.decode(), message.pattern), (Ok(n), pattern));
        }
    }
    all.remove(PatternId::FIRST);
    all.remove(any);
    nodes[0].publish("job.data", &100).await.unwrap();
    nodes[0].publish("job.done", &101).await.unwrap();
    assert_eq!(number(&mut all).await, 101);
    until("one pattern is left", async || (nodes[0].subscribers().len() == 1).then_some(())).await;
    assert_eq!(nodes[0].publications().published, 102);
    assert_eq!(nodes[1].publications().received, 201);
}

#[tokio::test]
async fn invalid_arguments_are_refused_immediately() {
    let node = listen("a").start().unwrap();
    let megabyte = "a".repeat(1 << 20);
    for pattern in ["", "a..b", "a.>.b", "a*", "a b", "ä", megabyte.as_str()] {
        let refused = node.subscribe(pattern).await;
        assert!(matches!(refused, Err(SubscribeError::Pattern(_))), "{refused:?}");
    }
    assert!(matches!(node.subscribe("_kv.>").await, Err(SubscribeError::System { .. })));
    assert!(matches!(node.subscribe("a").group("").await, Err(SubscribeError::Group { .. })));
    for subject in ["", "a.*", "_kv.x", megabyte.as_str()] {
        assert!(matches!(node.publish(subject, &1).await, Err(PublishError::Invalid(_))));
    }
    let large = node.publish_raw("a", vec![0; 9 << 20]).await;
    assert!(matches!(large, Err(PublishError::Invalid(_))));
}

/// Nothing is sent to a node that does not advertise support.
#[tokio::test]
async fn nodes_without_pubsub_support_receive_nothing() {
    let nodes = mesh(&["new", "old"]).await;
    let many: Labels = (0..64).map(|n| (n.to_string(), String::new())).collect();
    nodes[1].set_labels(many).unwrap();
    let last = Filter::label("63", "");
    nodes[0].wait_for_peers(&last, 1, DEADLINE).await.unwrap();
    assert!(matches!(nodes[1].subscribe("a").await, Err(SubscribeError::NoLabel)));
    assert_eq!(nodes[1].publish("a", &1).await, Err(PublishError::NoLabel));
    let _subscription = nodes[0].subscribe("a").await.unwrap();
    assert_eq!(nodes[0].publish("a", &1).await, Ok(0));
    let via = nodes[0].publish("a", &1).via("old").await;
    assert!(matches!(via, Err(PublishError::TakesNoPart { .. })));
}

// ---- history
// ---------------------------------------------------------------------------------------

/// Headers are delivered with the message, also through a relay and from the history topic.
#[tokio::test]
async fn headers_arrive_with_messages() {
    let cluster = TestCluster::builder(1).log_groups(1).start().await.unwrap();
    let topic = cluster.log().topic("orders");
    let nodes = mesh(&["ada", "bob"]).await;
    let mut live = nodes[1].subscribe("orders").await.unwrap();
    let mut own = nodes[0].subscribe("orders").echo().await.unwrap();
    let message = || nodes[0].publish("orders", "x").header("Tenant", "a");
    message().keep(&topic).await.unwrap();
    message().via("bob").await.unwrap();
    let mut kept = nodes[1].subscribe("orders").history(&topic, History::First).await.unwrap();
    let mut latest = nodes[1].subscribe("orders").history(&topic, History::Latest).await.unwrap();
    for subscription in [&mut live, &mut own, &mut kept, &mut latest] {
        let message = next(subscription).await.unwrap().unwrap();
        assert_eq!(message.headers.get("tenant"), Some("a"));
    }
}

/// A late subscriber gets the history and then live messages, without gaps or duplicates.
#[tokio::test]
async fn late_subscribers_receive_the_history() {
    let cluster = TestCluster::builder(1).log_groups(1).start().await.unwrap();
    let topic = cluster.log().topic("orders");
    let publisher = listen("publisher").start().unwrap();
    let subscribe = |history| publisher.subscribe("orders.*").echo().history(&topic, history);
    let mut early = subscribe(History::Now).await.unwrap();
    for n in 0..10_u64 {
        let subject = if n % 3 == 0 { "orders.eu" } else { "orders.us" };
        assert_eq!(publisher.publish(subject, &n).keep(&topic).await, Ok(0));
    }
    publisher.publish("other", &99).keep(&topic).await.unwrap();
    topic.append(zmesh::log::Record::new("not published")).await.unwrap();
    let mut first = subscribe(History::First).await.unwrap();
    let mut latest = subscribe(History::Latest).await.unwrap();
    let mut now = subscribe(History::Now).await.unwrap();
    let mut offset = subscribe(History::Offset(7)).await.unwrap();
    let mut silent = publisher.subscribe("orders.*").history(&topic, History::First).await.unwrap();
    for n in 10..20_u64 {
        publisher.publish("orders.eu", &n).keep(&topic).await.unwrap();
    }
    for (subscription, before) in [
        (&mut early, (0..10).collect()),
        (&mut first, (0..10).collect()),
        (&mut latest, vec![8, 9]),
        (&mut now, vec![]),
        (&mut offset, vec![7, 8, 9]),
    ] {
        for n in before.into_iter().chain(10..20) {
            assert_eq!(number(subscription).await, n);
        }
    }
    let none = tokio::time::timeout(Duration::from_millis(50), silent.next()).await;
    assert!(none.is_err(), "own messages are not delivered");
    let few = subscribe(History::Latest).queue(1, 1 << 20).await;
    assert!(matches!(few, Err(SubscribeError::TooManySubjects { subjects: 2 })), "{few:?}");
}

// ---- a network that loses messages
// -----------------------------------------------------------------

fn simulated(network: &Network, name: &str, seed: u64) -> (Builder, Station) {
    let transport = network.transport(Options::default());
    let station = transport.station();
    let builder = Node::builder(name).seed(seed).heartbeat(Heartbeat::low_latency());
    (builder.transport(transport), station)
}

/// Drops messages and breaks and restores links. Each message must be delivered once and in order,
/// or be reported as missed, without resubscribing.
async fn lose_and_reconnect(seed: u64) {
    let network = Network::new(seed);
    let address: Address = "inproc://reader".parse().unwrap();
    let (reader, reader_station) = simulated(&network, "reader", seed);
    let (writer, writer_station) = simulated(&network, "writer", seed + 1);
    let reader = reader.bind(&address).start().unwrap();
    let writer = writer.connect(&address).start().unwrap();
    writer.wait_for_peers(&Filter::any(), 1, DEADLINE).await.unwrap();
    let mut subscription = reader.subscribe("n").queue(50, 1 << 20).await.unwrap();

    let mut rng = fastrand::Rng::with_seed(seed);
    let mut sent = 0;
    let delay_max = Duration::from_millis(20);
    let mut received = Received::default();
    for _ in 0..10 {
        let loss = if rng.bool() { 0.1 } else { 0.0 };
        network.set_faults(Faults { delay_max, loss, ..Faults::default() });
        if rng.bool() {
            network.partition(reader_station, writer_station);
        }
        for _ in 0..rng.u64(1..80) {
            writer.publish("n", &sent).await.unwrap();
            sent += 1;
            tokio::time::sleep(Duration::from_millis(rng.u64(..200))).await;
            if rng.bool() {
                received.read(&mut subscription).await;
            }
        }
        // Remove the delay so that connecting is immediate: a delayed connection wakes no task.
        network.set_faults(Faults::default());
        network.heal();
    }
    // No later message reveals a gap at the end, so the link itself must report it.
    let end = tokio::time::Instant::now() + Duration::from_secs(300);
    while received.delivered + received.missing < sent {
        let subscribers = writer.subscribers();
        assert!(
            tokio::time::Instant::now() < end,
            "seed {seed}: {received:?} of {sent} {subscribers:?}\n{:?}\n{:?}",
            writer.peers(),
            reader.peers()
        );
        tokio::time::sleep(Duration::from_secs(1)).await;
        if writer.publish("n", &sent).await.is_ok() {
            sent += 1;
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
        received.read(&mut subscription).await;
    }
    assert_eq!(received.delivered + received.missing, sent, "seed {seed}");
    assert_eq!(received.next, sent, "seed {seed}: the last message arrived");
}

#[derive(Debug, Default)]
struct Received {
    delivered: u64,
    missing: u64,
    /// The lowest number that may come next.
    next: u64,
}

impl Received {
    /// Reads all messages that are available.
    async fn read(&mut self, subscription: &mut Subscription) {
        let soon = Duration::from_millis(1);
        while let Ok(item) = tokio::time::timeout(soon, subscription.next()).await {
            match item {
                Ok(message) => {
                    let number: u64 = message.unwrap().decode().unwrap();
                    assert!(number >= self.next, "{number} after {}", self.next);
                    self.delivered += 1;
                    self.next = number + 1;
                }
                Err(Loss::Missed { count, .. }) => self.missing += count,
                Err(loss) => panic!("{loss}"),
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn every_message_is_delivered_or_reported_on_a_lossy_network() {
    let seeds = std::env::var("ZMESH_SEED").ok().and_then(|seed| seed.parse().ok());
    let seeds = seeds.map_or_else(|| 0..scale(3, 20), |seed: u64| seed..seed + 1);
    for seed in seeds {
        lose_and_reconnect(seed).await;
    }
}

#[tokio::test]
async fn blocking_subscriber_loses_nothing_from_several_publishers() {
    let nodes = mesh(&["a", "b", "c", "d"]).await;
    let subscribe = nodes[0].subscribe("n").on_slow(OnSlow::Block(DEADLINE));
    let mut numbers = subscribe.queue(4, 4).await.unwrap();
    for node in &nodes[1..] {
        for value in 0..4_u64 {
            assert_eq!(node.publish("n", &value).await, Ok(1));
        }
        // The request fails only after the earlier messages have arrived.
        node.request::<_, ()>("a", "nothing", &()).await.unwrap_err();
    }
    for value in 0..12 {
        assert_eq!(number(&mut numbers).await, value % 4);
    }
}

/// Regardless of how messages are batched into bursts, each subscriber gets its messages in order,
/// including the last ones before a stop.
#[tokio::test]
async fn bursts_behave_like_single_messages() {
    let nodes = mesh(&["a", "b", "c"]).await;
    let mut all = nodes[1].subscribe(">").await.unwrap();
    let mut rare = nodes[2].subscribe("rare").await.unwrap();
    let subject =
        |value: u64| if value % 700 == 9 { "rare".to_owned() } else { format!("n.{}", value % 3) };
    for value in 0..3_000 {
        let publish = nodes[0].publish(&subject(value), &value);
        let publish = if value == 50 { publish.header("tenant", "a") } else { publish };
        assert_eq!(publish.await, Ok(1 + usize::from(subject(value) == "rare")));
        if value == 100 {
            nodes[0].publish("_kv.raft", &0).await.unwrap_err();
        }
    }
    nodes[0].stop().await;
    let sent = nodes[0].subscribers().into_iter().map(|subscriber| subscriber.sent);
    assert_eq!(sent.collect::<Vec<_>>(), [3_000, 5]);
    assert!(nodes[0].status().counters.sent < 300, "the messages were not batched");
    for value in 0..3_000 {
        let message = next(&mut all).await.unwrap().unwrap();
        assert_eq!((message.subject(), message.decode().unwrap()), (&*subject(value), value));
        assert_eq!(message.headers.is_empty(), value != 50);
        if subject(value) == "rare" {
            assert_eq!(number(&mut rare).await, value);
        }
    }
}

#[test]
fn handlers_can_use_the_question_mark_on_publish_and_subscribe_errors() {
    fn converts<E: Into<zmesh::HandlerError>>() {}
    converts::<PublishError>();
    converts::<SubscribeError>();
}
