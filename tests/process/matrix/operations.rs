//! The columns of the matrix: each runs one operation on a cluster that has every kind of data.

use std::collections::BTreeMap;
use std::time::Duration;

use zmesh::dump::{Import, Reader};
use zmesh::kv::{self, Failure, Limits};
use zmesh::log::Record;
use zmesh::mirror::{self, ClusterMirror, State};
use zmesh::replica::{Admin, Options, Replica};
use zmesh::testing::TestCluster;
use zmesh_replica::FEATURE_LEVEL;
use zmesh_server::internals::*;
use zmesh_storage::wal;
use zmesh_testkit::waiting::{DEADLINE, change, status, until};

use super::data::{Reading, TTL, read_all, write_all};
use super::site::{Clients, Site, zmesh};
use super::{Data, Omission, Operation, upgrade};

/// The set of items that exists before the operation.
pub(super) const OLD: &str = "old";

/// What was observed of one operation.
#[derive(Default)]
pub(super) struct Evidence {
    pub(super) before: BTreeMap<Data, Reading>,
    pub(super) after: BTreeMap<Data, Reading>,
    /// The errors of writes.
    pub(super) errors: BTreeMap<Data, String>,
    /// How many items the operation said that it left out.
    pub(super) reported: BTreeMap<Omission, u64>,
}

pub(super) async fn run(operation: Operation) -> Evidence {
    match operation {
        Operation::Dump => dump(&[&[]]).await,
        Operation::PrefixDump => {
            dump(&[
                &["--prefix", OLD],
                &["--prefix", "_document"],
                &["--prefix", "_lock/"],
                &["--prefix", "_result/"],
            ])
            .await
        }
        Operation::Restore => restore(false).await,
        Operation::Merge => restore(true).await,
        Operation::Failover => failover().await,
        Operation::CatchUp => catch_up().await,
        Operation::Upgrade => upgrade::from_last_release().await,
        Operation::Recovery => recovery().await,
        Operation::FullStore => full_store().await,
    }
}

impl Evidence {
    /// Writes every kind of data.
    async fn begin(site: &mut Site) -> Self {
        Self { before: write_all(&mut site.clients, OLD).await, ..Self::default() }
    }

    /// Reads every kind of data back.
    async fn end(self, clients: &Clients) -> Self {
        Self { after: read_all(clients, OLD).await, ..self }
    }

    /// Runs `zmesh dump`, notes what it reports, and returns the path of the file.
    async fn dump(&mut self, site: &Site, flags: &[&str]) -> String {
        let file = site.cluster.dir().join(format!("dump{}", flags.concat().replace('/', "")));
        let file = file.to_str().unwrap();
        let summary = site.zmesh(&[&["dump", file], flags].concat()).await.unwrap();
        assert_eq!(summary["omitted"]["cursors"], 0);
        let leased = summary["omitted"]["leased_keys"].as_u64().unwrap();
        *self.reported.entry(Omission::LeasedKey).or_default() += leased;
        file.to_owned()
    }
}

/// Takes a dump with each list of flags, and reads them by importing them with the library.
async fn dump(dumps: &[&[&str]]) -> Evidence {
    let (mut source, target) = tokio::join!(Site::start(), Site::start());
    let mut evidence = Evidence::begin(&mut source).await;
    source.clients.redis("other", "SADD KEY member").await.unwrap();
    for flags in dumps {
        let text = std::fs::read(evidence.dump(&source, flags).await).unwrap();
        let open = || Reader::new(&text[..]);
        let counts = open().unwrap().check(&mut |_| {}).unwrap();
        let mut import = Import::new(target.cluster.client()).merge();
        import.check(open).await.unwrap();
        import.run(open().unwrap(), counts, &mut |_, _, _| {}).await.unwrap();
        let has_other = target.clients.redis("other", "EXISTS KEY").await.unwrap() == ":1";
        assert_eq!(has_other, flags.is_empty(), "a key outside the prefix");
    }
    evidence.end(&target.clients).await
}

async fn restore(is_merge: bool) -> Evidence {
    let (mut source, target) = tokio::join!(Site::start(), Site::start());
    let mut evidence = Evidence::begin(&mut source).await;
    let file = evidence.dump(&source, &[]).await;
    if !is_merge {
        target.zmesh(&["restore", &file]).await.unwrap();
        return evidence.end(&target.clients).await;
    }
    for data in Data::ALL {
        data.write_rival(&target.clients, OLD).await.unwrap();
    }
    let rivals = read_all(&target.clients, OLD).await;
    let error = target.zmesh(&["restore", &file]).await.unwrap_err();
    assert!(error.contains("nothing was written"), "{error}");
    assert_eq!(read_all(&target.clients, OLD).await, rivals);
    target.zmesh(&["restore", &file, "--merge", "--yes"]).await.unwrap();
    // A feed finds no change in a repeated merge. It has no topic, so its records would wait.
    let kv = &target.clients.kv;
    let changes = target.clients.log.topic("changes");
    kv.create_feed("all", "", &changes).await.unwrap();
    changes.delete().await.unwrap();
    target.zmesh(&["restore", &file, "--merge", "--yes"]).await.unwrap();
    assert_eq!(kv.pending_records("changes").await.unwrap(), []);
    evidence.end(&target.clients).await
}

async fn failover() -> Evidence {
    let (mut source, target) = tokio::join!(Site::start(), Site::start());
    let evidence = Evidence::begin(&mut source).await;
    let topics = source.clients.log.topics("", "", 100).await.unwrap();
    let node = target.cluster.client();
    let mut running = tokio::task::JoinSet::new();
    let mirror = ClusterMirror::new(source.cluster.client(), node);
    running.spawn(async move { mirror.run().await });
    until("the copies", async || {
        let exited = running.try_join_next();
        assert!(exited.is_none(), "a mirror has exited: {exited:?}");
        let reports = zmesh_copies::mirror::reports(node).await.unwrap();
        let current =
            reports.iter().filter(|it| it.state == State::Following && it.status.lag == 0);
        (current.count() == topics.len() + 1).then_some(())
    })
    .await;
    let comparison = zmesh_copies::mirror::compare(source.cluster.client(), node).await.unwrap();
    assert!(comparison.differing.is_empty() && comparison.is_same_moment, "{comparison:?}");
    source.cluster.kill(0);
    for promotion in mirror::promote_all(node).await.unwrap().mirrors.into_values() {
        assert!(promotion.not_copied.is_empty() && promotion.expiring_keys == 0, "{promotion:?}");
    }
    let leased = target.clients.kv.get(Data::LeasedKey.name(OLD)).with_attributes().await.unwrap();
    assert!(leased.and_then(|(_, attributes)| attributes.ttl) <= Some(TTL));
    evidence.end(&target.clients).await
}

async fn catch_up() -> Evidence {
    const ABSENT: usize = 2;
    let options = Options {
        snapshot_bytes: 128 << 10,
        repair_interval: Duration::from_millis(100),
        ..Options::default()
    };
    let wal = wal::Options { segment_bytes: 128 << 10, reserve_bytes: 0, ..Default::default() };
    let mut site = Site::of(TestCluster::builder(3).memory_disks().options(options).wal(wal)).await;
    site.clients.kv.state().await.unwrap();
    site.wait_for_level(FEATURE_LEVEL).await;
    site.cluster.stop(ABSENT).await;
    let evidence = Evidence::begin(&mut site).await;
    truncate_logs(&site, ABSENT).await;

    site.cluster.restart(ABSENT).await.unwrap();
    site.cluster.wait_healthy(DEADLINE).await.unwrap();
    let cluster = &site.cluster;
    let id = site.cluster.id(ABSENT);
    for (service, replica) in cluster.host(ABSENT).replicas() {
        assert!(status(replica).await.unwrap().snapshots.installed > 0, "{service}");
        let admin = Admin::new(cluster.client(), service);
        change("leadership", async || admin.transfer(id, DEADLINE).await.map(drop)).await;
    }
    evidence.end(&Clients::of(cluster.node(ABSENT), Some(cluster.host(ABSENT)))).await
}

/// Writes filler until the first `members` members have all earlier entries only in snapshots.
async fn truncate_logs(site: &Site, members: usize) {
    let replicas = (0..members).flat_map(|member| site.cluster.host(member).replicas());
    let mut goals: Vec<(&Replica, u64)> = Vec::new();
    site.cluster.wait_healthy(DEADLINE).await.unwrap();
    for (_, replica) in replicas {
        goals.push((replica, status(replica).await.unwrap().last_index));
    }
    let topic = site.clients.log.topic("filler");
    let filler = vec![0; 32 << 10];
    for (replica, goal) in goals {
        until("truncation of the log", async || {
            if status(replica).await?.first_index > goal {
                return Some(());
            }
            site.clients.kv.set("filler", filler.clone()).await.unwrap();
            let appended = topic.append(Record::new(filler.clone())).await.unwrap();
            topic.trim(appended.first + 1).await.unwrap();
            None
        })
        .await;
    }
}

async fn recovery() -> Evidence {
    let mut site = Site::of(TestCluster::builder(1)).await;
    site.clients.kv.state().await.unwrap();
    let evidence = Evidence::begin(&mut site).await;
    let before = site.cluster.replica(0).cluster();
    site.cluster.kill(0);
    let old = site.cluster.data_dir(0).parent().unwrap().to_owned();
    let new = site.cluster.dir().join("recovered");
    let [from, to] = [&old, &new].map(|dir| dir.to_str().unwrap());
    zmesh(&["recover", from, "--to", to, "--force", "--yes"]).await.unwrap();
    std::fs::remove_dir_all(&old).unwrap();
    std::fs::rename(new, old).unwrap();
    site.cluster.restart(0).await.unwrap();
    site.cluster.wait_healthy(DEADLINE).await.unwrap();
    assert_ne!(site.cluster.replica(0).cluster(), before);
    evidence.end(&Clients::of(site.cluster.node(0), Some(site.cluster.host(0)))).await
}

/// Writes a second set of items to a full store, and compares it with the first.
async fn full_store() -> Evidence {
    const NEW: &str = "new";
    let mut site = Site::start().await;
    let mut evidence = Evidence::begin(&mut site).await;
    let kv = site.clients.kv.clone();
    let bytes_max = kv.state().await.unwrap().bytes + 1_000;
    kv.limits(Limits { bytes_max, ..Limits::default() }).await.unwrap();
    for number in 0.. {
        if let Err(error) = kv.set(format!("{number}"), "").await {
            assert_eq!(error, kv::Error::Failed(Failure::Quota { bytes_max }));
            break;
        }
    }
    assert!(kv.usage().await.unwrap().is_full);
    for data in Data::ALL {
        let revision = kv.state().await.unwrap().revision;
        if let Err(error) = data.write(&mut site.clients, NEW).await {
            assert_eq!(kv.state().await.unwrap().revision, revision, "{data:?} changed the store");
            evidence.errors.insert(*data, error.to_string());
        }
    }
    assert_eq!(read_all(&site.clients, OLD).await, evidence.before);
    let drain = "XREADGROUP GROUP g d STREAMS KEY >; XACK KEY g 2-1 3-1";
    let drained = site.clients.redis(&Data::Stream.name(OLD), drain).await.unwrap();
    assert!(drained.ends_with("; :2"), "{drained}");
    let mut after = read_all(&site.clients, NEW).await;
    // The new result was stored later, and so expires later.
    if let Some(result) = after.get_mut(&Data::JobResult) {
        result.lifetime = evidence.before[&Data::JobResult].lifetime;
    }
    Evidence { after, ..evidence }
}
