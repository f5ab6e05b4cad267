//! Ticks that arrive faster than they are handled.

use super::*;

/// Registers a handler that waits for the gate and then reports the tick it received.
fn collect(on: zmesh::On<'_>, gate: &Arc<Semaphore>) -> mpsc::UnboundedReceiver<(String, u64)> {
    let (took, taken) = mpsc::unbounded_channel();
    let gate = Arc::clone(gate);
    on.tick(move |from: Peer, number: u64| {
        let took = took.clone();
        let gate = Arc::clone(&gate);
        async move {
            gate.acquire().await.unwrap().forget();
            took.send((from.subject().to_owned(), number)).unwrap();
        }
    })
    .unwrap();
    taken
}

async fn numbers(taken: &mut mpsc::UnboundedReceiver<(String, u64)>, count: usize) -> Vec<u64> {
    let mut numbers = Vec::new();
    for _ in 0..count {
        numbers.push(bounded(taken.recv()).await.unwrap().1);
    }
    numbers
}

/// Waits for a round trip, after which earlier ticks on the same link have arrived.
async fn arrived(client: &Node, server: &Node) {
    if server.serve("echo", echo).is_ok() {
        assert_eq!(bounded(client.request("server", "echo", &1_u64)).await, Ok(1_u64));
    }
}

/// The handler's backlog holds four ticks, yet all 500 arrive.
#[tokio::test]
async fn tick_wait_applies_backpressure_instead_of_dropping() {
    let (client, server) = pair().await;
    let gate = Arc::new(Semaphore::new(0));
    let mut taken = collect(server.on("n").backlog(4), &gate);
    let mut sent = 0;
    let short = Duration::from_millis(100);
    let full = loop {
        match bounded(client.tick_wait("server", "n", &sent).timeout(short)).await {
            Ok(()) => sent += 1,
            Err(error) => break error,
        }
    };
    assert_eq!(full, TickError::Full { peer: server.id().clone() });
    assert!(sent < 100, "{sent} ticks are queued for a blocked handler");
    // Another subject has a separate budget.
    let mut others = collect(server.on("other"), &gate);
    bounded(client.tick_wait("server", "other", &0_u64)).await.unwrap();
    gate.add_permits(1_000);
    for number in sent..500 {
        bounded(client.tick_wait("server", "n", &number)).await.unwrap();
    }
    assert_eq!(numbers(&mut taken, 500).await, (0..500).collect::<Vec<_>>());
    assert_eq!(numbers(&mut others, 1).await, [0]);
    assert_eq!(server.status().counters.handlers_busy, 0);
    let missing = bounded(client.tick_wait("nobody", "n", &0)).await;
    assert_eq!(missing, Err(TickError::NoPeer { peer: "nobody".to_owned() }));
    let system = bounded(client.tick_wait("server", "_kv.raft", &0)).await;
    assert!(matches!(system, Err(TickError::Invalid(_))), "{system:?}");
    let mut own = collect(client.on("n"), &gate);
    bounded(client.tick_wait("client", "n", &7_u64)).await.unwrap();
    assert_eq!(numbers(&mut own, 1).await, [7]);
}

/// Neither side has to poll: both get an event.
#[tokio::test]
async fn both_ends_are_notified_of_dropped_ticks() {
    let (client, server) = pair().await;
    let gate = Arc::new(Semaphore::new(0));
    let mut taken = collect(server.on("n").backlog(2), &gate);
    let mut here = server.events();
    let mut there = client.events();
    for number in 0..10_u64 {
        client.tick("server", "n", &number).unwrap();
    }
    let mut dropped = 0;
    while dropped < 7 {
        let event = next(&mut here, |event| matches!(event, Event::TicksDropped { .. })).await;
        let Event::TicksDropped { peer, subject, ticks } = event else { unreachable!() };
        assert_eq!((peer.as_str(), subject.as_str()), ("client", "n"));
        dropped += ticks;
    }
    let mut reported = 0;
    while reported < 7 {
        let event = next(&mut there, |event| matches!(event, Event::PeerDroppedTicks { .. })).await;
        let Event::PeerDroppedTicks { peer, subject, ticks } = event else { unreachable!() };
        assert_eq!((peer.as_str(), subject.as_str()), ("server", "n"));
        reported += ticks;
    }
    assert_eq!((dropped, reported, server.status().counters.handlers_busy), (7, 7, 7));
    gate.add_permits(3);
    assert_eq!(numbers(&mut taken, 3).await, [0, 1, 2], "the oldest are kept");
}

/// A slow handler can keep the newest ticks instead of the oldest.
#[tokio::test]
async fn handler_chooses_which_ticks_are_kept() {
    let (client, server) = pair().await;
    let gate = Arc::new(Semaphore::new(0));
    let mut newest = collect(server.on("newest").backlog(2).keep(Keep::Newest), &gate);
    let mut latest = collect(server.on("price.*").keep(Keep::LatestOfSubject), &gate);
    for number in 0..10_u64 {
        client.tick("server", "newest", &number).unwrap();
        for subject in ["price.tea", "price.milk"] {
            client.tick("server", subject, &number).unwrap();
        }
    }
    arrived(&client, &server).await;
    gate.add_permits(6);
    assert_eq!(numbers(&mut newest, 3).await, [0, 8, 9], "the first was already running");
    let prices =
        [bounded(latest.recv()).await, bounded(latest.recv()).await, bounded(latest.recv()).await];
    let price = |subject: &str, number| Some((subject.to_owned(), number));
    assert_eq!(prices, [price("price.tea", 0), price("price.milk", 9), price("price.tea", 9)]);
}
