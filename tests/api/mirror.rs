//! Mirroring a topic and a key prefix between two real clusters, over links that can be cut.
#![cfg(feature = "testing")]

use std::sync::Arc;

use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use zmesh::kv::{Error, Failure, KeyRange, Kv};
use zmesh::log::{self, ReadLimits, Record, Refusal, Stored, Topic};
use zmesh::mirror::{self, Mirror, MirrorError, What};
use zmesh::testing::TestCluster;
use zmesh::{Address, Headers, Node};
use zmesh_testkit::waiting::{DEADLINE, until};

mod failover;
mod stored;

/// Two clusters, and a node connected to the source through proxies that can be cut.
struct World {
    source: TestCluster,
    target: TestCluster,
    source_node: Node,
    is_cut: watch::Sender<bool>,
}

impl World {
    async fn new() -> Self {
        let source = TestCluster::builder(3).log_groups(1).start().await.unwrap();
        let target = TestCluster::builder(1).log_groups(1).start().await.unwrap();
        let (is_cut, cut) = watch::channel(false);
        let mut builder = Node::builder("mirror").gossip(false);
        for number in 0..3 {
            let member = source.node(number).address().unwrap().clone();
            builder = builder.connect(&proxy(member, cut.clone()).await);
        }
        Self { source, target, source_node: builder.start().unwrap(), is_cut }
    }

    fn mirror(&self, what: &What) -> Mirror {
        Mirror::new(&self.source_node, self.target.client(), what.clone())
    }

    fn run(&self, what: &What) -> JoinHandle<MirrorError> {
        let mirror = self.mirror(what);
        tokio::spawn(async move { mirror.run().await })
    }
}

/// Returns the address of a TCP proxy to `to`, which forwards until it is cut.
async fn proxy(to: Address, cut: watch::Receiver<bool>) -> Address {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = Address::tcp("127.0.0.1", listener.local_addr().unwrap().port());
    let to = Arc::new(to.to_string().trim_start_matches("tcp://").to_owned());
    tokio::spawn(async move {
        while let Ok((mut inbound, _)) = listener.accept().await {
            let to = Arc::clone(&to);
            let mut cut = cut.clone();
            tokio::spawn(async move {
                let pass = async {
                    let Ok(mut outbound) = TcpStream::connect(to.as_str()).await else { return };
                    let _ended = tokio::io::copy_bidirectional(&mut inbound, &mut outbound).await;
                };
                tokio::select! {
                    () = pass => {}
                    _ = cut.wait_for(|cut| *cut) => {}
                }
            });
        }
    });
    address
}

async fn all(topic: &Topic) -> Vec<(Stored, Headers)> {
    let mut found = Vec::new();
    let mut from = topic.view().await.unwrap().first;
    loop {
        let (page, headers) = topic.read_with_headers(from, ReadLimits::default()).await.unwrap();
        let Some(last) = page.records.last() else { return found };
        from = last.offset + 1;
        found.extend(page.records.into_iter().zip(headers));
    }
}

/// Waits until the target has all records that the source has.
async fn wait_for_same_records(source: &Topic, target: &Topic) -> Vec<(Stored, Headers)> {
    let end = source.view().await.unwrap().next;
    until("all records", async || {
        let view = target.view().await.ok()?;
        (view.next == end).then_some(())
    })
    .await;
    let found = all(target).await;
    assert!(found == all(source).await, "records differ");
    found
}

async fn append(topic: &Topic, numbers: std::ops::Range<u32>) {
    for number in numbers {
        let record = Record::with_key(format!("k{}", number % 7), number.to_string());
        topic.append(record).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn topic_keeps_its_offsets_across_failures() {
    let mut world = World::new().await;
    let what = What::Topic("orders".to_owned());
    let topic = |cluster: &TestCluster| cluster.log().with_timeout(DEADLINE).topic("orders");
    let source = topic(&world.source);
    let target = topic(&world.target);
    append(&source, 0..50).await;
    source.trim(20).await.unwrap();
    let running = world.run(&what);
    assert_eq!(
        wait_for_same_records(&source, &target).await.first().map(|(first, _)| first.offset),
        Some(20)
    );

    let foreign = target.append(Record::new("x")).await.unwrap_err();
    assert!(matches!(foreign, log::Error::Refused(Refusal::Mirror)), "{foreign}");

    // The links are cut and the leader is killed while appends continue.
    world.is_cut.send_replace(true);
    append(&source, 50..100).await;
    let leader = world.source.log_leader(0).await.unwrap();
    world.source.kill(leader);
    append(&source, 100..150).await;
    world.is_cut.send_replace(false);
    assert_eq!(wait_for_same_records(&source, &target).await.len(), 130);
    running.abort();

    // A mirror can be stopped and restarted at any time, and two can run concurrently.
    for round in 0..5 {
        let several = [world.run(&what), world.run(&what)];
        append(&source, 150 + round * 20..170 + round * 20).await;
        several.iter().for_each(JoinHandle::abort);
    }
    // While the mirror is stopped, the source trims records that were not copied.
    append(&source, 250..300).await;
    let missing = target.view().await.unwrap().next + 5;
    source.trim(missing).await.unwrap();
    let running = world.run(&what);
    let found = wait_for_same_records(&source, &target).await;
    assert_eq!(
        found.first().map(|(first, _)| first.offset),
        Some(missing),
        "the gap must be visible in the target"
    );

    let status = zmesh_copies::mirror::status(world.target.client()).await.unwrap();
    assert_eq!(status.len(), 1);
    assert!(status[0].what == what && status[0].position.is_some(), "{status:?}");

    // Once the mirror is ended, others may write, and it does not resume.
    assert!(mirror::promote(world.target.client(), &what).await.unwrap().unwrap().is_new);
    target.append(Record::new("x")).await.unwrap();
    append(&source, 300..301).await;
    let error = running.await.unwrap();
    assert!(matches!(error, MirrorError::Ended(_) | MirrorError::InUse(_)), "{error}");
    let error = world.mirror(&what).run().await;
    assert!(matches!(error, MirrorError::InUse(_)), "{error}");
}

/// Even a few small records can exceed the size of one copy step if their headers are large.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_headers_are_copied() {
    let world = World::new().await;
    let topic = |cluster: &TestCluster| cluster.log().with_timeout(DEADLINE).topic("traced");
    let source = topic(&world.source);
    let target = topic(&world.target);
    let headers = Headers::from_pairs([("trace", "x".repeat(8_000))]).unwrap();
    for _ in 0..4 {
        let records = vec![Record::new("v").with_headers(headers.clone()); 500];
        source.append_batch(records).await.unwrap();
    }
    let running = world.run(&What::Topic("traced".to_owned()));
    let found = wait_for_same_records(&source, &target).await;
    assert!(found.len() == 2_000 && found.iter().all(|(_, found)| *found == headers));
    running.abort();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recreated_source_topic_does_not_erase_the_copy() {
    let world = World::new().await;
    let what = What::Topic("orders".to_owned());
    let topic = |cluster: &TestCluster| cluster.log().with_timeout(DEADLINE).topic("orders");
    let source = topic(&world.source);
    let target = topic(&world.target);
    append(&source, 0..10).await;
    let running = world.run(&what);
    wait_for_same_records(&source, &target).await;
    running.abort();
    source.delete().await.unwrap();
    append(&source, 0..5).await;
    let error = world.mirror(&what).run().await;
    assert!(matches!(error, MirrorError::OtherSource { .. }), "{error}");
    assert_eq!(all(&target).await.len(), 10, "the copy may be all that is left");
    let replacing = world.mirror(&what).replace();
    let running = tokio::spawn(async move { replacing.run().await });
    until("the new topic", async || (target.view().await.ok()?.next == 5).then_some(())).await;
    running.abort();
}

async fn keys(kv: &Kv) -> Vec<(String, String)> {
    let mut pages = kv.list(KeyRange::prefix("users/")).pages();
    let mut found = Vec::new();
    while let Some(page) = pages.next().await.unwrap() {
        let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
        found.extend(page.entries.iter().map(|entry| (text(&entry.key), text(&entry.value))));
    }
    found
}

async fn wait_for_same_keys(source: &Kv, target: &Kv) {
    until("the same keys", async || (keys(source).await == keys(target).await).then_some(())).await;
    for entry in source.list(KeyRange::prefix("users/1")).await.unwrap().entries {
        let expected = Some(zmesh::kv::Revision {
            cluster: source.client().cluster(),
            number: entry.revision,
        });
        let copy = async || mirror::get(target, entry.key.clone()).await.unwrap();
        until("the same revision", async || copy().await.filter(|it| it.1 == expected)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_match_the_source_across_failures() {
    let mut world = World::new().await;
    let what = What::Keys("users/".to_owned());
    let kv = |cluster: &TestCluster| cluster.kv().with_timeout(DEADLINE);
    let source = kv(&world.source);
    let target = kv(&world.target);
    let set = async |number: u32, value: &str| {
        source.set(format!("users/{number}"), value.to_owned()).await.unwrap();
    };
    futures_util::future::join_all((0..300).map(|number| set(number, "old"))).await;
    source.set("other", "stays there").await.unwrap();
    let running = world.run(&what);
    wait_for_same_keys(&source, &target).await;
    assert_eq!(target.get("other").await.unwrap(), None);

    let refused = target.set("users/1", "x").await.unwrap_err();
    assert!(matches!(refused, Error::Failed(Failure::Mirrored)), "{refused}");
    assert!(target.clear("users/1").await.is_err() && target.set("other", "mine").await.is_ok());

    world.is_cut.send_replace(true);
    futures_util::future::join_all((100..200).map(|number| set(number, "new"))).await;
    let leader = world.source.leader().await.unwrap();
    world.source.kill(leader);
    source.clear("users/7").await.unwrap();
    world.is_cut.send_replace(false);
    wait_for_same_keys(&source, &target).await;
    running.abort();

    // An outage longer than the history: keys cleared in the meantime are removed from the target
    // too.
    source.clear("users/8").await.unwrap();
    set(1, "old").await;
    set(1_000, "new").await;
    let revision = source.state().await.unwrap().revision;
    source.compact(revision).await.unwrap();
    let running = world.run(&what);
    wait_for_same_keys(&source, &target).await;

    let status = zmesh_copies::mirror::status(world.target.client()).await.unwrap();
    assert!(status[0].position.is_some(), "{status:?}");
    assert!(mirror::promote(world.target.client(), &what).await.unwrap().unwrap().is_new);
    assert_eq!(target.count(KeyRange::prefix("_mirror")).await.unwrap(), 0);
    target.set("users/1", "mine").await.unwrap();
    set(1, "theirs").await;
    let error = running.await.unwrap();
    assert!(matches!(error, MirrorError::Ended(_) | MirrorError::InUse(_)), "{error}");
    assert_eq!(target.get("users/1").await.unwrap().unwrap().value.as_ref(), b"mine");
}

/// The target may hold the only copy, and each of these mistakes is easy to make during a failback.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replace_deletes_nothing_without_a_source_that_has_the_data() {
    let world = World::new().await;
    let target = world.target.client();
    let kv = world.target.kv().with_timeout(DEADLINE);
    let topic = world.target.log().with_timeout(DEADLINE).topic("orders");
    append(&topic, 0..5).await;
    kv.set("users/1", "ada").await.unwrap();
    let isolated = Node::builder("isolated").start().unwrap();

    for what in [What::Topic("orders".to_owned()), What::Keys("users/".to_owned())] {
        let replace = async |source: &Node, within| {
            let mirror = Mirror::new(source, target, what.clone()).replace();
            tokio::time::timeout(within, mirror.run()).await
        };
        let error = replace(target, DEADLINE).await.unwrap();
        assert!(matches!(error, MirrorError::SameCluster(_)), "{what}: {error}");
        let error = replace(&world.source_node, DEADLINE).await.unwrap();
        assert!(matches!(error, MirrorError::SourceEmpty(_)), "{what}: {error}");
        let waits = replace(&isolated, std::time::Duration::from_millis(500)).await;
        assert!(waits.is_err(), "{what}: an unreachable source is waited for");
    }
    let empty = world.source.log().with_timeout(DEADLINE).topic("orders");
    empty.create(log::TopicOptions::default()).await.unwrap();
    let error = world.mirror(&What::Topic("orders".to_owned())).replace().run().await;
    assert!(matches!(error, MirrorError::SourceEmpty(_)), "{error}");
    assert_eq!(all(&topic).await.len(), 5);
    kv.set("users/2", "bob").await.unwrap();
    assert_eq!(keys(&kv).await.len(), 2);
    assert_eq!(zmesh_copies::mirror::status(target).await.unwrap(), []);
}

/// Swapping the two clusters would replace the primary with its stale copy.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reversed_and_overlapping_mirrors_are_refused() {
    let world = World::new().await;
    let topic = |cluster: &TestCluster| cluster.log().with_timeout(DEADLINE).topic("orders");
    let kv = |cluster: &TestCluster| cluster.kv().with_timeout(DEADLINE);
    append(&topic(&world.source), 0..5).await;
    kv(&world.source).set("users/1", "ada").await.unwrap();
    let both = [What::Topic("orders".to_owned()), What::Keys("users/".to_owned())];
    let running = both.each_ref().map(|what| world.run(what));
    wait_for_same_records(&topic(&world.source), &topic(&world.target)).await;
    wait_for_same_keys(&kv(&world.source), &kv(&world.target)).await;

    let refusal = async |mirror: Mirror| {
        tokio::time::timeout(DEADLINE, mirror.replace().run()).await.unwrap()
    };
    for what in both {
        let error = refusal(Mirror::new(world.target.client(), world.source.client(), what)).await;
        assert!(matches!(error, MirrorError::Reversed(_)), "{error}");
    }
    for prefix in ["", "users/1"] {
        let error = refusal(world.mirror(&What::Keys(prefix.to_owned()))).await;
        assert!(matches!(error, MirrorError::Overlaps(_)), "{prefix}: {error}");
    }
    kv(&world.source).set("users/2", "bob").await.unwrap();
    kv(&world.target).set("other", "writable").await.unwrap();
    running.iter().for_each(JoinHandle::abort);
}

/// The operator agreed to lose what the target had at startup, not the copy made since.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replace_applies_only_at_startup() {
    let world = World::new().await;
    let topic = |cluster: &TestCluster| cluster.log().with_timeout(DEADLINE).topic("orders");
    let source = topic(&world.source);
    let target = topic(&world.target);
    append(&source, 0..5).await;
    let mirror = world.mirror(&What::Topic("orders".to_owned())).replace();
    let running = tokio::spawn(async move { mirror.run().await });
    wait_for_same_records(&source, &target).await;

    world.is_cut.send_replace(true);
    source.delete().await.unwrap();
    append(&source, 0..1).await;
    world.is_cut.send_replace(false);
    let error = tokio::time::timeout(DEADLINE, running).await.unwrap().unwrap();
    assert!(matches!(error, MirrorError::OtherSource { .. }), "{error}");
    assert_eq!(all(&target).await.len(), 5);
}
