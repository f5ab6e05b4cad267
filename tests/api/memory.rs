//! The memory of a node: readers share large values, and what does not fit is refused.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use tempfile::TempDir;
use zmesh::host::Host;
use zmesh::kv::{KeyRange, Kv};
use zmesh::publish::{Loss, OnSlow};
use zmesh::replica::ReplicaSettings;
use zmesh::route::Filter;
use zmesh::testing::TestCluster;
use zmesh::{ErrorCode, Node};
use zmesh_base::memory::Priority;
use zmesh_mesh::internals::*;
use zmesh_testkit::waiting::{DEADLINE, until};

const MIB: usize = 1 << 20;
/// Its budget holds 11 replies of [`VALUE_BYTES`].
const MEMORY: usize = 64 * MIB;
const VALUE_BYTES: usize = MIB;
const READERS: usize = 200;

/// The only member of a cluster, and a node without a replica. Both have a memory limit.
struct Pair {
    member: Node,
    outsider: Node,
    host: Host,
    _dir: TempDir,
}

impl Pair {
    async fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let member = Node::builder("member").bind("tcp://127.0.0.1:0").memory_max(MEMORY);
        let member = member.start().unwrap();
        let settings = ReplicaSettings::new(dir.path(), vec![member.id().clone()]);
        let host = Host::start(&member, &settings, 0).unwrap();
        let outsider = Node::builder("outsider").connect(member.address().unwrap());
        let outsider = outsider.memory_max(MEMORY).start().unwrap();
        outsider.wait_for_peers(&Filter::any(), 1, DEADLINE).await.unwrap();
        host.store().ready(DEADLINE).await.unwrap();
        Self { member, outsider, host, _dir: dir }
    }

    fn stores(&self) -> [(&Node, Kv); 2] {
        let local = Kv::local(&self.member, self.host.store());
        [(&self.member, local), (&self.outsider, Kv::new(&self.outsider))]
            .map(|(node, kv)| (node, kv.with_timeout(DEADLINE)))
    }
}

fn value(byte: u8) -> Bytes {
    vec![byte; VALUE_BYTES].into()
}

fn reserved(node: &Node, priority: Priority) -> usize {
    node.budget().usage(priority).used
}

#[track_caller]
fn assert_one_copy(values: &[Bytes], byte: u8) {
    let copies: BTreeSet<_> = values.iter().map(|value| value.as_ptr()).collect();
    assert_eq!(copies.len(), 1);
    assert!(values[0] == value(byte));
}

#[tokio::test]
async fn concurrent_readers_share_one_copy_with_and_without_a_replica() {
    let pair = Pair::start().await;
    for (node, kv) in pair.stores() {
        kv.set("large", value(1)).await.unwrap();
        let read = async |_| kv.get("large").await.unwrap().unwrap().value;
        let values = join_all((0..READERS).map(read)).await;
        assert_one_copy(&values, 1);
        assert_eq!(reserved(node, Priority::Reply) / VALUE_BYTES, 1);
        drop(values);
        until("the release", async || (reserved(node, Priority::Reply) == 0).then_some(())).await;
    }
    assert_eq!(pair.member.status().counters.replies_dropped_full, 0);
}

/// Together the replies exceed the send queue, which would drop most of them.
#[tokio::test]
async fn watchers_and_stale_readers_share_one_copy() {
    let pair = Pair::start().await;
    for (byte, (_, kv)) in (1..).zip(pair.stores()) {
        let watch = async |_| kv.watch(KeyRange::all()).await.unwrap();
        let mut watches = join_all((0..30).map(watch)).await;
        let next = join_all(watches.iter_mut().map(|watch| watch.next()));
        let (events, written) = tokio::join!(next, async { kv.set("large", value(byte)).await });
        written.unwrap();
        let values = events.into_iter().map(|event| event.unwrap().entry.unwrap().value);
        assert_one_copy(&Vec::from_iter(values), byte);
    }
    let [_, (_, kv)] = pair.stores();
    let read = async |_| kv.get_stale(pair.member.id(), "large").await.unwrap();
    let found = join_all((0..30).map(read)).await;
    assert_one_copy(&Vec::from_iter(found.into_iter().map(|it| it.entry.unwrap().value)), 2);
    assert_eq!(pair.member.status().counters.replies_dropped_full, 0);
}

#[tokio::test]
async fn large_read_is_refused_while_the_budget_is_exhausted_and_small_reads_continue() {
    let pair = Pair::start().await;
    for (node, kv) in pair.stores() {
        kv.set("large", value(1)).await.unwrap();
        kv.set("small", "value").await.unwrap();
        let budget = node.budget();
        let reply = Priority::Reply;
        let others = budget.reserve(budget.largest(reply), reply).await.unwrap();
        let hasty = kv.clone().with_timeout(Duration::from_millis(300));
        let refusal = until("a refusal", async || {
            Some(hasty.get("large").await.unwrap_err()).filter(|it| it.code() == ErrorCode::Busy)
        });
        assert!(refusal.await.to_string().contains("memory budget for replies"));
        assert_eq!(kv.get("small").await.unwrap().unwrap().value, "value");
        drop(others);
        assert!(kv.get("large").await.unwrap().unwrap().value == value(1));
    }
}

/// Other readers keep a request in flight, whose answer may predate the write.
#[tokio::test]
async fn combined_read_sees_every_write_that_preceded_it() {
    let cluster = TestCluster::builder(3).log_groups(0).start().await.unwrap();
    let kv = cluster.kv().with_timeout(DEADLINE);
    let small = |byte| Bytes::from(vec![byte; 100_000]);
    kv.set("large", small(0)).await.unwrap();
    let read = async || kv.get("large").await.unwrap().unwrap().value;
    let others = join_all((0..4).map(async |_| while read().await[0] < 20 {}));
    let writer = async {
        for byte in 1..=20 {
            kv.set("large", small(byte)).await.unwrap();
            assert_eq!(read().await[0], byte);
        }
    };
    tokio::join!(others, writer);
}

/// The subscription's own limit of 64 MiB would keep all the messages.
#[tokio::test]
async fn backlog_of_a_subscription_is_limited_by_the_budget_and_its_loss_is_reported() {
    let node = Node::builder("alone").memory_max(MEMORY).start().unwrap();
    let mut subscription = node.subscribe("large").echo().await.unwrap();
    for byte in 0..20 {
        node.publish_raw("large", value(byte)).await.unwrap();
    }
    assert!(reserved(&node, Priority::Subscription) > VALUE_BYTES);
    let Err(Loss::Missed { count, .. }) = subscription.next().await else { panic!("no loss") };
    for byte in u8::try_from(count).unwrap()..20 {
        assert!(subscription.next().await.unwrap().unwrap().payload == value(byte));
    }
    assert_eq!(reserved(&node, Priority::Subscription), 0);
}

#[tokio::test]
async fn blocking_subscription_makes_its_publisher_wait_within_the_budget() {
    let node = Node::builder("alone").memory_max(MEMORY).start().unwrap();
    let subscribe = node.subscribe("large").echo().on_slow(OnSlow::Block(Duration::from_millis(1)));
    let _unread = subscribe.await.unwrap();
    for byte in 0..20 {
        let _maybe_dropped = node.publish_raw("large", value(byte)).await;
    }
    assert!((1..3 * VALUE_BYTES).contains(&reserved(&node, Priority::Subscription)));
}
