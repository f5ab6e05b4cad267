//! The commands that fill the [spool](super::spool), and run the batches in it.
//!
//! The leader cannot check such a batch against its caller's rights when it accepts it. So every
//! replica checks its commands, as the leader does with the calls of a script.
//!
//! Pure.

use bytes::Bytes;
use zmesh_base::feature::Feature;
use zmesh_commands::restriction::Restriction;
use zmesh_replica::internals::*;

use super::batch::{BatchEnd, Outcome, PART_BYTES, RedisBatch, SpooledOutcome};
use super::reply::{Answer, Error};
use super::restricted::check_batch;
use super::scripts::{ScriptMode, Scripting};
use super::spool::{REPLIES_BYTES_MAX, SpoolSize};
use crate::codec::Row;
use crate::kv::command::replies::KvDone;
use crate::kv::command::{Failure, Response};
use crate::kv::table::{RunPrepared, RunSpooled, RunSpooledPrepared, SpoolPart};
use crate::replica::Effects;
use crate::restricted::owner;
use crate::rows::layout::mixed;
use crate::{KvMachine, failed};

impl KvMachine {
    pub(crate) fn spool_size(&self) -> SpoolSize {
        SpoolSize::new(self.store.limits, self.features().has(Feature::ExactRedis))
    }

    pub(crate) fn spool_part(&mut self, part: SpoolPart) -> Result<KvDone, Response> {
        let SpoolPart { id, offset, bytes } = part;
        let owner = owner(self.restriction.as_ref());
        if bytes.len() > self.spool.free_bytes(self.spool_size(), offset) {
            self.spool.remove(id, owner);
            self.count_limited(true);
            return Err(failed(Failure::Quota { bytes_max: self.spool_size().content as u64 }));
        }
        // A gap leaves a content that cannot be decoded. The copy does not keep a frame alive.
        self.spool.append(id, owner, offset, Bytes::copy_from_slice(&bytes), self.time.now);
        Ok(self.done())
    }

    /// Keeps an outcome, and returns the response. The sessions keep only the reference to it.
    pub(crate) fn spool_outcome(
        &mut self,
        id: u64,
        mut outcome: Bytes,
        effects: &mut Effects,
    ) -> Bytes {
        let reference = SpooledOutcome { id, bytes: outcome.len() as u64, whole: Bytes::new() };
        let mut response = reference.encode();
        if effects.is_awaited() && outcome.len() <= REPLIES_BYTES_MAX {
            let start = response.len();
            effects.cache_response(response);
            response = SpooledOutcome { whole: outcome, ..reference }.encode();
            // They share their memory.
            outcome = response.slice(start..);
        }
        self.spool.keep_outcome(id, owner(self.restriction.as_ref()), outcome, self.time.now);
        response
    }

    pub(crate) fn drop_spooled(&mut self, id: u64) -> KvDone {
        self.spool.remove(id, owner(self.restriction.as_ref()));
        self.done()
    }

    /// The batch that the caller has spooled, if it may run.
    pub(crate) fn spooled_batch(&self, id: u64, seed: u64) -> Answer<RedisBatch> {
        let bytes = self.spool.get(id, owner(self.restriction.as_ref())).ok_or(Error::EXPIRED)?;
        let batch = RedisBatch { seed, ..RedisBatch::decode(bytes).map_err(|_| Error::EXPIRED)? };
        self.restriction.iter().try_for_each(|it| check_batch(it, &batch)).map(|()| batch)
    }

    pub(crate) fn run_spooled(
        &mut self,
        revision: u64,
        command: &RunSpooled,
        effects: &mut Effects,
    ) -> Result<Bytes, Response> {
        let batch = self.spooled_batch(command.id, command.seed);
        self.spool.remove(command.id, owner(self.restriction.as_ref()));
        match batch {
            Ok(batch) => self.apply_batch(revision, Ok(batch), Scripting::default(), effects),
            Err(error) => {
                Ok(Outcome { end: BatchEnd::Failed(error), ..Outcome::default() }.encode())
            }
        }
    }

    /// The response to a scripted batch that the leader has proposed without preparing it.
    pub(crate) fn unprepared_spooled(&self, id: u64) -> Bytes {
        match self.spooled_batch(id, 0) {
            Ok(_) => super::scripted::unprepared(),
            Err(error) => Outcome { end: BatchEnd::Failed(error), ..Outcome::default() }.encode(),
        }
    }

    pub(crate) fn run_spooled_prepared(
        &mut self,
        revision: u64,
        id: u64,
        effects: &mut Effects,
    ) -> Result<Bytes, Response> {
        let batch = self.spool.get(id, 0).and_then(|bytes| RedisBatch::decode(bytes).ok());
        self.spool.remove(id, 0);
        let Some(batch) = batch else {
            effects.reject_as_stale();
            return Ok(
                Outcome { end: BatchEnd::Failed(Error::EXPIRED), ..Outcome::default() }.encode()
            );
        };
        self.apply_batch(revision, Ok(batch), Scripting::new(ScriptMode::Replay), effects)
    }
}

/// Replaces a prepared batch with the command that runs it from the spool, and returns its parts.
pub(crate) fn split(prepared: &mut Bytes) -> Vec<Bytes> {
    let inner = Restriction::skip(prepared);
    let Some(batch) = inner.strip_prefix(RunPrepared::OPCODE).map(|it| prepared.slice_ref(it))
    else {
        return Vec::new();
    };
    // The batch starts with its time and its seed.
    let id = batch.iter().take(17).fold(0, |id, byte| mixed(id ^ u64::from(*byte)));
    let parts = (0..).step_by(PART_BYTES).zip(batch.chunks(PART_BYTES));
    let parts = parts.map(|(offset, part)| SpoolPart { id, offset, bytes: batch.slice_ref(part) });
    let parts = parts.filter_map(|part| part.request().ok()).collect();
    let run = RunSpooledPrepared { id }.request().unwrap_or_default();
    *prepared = [&prepared[..prepared.len() - inner.len()], &run[..]].concat().into();
    parts
}
