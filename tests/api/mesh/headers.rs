//! Message headers.

use zmesh::{Headers, InvalidHeader};

use super::*;

/// Formats the headers that a handler received.
fn received_headers(from: &Peer) -> Vec<String> {
    from.headers().iter().map(|(name, value)| format!("{name}={value}")).collect()
}

/// Every send method carries headers, also to the local node, and handlers can forward them.
#[tokio::test]
async fn headers_arrive_with_requests_and_ticks() {
    let (client, server) = pair().await;
    let (took, mut taken) = mpsc::unbounded_channel();
    for node in [&client, &server] {
        node.serve("told", async |from: Peer, (): ()| {
            Ok::<_, HandlerError>(received_headers(&from))
        })
        .unwrap();
        let took = took.clone();
        node.on_tick("news", move |from: Peer, (): ()| {
            took.send(received_headers(&from)).unwrap();
            async {}
        })
        .unwrap();
    }
    let own = client.clone();
    client
        .serve("pass", move |from: Peer, (): ()| {
            let node = own.with_headers(from.headers().clone());
            async move {
                Ok::<_, HandlerError>(node.request::<_, Vec<String>>("server", "told", &()).await?)
            }
        })
        .unwrap();
    let none: Vec<String> = bounded(client.request("server", "told", &())).await.unwrap();
    assert!(none.is_empty());
    let tenant = client.with_headers(Headers::from_pairs([("Tenant", "a")]).unwrap());
    for to in ["server", "client"] {
        let request = tenant.request::<_, Vec<String>>(to, "told", &()).header("trace", "7");
        assert_eq!(bounded(request).await.unwrap(), ["tenant=a", "trace=7"], "{to}");
    }
    let passed = bounded(server.request::<_, Vec<String>>("client", "pass", &()).header("a", "b"));
    assert_eq!(passed.await.unwrap(), ["a=b"]);
    let any: Vec<String> = bounded(tenant.request_any(&Filter::any(), "told", &())).await.unwrap();
    assert_eq!(any, ["tenant=a"]);
    let all = tenant.request_all::<_, Vec<String>>(&Filter::any(), "told", &());
    assert_eq!(
        bounded(all.header("tenant", "b")).await.unwrap()[0].1,
        Ok(vec!["tenant=b".to_owned()])
    );

    tenant.tick("server", "news", &()).unwrap();
    tenant.tick("client", "news", &()).unwrap();
    tenant.tick_all(&Filter::any(), "news", &()).unwrap();
    bounded(tenant.tick_wait("server", "news", &())).await.unwrap();
    for _ in 0..4 {
        assert_eq!(bounded(taken.recv()).await.unwrap(), ["tenant=a"]);
    }
}

/// An invalid header is reported before anything is sent.
#[tokio::test]
async fn malformed_headers_are_refused() {
    let (client, server) = pair().await;
    server.serve("echo", echo).unwrap();
    let request = || client.request::<_, u64>("server", "echo", &1);
    for request in [request().header("a b", "c"), request().header("a", "b\r\nc: d")] {
        let error = bounded(request).await.unwrap_err();
        let is_header = matches!(error, RequestError::Invalid(InvalidMessage::Header(_)));
        assert!(is_header && error.effect() == Effect::None, "{error}");
    }
    let large = bounded(request().header("a", "x".repeat(8 << 10))).await.unwrap_err();
    assert!(matches!(
        large,
        RequestError::Invalid(InvalidMessage::Header(InvalidHeader::TooLarge { .. }))
    ));
    assert_eq!(bounded(request().header("a", "b")).await, Ok(1));
}
