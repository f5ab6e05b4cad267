//! Shell: Starts a log replica and runs its maintenance while it is the leader.
//!
//! The state machine decides when records must be relocated and when a topic is due for compaction.
//! This module polls it periodically and proposes the commands. Failures are retried on the next
//! pass.

mod disk_space;
mod eraser;
mod pager;
mod queues;
mod releaser;

use std::collections::hash_map::RandomState;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use zmesh_log::upkeep::cleaner::{Cleaner, CleanerStep, RoundError, RoundSurvivors};
use zmesh_log::upkeep::{KEYS_MAX, KeyScan, Latest};
use zmesh_log::{HostedLog, LogMachine};
use zmesh_member::Replica;
use zmesh_member::internals::*;
use zmesh_member::leader_task::{Leader, LeaderTask, TaskError, spawn_leader_task};
use zmesh_mesh::RegisterError;
use zmesh_mesh::internals::*;
use zmesh_node::Node;
use zmesh_replica::ReplicaSettings;

use crate::codec::Row;
use crate::log::NamePrefix;
use crate::log::placement::service;
use crate::log::table::{NextDirty, NextRelocation, NextSweep, RelocateRecords, response_to};
use crate::replica::ReplicaError;
use crate::wal::{Disk, RealDisk};

/// Maximum consecutive relocation commands, so that other maintenance can run.
const ROUNDS_MAX: usize = 1_000;
/// A compaction round tracks one key for this many bytes of the node's memory budget, and so needs
/// about a sixteenth of its size.
const BUDGET_BYTES_PER_KEY: usize = 1_024;
/// Pause between maintenance commands, which leaves the quorum free for client writes.
const PAUSE: Duration = Duration::from_millis(5);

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
    let machine = LogMachine::paging_to(Arc::clone(&disk), settings.data_dir.clone());
    let replica = Replica::try_start_on(disk, node, service(group), settings, machine)?;
    let keys_max = (node.budget().limit() / BUDGET_BYTES_PER_KEY).clamp(1, KEYS_MAX);
    maintain(&replica, Upkeep::default(), keys_max);
    Ok(replica)
}

/// Spawns a task that runs log maintenance whenever the replica is the leader, until the replica is
/// dropped. The task appends scheduled records, reads keys for ordered consumer groups, compacts
/// topics, and relocates old retained records that keep the Raft log from being truncated.
/// [`start`] already calls this function.
pub fn keep(replica: &Replica, upkeep: Upkeep) {
    maintain(replica, upkeep, KEYS_MAX);
}

fn maintain(replica: &Replica, upkeep: Upkeep, keys_max: usize) {
    spawn_leader_task(replica, KeyScanner::default);
    spawn_leader_task(replica, disk_space::Reclaimer::default);
    spawn_leader_task(replica, releaser::Releaser::default);
    spawn_leader_task(replica, move || Maintenance {
        upkeep,
        keys_max,
        queues: queues::QueueRounds::default(),
        eraser: eraser::Eraser::new(),
    });
}

/// Paging, compaction and relocation. Each command is complete in itself, and the [`Cleaner`] of the
/// next leader finishes an interrupted round, so a step can be cancelled anywhere.
struct Maintenance {
    upkeep: Upkeep,
    keys_max: usize,
    queues: queues::QueueRounds,
    eraser: eraser::Eraser,
}

impl LeaderTask for Maintenance {
    const NAME: &'static str = "log maintenance";

    async fn step(&mut self, leader: &Leader) -> Result<(), TaskError> {
        tokio::time::sleep(self.upkeep.every).await;
        // Each of these frees space, so one that fails does not skip the others.
        let paged = pager::run(leader).await;
        // Compact first, because dropped records need no relocation.
        let compacted = compact(leader, self.keys_max).await;
        let thinned = self.thin_queues(leader).await;
        let erased = self.eraser.run(leader, self.upkeep.every).await;
        let relocated = relocate(leader, self.upkeep.slack_bytes).await;
        paged.map_err(|error| format!("index paging failed: {error}"))?;
        compacted.map_err(|error| format!("compaction failed: {error}"))?;
        thinned.map_err(|error| format!("discarding consumed records failed: {error}"))?;
        erased.map_err(|error| format!("erasing records failed: {error}"))?;
        Ok(relocated.map_err(|error| format!("record relocation failed: {error}"))?)
    }
}

impl Maintenance {
    /// Runs one round for every queue that is due.
    async fn thin_queues(&mut self, leader: &Leader) -> Result<(), TaskError> {
        for queue in self.queues.due(leader).await? {
            let present = queues::present(leader, &queue.topic, queue.id, queue.until).await?;
            let survivors = if let Some(runs) = present {
                Some(RoundSurvivors::Present(runs))
            } else {
                // Without a consumer group, a queue keeps everything.
                let groups = queues::positions(leader, &queue.topic).await?;
                (!groups.is_empty()).then_some(RoundSurvivors::Unfinished(groups))
            };
            if let Some(survivors) = survivors
                && clean(leader, &mut Cleaner::of_queue(queue.clone(), survivors)).await?.is_ok()
            {
                self.queues.done(queue);
            }
        }
        Ok(())
    }
}

/// Runs one compaction round for every topic that is due.
async fn compact(leader: &Leader, keys_max: usize) -> Result<(), TaskError> {
    let mut after = NamePrefix::EMPTY;
    let mut result = Ok(());
    loop {
        let response = leader.query(NextDirty { after }.request()?).await?;
        let Some(dirty) = accepted::<NextDirty>(&response)? else { return result };
        after = dirty.topic.clone().try_into()?;
        let topic = String::from_utf8_lossy(&dirty.topic).into_owned();
        let hashes = [RandomState::new(), RandomState::new()];
        let mut cleaner = Cleaner::new(dirty, Latest::new(hashes, keys_max));
        match clean(leader, &mut cleaner).await? {
            Ok(()) => {
                let (before, left) = cleaner.bytes;
                tracing::debug!(topic, before, left, "topic compacted");
            }
            // This usually means that the topic was trimmed or deleted. If it is still due, the
            // next pass retries.
            Err(error) => {
                tracing::info!(topic, %error, "topic compaction aborted");
                result = Err(format!("topic {topic}: {error}").into());
            }
        }
    }
}

/// Runs the steps of a cleaner, with a pause after each.
async fn clean(
    leader: &Leader,
    cleaner: &mut Cleaner<RandomState>,
) -> Result<Result<(), RoundError>, ReplicaError> {
    loop {
        let taken = match cleaner.step() {
            Ok(CleanerStep::Over) => return Ok(Ok(())),
            Ok(CleanerStep::Query(query)) => {
                if NextSweep::matches(&query) {
                    // A sweep stops at points that are paged out.
                    pager::run(leader).await?;
                }
                cleaner.take(0, &leader.query(query).await?)
            }
            Ok(CleanerStep::Propose(command)) => {
                let applied = leader.propose(command).await?;
                cleaner.take(applied.index, &applied.response)
            }
            Err(error) => Err(error),
        };
        if taken.is_err() {
            return Ok(taken);
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// The response to an `R`, unless it was refused.
fn accepted<R: Row>(response: &Bytes) -> Result<R::Response, TaskError> {
    let outcome = response_to::<R>(response).ok_or("malformed response from the log")?;
    Ok(outcome?)
}

/// Relocates the records that the state machine asks for.
async fn relocate(leader: &Leader, slack_bytes: u64) -> Result<(), TaskError> {
    let slack = slack_bytes.max(1024 * 1024);
    for _ in 0..ROUNDS_MAX {
        // A sweep stops at points that are paged out.
        pager::run(leader).await?;
        let response = leader.query(NextRelocation { slack }.request()?).await?;
        let parts = accepted::<NextRelocation>(&response)
            .map_err(|error| format!("the Raft log cannot be truncated: {error}"))?;
        if parts.is_empty() {
            break;
        }
        leader.propose(RelocateRecords { parts }.request()?).await?;
        tokio::time::sleep(PAUSE).await;
    }
    Ok(())
}

/// A scan that is proposed twice changes nothing, so a step can be cancelled anywhere.
#[derive(Default)]
struct KeyScanner {
    /// The consumer groups take turns after this scan, whether or not it succeeded.
    last: KeyScan,
}

impl LeaderTask for KeyScanner {
    const NAME: &'static str = "key scans";

    async fn step(&mut self, leader: &Leader) -> Result<(), TaskError> {
        let command = leader.wait(self.last.next_query()).await?;
        let Some(scan) = KeyScan::peek(&command) else { return Ok(()) };
        self.last = scan;
        if self.last.is_empty() {
            let topic = self.last.topic.escape_ascii();
            let error = "an ordered consumer group stalls: this leader cannot read its records";
            return Err(format!("{error} in {topic}").into());
        }
        leader.propose(command).await?;
        Ok(())
    }
}
