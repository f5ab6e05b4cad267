//! Quotas of bytes and of operations per second.

use std::num::NonZeroU32;
use std::time::Duration;

use zmesh::ErrorCode;
use zmesh::access::{Change, Quota, Scope};
use zmesh::log::Record;
use zmesh::testing::TestCluster;
use zmesh_server::kv::redis::batch::RedisBatch;

use super::{Site, batch, redis, run};

const RULES: &str = "app read *; app write app/; app write free/";

fn limit_prefix(bytes: u64) -> Change {
    Change::SetQuota(Quota::new(Scope::Prefix("app/".into()), Some(bytes), None))
}

/// A key counts with its name, its value and 100 bytes.
#[tokio::test]
async fn a_quota_of_bytes_is_exact_across_a_failover() {
    let mut site = Site::of(TestCluster::builder(3), RULES).await;
    site.kv.set("app/0", vec![0; 95]).await.unwrap();
    site.change([limit_prefix(1_000)]).await;
    let kv = site.kv("app");
    kv.set("app/1", vec![0; 295]).await.unwrap();
    let leader = site.cluster.leader().await.unwrap();
    site.cluster.stop(leader).await;

    let error = kv.set("app/2", vec![0; 296]).await.unwrap_err();
    assert!(error.code() == ErrorCode::QuotaExceeded && error.to_string().contains("quota"));
    kv.set("app/2", vec![0; 295]).await.unwrap();
    kv.set("free/1", vec![0; 2_000]).await.unwrap();
    site.change([limit_prefix(10)]).await;
    kv.set("app/2", vec![0; 5]).await.unwrap();
    kv.clear("app/1").await.unwrap();
    assert_eq!(kv.add("app/3", 1).await.unwrap_err().code(), ErrorCode::QuotaExceeded);
}

#[tokio::test]
async fn a_quota_of_bytes_counts_collections_and_all_databases() {
    let site = Site::start(RULES).await;
    site.change([limit_prefix(3_000)]).await;
    let kv = site.kv("app");
    let large = "x".repeat(2_000);
    let is_full = async |text: &str| redis(&kv, text).await.contains("-OOM");
    assert!(!is_full(&format!("rpush app/l {large}; rpush free/l {large}")).await);
    assert!(is_full(&format!("rpush app/l {large}")).await);
    assert!(is_full("rename free/l app/m").await);
    let elsewhere = RedisBatch { database: Some(3), ..batch(&format!("set app/a {large}")) };
    assert!(run(&kv, &elsewhere).await.starts_with("-OOM"));
    let transaction = RedisBatch { watched: Some(Vec::new()), ..elsewhere.clone() };
    assert!(run(&kv, &transaction).await.starts_with("OOM"));
    if cfg!(feature = "lua") {
        assert!(is_full("eval redis.call('set','app/a',string.rep('x',2000)) 0").await);
    }
    // The deletion runs, although the pipeline as a whole does not fit.
    let pipeline = format!("del app/l; set app/a {large}{large}");
    assert_eq!(redis(&kv, &pipeline).await, ":1");
    assert_eq!(run(&kv, &elsewhere).await, "+OK");
    assert!(is_full("rename free/l app/m").await);
}

#[tokio::test]
async fn the_quotas_of_an_identity_limit_all_its_keys_and_its_rate() {
    let site = Site::start(RULES).await;
    let scope = || Scope::Identity("app".parse().unwrap());
    site.change([Change::SetQuota(Quota::new(scope(), Some(1_000), None))]).await;
    let kv = site.kv("app");
    kv.set("app/a", vec![0; 500]).await.unwrap();
    assert_eq!(kv.set("free/a", vec![0; 500]).await.unwrap_err().code(), ErrorCode::QuotaExceeded);

    site.change([Change::SetQuota(Quota::new(scope(), None, NonZeroU32::new(2)))]).await;
    assert_eq!(redis(&kv, &["exists a"; 10].join(";")).await, ":0 :0");
    let hasty = kv.clone().with_timeout(Duration::from_millis(100));
    let is_busy = async || hasty.get("a").await.is_err_and(|it| it.code() == ErrorCode::Busy);
    zmesh_testkit::waiting::until("the rate is used up", async || is_busy().await.then_some(()))
        .await;
    kv.get("a").await.unwrap();
}

#[tokio::test]
async fn the_rate_of_a_prefix_counts_an_operation_once_wherever_its_keys_stand() {
    let script = cfg!(feature = "lua").then_some("eval return~1 3 free/a app/a app/b");
    for command in ["msetnx free/a 1 app/a 1 app/b 1"].into_iter().chain(script) {
        let site = Site::start(RULES).await;
        let quota = Quota::new(Scope::Prefix("app/".into()), None, NonZeroU32::new(2));
        site.change([Change::SetQuota(quota)]).await;
        let replies = redis(&site.kv("app"), &[command; 10].join(";")).await;
        assert_eq!(replies.matches(':').count(), 2, "{command}: {replies}");
    }
}

#[tokio::test]
async fn records_that_wait_in_the_outbox_count_against_a_quota_of_bytes() {
    let site = Site::start(&format!("{RULES}; app append out")).await;
    site.change([limit_prefix(200_000)]).await;
    let kv = site.kv("app");
    let out = site.log.topic("out");
    kv.create_feed("feed", "app/", &out).await.unwrap();
    out.delete().await.unwrap();
    let mut written = 0;
    while kv.set("app/a", vec![0; 100_000]).await.is_ok() {
        written += 1;
        assert!(written < 15);
    }
    assert!(written >= 2 && redis(&kv, "set app/a 1").await.starts_with("-OOM"));
    let appended = kv.txn().then_append(&out, Record::new("")).await;
    assert_eq!(appended.unwrap_err().code(), ErrorCode::QuotaExceeded);
    kv.set("free/a", "").await.unwrap();
    kv.clear("app/a").await.unwrap();
    site.kv.discard_pending("out", u64::MAX).await.unwrap();
    kv.set("app/a", "").await.unwrap();
}
