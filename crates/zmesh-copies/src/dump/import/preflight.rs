//! Shell: Finds out whether a cluster can accept a dump, before anything is written.

use std::collections::{BTreeMap, BTreeSet};
use std::io::BufRead;

use bytes::Bytes;
use zmesh_base::erased;
use zmesh_base::feature::Feature;
use zmesh_client::internals::*;
use zmesh_commands::log::ancestry::TopicAncestor;
use zmesh_mesh::internals::*;
use zmesh_protocol::headers::Headers;
use zmesh_store::rows::{MARKS, is_of_system};

use super::error::ImportError;
use super::index_conflicts::{GroupFilters, IndexConflicts};
use super::mark::other_keys;
use super::plan::{ImportMode, ImportPlan, PlannedTopic};
use super::topic::Restored;
use crate::dump::jobs::ancestry;
use crate::dump::line::TopicPlace;
use crate::dump::outbox::OutboxPart;
use crate::dump::pending::{EntryOrigin, PresentEntries};
use crate::dump::piece::Piece;
use crate::dump::rows::WholeKeys;
use crate::dump::selection::is_bucket;
use crate::dump::subjects::DumpedIndex;
use crate::dump::{DumpError, Reader};
use crate::kv::command::LogTime;
use crate::kv::whole::{
    ElementsCost, KeyContent, KeyRows, PinnedView, STAGE_BYTES_MAX, collection_cost, string_cost,
};
use crate::kv::{self, KeyRange, Kv};
use crate::log::position::HOLD;
use crate::log::relayed::Parcel;
use crate::log::{self, Log, Topic, TopicOptions};
use crate::mirror::target;
use crate::subjects::index_of;

/// How many of the store's keys are looked up together.
const NAMES_MAX: usize = 256;

/// The space that the keys of a dump need.
#[derive(Debug, Default)]
struct Needs {
    keys: u64,
    bytes: u64,
    /// The elements since the last key.
    elements: ElementsCost,
    ahead: DumpPreview,
}

/// Facts from later parts of the dump that a restore needs before it reaches them.
#[derive(Debug, Default)]
pub(super) struct DumpPreview {
    /// The expiry times of strings, if the dump has them in rows after the strings.
    pub(super) expiries: BTreeMap<Bytes, u64>,
    /// The topics that have consumer groups or scheduled records.
    pub(super) held: BTreeMap<String, GroupFilters>,
    /// The topics that keep their settings because they lack no record, each with those of the
    /// dump's consumer groups that it has.
    pub(super) intact: BTreeMap<String, BTreeSet<String>>,
    pub(super) checksum: Option<u32>,
    /// Whether the outbox need not be read. That is not known of a dump that was not checked.
    pub(super) has_no_pending_records: bool,
}

/// The topics of the cluster that have a subject index in the dump.
#[derive(Default)]
struct PresentIndexes {
    topics: BTreeMap<String, IndexConflicts>,
    /// The topic that is being read.
    current: String,
}

/// The keys of the store that a merge replaces.
#[derive(Debug, Default)]
struct Replaced {
    keys: u64,
    example: Option<Bytes>,
    bytes: u64,
    /// The size of the largest collection.
    largest: u64,
}

/// The check of one dump.
pub(super) struct Preflight<'a> {
    pub(super) kv: &'a Kv,
    pub(super) log: &'a Log,
    pub(super) mode: ImportMode,
    pub(super) is_selection: bool,
    pub(super) is_resumed: bool,
    /// Whether an earlier run may have written a part of the dump.
    pub(super) is_repeated: bool,
}

/// The topics of the dump that have been read.
#[derive(Default)]
struct CheckedTopics {
    planned: Vec<PlannedTopic>,
    /// The last one, if the cluster has it.
    present: Option<Restored>,
    /// The records of the last one expire if they are older than this.
    expiry: u64,
    indexes: PresentIndexes,
    /// Those that have had records in the cluster, with the dump's consumer groups that they have.
    used: BTreeMap<String, BTreeSet<String>>,
    /// Those of them that lack one of the dump's consumer groups.
    lacking_groups: BTreeSet<String>,
    /// Those that were dumped from this very cluster.
    own: BTreeSet<String>,
    /// Read at the first pending record.
    entries: Option<PresentEntries>,
}

impl Preflight<'_> {
    pub(super) async fn check<R: BufRead>(
        &self,
        reader: Reader<R>,
        reopen: impl FnOnce() -> Result<Reader<R>, DumpError>,
    ) -> Result<(DumpPreview, ImportPlan), ImportError> {
        let Self { kv, mode, .. } = *self;
        let usage = kv.usage().await?;
        if crate::mirror::is_standby(kv).await? {
            return Err(ImportError::Mirrored { what: "the whole cluster".to_owned() });
        }
        let keys = other_keys(kv, usage.state.keys).await?;
        let mirrored = mirrored_prefixes(kv).await?;
        let mut pieces = WholeKeys::new(reader);
        let mut needs = Needs::default();
        let mut topics = CheckedTopics::default();
        while let Some(piece) = pieces.next()? {
            needs.add(&piece, usage.time);
            if matches!(piece, Piece::Scheduled(_)) {
                needs.ahead.held.entry(topics.indexes.current.clone()).or_default();
            }
            if needs.keys > 0 && keys > 0 && mode == ImportMode::Empty {
                return Err(ImportError::StoreInUse { keys });
            }
            let key = piece.key().filter(|key| !is_of_system(key));
            if let Some(prefix) = key.and_then(|key| mirrored.iter().find(|it| key.starts_with(it)))
            {
                return Err(ImportError::Mirrored {
                    what: format!("keys {}*", prefix.escape_ascii()),
                });
            }
            if piece.key().is_none() && !matches!(piece, Piece::Element(_)) {
                self.check_topic(&mut topics, piece, pieces.reader().headers().clone()).await?;
            }
        }
        needs.ahead.checksum = Some(pieces.reader().checksum());
        needs.ahead.has_no_pending_records = topics.entries.is_none();
        drop(pieces);
        self.end_topic(&mut topics)?;
        needs.ahead.intact = self.plan_holds(&mut topics, keys > 0).await?;
        for (name, conflicts) in topics.indexes.topics {
            conflicts.finish(needs.ahead.held.get(&name).cloned().unwrap_or_default()).await?;
        }
        let replaced = if keys > 0 && needs.keys > 0 {
            replaced(kv, WholeKeys::new(reopen()?)).await?
        } else {
            Replaced::default()
        };
        if let (ImportMode::Add, Some(key)) = (mode, &replaced.example) {
            return Err(ImportError::KeysExist {
                keys: replaced.keys,
                example: key.escape_ascii().to_string(),
            });
        }
        check_space(&usage, needs.bytes, &replaced)?;
        Ok((
            needs.ahead,
            ImportPlan { keys: needs.keys, existing_keys: replaced.keys, topics: topics.planned },
        ))
    }

    #[erased]
    async fn check_topic(
        &self,
        topics: &mut CheckedTopics,
        piece: Piece,
        headers: Headers,
    ) -> Result<(), ImportError> {
        topics.indexes.add(&piece).await?;
        let mut is_expired = false;
        let has_record = match (piece, &mut topics.present) {
            (Piece::Topic { name, options, index, place }, _) => {
                self.end_topic(topics)?;
                return self.begin_topic(topics, name, options, index, place).await;
            }
            (Piece::Outbox(OutboxPart::Pending(parcel, entry)), _) => {
                return self.check_pending(topics, &parcel, entry).await;
            }
            (Piece::Outbox(OutboxPart::Group(group)), _) => {
                let Some(groups) = topics.used.get_mut(&group.topic) else { return Ok(()) };
                if self.log.topic(&group.topic).lineage(&group.position.name).await?.is_some() {
                    groups.insert(group.position.name);
                } else {
                    topics.lacking_groups.insert(group.topic);
                }
                return Ok(());
            }
            (Piece::Scheduled(item), Some(topic)) => topic.has_scheduled(item.base).await?,
            (Piece::Indexed(stored), topic) => {
                is_expired = stored.timestamp < topics.expiry;
                match topic {
                    Some(topic) => topic.has_indexed(&stored, &headers).await?,
                    None => false,
                }
            }
            (Piece::Record(record), Some(topic)) => {
                topic.has(&record.with_headers(headers)).await?
            }
            (Piece::Record(_) | Piece::Scheduled(_), None) => false,
            _ => return Ok(()),
        };
        if let Some(planned) = topics.planned.last_mut() {
            planned.records += 1;
            planned.existing_records += u64::from(has_record);
            planned.expired_records += u64::from(is_expired && !has_record);
        }
        Ok(())
    }

    async fn check_pending(
        &self,
        topics: &mut CheckedTopics,
        parcel: &Parcel,
        entry: EntryOrigin,
    ) -> Result<(), ImportError> {
        let entries = match &mut topics.entries {
            Some(entries) => entries,
            unread => unread.insert(PresentEntries::read(self.kv, self.is_repeated).await?),
        };
        let mut planned = topics.planned.iter_mut();
        if let Some(planned) = planned.find(|topic| topic.name.as_bytes() == parcel.topic) {
            planned.records += u64::from(parcel.count);
            if entries.has(self.kv, self.log, parcel, entry).await? {
                planned.existing_records += u64::from(parcel.count);
            }
        }
        Ok(())
    }

    async fn begin_topic(
        &self,
        topics: &mut CheckedTopics,
        name: String,
        options: TopicOptions,
        index: Option<Box<DumpedIndex>>,
        place: Option<TopicPlace>,
    ) -> Result<(), ImportError> {
        let Self { kv, log, mode, .. } = *self;
        if let Some(place) = &place
            && is_dumped_here(&log.topic(name.clone()), place).await?
        {
            topics.own.insert(name.clone());
        }
        topics.present =
            Restored::existing(log, name.clone(), options, mode.continues_topics()).await?;
        if topics.present.is_some() && is_mirror(&log.topic(name.clone())).await? {
            return Err(ImportError::Mirrored { what: format!("topic {name}") });
        }
        if let Some((present, place)) = topics.present.as_ref().zip(place.as_ref())
            && is_of_unfinished(&present.topic, place).await?
        {
            return Err(ImportError::TopicUnfinished { topic: name });
        }
        let age = index.as_ref().map_or(options.age, |it| it.options.age);
        let age = age.map_or(u64::MAX, |it| it.as_millis().try_into().unwrap_or(u64::MAX));
        topics.expiry = kv.client().node().wall().unix_ms().saturating_sub(age);
        let exists = topics.present.is_some();
        if topics.present.as_ref().is_some_and(Restored::is_used) {
            topics.used.insert(name.clone(), BTreeSet::new());
        }
        topics.planned.push(PlannedTopic { name: name.clone(), exists, ..PlannedTopic::default() });
        if let Some(index) = index {
            let conflicts = IndexConflicts::begin(log, &name, &index).await?;
            topics.indexes.topics.extend(conflicts.map(|it| (name, it)));
        } else if let Some((topic, place)) = topics.present.as_mut().zip(place) {
            topic.set_place(place).await?;
        }
        Ok(())
    }

    /// Decides which topics are held: those that get jobs, or a consumer group that would process them
    /// again, while the store may have the effects of those jobs. Returns the topics that are
    /// [intact](DumpPreview::intact).
    async fn plan_holds(
        &self,
        topics: &mut CheckedTopics,
        has_keys: bool,
    ) -> Result<BTreeMap<String, BTreeSet<String>>, kv::Error> {
        let mut intact = BTreeMap::new();
        for planned in &mut topics.planned {
            let may_have_effects =
                self.is_selection || has_keys && topics.own.contains(&planned.name);
            let is_complete = planned.records == planned.existing_records && !self.is_repeated;
            let may_repeat = !is_complete || topics.lacking_groups.contains(&planned.name);
            planned.is_held =
                may_have_effects && may_repeat && planned.records > 0 && !is_bucket(&planned.name);
            if is_complete && self.mode == ImportMode::Keep {
                intact.extend(topics.used.remove_entry(&planned.name));
            }
        }
        if topics.planned.iter().any(|it| it.is_held) {
            zmesh_node::__private::require(self.kv, Feature::HeldTopics).await?;
        }
        Ok(intact)
    }

    /// Whoever selects a topic wants the records that it has lost.
    fn end_topic(&self, topics: &mut CheckedTopics) -> Result<(), ImportError> {
        match topics.present.take().filter(|it| it.removed > 0) {
            Some(it) if self.is_selection && !self.is_resumed => Err(ImportError::TopicPassed {
                topic: it.topic.name().to_owned(),
                records: it.removed,
            }),
            Some(_) | None => Ok(()),
        }
    }
}

/// Fails unless the store has space for `bytes`, less those of the keys that the dump replaces.
fn check_space(usage: &kv::Usage, bytes: u64, replaced: &Replaced) -> Result<(), ImportError> {
    let state = usage.state;
    let lowered = usage.ceiling.zip(usage.configured_limits);
    let beyond = kv::restore_allowance(state.limits, lowered);
    let free = state.limits.bytes_max.saturating_add(beyond).saturating_sub(state.bytes);
    // A large collection exists twice while it is staged.
    let twice = Some(replaced.largest).filter(|it| *it > STAGE_BYTES_MAX as u64).unwrap_or(0);
    let bytes = bytes.saturating_sub(replaced.bytes - twice);
    if bytes > free { Err(ImportError::NoSpace { bytes, free }) } else { Ok(()) }
}

impl PresentIndexes {
    async fn add(&mut self, piece: &Piece) -> Result<(), ImportError> {
        if let Piece::Topic { name, .. } = piece {
            self.current.clone_from(name);
        } else if let Piece::Detail(detail) = piece
            && let Some(index) = self.topics.get(&self.current)
        {
            index.add_detail(detail).await?;
        }
        Ok(())
    }
}

impl Needs {
    fn add(&mut self, piece: &Piece, time: LogTime) {
        let (bytes, expires_at) = match piece {
            Piece::Collection { key, expires_at, shape } => {
                let elements = std::mem::take(&mut self.elements).total(shape.kind);
                (collection_cost(key.len()) + elements, *expires_at)
            }
            Piece::Element(element) => return self.elements.add(element),
            Piece::Expiry { key, expires_at } => {
                self.ahead.expiries.insert(key.clone(), *expires_at);
                (collection_cost(key.len()), Some(*expires_at))
            }
            Piece::Outbox(part) => {
                if let OutboxPart::Group(group) = part {
                    let filter = group.terms.as_ref().map(|it| it.filter.clone());
                    let filters = self.ahead.held.entry(group.topic.clone()).or_default();
                    filters.extend(filter.map(|it| (group.position.name.clone(), it)));
                }
                if let OutboxPart::Jobs(line) = part {
                    self.ahead.held.entry(line.topic.clone()).or_default();
                }
                return self.bytes += part.cost();
            }
            Piece::Detail(_)
            | Piece::Indexed(_)
            | Piece::Record(_)
            | Piece::Scheduled(_)
            | Piece::Topic { .. } => return,
            Piece::String { key, value, expires_at, .. } => {
                (string_cost(key.len(), value.len(), expires_at.is_some()), *expires_at)
            }
        };
        self.keys += u64::from(piece.key().is_some());
        if expires_at.is_none_or(|at| !time.is_past(time.to_log(at))) {
            self.bytes += bytes;
        }
    }
}

/// Whether the dump's topic was in the Raft group that would have `topic`.
async fn is_dumped_here(topic: &Topic, place: &TopicPlace) -> Result<bool, log::Error> {
    let cluster = topic.client().await?.pinned().await?.cluster();
    Ok(place.ancestry.first().map(|it| it.cluster) == cluster)
}

/// Whether a topic is being restored, and the dump's topic is that very one.
async fn is_of_unfinished(topic: &Topic, place: &TopicPlace) -> Result<bool, log::Error> {
    let is_unfinished =
        target::mark(topic).load().await?.is_some() || topic.cursor(HOLD).load().await?.is_some();
    let identity = |all: &[TopicAncestor]| all.first().map(|it| (it.cluster, it.id));
    Ok(is_unfinished
        && identity(&ancestry(topic, &topic.view().await?).await?) == identity(&place.ancestry))
}

/// Whether a topic is a mirror. The mark of one with a subject index or a hold was left by an
/// interrupted restore.
async fn is_mirror(topic: &Topic) -> Result<bool, log::Error> {
    Ok(target::mark(topic).load().await?.is_some()
        && topic.cursor(HOLD).load().await?.is_none()
        && index_of(topic).await?.is_none())
}

async fn mirrored_prefixes(kv: &Kv) -> Result<Vec<Bytes>, kv::Error> {
    let mut pages = kv.list(KeyRange::prefix(MARKS)).keys_only().pages();
    let mut all = Vec::new();
    while let Some(page) = pages.next().await? {
        all.extend(page.entries.iter().map(|mark| mark.key.slice(MARKS.len()..)));
    }
    Ok(all)
}

async fn replaced<R: BufRead>(kv: &Kv, mut pieces: WholeKeys<R>) -> Result<Replaced, ImportError> {
    let (view, pin) = PinnedView::pinned(kv).await?;
    let mut replaced = Replaced::default();
    let mut names = BTreeMap::new();
    while let Some(piece) = pieces.next()? {
        names.extend(piece.key().map(|key| (key.clone(), KeyRows::default())));
        if names.len() == NAMES_MAX {
            replaced.add(&view, std::mem::take(&mut names)).await?;
        }
    }
    replaced.add(&view, names).await?;
    pin.release().await;
    Ok(replaced)
}

impl Replaced {
    async fn add(
        &mut self,
        view: &PinnedView,
        names: BTreeMap<Bytes, KeyRows>,
    ) -> Result<(), kv::Error> {
        let mut keys: Vec<_> = view.find(names).await?.into_iter().filter_map(|it| it.1).collect();
        view.read_ahead(keys.iter_mut().collect()).await?;
        for key in keys {
            let bytes = view.cost(&key).await?;
            self.bytes += bytes;
            self.keys += 1;
            self.example.get_or_insert_with(|| key.name.clone());
            if matches!(key.value, KeyContent::Collection { .. }) {
                self.largest = self.largest.max(bytes);
            }
        }
        Ok(())
    }
}
