//! The replicas check every operation on the store and the log under its caller's identity.
#![cfg(feature = "testing")]

mod quotas;
mod redis;
mod store;
mod topics;

use std::fmt::Debug;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use zmesh::Effect;
use zmesh::access::{Change, Identity};
use zmesh::kv::Kv;
use zmesh::log::Log;
use zmesh::testing::{TestCluster, TestClusterBuilder};
use zmesh_server::kv::redis::batch::{BatchEnd, Outcome, RedisBatch};
use zmesh_testkit::waiting::{DEADLINE, until};

/// A cluster with an enforced policy, and handles that may do everything.
struct Site {
    cluster: TestCluster,
    kv: Kv,
    log: Log,
}

impl Site {
    /// One member. The rules are separated by `;`.
    async fn start(rules: &str) -> Self {
        Self::of(TestCluster::builder(1), rules).await
    }

    async fn of(builder: TestClusterBuilder, rules: &str) -> Self {
        let cluster = builder.memory_disks().log_groups(1).start().await.unwrap();
        let kv = cluster.kv().with_timeout(DEADLINE);
        let log = cluster.log().with_timeout(DEADLINE);
        kv.state().await.unwrap();
        let site = Self { cluster, kv, log };
        let grants = rules.split(';').map(|rule| Change::Grant(rule.trim().parse().unwrap()));
        site.change(grants.chain([Change::Enforce(true)])).await;
        site
    }

    /// Changes the policy, and waits until all members apply it.
    async fn change(&self, changes: impl IntoIterator<Item = Change>) {
        let access = self.cluster.client().access().with_timeout(DEADLINE);
        let revision = access.change(changes).await.unwrap();
        for at in (0..self.cluster.nodes()).filter(|at| self.cluster.is_running(*at)) {
            let policy = || self.cluster.node(at).access().policy();
            until("the new policy", async || (policy().revision() == revision).then_some(())).await;
        }
    }

    async fn withdraw(&self, rule: &str) {
        self.change([Change::Withdraw(rule.parse().unwrap())]).await;
    }

    fn kv(&self, name: &str) -> Kv {
        self.kv.on_behalf_of(client(name))
    }

    fn log(&self, name: &str) -> Log {
        self.log.on_behalf_of(client(name))
    }
}

fn client(name: &str) -> Identity {
    format!("{name}:client").parse().unwrap()
}

#[track_caller]
fn denied<T: Debug>(result: Result<T, impl Debug + std::fmt::Display>) {
    let error = result.unwrap_err().to_string();
    assert!(error.starts_with("REFUSED") && error.contains(" may not "), "{error}");
}

/// A batch of Redis commands, which are separated by `;`. A `~` stands for a space within a word.
fn batch(text: &str) -> RedisBatch {
    let words =
        |line: &str| line.split_whitespace().map(|it| it.replace('~', " ").into()).collect();
    let commands = text.split(';').map(words).collect();
    // The seed names new collections, so no two batches may share it.
    static SEED: AtomicU64 = AtomicU64::new(1);
    let seed = fastrand::Rng::with_seed(SEED.fetch_add(1, Ordering::Relaxed)).u64(..);
    RedisBatch { database: Some(0), seed, commands, ..RedisBatch::default() }
}

/// The replies to a batch on one line, or the code of its error.
async fn run(kv: &Kv, batch: &RedisBatch) -> String {
    let is_scripted = batch.commands.iter().any(|words| words[0] == "eval");
    let bytes: Bytes = if is_scripted { batch.encode_scripted() } else { batch.encode() };
    match kv.client().command(bytes).await {
        Ok((_, applied)) => match Outcome::decode(applied.response).unwrap() {
            Outcome { end: BatchEnd::Failed(error), .. } => error.text().to_owned(),
            Outcome { replies, .. } => {
                let text = String::from_utf8_lossy(&replies.concat()).into_owned();
                let lines = text.lines().filter(|line| !line.starts_with(['$', '*']));
                lines.collect::<Vec<_>>().join(" ")
            }
        },
        Err(error) => {
            assert_eq!(error.effect(), Effect::None, "{error}");
            error.code().to_string()
        }
    }
}

async fn redis(kv: &Kv, text: &str) -> String {
    run(kv, &batch(text)).await
}
