//! Leases, locks and consumer groups.

use zmesh::kv::Kv;

use super::*;

async fn call(served: &Served, method: &str, path: &str) -> Response {
    request(served, method, path, &[], b"").await
}

async fn lease(served: &Served) -> String {
    call(served, "POST", "/v1/leases?ttl=600").await.json()["id"].as_str().unwrap().to_owned()
}

#[tokio::test]
async fn lock_has_one_holder_among_http_and_native_clients() {
    let served = serve(None).await;
    let kv = Kv::new(&served.nodes[1]);
    let ada = lease(&served).await;
    let bob = lease(&served).await;
    let lock =
        async |query: &str| call(&served, "PUT", &format!("/v1/locks/a/b?lease={query}")).await;
    let first = lock(&ada).await.json();
    assert_eq!(lock(&ada).await.json(), first, "a retry gets the same response");
    assert_eq!(lock(&format!("{bob}&wait=50ms")).await.status, 409);
    assert_eq!(call(&served, "POST", &format!("/v1/leases/{bob}")).await.json()["keys"], 0);
    assert!(kv.try_lock("a/b", DEADLINE).await.unwrap().is_none());

    let end_first = async {
        while call(&served, "POST", &format!("/v1/leases/{bob}")).await.json()["keys"] == 0 {}
        call(&served, "DELETE", &format!("/v1/leases/{ada}")).await
    };
    let waiting = format!("{bob}&wait=30s");
    let (second, _) = tokio::join!(lock(&waiting), end_first);
    assert!(second.json()["created"].as_u64().unwrap() > first["created"].as_u64().unwrap());
    assert_eq!(lock(&ada).await.json()["code"], "LEASE_NOT_FOUND");

    let foreign = format!("{}@{}", bob.split('@').next().unwrap(), uuid::Uuid::from_u128(1));
    assert_eq!(lock(&foreign).await.json()["code"], "OTHER_CLUSTER");
    call(&served, "DELETE", &format!("/v1/locks/a/b?lease={bob}")).await;
    assert_eq!(get(&served, "/v1/locks/a/b").await.status, 404);
}

#[tokio::test]
async fn workers_share_a_topic() {
    let served = serve(None).await;
    let append =
        async |value: &[u8]| request(&served, "POST", "/v1/topics/t/records", &[], value).await;
    let fetch = async |query: &str| {
        let path = format!("/v1/topics/t/groups/g/deliveries?member={query}");
        call(&served, "POST", &path).await.json()["records"].as_array().unwrap().clone()
    };
    let settle = async |record: &Value, verdict: &str| {
        let path = format!("{}?verdict={verdict}", record["delivery"].as_str().unwrap());
        call(&served, "POST", &path).await.status
    };
    for _ in 0..2 {
        assert_eq!(append(&vec![b'v'; 600 << 10]).await.status, 201);
    }
    append(b"small").await;
    let large = fetch("ada&limit=9").await;
    let small = fetch("bob&limit=9").await;
    assert_eq!((large.len(), small.len(), &small[0]["tries"]), (2, 1, &json!(1)));
    assert!(fetch("ada&wait=50ms").await.is_empty(), "a second fetch redelivers nothing");
    assert_eq!([settle(&large[0], "extend").await, settle(&large[0], "ack").await], [204, 204]);
    assert_eq!(settle(&large[1], "ack").await, 204);

    let (again, _) = tokio::join!(fetch("ada&wait=30s"), settle(&small[0], "nack&after=100ms"));
    assert_eq!((&again[0]["value"], &again[0]["tries"]), (&json!("small"), &json!(2)));
    assert_eq!([settle(&small[0], "ack").await, settle(&again[0], "bury").await], [409, 204]);
    assert_eq!(get(&served, "/v1/topics/t/groups/g").await.json()["dead"], 1);
    assert_eq!(get(&served, &format!("/v1/topics/t/groups/{}", "g".repeat(300))).await.status, 400);
}

#[tokio::test]
async fn waiting_fetch_does_not_recreate_a_deleted_group() {
    const GROUP: &str = "/v1/topics/t/groups/g";
    let served = serve(None).await;
    request(&served, "POST", "/v1/topics/t/records", &[], b"old").await;
    call(&served, "PUT", &format!("{GROUP}?from=end")).await;
    let delete = async {
        while get(&served, GROUP).await.json()["members"] == 0 {}
        call(&served, "DELETE", GROUP).await
    };
    let path = format!("{GROUP}/deliveries?member=a&wait=30s");
    let (fetched, _) = tokio::join!(call(&served, "POST", &path), delete);
    assert_eq!(fetched.json()["code"], "GROUP_NOT_FOUND");
    assert_eq!(get(&served, GROUP).await.status, 404);
}

#[tokio::test]
async fn dead_letters_are_read_requeued_and_discarded() {
    const GROUP: &str = "/v1/topics/t/groups/g";
    let served = serve(None).await;
    for value in [b"a", b"b", b"c", b"d"] {
        request(&served, "POST", "/v1/topics/t/records?key=k", &[], value).await;
    }
    let none = call(&served, "POST", &format!("{GROUP}/deliveries?member=a&limit=0")).await;
    assert_eq!(none.status, 400);
    let fetched = call(&served, "POST", &format!("{GROUP}/deliveries?member=a&limit=4")).await;
    for record in fetched.json()["records"].as_array().unwrap() {
        let path = format!("{}?verdict=bury", record["delivery"].as_str().unwrap());
        call(&served, "POST", &path).await;
    }
    let dead = async |method, rest| call(&served, method, &format!("{GROUP}/dead{rest}")).await;
    let page = dead("GET", "?from=1&limit=2").await.json();
    let one = dead("GET", "/2").await.json();
    assert_eq!((&page["next"], &page["records"][1]), (&json!(3), &one));
    assert_eq!((&one["key"], &one["value"], &one["tries"]), (&json!("k"), &json!("c"), &json!(1)));

    for (method, rest, status) in [
        ("POST", "/0", 204),
        ("GET", "/0", 404),
        ("DELETE", "/0", 404),
        ("DELETE", "", 400),
        ("DELETE", "?offsets=1&all", 400),
        ("POST", "?offsets=1,x", 400),
    ] {
        assert_eq!(dead(method, rest).await.status, status, "{method} {rest}");
    }
    let outcomes = json!([{ "offset": 0, "outcome": "stale" }, { "offset": 1, "outcome": "done" }]);
    assert_eq!(dead("DELETE", "?offsets=0,1").await.json()["outcomes"], outcomes);
    assert_eq!(dead("POST", "?all").await.json()["outcomes"].as_array().unwrap().len(), 2);
    let status = get(&served, GROUP).await.json();
    assert_eq!((&status["dead"], &status["lag"]), (&json!(0), &json!(3)));
}
