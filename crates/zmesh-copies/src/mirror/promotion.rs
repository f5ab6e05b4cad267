//! Shell: Ends a mirror for good: promotion, and undoing a replacement.
//!
//! A promotion is recorded as the head of the queue of the mirror's lock, in a key without a lease.
//! After that, no mirror process of any release gets the lock. Only a process that may replace the
//! target's data deletes the record, once it has passed all checks.
//!
//! Invariant: the record is written first and the checkpoint is deleted last, so a promotion that
//! was interrupted is still listed as a mirror, and repeating it completes it.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::ops::Range;

use zmesh_base::erased;
use zmesh_client::internals::*;
use zmesh_mesh::{AsMesh, Mesh};
use zmesh_protocol::replica::copy::StandbyPhase;

use super::checkpoint::{self, MirrorCheckpoint, Promoted};
use super::checks::{Clusters, check_start, first_contact, has_data};
use super::replaced::Replacement;
use super::standby_groups::state_of;
use super::{
    Mirror, MirrorError, RETRY_DELAY, What, all_keys, aside, is_of_cluster, keys,
    standby_promotion, takeover, target, topic,
};
use crate::cuts::note::StandbyNote;
use crate::kv::{self, Condition, Fence, KeyRange, Kv, OPERATIONS_MAX, Operation, Txn};
use crate::log::control::MirrorAction;
use crate::log::{self, Log, Refusal, Topic, TopicView};
use crate::subjects::index_of;

/// The outcome of [`promote`].
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct Promotion {
    /// Whether this call ended the mirror. If not, an earlier one had.
    pub is_new: bool,
    /// The source [revision](kv::Revision) or [bookmark](log::Bookmark) up to which data was copied.
    /// `None` if the initial copy of the keys was not complete.
    pub position: Option<String>,
    /// The offsets or source revisions that are known not to have been copied. The source may have
    /// accepted more after the last contact.
    pub not_copied: Range<u64>,
    /// Whether more may be missing or outdated than that: a comparison of all keys had not finished,
    /// the mirror was run by a release that copies no collections and expiry times, or changes to a
    /// topic's scheduled records had not been copied.
    pub is_incomplete: bool,
    /// The offset that a topic gives to its next record. It follows [`not_copied`](Self::not_copied).
    pub next_offset: Option<u64>,
    /// The number of keys that had a lease in the source, and now expire after that lease's TTL.
    pub expiring_keys: u64,
    /// For each consumer group that will again receive records which it had acknowledged or dropped
    /// in the source, an upper bound on their number. Only a copy that was made from a source
    /// before 0.4.0 has such. A consumer group that a consumer has joined in the target is not listed.
    pub redelivered: BTreeMap<String, u64>,
    /// The number of records that waited in the source's outbox at the last contact, and so were not
    /// copied: those for the topic, or after a mirror of keys those for any topic.
    pub waiting_records: u64,
    /// By mirrored topic, the source's revisions whose keys were copied, although the records that
    /// their transactions and feeds appended to that topic may not have been.
    pub unmatched: BTreeMap<String, Range<u64>>,
    /// Whether the keys may contain the effects of jobs that are not known as processed, so that
    /// those jobs may be applied again. That happens if the source had too many separate ranges of
    /// processed jobs, had just created or moved their consumer group, or had a topic with
    /// scheduled jobs whose mirror was far behind.
    pub may_repeat_jobs: bool,
    /// By mirrored topic, the source's revisions whose keys were not copied, although the topic may
    /// have their records or count their jobs as acknowledged. The topic was then copied while a mirror
    /// of those keys did not run.
    pub ahead: BTreeMap<String, Range<u64>>,
}

impl Promotion {
    /// Whether keys, records and processed jobs are one state of the source. It may be an earlier one
    /// than the last: see [`not_copied`](Self::not_copied).
    pub fn is_consistent(&self) -> bool {
        !(self.is_incomplete || self.may_repeat_jobs || self.waiting_records > 0)
            && self.unmatched.is_empty()
            && self.ahead.is_empty()
    }

    /// The outcome for a part of a standby that has just been promoted.
    pub(super) fn of_standby(what: &What, record: Promoted) -> Self {
        let is_topic = matches!(what, What::Topic(_));
        let end = record.end + u64::from(!is_topic);
        Self {
            is_new: true,
            is_incomplete: record.is_incomplete(),
            position: record.position,
            not_copied: end..end,
            next_offset: is_topic.then_some(end),
            expiring_keys: 0,
            redelivered: BTreeMap::new(),
            waiting_records: 0,
            unmatched: BTreeMap::new(),
            ahead: BTreeMap::new(),
            may_repeat_jobs: false,
        }
    }
}

/// The outcome of [`undo`].
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct Undone {
    /// The number of keys that were restored, or the number of offsets in the restored topic.
    pub restored: u64,
    /// The name under which the restored topic had been set aside.
    pub from: Option<String>,
    /// The new name of the topic that the restored one has displaced.
    pub copy: Option<String>,
}

/// Turns a mirror into an ordinary topic or ordinary keys, which other clients can write. Returns
/// `None` if there never was such a mirror. The source is not contacted. The standby of a whole
/// cluster is promoted as a whole.
///
/// The promotion is durable: running mirrors stop, and only one that is started later with
/// [`Mirror::replace`] begins again. A topic continues at the last known end of its source, so that
/// no offset is used twice. Keys that had a lease in the source expire after its TTL.
///
/// # Errors
///
/// Returns a [`MirrorError`]. The mirror may have been stopped; calling again completes the
/// promotion.
///
/// # Cancel safety
///
/// Dropping the future is like an error.
pub async fn promote(target: &impl AsMesh, what: &What) -> Result<Option<Promotion>, MirrorError> {
    promote_erased(target.as_mesh(), what).await
}

#[erased]
async fn promote_erased(target: &Mesh, what: &What) -> Result<Option<Promotion>, MirrorError> {
    let store = Kv::new(target);
    if is_of_standby(&store, what).await? {
        standby_promotion::check_whole(&store).await?;
        tracing::warn!(%what, "this is part of a standby, all of which is promoted");
        if let Some(record) = standby_promotion::promote(target, false).await?.parts.remove(what) {
            return Ok(Some(Promotion::of_standby(what, record)));
        }
    }
    // Read before the promotion, because consumers may join as soon as the topic is writable.
    let redelivered = redelivered(topic_of(&store, what)).await?;
    let Some(promotion) = stop(&store, what, false).await? else { return Ok(None) };
    let mut promotion = Promotion { redelivered, ..promotion };
    if let What::Keys(prefix) = what {
        promotion.expiring_keys = keys::promote(&store, prefix).await?;
    }
    Ok(Some(promotion))
}

/// Ends a mirror as [`promote`] does, and brings back the data that [`Mirror::replace`] set aside.
/// A topic that has the name by then is set aside in turn.
///
/// # Errors
///
/// - [`MirrorError::NothingSetAside`], [`MirrorError::Promoted`]: nothing was changed.
/// - Others: the mirror may have been ended; calling again completes the operation.
///
/// # Cancel safety
///
/// Dropping the future is like an error.
pub async fn undo(target: &Mesh, what: &What) -> Result<Undone, MirrorError> {
    bring_back(target, what, false).await
}

/// Like [`undo`], but also after a promotion. Keys that were written since the promotion are left
/// alone, and the others lose what the mirror copied. The restored topic skips the offsets that the
/// promoted one has used.
///
/// # Errors
///
/// As [`undo`], except for [`MirrorError::Promoted`].
///
/// # Cancel safety
///
/// As [`undo`].
pub async fn force_undo(target: &Mesh, what: &What) -> Result<Undone, MirrorError> {
    bring_back(target, what, true).await
}

#[erased]
async fn bring_back(target: &Mesh, what: &What, is_forced: bool) -> Result<Undone, MirrorError> {
    let store = Kv::new(target);
    let nothing = MirrorError::NothingSetAside(what.clone());
    if is_of_standby(&store, what).await? {
        let has_aside = match what {
            What::Keys(_) => StandbyNote::of(&state_of(&store).await?.note).has_aside,
            What::Topic(name) => {
                aside::Siblings::of(&Log::new(target), name).await?.replaced().is_some()
            }
        };
        if !has_aside {
            return Err(nothing);
        }
        standby_promotion::promote(target, true).await?;
    }
    let is_promoted = is_promoted(&store, what).await?;
    match what {
        What::Keys(prefix) => {
            let replacement = Replacement::load(&store, prefix).await?.ok_or(nothing)?;
            if is_promoted && !is_forced {
                let loss = replacement.describe_undo(&store, prefix).await?;
                return Err(MirrorError::Promoted { what: what.clone(), loss });
            }
            stop(&store, what, true).await?;
            let restored = keys::undo(&store, prefix).await?;
            Ok(Undone { restored, from: None, copy: None })
        }
        What::Topic(name) => {
            let log = Log::new(target);
            let siblings = aside::Siblings::of(&log, name).await?;
            let from = siblings.replaced().ok_or(nothing)?;
            let topic = log.topic(name);
            if is_promoted && !is_forced {
                let next = target::view(&topic).await?.map_or(0, |view| view.next);
                let loss = format!(
                    "set its records aside (next offset {next}), with its cursors and consumer \
                     groups, and put topic {from} in its place"
                );
                return Err(MirrorError::Promoted { what: what.clone(), loss });
            }
            stop(&store, what, true).await?;
            if is_promoted {
                aside::skip_used(&topic, &log.topic(&from)).await?;
            }
            let (view, copy) = siblings.restore(&topic, &from).await?;
            // The first undo of a standby has restarted its outbox, which may have appended records
            // to the copy since. They belong in the restored topic.
            if let Some(copy) = &copy
                && !is_promoted
                && undone_standby(&store).await?.is_some()
            {
                let record = store.get(checkpoint::promoted_key(what)).await?;
                let end = record.map_or(0, |it| Promoted::of(&it.value).end);
                aside::append_later(&log.topic(copy), end, &topic).await?;
            }
            Ok(Undone { restored: view.next - view.first, from: Some(from), copy })
        }
    }
}

/// Whether the cluster is a standby, and `what` is one of its parts.
async fn is_of_standby(store: &Kv, what: &What) -> Result<bool, MirrorError> {
    if state_of(store).await?.phase == StandbyPhase::Independent {
        return Ok(false);
    }
    let (What::Topic(name), node) = (what, store.client().node()) else {
        return Ok(what.name().is_empty());
    };
    let has_aside = async {
        Ok::<_, log::Error>(aside::Siblings::of(&Log::new(node), name).await?.replaced().is_some())
    };
    Ok(is_of_cluster(name)
        && (target::view(&target::topic(node, name)).await?.is_some() || has_aside.await?))
}

/// Whether the data is no longer a mirror, for another reason than an undo.
async fn is_promoted(store: &Kv, what: &What) -> Result<bool, MirrorError> {
    let record = store.get(checkpoint::promoted_key(what)).await?.map(|it| Promoted::of(&it.value));
    // An older record was copied with the keys, and is about a promotion of the source.
    let undone = undone_standby(store).await?;
    let is_own = |it: &Promoted| undone.as_ref().is_none_or(|undone| it.told >= undone.told);
    Ok(match record.filter(is_own) {
        Some(record) => !record.is_undo,
        // The source lacked this topic, so it has no record of its own. The standby was ended by
        // the undo of another part.
        None if undone.is_some() => false,
        None => !is_mirror(store, what).await?,
    })
}

/// The record of the keys, if an undo has ended a standby.
async fn undone_standby(store: &Kv) -> Result<Option<Promoted>, kv::Error> {
    let record = store.get(checkpoint::promoted_key(&all_keys())).await?;
    Ok(record.map(|it| Promoted::of(&it.value)).filter(|it| it.is_of_standby && it.is_undo))
}

async fn is_mirror(store: &Kv, what: &What) -> Result<bool, MirrorError> {
    let topic = topic_of(store, what);
    Ok(store.get(checkpoint::key(what)).await?.is_some() || marked(topic.as_ref()).await?.is_some())
}

fn topic_of(store: &Kv, what: &What) -> Option<Topic> {
    match what {
        What::Keys(_) => None,
        What::Topic(name) => Some(Log::new(store.client().node()).topic(name)),
    }
}

/// The number of finished records that each copied consumer group will receive again.
async fn redelivered(topic: Option<Topic>) -> Result<BTreeMap<String, u64>, log::Error> {
    let Some(topic) = topic else { return Ok(BTreeMap::new()) };
    let policies = match topic.policies().await {
        Err(log::Error::Refused(Refusal::TopicUnknown)) => return Ok(BTreeMap::new()),
        policies => policies?,
    };
    let repeats = policies.into_iter().map(|(group, status)| (group, status.repeats));
    Ok(repeats.filter(|(_, repeats)| *repeats > 0).collect())
}

/// Records the promotion and makes the data writable.
#[erased]
async fn stop(store: &Kv, what: &What, is_undo: bool) -> Result<Option<Promotion>, MirrorError> {
    let topic = topic_of(store, what);
    let is_new = is_mirror(store, what).await?;
    if is_new {
        exclude_processes(store, what, is_undo).await?;
    }
    let Some(record) = store.get(checkpoint::promoted_key(what)).await? else { return Ok(None) };
    let mut record = Promoted::of(&record.value);
    if is_new {
        while !make_writable(store, what, topic.as_ref(), &mut record).await? {}
    }
    let next_offset = match &topic {
        Some(topic) => target::view(topic).await?.map(|view| view.next),
        None => None,
    };
    // An offset names the next record to copy, whereas a revision names the last change that was
    // copied.
    let copied = checkpoint::number_of(record.position.as_deref());
    let shift = topic.is_none();
    let not_copied = copied + u64::from(shift)..record.end.max(copied) + u64::from(shift);
    let mut mismatches = takeover::Mismatches::default();
    if !record.is_of_standby {
        let standby = takeover::standby(store, what, &record).await?;
        mismatches = takeover::Mismatches::of(&standby.pairs(|it, _| it == what));
        if !is_undo {
            takeover::repair_feeds(store, what, &standby).await?;
        }
    }
    let is_incomplete = record.is_incomplete();
    let position = record.position;
    Ok(Some(Promotion {
        is_new,
        position,
        not_copied,
        is_incomplete,
        next_offset,
        expiring_keys: 0,
        redelivered: BTreeMap::new(),
        waiting_records: record.outbox.waiting,
        unmatched: mismatches.behind,
        ahead: mismatches.ahead,
        may_repeat_jobs: record.outbox.lacks_jobs,
    }))
}

/// Removes the mark and the checkpoint, and completes the record. Returns false if a process that
/// has yet to notice the promotion wrote the checkpoint meanwhile.
#[erased]
async fn make_writable(
    store: &Kv,
    what: &What,
    topic: Option<&Topic>,
    record: &mut Promoted,
) -> Result<bool, MirrorError> {
    let key = checkpoint::key(what);
    let record_key = checkpoint::promoted_key(what);
    let last = store.get(key.clone()).await?;
    let marked = marked(topic).await?;
    // The record is normally taken from the checkpoint. But if an interrupted promotion has already
    // made the topic writable or begun its tail, the record is more exact.
    if let Some(last) = &last
        && (topic.is_none() || marked.is_some() || record.position.is_none())
        && record.tail.is_none()
    {
        let is_undo = record.is_undo;
        *record = Promoted { is_undo, ..Promoted::at(what, MirrorCheckpoint::of(last)?) };
    }
    if let Some((topic, view)) = marked {
        if record.tail.is_none() {
            record.move_to(view.next);
        }
        if !record.is_undo {
            takeover::append_tail(store, topic, &view, record).await?;
        }
        store.set(record_key.clone(), record.to_bytes()).await?;
        // This makes the topic writable, and returns the end of what was copied.
        let action = MirrorAction::Promote { next: record.end };
        let copied = target::count(topic, view.id, action).await?;
        if record.tail.is_none() {
            record.move_to(copied);
        }
    }
    takeover::adopt_jobs(store, what, record).await?;
    let is_last = Condition::revision(key.clone(), last.map_or(0, |last| last.revision));
    let txn = store.txn().when(is_last).then(Operation::clear(key));
    let txn = txn.then(Operation::clear(checkpoint::upstream_key(what)));
    Ok(txn.then(Operation::set(record_key, record.to_bytes())).await?.unmet.is_none())
}

/// Returns the topic and its view if it is marked as a mirror.
async fn marked(topic: Option<&Topic>) -> Result<Option<(&Topic, TopicView)>, MirrorError> {
    let Some(topic) = topic else { return Ok(None) };
    let Some(view) = target::view(topic).await? else { return Ok(None) };
    let is_marked = target::mark(topic).load().await?.is_some();
    // A restore uses the same mark, so the mark alone does not prove a mirror.
    let is_mirror = is_marked && !index_of(topic).await?.is_some_and(|it| it.is_restoring);
    Ok(is_mirror.then_some((topic, view)))
}

/// Puts the promotion's record at the head of the lock's queue, by deleting all other entries.
/// Waiting processes lose their place, and the holder loses the lock.
async fn exclude_processes(store: &Kv, what: &What, is_undo: bool) -> Result<(), kv::Error> {
    let key = checkpoint::promoted_key(what);
    let record =
        Operation::set(key.clone(), Promoted { is_undo, ..Promoted::default() }.to_bytes());
    store.txn().when(Condition::absent(key.clone())).then(record).await?;
    let mut pages = store.list(KeyRange::prefix(checkpoint::queue_prefix(what))).pages();
    let mut queue = Vec::new();
    while let Some(page) = pages.next().await? {
        queue.extend(page.entries.into_iter().filter(|it| it.key.len() == key.len()));
    }
    queue.retain(|entry| entry.key != key);
    // The holder is deleted last, so that no waiting process gets the lock meanwhile.
    queue.sort_by_key(|entry| std::cmp::Reverse(entry.created));
    for entries in queue.chunks(OPERATIONS_MAX) {
        let clears = entries.iter().map(|entry| Operation::clear(entry.key.clone()));
        clears.fold(store.txn(), Txn::then).await?;
    }
    Ok(())
}

/// Fails if the mirror was promoted. With `may_override`, deletes the record instead, provided that
/// the mirror can begin.
#[erased]
pub(super) async fn admit(
    mirror: &Mirror,
    store: &Kv,
    may_override: bool,
) -> Result<(), MirrorError> {
    if state_of(store).await?.phase.is_standby() {
        return Err(MirrorError::Overlaps(all_keys()));
    }
    let what = &mirror.what;
    let key = checkpoint::promoted_key(&mirror.what);
    let Some(record) = store.get(key.clone()).await? else { return Ok(()) };
    let is_in_use = has_data(&mirror.target, what).await?;
    if !may_override {
        let error = if is_in_use { MirrorError::InUse } else { MirrorError::Ended };
        return Err(error(what.clone()));
    }
    let clusters = first_contact(mirror, Clusters::of_mirror(mirror)).await?;
    check_start(mirror, &clusters).await?;
    if is_in_use && !has_data(&mirror.source, what).await? {
        return Err(MirrorError::SourceEmpty(what.clone()));
    }
    if let What::Topic(name) = what {
        topic::check_can_begin(mirror, name).await?;
    }
    let is_same = Condition::revision(key.clone(), record.revision);
    match store.txn().when(is_same).then(Operation::clear(key)).await?.unmet {
        Some(unmet) if unmet.current != 0 => Err(MirrorError::Ended(what.clone())),
        Some(_) | None => Ok(()),
    }
}

/// Fails if the mirror has been promoted.
pub(super) async fn check(store: &Kv, what: &What) -> Result<(), MirrorError> {
    match store.get(checkpoint::promoted_key(what)).await {
        Ok(Some(_)) => Err(MirrorError::Ended(what.clone())),
        // The caller is about to use the store, and handles its errors.
        Ok(None) | Err(_) => Ok(()),
    }
}

/// Waits until the mirror is promoted.
pub(super) async fn wait(store: &Kv, what: &What) -> Result<Infallible, MirrorError> {
    loop {
        tokio::time::sleep(RETRY_DELAY).await;
        check(store, what).await?;
    }
}

/// Writes the record for a mirror that has ended because somebody deleted its checkpoint or its mark,
/// so that no waiting process begins it again. A promotion takes the lock away, so the fence makes
/// this write fail after one.
pub(super) async fn record(store: &Kv, what: &What, fence: &Fence) -> Result<(), kv::Error> {
    let record = Operation::set(checkpoint::promoted_key(what), Promoted::default().to_bytes());
    let txn = store.txn().fenced_by(fence).when(Condition::absent(checkpoint::promoted_key(what)));
    match txn.then(record).await?.unmet {
        None => exclude_processes(store, what, false).await,
        Some(_) => Ok(()),
    }
}
