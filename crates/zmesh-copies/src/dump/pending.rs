//! Shell: Decides which of a dump's pending records a cluster still has, and which it has lost.
//!
//! A transaction may schedule a record for a topic. The record then waits in the store, where it
//! outlasts a deletion of the topic. If it was due before that deletion, it is gone with the topic.
//! It gets a new number when it becomes due, so it is recognized by its content.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};

use bytes::Bytes;
use zmesh_base::erased;
use zmesh_client::internals::*;

use crate::kv::command::outbox::Lane;
use crate::kv::outbox::{DELAYED, QUEUES, SOURCE, entry_row, number};
use crate::kv::{self, KeyRange, Kv, lane_entry};
use crate::log::relayed::Parcel;
use crate::log::{self, Log, Refusal, Topic, TopicView};
use crate::mirror::WaitingEntry;

/// How far the due time of a restored entry may be from that in its dump, in milliseconds.
const DUE_TOLERANCE: u64 = 1_000;
/// Stands for the due time of an entry that waits only for its topic.
const ALREADY_DUE: u64 = u64::MAX;
const PAGE_ROWS: u32 = 4_096;

/// The entry that pending records were dumped from.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct EntryOrigin {
    pub(super) store: u64,
    pub(super) sequence: u128,
    pub(super) topic_id: Option<u64>,
    pub(super) due: Option<u64>,
}

/// What a cluster had before a restore wrote to its topics.
#[derive(Debug, Default)]
pub(super) struct PresentEntries {
    store: Option<u64>,
    /// The number of entries in the outbox, by the digest of their content and their due time.
    waiting: BTreeMap<(u64, u64), u64>,
    /// The topics that have been [noted](Self::note_topic), with their id if they had had a record.
    topics: BTreeMap<String, Option<u64>>,
    /// Whether an earlier run may have written the records that a topic has.
    is_resumed: bool,
}

impl EntryOrigin {
    /// The entry for the target's store, which ignores one that it has restored before.
    pub(super) async fn restored(
        self,
        log: &Log,
        parcel: Parcel,
    ) -> Result<WaitingEntry, kv::Error> {
        // The store remembers that after the topic is deleted, so each incarnation has its own origin.
        let view = match self.topic_id {
            Some(_) => view_of(&topic_of(log, &parcel)).await?,
            None => None,
        };
        let origin = self.store.wrapping_add(view.map_or(0, |view| view.id));
        Ok(WaitingEntry { origin, sequence: self.sequence, due: self.due, parcel })
    }
}

impl PresentEntries {
    /// Reads the outbox. Entries move from `DELAYED` to `QUEUES` and on to their topic, so one that
    /// moves meanwhile is found at a later place.
    #[erased]
    pub(super) async fn read(kv: &Kv, is_resumed: bool) -> Result<Self, kv::Error> {
        let mut present = Self { store: source_of(kv).await?, is_resumed, ..Self::default() };
        for prefix in [DELAYED, QUEUES] {
            let mut unread = KeyRange::prefix(prefix);
            loop {
                let page = kv.rows().list(unread.clone()).limit(PAGE_ROWS).await?;
                for row in &page.entries {
                    let entry = lane_entry(row)?;
                    let due = if prefix == DELAYED { entry.time } else { ALREADY_DUE };
                    if let Some(parcel) = entry.parcel() {
                        *present.waiting.entry((digest(parcel), due)).or_default() += 1;
                    }
                }
                let Some(next) = page.next else { break };
                unread.start = next;
            }
        }
        Ok(present)
    }

    /// Records the state of a topic, unless that is known, and returns its id if it has had a record.
    pub(super) async fn note_topic(&mut self, topic: &Topic) -> Result<Option<u64>, kv::Error> {
        if let Some(id) = self.topics.get(topic.name()) {
            return Ok(*id);
        }
        let id = view_of(topic).await?.filter(|view| view.next > 0).map(|view| view.id);
        self.topics.insert(topic.name().to_owned(), id);
        Ok(id)
    }

    /// Whether the cluster has a dumped entry in its outbox or its topic. Ask once for each entry.
    #[erased]
    pub(super) async fn has(
        &mut self,
        kv: &Kv,
        log: &Log,
        parcel: &Parcel,
        entry: EntryOrigin,
    ) -> Result<bool, kv::Error> {
        let topic = topic_of(log, parcel);
        let is_dumped_here = self.store == Some(entry.store);
        if let Some(due) = entry.due {
            // A topic with records is the dumped one, or an earlier restore has completed it.
            let id = self.note_topic(&topic).await?;
            let is_kept = id.is_some() && (id == entry.topic_id || !self.is_resumed);
            return Ok(is_dumped_here && is_kept || self.take_waiting(parcel, due));
        }
        if !is_dumped_here {
            return Ok(false);
        }
        // The outbox comes first, because an entry leaves it only after the log has received it.
        let row = entry_row(&Lane::records(parcel.topic.clone()), entry.sequence);
        if row_value(kv, row).await?.is_some() {
            return Ok(true);
        }
        let intake = topic.intake(entry.store).await?;
        // The log's mark outlives the deletion of the topic, but the records do not.
        let is_same = intake.view.is_some_and(|view| entry.topic_id.is_none_or(|id| id == view.id));
        Ok(is_same && intake.through >= entry.sequence)
    }

    /// Matches one waiting entry, so that it stands for no other with the same records.
    fn take_waiting(&mut self, parcel: &Parcel, due: u64) -> bool {
        let digest = digest(parcel);
        let when_due = due.saturating_sub(DUE_TOLERANCE)..=due.saturating_add(DUE_TOLERANCE);
        for times in [when_due, ALREADY_DUE..=ALREADY_DUE] {
            let mut equal =
                self.waiting.range_mut((digest, *times.start())..=(digest, *times.end()));
            if let Some((_, count)) = equal.find(|(_, count)| **count > 0) {
                *count -= 1;
                return true;
            }
        }
        false
    }
}

/// The store's id in the log, if it has ever used its outbox.
pub(super) async fn source_of(kv: &Kv) -> Result<Option<u64>, kv::Error> {
    Ok(row_value(kv, SOURCE.into()).await?.map(|value| number(Some(&value[..]))))
}

async fn row_value(kv: &Kv, row: Bytes) -> Result<Option<Bytes>, kv::Error> {
    Ok(kv.rows().list(KeyRange::key(row)).await?.entries.pop().map(|row| row.value))
}

fn topic_of(log: &Log, parcel: &Parcel) -> Topic {
    log.topic(String::from_utf8_lossy(&parcel.topic).into_owned())
}

async fn view_of(topic: &Topic) -> Result<Option<TopicView>, log::Error> {
    match topic.view().await {
        Err(log::Error::Refused(Refusal::TopicUnknown)) => Ok(None),
        view => view.map(Some),
    }
}

fn digest(parcel: &Parcel) -> u64 {
    let mut hasher = DefaultHasher::new();
    (&parcel.topic, &parcel.records).hash(&mut hasher);
    hasher.finish()
}
