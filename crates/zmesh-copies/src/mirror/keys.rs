//! Shell: Mirrors whole keys: a full comparison, then every change.
//!
//! All keys are compared again if the source has compacted the changes that are needed next, or if
//! the checkpoint does not vouch for the target's keys.
//!
//! Invariant: every edit leaves each key as the source had it at some revision, with its type,
//! elements and expiry.

mod holder;
mod steps;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use holder::OutboxHolder;
use steps::{ChangeWindow, KeyTracker};
use tokio::sync::mpsc;
use zmesh_base::erased;
use zmesh_client::internals::*;

use super::checkpoint::{self, MirrorCheckpoint, Promoted};
use super::checks::{Clusters, check_start, first_contact};
use super::compare::{KeyComparison, KeyMatch, next_mirrored};
use super::replaced::Replacement;
use super::revisions::{self, LeaseTtls};
use super::{
    Mirror, MirrorError, OPERATION_TIMEOUT, REPORT_INTERVAL, RETRY_DELAY, held, is_compacted,
    is_source_replaced, outbox, standby, status,
};
use crate::kv::command::LogTime;
use crate::kv::command::edit::Step;
use crate::kv::whole::{EditMark, Key, KeyContent, PinnedView, Writer, expire_step};
use crate::kv::{
    self, EventQuery, Events, Failure, KeyRange, Kv, PAGE_BYTES_MAX, PAGE_LIMIT_MAX, Position,
    Revision,
};
use crate::levels::await_agreement;

/// The longest collection that is copied from the source's history, without pinning it first.
const UNPINNED_LENGTH_MAX: usize = 10_000;
/// How many keys of a window have their elements read ahead together.
const AHEAD_KEYS_MAX: usize = 256;
/// How many pages of changes are read while the earlier ones are written.
const AHEAD_PAGES: usize = 8;

/// How often the source's outbox is checked while no key changes. It is short, because mirrors of
/// topics wait for the keys to reach the outbox's revision.
const OUTBOX_INTERVAL: Duration = Duration::from_millis(200);

/// The state of a running key mirror.
struct KeyMirror<'a> {
    mirror: &'a Mirror,
    /// Pinned to one cluster.
    source: Kv,
    leases: LeaseTtls,
    holder: OutboxHolder<'a>,
    /// Whether the source mirrors some of the keys from yet another cluster.
    is_chained: bool,
    /// Whether the source's transactions have processed jobs.
    has_jobs: bool,
    target: &'a Kv,
    prefix: &'a str,
    range: KeyRange,
    /// Writes the checkpoint, as its mark, with every edit.
    writer: Writer,
    checkpoint: MirrorCheckpoint,
}

/// Copies until an error occurs.
#[erased]
pub(super) async fn copy(
    mirror: &Mirror,
    target: &Kv,
    prefix: &str,
) -> Result<Infallible, MirrorError> {
    let source = Kv::new(&mirror.source).with_timeout(OPERATION_TIMEOUT);
    let contact = first_contact(mirror, Clusters::of(source.client(), target.client()));
    let clusters = contact.await.map_err(kv::Error::from)?;
    clusters.check_distinct(mirror)?;
    for client in [source.client(), target.client()] {
        await_agreement(client).await.map_err(kv::Error::from)?;
    }
    let source = clusters.source.map_or_else(|| source.clone(), |id| source.of_cluster(id));
    let key = checkpoint::key(&mirror.what);
    let found = target.get(key.clone()).await?;
    let is_new = found.is_none();
    let checkpoint = found.as_ref().map(MirrorCheckpoint::of).transpose()?.unwrap_or_default();
    let (revision, value) = found.map(|entry| (entry.revision, entry.value)).unwrap_or_default();
    let mut keys = KeyMirror {
        mirror,
        leases: LeaseTtls::new(&source),
        holder: OutboxHolder::new(mirror, &source, target),
        is_chained: false,
        has_jobs: false,
        source,
        target,
        prefix,
        range: KeyRange::prefix(prefix.to_owned()),
        checkpoint,
        writer: Writer::new(target, Some(EditMark { key, revision, value })),
    };
    let Err(error) = keys.run(&clusters, is_new).await;
    keys.writer.abandon().await;
    let _late = tokio::time::timeout(REPORT_INTERVAL, keys.record_source()).await;
    let MirrorError::Kv(error) = error else { return Err(error) };
    let what = mirror.what.clone();
    Err(if let kv::Error::Conflict { current } = error {
        if current == 0 { MirrorError::Ended(what) } else { MirrorError::Overtaken }
    } else if is_source_replaced(error.code()) {
        MirrorError::OtherSource { what, reason: error.to_string() }
    } else {
        error.into()
    })
}

/// Makes the keys that had a lease in the source expire after that lease's TTL, and deletes the
/// notes of source revisions. Returns the number of such keys. The mark must have been removed.
/// Repeating the call is safe.
pub(super) async fn promote(target: &Kv, prefix: &str) -> Result<u64, MirrorError> {
    let leased = revisions::expire_leased(target, prefix).await?;
    revisions::forget(target, prefix.as_bytes()).await?;
    if let Some(replacement) = Replacement::load(target, prefix).await? {
        replacement.close(target).await?;
    }
    Ok(leased)
}

/// Restores the keys that the last replacement discarded, and deletes those that it added. Returns
/// the number of restored keys. The mark must have been removed. Repeating the call is safe.
pub(super) async fn undo(target: &Kv, prefix: &str) -> Result<u64, MirrorError> {
    let Some(replacement) = Replacement::load(target, prefix).await? else { return Ok(0) };
    let Some(replacement) = replacement.close(target).await? else { return Ok(0) };
    revisions::forget(target, prefix.as_bytes()).await?;
    Ok(replacement.undo(target, &KeyRange::prefix(prefix.to_owned())).await?)
}

impl KeyMirror<'_> {
    #[erased]
    async fn run(&mut self, clusters: &Clusters, is_new: bool) -> Result<Infallible, MirrorError> {
        let other = self.position().filter(|it| it.cluster != clusters.source);
        if let Some(position) = other.filter(|_| !self.mirror.may_replace()) {
            let reason = format!("its position {position} belongs to another cluster");
            return Err(MirrorError::OtherSource { what: self.mirror.what.clone(), reason });
        }
        if other.is_none() && self.position().is_some() {
            let end = self.source.usage().await?.state.revision;
            if self.is_rewound(end) && !self.mirror.may_replace() {
                return Err(self.mirror.rewound());
            }
        }
        if is_new || other.is_some() || self.checkpoint.is_rewound {
            check_start(self.mirror, clusters).await?;
            let former = Replacement::load(self.target, self.prefix).await?;
            if !is_new && former.is_some_and(|former| former.is_unconfirmed()) {
                return Err(MirrorError::Unconfirmed(self.mirror.what.clone()));
            }
            self.begin().await?;
        }
        // The manifest now records any replacement, so finishing it does not need `--replace`.
        self.mirror.stop_replacing();
        let mut from = self.position().filter(|_| self.checkpoint.is_whole);
        loop {
            let Err(error) = self.resume(from.take()).await;
            if !matches!(&error, MirrorError::Kv(error) if is_compacted(error)) {
                return Err(error);
            }
            let reason = error.to_string();
            tracing::warn!(what = %self.mirror.what, reason, "comparing all keys again");
            self.writer.abandon().await;
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Follows the source from a revision, or compares all keys first.
    async fn resume(&mut self, from: Option<Revision>) -> Result<Infallible, MirrorError> {
        let from = match from {
            Some(from) => from,
            None => self.copy_all().await?,
        };
        if let Some(replacement) = Replacement::load(self.target, self.prefix).await? {
            replacement.retire(self.target).await?;
        }
        self.follow(from).await
    }

    /// Returns the source revision up to which changes were copied.
    fn position(&self) -> Option<Revision> {
        self.checkpoint.position.as_ref()?.parse().ok()
    }

    /// Returns whether the source has ever been behind a revision that it had before. `end` is its
    /// revision as of a linearizable read that followed all other reads.
    fn is_rewound(&mut self, end: u64) -> bool {
        let known = self.position().map_or(0, |it| it.number).max(self.checkpoint.end);
        self.checkpoint.is_rewound |= end < known;
        self.checkpoint.is_rewound
    }

    /// After an error, adds the source's last known end, and whether it was rewound, to the stored
    /// checkpoint. The edit that would have recorded them may be the one that failed.
    async fn record_source(&self) -> Result<(), kv::Error> {
        let Some(EditMark { key, revision, .. }) = &self.writer.mark else { return Ok(()) };
        let Some(entry) = self.target.get(key.clone()).await? else { return Ok(()) };
        let stored = MirrorCheckpoint::of(&entry)?;
        let end = stored.end.max(self.checkpoint.end);
        let is_rewound = stored.is_rewound || self.checkpoint.is_rewound;
        let latest = MirrorCheckpoint { end, is_rewound, ..stored.clone() };
        if latest != stored {
            self.target.set(key.clone(), latest.to_bytes()).if_revision(*revision).await?;
        }
        Ok(())
    }

    /// Finds out whether the source is itself a mirror of some of the keys.
    async fn check_chain(&mut self) -> Result<(), kv::Error> {
        let checkpoints = status::checkpoints(&self.source).await?;
        let mut others = checkpoints.iter().filter_map(|entry| checkpoint::what_of(&entry.key));
        self.is_chained = others.any(|other| other.shared(&self.mirror.what).is_some());
        Ok(())
    }

    /// Marks the prefix as a mirror, unless the target has keys there that it may not replace.
    async fn begin(&mut self) -> Result<(), MirrorError> {
        let what = self.mirror.what.clone();
        let (source, source_pin) = PinnedView::pinned(&self.source).await?;
        let (target, target_pin) = PinnedView::pinned(self.target).await?;
        if self.has_keys(&target).await? {
            if !self.mirror.may_replace() {
                return Err(MirrorError::InUse(what));
            }
            // The target may hold the only copy, so an empty source never replaces it.
            if !self.has_keys(&source).await? {
                return Err(MirrorError::SourceEmpty(what));
            }
            let start = Replacement::plan(self.target, self.prefix, &source, &target).await?;
            self.writer.push(vec![start]).await?;
        }
        // A store allows only a few pins, and the copy needs new ones.
        tokio::join!(source_pin.release(), target_pin.release());
        self.checkpoint =
            MirrorCheckpoint { told: self.mirror.now(), ..MirrorCheckpoint::default() };
        Ok(self.commit().await?)
    }

    async fn has_keys(&self, view: &PinnedView) -> Result<bool, kv::Error> {
        Ok(next_mirrored(&mut view.keys(&self.range).without_elements()).await?.is_some())
    }

    /// Makes the target's keys equal to the source's, and returns the source revision that was
    /// copied.
    #[erased]
    async fn copy_all(&mut self) -> Result<Revision, kv::Error> {
        let (source, _source_pin) = PinnedView::pinned(&self.source).await?;
        let (target, _target_pin) = PinnedView::pinned(self.target).await?;
        self.checkpoint.end = source.revision.number;
        self.checkpoint.is_whole = false;
        self.checkpoint.is_catching_up = true;
        self.holder.reset(&mut self.checkpoint.outbox);
        self.commit().await?;
        self.check_chain().await?;
        self.leases.read_all_notes(&source, self.prefix).await?;
        if let Some(replacement) = Replacement::load(self.target, self.prefix).await? {
            replacement.keep(self.target, &mut self.writer, &self.range, &source, &target).await?;
        }
        let known = self.position().map_or(0, |it| it.number);
        let before = self.writer.written();
        let mut comparison = KeyComparison::new(&source, &target, &self.range);
        while let Some(pair) = comparison.next().await? {
            if self.is_report_due() {
                self.checkpoint.told = self.mirror.now();
                self.commit().await?;
            }
            match pair {
                // A string is rewritten if its note may be missing or outdated.
                KeyMatch::Same(key) => {
                    let is_noted =
                        key.revision <= known && self.leases.ttl_of(&key).await?.is_none();
                    if !is_noted && matches!(key.value, KeyContent::String(_)) {
                        self.put(&source, &key, None).await?;
                    }
                }
                KeyMatch::Different { source: Some(key), .. } => {
                    self.put(&source, &key, None).await?
                }
                KeyMatch::Different { source: None, target } => {
                    let steps = target.map(|key| revisions::clear(&key.name));
                    self.writer.push(steps.unwrap_or_default()).await?;
                }
            }
        }
        if self.prefix.is_empty() {
            // Earlier releases copied the rows of collections as if they were keys.
            revisions::forget_rows(self.target).await?;
        }
        let revision = source.revision;
        self.writer.flush().await?;
        self.checkpoint.is_whole = true;
        self.checkpoint.is_catching_up = false;
        self.report(&source, revision.number).await?;
        let changed = self.writer.written() - before;
        tracing::info!(what = %self.mirror.what, changed, %revision, "copied all keys");
        Ok(revision)
    }

    /// Copies every change after `from`.
    async fn follow(&mut self, from: Revision) -> Result<Infallible, MirrorError> {
        let query = EventQuery {
            range: self.range.clone(),
            from: Position::after(from.number),
            limit: PAGE_LIMIT_MAX,
            bytes_max: PAGE_BYTES_MAX,
            wants_previous: true,
        };
        let (sender, pages) = mpsc::channel(AHEAD_PAGES);
        tokio::select! {
            biased;
            never = read_changes(self.source.clone(), query.clone(), sender) => match never {},
            ended = Box::pin(self.copy_changes(from, query, pages)) => ended,
        }
    }

    #[erased]
    async fn copy_changes(
        &mut self,
        from: Revision,
        mut query: EventQuery,
        mut pages: mpsc::Receiver<Result<Events, kv::Error>>,
    ) -> Result<Infallible, MirrorError> {
        // Expired keys are copied like any other: the target decides that they have expired.
        let mut time = LogTime { now: 0, ..self.source.usage().await?.time };
        let mut tracker = KeyTracker::new(self.range.clone());
        let mut headers = PinnedView::of_history(&self.source, from, time).headers(&self.range);
        while let Some(row) = headers.next().await? {
            tracker.add_header(&row);
        }
        self.check_chain().await?;
        self.review_outbox(&PinnedView::of_history(&self.source, from, time)).await?;
        let mut events = Vec::new();
        let mut position = from;
        loop {
            let mut has_news = false;
            let mut page = loop {
                if has_news || self.is_report_due() {
                    self.catch_up(
                        &mut position,
                        &mut time,
                        Some(&query).filter(|_| events.is_empty()),
                    )
                    .await?;
                }
                let wait = if self.holder.is_busy() { OUTBOX_INTERVAL } else { REPORT_INTERVAL };
                if let Ok(Some(page)) = tokio::time::timeout(wait, pages.recv()).await {
                    break page?;
                }
                has_news = self.holder.is_busy() && self.holder.has_news().await?;
            };
            // Each round queries the source's outbox, so one round takes all pages that have
            // arrived.
            while let Ok(next) = pages.try_recv() {
                events.extend(std::mem::replace(&mut page, next?).events);
            }
            events.extend(page.events);
            query.from = page.next;
            // Some changes of the last revision may not have arrived yet.
            position.number = position.number.max(page.next.revision.saturating_sub(1));
            let whole = events.partition_point(|event| event.revision <= position.number);
            let rest = events.split_off(whole);
            let windows = tracker.windows(&std::mem::replace(&mut events, rest));
            // Every edit records that the source is ahead, until the last window is complete.
            let end = if position.number < page.revision {
                page.revision
            } else {
                windows.last().map_or(0, |last| last.up_to)
            };
            self.checkpoint.end = self.checkpoint.end.max(end);
            if let Some(last) = windows.last() {
                self.inspect_outbox().await?;
                self.holder.advance(last.up_to, &mut self.writer).await?;
            }
            for window in windows {
                let up_to = Revision { number: window.up_to, ..from };
                self.apply(window, &PinnedView::of_history(&self.source, up_to, time)).await?;
            }
        }
    }

    /// Reports the progress. With `query`, first advances `position` past the revisions that have
    /// no matching change.
    async fn catch_up(
        &mut self,
        position: &mut Revision,
        time: &mut LogTime,
        query: Option<&EventQuery>,
    ) -> Result<(), MirrorError> {
        let usage = self.source.usage().await?;
        let end = usage.state.revision;
        time.ahead = usage.time.ahead;
        if self.is_rewound(end) || end < position.number {
            self.checkpoint.is_rewound = true;
            return Err(self.mirror.rewound());
        }
        if let Some(query) = query {
            position.number = skip_unrelated(&self.source, query, position.number, end).await?;
        }
        self.check_chain().await?;
        Ok(self.report(&PinnedView::of_history(&self.source, *position, *time), end).await?)
    }

    #[erased]
    async fn review_outbox(&mut self, view: &PinnedView) -> Result<(), kv::Error> {
        self.holder.advance(view.revision.number, &mut self.writer).await?;
        let notes = &mut self.checkpoint.outbox;
        self.holder.review(view, self.is_chained, notes, &mut self.writer).await
    }

    /// Counts the source's waiting records that are not held. It runs before changes are copied, so
    /// that a checkpoint never covers keys whose waiting records it omits.
    #[erased]
    async fn inspect_outbox(&mut self) -> Result<(), kv::Error> {
        self.checkpoint.outbox.waiting =
            outbox::waiting(&self.source, |it| !self.holder.holds(it)).await?;
        self.has_jobs = self.has_jobs || outbox::has_jobs(&self.source, None).await?;
        Ok(())
    }

    #[erased]
    async fn note_jobs(&mut self, view: &PinnedView) -> Result<(), kv::Error> {
        let notes = &mut self.checkpoint.outbox;
        let standby = if self.is_chained {
            standby::Standby::read(view).await?
        } else {
            standby::Standby::default()
        };
        notes.upstream = standby.revisions();
        if self.has_jobs || self.is_chained {
            outbox::note_jobs(notes, view, &standby, &self.mirror.source).await?;
        }
        self.holder.hold_jobs(notes).await
    }

    fn is_report_due(&self) -> bool {
        let silence = self.mirror.now().abs_diff(self.checkpoint.told);
        u128::from(silence) > REPORT_INTERVAL.as_millis() / 2
    }

    /// Brings the keys of a window to the state that they have in `view`.
    async fn apply(
        &mut self,
        mut window: ChangeWindow,
        view: &PinnedView,
    ) -> Result<(), kv::Error> {
        match self.write(&window, view).await {
            // The target has expired a collection that the source has kept.
            Err(kv::Error::Failed(Failure::NoCollection { .. })) => {
                self.writer.abandon().await;
                window.changes.values_mut().for_each(|change| change.patch = None);
                self.write(&window, view).await
            }
            written => written,
        }
    }

    #[erased]
    async fn write(&mut self, window: &ChangeWindow, view: &PinnedView) -> Result<(), kv::Error> {
        // A window may need several edits, although that is rare. After a crash between them,
        // replaying only its first revisions would patch collections that are already ahead. So the
        // keys count as not whole until its last edit, and a promotion in between reports the torn
        // transaction.
        self.checkpoint.is_whole = false;
        self.set_mark();
        let rows = window.changes.iter().map(|(name, change)| (name.clone(), change.rows.clone()));
        let rows: BTreeMap<Bytes, _> = rows.collect();
        let noted: Vec<_> = rows.keys().filter(|_| self.is_chained).cloned().collect();
        self.leases.read_notes(view, &noted).await?;
        let mut copies = Vec::new();
        for (name, key) in view.find(rows).await? {
            let patch = window.changes[&name].patch.as_ref().filter(|patch| patch.fits());
            let Some(key) = key else {
                self.writer.push(revisions::clear(&name)).await?;
                continue;
            };
            match (&key.value, patch) {
                (KeyContent::Collection { header, .. }, Some(patch)) => {
                    let patch = patch.step(name.clone(), header.shape());
                    self.put(view, &key, Some(vec![patch, expire_step(name, key.expires_at)]))
                        .await?;
                }
                (KeyContent::Collection { .. } | KeyContent::String(_), _) => copies.push(key),
            }
        }
        let _pin = if copies.iter().any(is_large) {
            Some(PinnedView::pinned(&self.source).await?)
        } else {
            None
        };
        while !copies.is_empty() {
            let mut some = copies.split_off(copies.len().saturating_sub(AHEAD_KEYS_MAX));
            view.read_ahead(some.iter_mut().collect()).await?;
            for key in some {
                self.put(view, &key, None).await?;
            }
        }
        self.note_jobs(view).await?;
        self.checkpoint.position = Some(view.revision.to_string());
        self.checkpoint.is_whole = true;
        self.commit().await
    }

    /// Writes a key of `view` with its note, by the steps of a patch or else as a whole.
    #[erased]
    async fn put(
        &mut self,
        view: &PinnedView,
        key: &Key,
        patch: Option<Vec<Step>>,
    ) -> Result<(), kv::Error> {
        let mut steps = match patch {
            Some(steps) => steps,
            None => self.writer.copy(view, key, key.name.clone(), key.expires_at).await?,
        };
        let revision = Revision { number: key.revision, ..view.revision };
        steps.push(revisions::note(&key.name, revision, self.leases.ttl_of(key).await?));
        self.writer.push(steps).await
    }

    /// Records that the target has the keys of `view`, and that the source has just reported `end`.
    #[erased]
    async fn report(&mut self, view: &PinnedView, end: u64) -> Result<(), kv::Error> {
        self.review_outbox(view).await?;
        self.inspect_outbox().await?;
        self.note_jobs(view).await?;
        self.checkpoint.position = Some(view.revision.to_string());
        self.checkpoint.end = end;
        self.checkpoint.told = self.mirror.now();
        self.commit().await?;
        if self.holder.is_busy() {
            let revisions = Promoted::at(&self.mirror.what, self.checkpoint.clone()).revisions();
            held::store::forget_released(self.target, &revisions).await?;
        }
        Ok(())
    }

    /// Applies the pending steps and the checkpoint in one edit.
    async fn commit(&mut self) -> Result<(), kv::Error> {
        self.set_mark();
        self.writer.commit().await
    }

    /// Makes the following edits write the checkpoint as it is now.
    fn set_mark(&mut self) {
        if let Some(mark) = &mut self.writer.mark {
            mark.value = self.checkpoint.to_bytes();
        }
    }
}

/// Reads one page after another, up to the first error.
async fn read_changes(
    source: Kv,
    mut query: EventQuery,
    pages: mpsc::Sender<Result<Events, kv::Error>>,
) -> Infallible {
    while let Ok(slot) = pages.reserve().await {
        let page = source.next_row_changes(query.clone()).await;
        let next = page.as_ref().map(|page| page.next).ok();
        slot.send(page);
        let Some(next) = next else { break };
        query.from = next;
    }
    std::future::pending().await
}

/// Returns the last revision up to `end` that `position` can advance to without passing a change
/// that matches the query. A waiting query does not report revisions without a matching change, so
/// the position would otherwise fall behind.
async fn skip_unrelated(
    source: &Kv,
    query: &EventQuery,
    mut position: u64,
    end: u64,
) -> Result<u64, kv::Error> {
    let mut query = EventQuery { from: Position::after(position), limit: 1, ..query.clone() };
    while position < end {
        let page = source.row_changes(query.clone()).await?;
        if !page.events.is_empty() || page.next == query.from {
            break;
        }
        position = page.next.revision.saturating_sub(1);
        query.from = page.next;
    }
    Ok(position.min(end))
}

fn is_large(key: &Key) -> bool {
    let KeyContent::Collection { header, .. } = &key.value else { return false };
    header.length > UNPINNED_LENGTH_MAX
}
