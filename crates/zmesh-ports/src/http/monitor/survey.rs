//! Shell: Asks the nodes of this site for their status, and the log for its topics.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use tokio::task::JoinSet;
use zmesh_base::erased;
use zmesh_base::limit::{CONSOLE_NODES, CONSOLE_SURVEYED_NODES};
use zmesh_mesh::RequestError;
use zmesh_mesh::internals::*;
use zmesh_node::Node;

use super::conditions::MirrorFact;
use super::roster::{Answer, Sighting};
use crate::host::Host;
use crate::http::consumers::{Consumers, GroupSource};
use crate::log::{self, Log};
use crate::mirror;
use crate::replica::Client;
use crate::status::{AskError, Build, Overview, overview};

/// The timeout for a peer's response.
const PEER_TIMEOUT: Duration = Duration::from_secs(1);
/// A report grows with the mesh, so beyond this many nodes, those that are no members take turns.
/// Parsing all reports concurrently would exceed [`PEER_TIMEOUT`], and they would count as silent.
const ASKED_MAX: usize = 32;
/// The label of a node that has a replica.
const MEMBER_LABEL: &str = "_members";
/// The label of a command of the CLI, which is no service.
const VISITOR_LABEL: &str = "_site.visitor";

/// The node that surveys the mesh.
#[derive(Debug)]
pub(super) struct Surveyor {
    node: Node,
    host: Option<Host>,
    build: Build,
    surveys: AtomicUsize,
}

impl Surveyor {
    pub(super) fn new(node: &Node, host: Option<&Host>, build: Build) -> Self {
        Self { node: node.clone(), host: host.cloned(), build, surveys: AtomicUsize::new(0) }
    }

    /// Returns this node and those that it reaches. Nodes of other sites are not queried.
    #[erased]
    pub(super) async fn nodes(&self) -> Vec<Sighting> {
        let log = self.host.as_ref().map(Host::log).unwrap_or_default();
        let store = self.host.as_ref().map(Host::store);
        let own = Overview::of(&self.node, store, log, self.build.clone()).await;
        let mut peers = own.status.peers.clone();
        peers.retain(|peer| !peer.labels.contains_key(VISITOR_LABEL));
        peers.sort_by_key(|peer| (!peer.labels.contains_key(MEMBER_LABEL), peer.address.is_none()));
        let mut queries = JoinSet::new();
        let mut found = Vec::new();
        let linked = peers
            .into_iter()
            .map(|it| (it.is_in_other_site().then(|| it.node.clone()), it.node, it.labels));
        let remote = own
            .remote
            .iter()
            .cloned()
            .map(|it| (it.is_in_other_site().then_some(it.via), it.node, it.labels));
        let all = Vec::from_iter(linked.chain(remote));
        let of_site = all.iter().filter(|it| it.0.is_none()).count().min(CONSOLE_SURVEYED_NODES);
        let turns = of_site.div_ceil(ASKED_MAX).max(1);
        let turn = self.surveys.fetch_add(1, Ordering::Relaxed) % turns;
        let mut numbers = 0..of_site;
        for (via, node, labels) in all {
            let number = if via.is_none() { numbers.next() } else { None };
            let is_asked =
                number.is_some_and(|it| it % turns == turn || labels.contains_key(MEMBER_LABEL));
            let answer = if number.is_some() { Answer::NotAsked } else { Answer::Unavailable };
            let sighting = Sighting { node, labels, via, answer };
            if is_asked {
                queries.spawn(ask(self.node.clone(), sighting));
            } else {
                found.push(sighting)
            }
        }
        found.truncate(CONSOLE_NODES - queries.len());
        found.extend(queries.join_all().await);
        let node = own.status.node.clone();
        let labels = own.status.labels.clone();
        found.push(Sighting { node, labels, via: None, answer: Answer::Report(Box::new(own)) });
        found
    }

    /// Returns the mirrors whose target is this cluster.
    pub(super) async fn mirrors(&self) -> Vec<MirrorFact> {
        let fact = |it: mirror::Report| MirrorFact {
            has_stopped: it.state == mirror::State::NoContact,
            silent: it.status.silent,
            behind: it.behind,
        };
        let reports = async {
            match &self.host {
                Some(host) => {
                    mirror::known_with_log(host.store(), &[], self.node.wall().unix_ms()).await
                }
                None => mirror::reports(&self.node).await.unwrap_or_default(),
            }
        };
        let reports = tokio::time::timeout(PEER_TIMEOUT, reports).await.unwrap_or_default();
        reports.into_iter().map(fact).collect()
    }

    /// Returns the topics and consumer groups of the whole log, and whether a quorum has confirmed
    /// them. Without a quorum, only a member knows any.
    pub(super) async fn topics(&self) -> Option<(Consumers, bool)> {
        let local = self.host.as_ref().map(Host::log).unwrap_or_default();
        let count = match u16::try_from(local.len()) {
            Ok(count @ 1..) => count,
            _ => Log::new(&self.node).with_timeout(PEER_TIMEOUT).group_count().await.ok()?,
        };
        let leaders = Vec::from_iter((0..count).map(|group| {
            let client = Client::new(&self.node, log::service(group)).with_timeout(PEER_TIMEOUT);
            GroupSource::Remote(Box::new(client))
        }));
        let is_current =
            !join_all(leaders.iter().map(GroupSource::responds)).await.contains(&false);
        let sources = if local.is_empty() {
            is_current.then_some(leaders)?
        } else {
            local.iter().cloned().map(GroupSource::Local).collect()
        };
        Some((Consumers::of(&sources, self.node.wall().unix_ms()).await, is_current))
    }
}

async fn ask(node: Node, sighting: Sighting) -> Sighting {
    let answer = match overview(&node, &sighting.node, PEER_TIMEOUT).await {
        Ok(report) => Answer::Report(Box::new(report)),
        // A node of another implementation may have no status.
        Err(AskError::Answer { .. } | AskError::Request(RequestError::Handler { .. })) => {
            Answer::Unavailable
        }
        Err(_) => Answer::Silent,
    };
    Sighting { answer, ..sighting }
}
