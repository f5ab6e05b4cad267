//! Shell: Moves the store's outbox to the log, while this node leads the store.
//!
//! Each lane has its own task, so a topic that refuses its records delays no other. The relay keeps
//! no state: the log recognizes what it has received, and a confirmation that is repeated removes
//! nothing more. So it can be cancelled anywhere, and one that is deposed does no harm.
//!
//! Invariant: an entry is confirmed only after the log has committed it.

mod lane;
mod sweep;

use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;

use tokio::task::{AbortHandle, JoinSet};
use zmesh_base::future::boxed;
use zmesh_member::Replica;
use zmesh_member::leader_task::{Leader, LeaderTask, TaskError, spawn_leader_task};
use zmesh_node::Node;

use crate::codec::Row;
use crate::kv::command::outbox::{Backlog, BacklogList, Lane};
use crate::kv::table::ListBacklogs;
use crate::log::{group_of, service};
use crate::replica::Client;

/// The timeout of one operation on the log.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The running relay of one node. Dropping it stops it.
#[derive(Debug)]
pub(crate) struct Relay([AbortHandle; 2]);

/// The relay's ways to the log.
#[derive(Clone, Debug)]
struct RelayClients {
    node: Node,
    log: Vec<LogGroup>,
}

/// The ways to one Raft group of the log.
#[derive(Clone, Debug)]
struct LogGroup {
    local: Client,
    /// For a new member, which may lead the store before this Raft group has added it. Its replica
    /// then does not know the agreed level.
    remote: Client,
}

impl Relay {
    /// Starts relaying from a replica of the store to the replicas of the log.
    pub(crate) fn start(node: &Node, store: &Replica, log: &[Replica]) -> Self {
        let group = |(group, replica)| LogGroup {
            local: Client::local(node, service(group), replica).with_timeout(TIMEOUT),
            remote: Client::new(node, service(group)).with_timeout(TIMEOUT),
        };
        let log = (0..).zip(log).map(group).collect();
        let clients = RelayClients { node: node.clone(), log };
        let sweep = sweep::OutboxSweep(clients.clone());
        let lanes = spawn_leader_task(store, move || LaneDispatcher::new(clients.clone()));
        Self([lanes, spawn_leader_task(store, move || sweep.clone())])
    }
}

impl RelayClients {
    /// The client of a topic's Raft group, if the cluster has a log.
    fn log_of(&self, topic: &[u8]) -> Option<&Client> {
        let groups = u16::try_from(self.log.len()).ok().filter(|groups| *groups > 0)?;
        let group = self.log.get(usize::from(group_of(&String::from_utf8_lossy(topic), groups)))?;
        // A replica that is still joining knows no leader to forward to.
        Some(if group.local.cluster().is_some() { &group.local } else { &group.remote })
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.0.iter().for_each(AbortHandle::abort);
    }
}

/// Keeps a subtask running for every lane that has entries.
struct LaneDispatcher {
    clients: RelayClients,
    /// Each running lane, and whether it has grown since its subtask started.
    running: BTreeMap<Lane, bool>,
    subtasks: JoinSet<Lane>,
    /// The revision of the store up to which the backlogs are known.
    seen: u64,
}

impl LaneDispatcher {
    fn new(clients: RelayClients) -> Self {
        Self { clients, running: BTreeMap::new(), subtasks: JoinSet::new(), seen: 0 }
    }

    fn start(&mut self, store: &Leader, lane: Lane) {
        let is_running = self.running.contains_key(&lane);
        self.running.insert(lane.clone(), is_running);
        if !is_running {
            self.subtasks.spawn(boxed(lane::drain(store.clone(), self.clients.clone(), lane)));
        }
    }
}

impl LeaderTask for LaneDispatcher {
    const NAME: &'static str = "outbox relay";

    /// Waits for topics that got work, and meanwhile restarts the lanes that grew as they finished.
    async fn step(&mut self, store: &Leader) -> Result<(), TaskError> {
        let mut news = pin!(store.wait(ListBacklogs { after: self.seen }.request()?));
        let response = loop {
            tokio::select! {
                biased;
                Some(Ok(lane)) = self.subtasks.join_next() => {
                    if self.running.remove(&lane) == Some(true) {
                        self.start(store, lane);
                    }
                }
                response = &mut news => break response?,
            }
        };
        let BacklogList { revision, backlogs } =
            ListBacklogs::response(&response).ok_or("invalid response")?;
        self.seen = revision;
        backlogs.into_iter().flat_map(lanes).for_each(|lane| self.start(store, lane));
        Ok(())
    }
}

/// The lanes of a topic that have work.
fn lanes(backlog: Backlog) -> impl Iterator<Item = Lane> {
    let has_work = [(false, backlog.records > 0 || backlog.is_copying), (true, backlog.acks > 0)];
    let lane = move |(is_acks, _)| Lane { topic: backlog.topic.clone().into(), is_acks };
    has_work.into_iter().filter(|(_, has_work)| *has_work).map(lane)
}
