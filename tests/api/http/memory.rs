//! Large requests and responses within a small memory budget.

use super::*;

const JSON: (&str, &str) = ("Content-Type", "application/json");
const MIB: usize = 1 << 20;

async fn serve_small(tokens: Option<&str>) -> Served {
    serve_on(Node::builder("a").memory_max(64 * MIB), tokens).await
}

/// Their copies would be several times the budget. Each has its response before any reads it.
#[tokio::test]
async fn readers_of_one_value_share_it_in_every_form() {
    let served = serve_small(None).await;
    for (value, accept, field) in [
        (b"\xff".repeat(2 * MIB), "application/octet-stream", None),
        (b"a\n".repeat(MIB), "application/json", Some("a\n".repeat(MIB))),
        (b"\xff".repeat(3 * MIB / 2), "application/json", Some("/".repeat(2 * MIB))),
    ] {
        assert_eq!(request(&served, "PUT", "/v1/keys/big", &[], &value).await.status, 200);
        let address = served.address;
        let head = head("GET", "/v1/keys/big", &[("Accept", accept)], 0);
        let last = response(move || {
            let mut readers: Vec<_> = (0..40).map(|_| open(address, &head, b"")).collect();
            for reader in &readers {
                let mut start = [0; 12];
                reader.peek(&mut start).unwrap();
                assert_eq!(&start, b"HTTP/1.1 200");
            }
            readers.remove(39)
        });
        let last = last.await;
        assert_eq!(last.header("content-length"), Some(&*last.body.len().to_string()));
        assert!(field.map_or_else(|| last.body == value, |text| last.json()["value"] == text));
    }
}

#[tokio::test]
async fn concurrent_large_bodies_get_an_answer_or_a_clear_refusal() {
    let served = serve_small(None).await;
    let list = |item: &str, count| format!("[{}]", vec![item; count].join(","));
    let baggage = "b".repeat(8_000);
    for (path, body, status) in [
        ("/v1/transactions", format!(r#"{{"then":{}}}"#, list(r#"{"get":"a"}"#, 100_000)), 400),
        ("/v1/topics/t/records", list(r#"{"value":""}"#, 20_000), 413),
        ("/v1/publications/a", list("0", 1_000_000), 413),
        ("/v1/requests/a?any=", " ".repeat(12 * MIB), 413),
        ("/v1/publications/a", list(r#"{"x":1}"#, 10_000), 200),
    ] {
        let headers = [JSON, ("baggage", &baggage)];
        let post = || request(&served, "POST", path, &headers, body.as_bytes());
        for answer in <[_; 4]>::from(tokio::join!(post(), post(), post(), post())) {
            assert!([status, 503].contains(&answer.status), "{path}: {answer:?}");
            assert!(answer.status == 200 || answer.json()["effect"] == "none");
        }
    }
    let value = vec![0; 2 * MIB];
    assert_eq!(request(&served, "PUT", "/v1/keys/a", &[], &value).await.status, 200, "a leak");
}

#[tokio::test]
async fn list_beyond_the_budget_is_an_error_and_can_be_read_in_pages() {
    let served = serve_small(None).await;
    for number in 0..64 {
        let appended =
            request(&served, "POST", "/v1/topics/t/records", &[], &vec![number; MIB / 2]).await;
        assert_eq!(appended.status, 201, "{appended:?}");
    }
    let whole = get(&served, "/v1/topics/t/records").await;
    assert_eq!((whole.status, &whole.json()["effect"]), (503, &json!("none")));
    assert!(whole.json()["next"].as_str().unwrap().contains("?limit="));
    let page = get(&served, "/v1/topics/t/records?limit=3").await.json();
    assert_eq!(page["records"].as_array().unwrap().len(), 3);
    let page = get(&served, "/v1/topics/t/records?limit=64&bytes=1").await.json();
    assert_eq!(page["records"].as_array().unwrap().len(), 1);
    assert!(page["next"].as_str().unwrap().ends_with("&limit=64&bytes=1"));
}

#[tokio::test]
async fn body_of_a_client_without_a_token_is_not_read() {
    let served = serve_small(Some(TOKEN)).await;
    for (method, path, status) in
        [("POST", "/livez", 405), ("GET", "/", 200), ("PUT", "/v1/keys/a", 401)]
    {
        let address = served.address;
        let head = head(method, path, &[], MIB);
        assert_eq!(response(move || open(address, &head, b"x")).await.status, status, "{path}");
    }
}

/// A control character takes six bytes in JSON.
#[tokio::test]
async fn reply_whose_json_exceeds_the_budget_is_dropped() {
    let served = serve_small(None).await;
    let zeros = async |_: Peer, (): ()| Ok::<_, HandlerError>("\0".repeat(3 * MIB));
    served.nodes[1].on_request("zeros", zeros).unwrap();
    let path = "/v1/requests/zeros?any=&timeout=30s";
    let dropped = request(&served, "POST", path, &[], b"").await;
    assert!(dropped.status >= 500 && dropped.json()["effect"] == "unknown", "{dropped:?}");
    let raw = request(&served, "POST", path, &[("Accept", "application/octet-stream")], b"").await;
    assert_eq!((raw.status, raw.body.len()), (200, 3 * MIB + 5));
}
