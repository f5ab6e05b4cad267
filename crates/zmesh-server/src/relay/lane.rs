//! Shell: Relays one lane of the outbox until it is empty.

use std::collections::BTreeMap;

use bytes::{Bytes, BytesMut};
use zmesh_base::backoff::ExponentialBackoff;
use zmesh_base::feature::Feature;
use zmesh_base::feature::Feature;

use super::{Ends, TIMEOUT};
use crate::codec::Row;
use crate::error::Effect;
use crate::kv::InvalidCommand;
use crate::kv::command::outbox::{GroupId, Lane, LaneEntry, LaneItem, LanePage, REASON_BYTES_MAX};
use crate::kv::table::{BlockLane, ConfirmEntries, CopyKeys, ReadLane};
use crate::log::relayed::{Intake, ProcessedJobs, Run, revision_of};
use crate::log::table::{AcknowledgeJobs, GetIntake, RelayedAppend};
use crate::log::{self, Append, request};
use crate::mutant::relay_trims_unconfirmed;
use crate::replica::{Client, ReplicaError};

/// The delay before a failed step is repeated.
const BACKOFF: ExponentialBackoff = ExponentialBackoff::from_millis(20, 1_000);

type SettledGroups = Vec<(GroupId, Vec<Run>)>;

/// Why a step failed.
#[derive(Debug, thiserror::Error)]
enum LaneFailure {
    #[error(transparent)]
    Log(#[from] log::Error),
    #[error("the cluster has no log")]
    NoLog,
    #[error("the members of the log have not agreed on feature level {}", Feature::Outbox.level())]
    Outdated,
    #[error(transparent)]
    Store(#[from] ReplicaError),
}

struct LaneRelay {
    ends: Ends,
    lane: Lane,
    /// Whether the log refused the last append. The next is then checked first, so that refused
    /// records do not fill the Raft log.
    was_refused: bool,
    /// The reason that the store has for the lane, or nothing.
    reason: String,
}

/// Relays a lane until it is empty, however long that takes, and returns it.
pub(super) async fn drain(ends: Ends, lane: Lane) -> Lane {
    let mut sender = LaneRelay { ends, lane, was_refused: false, reason: String::new() };
    let mut retries = 0_u32;
    loop {
        match sender.step().await {
            Ok(false) => return sender.lane,
            Ok(true) => retries = 0,
            Err(failure) => {
                // A first failure may be a leader change, or be caused by a later record.
                if retries > 0 {
                    sender.report(&failure).await;
                }
                tokio::time::sleep(BACKOFF.delay(retries, fastrand::f64())).await;
                retries = retries.saturating_add(1);
            }
        }
    }
}

impl LaneRelay {
    /// Relays the first entries. Returns false if there is nothing to do.
    async fn step(&mut self) -> Result<bool, LaneFailure> {
        let query = ReadLane { lane: self.lane.clone(), after: 0 }
            .request()
            .expect("the query has no limits");
        let found = ReadLane::response(&self.ends.store.read_stale(query).await?.response);
        let Some(LanePage { source, is_copying, reason, entries }) = found else {
            return Ok(false);
        };
        self.reason = reason;
        match entries.last().map(|(sequence, _)| *sequence) {
            None if is_copying => {}
            None => return Ok(false),
            Some(last) if self.lane.is_acks => {
                let settled = self.acknowledge(entries).await?;
                self.confirm(last, settled).await?;
            }
            Some(last) => {
                if relay_trims_unconfirmed::is_planted() {
                    self.confirm(last, Vec::new()).await?;
                }
                let through = self.append(source, &entries).await?;
                self.confirm(through, Vec::new()).await?;
            }
        }
        // One step per append: the copy neither outruns the topic nor starves behind other changes.
        if is_copying {
            self.propose(&CopyKeys { topic: self.lane.topic.clone() }).await?;
        }
        Ok(true)
    }

    async fn confirm(&self, through: u128, settled: SettledGroups) -> Result<(), LaneFailure> {
        self.propose(&ConfirmEntries { lane: self.lane.clone(), through, settled }).await
    }

    /// Appends some of the entries, and returns the last sequence number that the topic has.
    async fn append(
        &mut self,
        source: u64,
        mut entries: &[(u128, LaneEntry)],
    ) -> Result<u128, LaneFailure> {
        let client = self.client()?;
        if self.was_refused {
            let topic = self.lane.topic.clone().try_into().map_err(log::Error::InvalidCommand)?;
            let intake = request::query(&client, GetIntake { topic, source }).await?;
            if entries.first().is_some_and(|(first, _)| *first <= intake.through) {
                return Ok(intake.through);
            }
            entries = accepted(&intake, entries).map_err(log::Error::from)?;
        }
        let timestamp = self.ends.node.wall().unix_ms();
        let appended =
            request::command(&client, batch(&self.lane, source, timestamp, entries)).await;
        self.was_refused = matches!(appended, Err(log::Error::Refused(_)));
        Ok(appended?.through)
    }

    /// Acknowledges the jobs, and returns what their consumer groups have settled.
    async fn acknowledge(
        &self,
        entries: Vec<(u128, LaneEntry)>,
    ) -> Result<SettledGroups, LaneFailure> {
        let (client, mut settled) = (self.client()?, Vec::new());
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
    async fn report(&self, failure: &LaneFailure) {
        let mut reason = match failure {
            LaneFailure::Store(_) => return,
            // The text of these varies with every attempt.
            LaneFailure::Log(log::Error::Client(error))
                if error.is_retryable() || error.effect() == Effect::Unknown =>
            {
                "the topic's Raft group is unavailable".to_owned()
            }
            LaneFailure::Log(_) | LaneFailure::NoLog | LaneFailure::Outdated => failure.to_string(),
        };
        while reason.len() > REASON_BYTES_MAX {
            reason.pop();
        }
        if reason != self.reason {
            let topic = self.lane.topic.escape_ascii();
            tracing::warn!(%topic, reason, "the outbox cannot deliver: see `zmesh kv outbox`");
            // The next failure repeats this.
            drop(self.propose(&BlockLane { lane: self.lane.clone(), reason }).await);
        }
    }

    /// The client of the topic's Raft group, once that is ready for the relay's commands.
    fn client(&self) -> Result<Client, LaneFailure> {
        let client = self.ends.log_of(&self.lane.topic).ok_or(LaneFailure::NoLog)?;
        // Asking for the level binds a remote client to its cluster.
        let is_ready =
            Feature::Outbox.is_enabled_at(client.agreed_level()) && client.cluster().is_some();
        is_ready.then(|| client.clone()).ok_or(LaneFailure::Outdated)
    }

    async fn propose(
        &self,
        command: &(impl Row<Error = InvalidCommand> + Sync),
    ) -> Result<(), LaneFailure> {
        let command = command.request().expect("names from the state machine are valid");
        Ok(self.ends.store.propose(command, TIMEOUT).await.map(drop)?)
    }
}

/// The entries before the first that the topic would refuse, or why it refuses the very first.
fn accepted<'a>(
    intake: &Intake,
    entries: &'a [(u128, LaneEntry)],
) -> Result<&'a [(u128, LaneEntry)], log::Refusal> {
    let refusal = |(number, (_, entry)): (usize, &(u128, LaneEntry))| {
        Some((number, intake.check(entry.parcel()?).err()?))
    };
    match entries.iter().enumerate().find_map(refusal) {
        Some((0, refusal)) => Err(refusal),
        Some((number, _)) => Ok(&entries[..number]),
        None => Ok(entries),
    }
}

/// Joins entries into one append.
fn batch(lane: &Lane, source: u64, timestamp: u64, entries: &[(u128, LaneEntry)]) -> RelayedAppend {
    let (mut records, mut count, mut transactions) = (BytesMut::new(), 0, Vec::new());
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
    let (topic, records) = (lane.topic.clone(), Bytes::from(records));
    let append = Append { topic, expected: None, must_exist, timestamp, count, records };
    RelayedAppend { source, first, last, transactions, append }
}
