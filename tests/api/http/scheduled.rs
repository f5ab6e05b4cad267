//! Scheduled records over HTTP.

use serde_json::json;

use super::{get, request, serve};

#[tokio::test]
async fn records_are_scheduled_listed_and_cancelled() {
    let served = serve(None).await;
    let append = async |query: &str| {
        let path = format!("/v1/topics/t/records?{query}");
        let key = [("idempotency-key", "once")];
        request(&served, "POST", &path, &key, b"hello").await
    };
    for invalid in ["deliver_at=4102444800", "deliver_at=soon", "deliver_after=1h&at=0"] {
        assert_eq!(append(invalid).await.status, 400, "{invalid}");
    }
    let at = "deliver_at=2100-01-01T01:00:00+01:00";
    let scheduled = append(at).await;
    let id = scheduled.json()["id"].clone();
    let due = 4_102_444_800_000_u64;
    assert_eq!((scheduled.status, &scheduled.json()["due"]), (202, &json!(due)));
    assert_eq!(append(at).await.json(), scheduled.json());
    let listed = get(&served, "/v1/topics/t/scheduled").await.json();
    assert_eq!(listed["scheduled"], json!([{ "id": id, "due": due }]));
    let listed = get(&served, "/v1/topics/t/scheduled?records").await.json();
    assert_eq!(listed["scheduled"][0]["value"], "hello");
    assert_eq!(get(&served, "/v1/topics/t").await.json()["scheduled"], 1);
    for status in [200, 404] {
        let path = format!("/v1/topics/t/scheduled/{id}");
        assert_eq!(request(&served, "DELETE", &path, &[], b"").await.status, status);
    }
}
