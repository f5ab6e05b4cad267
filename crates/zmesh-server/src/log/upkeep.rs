//! Shell: Starts a log replica and runs its maintenance while it is the leader.
//!
//! The state machine decides when records must be relocated and when a topic is due for compaction.
//! This module polls it periodically and proposes the commands. Failures are retried on the next
//! pass.

pub(super) mod cleaner;
mod key_scans;
mod pager;
mod releaser;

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
use cleaner::{Cleaner, CleanerStep, RoundError};

/// Maximum consecutive relocation commands, so that other maintenance can run.
const ROUNDS_MAX: usize = 1_000;
/// A compaction round tracks one key for this many bytes of the node's memory budget, and so needs
/// about a sixteenth of its size.
const BUDGET_BYTES_PER_KEY: usize = 1_024;
/// Pause between maintenance commands, which leaves the quorum free for client writes.
const PAUSE: Duration = Duration::from_millis(5);
/// The timeout of one maintenance command.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Settings for the leader's log maintenance.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Upkeep {
    /// The interval between checks [default: 5 s]. Checks are cheap; a longer interval frees disk
    /// space later.
    pub every: Duration,
    /// How far the Raft log may exceed twice the retained bytes [default: 64 MiB; at least 1 MiB].
    /// Higher values use more disk space but rewrite less.
    pub slack_bytes: u64,
}

impl Default for Upkeep {
    fn default() -> Self {
        Self { every: Duration::from_secs(5), slack_bytes: 64 * 1024 * 1024 }
    }
}

/// Starts a replica of the zero-based Raft group `group` on `node`. See [`Replica::start`].
///
/// # Panics
///
/// As [`Replica::start`], and if `group` is out of range.
pub fn start(node: &Node, group: u16, settings: ReplicaSettings) -> Replica {
    start_on(Arc::new(RealDisk), node, group, settings)
}

/// Like [`start`], but on the given disk.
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
    try_start_on(disk, node, group, settings)
        .expect("a node runs at most one replica of a Raft group")
}

/// Like [`start_on`], but returns an error if the node already runs this Raft group.
///
/// # Errors
///
/// [`RegisterError::Taken`]: the node already has a replica of this Raft group. Nothing was started.
///
/// # Panics
///
/// Outside a tokio runtime, or if `group` is out of range.
pub fn try_start_on(
    disk: Arc<dyn Disk>,
    node: &Node,
    group: u16,
    settings: ReplicaSettings,
) -> Result<Replica, RegisterError> {
    let replica = Replica::try_start_on(disk, node, service(group), settings, LogMachine::new())?;
    let keys_max = (node.budget().limit() / BUDGET_BYTES_PER_KEY).clamp(1, KEYS_MAX);
    maintain(&replica, Upkeep::default(), keys_max);
    Ok(replica)
}

/// Spawns a task that runs log maintenance whenever the replica is the leader, until the replica is
/// dropped. The task appends scheduled records, reads keys for ordered consumer groups, compacts
/// topics, and relocates old retained records that keep the Raft log from being truncated; see
/// [`Command::Carry`]. [`start`] already calls this function.
///
/// # Panics
///
/// Outside a tokio runtime.
pub fn keep(replica: &Replica, upkeep: Upkeep) {
    maintain(replica, upkeep, KEYS_MAX);
}

fn maintain(replica: &Replica, upkeep: Upkeep, keys_max: usize) {
    tokio::spawn(key_scans::run(replica));
    tokio::spawn(releaser::run(replica.downgrade(), replica.leadership_in_order()));
    let (weak, mut leadership) = (replica.downgrade(), replica.leadership_in_order());
    tokio::spawn(async move {
        loop {
            if leadership.wait_for(|now| now.role == Some(Role::Leader)).await.is_err() {
                return;
            }
            tokio::time::sleep(upkeep.every).await;
            if let Err(error) = pager::run(&weak).await {
                tracing::debug!(%error, "index paging failed");
            }
            // Compact first, because dropped records need no relocation.
            if let Err(error) = compact(&weak, keys_max).await {
                tracing::debug!(%error, "compaction failed");
            }
            if let Err(error) = relocate(&weak, upkeep.slack_bytes).await {
                tracing::debug!(%error, "record relocation failed");
            }
        }
    });
}

/// Runs one compaction round for every topic that is due.
async fn compact(replica: &WeakReplica, keys_max: usize) -> Result<(), ReplicaError> {
    let mut after = Bytes::new();
    loop {
        let Some(Answer::Dirty(Some(dirty))) =
            query_replica(replica, &Query::Dirty { after }).await?
        else {
            return Ok(());
        };
        after = dirty.topic.clone();
        let topic = String::from_utf8_lossy(&after).into_owned();
        let hashes = [RandomState::new(), RandomState::new()];
        let mut cleaner = Cleaner::new(dirty, Latest::new(hashes, keys_max));
        match clean(replica, &mut cleaner).await? {
            Ok(()) => {
                let (before, left) = cleaner.bytes;
                tracing::debug!(topic, before, left, "topic compacted");
            }
            // This usually means that the topic was trimmed or deleted, or that leadership changed.
            // If the topic is still due, the next pass retries.
            Err(error) => tracing::info!(topic, %error, "topic compaction aborted"),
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
            CleanerStep::Over => return Ok(Ok(())),
            CleanerStep::Query(query) => (0, query_replica(replica, &query).await?),
            CleanerStep::Propose(command) => {
                let command = command.encode().expect("names from the state machine are valid");
                let applied = upgrade(replica)?.propose(command, TIMEOUT).await?;
                (applied.index, Answer::decode(&applied.response).ok())
            }
        };
        let taken = answer
            .ok_or(RoundError::UnexpectedAnswer)
            .and_then(|answer| cleaner.take(index, answer));
        if taken.is_err() {
            return Ok(taken);
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Upgrades the handle for one step only, so that dropping the replica does not wait for a whole
/// round.
fn upgrade(replica: &WeakReplica) -> Result<Replica, ReplicaError> {
    replica.upgrade().ok_or(ReplicaError::Stopped)
}

/// Queries this replica, which must be the leader.
async fn query_replica(
    replica: &WeakReplica,
    query: &Query,
) -> Result<Option<Answer>, ReplicaError> {
    if matches!(query, Query::Spare { .. } | Query::Sweep { .. }) {
        // A sweep stops at points that are paged out.
        pager::run(replica).await?;
    }
    let query = query.encode().expect("names from the state machine are valid");
    Ok(Answer::decode(&upgrade(replica)?.read_stale(query).await?.response).ok())
}

async fn relocate(replica: &WeakReplica, slack_bytes: u64) -> Result<(), ReplicaError> {
    let slack = slack_bytes.max(1024 * 1024);
    for _ in 0..ROUNDS_MAX {
        let answer = query_replica(replica, &Query::Spare { slack }).await?;
        let Some(command) = answer.and_then(command) else { return Ok(()) };
        upgrade(replica)?.propose(command, TIMEOUT).await?;
        tokio::time::sleep(PAUSE).await;
    }
    Ok(())
}

/// The relocation command that the state machine requests, if any.
fn command(answer: Answer) -> Option<Bytes> {
    if let Answer::Refused(refusal) = answer {
        tracing::warn!(%refusal, "cannot relocate records: the Raft log cannot be truncated past them");
    }
    let Answer::Spare(parts) = answer else { return None };
    if parts.is_empty() { None } else { Command::Carry(parts).encode().ok() }
}
