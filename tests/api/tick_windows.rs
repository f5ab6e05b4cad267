//! `tick_wait` while its handler changes speed. The network is simulated.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::time::sleep;
use zmesh::route::Filter;
use zmesh::transport::memory::Network;
use zmesh::{Node, Peer};
use zmesh_testkit::waiting::DEADLINE;
use zmesh_transport::transport::Options;

const SECOND: Duration = Duration::from_secs(1);

/// A sender, and the node `hub`.
async fn pair() -> (Node, Node) {
    let network = Network::new(1);
    let builder = |name| Node::builder(name).transport(network.transport(Options::default()));
    let hub = builder("hub").bind("inproc://hub").start().unwrap();
    let sender = builder("sender").connect("inproc://hub").start().unwrap();
    sender.wait_for_peers(&Filter::any(), 1, DEADLINE).await.unwrap();
    (sender, hub)
}

/// Its window has widened by then, and narrows while ticks still get through.
#[tokio::test(start_paused = true)]
async fn tick_wait_follows_a_handler_that_becomes_slow() {
    let (sender, hub) = pair().await;
    let handle = async |_: Peer, number: u32| {
        if number >= 10_000 {
            sleep(SECOND / 10).await;
        }
    };
    hub.on_tick("n", handle).unwrap();
    for number in 0..15_000_u32 {
        sender.tick_wait("hub", "n", &number).timeout(SECOND).await.unwrap();
    }
}

/// A whole window of such handlers in one turn would look like a dead node.
#[tokio::test]
#[expect(clippy::disallowed_methods, reason = "the handler blocks on purpose")]
async fn node_stays_responsive_when_a_tick_handler_begins_to_block() {
    let (sender, hub) = pair().await;
    let (started, mut slow) = tokio::sync::watch::channel(0);
    let handle = move |_: Peer, number: u32| {
        if number >= 10_000 {
            started.send_modify(|count| *count += 1);
            std::thread::sleep(Duration::from_millis(10));
        }
        async {}
    };
    hub.on_tick("n", handle).unwrap();
    tokio::spawn(async move {
        for number in 0..20_000_u32 {
            sender.tick_wait("hub", "n", &number).timeout(DEADLINE).await.unwrap();
        }
    });
    // This task runs between two turns.
    let in_one_turn = *slow.wait_for(|count| *count > 0).await.unwrap();
    assert!(in_one_turn < 40, "{in_one_turn}");
}

/// The ticks arrive in one batch, whose handlers are looked up once.
#[tokio::test(start_paused = true)]
async fn handler_that_removes_itself_gets_no_further_tick_of_its_batch() {
    let (sender, hub) = pair().await;
    let id = Arc::new(OnceLock::new());
    let own_id = Arc::clone(&id);
    let (seen, numbers) = std::sync::mpsc::channel();
    let handle = move |peer: Peer, number: u32| {
        peer.node::<Node>().remove_handler(*own_id.get().unwrap());
        seen.send(number).unwrap();
        async {}
    };
    id.set(hub.on_tick("n", handle).unwrap()).unwrap();
    for number in 0..10_u32 {
        sender.tick("hub", "n", &number).unwrap();
    }
    sleep(SECOND).await;
    assert_eq!(Vec::from_iter(numbers.try_iter()), [0]);
}
