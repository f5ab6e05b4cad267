//! Details of HTTP that proxies and simple clients rely on.

use std::net::Shutdown;

use super::*;

/// Sends `text` and closes the sending side, as `nc` does.
async fn half_closed(served: &Served, text: &'static str) -> Response {
    let address = served.address;
    response(move || {
        let stream = open(address, text, b"");
        stream.shutdown(Shutdown::Write).unwrap();
        stream
    })
    .await
}

#[tokio::test]
async fn client_that_half_closes_gets_its_response() {
    let served = serve(None).await;
    let put = "PUT /v1/keys/a HTTP/1.1\r\nHost: localhost\r\nContent-Length: 2\r\n\r\nab";
    let chunked = "PUT /v1/keys/a HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\n\
                   1\r\nc\r\n2\r\nde\r\n0\r\n\r\n";
    let cut = "PUT /v1/keys/a HTTP/1.1\r\nHost: localhost\r\nContent-Length: 3\r\n\r\nxy";
    for (text, status) in [(put, 200), (chunked, 200), (cut, 400)] {
        assert_eq!(half_closed(&served, text).await.status, status, "{text}");
    }
    let found = half_closed(&served, "GET /v1/keys/a HTTP/1.0\r\n\r\n").await;
    assert_eq!(found.json()["value"], "cde");
}

#[tokio::test]
async fn request_needs_exactly_one_host() {
    let served = serve(None).await;
    for text in [
        "GET /v1/keys HTTP/1.1\r\n\r\n",
        "GET /v1/keys HTTP/1.1\r\nHost: localhost\r\nHost: localhost\r\n\r\n",
    ] {
        assert_eq!(half_closed(&served, text).await.status, 400, "{text}");
    }
}

#[tokio::test]
async fn idempotency_key_covers_message_headers_but_not_the_trace() {
    let served = serve(None).await;
    for (tenant, trace, status) in [("a", "1", 201), ("a", "2", 201), ("b", "1", 422)] {
        let headers =
            [("Idempotency-Key", "k"), ("Zmesh-Header-Tenant", tenant), ("baggage", trace)];
        let answer = request(&served, "POST", "/v1/topics/t/records", &headers, b"r").await;
        assert_eq!(answer.status, status, "{answer:?}");
    }
}

#[tokio::test]
async fn ticks_carry_raw_bytes_to_every_kind_of_recipient() {
    let served = serve(None).await;
    let (sender, mut ticks) = tokio::sync::mpsc::unbounded_channel();
    let handler = move |call: zmesh::Call| {
        sender.send(call.payload).unwrap();
        async { Ok(bytes::Bytes::new()) }
    };
    served.nodes[1].on("raw").tick_raw(handler).unwrap();
    for to in ["to=adder", "any=", "all=role=math"] {
        let path = format!("/v1/ticks/raw?{to}");
        let raw = ("Content-Type", "application/octet-stream");
        assert_eq!(request(&served, "POST", &path, &[raw], b"\xff[").await.status, 202);
        assert_eq!(
            tokio::time::timeout(DEADLINE, ticks.recv()).await.unwrap().unwrap(),
            b"\xff["[..]
        );
    }
}

#[tokio::test]
async fn lease_0_is_named_as_the_mistake() {
    let served = serve(None).await;
    for path in ["/v1/keys/a?lease=0", "/v1/locks/a?lease=0"] {
        let refused = request(&served, "PUT", path, &[], b"").await;
        assert_eq!(
            (refused.status, &refused.json()["message"]),
            (400, &json!("0 is not a lease id"))
        );
    }
}

/// An `EventSource` gives up on any status but 200.
#[tokio::test]
async fn only_an_event_source_gets_a_temporary_error_as_an_event() {
    let served = serve(None).await;
    let path = "/v1/topics/t/records";
    let accept = ("Accept", "text/event-stream");
    let mut streams = Vec::new();
    for _ in 0..64 {
        streams.push(open(served.address, &head("GET", path, &[accept], 0), b""));
    }
    let opened = move || {
        streams.into_iter().inspect(|it| assert_eq!(it.peek(&mut [0]).unwrap(), 1)).collect()
    };
    let _streams: Vec<_> = tokio::task::spawn_blocking(opened).await.unwrap();
    assert_eq!(request(&served, "GET", path, &[accept], b"").await.status, 503);
    for sign in [("Cache-Control", "no-cache"), ("Last-Event-ID", "0")] {
        let answer = request(&served, "GET", path, &[accept, sign], b"").await;
        assert_eq!((answer.status, answer.header("x-accel-buffering")), (200, Some("no")));
        let text = String::from_utf8(answer.body).unwrap();
        assert!(text.contains("event: problem\ndata: {\"code\":\"BUSY\""), "{text}");
    }
    let invalid = request(&served, "GET", path, &[accept, ("Last-Event-ID", "x")], b"").await;
    assert_eq!(invalid.status, 400, "a retry would not help");
}
