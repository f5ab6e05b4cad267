//! Clients that read too slowly.

use zmesh::{Heartbeat, Node};
use zmesh_base::memory::Priority;
use zmesh_mesh::internals::*;
use zmesh_ports::tcp::NatsOptions;
use zmesh_testkit::waiting::{DEADLINE, until};

use super::{Client, Port};

/// Publishes `count` different messages of `bytes`, each of which `fast` receives.
async fn flood(publisher: &mut Client, fast: &mut Client, count: usize, bytes: usize) {
    for number in 0..count {
        let message = format!("PUB a {bytes}\r\n{number:08}{}\r\n", "x".repeat(bytes - 8));
        publisher.send(&message).await;
        assert!(fast.receive().await.starts_with(&format!("MSG a 1 {bytes}|{number:08}")));
    }
}

/// Reads until the error of a slow consumer, and returns the number of messages before it.
async fn until_evicted(mut slow: Client) -> usize {
    let mut count = 0;
    while slow.receive().await != "-ERR 'Slow Consumer'" {
        count += 1;
    }
    assert_eq!(slow.try_receive().await, None);
    count
}

#[tokio::test]
#[ignore = "full tier: sends 100 MiB"]
async fn a_client_that_stops_reading_is_disconnected_at_its_limit() {
    let port = Port::start();
    let slow = port.client("SUB a 1|").await;
    let mut fast = port.client("SUB a 1|").await;
    flood(&mut port.client("").await, &mut fast, 100, 1 << 20).await;
    assert!(until_evicted(slow).await < 36);
}

/// The hung node has a runtime of its own, which nobody drives once its client has subscribed.
#[tokio::test]
#[ignore = "full tier: sends 48 MiB"]
async fn a_hung_node_does_not_stall_the_subscribers_of_others() {
    let heartbeat = Heartbeat { ghost_timeout: 10 * DEADLINE, ..Heartbeat::balanced() };
    let port = Port::with(Node::builder("port").heartbeat(heartbeat), NatsOptions::default());
    let healthy = port.neighbor("healthy").await;
    let seed = port.node.address().unwrap().clone();
    let hung = tokio::task::spawn_blocking(|| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let subscribed = runtime.block_on(async {
            let port = Port::with(Node::builder("hung").connect(seed), NatsOptions::default());
            until("its link", async || port.node.peer("port")).await;
            (port.client("SUB a 1|").await, port)
        });
        (runtime, subscribed)
    });
    let (runtime, _subscribed) = hung.await.unwrap();
    let mut fast = healthy.client("SUB a 1|").await;
    let subscribers = || port.node.subscribers().iter().filter(|it| it.pattern == "a").count();
    until("both subscriptions", async || (subscribers() == 2).then_some(())).await;
    flood(&mut port.client("").await, &mut fast, 240, 100_000).await;
    assert!(port.node.peer("hung").is_some());
    runtime.shutdown_background();
}

#[tokio::test]
async fn the_slowest_client_is_disconnected_when_memory_runs_out() {
    let port = Port::with(Node::builder("port").memory_max(128 << 20), NatsOptions::default());
    let other = port.neighbor("other").await;
    let slow = port.client("SUB a 1|").await;
    let mut fast = port.client("SUB a 1|").await;
    let usage = || port.node.budget().usage(Priority::Subscription);
    let count = (usage().limit + (12 << 20)) / 60_000;
    // The port keeps its error for an evicted client only briefly, so stop when the memory is freed.
    let mut publisher = other.client("").await;
    let mut peak = 0;
    for _ in 0..count {
        flood(&mut publisher, &mut fast, 1, 60_000).await;
        peak = peak.max(usage().used);
        if peak > usage().limit / 2 && usage().used < peak / 2 {
            break;
        }
    }
    assert!(until_evicted(slow).await < count);
    until("its memory is free", async || (usage().used < 1 << 20).then_some(())).await;
}
