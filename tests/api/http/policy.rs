//! The access policy over HTTP, and the warnings about credentials that expire.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use serde_json::json;
use zmesh::access::{Account, Change};
use zmesh::keys::Role;
use zmesh_replica::FEATURE_LEVEL;
use zmesh_testkit::waiting::{DEADLINE, until};

use super::{get, request, serve};
use zmesh_mesh::internals::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn policy_is_described_and_an_expiring_token_is_an_alert() {
    let served = serve(None).await;
    let access = served.nodes[0].access().with_timeout(DEADLINE);
    let name = || "billing".parse().unwrap();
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idempotency_key_belongs_to_the_identity_and_not_to_its_token() {
    let served = serve(None).await;
    let access = served.nodes[0].access().with_timeout(DEADLINE);
    let mut tokens = Vec::new();
    for name in ["billing", "billing", "shop"] {
        let add = Change::AddIdentity(name.parse().unwrap(), Account::new(Role::Client));
        access.change([add]).await.unwrap();
        tokens.push(access.issue_token(name.parse().unwrap(), None).await.unwrap());
    }
    until("the last token", async || access.policy().identify_token(tokens[2].as_bytes())).await;
    let has_level = || served.host.replicas().all(|(_, it)| it.agreed_level() == FEATURE_LEVEL);
    until("the feature level", async || has_level().then_some(())).await;
    for (method, path, body) in [
        ("POST", "/v1/transactions", &br#"{"then": [{"add": "paid", "by": 10}]}"#[..]),
        ("POST", "/v1/topics/t/records", b"r"),
        ("POST", "/v1/topics/t/records?deliver_after=1h", b"r"),
        ("POST", "/v1/leases?ttl=1h", b""),
        ("PUT", "/v1/keys/a", b"x"),
    ] {
        let mut answers = Vec::new();
        for token in &tokens {
            let bearer = format!("Bearer {token}");
            let headers = [("Authorization", &bearer[..]), ("Idempotency-Key", path)];
            answers.push(request(&served, method, path, &headers, body).await.json());
        }
        assert!(answers[0] == answers[1] && answers[1] != answers[2], "{path}: {answers:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn certificate_that_expires_is_a_metric_and_an_alert_until_it_is_renewed() {
    let served = serve(None).await;
    let in_days = |days: u64| served.nodes[0].wall().unix_ms() / 1_000 + days * 86_400;
    let expiry = Arc::new(AtomicU64::new(in_days(3)));
    zmesh_node::__private::report_certificate(&served.nodes[0], "redis", &expiry);
    let metrics = String::from_utf8(get(&served, "/metrics").await.body).unwrap();
    assert!(metrics.contains(r#"zmesh_certificate_expiry_seconds{port="redis"} 25"#));
    let warns = async || {
        let warnings = get(&served, "/v1/monitor/nodes").await.json()["warnings"].to_string();
        warnings.contains("The certificate of the redis port of a expires in ")
    };
    until("the alert", async || warns().await.then_some(())).await;
    expiry.store(in_days(90), Ordering::Relaxed);
    until("the end of the alert", async || (!warns().await).then_some(())).await;
}
