//! Shell: Relays one lane of the outbox until it is empty.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use zmesh_base::backoff::ExponentialBackoff;
use zmesh_member::leader_task::{Leader, LeaderTask, TaskError};
use zmesh_mesh::internals::*;

use super::RelayClients;
use crate::codec::Row;
use crate::error::Effect;
use crate::kv::InvalidCommand;
use crate::kv::command::outbox::{GroupId, Lane, LaneEntry, LaneItem, LanePage, REASON_BYTES_MAX};
use crate::kv::table::{BlockLane, ConfirmEntries, CopyKeys, ReadLane};
use crate::log::Refusal::{NoRoomForAll, Sealed, TopicFull};
use crate::log::relayed::{ProcessedJobs, Run, revision_of};
use crate::log::table::{AcknowledgeJobs, GetIntake, RelayedAppend};
use crate::log::{self, Append, request};
use crate::mutant::relay_trims_unconfirmed;
use crate::replica::{Client, ReplicaError};

/// The delay before a step that the log has failed is repeated.
const BACKOFF: ExponentialBackoff = ExponentialBackoff::from_millis(20, 1_000);
/// How long acknowledgements accumulate if they keep arriving, since each step costs two writes.
/// Consumers of the library do not wait for that: they also acknowledge in the log.
const ACK_BATCH_DELAY: Duration = Duration::from_millis(10);
/// With this many in a step, the two writes no longer matter.
const ACK_BATCH: usize = 32;

type SettledGroups = Vec<(GroupId, Vec<Run>)>;

/// Why a step failed.
#[derive(Debug, thiserror::Error)]
enum LaneFailure {
    #[error(transparent)]
    Log(#[from] log::Error),
    #[error("the cluster has no log")]
    NoLog,
    #[error(transparent)]
    Store(#[from] ReplicaError),
}

#[derive(Clone)]
struct LaneRelay {
    clients: RelayClients,
    lane: Lane,
    /// Whether the log refused the last append. The next is then checked first, so that refused
    /// records do not fill the Raft log.
    was_refused: bool,
    /// The most entries that the next append has: one after the topic had no room, and then twice
    /// as many each time.
    probed_entries: usize,
    /// The number of consecutive steps that the log has failed.
    retries: u32,
    /// The reason that the store has for the lane, or nothing.
    reason: String,
    /// Whether acknowledgements were relayed since the lane was last empty.
    has_relayed: bool,
    is_empty: bool,
}

/// Relays a lane until it is empty, however long that takes, and returns it.
pub(super) async fn drain(store: Leader, clients: RelayClients, lane: Lane) -> Lane {
    let new = LaneRelay {
        clients,
        lane,
        was_refused: false,
        probed_entries: usize::MAX,
        retries: 0,
        reason: String::new(),
        has_relayed: false,
        is_empty: false,
    };
    let lane = new.lane.clone();
    store.run(move || new.clone()).await;
    lane
}

impl LeaderTask for LaneRelay {
    const NAME: &'static str = "outbox lane";

    /// A lane that the log blocks is no failure of the task: the store records it for all members.
    async fn step(&mut self, store: &Leader) -> Result<(), TaskError> {
        match self.relay(store).await {
            Ok(has_relayed) => (self.is_empty, self.retries) = (!has_relayed, 0),
            Err(LaneFailure::Store(error)) => return Err(error.into()),
            Err(failure) => {
                // A first failure may be a leader change, or be caused by a later record.
                if self.retries > 0 {
                    self.report(store, &failure).await;
                }
                tokio::time::sleep(BACKOFF.delay(self.retries, fastrand::f64())).await;
                self.retries = self.retries.saturating_add(1);
            }
        }
        Ok(())
    }

    fn is_done(&self) -> bool {
        self.is_empty
    }
}

impl LaneRelay {
    /// Relays the first entries. Returns false if there is nothing to do.
    async fn relay(&mut self, store: &Leader) -> Result<bool, LaneFailure> {
        let query = ReadLane { lane: self.lane.clone(), after: 0 }.request();
        let found =
            ReadLane::response(&store.query(query.expect("the query has no limits")).await?);
        let Some(LanePage { source, is_copying, reason, entries }) = found else {
            return Ok(false);
        };
        self.reason = reason;
        match entries.last().map(|(sequence, _)| *sequence) {
            None if is_copying => {}
            None => return Ok(false),
            Some(last) if self.lane.is_acks => {
                let is_trickle =
                    std::mem::replace(&mut self.has_relayed, true) && entries.len() < ACK_BATCH;
                let settled = self.acknowledge(entries).await?;
                self.confirm(store, last, settled).await?;
                if is_trickle {
                    tokio::time::sleep(ACK_BATCH_DELAY).await;
                }
            }
            Some(last) => {
                if relay_trims_unconfirmed::is_planted() {
                    self.confirm(store, last, Vec::new()).await?;
                }
                let through = self.append(source, &entries).await?;
                self.confirm(store, through, Vec::new()).await?;
            }
        }
        // One step per append: the copy neither outruns the topic nor starves behind other changes.
        if is_copying {
            propose(store, &CopyKeys { topic: self.lane.topic.clone() }).await?;
        }
        Ok(true)
    }

    async fn confirm(
        &self,
        store: &Leader,
        through: u128,
        settled: SettledGroups,
    ) -> Result<(), LaneFailure> {
        propose(store, &ConfirmEntries { lane: self.lane.clone(), through, settled }).await
    }

    /// Appends some of the entries, and returns the last sequence number that the topic has.
    async fn append(
        &mut self,
        source: u64,
        mut entries: &[(u128, LaneEntry)],
    ) -> Result<u128, LaneFailure> {
        let client = self.client().await?;
        if self.was_refused {
            let topic = self.lane.topic.clone().try_into().map_err(log::Error::InvalidCommand)?;
            let intake = request::query(&client, GetIntake { topic, source }).await?;
            if entries.first().is_some_and(|(first, _)| *first <= intake.through) {
                return Ok(intake.through);
            }
            // Whether the topic is full shows only by trying, so the attempt is kept small.
            let refusal = |(_, entry): &(u128, LaneEntry)| intake.check(entry.parcel()?).err();
            if let Some(refusal) = entries.first().and_then(refusal) {
                return Err(log::Error::from(refusal).into());
            }
            let accepted = entries.iter().take_while(|it| refusal(it).is_none());
            entries = &entries[..accepted.count()];
        }
        entries = &entries[..entries.len().min(self.probed_entries)];
        let timestamp = self.clients.node.wall().unix_ms();
        let appended =
            request::command(&client, batch(&self.lane, source, timestamp, entries)).await;
        self.was_refused = matches!(appended, Err(log::Error::Refused(_)));
        let is_full =
            matches!(appended, Err(log::Error::Refused(NoRoomForAll | Sealed | TopicFull)));
        self.probed_entries = if is_full { 1 } else { self.probed_entries.saturating_mul(2) };
        Ok(appended?.through)
    }

    /// Acknowledges the jobs, and returns what their consumer groups have settled.
    async fn acknowledge(
        &self,
        entries: Vec<(u128, LaneEntry)>,
    ) -> Result<SettledGroups, LaneFailure> {
        let client = self.client().await?;
        let mut settled = Vec::new();
        let mut groups = BTreeMap::<GroupId, Vec<(u64, u64)>>::new();
        for (_, entry) in entries {
            if let LaneItem::Ack(job) = entry.item {
                groups.entry(job.group).or_default().push((job.epoch, job.offset));
            }
        }
        for (group, records) in groups {
            let topic = group.topic.clone().try_into().map_err(log::Error::InvalidCommand)?;
            let jobs =
                Some(ProcessedJobs { topic, group: group.name.clone(), id: group.id, records });
            settled.push((group, request::command(&client, AcknowledgeJobs { jobs }).await?));
        }
        Ok(settled)
    }

    /// Stores the reason why the lane is blocked, where every member can report it.
    async fn report(&self, store: &Leader, failure: &LaneFailure) {
        let mut reason = match failure {
            // The text of these varies with every attempt.
            LaneFailure::Log(log::Error::Client(error))
                if error.is_retryable() || error.effect() == Effect::Unknown =>
            {
                "the topic's Raft group is unavailable".to_owned()
            }
            LaneFailure::Log(_) | LaneFailure::NoLog | LaneFailure::Store(_) => failure.to_string(),
        };
        while reason.len() > REASON_BYTES_MAX {
            reason.pop();
        }
        if reason != self.reason {
            let topic = self.lane.topic.escape_ascii();
            tracing::warn!(%topic, reason, "the outbox cannot deliver: see `zmesh kv outbox`");
            // The next failure repeats this.
            drop(propose(store, &BlockLane { lane: self.lane.clone(), reason }).await);
        }
    }

    /// The client of the topic's Raft group, once it knows the cluster of that.
    async fn client(&self) -> Result<Client, LaneFailure> {
        let client = self.clients.log_of(&self.lane.topic).ok_or(LaneFailure::NoLog)?;
        if client.cluster().is_none() {
            // This waits for a replica, and binds the client to its cluster.
            client.pinned().await.map_err(log::Error::from)?;
        }
        Ok(client.clone())
    }
}

async fn propose(
    store: &Leader,
    command: &(impl Row<Error = InvalidCommand> + Sync),
) -> Result<(), LaneFailure> {
    let command = command.request().expect("names from the state machine are valid");
    Ok(store.propose(command).await.map(drop)?)
}

/// Joins entries into one append.
fn batch(lane: &Lane, source: u64, timestamp: u64, entries: &[(u128, LaneEntry)]) -> RelayedAppend {
    let mut records = BytesMut::new();
    let mut count = 0;
    let mut transactions = Vec::new();
    for (sequence, entry) in entries {
        if let LaneItem::Records(_) = entry.item {
            transactions.push((revision_of(*sequence), u64::from(count)));
        }
        if let Some(parcel) = entry.parcel() {
            records.extend_from_slice(&parcel.records);
            count += parcel.count;
        }
    }
    let [first, last] = [entries.first(), entries.last()].map(|it| it.map_or(0, |it| it.0));
    let must_exist = entries.first().and_then(|it| it.1.parcel()).is_some_and(|it| it.must_exist);
    let topic = lane.topic.clone();
    let records = Bytes::from(records);
    let append = Append { topic, expected: None, must_exist, timestamp, count, records };
    RelayedAppend { source, first, last, transactions, append }
}
