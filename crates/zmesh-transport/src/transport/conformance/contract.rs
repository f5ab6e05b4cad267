//! Tests of the guarantees that every transport gives.

use std::time::Instant;

use super::*;

/// The link layer starts its handshake on `Ready`, so no message may arrive earlier.
pub(super) async fn ready_comes_before_the_first_message(fixture: &impl Fixture) {
    let (mut listener, mut dialer, _, id) = pair(fixture, Options::default()).await;
    dialer.send(UP, &Bytes::from_static(b"question")).unwrap();
    let (route, message) = next_message(&mut listener).await;
    assert_eq!((route, &message[..]), (Route::Downstream(id), &b"question"[..]));
    listener.send(route, &Bytes::from_static(b"answer")).unwrap();
    let answer = Bytes::from_static(b"answer");
    assert_eq!(
        next(&mut dialer).await,
        Event::Message { route: UP, sender: None, message: answer }
    );
    assert_eq!((dialer.counters().sent, dialer.counters().received), (1, 1));
    assert_eq!((listener.counters().sent, listener.counters().received), (1, 1));
}

/// Sends more messages than fit in a queue, in both directions.
pub(super) async fn messages_stay_in_order(fixture: &impl Fixture) {
    let (mut listener, mut dialer, _, id) = pair(fixture, Options::default()).await;
    let messages: Vec<Bytes> =
        (0..3_000_u32).map(|number| Bytes::copy_from_slice(&number.to_le_bytes())).collect();
    let received = transfer(&mut dialer, UP, &mut listener, &messages).await;
    assert!(received == messages, "up");
    let received = transfer(&mut listener, Route::Downstream(id), &mut dialer, &messages).await;
    assert!(received == messages, "down");
}

/// Covers sizes on both sides of the zero-copy threshold.
pub(super) async fn messages_are_whole_at_every_size(fixture: &impl Fixture) {
    let (mut listener, mut dialer, _, id) = pair(fixture, Options::default()).await;
    let messages: Vec<Bytes> = [0, 1, 4_095, 4_096, 1 << 20]
        .map(|bytes| (0..bytes).map(|i| (i % 251) as u8).collect::<Vec<u8>>().into())
        .into();
    let received = transfer(&mut dialer, UP, &mut listener, &messages).await;
    assert!(received == messages, "up");
    let received = transfer(&mut listener, Route::Downstream(id), &mut dialer, &messages).await;
    assert!(received == messages, "down");
}

/// The sender gets an error from its own limit; the receiver's limit applies regardless of the
/// sender's.
pub(super) async fn oversized_messages_never_arrive(fixture: &impl Fixture) {
    let small = Options { message_bytes_max: 1_000, ..Options::default() };
    let mut listener = fixture.transport(small);
    let mut dialer = fixture.transport(Options { message_bytes_max: 9_000, ..small });
    let address = listener.bind(&fixture.address()).unwrap();
    dialer.dial(LINK, &address, routing_id()).unwrap();
    until(&mut dialer, Event::Ready { link: LINK }).await;

    let bytes = 9_001;
    let max = 9_000;
    assert_eq!(
        dialer.send(UP, &Bytes::from(vec![0; bytes])),
        Err(SendError::TooLarge { bytes, max })
    );
    dialer.send(UP, &Bytes::from(vec![0; 1_001])).unwrap();
    // The oversized message may close the connection, but must never be delivered. So the first
    // message to arrive must be one that was sent after it.
    let limit = Bytes::from(vec![1; 1_000]);
    let _ = dialer.send(UP, &limit);
    let message = loop {
        let event = poll_fn(|cx| {
            if let Poll::Ready(event) = listener.poll_event(cx) {
                return Poll::Ready(event);
            }
            dialer.poll_event(cx)
        });
        match tokio::time::timeout(DEADLINE, event).await.unwrap() {
            Event::Message { message, .. } => break message,
            Event::Ready { .. } => dialer.send(UP, &limit).unwrap(),
            Event::Closed { .. } | Event::NotReady { .. } | Event::Writable { .. } => {}
        }
    };
    assert_eq!(message, limit);
}

/// Nothing is queued for a peer that is not connected yet.
pub(super) async fn unknown_routes_are_not_connected(fixture: &impl Fixture) {
    let message = Bytes::from_static(b"a");
    let (mut listener, mut dialer, address, id) = pair(fixture, Options::default()).await;
    let unknown = Route::Downstream(routing_id());
    assert_eq!(listener.send(unknown, &message), Err(SendError::NotConnected));
    assert_eq!(dialer.send(Route::Upstream(LinkId(9)), &message), Err(SendError::NotConnected));
    assert_eq!(dialer.send(Route::Downstream(id), &message), Err(SendError::NotConnected));

    listener.unbind();
    assert_eq!(listener.send(Route::Downstream(id), &message), Err(SendError::NotConnected));
    until(&mut dialer, Event::NotReady { link: LINK }).await;
    assert_eq!(dialer.send(UP, &message), Err(SendError::NotConnected));
    dialer.dial(LinkId(2), &address, routing_id()).unwrap();
    assert_eq!(dialer.send(Route::Upstream(LinkId(2)), &message), Err(SendError::NotConnected));
}

/// A slow reader costs bounded memory, and the sender is notified when it can resume.
pub(super) async fn full_route_becomes_writable_and_loses_nothing(fixture: &impl Fixture) {
    retry_until_conclusive(async || {
        full_route_becomes_writable_and_loses_nothing_once(fixture).await.is_some()
    })
    .await;
}

async fn full_route_becomes_writable_and_loses_nothing_once(fixture: &impl Fixture) -> Option<()> {
    let options = Options { queue_messages_max: 8, ..Options::default() };
    let message = |number: usize| {
        let mut bytes = vec![0; 64 * 1024];
        bytes[..8].copy_from_slice(&(number as u64).to_le_bytes());
        Bytes::from(bytes)
    };
    let (mut listener, mut dialer, _, id) = pair(fixture, options).await;
    dialer.send(UP, &message(0)).unwrap();
    assert_eq!(next_message(&mut listener).await.1, message(0));

    let taken = fill(&mut dialer, UP, message).await?;
    for number in 0..taken {
        assert_eq!(next_message(&mut listener).await.1, message(number), "up");
    }
    until(&mut dialer, Event::Writable { route: UP }).await;

    let down = Route::Downstream(id);
    let taken = fill(&mut listener, down, message).await?;
    for number in 0..taken {
        assert_eq!(next_message(&mut dialer).await.1, message(number), "down");
    }
    until(&mut listener, Event::Writable { route: down }).await;
    Some(())
}

/// What was queued for the old listener must not reach the new one.
pub(super) async fn lost_listener_is_reported_and_reconnected(fixture: &impl Fixture) {
    retry_until_conclusive(async || lost_listener_is_reported_and_reconnected_once(fixture).await)
        .await;
}

async fn lost_listener_is_reported_and_reconnected_once(fixture: &impl Fixture) -> bool {
    let (listener, mut dialer, address, _) = pair(fixture, Options::default()).await;
    for _ in 0..50 {
        dialer.send(UP, &Bytes::from_static(b"old")).unwrap();
    }
    drop(listener);
    while let Ok(()) = dialer.send(UP, &Bytes::from_static(b"old")) {
        let event = poll_fn(|cx| Poll::Ready(dialer.poll_event(cx))).await;
        if event == Poll::Ready(Event::NotReady { link: LINK }) {
            break;
        }
        assert!(event.is_pending(), "{event:?}");
        tokio::task::yield_now().await;
    }
    let mut listener = fixture.transport(Options::default());
    if !bind_again(&mut listener, &address).await || !is_ready_again(&mut dialer).await {
        return false;
    }
    dialer.send(UP, &Bytes::from_static(b"new")).unwrap();
    assert_eq!(&next_message(&mut listener).await.1[..], b"new");
    true
}

/// A listener that has not noticed a lost connection ignores a new one with the same routing id.
pub(super) async fn connections_of_a_link_have_different_routing_ids(fixture: &impl Fixture) {
    retry_until_conclusive(async || {
        connections_of_a_link_have_different_routing_ids_once(fixture).await
    })
    .await;
}

async fn connections_of_a_link_have_different_routing_ids_once(fixture: &impl Fixture) -> bool {
    let (mut listener, mut dialer, address, id) = pair(fixture, Options::default()).await;
    dialer.send(UP, &Bytes::new()).unwrap();
    assert_eq!(next_message(&mut listener).await.0, Route::Downstream(id));
    listener.unbind();
    until(&mut dialer, Event::NotReady { link: LINK }).await;
    if !bind_again(&mut listener, &address).await || !is_ready_again(&mut dialer).await {
        return false;
    }
    dialer.send(UP, &Bytes::new()).unwrap();
    let (route, _) = next_message(&mut listener).await;
    assert_ne!(route, Route::Downstream(id));
    assert!((1..100).any(|number| route == Route::Downstream(id.for_connection(number))));
    true
}

/// Nodes start in any order.
pub(super) async fn dialing_before_binding_becomes_ready(fixture: &impl Fixture) {
    retry_until_conclusive(async || dialing_before_binding_becomes_ready_once(fixture).await).await;
}

async fn dialing_before_binding_becomes_ready_once(fixture: &impl Fixture) -> bool {
    let mut listener = fixture.transport(Options::default());
    // libzmq closes a listener in the background, so it cannot be the one to find a free address.
    let mut address = fixture.address();
    if matches!(address, Address::Tcp { .. }) {
        // This adds the listener's key, if it has one.
        address = listener.bind(&address).unwrap();
        listener.unbind();
    }
    if let Address::Tcp { port, .. } = &mut address {
        *port = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
    }
    let mut dialer = fixture.transport(Options::default());
    dialer.dial(LINK, &address, routing_id()).unwrap();
    assert_eq!(poll_fn(|cx| Poll::Ready(dialer.poll_event(cx))).await, Poll::Pending);
    bind_again(&mut listener, &address).await && is_ready_again(&mut dialer).await
}

/// The link layer drops its state when it hangs up, so it could not interpret later events.
pub(super) async fn hang_up_silences_a_link(fixture: &impl Fixture) {
    let (mut listener, mut dialer, address, id) = pair(fixture, Options::default()).await;
    dialer.send(UP, &Bytes::new()).unwrap();
    next_message(&mut listener).await;
    for _ in 0..100 {
        listener.send(Route::Downstream(id), &Bytes::from_static(b"for the old link")).unwrap();
    }
    assert_eq!(next_message(&mut dialer).await.0, UP);
    dialer.hang_up(LINK);
    dialer.hang_up(LinkId(77));
    assert_eq!(dialer.send(UP, &Bytes::new()), Err(SendError::NotConnected));

    let link = LinkId(2);
    let second = routing_id();
    dialer.dial(link, &address, second).unwrap();
    assert_eq!(next(&mut dialer).await, Event::Ready { link });
    dialer.send(Route::Upstream(link), &Bytes::from_static(b"hello")).unwrap();
    let (route, _) = next_message(&mut listener).await;
    assert_eq!(route, Route::Downstream(second));
    listener.send(route, &Bytes::from_static(b"welcome")).unwrap();
    let message = Bytes::from_static(b"welcome");
    assert_eq!(
        next(&mut dialer).await,
        Event::Message { route: Route::Upstream(link), sender: None, message }
    );
}

/// A node must be able to stop regardless of what its peers do.
pub(super) async fn drop_with_unsent_messages_returns_immediately(fixture: &impl Fixture) {
    let options = Options { queue_messages_max: 8, ..Options::default() };
    let (listener, mut dialer, _, _) = pair(fixture, options).await;
    fill(&mut dialer, UP, |_| Bytes::from(vec![0; 64 * 1024])).await;
    dialer.dial(LinkId(2), &parse("tcp://127.0.0.1:1"), routing_id()).unwrap();
    #[expect(clippy::disallowed_methods, reason = "measures real elapsed time")]
    let start = Instant::now();
    drop(dialer);
    drop(listener);
    assert!(start.elapsed() < UNPOLLED_TIMEOUT, "{:?}", start.elapsed());
}

/// Each reply is routed to the dialer that sent the request.
pub(super) async fn two_dialers_are_kept_apart(fixture: &impl Fixture) {
    let (mut listener, mut first, address, first_id) = pair(fixture, Options::default()).await;
    let mut second = fixture.transport(Options::default());
    let second_id = routing_id();
    second.dial(LINK, &address, second_id).unwrap();
    until(&mut second, Event::Ready { link: LINK }).await;
    for (dialer, name) in [(&mut first, "first"), (&mut second, "second")] {
        dialer.send(UP, &Bytes::from_static(name.as_bytes())).unwrap();
    }
    for _ in 0..2 {
        let (route, name) = next_message(&mut listener).await;
        let expected = if &name[..] == b"first" { first_id } else { second_id };
        assert_eq!(route, Route::Downstream(expected));
        listener.send(route, &name).unwrap();
    }
    assert_eq!(&next_message(&mut first).await.1[..], b"first");
    assert_eq!(&next_message(&mut second).await.1[..], b"second");
    assert_eq!((first.counters().received, second.counters().received), (1, 1));
}

/// A transport has one address, so that there is exactly one to advertise.
pub(super) async fn second_bind_is_refused(fixture: &impl Fixture) {
    let mut listener = fixture.transport(Options::default());
    let address = listener.bind(&fixture.address()).unwrap();
    let error = listener.bind(&fixture.address()).unwrap_err();
    assert!(matches!(error, BindError::AlreadyBound(bound) if bound == address));
}

/// The error must explain why binding failed.
pub(super) async fn taken_addresses_are_refused(fixture: &impl Fixture) {
    let mut first = fixture.transport(Options::default());
    let address = first.bind(&fixture.address()).unwrap();
    let mut second = fixture.transport(Options::default());
    let error = second.bind(&address).unwrap_err().to_string();
    assert!(error.to_lowercase().contains("in use"), "{error}");
    second.bind(&fixture.address()).unwrap();
}

/// A flood on one socket must not delay the messages of another.
pub(super) async fn busy_listener_does_not_starve_a_link(fixture: &impl Fixture) {
    let (mut node, mut flooder, _, _) = pair(fixture, Options::default()).await;
    let mut other = fixture.transport(Options::default());
    let address = other.bind(&fixture.address()).unwrap();
    node.dial(LINK, &address, routing_id()).unwrap();
    until(&mut node, Event::Ready { link: LINK }).await;
    node.send(UP, &Bytes::new()).unwrap();
    let (route, _) = next_message(&mut other).await;

    // Keep the listener permanently backlogged.
    let flood = Bytes::from_static(b"flood");
    while flooder.send(UP, &flood).is_ok() {}
    assert!(matches!(next_message(&mut node).await.0, Route::Downstream(_)));
    other.send(route, &Bytes::from_static(b"other")).unwrap();
    let mut flooded = 0;
    loop {
        while flooder.send(UP, &flood).is_ok() {}
        // Writability is checked only by polling.
        let _ = poll_fn(|cx| Poll::Ready(flooder.poll_event(cx))).await;
        match next_message(&mut node).await {
            (Route::Upstream(_), message) => {
                assert_eq!(&message[..], b"other");
                break;
            }
            (Route::Downstream(_), _) => flooded += 1,
        }
        assert!(flooded < 10_000, "the link is starved");
        if flooded % 64 == 0 {
            // Yield like a driver: the runtime polls descriptors only when it gets to run.
            tokio::task::yield_now().await;
        }
    }
}
