//! Tens of thousands of messages. Each is delivered once, rejected at the sender, or counted as
//! dropped, even when connections break.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use zmesh::route::Filter;
use zmesh::{Address, Counters, Heartbeat, Node, Peer};
use zmesh_testkit::plan::ms;

use crate::proxy::{Conditions, Proxy};
use crate::scenario::rounds;

/// The number of messages per round, and the maximum burst size.
const MESSAGES: u64 = 30_000;
const BURST: u64 = 3_000;
const PAYLOAD_BYTES: usize = 200;
const TIMEOUT: Duration = Duration::from_secs(60);
/// One in `SLOW_EVERY` messages has a handler that takes `SLOW`.
const SLOW_EVERY: u64 = 1_000;
const SLOW: Duration = Duration::from_millis(20);

/// Two nodes connected through a proxy.
struct Pair {
    sender: Node,
    receiver: Node,
    proxy: Proxy,
    handled: Arc<AtomicU64>,
    /// The number of duplicate deliveries.
    twice: Arc<AtomicU64>,
    accepted: u64,
    refused: u64,
}

impl Pair {
    async fn start() -> Self {
        // A peer behind a low-bandwidth link is slow, not dead.
        let heartbeat = Heartbeat { ping_interval: ms(500), ..Heartbeat::efficient() };
        let builder = Node::builder("receiver").heartbeat(heartbeat).gossip(false);
        let receiver = builder.bind("tcp://127.0.0.1:0").start().unwrap();
        let handled = Arc::new(AtomicU64::new(0));
        let twice = Arc::new(AtomicU64::new(0));
        let seen = Arc::new(Mutex::new(HashSet::new()));
        let count = Arc::clone(&handled);
        let again = Arc::clone(&twice);
        let handle = move |_: Peer, (number, _): (u64, String)| {
            count.fetch_add(1, Ordering::Relaxed);
            again.fetch_add(u64::from(!seen.lock().insert(number)), Ordering::Relaxed);
            async move {
                if number.is_multiple_of(SLOW_EVERY) {
                    tokio::time::sleep(SLOW).await;
                }
            }
        };
        receiver.on_tick("soak", handle).unwrap();
        let address: &Address = receiver.address().unwrap();
        let proxy = Proxy::to(address).await;
        let builder = Node::builder("sender").heartbeat(heartbeat).gossip(false);
        let sender = builder.queue(1_000, 1 << 20).connect(proxy.address.clone()).start().unwrap();
        sender.wait_for_peers(&Filter::any(), 1, TIMEOUT).await.unwrap();
        Self { sender, receiver, proxy, handled, twice, accepted: 0, refused: 0 }
    }

    /// Sends `messages` ticks in bursts, and counts how many are accepted and rejected.
    async fn send(&mut self, messages: u64, rng: &mut fastrand::Rng) {
        let mut sent = 0;
        let payload = "x".repeat(PAYLOAD_BYTES);
        while sent < messages {
            for _ in 0..rng.u64(1..BURST) {
                let number = self.accepted + self.refused;
                match self.sender.tick("receiver", "soak", &(number, &payload)) {
                    Ok(()) => self.accepted += 1,
                    Err(_) => self.refused += 1,
                }
                sent += 1;
            }
            tokio::time::sleep(ms(rng.u64(0..10))).await;
        }
    }

    /// The accepted messages that either node counted as dropped.
    fn counted(&self) -> u64 {
        let there: Counters = self.receiver.status().counters;
        let here: Counters = self.sender.status().counters;
        there.handlers_busy + there.expired + there.ticks_lost + here.dropped_not_connected
    }

    /// Waits until every accepted message is accounted for, and prints the totals.
    async fn settle(&self) {
        let mut waited = Duration::ZERO;
        while self.handled.load(Ordering::Relaxed) + self.counted() < self.accepted {
            let handled = self.handled.load(Ordering::Relaxed);
            let counted = self.counted();
            assert!(
                waited < TIMEOUT,
                "{} accepted, {handled} handled, {counted} counted",
                self.accepted
            );
            tokio::time::sleep(ms(20)).await;
            waited += ms(20);
        }
        let handled = self.handled.load(Ordering::Relaxed);
        let counted = self.counted();
        eprintln!(
            "{} accepted: {handled} handled, {counted} counted as dropped; {} refused",
            self.accepted, self.refused
        );
        assert_eq!(handled + counted, self.accepted);
        assert_eq!(self.twice.load(Ordering::Relaxed), 0, "messages were delivered twice");
    }
}

/// With fast and slow links and handlers, sent = delivered + counted drops + errors, exactly.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: a long scenario at full load"]
async fn every_message_is_delivered_or_refused_or_counted() {
    let mut rng = fastrand::Rng::with_seed(1);
    let mut pair = Pair::start().await;
    for round in 0..rounds(3) {
        let narrow = [None, Some(4_000_000), Some(1_000_000)][usize::try_from(round % 3).unwrap()];
        let conditions =
            Conditions { bytes_per_second: narrow, delay: ms(round % 4), ..Conditions::default() };
        pair.proxy.forward.send_replace(conditions);
        pair.send(MESSAGES, &mut rng).await;
        pair.settle().await;
    }
    assert!(pair.refused > 0, "no queue was ever full");
    assert!(pair.handled.load(Ordering::Relaxed) > 10_000);
}

/// When connections break, in-flight messages are lost, and the next ping reveals how many.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: a long scenario at full load"]
async fn messages_lost_with_a_connection_are_counted() {
    let mut rng = fastrand::Rng::with_seed(2);
    let mut pair = Pair::start().await;
    // Limit the bandwidth, so that messages are always in flight.
    let conditions = Conditions { bytes_per_second: Some(20_000_000), ..Conditions::default() };
    pair.proxy.forward.send_replace(conditions);
    for _ in 0..rounds(1) * 5 {
        pair.send(MESSAGES / 20, &mut rng).await;
        pair.proxy.reset();
        tokio::time::sleep(ms(rng.u64(0..100))).await;
        pair.sender.wait_for_peers(&Filter::any(), 1, TIMEOUT).await.unwrap();
    }
    pair.settle().await;
    assert!(pair.receiver.status().counters.ticks_lost > 0, "no message was in flight");
}
