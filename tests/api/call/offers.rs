//! Offers: servers that ports and bindings add and remove.

use std::future::{pending, ready};

use zmesh::call::{Answer, Format, Offer, OfferOptions};
use zmesh::{Call, ErrorCode, HandlerError, Headers, Next, Node, RegisterError};

use super::{NAME, World, serve_name, shares};

/// Offers a pattern, and replies with `name` as JSON.
fn offer_name(node: &Node, pattern: &str, options: OfferOptions, name: &str) -> Offer {
    let answer = Answer::new(Format::Raw, format!("{name:?}"));
    node.offer(pattern, options, move |_| ready(Ok(answer.clone()))).unwrap()
}

#[tokio::test(start_paused = true)]
async fn each_offer_is_a_server_until_it_is_dropped() {
    let world = World::new();
    let port = world.peer("port").await;
    let other = world.peer("other").await;
    let [a, _b] = ["a", "b"].map(|name| offer_name(&port, "who.name", OfferOptions::new(), name));
    serve_name(&other, "who.name").await;
    assert_eq!(shares(&world.hub).await, "a:4 b:4 other:4");
    // The caller does not know this yet.
    drop(a);
    assert_eq!(shares(&world.hub).await, "b:6 other:6");
}

#[tokio::test(start_paused = true)]
async fn payloads_and_headers_pass_middleware_and_hubs_unchanged() {
    let world = World::new();
    let caller = world.peer("caller").await;
    let server = world.gateway("server").await;
    let echo = |call: Call| {
        let headers = call.peer.headers().clone();
        ready(Ok(Answer::new(call.format, call.payload).with_headers(headers)))
    };
    let _offer = server.offer("echo.>", OfferOptions::new(), echo).unwrap();
    let headers = Headers::from_pairs([("tenant", "a")]).unwrap();
    for is_wrapped in [false, true] {
        if is_wrapped {
            server.wrap(|call: Call, next: Next| async move {
                assert_eq!((call.peer.subject(), call.peer.id().as_str()), ("echo.it", "caller"));
                let (format, payload) = next.run(call).await?;
                Ok((format, [&payload[..], b"!"].concat().into()))
            });
        }
        let call = caller.call_raw("echo.it", Format::Raw, "hi").headers(headers.clone());
        let reply = call.await.unwrap();
        assert_eq!(reply.payload, if is_wrapped { "hi!" } else { "hi" });
        assert_eq!(
            (&reply.peer, reply.format, &reply.headers),
            (server.id(), Format::Raw, &headers)
        );
    }
}

#[tokio::test(start_paused = true)]
async fn fallback_gets_only_calls_that_nobody_else_serves() {
    let world = World::new();
    let server = world.gateway("server").await;
    let _monitor = offer_name(&world.hub, "who.name", OfferOptions::new().fallback(), "monitor");
    let worker = offer_name(&server, ">", OfferOptions::new(), "worker");
    assert_eq!(shares(&world.hub).await, "worker:12");
    drop(worker);
    assert_eq!(shares(&world.hub).await, "monitor:12");

    let one_at_a_time = OfferOptions::new().concurrent(1).backlog(0);
    let _busy = server.offer(">", one_at_a_time, |_| pending()).unwrap();
    server.announced().await;
    let _in_flight = NAME.call(&world.hub, &()).into_future();
    assert_eq!(NAME.call(&world.hub, &()).await.unwrap_err().code(), ErrorCode::Busy);
}

#[tokio::test(start_paused = true)]
async fn caller_can_exclude_a_tag() {
    let world = World::new();
    let port = world.peer("port").await;
    let _tagged = offer_name(&port, "who.name", OfferOptions::new().tag("nats"), "tagged");
    let declines = |_| ready(Err(HandlerError::declined("gone")));
    let _declining =
        world.hub.offer("who.name", OfferOptions::new().tag("nats"), declines).unwrap();
    assert_eq!(shares(&world.hub).await, "tagged:12");
    assert!(!world.hub.is_served("who.name", Some("nats")));
    assert!(world.hub.is_served("who.name", Some("other")));
    serve_name(&port, "who.>").await;
    assert_eq!(NAME.call(&world.hub, &()).except("nats").await.unwrap(), "port");
}

#[tokio::test(start_paused = true)]
async fn many_short_lived_offers_need_few_messages() {
    let world = World::new();
    let port = world.peer("port").await;
    world.hub.learn_subjects().await;
    let sent = port.status().counters.sent;
    let offer = |n: u32| offer_name(&port, &format!("s.{n}"), OfferOptions::new(), "x");
    let mut offers: Vec<Offer> = (0..10_000).map(offer).collect();
    port.announced().await;
    assert!(world.hub.is_served("s.0", None) && world.hub.is_served("s.9999", None));
    offers.truncate(1);
    (10_000..20_000).for_each(|n| drop(offer(n)));
    port.announced().await;
    assert!(world.hub.is_served("s.0", None));
    assert!(!world.hub.is_served("s.9999", None) && !world.hub.is_served("s.19999", None));
    assert!(port.status().counters.sent - sent < 10);
}

#[tokio::test(start_paused = true)]
async fn offers_beyond_a_limit_are_refused() {
    let node = World::new().hub;
    let offer =
        |pattern: &str, tag: &str| node.offer(pattern, OfferOptions::new().tag(tag), |_| pending());
    assert!(matches!(offer("_kv.>", ""), Err(RegisterError::System { .. })));
    assert!(matches!(offer("a", &"x".repeat(256)), Err(RegisterError::Limit { .. })));
    let long = "x".repeat(255);
    let offers: Vec<Offer> = std::iter::from_fn(|| offer(&long, &long).ok()).collect();
    assert_eq!(offers.len(), (4 << 20) / 521);
    drop(offers);
    assert!(offer(&long, &long).is_ok());
}
