//! Shell: Finds out whether a cluster can accept a dump, before anything is written.

use std::collections::BTreeMap;
use std::io::BufRead;

use bytes::Bytes;
use zmesh_base::feature::Feature;

use super::error::ImportError;
use super::index_conflicts::{GroupFilters, IndexConflicts};
use super::topic::Restored;
use crate::dump::outbox::OutboxPart;
use crate::dump::piece::Piece;
use crate::dump::rows::WholeKeys;
use crate::dump::{DumpError, Reader};
use crate::kv::command::LogTime;
use crate::kv::mirror::{MARKS, is_of_system};
use crate::kv::whole::{
    ElementsCost, KeyContent, KeyRows, PinnedView, STAGE_BYTES_MAX, collection_cost, string_cost,
};
use crate::kv::{self, KeyRange, Kv};
use crate::log::{self, Log, Topic};
use crate::mirror::target;
use crate::subjects::index_of;

/// How many of the store's keys are looked up together.
const NAMES_MAX: usize = 256;

/// The space and the features that the keys of a dump need.
#[derive(Debug, Default)]
struct Needs {
    keys: u64,
    bytes: u64,
    /// The elements since the last key.
    elements: ElementsCost,
    /// Whether the store packs small collections, and whether the dump has members so long that
    /// they need the same feature level.
    is_compact: bool,
    has_long_members: bool,
    /// Whether the dump needs feature level 4.
    level: bool,
    ahead: DumpPreview,
}

/// Facts from later parts of the dump that a restore needs before it reaches them.
#[derive(Debug, Default)]
pub(super) struct DumpPreview {
    /// The expiry times of strings, if the dump has them in rows after the strings.
    pub(super) expiries: BTreeMap<Bytes, u64>,
    /// The topics that have consumer groups or scheduled records.
    pub(super) held: BTreeMap<String, GroupFilters>,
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
    bytes: u64,
    /// The size of the largest collection.
    largest: u64,
}

/// Checks a dump.
pub(super) async fn check<R: BufRead>(
    kv: &Kv,
    log: &Log,
    is_merge: bool,
    mut open: impl FnMut() -> Result<Reader<R>, DumpError>,
) -> Result<DumpPreview, ImportError> {
    let usage = kv.usage().await?;
    if crate::mirror::is_standby(kv).await? {
        return Err(ImportError::Mirrored { what: "the whole cluster".to_owned() });
    }
    let state = usage.state;
    let mirrored = mirrored_prefixes(kv).await?;
    let mut pieces = WholeKeys::new(open()?);
    let mut needs = Needs::default();
    let mut topic = None;
    let mut indexes = PresentIndexes::default();
    needs.is_compact = Feature::LargeRedis.is_enabled_at(kv.client().agreed_level());
    while let Some(piece) = pieces.next()? {
        needs.add(&piece, usage.time);
        indexes.add(&piece).await?;
        if matches!(piece, Piece::Scheduled(_)) {
            needs.ahead.held.entry(indexes.current.clone()).or_default();
        }
        if needs.keys > 0 && state.keys > 0 && !is_merge {
            return Err(ImportError::StoreInUse { keys: state.keys });
        }
        let key = piece.key().filter(|key| !is_of_system(key));
        if let Some(prefix) = key.and_then(|key| mirrored.iter().find(|it| key.starts_with(it))) {
            return Err(ImportError::Mirrored { what: format!("keys {}*", prefix.escape_ascii()) });
        }
        if let Piece::Topic { name, options, index } = piece {
            topic = Restored::existing(log, name.clone(), options, is_merge).await?;
            if topic.is_some() && is_mirror(&log.topic(name.clone())).await? {
                return Err(ImportError::Mirrored { what: format!("topic {name}") });
            }
            if let Some(index) = index {
                zmesh_node::__private::require(kv, Feature::Subjects).await?;
                let conflicts = IndexConflicts::begin(log, &name, &index).await?;
                indexes.topics.extend(conflicts.map(|it| (name, it)));
            }
        } else if let (Piece::Scheduled(item), Some(topic)) = (&piece, &mut topic) {
            topic.check_scheduled(item.base).await?;
        } else if let (Piece::Indexed(stored), Some(topic)) = (&piece, &mut topic) {
            topic.has_indexed(stored, &pieces.reader().headers().clone()).await?;
        } else if let (Piece::Record(record), Some(topic)) = (piece, &mut topic) {
            topic.has(&record.with_headers(pieces.reader().headers().clone())).await?;
        }
    }
    drop(pieces);
    for (name, conflicts) in indexes.topics {
        conflicts.finish(needs.ahead.held.get(&name).cloned().unwrap_or_default()).await?;
    }
    if needs.level {
        kv.require_level().await?;
    }
    if needs.has_long_members {
        zmesh_node::__private::require(kv, Feature::LargeRedis).await?;
    }
    check_space(kv, &usage, needs.bytes, open).await?;
    Ok(needs.ahead)
}

/// Fails unless the store has space for `bytes`, less those of the keys that the dump replaces.
async fn check_space<R: BufRead>(
    kv: &Kv,
    usage: &kv::Usage,
    mut bytes: u64,
    open: impl FnOnce() -> Result<Reader<R>, DumpError>,
) -> Result<(), ImportError> {
    let state = usage.state;
    let may_exceed = Feature::RestoreWrites.is_enabled_at(kv.client().agreed_level());
    let lowered = (usage.ceiling.zip(usage.configured_limits))
        .filter(|_| Feature::ClusterCopies.is_enabled_at(kv.client().agreed_level()));
    let beyond = if may_exceed { kv::restore_allowance(state.limits, lowered) } else { 0 };
    let free = state.limits.bytes_max.saturating_add(beyond).saturating_sub(state.bytes);
    if state.keys > 0
        && (bytes > free || !Feature::LogicalKeys.is_enabled_at(kv.client().agreed_level()))
    {
        let replaced = replaced(kv, WholeKeys::new(open()?)).await?;
        if replaced.largest > 0 {
            // Below this level, a string does not replace a collection.
            kv.require_level().await?;
        }
        // A large collection exists twice while it is staged.
        let twice = Some(replaced.largest).filter(|it| *it > STAGE_BYTES_MAX as u64).unwrap_or(0);
        bytes = bytes.saturating_sub(replaced.bytes - twice);
    }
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
                self.level = true;
                let elements =
                    std::mem::take(&mut self.elements).total(shape.kind, self.is_compact);
                (collection_cost(key.len()) + elements, *expires_at)
            }
            Piece::Element(element) => {
                self.has_long_members |= element.0.len() > kv::KEY_BYTES_MAX;
                return self.elements.add(element);
            }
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
                return self.bytes += part.cost(self.is_compact);
            }
            Piece::Detail(_) | Piece::Indexed(_) | Piece::Record(_) | Piece::Topic { .. } => return,
            Piece::Scheduled(_) => return self.level = true,
            Piece::String { key, value, expires_at } => {
                (string_cost(key.len(), value.len(), expires_at.is_some()), *expires_at)
            }
        };
        self.keys += u64::from(piece.key().is_some());
        self.level |= expires_at.is_some();
        if expires_at.is_none_or(|at| !time.is_past(time.to_log(at))) {
            self.bytes += bytes;
        }
    }
}

/// Whether a topic is a mirror. A topic with a subject index cannot be one, so its mark was left by
/// an interrupted restore.
async fn is_mirror(topic: &Topic) -> Result<bool, log::Error> {
    Ok(target::mark(topic).load().await?.is_some() && index_of(topic).await?.is_none())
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
            if matches!(key.value, KeyContent::Collection { .. }) {
                self.largest = self.largest.max(bytes);
            }
        }
        Ok(())
    }
}
