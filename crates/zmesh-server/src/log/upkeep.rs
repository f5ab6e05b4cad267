//! Shell: Runs a replica of a group of topics, and keeps its log small while it leads.
//!
//! The machine decides whether records have to be carried forward, and when a topic is worth a round of
//! compaction. This module asks it from time to time and proposes the commands. Whatever fails is tried again
//! the next time.

pub(super) mod cleaner;

use std::collections::hash_map::RandomState;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::command::Command;
use super::command::answer::Answer;
use super::command::query::Query;
use super::index::key_offsets::{KEYS_MAX, Latest};
use super::machine::LogMachine;
use crate::consensus::Role;
use crate::log::placement::service;
use crate::node::{Node, RegisterError};
use crate::replica::{Replica, ReplicaError, ReplicaSettings, WeakReplica};
use crate::wal::{Disk, RealDisk};
use cleaner::{Cleaner, RoundError, Step};

/// The most commands in a row; then other work has its turn.
const ROUNDS_MAX: usize = 1_000;
/// Pause between two of them, in which writes of clients find the quorum free.
const PAUSE: Duration = Duration::from_millis(5);
/// The longest that one of them may take.
const TIMEOUT: Duration = Duration::from_secs(5);

/// How the leader keeps the log small.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Upkeep {
    /// How often it checks [default: 5 s]. Larger: disk space is freed later. Smaller: more checks, which are
    /// cheap.
    pub every: Duration,
    /// Bytes that the log may have beyond twice what is kept [default: 64 MiB; at least 1 MiB]. Larger: more
    /// disk space, but less is written twice.
    pub slack_bytes: u64,
}

impl Default for Upkeep {
    fn default() -> Self {
        Self { every: Duration::from_secs(5), slack_bytes: 64 * 1024 * 1024 }
    }
}

/// Starts a replica of a group of topics on `node`, counted from 0: see [`Replica::start`].
///
/// # Panics
///
/// As [`Replica::start`]; and if the number of the group is too high.
pub fn start(node: &Node, group: u16, settings: ReplicaSettings) -> Replica {
    start_on(Arc::new(RealDisk), node, group, settings)
}

/// As [`start`], on a disk of the caller's choice.
///
/// # Panics
///
/// As [`start`].
pub fn start_on(
    disk: Arc<dyn Disk>,
    node: &Node,
    group: u16,
    settings: ReplicaSettings,
) -> Replica {
    try_start_on(disk, node, group, settings).expect("a node starts one replica of a group")
}

/// As [`start_on`], without a panic for a group that the node has already.
///
/// # Errors
///
/// [`RegisterError::Taken`]: the node has a replica of this group. Nothing was started.
///
/// # Panics
///
/// Outside a tokio runtime, and if the number of the group is too high.
pub fn try_start_on(
    disk: Arc<dyn Disk>,
    node: &Node,
    group: u16,
    settings: ReplicaSettings,
) -> Result<Replica, RegisterError> {
    let replica = Replica::try_start_on(disk, node, service(group), settings, LogMachine::new())?;
    keep(&replica, Upkeep::default());
    Ok(replica)
}

/// Makes a replica of a group of topics keep its log small while it leads, until it is gone. Records that are
/// kept, but lie before many that are not, are appended again; see [`Command::Carry`]. [`start`] already does
/// this.
///
/// # Panics
///
/// Outside a tokio runtime.
pub fn keep(replica: &Replica, upkeep: Upkeep) {
    let (weak, mut leadership) = (replica.downgrade(), replica.leadership());
    tokio::spawn(async move {
        loop {
            if leadership.wait_for(|now| now.role == Some(Role::Leader)).await.is_err() {
                return;
            }
            tokio::time::sleep(upkeep.every).await;
            // Compaction comes first, since dropped records need not be carried.
            if let Err(error) = compact(&weak).await {
                tracing::debug!(%error, "topics were not compacted");
            }
            if let Err(error) = carry(&weak, upkeep.slack_bytes).await {
                tracing::debug!(%error, "records were not carried forward");
            }
        }
    });
}

/// Compacts every topic that is worth it, once.
async fn compact(replica: &WeakReplica) -> Result<(), ReplicaError> {
    let mut after = Bytes::new();
    loop {
        let Some(Answer::Dirty(Some(dirty))) = ask(replica, &Query::Dirty { after }).await? else {
            return Ok(());
        };
        after = dirty.topic.clone();
        let topic = String::from_utf8_lossy(&after).into_owned();
        let hashes = [RandomState::new(), RandomState::new()];
        let mut cleaner = Cleaner::new(dirty, Latest::new(hashes, KEYS_MAX));
        match clean(replica, &mut cleaner).await? {
            Ok(()) => {
                let (before, left) = cleaner.bytes;
                tracing::debug!(topic, before, left, "a topic was compacted");
            }
            // It was trimmed or deleted meanwhile, or another replica leads; otherwise the next attempt
            // continues.
            Err(error) => tracing::info!(topic, %error, "a topic was not compacted"),
        }
    }
}

/// Runs the steps of a cleaner, with a pause after each.
async fn clean(
    replica: &WeakReplica,
    cleaner: &mut Cleaner<RandomState>,
) -> Result<Result<(), RoundError>, ReplicaError> {
    loop {
        let (index, answer) = match cleaner.step() {
            Step::Over => return Ok(Ok(())),
            Step::Ask(query) => (0, ask(replica, &query).await?),
            Step::Propose(command) => {
                let command = command.encode().expect("its names are from the machine");
                let applied = alive(replica)?.propose(command, TIMEOUT).await?;
                (applied.index, Answer::decode(&applied.response).ok())
            }
        };
        let taken = answer.ok_or(RoundError::Odd).and_then(|answer| cleaner.take(index, answer));
        if taken.is_err() {
            return Ok(taken);
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// The replica, for one step only: if its last handle is dropped, it must not have to wait for a whole round.
fn alive(replica: &WeakReplica) -> Result<Replica, ReplicaError> {
    replica.upgrade().ok_or(ReplicaError::Stopped)
}

/// Sends a query to this replica, which has to lead.
async fn ask(replica: &WeakReplica, query: &Query) -> Result<Option<Answer>, ReplicaError> {
    let query = query.encode().expect("its names are from the machine");
    Ok(Answer::decode(&alive(replica)?.read_stale(query).await?.response).ok())
}

async fn carry(replica: &WeakReplica, slack_bytes: u64) -> Result<(), ReplicaError> {
    let slack = slack_bytes.max(1024 * 1024);
    for _ in 0..ROUNDS_MAX {
        let answer = ask(replica, &Query::Spare { slack }).await?;
        let Some(command) = answer.and_then(command) else { return Ok(()) };
        alive(replica)?.propose(command, TIMEOUT).await?;
        tokio::time::sleep(PAUSE).await;
    }
    Ok(())
}

/// The command that the machine wants to be proposed, if any.
fn command(answer: Answer) -> Option<Bytes> {
    if let Answer::Refused(refusal) = answer {
        tracing::warn!(%refusal, "records cannot be carried forward: the log keeps all since");
    }
    let Answer::Spare(parts) = answer else { return None };
    if parts.is_empty() { None } else { Command::Carry(parts).encode().ok() }
}
