//! Shell: Mirrors keys: an initial full copy, then every change.
//!
//! If the mirror was down for so long that the source has compacted the next changes, comparing all
//! keys again and those that differ are copied.

use std::collections::VecDeque;
use std::convert::Infallible;

use bytes::Bytes;
use uuid::Uuid;

use super::checkpoint::{self, Checkpoint};
use super::checks::{Clusters, check_overlap, first_contact};
use super::steps::{Step, steps};
use super::{
    Mirror, MirrorError, OPERATION_TIMEOUT, REPORT_INTERVAL, is_compacted, is_source_replaced,
};
use crate::kv::mirror::is_of_system;
use crate::kv::{self, Condition, Entry, KeyRange, Kv, Operation, Pages, Revision, Txn};
use crate::log::copy::LEVEL;

/// The state of a running key mirror.
struct Keys<'a> {
    mirror: &'a Mirror,
    source: Kv,
    /// The id of the source cluster.
    cluster: Option<Uuid>,
    target: &'a Kv,
    range: KeyRange,
    /// The key of the checkpoint, and below its revision, which changes with every step.
    checkpoint_key: Bytes,
    checkpoint_revision: u64,
    checkpoint: Checkpoint,
}

/// Copies until an error occurs.
pub(super) async fn copy(
    mirror: &Mirror,
    target: &Kv,
    prefix: &str,
) -> Result<Infallible, MirrorError> {
    let source = Kv::new(&mirror.source).with_timeout(OPERATION_TIMEOUT);
    let contact = first_contact(mirror, Clusters::of(source.client(), target.client()));
    let clusters = contact.await.map_err(kv::Error::from)?;
    clusters.check_distinct(mirror)?;
    let checkpoint_key = checkpoint::key(&mirror.what);
    let found = target.get(checkpoint_key.clone()).await?;
    let mut keys = Keys {
        mirror,
        source,
        cluster: None,
        target,
        range: KeyRange::prefix(prefix.to_owned()),
        checkpoint_key,
        checkpoint_revision: found.as_ref().map_or(0, |entry| entry.revision),
        checkpoint: found.map(|entry| Checkpoint::of(&entry.value)).unwrap_or_default(),
    };
    if keys.checkpoint_revision == 0 {
        clusters.check_direction(mirror).await?;
        check_overlap(mirror).await?;
        keys.begin().await?;
    }
    let mut from = match keys.position() {
        Some(position) => position,
        None => keys.copy_all().await?,
    };
    if from.cluster == clusters.source {
        mirror.stop_replacing();
    }
    loop {
        let Err(error) = keys.follow(from).await;
        let MirrorError::Kv(missing) = &error else { return Err(error) };
        let is_replaced = is_source_replaced(missing.code());
        if is_replaced && !mirror.may_replace() {
            let (what, reason) = (mirror.what.clone(), missing.to_string());
            return Err(MirrorError::OtherSource { what, reason });
        }
        if !is_replaced && !is_compacted(missing) {
            return Err(error);
        }
        if is_replaced {
            clusters.check_direction(mirror).await?;
            keys.check_source_has_keys().await?;
        }
        // The source has compacted the changes that the mirror needs, or is a different cluster.
        let reason = missing.to_string();
        tracing::warn!(what = %mirror.what, after = %from, reason, "comparing all keys again");
        from = keys.copy_all().await?;
        mirror.stop_replacing();
    }
}

impl Keys<'_> {
    /// Returns the source revision up to which changes were copied.
    fn position(&self) -> Option<Revision> {
        self.checkpoint.position.as_ref()?.parse().ok()
    }

    /// Marks the prefix as a mirror, unless the target already uses it.
    async fn begin(&mut self) -> Result<(), MirrorError> {
        if self.target.client().agreed_level() < LEVEL {
            return Err(MirrorError::Outdated);
        }
        let mut existing = Rows::new(self.target, &self.range);
        if existing.next().await?.is_some() {
            if !self.mirror.may_replace() {
                return Err(MirrorError::InUse(self.mirror.what.clone()));
            }
            self.check_source_has_keys().await?;
            tracing::warn!(what = %self.mirror.what, "replacing the target's keys");
        }
        self.checkpoint.told = self.mirror.now();
        self.write(Step::default()).await
    }

    /// The target may hold the only copy, so an empty source never replaces it.
    async fn check_source_has_keys(&self) -> Result<(), MirrorError> {
        match Rows::new(&self.source, &self.range).next().await? {
            Some(_) => Ok(()),
            None => Err(MirrorError::SourceEmpty(self.mirror.what.clone())),
        }
    }

    /// Makes the target's keys equal to the source's, and returns the source revision that was
    /// copied.
    async fn copy_all(&mut self) -> Result<Revision, MirrorError> {
        let source = self.source.pinned().await?;
        self.cluster = source.client().cluster();
        let known =
            self.position().filter(|it| it.cluster == self.cluster).map_or(0, |it| it.number);
        let mut source_rows = Rows::new(&source, &self.range);
        let mut target_rows = Rows::new(self.target, &self.range);
        let (mut wanted, mut present) = (source_rows.next().await?, target_rows.next().await?);
        let mut step = Step::default();
        let mut copied = 0_u64;
        loop {
            let order = match (&wanted, &present) {
                (None, None) => break,
                (Some(_), None) => std::cmp::Ordering::Less,
                (None, Some(_)) => std::cmp::Ordering::Greater,
                (Some(wanted), Some(present)) => wanted.key.cmp(&present.key),
            };
            let mut change = None;
            if order.is_le()
                && let Some(entry) = wanted.take()
            {
                let is_same =
                    |existing: &Entry| existing.value == entry.value && existing.lease.is_none();
                if order.is_lt() || entry.revision > known || !present.as_ref().is_some_and(is_same)
                {
                    change = Some((entry.key.clone(), Some(entry)));
                }
                wanted = source_rows.next().await?;
            }
            if order.is_ge()
                && let Some(entry) = present.take()
            {
                change = change.or_else(|| order.is_gt().then_some((entry.key, None)));
                present = target_rows.next().await?;
            }
            if let Some((key, value)) = change {
                copied += 1;
                if let Some(full) = step.add(key, value) {
                    self.write(full).await?;
                }
            }
        }
        let revision = Revision { cluster: self.cluster, number: source_rows.revision };
        let position = Some(revision.to_string());
        self.checkpoint = Checkpoint { position, end: revision.number, told: self.mirror.now() };
        self.write(step).await?;
        tracing::info!(what = %self.mirror.what, changed = copied, %revision, "copied all keys");
        Ok(revision)
    }

    /// Copies every change after `from`.
    async fn follow(&mut self, mut from: Revision) -> Result<Infallible, MirrorError> {
        self.cluster = from.cluster;
        let mut watch = self.source.watch(self.range.clone()).after(from).await?;
        let mut events = Vec::new();
        loop {
            let is_idle = tokio::select! {
                more = watch.next_batch() => {
                    events.extend(more?);
                    false
                }
                () = tokio::time::sleep(REPORT_INTERVAL) => true,
            };
            let position = watch.revision();
            // Some changes of the last revision may not have arrived yet.
            let whole = events.partition_point(|event| event.revision <= position.number);
            let rest = events.split_off(whole);
            events.retain(|event| !is_of_system(&event.key));
            for step in steps(from.number, &events) {
                let up_to = Revision { number: step.up_to, ..position };
                self.checkpoint.position = Some(up_to.to_string());
                self.write(step).await?;
            }
            (events, from) = (rest, position);
            let now = self.mirror.now();
            if is_idle
                || now.saturating_sub(self.checkpoint.told) > REPORT_INTERVAL.as_secs() * 1_000
            {
                let end = self.source.state().await?.revision;
                self.checkpoint =
                    Checkpoint { position: Some(position.to_string()), end, told: now };
                self.write(Step::default()).await?;
            }
        }
    }

    /// Applies a step and updates the checkpoint in one transaction.
    async fn write(&mut self, step: Step) -> Result<(), MirrorError> {
        let is_next = Condition::revision(self.checkpoint_key.clone(), self.checkpoint_revision);
        let checkpoint = Operation::set(self.checkpoint_key.clone(), self.checkpoint.to_bytes());
        let txn = self.target.txn().when(is_next).then(checkpoint);
        let settled = step.operations(self.cluster).fold(txn, Txn::then).await?;
        match settled.unmet {
            None => {
                self.checkpoint_revision = settled.revision;
                Ok(())
            }
            Some(unmet) if unmet.current == 0 => Err(MirrorError::Ended(self.mirror.what.clone())),
            Some(_) => Err(MirrorError::Overtaken),
        }
    }
}

/// Iterates over a cluster's keys at one revision, skipping system keys.
struct Rows {
    pages: Pages,
    revision: u64,
    page: VecDeque<Entry>,
}

impl Rows {
    fn new(kv: &Kv, range: &KeyRange) -> Self {
        Self { pages: kv.list(range.clone()).pages(), revision: 0, page: VecDeque::new() }
    }

    async fn next(&mut self) -> Result<Option<Entry>, MirrorError> {
        loop {
            if let Some(entry) = self.page.pop_front() {
                if is_of_system(&entry.key) {
                    continue;
                }
                return Ok(Some(entry));
            }
            let Some(page) = self.pages.next().await? else { return Ok(None) };
            self.revision = page.revision;
            self.page = page.entries.into();
        }
    }
}
