//! Shell: Runs scripted batches on a copy of the store, and rewrites them for the log.

use std::sync::Arc;

use tokio::time::Instant;
use zmesh_commands::restriction::Restriction;

use super::super::spool::{Spool, SpoolSize};
use crate::clock::ClockReading;
use crate::codec::{Feature, Row as _};
use crate::draft::{DraftAccess, Drafted};
use crate::kv::command::LogTime;
use crate::kv::table::{RunPrepared, StoreCommand};
use crate::redis::batch::RedisBatch;
use crate::redis::scripts::recorder::{ROUND_TIME, ScriptRecorder};
use crate::redis::scripts::{ScriptMode, Scripting};
use crate::replica::{Attempt, Preparer};
use crate::{KvMachine, redis};

/// The size after which a round starts no further batch.
const ROUND_BYTES: usize = 4 << 20;

impl KvMachine {
    pub(crate) fn script_preparer(&self, now: u64, bytes_max: usize) -> Preparer {
        // Redis commands do not read the leases, which are expensive to copy.
        let mut copy = Self {
            store: self.store.clone(),
            time: LogTime { now: self.time.now.max(now), ..self.time },
            index: self.index.clone(),
            interpreter: Arc::clone(&self.interpreter),
            switch: Arc::clone(&self.switch),
            spool: self.spool.clone(),
            level: self.level,
            limited: Arc::clone(&self.limited),
            ..Self::default()
        };
        let mut started = None::<Instant>;
        let mut bytes = 0;
        let mut last = None::<Drafted>;
        Box::new(move |command, is_trial| {
            let is_over =
                bytes > ROUND_BYTES || started.is_some_and(|it| it.elapsed() > ROUND_TIME);
            if is_over || last.as_ref().is_some_and(|last| last.purge.is_some()) {
                return None;
            }
            // The changes of a round's last batch are never read, so they are committed late.
            if let Some(drafted) = last.take() {
                copy.commit_copy(drafted);
            }
            let inner = command.slice_ref(Restriction::skip(command));
            let envelope = &command[..command.len() - inner.len()];
            // A restriction that cannot be read allows nothing.
            copy.restriction =
                (!envelope.is_empty()).then(|| Restriction::detach(command).unwrap_or_default().0);
            // A prepared batch that finds the spool occupied is stale, and runs again. Scripts that
            // occupy it themselves must not wait for each other that way.
            let (batch, spool_bytes) = match StoreCommand::read(&inner, |_| true) {
                Ok(StoreCommand::RunSpooledScripted(it)) => (
                    copy.spooled_batch(it.id, it.seed).ok(),
                    copy.spool.free_bytes(copy.spool_size(), 0),
                ),
                _ => (RedisBatch::decode(inner.slice(1..)).ok(), usize::MAX),
            };
            let Some(batch) = batch else { return Some(Attempt::Prepared(command.clone())) };
            let bytes_max = if batch.allows_spooling && copy.features().has(Feature::LargeRedis) {
                spool_bytes.min(copy.record_bytes_max()).max(bytes_max)
            } else {
                bytes_max
            };
            let bytes_max = bytes_max.saturating_sub(envelope.len());
            let started = *started.get_or_insert_with(Instant::now);
            let Some((drafted, batch)) = copy.prepare(batch, started, bytes_max, is_trial) else {
                return Some(Attempt::Interrupted);
            };
            let prepared = batch.encode_after(&[envelope, RunPrepared::OPCODE].concat());
            last = Some(drafted);
            bytes += prepared.len();
            Some(Attempt::Prepared(prepared))
        })
    }

    /// Runs a batch, and returns its changes and the batch that repeats them, unless it is on trial
    /// and too slow.
    pub(super) fn prepare(
        &self,
        mut batch: RedisBatch,
        started: Instant,
        bytes_max: usize,
        is_trial: bool,
    ) -> Option<(Drafted, RedisBatch)> {
        batch.now = self.time.now;
        let recorder = ScriptRecorder::new(
            Arc::clone(&self.interpreter),
            Arc::clone(&self.switch),
            &batch,
            started,
            bytes_max,
            is_trial,
        );
        let mut scripting = Scripting::new(ScriptMode::Record(Box::new(recorder)));
        let reading = ClockReading::new(self.time, None);
        let mut keyspace = self.keyspace(&reading, DraftAccess::Redis);
        keyspace.draft.restriction = self.restriction.as_ref();
        // Whether the spool has space is decided when the batch is applied.
        let mode = redis::BatchMode::Command { pinned_bytes_max: 0, spool: &Spool::default() };
        let (drafted, outcome) = redis::run(keyspace, &batch, mode, &mut scripting);
        if batch.watched.is_none() {
            batch.commands.truncate(outcome.replies.len());
        }
        if let ScriptMode::Record(recorder) = scripting.mode {
            if recorder.is_interrupted() {
                return None;
            }
            self.count_limited(recorder.was_limited());
            recorder.rewrite(&mut batch.commands);
        }
        Some((drafted, batch))
    }

    /// The store of a new cluster gets its ceiling a moment after its first commands. Until then, this
    /// member's own keeps a script from filling its memory.
    fn record_bytes_max(&self) -> usize {
        let own = self.interpreter.ceiling.filter(|_| self.store.ceiling.is_none());
        let limits = own.map_or(self.store.limits, |it| it.fit(self.store.limits));
        SpoolSize::new(limits, self.features().has(Feature::ExactRedis)).content
    }

    fn commit_copy(&mut self, drafted: Drafted) {
        let mode = self.commit_mode();
        let Self { store, index, .. } = self;
        store
            .commit(store.revision + 1, drafted.changes.iter(), mode, |event| index.changed(event));
        store.trim();
    }
}
