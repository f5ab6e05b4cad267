//! Shell: Copies the source's outbox into the target's store, ahead of the mirrored keys.
//!
//! Invariant: while the checkpoint has `held_after`, the target has every outbox entry for the
//! wanted topics that was waiting at that revision, or was committed between it and the
//! checkpoint's position. Each such entry is either held or in the copy of its topic.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use uuid::Uuid;
use zmesh_base::erased;
use zmesh_node::__private::row_events;

use crate::codec::Wire;
use crate::kv::command::edit::Step;
use crate::kv::command::outbox::{LaneEntry, LaneItem};
use crate::kv::outbox::{DELAYED, QUEUES, delayed_of, entry_of};
use crate::kv::whole::{PinnedView, Writer};
use crate::kv::{
    Error, Event, EventQuery, KeyRange, Kv, Operation, PAGE_BYTES_MAX, PAGE_LIMIT_MAX, Position,
    VALUE_BYTES_MAX,
};
use crate::log::relayed::Parcel;
use crate::mirror::checkpoint::{self, MirrorCheckpoint, OutboxCheckpoint};
use crate::mirror::held::scheduled::JobTopic;
use crate::mirror::held::{HeldKind, HeldName, PREFIX, encode_entries, released_key, store};
use crate::mirror::{Mirror, What, outbox, status, target};

/// The size at which a key accepts no further entries.
const CHUNK_BYTES: usize = 256 << 10;
/// The keys matter more than the held entries, so holding stops if the free space of the target's
/// store falls below both this size and a tenth of its limit. It resumes at twice as much.
const FREE_BYTES_MIN: u64 = zmesh_base::limit::MIRROR_FREE_BYTES;

/// The part of a mirror of keys that follows the source's outbox.
pub(super) struct OutboxHolder<'a> {
    mirror: &'a Mirror,
    source: Kv,
    target: &'a Kv,
    /// The mirrored topics.
    topics: BTreeSet<String>,
    /// The source revision up to which entries are held. `None` while holding is stopped.
    through: Option<u64>,
    /// Whether the source is a mirror, and so holds entries itself.
    is_chained: bool,
    /// The id by which the source's log knows its store, once the store has used its outbox.
    store_id: Option<u64>,
    /// By topic, the sequence number up to which placements were noted.
    placed: BTreeMap<String, u128>,
    /// By topic, the offset below which the target has the scheduled records that were appended.
    scheduled: BTreeMap<String, u64>,
    /// By topic, the entries that are not written yet, and their size.
    chunks: BTreeMap<String, (Vec<(u128, Parcel)>, usize)>,
}

impl<'a> OutboxHolder<'a> {
    pub(super) fn new(mirror: &'a Mirror, source: &Kv, target: &'a Kv) -> Self {
        let (topics, through, is_chained, store_id, placed, scheduled, chunks) = Default::default();
        Self {
            mirror,
            source: source.clone(),
            target,
            topics,
            through,
            is_chained,
            store_id,
            placed,
            scheduled,
            chunks,
        }
    }

    /// Stops holding and forgets the position, so that the next review starts from scratch.
    pub(super) fn reset(&mut self, notes: &mut OutboxCheckpoint) {
        self.through = None;
        notes.held_after = None;
        self.chunks.clear();
    }

    /// Whether the entries for a topic are held.
    pub(super) fn holds(&self, topic: &str) -> bool {
        self.through.is_some() && self.wants(topic)
    }

    /// Whether the source has entries to hold, or is expected to get some.
    pub(super) fn is_busy(&self) -> bool {
        self.through.is_some() && (self.store_id.is_some() || self.is_chained)
    }

    /// Starts or stops holding, or extends it to further topics. The mirrored keys are about to
    /// reach the view's revision.
    pub(super) async fn review(
        &mut self,
        view: &PinnedView,
        is_chained: bool,
        notes: &mut OutboxCheckpoint,
        writer: &mut Writer,
    ) -> Result<(), Error> {
        let topics = self.mirrored_topics().await?;
        let was_held = notes.held_after.is_some();
        let has_more_topics = !topics.is_subset(&self.topics) || is_chained != self.is_chained;
        self.topics = topics;
        self.is_chained = is_chained;
        let state = self.target.state().await?;
        let needed = FREE_BYTES_MIN.min(state.limits.bytes_max / 10) * if was_held { 1 } else { 2 };
        let has_space = state.limits.bytes_max.saturating_sub(state.bytes) >= needed;
        if !has_space || self.topics.is_empty() {
            if was_held && !has_space {
                tracing::warn!(
                    "the target's store is nearly full: a promotion may lack the latest records"
                );
            }
            self.reset(notes);
        } else if self.through.is_none() || has_more_topics {
            self.begin(view, writer).await?;
            notes.held_after = Some(view.revision.number);
        }
        Ok(())
    }

    /// Whether the source's outbox has changed since the revision up to which entries are held.
    pub(super) async fn has_news(&self) -> Result<bool, Error> {
        let Some(through) = self.through else { return Ok(false) };
        for range in self.ranges() {
            let page = row_events(&self.source, EventQuery { limit: 1, ..changes(range, through) })
                .await?;
            if !page.events.is_empty() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Holds the entries up to a revision, and notes the offsets of the jobs that were processed.
    pub(super) async fn advance(
        &mut self,
        revision: u64,
        writer: &mut Writer,
    ) -> Result<(), Error> {
        let Some(through) = self.through.filter(|through| *through < revision) else {
            return Ok(());
        };
        let mut consumed = BTreeSet::new();
        for range in self.ranges() {
            let mut query = changes(range, through);
            while query.from.revision <= revision {
                let page = row_events(&self.source, query.clone()).await?;
                for event in page.events.into_iter().filter(|it| it.revision <= revision) {
                    self.take(event, &mut consumed, writer).await?;
                }
                if std::mem::replace(&mut query.from, page.next) == page.next {
                    break;
                }
            }
        }
        self.finish(revision, consumed, writer).await
    }

    /// Holds the scheduled records among the processed jobs in `notes`, or sets `lacks_jobs` if it
    /// cannot hold them all.
    pub(super) async fn hold_jobs(&mut self, notes: &mut OutboxCheckpoint) -> Result<(), Error> {
        for jobs in &notes.jobs {
            let end = jobs.runs.iter().map(|run| run.offsets.end).max().unwrap_or(0);
            let from = self.scheduled.get(&jobs.topic).copied().unwrap_or(0);
            if from < end && self.holds(&jobs.topic) {
                let source = target::topic(&self.mirror.source, &jobs.topic);
                let topic = JobTopic { source, cluster: self.cluster(), target: self.target };
                let reached = topic.hold(from, end).await?;
                notes.lacks_jobs |= reached < end;
                self.scheduled.insert(jobs.topic.clone(), reached);
            }
        }
        Ok(())
    }

    /// Holds the entries that wait in the view's outbox, and deletes the held copies of delayed
    /// entries that no longer wait there.
    async fn begin(&mut self, view: &PinnedView, writer: &mut Writer) -> Result<(), Error> {
        let delayed = store::names(self.target, HeldKind::Delayed.prefix()).await?.into_iter();
        let mut stale = BTreeSet::from_iter(delayed.filter(|key| {
            HeldName::parse(key).is_some_and(|it| self.is_chained || it.cluster == self.cluster())
        }));
        let mut consumed = BTreeSet::new();
        for range in self.ranges() {
            let mut rows = view.rows([range]);
            while let Some(row) = rows.next().await? {
                let key = row.key.clone();
                let revision = row.revision;
                let event = Event { revision, key, entry: Some(row), previous: None };
                self.take(event, &mut consumed, writer).await?.map(|key| stale.remove(&key));
            }
        }
        // An entry that is still in the outbox may already have been appended and processed, so the
        // offsets of its records are needed too.
        consumed.extend(self.chunks.keys().cloned());
        self.finish(view.revision.number, consumed, writer).await?;
        store::delete(self.target, stale.into_iter().collect()).await
    }

    /// Handles the change of one row. Returns the key that holds it, unless it is ignored or joins
    /// a chunk. The topic of an acknowledgement is added to `consumed`.
    #[erased]
    async fn take(
        &mut self,
        event: Event,
        consumed: &mut BTreeSet<String>,
        writer: &mut Writer,
    ) -> Result<Option<Bytes>, Error> {
        let Event { revision, key: row, entry, previous } = event;
        let is_new = entry.is_some();
        let Some(value) = entry.or(previous).map(|it| it.value) else { return Ok(None) };
        if row.starts_with(PREFIX.as_bytes()) {
            let is_wanted = is_new && HeldName::parse(&row).is_none_or(|it| self.wants(&it.topic));
            return if is_wanted { put(writer, row, value).await.map(Some) } else { Ok(None) };
        }
        // Other rows of the outbox have other values.
        if entry_of(&row).is_none() && delayed_of(&row).is_none() {
            return Ok(None);
        }
        let LaneEntry { item, .. } =
            LaneEntry::from_bytes(value.clone()).map_err(|_| crate::undecodable(&row))?;
        let parcel = match item {
            LaneItem::Change(parcel) | LaneItem::Records(parcel) => parcel,
            LaneItem::Ack(job) => {
                consumed
                    .extend(is_new.then(|| String::from_utf8_lossy(&job.group.topic).into_owned()));
                return Ok(None);
            }
        };
        let topic = String::from_utf8_lossy(&parcel.topic).into_owned();
        if !self.wants(&topic) {
            return Ok(None);
        }
        if let Some((_, sequence)) = delayed_of(&row) {
            let key = HeldKind::Delayed.key(&topic, self.cluster(), sequence, sequence);
            let (key, value) = if is_new {
                (key, value)
            } else {
                (released_key(self.cluster(), revision, sequence), key)
            };
            return put(writer, key, value).await.map(Some);
        }
        if let Some((_, sequence)) = entry_of(&row).filter(|_| is_new) {
            if self.chunks.get(&topic).is_some_and(|(_, bytes)| bytes + value.len() > CHUNK_BYTES) {
                self.write_chunk(&topic, writer).await?;
            }
            let (entries, bytes) = self.chunks.entry(topic).or_default();
            entries.push((sequence, parcel));
            *bytes += value.len();
        }
        Ok(None)
    }

    #[erased]
    async fn finish(
        &mut self,
        revision: u64,
        consumed: BTreeSet<String>,
        writer: &mut Writer,
    ) -> Result<(), Error> {
        if self.store_id.is_none() {
            self.store_id = outbox::store_id(&self.source).await?;
        }
        for topic in Vec::from_iter(self.chunks.keys().cloned()) {
            self.write_chunk(&topic, writer).await?;
        }
        // The record of a processed job must get the same offset in the target, or the job would
        // run again. So note where the source has appended the entries.
        for name in consumed {
            let Some(id) = self.store_id.filter(|_| self.wants(&name)) else { continue };
            let topic = target::topic(&self.mirror.source, &name);
            let after = self.placed.get(&name).copied().unwrap_or(0);
            let found = store::placements(&topic, id, after).await?;
            if found.through > after {
                writer
                    .amend(vec![Step::Operation(store::note(&name, self.cluster(), &found))])
                    .await?;
                self.placed.insert(name, found.through);
            }
        }
        writer.flush().await?;
        self.through = Some(revision);
        Ok(())
    }

    async fn write_chunk(&mut self, topic: &str, writer: &mut Writer) -> Result<(), Error> {
        let (entries, _) = self.chunks.remove(topic).unwrap_or_default();
        let (Some((first, _)), Some((last, _))) = (entries.first(), entries.last()) else {
            return Ok(());
        };
        let key = HeldKind::Entries.key(topic, self.cluster(), *first, *last);
        put(writer, key, encode_entries(&entries)).await.map(drop)
    }

    /// The topics that are mirrored from this source by a mirror that deletes held entries once it
    /// has copied them. Entries for other topics would pile up.
    async fn mirrored_topics(&self) -> Result<BTreeSet<String>, Error> {
        let cluster = self.cluster().to_string();
        let mut topics = BTreeSet::new();
        for entry in status::entries_of(self.target, checkpoint::PREFIXES[1]).await? {
            let Some(What::Topic(name)) = checkpoint::what_of(&entry.key) else { continue };
            let notes = MirrorCheckpoint::of(&entry)?.outbox;
            let source = notes.through.as_deref().and_then(checkpoint::cluster_of);
            if source == Some(&cluster) && notes.has_placements {
                topics.insert(name);
            }
        }
        Ok(topics)
    }

    fn wants(&self, topic: &str) -> bool {
        self.topics.contains(topic)
    }

    fn cluster(&self) -> Uuid {
        self.source.client().cluster().unwrap_or_default()
    }

    /// The rows to follow.
    fn ranges(&self) -> Vec<KeyRange> {
        let own = KeyRange::between(QUEUES, KeyRange::prefix(DELAYED).end);
        [own].into_iter().chain(self.is_chained.then(|| KeyRange::prefix(PREFIX))).collect()
    }
}

fn changes(range: KeyRange, after: u64) -> EventQuery {
    let limit = PAGE_LIMIT_MAX;
    let bytes_max = PAGE_BYTES_MAX;
    EventQuery { range, from: Position::after(after), limit, bytes_max, wants_previous: true }
}

/// Writes a held key, unless its value is too large, and returns the key.
async fn put(writer: &mut Writer, key: Bytes, value: Bytes) -> Result<Bytes, Error> {
    if value.len() > VALUE_BYTES_MAX {
        tracing::warn!(key = %key.escape_ascii(), "the records of a transaction are too large to hold");
    } else {
        writer.amend(vec![Step::Operation(Operation::set(key.clone(), value))]).await?;
    }
    Ok(key)
}
