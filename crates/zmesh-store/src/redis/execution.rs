//! Runs an encoded batch of Redis commands on a draft of the store.
//!
//! With [`Feature::ExtendedRedis`], the reads after the last write of a pipeline are not replicated
//! work. Only the replica that answers the port runs them, as a query right after the commit. For
//! all other replicas and for a retry, the batch ends before them, so the port sends them again.
//!
//! An earlier read runs on every replica. After a failover it could not be repeated, because it
//! would see the writes behind it. And the size of its reply decides whether those writes run.
//!
//! Pure.

use bytes::Bytes;
use zmesh_base::feature::Feature;
use zmesh_commands::restriction::Restriction;
use zmesh_replica::__private::pinned_bytes_max;
use zmesh_replica::internals::*;

use super::batch::{BatchEnd, Outcome, RedisBatch};
use super::cost::{self, BatchCost};
use super::restricted::exceed_quota;
use super::scripts::{ScriptMode, Scripting};
use super::spool::REPLIES_BYTES_MAX;
use super::switch::script_id;
use super::{BatchMode, REPLIES_BYTES, commands};
use crate::clock::ClockReading;
use crate::codec::{Malformed, Wire};
use crate::draft::{Draft, DraftAccess, Drafted};
use crate::features::StoreFeatures;
use crate::keys::keyspace::Keyspace;
use crate::kv::command::{InvalidCommand, LogTime, Response};
use crate::replica::Effects;
use crate::rows::layout::mixed;
use crate::{KvMachine, redis};

impl KvMachine {
    /// Applies a batch from the log, and returns the response.
    pub(crate) fn apply_batch(
        &mut self,
        revision: u64,
        batch: Result<RedisBatch, Malformed>,
        mut scripting: Scripting,
        effects: &mut Effects,
    ) -> Result<Bytes, Response> {
        let reading = ClockReading::new(self.time, None);
        // An empty commit still drops old history, as it does in earlier releases.
        let mut batch = admit(batch, self.features())
            .inspect_err(|_| self.commit_draft(revision, Drafted::default()))?;
        let defers_reads = self.features().has(Feature::ExtendedRedis);
        let count = if defers_reads { replicated(&batch) } else { batch.commands.len() };
        let reads = batch.commands.split_off(count);
        let pinned_bytes_max = pinned_bytes_max(effects);
        let mode = BatchMode::Command { pinned_bytes_max, spool: &self.spool };
        let (mut drafted, mut outcome) =
            self.run_batch(&mut batch, self.restriction.as_ref(), &reading, mode, &mut scripting);
        effects.count_work(drafted.steps);
        if scripting.is_stale {
            effects.reject_as_stale();
            return Ok(outcome.encode());
        }
        for (position, was_killed) in scripting.killed.into_iter().enumerate() {
            self.switch.applied(script_id(batch.seed, position), was_killed);
        }
        if batch.commits_messages
            && !outcome.published.is_empty()
            && self.commit_messages(&mut drafted, &mut outcome.published)
        {
            outcome.messages_revision = revision;
        }
        let response = outcome.encode();
        self.is_redis_commit = self.features().has(Feature::LargeRedis);
        self.commit_draft(revision, drafted);
        self.is_redis_commit = false;
        if response.len() > pinned_bytes_max && batch.allows_spooling {
            return Ok(self.spool_outcome(mixed(batch.seed ^ revision), response, effects));
        }
        let is_complete = outcome.end == BatchEnd::Done && outcome.replies.len() == count;
        let is_wanted = effects.is_awaited() && !reads.is_empty();
        if !(is_wanted && is_complete) || response.len() > REPLIES_BYTES {
            return Ok(response);
        }
        // With the same seed, a missing collection would get the id of one that was just created.
        let reads = RedisBatch { seed: mixed(!batch.seed), commands: reads, ..batch };
        let longer = self.with_reads(outcome, reads, &reading).encode();
        if longer.len() > REPLIES_BYTES_MAX {
            return Ok(response);
        }
        effects.cache_response(response);
        Ok(longer)
    }

    /// Runs a batch as a query, and returns the response.
    pub(crate) fn answer_batch(
        &self,
        batch: Bytes,
        restriction: Option<&Restriction>,
        reading: &ClockReading,
    ) -> Result<Bytes, Response> {
        let mut batch = admit(RedisBatch::from_bytes(batch), reading.features())?;
        Ok(self
            .run_batch(
                &mut batch,
                restriction,
                reading,
                BatchMode::Query,
                &mut Scripting::default(),
            )
            .1
            .encode())
    }

    /// Runs a batch, and returns the changes and the outcome. A quota may shorten the batch.
    pub(crate) fn run_batch(
        &self,
        batch: &mut RedisBatch,
        restriction: Option<&Restriction>,
        reading: &ClockReading,
        mode: BatchMode<'_>,
        scripting: &mut Scripting,
    ) -> (Drafted, Outcome) {
        let of_port = ClockReading::new(LogTime { now: batch.now, ahead: 0 }, None);
        let features = if mode.may_write() { self.features() } else { reading.features() };
        let reading = if features.has(Feature::LogTime) { reading } else { &of_port };
        loop {
            let mut draft = Draft::new(&self.store, &self.index, features, DraftAccess::Redis);
            draft.restriction = restriction;
            let mut keyspace = Keyspace::new(draft, reading);
            if matches!(scripting.mode, ScriptMode::Replay) {
                // TTLs count from the time at which the scripts ran. Keys expire by the store's clock.
                keyspace.now = keyspace.now.min(batch.now);
            }
            let (drafted, outcome) = redis::run(keyspace, batch, mode, scripting);
            // A later command of a pipeline runs again, with a budget of its own.
            self.count_limited(drafted.was_limited && outcome.replies.len() <= 1);
            if scripting.is_stale || self.check_quotas(&drafted.changes).is_ok() {
                return (drafted, outcome);
            }
            if let Some(outcome) = exceed_quota(batch, outcome.replies.len()) {
                return (Drafted::default(), outcome);
            }
        }
    }

    /// Whether an encoded batch is slow. If that is in doubt, it runs on a draft until it has done
    /// too much.
    pub(crate) fn is_slow_batch(&self, entry: &Bytes, batch: &[u8], is_prepared: bool) -> bool {
        let batch = match cost::estimate(&self.store, &entry.slice_ref(batch)) {
            BatchCost::Quick => return false,
            BatchCost::Slow => return true,
            BatchCost::Unknown(batch) => batch,
        };
        // The entry's stamp is not applied yet, and the replies of a script depend on its time.
        let now = if is_prepared { batch.now } else { self.time.now };
        let reading = ClockReading::new(self.time, Some(now));
        let restriction = Restriction::detach(entry).map(|(restriction, _)| restriction);
        let mut keyspace = self.keyspace(&reading, DraftAccess::Redis);
        keyspace.now = now;
        keyspace.draft.restriction = restriction.as_ref();
        keyspace.draft.limit_steps(cost::SLOW_STEPS);
        let mode = BatchMode::Command { pinned_bytes_max: usize::MAX, spool: &self.spool };
        let scripts = if is_prepared { ScriptMode::Replay } else { ScriptMode::Refuse };
        let (drafted, _) = redis::run(keyspace, &batch, mode, &mut Scripting::new(scripts));
        drafted.steps >= cost::SLOW_STEPS as u64 || drafted.purge.is_some()
    }

    /// Extends the outcome of a pipeline's writes by that of the reads that follow them.
    fn with_reads(
        &self,
        mut outcome: Outcome,
        mut reads: RedisBatch,
        reading: &ClockReading,
    ) -> Outcome {
        let restriction = self.restriction.as_ref();
        let (_, read) = self.run_batch(
            &mut reads,
            restriction,
            reading,
            BatchMode::Query,
            &mut Scripting::default(),
        );
        outcome.replies.extend(read.replies);
        outcome.numbered.extend(read.numbered);
        outcome.lookups = [0, 1].map(|at| outcome.lookups[at].saturating_add(read.lookups[at]));
        Outcome {
            end: if read.end == BatchEnd::Writes { BatchEnd::Done } else { read.end },
            ..outcome
        }
    }
}

/// Refuses a batch that is malformed, or that needs a feature which the store lacks.
fn admit(
    batch: Result<RedisBatch, Malformed>,
    features: StoreFeatures,
) -> Result<RedisBatch, Response> {
    let batch =
        batch.ok().filter(|it| it.database.is_none() || features.has(Feature::ExtendedRedis));
    let batch = batch.filter(|it| !it.allows_spooling || features.has(Feature::LargeRedis));
    let batch = batch.filter(|it| !it.commits_messages || features.has(Feature::CommittedMessages));
    batch.ok_or(Response::Refused(InvalidCommand::Truncated))
}

/// How many commands every replica runs. That includes the first, because a port sends a read as a
/// command if the read has to write.
fn replicated(batch: &RedisBatch) -> usize {
    let command = |words: &[Bytes]| commands::named(words.first()?);
    let all = batch.commands.iter().map(|words| command(words));
    let reads =
        all.clone().skip(1).rev().take_while(|it| it.is_some_and(|it| !it.is_write)).count();
    // A query would not know the selected database.
    let is_whole =
        reads == 0 || batch.watched.is_some() || all.flatten().any(|it| it.name == "select");
    batch.commands.len() - if is_whole { 0 } else { reads }
}
