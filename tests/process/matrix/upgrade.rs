//! The rolling upgrade from the last release in `.ci/steps/releases`, with every kind of data.
//!
//! This build stands in for the release by supporting only its feature level, unless
//! `ZMESH_CHAOS_OLDER` names the binary of the release.

use std::path::PathBuf;

use zmesh::Node;
use zmesh::replica::Client;
use zmesh::testing::TestCluster;
use zmesh_replica::FEATURE_LEVEL;
use zmesh_testkit::processes::Processes;
use zmesh_testkit::waiting::{DEADLINE, until};

use super::data::{read_all, write_all};
use super::operations::{Evidence, OLD};
use super::site::{Clients, Site};

const MEMBERS: usize = 3;

pub(super) async fn from_last_release() -> Evidence {
    match std::env::var_os("ZMESH_CHAOS_OLDER") {
        Some(binary) => from_binary(binary.into()).await,
        None => from_stand_in().await,
    }
}

fn last_released_level() -> u32 {
    let last_release = include_str!("../../../.ci/steps/releases").lines().last().unwrap();
    last_release.split_whitespace().nth(2).unwrap().parse().unwrap()
}

async fn from_stand_in() -> Evidence {
    let level = last_released_level();
    let mut site =
        Site::of(TestCluster::builder(MEMBERS).memory_disks().feature_level(level)).await;
    wait_for_announced_level(site.cluster.client(), level).await;
    let before = write_all(&mut site.clients, OLD).await;
    site.cluster.upgrade();
    for member in 0..MEMBERS {
        site.wait_for_level(level).await;
        site.cluster.stop(member).await;
        site.cluster.restart(member).await.unwrap();
        site.cluster.wait_healthy(DEADLINE).await.unwrap();
    }
    site.wait_for_level(FEATURE_LEVEL).await;
    Evidence { before, ..read_upgraded(site.cluster.client(), &site.clients).await }
}

async fn from_binary(binary: PathBuf) -> Evidence {
    let mut cluster = Processes::describe(MEMBERS, &["--log-groups", "1"]);
    let level = last_released_level();
    for member in 0..cluster.count() {
        cluster.set_build(member, Some(binary.clone()));
        cluster.spawn(member).await;
    }
    let node = cluster.client("matrix", 0).await;
    wait_for_announced_level(&node, level).await;
    let mut clients = Clients::of(&node, None);
    let before = write_all(&mut clients, OLD).await;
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
    Evidence { after: read_all(clients, OLD).await, ..Evidence::default() }
}

async fn wait_for_announced_level(node: &Node, level: u32) {
    for service in ["kv", "log0"] {
        let client = Client::new(node, service);
        let is_agreed = async || (client.agreed_level() == level).then_some(());
        until(&format!("feature level {level} of {service}"), is_agreed).await;
    }
}
