//! The nodes of the mesh as the surveys have found them, including those that are gone.
//!
//! Pure. A member stays listed until it is removed from the cluster, and a service for an hour.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::Serialize;
use zmesh_base::limit::CONSOLE_LEFT_NODES;
use zmesh_client::backup;
use zmesh_mesh::peers::{SUBSCRIBES_LABEL, UPLINK_LABEL};
use zmesh_protocol::labels::Labels;

use super::figures::{self, TERM};
use super::history::NamedFigures;
use super::links::NodeLinks;
use crate::id::NodeId;
use crate::status::{Overview, ReplicaStatus, Running};
use crate::time::Time;

/// How long a service that has left stays listed.
const LEFT_KEPT: Duration = Duration::from_secs(3_600);
/// The most relayed peers that are kept for one node. All of them would be the square of the mesh.
const RELAYED_MAX: usize = 20;
/// The maximum length of each list that is kept of a report.
const ROWS_MAX: usize = 100;

/// What one survey has found of a node.
#[derive(Debug)]
pub(super) struct Sighting {
    pub(super) node: NodeId,
    pub(super) labels: Labels,
    /// For a node of another site, the peer that leads there.
    pub(super) via: Option<NodeId>,
    pub(super) answer: Answer,
}

/// A node's response to the request for its status.
#[derive(Debug)]
pub(super) enum Answer {
    Report(Box<Overview>),
    /// It is not its turn, so its last answer stands.
    NotAsked,
    Silent,
    /// It is never asked, or has no status.
    Unavailable,
}

/// Whether a node is there.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Presence {
    /// It has no link to this node.
    Gone,
    /// It has a link, but does not respond.
    Silent,
    Up,
}

/// A node that is or was in the mesh.
#[derive(Debug, Serialize)]
pub(in crate::http) struct RosterNode {
    pub(super) node: NodeId,
    pub(super) presence: Presence,
    pub(super) is_member: bool,
    labels: Labels,
    via: Option<NodeId>,
    /// What it knows about scheduled backups, if it has a target for them.
    pub(super) backup: Option<backup::BackupState>,
    /// Empty unless it has responded to the last survey.
    pub(super) figures: NamedFigures,
    /// The last report, without its lists of other nodes.
    pub(in crate::http) status: Option<Overview>,
    /// The number of its relayed peers in this site, of which `status` lists the first.
    relayed: usize,
    /// Whether the survey before the last has found it silent.
    #[serde(skip)]
    was_silent: bool,
    /// When it was last up.
    #[serde(skip)]
    pub(in crate::http) seen: Option<Time>,
    /// Its links according to the last report.
    #[serde(skip)]
    links: NodeLinks,
    /// The reports of the last two steps, older first. Rates are measured from the older one.
    #[serde(skip)]
    earlier: Vec<Overview>,
}

/// The link between two nodes.
#[derive(Debug, Serialize)]
pub(in crate::http) struct RosterLink<'a> {
    nodes: [&'a NodeId; 2],
    /// The messages per second that each of them sends to the other, if it reports that.
    rates: [Option<f64>; 2],
    /// The first relay.
    #[serde(skip_serializing_if = "Option::is_none")]
    via: Option<&'a NodeId>,
}

/// All known nodes.
#[derive(Debug, Default)]
pub(in crate::http) struct NodeRoster {
    nodes: BTreeMap<NodeId, RosterNode>,
    /// The members according to the most recent replica of the store that has responded.
    members: BTreeSet<NodeId>,
    /// When the last survey ended.
    pub(in crate::http) surveyed: Time,
}

impl NodeRoster {
    /// Applies the result of a survey.
    pub(super) fn update(&mut self, now: Time, sightings: Vec<Sighting>) {
        self.surveyed = now;
        for known in self.nodes.values_mut() {
            known.was_silent = known.presence == Presence::Silent;
            known.presence = Presence::Gone;
            known.figures = NamedFigures::new();
        }
        let silent = silent_peers(&sightings);
        for mut sighting in sightings {
            let is_silent =
                sighting.via.iter().chain([&sighting.node]).any(|it| silent.contains(it));
            if is_silent && matches!(sighting.answer, Answer::NotAsked | Answer::Unavailable) {
                sighting.answer = Answer::Silent;
            }
            self.entry(&sighting.node).update(now, sighting);
        }
        if let Some(members) = self.membership() {
            self.members = members;
        }
        for member in self.members.clone() {
            self.entry(&member);
        }
        let mut left = 0;
        self.nodes.retain(|node, known| {
            let has_replica = known.report().is_some_and(|it| it.status.replica.is_some());
            known.is_member = has_replica || self.members.contains(node);
            if known.is_member || known.presence != Presence::Gone {
                return true;
            }
            let is_kept =
                known.is_service() && known.seen.is_some_and(|seen| now - seen < LEFT_KEPT);
            left += usize::from(is_kept);
            is_kept && left <= CONSOLE_LEFT_NODES
        });
    }

    /// Ends a step of the history. The figures then cover the time since the previous one.
    pub(super) fn step(&mut self) {
        for known in self.nodes.values_mut() {
            let Some(report) = known.report().cloned() else { continue };
            known.earlier.drain(..known.earlier.len().saturating_sub(1));
            known.earlier.push(report);
            known.links.step();
            known.measure();
        }
    }

    pub(in crate::http) fn nodes(&self) -> impl Iterator<Item = &RosterNode> {
        self.nodes.values()
    }

    /// The links between listed nodes, or those of one node, the busiest first.
    pub(in crate::http) fn links(&self, of: Option<&str>) -> Vec<RosterLink<'_>> {
        let mut links = BTreeMap::new();
        for known in self.nodes().filter(|it| it.report().is_some()) {
            for (peer, via, rate) in known.links.rates() {
                let mut nodes = [&known.node, peer];
                let is_wanted = of.is_none_or(|name| nodes.iter().any(|it| it.as_str() == name));
                if is_wanted && self.nodes.contains_key(peer) {
                    nodes.sort();
                    let link = RosterLink { nodes, rates: [None; 2], via };
                    let sender = usize::from(nodes[0] == peer);
                    links.entry(nodes).or_insert(link).rates[sender] =
                        rate.map(|it| (it * 10.0).round() / 10.0);
                }
            }
        }
        let mut links = Vec::from_iter(links.into_values());
        let total = |link: &RosterLink<'_>| link.rates.iter().flatten().sum::<f64>();
        // Any two nodes of a site can reach each other, so a relayed link counts only while it is in use.
        links.retain(|link| link.via.is_none() || total(link) > 0.0);
        links.sort_by(|one, other| total(other).total_cmp(&total(one)));
        links
    }

    /// The reports of the nodes that have responded to the last survey.
    pub(super) fn reports(&self) -> impl Iterator<Item = &Overview> {
        self.nodes().filter_map(RosterNode::report)
    }

    /// Each replica of those nodes, with the names of its node and its Raft group.
    pub(super) fn replicas(&self) -> impl Iterator<Item = (&NodeId, &str, &ReplicaStatus)> {
        self.reports().flat_map(|Overview { status, .. }| {
            status.services().map(|(service, replica)| (&status.node, service, replica))
        })
    }

    /// Like [`replicas`](Self::replicas), but only those that are running.
    pub(super) fn running(&self) -> impl Iterator<Item = (&NodeId, &str, &Running)> {
        self.replicas().filter_map(|(node, service, it)| Some((node, service, it.running()?)))
    }

    /// The figures of the whole mesh: sums of rates, and the highest of other figures.
    pub(in crate::http) fn totals(&self) -> NamedFigures {
        let of_nodes = |name: &'static str| {
            self.nodes().filter_map(move |known| known.figures.get(name).copied())
        };
        let sums = ["commits", "errors", "lost", "requests"]
            .map(|name| (name, of_nodes(name).reduce(|sum, value| sum + value)));
        let highest = ["commit_p99", "evictions", "handler_p99", "store_bytes"]
            .map(|name| (name, of_nodes(name).reduce(f64::max)));
        let all = sums.into_iter().chain(highest);
        let mut totals: NamedFigures =
            all.filter_map(|(name, value)| Some((name.to_owned(), value?))).collect();
        for (_, service, replica) in self.running() {
            let term = totals.entry(format!("{TERM}{service}")).or_default();
            *term = term.max(replica.term as f64);
        }
        totals
    }

    /// The members according to the last survey, if it has found a replica of the store.
    fn membership(&self) -> Option<BTreeSet<NodeId>> {
        let stores = || self.reports().filter_map(|it| it.status.replica.as_ref());
        let latest = stores().filter_map(ReplicaStatus::running).max_by_key(|it| it.commit);
        if let Some(latest) = latest {
            return Some(latest.voters.iter().chain(&latest.learners).cloned().collect());
        }
        stores().find_map(|replica| match replica {
            ReplicaStatus::Forming { missing } => Some(missing.iter().cloned().collect()),
            ReplicaStatus::Doubtful | ReplicaStatus::Running(_) | ReplicaStatus::Stopped(_) => None,
        })
    }

    fn entry(&mut self, node: &NodeId) -> &mut RosterNode {
        self.nodes.entry(node.clone()).or_insert_with(|| RosterNode {
            node: node.clone(),
            presence: Presence::Gone,
            is_member: false,
            labels: Labels::new(),
            via: None,
            backup: None,
            figures: NamedFigures::new(),
            status: None,
            relayed: 0,
            was_silent: false,
            seen: None,
            links: NodeLinks::default(),
            earlier: Vec::new(),
        })
    }
}

impl RosterNode {
    /// The report of the last survey, if the node has responded to it.
    pub(super) fn report(&self) -> Option<&Overview> {
        self.status.as_ref().filter(|_| self.presence == Presence::Up)
    }

    fn update(&mut self, now: Time, Sighting { labels, via, answer, .. }: Sighting) {
        self.backup = backup::BackupState::of(&labels);
        self.labels = labels;
        self.via = via;
        self.status = match answer {
            Answer::Report(report) => {
                self.relayed = report.remote.iter().filter(|it| !it.is_in_other_site()).count();
                self.links.update(&report);
                Some(trimmed(*report, &self.node))
            }
            Answer::NotAsked if !self.was_silent => self.status.take(),
            Answer::NotAsked | Answer::Silent => {
                self.presence = Presence::Silent;
                return;
            }
            Answer::Unavailable => None,
        };
        self.presence = Presence::Up;
        self.seen = Some(now);
        let Some(report) = &self.status else { return };
        // A restart resets the counters.
        self.earlier.retain(|it| it.status.incarnation == report.status.incarnation);
        if self.earlier.is_empty() {
            self.earlier.push(report.clone());
        }
        self.measure();
    }

    /// Whether others depend on it, unlike on a script that only calls.
    fn is_service(&self) -> bool {
        let serves = |it: &Overview| !it.served.is_empty() || !it.workers.is_empty();
        self.status.as_ref().is_some_and(serves)
            || [SUBSCRIBES_LABEL, UPLINK_LABEL].iter().any(|it| self.labels.contains_key(*it))
    }

    fn measure(&mut self) {
        if let Some((report, before)) = self.status.as_ref().zip(self.earlier.first()) {
            self.figures = figures::of(report, before);
        }
    }
}

/// The nodes that are silent on all their links to the nodes that have reported. A survey does not
/// ask those of other sites.
fn silent_peers(sightings: &[Sighting]) -> BTreeSet<NodeId> {
    let mut is_silent = BTreeMap::new();
    for sighting in sightings {
        let Answer::Report(report) = &sighting.answer else { continue };
        for (peer, link) in report.links.iter().filter(|(_, link)| link.via.is_none()) {
            *is_silent.entry(peer).or_insert(true) &= link.is_silent;
        }
    }
    is_silent.into_iter().filter(|it| it.1).map(|(peer, _)| peer.clone()).collect()
}

/// Removes from the report of `node` what grows with the size of the mesh, and any other name.
fn trimmed(mut report: Overview, node: &NodeId) -> Overview {
    report.status.node = node.clone();
    report.status.peers = Vec::new();
    report.links.clear();
    report.workers.truncate(ROWS_MAX);
    report.remote.retain(|it| !it.is_in_other_site());
    report.remote.truncate(RELAYED_MAX);
    report.remote.shrink_to_fit();
    report.remote.iter_mut().for_each(|it| it.labels.clear());
    report.status.drops.retain(|_, count| *count > 0);
    report.status.log.truncate(usize::from(crate::log::GROUPS_MAX));
    report.status.machines = report.status.machines.into_iter().take(ROWS_MAX).collect();
    report.served.truncate(ROWS_MAX);
    report.unlinked.truncate(ROWS_MAX);
    report
}
