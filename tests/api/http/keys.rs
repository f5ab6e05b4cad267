//! The expiry and type of keys, and a full store.

use zmesh::kv::{Kv, Limits};

use super::*;

async fn text(served: &Served, path: &str) -> String {
    String::from_utf8(get(served, path).await.body).unwrap()
}

async fn assert_metrics(served: &Served, lines: &[&str]) {
    let metrics = text(served, "/metrics").await;
    for line in lines {
        assert!(metrics.lines().any(|found| found == *line), "{line} is missing in {metrics}");
    }
}

#[tokio::test]
async fn ttl_needs_no_lease_and_can_be_changed() {
    let served = serve(None).await;
    for _ in 0..3 {
        assert_eq!(request(&served, "PUT", "/v1/keys/k?ttl=1h", &[], b"v").await.status, 200);
    }
    assert_metrics(&served, &["zmesh_store_leases 0", "zmesh_store_expiring_keys 1"]).await;
    let ttl = async || get(&served, "/v1/keys").await.json()["keys"][0]["ttl_ms"].as_u64();
    assert!((1..=3_600_000).contains(&ttl().await.unwrap()));

    let stale = request(&served, "PUT", "/v1/ttl/k?ttl=1s", &[("If-Match", "\"1\"")], b"").await;
    assert_eq!(stale.status, 412);
    let changed = request(&served, "PUT", "/v1/ttl/k?ttl=9h", &[], b"").await;
    let raw = [("Accept", "application/octet-stream")];
    let found = request(&served, "GET", "/v1/keys/k", &raw, b"").await;
    assert_eq!((&found.body[..], found.header("zmesh-type")), (&b"v"[..], Some("string")));
    assert!(found.header("zmesh-ttl-ms").unwrap().parse::<u64>().unwrap() > 3_600_000);
    assert_eq!(changed.header("etag"), found.header("etag"));

    assert_eq!(request(&served, "PUT", "/v1/ttl/k", &[], b"").await.status, 400);
    assert_eq!(request(&served, "DELETE", "/v1/ttl/k", &[], b"").await.status, 200);
    assert_eq!(ttl().await, None);
    assert_eq!(request(&served, "PUT", "/v1/ttl/absent?ttl=1h", &[], b"").await.status, 404);
}

/// Sends `request` to a TCP port, and returns the response up to `end`.
#[cfg(feature = "tcp")]
async fn exchange(address: SocketAddr, request: &'static str, end: &'static str) -> String {
    let exchange = tokio::task::spawn_blocking(move || {
        let mut stream = open(address, request, b"");
        let mut all = Vec::new();
        while !all.ends_with(end.as_bytes()) {
            let mut byte = [0];
            stream.read_exact(&mut byte).unwrap();
            all.extend(byte);
        }
        String::from_utf8_lossy(&all).into_owned()
    });
    exchange.await.unwrap()
}

#[cfg(feature = "tcp")]
#[tokio::test]
async fn collection_is_one_typed_key() {
    use zmesh_ports::tcp::Server;

    let served = serve(None).await;
    let node = &served.nodes[0];
    let host = Some(&served.host);
    let anywhere = "tcp://127.0.0.1:0".parse().unwrap();
    let redis = Server::redis(node, host, &anywhere, None).unwrap();
    let simple = Server::kv(node, host, &anywhere, Default::default()).unwrap();
    let before = request(&served, "PUT", "/v1/keys/a?ttl=1h", &[], b"").await.json();
    assert_eq!(exchange(redis.address(), "HSET h x 1 y 2\r\n", "\r\n").await, ":2\r\n");

    let refused = get(&served, "/v1/keys/h").await;
    assert_eq!((refused.status, &refused.json()["code"]), (409, &json!("WRONG_TYPE")));
    let refused = exchange(simple.address(), "\0\0\0\0\0\0\x01h", ")").await;
    assert!(refused.contains("WRONG_TYPE: the key holds a hash"), "{refused}");
    let keys = get(&served, "/v1/keys").await.json()["keys"].clone();
    assert_eq!(keys.as_array().unwrap().len(), 2, "{keys}");
    for found in [&keys[1], &get(&served, "/v1/ttl/h").await.json()] {
        assert_eq!((&found["type"], &found["length"]), (&json!("hash"), &json!(2)));
    }
    assert_metrics(&served, &["zmesh_store_keys 2"]).await;

    assert_eq!(request(&served, "DELETE", "/v1/keys/h", &[], b"").await.status, 200);
    let changes = events(&served, &format!("/v1/keys?after={}", before["revision"]), None, 2).await;
    let changes: Vec<_> = changes.iter().map(|(_, it)| json!([it["key"], it["value"]])).collect();
    assert_eq!(changes, [json!(["h", "(hash of length 2)"]), json!(["h", null])]);
}

/// A load balancer must keep routing to a full store, or nobody could delete from it.
#[tokio::test]
async fn full_store_says_so_and_stays_ready() {
    let served = serve(None).await;
    let remote = Gateway::start(&served.nodes[1], None, options(None)).unwrap();
    request(&served, "PUT", "/v1/keys/large?ttl=1h", &[], &[0; 20_000]).await;
    let limits = Limits { bytes_max: 10_000, ..Limits::default() };
    Kv::new(&served.nodes[1]).limits(limits).await.unwrap();
    assert_eq!(request(&served, "PUT", "/v1/keys/more", &[], b"x").await.status, 507);

    assert_eq!(get(&served, "/readyz").await.status, 200);
    assert!(text(&served, "/readyz").await.contains("[+] store: full"));
    assert_metrics(&served, &["zmesh_store_full 1"]).await;
    for address in [served.address, remote.address()] {
        let status = request_at(address, "GET", "/v1/status?all", &[], b"").await.json();
        assert_eq!(status["store"]["is_full"], true, "{status}");
    }

    assert_eq!(request(&served, "DELETE", "/v1/keys/large", &[], b"").await.status, 200);
    assert!(!text(&served, "/readyz").await.contains("full"));
}
