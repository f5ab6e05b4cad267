//! Shell: The part of a promotion that turns the [state of a standby](super::standby) into ordinary
//! records, processed jobs and feeds. Every step can be repeated.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use zmesh_base::erased;
use zmesh_base::feature::LEVEL_MAX;
use zmesh_client::internals::*;
use zmesh_mesh::internals::*;

use super::checkpoint::{self, Promoted};
use super::held::{self, HeldTail, WaitingEntry};
use super::standby::{CopiedJobs, MirrorPair, Standby};
use super::{MirrorError, What, target};
use crate::feed_repair;
use crate::kv::whole::PinnedView;
use crate::kv::{self, Kv};
use crate::log::{self, Log, Stored, Topic, TopicView, WithHeaders};
use zmesh_commands::internals::*;

/// The size up to which held records are copied in one command.
const STEP_BYTES: usize = 256 << 10;

/// By topic, the source revisions whose effects the target has only in part.
#[derive(Debug, Default)]
pub(super) struct Mismatches {
    /// The keys are here, but records may be missing.
    pub(super) behind: BTreeMap<String, Range<u64>>,
    /// Records or acknowledgements may be here, but the keys are missing.
    pub(super) ahead: BTreeMap<String, Range<u64>>,
}

/// Reads the state of the cluster's mirrors, with `record` in place of the stored one for the
/// mirror that is being promoted.
pub(super) async fn standby(
    store: &Kv,
    what: &What,
    record: &Promoted,
) -> Result<Standby, kv::Error> {
    let (view, pin) = PinnedView::pinned(store).await?;
    let standby = Standby::read(&view).await;
    pin.release().await;
    Ok(standby?.with(what, record))
}

/// Appends the held records that the keys depend on to a topic that is still a mirror.
#[erased]
pub(super) async fn append_tail(
    store: &Kv,
    topic: &Topic,
    view: &TopicView,
    record: &mut Promoted,
) -> Result<(), MirrorError> {
    let what = What::Topic(topic.name().to_owned());
    let copied = record.tail.map_or(view.next, |(copied, _)| copied);
    let (pinned, pin) = PinnedView::pinned(store).await?;
    let tail =
        Standby::read(&pinned).await?.with(&what, record).tail(&pinned, topic.name(), copied).await;
    pin.release().await;
    let HeldTail { placed, mut waiting, is_partial } = tail?;
    record.outbox.has_placements &= !is_partial;
    if placed.is_empty() && waiting.is_empty() {
        return Ok(());
    }
    record.end = placed.keys().fold(record.end.max(copied), |end, offset| end.max(offset + 1));
    let (_, start) = *record.tail.get_or_insert((copied, record.end));
    let contiguous = (copied..).zip(placed.keys()).take_while(|(wanted, offset)| wanted == *offset);
    record.move_to(copied + contiguous.count() as u64);
    store.set(checkpoint::promoted_key(&what), record.to_bytes()).await?;

    // To keep their order, the first entry that is not due or that the topic refuses goes to the
    // outbox with all later ones. They waited in the source's outbox too.
    let is_ready = |it: &&WaitingEntry| {
        it.due.is_none()
            && view.options.admit(&it.parcel.records, it.parcel.count, LEVEL_MAX).is_ok()
    };
    let later = waiting.split_off(waiting.iter().take_while(is_ready).count());
    let mut ready = Vec::new();
    for entry in &waiting {
        ready.extend(entry.parcel.decode_records().map_err(log::Error::from)?);
    }
    let records =
        placed.into_iter().chain((start..).zip(ready)).filter(|(offset, _)| *offset >= view.next);
    copy(topic, view, records.collect(), store.client().node().wall().unix_ms()).await?;
    Ok(requeue(store, later).await?)
}

async fn copy(
    topic: &Topic,
    view: &TopicView,
    records: Vec<(u64, WithHeaders)>,
    timestamp: u64,
) -> Result<(), log::Error> {
    let mut next = view.next;
    let mut step = Vec::new();
    let mut bytes = 0;
    for (offset, record) in records {
        bytes += record.bytes() + size_of::<Stored>();
        if bytes > STEP_BYTES && !step.is_empty() {
            next = target::copy(topic, view.id, next, &std::mem::take(&mut step)).await?;
            bytes = record.bytes();
        }
        step.push((Stored { offset, timestamp, record: record.record }, record.headers));
    }
    if !step.is_empty() {
        target::copy(topic, view.id, next, &step).await?;
    }
    Ok(())
}

/// Adds entries of the source to this store's outbox, once.
#[erased]
pub(super) async fn requeue(store: &Kv, entries: Vec<WaitingEntry>) -> Result<(), kv::Error> {
    for entry in entries {
        store.change_outbox(&entry.into_command(store.client().node().unique_id())).await?;
    }
    Ok(())
}

/// Records in the store which copied jobs already have their effects in the copied keys, so that
/// they are not applied again. Only the pairs of mirrors that include `what` are handled.
#[erased]
pub(super) async fn adopt_jobs(
    store: &Kv,
    what: &What,
    record: &mut Promoted,
) -> Result<(), MirrorError> {
    let standby = standby(store, what, record).await?;
    // Later offsets may belong to new records.
    let end_of = |topic: &Promoted| {
        topic.tail.map_or_else(|| checkpoint::number_of(topic.position.as_deref()), |it| it.1)
    };
    let pairs = standby.pairs(|it, _| it == what);
    let jobs = CopiedJobs::of(store.client().node(), &pairs, end_of).await?;
    for (group, runs) in &jobs.runs {
        store.add_processed(group, runs).await?;
    }
    // No record that the keys have emitted is missing, because all were held. The other waiting
    // records belong to revisions that were not copied.
    if record.outbox.has_placements && pairs.iter().any(|it| it.keys.outbox.held_after.is_some()) {
        record.outbox.waiting = 0;
    }
    record.outbox.lacks_jobs |= jobs.is_partial;
    if let What::Topic(name) = what {
        held::store::clear(store, name).await?;
    }
    Ok(())
}

/// Repairs the feeds whose keys or topic overlap `what`, unless they also involve data that is
/// still a mirror.
pub(super) async fn repair_feeds(
    store: &Kv,
    what: &What,
    standby: &Standby,
) -> Result<(), kv::Error> {
    let mirrored =
        || standby.mirrors().iter().filter(|(other, it)| !it.is_promoted && *other != what);
    for feed in store.feeds().await? {
        let parts = [
            What::Keys(String::from_utf8_lossy(&feed.prefix).into_owned()),
            What::Topic(feed.topic.clone()),
        ];
        let involves = |what: &What| parts.iter().any(|part| part.shared(what).is_some());
        if involves(what) && !mirrored().any(|(other, _)| involves(other)) {
            feed_repair::repair(store, &Log::new(store.client().node()), &feed).await?;
        }
    }
    Ok(())
}

impl Standby {
    /// The topics whose records may not be those that the mirrored keys have emitted.
    pub(crate) fn unmatched_topics(&self) -> BTreeSet<String> {
        let Mismatches { behind, ahead } = Mismatches::of(&self.pairs(|_, it| !it.is_promoted));
        behind.into_keys().chain(ahead.into_keys()).collect()
    }
}

impl Mismatches {
    pub(super) fn of(pairs: &[MirrorPair<'_>]) -> Self {
        let mut all = Self::default();
        for MirrorPair { keys, name, topic } in pairs {
            let [revision, through] = [&keys.position, &topic.outbox.through]
                .map(|it| checkpoint::number_of(it.as_deref()));
            let held_after = keys.outbox.held_after.filter(|_| topic.outbox.has_placements);
            let lacking = if topic.outbox.is_unused {
                0
            } else {
                revision.min(held_after.unwrap_or(u64::MAX))
            };
            widen(&mut all.behind, name, through.saturating_add(1)..lacking.saturating_add(1));
            let ahead = topic.outbox.unguarded_through.unwrap_or(through);
            widen(&mut all.ahead, name, revision.saturating_add(1)..ahead.saturating_add(1));
        }
        // Two mirrors of keys that stopped at different revisions may disagree on which jobs were
        // processed in between.
        for (one, other) in pairs.iter().flat_map(|one| pairs.iter().map(move |other| (one, other)))
        {
            let [low, high] =
                [one, other].map(|it| checkpoint::number_of(it.keys.position.as_deref()));
            let jobs = |pair: &MirrorPair<'_>| {
                Vec::from_iter(
                    pair.keys.outbox.jobs.iter().filter(|it| it.topic == one.name).cloned(),
                )
            };
            if one.name == other.name && low < high && jobs(one) != jobs(other) {
                widen(&mut all.ahead, one.name, low + 1..high.saturating_add(1));
            }
        }
        all
    }
}

fn widen(all: &mut BTreeMap<String, Range<u64>>, topic: &str, revisions: Range<u64>) {
    if !revisions.is_empty() {
        let known = all.entry(topic.to_owned()).or_insert_with(|| revisions.clone());
        *known = known.start.min(revisions.start)..known.end.max(revisions.end);
    }
}
