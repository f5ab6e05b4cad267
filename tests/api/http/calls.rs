//! Calls by subject.

use super::*;

#[tokio::test]
async fn call_needs_no_recipient() {
    let served = serve(None).await;
    let reply = request(&served, "POST", "/v1/calls/math.sum?idempotent=true", &[], b"[1,2]").await;
    let found = (reply.status, reply.json(), reply.header("zmesh-node"));
    assert_eq!(found, (200, json!(3), Some("adder")));
    for (path, status, code, effect) in [
        ("math.sub", 404, "NO_HANDLER", "none"),
        ("never?timeout=200ms", 504, "REQUEST_TIMEOUT", "unknown"),
        ("math.sum?to=adder", 400, "INVALID_PAYLOAD", "none"),
    ] {
        let answer = request(&served, "POST", &format!("/v1/calls/{path}"), &[], b"").await;
        let problem = answer.json();
        let found = (answer.status, &problem["code"], &problem["effect"]);
        assert_eq!(found, (status, &json!(code), &json!(effect)), "{path}: {problem}");
    }
}
