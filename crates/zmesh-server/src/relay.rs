//! Shell: Moves the store's outbox to the log, while this node leads the store.
//!
//! Each lane has its own task, so a topic that refuses its records delays no other. The relay keeps
//! no state: the log recognizes what it has received, and a confirmation that is repeated removes
//! nothing more. So a deposed relay that continues for a while does no harm.
//!
//! Invariant: an entry is confirmed only after the log has committed it.

mod lane;
mod sweep;

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::task::{AbortHandle, JoinSet};
use zmesh_base::feature::Feature;

use crate::codec::Row;
use crate::consensus::Role;
use crate::kv::command::outbox::{Backlog, BacklogList, Lane};
use crate::kv::table::ListBacklogs;
use crate::log::{group_of, service};
use crate::node::Node;
use crate::replica::{Client, Replica};

/// The timeout of one operation on the log or the store.
const TIMEOUT: Duration = Duration::from_secs(5);
/// How long one query waits for new entries.
const LONG_POLL: Duration = Duration::from_secs(600);
/// The delay before a failed query is repeated.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The running relay of one node. Dropping it stops it.
#[derive(Debug)]
pub(crate) struct Relay(AbortHandle);

/// The two ends of the relay.
#[derive(Clone, Debug)]
struct Ends {
    node: Node,
    store: Replica,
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
        let ends = Ends { node: node.clone(), store: store.clone(), log };
        let task = node.spawn(async move {
            tokio::select! {
                biased;
                _ = ends.store.stopped() => {}
                () = ends.node.stopped() => {}
                () = while_leading(&ends) => {}
            }
        });
        Self(task.abort_handle())
    }
}

impl Ends {
    /// The client of a topic's Raft group, if the cluster has a log.
    fn log_of(&self, topic: &[u8]) -> Option<&Client> {
        let groups = u16::try_from(self.log.len()).ok().filter(|groups| *groups > 0)?;
        let group = self.log.get(usize::from(group_of(&String::from_utf8_lossy(topic), groups)))?;
        Some(if Feature::Outbox.is_enabled_at(group.local.agreed_level()) {
            &group.local
        } else {
            &group.remote
        })
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.0.abort();
    }
}

async fn while_leading(ends: &Ends) {
    let mut leadership = ends.store.leadership_in_order();
    loop {
        if leadership.wait_for(|now| now.role == Some(Role::Leader)).await.is_err() {
            return;
        }
        tokio::select! {
            biased;
            _ = leadership.wait_for(|now| now.role != Some(Role::Leader)) => {}
            () = dispatch(ends) => {}
            () = sweep::run(ends) => {}
        }
    }
}

/// Keeps a task running for every lane that has entries.
async fn dispatch(ends: &Ends) {
    // Each running lane, and whether it has grown since its task started.
    let mut running = BTreeMap::<Lane, bool>::new();
    let mut tasks = JoinSet::new();
    let mut news = Box::pin(backlogs(&ends.store, 0));
    loop {
        let lanes = tokio::select! {
            biased;
            Some(Ok(lane)) = tasks.join_next() => {
                Vec::from_iter((running.remove(&lane) == Some(true)).then_some(lane))
            }
            (revision, found) = &mut news => {
                news.set(backlogs(&ends.store, revision));
                found.into_iter().flat_map(lanes).collect()
            }
        };
        for lane in lanes {
            running.entry(lane.clone()).and_modify(|has_grown| *has_grown = true).or_insert_with(
                || {
                    tasks.spawn_on(lane::drain(ends.clone(), lane), ends.node.runtime());
                    false
                },
            );
        }
    }
}

/// Waits for topics that got work after a revision, and returns them with the store's revision.
async fn backlogs(store: &Replica, after: u64) -> (u64, Vec<Backlog>) {
    loop {
        let answer = store
            .wait(ListBacklogs { after }.request().expect("the query has no limits"), LONG_POLL)
            .await;
        match answer.map(|applied| ListBacklogs::response(&applied.response)) {
            Ok(Some(BacklogList { revision, backlogs })) => return (revision, backlogs),
            Ok(_) | Err(_) => tokio::time::sleep(RETRY_DELAY).await,
        }
    }
}

/// The lanes of a topic that have work.
fn lanes(backlog: Backlog) -> impl Iterator<Item = Lane> {
    let has_work = [(false, backlog.records > 0 || backlog.is_copying), (true, backlog.acks > 0)];
    let lane = move |(is_acks, _)| Lane { topic: backlog.topic.clone().into(), is_acks };
    has_work.into_iter().filter(|(_, has_work)| *has_work).map(lane)
}
