//! The limits of nesting and names, and routes that do not exist.

use zmesh::log::{Log, Record};

use super::{get, request, serve};

const JSON: &[(&str, &str)] = &[("Content-Type", "application/json")];

fn nested(depth: usize) -> Vec<u8> {
    ["[".repeat(depth), "]".repeat(depth)].concat().into_bytes()
}

#[tokio::test]
async fn no_route_accepts_json_beyond_the_limits() {
    let served = serve(None).await;
    let wide = format!("[{}0]", "0,".repeat(1 << 20)).into_bytes();
    for (method, path) in [
        ("POST", "/v1/calls/a"),
        ("PUT", "/v1/keys/k"),
        ("POST", "/v1/publications/a"),
        ("POST", "/v1/queues/q/jobs"),
        ("POST", "/v1/requests/a?to=adder"),
        ("POST", "/v1/ticks/a?to=adder"),
        ("POST", "/v1/topics/t/jobs"),
        ("PUT", "/v1/topics/t/periodic/p?every=1h"),
        ("POST", "/v1/topics/t/records"),
        ("POST", "/v1/transactions"),
    ] {
        for body in [&nested(128), &nested(400_000), &wide] {
            let response = request(&served, method, path, JSON, body).await;
            assert_eq!(response.status, 400, "{path}: {}", response.json());
        }
    }
    for body in [&nested(127)[..], br#"[1e999, 123456789012345678901234567890, "[[["]"#] {
        assert_eq!(request(&served, "POST", "/v1/queues/q/jobs", JSON, body).await.status, 201);
    }
}

#[tokio::test]
async fn opaque_payload_does_not_deepen_the_status_of_its_job() {
    let served = serve(None).await;
    let job = request(&served, "POST", "/v1/queues/q/jobs", &[], &nested(1_000)).await.json();
    let status = get(&served, job["status"].as_str().unwrap()).await.json();
    assert!(status["payload"].is_string(), "{status}");
}

#[tokio::test]
async fn dots_name_nothing_new_but_reach_an_existing_topic() {
    let served = serve(None).await;
    request(&served, "POST", "/v1/topics/t/records", &[], b"7").await;
    for (method, path, body) in [
        ("POST", "/v1/queues/../jobs", "7"),
        ("POST", "/v1/queues/%2e/jobs", "7"),
        ("POST", "/v1/topics/.%2E/records", "7"),
        ("PUT", "/v1/topics/t/groups/..", ""),
        ("PUT", "/v1/topics/t/periodic/.?every=1h", "7"),
        ("PUT", "/v1/feeds/..?prefix=a&topic=t", ""),
    ] {
        let response = request(&served, method, path, &[], body.as_bytes()).await;
        assert!(response.json().to_string().contains("segment of a URL"), "{path}");
    }
    Log::new(&served.nodes[0]).topic("..").append(Record::new("old")).await.unwrap();
    assert_eq!(request(&served, "POST", "/v1/topics/../records", &[], b"new").await.status, 201);
    assert_eq!(get(&served, "/v1/topics/../records/1").await.status, 200);
}

/// The exporter for NATS ignores the status, and would read any JSON as all zeros.
#[tokio::test]
async fn missing_routes_of_nats_server_answer_no_json() {
    let served = serve(None).await;
    for path in ["/connz", "/gatewayz", "/routez", "/subsz?subs=1"] {
        let response = get(&served, path).await;
        assert_eq!(response.status, 404);
        serde_json::from_slice::<serde_json::Value>(&response.body).unwrap_err();
    }
}
