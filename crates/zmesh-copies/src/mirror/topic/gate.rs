//! Shell: Keeps a mirrored topic from getting ahead of the keys that are mirrored from its source.
//!
//! A job whose effects the mirrored keys lack runs again after a promotion. So the copy of a topic
//! must neither have the records that this job has emitted, nor count the job as acknowledged.

use std::time::Duration;

use parking_lot::Mutex;
use uuid::Uuid;

use crate::kv::{self, Kv, Revision};
use crate::log::Topic;
use crate::log::relayed::revision_of;
use crate::mirror::checkpoint::{self, MirrorCheckpoint, OutboxCheckpoint};
use crate::mirror::held::store;
use crate::mirror::{Mirror, MirrorError, REPORT_INTERVAL, What, outbox, status};

/// How long records wait for a separate mirror of keys that has no contact. A second mirror process
/// takes over within a third of this time.
const KEYS_TIMEOUT: Duration = zmesh_base::limit::MIRROR_KEYS_WAIT;
/// How often the keys are checked meanwhile.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// The progress of the mirrored keys, as the copying and reporting tasks of a topic's mirror share
/// it.
pub(super) struct KeysGate<'a> {
    mirror: &'a Mirror,
    target: &'a Kv,
    source: Kv,
    topic: &'a Topic,
    known: Mutex<GateState>,
}

#[derive(Clone, Copy, Debug, Default)]
struct GateState {
    /// The id of the source's store, and the id by which the source's log knows it, if it has one.
    cluster: Option<Uuid>,
    store_id: Option<u64>,
    /// Whether the source's topic is a mirror itself.
    is_chained: bool,
    keys: Option<KeysProgress>,
    /// The offset below which records may be copied.
    open_below: u64,
    /// The sequence number up to which placements were noted. Once the mirror notes placements it
    /// never stops, because held entries may outlast the mirror of keys.
    placed: Option<u128>,
    unguarded_through: u64,
}

/// The slowest mirror of keys.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
struct KeysProgress {
    revision: u64,
    is_silent: bool,
}

impl<'a> KeysGate<'a> {
    /// `stored` are the notes of the previous run.
    pub(super) fn new(
        mirror: &'a Mirror,
        target: &'a Kv,
        topic: &'a Topic,
        stored: &OutboxCheckpoint,
    ) -> Self {
        let through = stored.through.as_deref().and_then(|it| it.parse::<Revision>().ok());
        let known = GateState {
            cluster: through.and_then(|it| it.cluster),
            placed: stored.has_placements.then_some(0),
            unguarded_through: stored
                .unguarded_through
                .or_else(|| through.map(|it| it.number))
                .unwrap_or(0),
            ..GateState::default()
        };
        let source = Kv::new(&mirror.source).with_timeout(REPORT_INTERVAL);
        Self { mirror, target, source, topic, known: Mutex::new(known) }
    }

    /// Reads the progress of the keys. Returns the revision that they must reach before the reader
    /// positions from before this call may be copied, or 0 if the positions need not wait.
    pub(super) async fn observe(&self) -> Result<u64, MirrorError> {
        let inspected = self.inspect_source().await;
        if self.read_keys().await?.is_some() {
            if self.known.lock().placed.is_none() {
                self.sample().await?;
            }
            return Ok(inspected?);
        }
        // A topic mirrored without keys needs neither the source's store nor the right to read it.
        let Ok(revision) = inspected else { return Ok(0) };
        let _optional = self.admit(0, false).await;
        Ok(revision)
    }

    /// Whether the caller must wait for mirrored keys to reach this revision. If no keys are
    /// mirrored, records that the topic has passed the revision unguarded.
    pub(super) fn awaits(&self, revision: u64) -> bool {
        let mut known = self.known.lock();
        match known.keys {
            Some(_) if crate::mutant::topic_runs_ahead_of_keys::is_planted() => false,
            Some(keys) => keys.revision < revision,
            None => {
                known.unguarded_through = known.unguarded_through.max(revision);
                false
            }
        }
    }

    /// Waits until the records below `end` may be copied or, if they `are_gone`, be skipped.
    pub(super) async fn pass(&self, end: u64, are_gone: bool) -> Result<(), MirrorError> {
        let open_below = self.known.lock().open_below;
        if self.is_held() && (end > open_below || are_gone) {
            // The loop repeats only if the source ends below `end`, which means that it has lost
            // records. The next report detects that, and stops the mirror.
            while self.admit(end, are_gone).await? < end {
                tokio::time::sleep(REPORT_INTERVAL).await;
            }
        }
        Ok(())
    }

    pub(super) fn note(&self, notes: &mut OutboxCheckpoint) {
        let GateState { placed, unguarded_through, .. } = *self.known.lock();
        notes.has_placements = placed.is_some();
        notes.unguarded_through = Some(unguarded_through);
    }

    /// Whether the target may hold entries for the topic.
    fn is_held(&self) -> bool {
        let GateState { keys, placed, .. } = *self.known.lock();
        keys.is_some() || placed.is_some()
    }

    /// Waits until the keys have reached the revision that the source topic's current records
    /// depend on. Returns the end offset of those records.
    async fn admit(&self, wanted: u64, are_gone: bool) -> Result<u64, MirrorError> {
        'sample: loop {
            let (end, emitted) = self.sample().await?;
            let is_chained = self.known.lock().is_chained;
            let revision =
                if are_gone { self.inspect_source().await?.max(emitted) } else { emitted };
            let revision = if is_chained { self.source.state().await?.revision } else { revision };
            let mut keys = self.known.lock().keys;
            while self.awaits(revision) {
                if keys.is_some_and(|it| it.is_silent) {
                    let mut known = self.known.lock();
                    known.unguarded_through = known.unguarded_through.max(revision);
                    break;
                }
                let before = std::mem::replace(&mut keys, self.read_keys().await?);
                // The keys were promoted. Sampling again ensures that the mirror continues only if
                // the source still answers.
                if before.is_some() && keys.is_none() {
                    continue 'sample;
                }
                if self.awaits(revision) {
                    tokio::time::sleep(CHECK_INTERVAL).await;
                }
            }
            if wanted > 0 {
                self.known.lock().open_below = end;
            }
            return Ok(end);
        }
    }

    /// Returns the end of the source's topic, and the last revision that has emitted a record of it.
    async fn sample(&self) -> Result<(u64, u64), MirrorError> {
        let is_held = self.is_held();
        if self.known.lock().store_id.is_none() {
            // The end is read first: if the store still has no id afterwards, it has emitted no
            // record below that end.
            let end = self.topic.view().await?.next;
            let id = outbox::store_id(&self.source).await?;
            self.known.lock().store_id = id;
            if id.is_none() {
                self.known.lock().placed = is_held.then_some(0);
                return Ok((end, 0));
            }
        }
        let GateState { cluster, store_id, placed, .. } = *self.known.lock();
        let id = store_id.unwrap_or(0);
        let after = placed.unwrap_or(0);
        let found =
            store::placements(self.topic, id, if is_held { after } else { u128::MAX }).await?;
        let noted = cluster.filter(|_| is_held && found.through > after);
        if let Some(cluster) = noted {
            self.target.txn().then(store::note(self.topic.name(), cluster, &found)).await?;
        }
        self.known.lock().placed = is_held.then(|| noted.map_or(after, |_| found.through));
        Ok((found.end, revision_of(found.through)))
    }

    /// Returns the source's revision if transactions, there or upstream, may process the topic's jobs.
    async fn inspect_source(&self) -> Result<u64, kv::Error> {
        let what = What::Topic(self.topic.name().to_owned());
        let is_chained =
            self.source.list(kv::KeyRange::key(checkpoint::key(&what))).keys_only().await?;
        let has_jobs = outbox::has_jobs(&self.source, Some(what.name())).await?;
        let revision = is_chained.revision;
        let is_chained = !is_chained.entries.is_empty();
        let mut known = self.known.lock();
        known.cluster = self.source.client().cluster().or(known.cluster);
        known.is_chained = is_chained;
        Ok(if has_jobs || is_chained { revision } else { 0 })
    }

    async fn read_keys(&self) -> Result<Option<KeysProgress>, kv::Error> {
        let entries = status::entries_of(self.target, checkpoint::PREFIXES[0]).await?;
        let checkpoints =
            entries.iter().map(MirrorCheckpoint::of).collect::<Result<Vec<_>, _>>()?;
        let mut known = self.known.lock();
        let progress = |MirrorCheckpoint { position, told, .. }| {
            let position =
                position?.parse::<Revision>().ok().filter(|it| it.cluster == known.cluster)?;
            let is_silent = Duration::from_millis(self.mirror.now().abs_diff(told)) > KEYS_TIMEOUT;
            Some(KeysProgress { revision: position.number, is_silent })
        };
        let slowest = checkpoints.into_iter().filter_map(progress).min();
        let was_silent = known.keys.is_some_and(|it| it.is_silent);
        if slowest.is_some_and(|it| it.is_silent) && !was_silent {
            tracing::warn!(
                what = %self.mirror.what,
                "a mirror of keys has no contact: restart or promote it; until then, the positions of \
                 consumer groups that use transactions are not copied"
            );
        }
        known.keys = slowest;
        Ok(slowest)
    }
}
