//! Watches that share a feed, and subscriptions.

use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::net::TcpStream;
use zmesh::kv::{Kv, Operation};

use super::*;

/// An open stream of events.
struct Stream(Lines<BufReader<TcpStream>>);

impl Stream {
    async fn open(served: &Served, path: &str) -> Self {
        let mut stream = TcpStream::connect(served.address).await.unwrap();
        let head = head("GET", path, &[("Accept", "text/event-stream")], 0);
        stream.write_all(head.as_bytes()).await.unwrap();
        let mut lines = BufReader::new(stream).lines();
        assert_eq!(lines.next_line().await.unwrap().unwrap(), "HTTP/1.1 200 OK");
        Self(lines)
    }

    async fn next(&mut self) -> Value {
        let next = async {
            loop {
                if let Some(data) =
                    self.0.next_line().await.unwrap().unwrap().strip_prefix("data: ")
                {
                    return serde_json::from_str(data).unwrap();
                }
            }
        };
        tokio::time::timeout(DEADLINE, next).await.unwrap()
    }
}

/// Watchers join while keys change, widen the shared feed, and read nothing until their buffers
/// overflow.
#[tokio::test]
async fn every_watcher_gets_each_change_once_and_in_order() {
    let served = serve(None).await;
    let kv = Kv::new(&served.nodes[1]).with_timeout(DEADLINE);
    let mut streams = Vec::new();
    let mut changes = Vec::new();
    for round in 0..40 {
        if let Some(prefix) =
            ["w/a/1", "w/a/", "w/b", "", "w/a/"].get(round / 4).filter(|_| round % 4 == 0)
        {
            let stream = Stream::open(&served, &format!("/v1/keys?prefix={prefix}")).await;
            streams.push((stream, *prefix, changes.len()));
        }
        let value = "v".repeat([10, 10, 30_000, 10, 400_000][round % 5]);
        let keys = ["w/a/1", "w/a/2", "w/b", "x"];
        let all =
            keys.iter().fold(kv.txn(), |txn, key| txn.then(Operation::set(*key, value.clone())));
        let revision = all.await.unwrap().revision;
        changes.extend(keys.map(|key| (key, revision)));
    }
    for (mut stream, prefix, first) in streams {
        for (key, revision) in changes[first..].iter().filter(|(key, _)| key.starts_with(prefix)) {
            let found = stream.next().await;
            assert_eq!((&found["key"], &found["revision"]), (&json!(key), &json!(revision)));
        }
    }
    let long = format!("/v1/keys?prefix={}", "k".repeat(5_000));
    assert_eq!(
        request(&served, "GET", &long, &[("Accept", "text/event-stream")], b"").await.status / 100,
        4
    );
}

#[tokio::test]
async fn http_and_native_subscribers_receive_each_others_messages() {
    let served = serve(None).await;
    let mut program = served.nodes[1].subscribe("orders.>").await.unwrap();
    let mut client = Stream::open(&served, "/v1/publications/orders.*").await;
    let sent = request(&served, "POST", "/v1/publications/orders.new", &[], b"[7]").await;
    assert_eq!(sent.json(), json!({ "subscribers": 2 }));
    assert_eq!(program.next().await.unwrap().unwrap().decode::<Vec<u32>>().unwrap(), [7]);
    assert_eq!(client.next().await["value"], json!([7]));
    assert_eq!(served.nodes[1].publish_raw("orders.paid", "a\nb").await, Ok(1));
    assert_eq!(client.next().await["value"], "a\nb");
    let back = events(&served, "/v1/publications/orders.*", Some("live"), 1).await;
    assert_eq!(back[0].1, json!({ "count": null }));
    for method in ["GET", "POST"] {
        assert_eq!(
            request(&served, method, "/v1/publications/_kv.raft", &[], b"").await.status,
            400
        );
    }
}

#[tokio::test]
async fn subscribers_of_a_topic_resume_after_a_disconnect() {
    let served = serve(None).await;
    for (subject, value) in [("a.x", "1"), ("b", "2"), ("a.y", "3"), ("a.x", "4")] {
        let path = format!("/v1/publications/{subject}?topic=kept");
        assert_eq!(request(&served, "POST", &path, &[], value.as_bytes()).await.status, 200);
    }
    for (from, values) in [("first", &[1, 3, 4][..]), ("latest", &[3, 4])] {
        let path = format!("/v1/publications/a.*?topic=kept&from={from}");
        let mut last = None;
        for value in values {
            let (id, message) = events(&served, &path, last.as_deref(), 1).await.remove(0);
            assert_eq!(message["value"], *value);
            last = id;
        }
    }
}
