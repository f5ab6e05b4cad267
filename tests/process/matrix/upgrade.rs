//! Rolling upgrades from the releases in `.ci/steps/releases`, with every kind of data that each has.
//!
//! This build stands in for a release by supporting only its feature level. If `ZMESH_CHAOS_OLDER`
//! names the binary of the last release, the column of the matrix starts from that instead.

use std::collections::BTreeSet;
use std::path::PathBuf;

use zmesh::Node;
use zmesh::replica::{Client, FEATURE_LEVEL};
use zmesh::testing::TestCluster;
use zmesh_testkit::processes::Processes;
use zmesh_testkit::scale;
use zmesh_testkit::waiting::{DEADLINE, until};

use super::Data;
use super::data::{TTL, read_all, write_all};
use super::operations::{Evidence, OLD};
use super::site::{Clients, Site};

/// These raise the feature level even while the last release has the current one. The first release
/// lacks most kinds of data, so only `tests/python/released` checks it.
#[tokio::test]
async fn upgrades_from_earlier_releases_keep_their_data() {
    let is_earlier = |it: &u32| *it < last_released_level() && Data::Hash.exists_at(*it);
    for level in released_levels().into_iter().filter(is_earlier) {
        let Evidence { before, after, .. } = from_level(level).await;
        assert_eq!(after, before, "from feature level {level}");
    }
}

pub(super) async fn from_last_release() -> Evidence {
    match std::env::var_os("ZMESH_CHAOS_OLDER") {
        Some(binary) => from_binary(binary.into()).await,
        None => from_level(last_released_level()).await,
    }
}

pub(super) fn last_released_level() -> u32 {
    released_levels().pop_last().unwrap()
}

fn released_levels() -> BTreeSet<u32> {
    let releases =
        include_str!("../../../.ci/steps/releases").lines().filter(|it| !it.starts_with('#'));
    releases.filter_map(|it| it.split_whitespace().nth(2)).map(|it| it.parse().unwrap()).collect()
}

async fn from_level(level: u32) -> Evidence {
    // Outside the full tier, only the newest step pays for three members.
    let members = if level + 1 == FEATURE_LEVEL { 3 } else { scale(1, 3) };
    let mut site =
        Site::of(TestCluster::builder(members).memory_disks().feature_level(level)).await;
    wait_for_announced_level(site.cluster.client(), level).await;
    let before = write_all(&mut site.clients, OLD, level).await;
    site.cluster.upgrade();
    for member in 0..members {
        site.wait_for_level(level).await;
        site.cluster.stop(member).await;
        site.cluster.restart(member).await.unwrap();
        site.cluster.wait_healthy(DEADLINE).await.unwrap();
    }
    site.wait_for_level(FEATURE_LEVEL).await;
    Evidence { before, ..read_upgraded(site.cluster.client(), &site.clients).await }
}

async fn from_binary(binary: PathBuf) -> Evidence {
    let mut cluster = Processes::describe(3, &["--log-groups", "1"]);
    let level = last_released_level();
    for member in 0..cluster.count() {
        cluster.set_build(member, Some(binary.clone()));
        cluster.spawn(member).await;
    }
    let node = cluster.client("matrix", 0).await;
    wait_for_announced_level(&node, level).await;
    let mut clients = Clients::of(&node, None);
    let before = write_all(&mut clients, OLD, level).await;
    for member in 0..cluster.count() {
        assert_eq!(read_all(&clients, OLD).await, before, "with {member} upgraded members");
        cluster.stop(member).await;
        cluster.set_build(member, None);
        cluster.spawn(member).await;
    }
    Evidence { before, ..read_upgraded(&node, &clients).await }
}

async fn read_upgraded(node: &Node, clients: &Clients) -> Evidence {
    wait_for_announced_level(node, FEATURE_LEVEL).await;
    // A write starts the replicated clock, if nothing else has.
    clients.kv.set("other", "value").ttl(TTL).await.unwrap();
    Evidence { after: read_all(clients, OLD).await, ..Evidence::default() }
}

async fn wait_for_announced_level(node: &Node, level: u32) {
    for service in ["kv", "log0"] {
        let client = Client::new(node, service);
        let is_agreed = async || (client.agreed_level() == level).then_some(());
        until(&format!("feature level {level} of {service}"), is_agreed).await;
    }
}
