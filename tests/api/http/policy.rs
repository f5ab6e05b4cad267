//! The access policy over HTTP, and the warnings about credentials that expire.

use std::time::{Duration, UNIX_EPOCH};

use serde_json::json;
use zmesh::access::{Account, Change};
use zmesh::keys::Role;
use zmesh_testkit::waiting::{DEADLINE, until};

use super::{get, request, serve};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn policy_is_described_and_an_expiring_token_is_an_alert() {
    let served = serve(None).await;
    let (access, name) =
        (served.nodes[0].access().with_timeout(DEADLINE), || "billing".parse().unwrap());
    let grant = Change::Grant("billing read invoices/".parse().unwrap());
    access.change([Change::AddIdentity(name(), Account::new(Role::Client)), grant]).await.unwrap();
    let tomorrow =
        UNIX_EPOCH + Duration::from_millis(served.nodes[0].wall().unix_ms() + 86_400_000);
    let token = access.issue_token(name(), Some(tomorrow)).await.unwrap();

    let has_token = async || {
        Some(get(&served, "/v1/access").await.json()).filter(|it| it["tokens"][0].is_object())
    };
    let policy = until("the token", has_token).await;
    assert_eq!(
        policy["rules"],
        json!([{ "who": "billing", "verb": "read", "what": "invoices/*" }])
    );
    assert_eq!(
        (&policy["identities"][0]["name"], &policy["tokens"][0]["kind"]),
        (&json!("billing"), &json!("bearer"))
    );
    let metrics = String::from_utf8(get(&served, "/metrics").await.body.to_vec()).unwrap();
    assert!(
        metrics.contains(
            r#"zmesh_credential_expiry_seconds{identity="billing",kind="bearer token"} 86"#
        )
    );
    until("the alert", async || {
        let warnings = get(&served, "/v1/monitor/nodes").await.json()["warnings"].to_string();
        warnings.contains("The bearer token of billing expires in 23h").then_some(())
    })
    .await;

    let revision = access.change([Change::Enforce(true)]).await.unwrap();
    until("enforcement", async || (access.policy().revision() == revision).then_some(())).await;
    let bearer = format!("Bearer {token}");
    assert_eq!(
        request(&served, "GET", "/v1/access", &[("Authorization", &bearer)], b"").await.status,
        403
    );
}
