//! `Duration::MAX` means no limit in every call and option.

use zmesh::document::Documents;
use zmesh::kv::KeyRange;
use zmesh::log::groups::GroupOptions;
use zmesh::log::{Compaction, Lag, OnLag, TopicOptions};
use zmesh::publish::OnSlow;
use zmesh::{Heartbeat, replica};
use zmesh_client::internals::*;

use super::*;

const MAX: Duration = Duration::MAX;

/// Awaits each call, which must succeed.
macro_rules! succeed {
    ($($call:expr;)*) => {$(
        if let Err(error) = Box::pin(bounded($call)).await {
            panic!("{}: {error:?}", stringify!($call));
        }
    )*};
}

#[tokio::test]
async fn messaging_accepts_no_limit() {
    let heartbeat = Heartbeat {
        ping_interval: MAX,
        health_check_interval: MAX,
        ghost_timeout: MAX,
        handshake_timeout: MAX,
    };
    let unlimited = |builder: Builder| builder.request_timeout(MAX).heartbeat(heartbeat);
    let server = unlimited(Node::builder("server").bind("tcp://127.0.0.1:0")).start().unwrap();
    let client = unlimited(client_of("client", &server)).busy_poll(MAX).start().unwrap();
    let wait = |from: Peer, (): ()| async move {
        tokio::select! {
            biased;
            () = from.cancelled() => Err(HandlerError::refused("cancelled")),
            () = tokio::task::yield_now() => Ok(()),
        }
    };
    server.serve("wait", wait).unwrap();
    let any = Filter::any();
    let _news = server.subscribe("news").on_slow(OnSlow::Block(MAX)).timeout(MAX).await.unwrap();
    succeed! {
        client.wait_for_peers(&any, 1, MAX);
        client.request::<_, ()>("server", "wait", &());
        server.request::<_, ()>("server", "wait", &()).timeout(MAX);
        client.request_any::<_, ()>(&any, "wait", &()).timeout(MAX);
        client.request_all::<_, ()>(&any, "wait", &()).timeout(MAX);
        client.tick_wait("server", "tick", &()).timeout(MAX);
        client.subscribe("other").timeout(MAX);
        client.publish("other", &());
        zmesh_node::status::ask(&client, server.id(), MAX);
        zmesh_node::status::overview(&client, server.id(), MAX);
    }
    assert_eq!(bounded(client.finish(MAX)).await, 0);
    assert_eq!(bounded(client.drain(MAX)).await, 0);
}

#[tokio::test]
async fn store_and_log_accept_no_limit() {
    let options = replica::Options {
        in_sync_lag_max: MAX,
        hash_interval: MAX,
        scrub_interval: MAX,
        write_aside_from: MAX,
        repair_interval: MAX,
        ..replica::Options::default()
    };
    let cluster = TestCluster::builder(1).log_groups(1).options(options).start().await.unwrap();
    let node = cluster.client();
    let replica = cluster.replica(0);
    let local = Kv::local(cluster.node(0), replica).with_timeout(MAX);
    let store = cluster.kv().with_timeout(MAX);
    let topic = cluster.log().with_timeout(MAX).topic("t");
    let compaction = Some(Compaction { after: MAX, tombstones_for: MAX, ..Compaction::default() });
    let kept = TopicOptions { age: Some(MAX), compaction, ..TopicOptions::default() };
    let timeouts =
        GroupOptions { ack_timeout: MAX, session_timeout: MAX, ..GroupOptions::default() };
    let group = topic.group("g");
    let compacted = cluster.log().topic("compacted");
    let document = Documents::new(node).with_timeout(MAX).open("plan").await.unwrap();
    let mut watch = store.watch(KeyRange::key("a")).await.unwrap();
    let lag = OnLag::DropOldest(Lag { records: None, age: Some(MAX) });
    let mut tail = topic.tail(Start::First).on_lag(lag);
    succeed! {
        cluster.wait_healthy(MAX);
        replica.ready(MAX);
        store.set("a", "1");
        store.set("b", "1").ttl(MAX);
        store.expire("a", MAX);
        store.txn().then_expire("a", Some(MAX));
        store.get("a");
        local.set("c", "1");
        local.get("c");
        watch.next();
        store.grant(MAX);
        store.lock("lock", MAX);
        store.try_lock("try", MAX);
        store.elect("election", "me", MAX);
        async { store.lock_by("by", store.grant(MAX).await?.id, MAX).await };
        document.change(|plan: &mut Option<u8>| *plan = Some(1));
        compacted.create(kept);
        compacted.configure(kept);
        topic.append_batch(vec![Record::new("a"), Record::new("b")]);
        tail.next();
        group.create(Start::First, timeouts);
        async { group.consumer("ada").join().await?.next().await?.nack(MAX).await };
        group.fetch_as("bob", 1, MAX);
    }
    assert!(store.get("b").await.unwrap().is_some());
    assert_eq!(bounded(node.drain(MAX)).await, 0);
}
