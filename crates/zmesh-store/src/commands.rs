//! Applies each command of the [table](crate::kv::table).
//!
//! Pure.

use std::time::Duration;

use bytes::Bytes;

use crate::capacity::SpacePriority;
use crate::clock::ClockReading;
use crate::codec::{Feature, Row, Wire};
use crate::draft::{DraftAccess, RowChanges};
use crate::kv::Settled;
use crate::kv::command::ceiling::Ceiling;
use crate::kv::command::edit::LargeEdit;
use crate::kv::command::replies::{Granted, KvDone, Pinned};
use crate::kv::command::{Eviction, Failure, InvalidCommand, Limits, Response};
use crate::kv::table::{StoreCommand, TransactJobs};
use crate::leases::LeaseTiming;
use crate::notifications::GENERIC;
use crate::redis::batch::RedisBatch;
use crate::redis::scripted;
use crate::redis::scripts::{ScriptMode, Scripting};
use crate::replica::Effects;
use crate::restricted::owner;
use crate::{KvMachine, capacity, failed};

impl KvMachine {
    /// Returns the encoded response, or the refusal.
    pub(crate) fn run(
        &mut self,
        revision: u64,
        command: StoreCommand,
        effects: &mut Effects,
    ) -> Result<Bytes, Response> {
        use StoreCommand as C;
        match command {
            C::SetKey(it) => {
                it.answer(|it| self.write_one(revision, it.key, Some(it.value), effects))
            }
            C::ClearKey(it) => it.answer(|it| self.write_one(revision, it.key, None, effects)),
            C::Transact(it) => {
                it.answer(|it| self.transact(revision, &it.transaction.into(), None, effects))
            }
            C::ApplyEdit(it) => it.answer(|it| self.transact(revision, &it.edit, None, effects)),
            C::ApplyLargeEdit(it) => it.answer(|it| self.edit_many(revision, it.edit, effects)),
            C::RestoreEdit(it) => it.answer(|it| {
                self.transact_with(revision, &it.edit, None, SpacePriority::Restore, effects)
            }),

            C::GrantLease(it) => it.answer(|it| self.grant(revision, it.ttl, effects)),
            C::KeepLease(it) => it.answer(|it| self.keep(revision, it.lease, effects)),
            C::RevokeLease(it) => it.answer(|it| self.revoke(revision, it.lease, effects)),
            C::ExpireLease(it) => it.answer(|it| self.expire_lease(revision, &it, effects)),

            C::CompactHistory(it) => it.answer(|it| Ok(self.compact(it.revision))),
            C::SetLimits(it) => it.answer(|it| Ok(self.set_limits(it.limits))),
            C::SetCeiling(it) => it.answer(|it| Ok(self.set_ceiling(it.ceiling))),
            C::SetEviction(it) => it.answer(|it| Ok(self.set_eviction(it.eviction))),
            C::PinState(it) => it.answer(|it| Ok(self.pin(it.id))),
            C::UnpinState(it) => it.answer(|it| Ok(self.unpin(it.id))),
            C::ChangePolicy(it) => {
                it.answer(|it| self.apply_to_policy(it.command, effects.level()))
            }
            C::AmendPolicy(it) => it.answer(|it| self.amend_policy(it.amendment, effects.level())),

            C::RunBatch(it) => self.apply_batch(
                revision,
                RedisBatch::from_bytes(it.batch),
                Scripting::default(),
                effects,
            ),
            C::RunPrepared(it) => {
                let scripting = Scripting::new(ScriptMode::Replay);
                self.apply_batch(revision, RedisBatch::decode(it.command), scripting, effects)
            }
            C::RunScripted(_) => Ok(scripted::unprepared()),
            C::SpoolPart(it) => it.answer(|it| self.spool_part(it)),
            C::RunSpooled(it) => self.run_spooled(revision, &it, effects),
            C::RunSpooledScripted(it) => Ok(self.unprepared_spooled(it.id)),
            C::RunSpooledPrepared(it) => self.run_spooled_prepared(revision, it.id, effects),
            C::DropSpooled(it) => it.answer(|it| Ok(self.drop_spooled(it.id))),
            C::CancelScript(it) => it.answer(|it| Ok(self.cancel(it.script))),

            C::TransactOutbox(it) => it.answer(|base| {
                let (revocations, delayed) = Default::default();
                self.transact_once(revision, &TransactJobs { revocations, delayed, base }, effects)
            }),
            C::TransactJobs(it) => it.answer(|it| self.transact_once(revision, &it, effects)),
            C::RestoreDelayed(it) => {
                it.answer(|it| self.restore_parcel(revision, it.restore, Some(it.due)))
            }
            C::DiscardDelayed(it) => it.answer(|it| self.discard_delayed(revision, &it.topic)),
            C::DeclareSchedule(it) => it.answer(|it| self.declare_schedule(revision, it)),
            C::DeleteSchedule(it) => it.answer(|it| self.delete_schedule(revision, &it.id)),
            C::AdvanceSchedule(it) => it.answer(|it| self.advance_schedule(revision, it)),
            C::FenceGroup(it) => it.answer(|it| self.fence_group(revision, &it.group)),
            C::AddFeed(it) => it.answer(|it| self.add_feed(revision, &it)),
            C::DeleteFeed(it) => it.answer(|it| self.delete_feed(revision, &it.name)),
            C::CopyKeys(it) => it.answer(|it| self.copy_keys(revision, &it.topic)),
            C::CheckFeed(it) => it.answer(|it| self.check_feed(revision, &it.feed)),
            C::ConfirmEntries(it) => it.answer(|it| self.confirm(revision, &it)),
            C::BlockLane(it) => it.answer(|it| self.block(revision, it)),
            C::ForgetGroup(it) => it.answer(|it| self.forget(revision, &it.group)),
            C::DiscardRecords(it) => it.answer(|it| self.discard(revision, it)),
            C::RestoreParcel(it) => it.answer(|it| self.restore_parcel(revision, it, None)),
            C::AddProcessed(it) => it.answer(|it| self.add_processed(revision, &it)),

            // The restriction is invalid, or follows another.
            C::RestrictedCommand(_) => Err(Response::Refused(InvalidCommand::Unknown)),
        }
    }

    /// Like [`run`](Self::run), on a standby. Most writes fail as those to a mirror do, and the
    /// changes of the others are dropped.
    pub(crate) fn run_on_standby(
        &mut self,
        revision: u64,
        command: StoreCommand,
        effects: &mut Effects,
    ) -> Result<Bytes, Response> {
        use StoreCommand as C;
        if matches!(
            command,
            C::ExpireLease(_)
                | C::GrantLease(_)
                | C::KeepLease(_)
                | C::RevokeLease(_)
                | C::SetEviction(_)
                | C::SetLimits(_)
        ) {
            return Err(failed(Failure::Mirrored));
        }
        // Those drop only what is incidental, such as a cached script or an expired key.
        let is_redis = matches!(
            command,
            C::RunBatch(_) | C::RunPrepared(_) | C::RunSpooled(_) | C::RunSpooledPrepared(_)
        );
        let response = self.run(revision, command, effects);
        let is_refused = std::mem::take(&mut self.has_dropped_changes) && !is_redis;
        if is_refused { Err(failed(Failure::Mirrored)) } else { response }
    }

    pub(crate) fn done(&self) -> KvDone {
        KvDone { revision: self.revision() }
    }

    fn grant(
        &mut self,
        revision: u64,
        ttl: Duration,
        effects: &mut Effects,
    ) -> Result<Granted, Response> {
        let timing = LeaseTiming { now: self.time.now, timers: &mut self.index.timers, effects };
        let owner = owner(self.restriction.as_ref());
        let lease = self.leases.grant(revision, owner, ttl, timing).map_err(failed)?;
        Ok(Granted { revision: self.revision(), lease })
    }

    fn keep(
        &mut self,
        revision: u64,
        lease: u64,
        effects: &mut Effects,
    ) -> Result<Granted, Response> {
        self.check_lease(lease)?;
        let timing = LeaseTiming { now: self.time.now, timers: &mut self.index.timers, effects };
        let lease = self.leases.keep(revision, lease, timing).map_err(failed)?;
        Ok(Granted { revision: self.revision(), lease })
    }

    fn revoke(
        &mut self,
        revision: u64,
        lease: u64,
        effects: &mut Effects,
    ) -> Result<KvDone, Response> {
        self.check_lease(lease)?;
        self.end_lease(revision, lease, effects)
    }

    pub(crate) fn end_lease(
        &mut self,
        revision: u64,
        lease: u64,
        effects: &mut Effects,
    ) -> Result<KvDone, Response> {
        let timing = LeaseTiming { now: self.time.now, timers: &mut self.index.timers, effects };
        let attached = self.leases.end(lease, timing).map_err(failed)?;
        if self.features().has(Feature::LogicalKeys) {
            let reading = ClockReading::new(self.time, None);
            let mut keys = self.keyspace(&reading, DraftAccess::Upkeep);
            keys.delete_leased(&attached, GENERIC, "del");
            let drafted = keys.draft.finish();
            self.commit_draft(revision, drafted);
        } else {
            let mut changes = RowChanges::default();
            attached.iter().for_each(|key| changes.insert(key, None));
            self.commit_rows(revision, changes, effects);
        }
        Ok(self.done())
    }

    fn cancel(&mut self, script: u64) -> KvDone {
        self.spool.keep_killed(script, self.time.now);
        self.switch.kill(script);
        self.done()
    }

    fn compact(&mut self, revision: u64) -> KvDone {
        self.store.compact(revision);
        self.done()
    }

    fn set_limits(&mut self, limits: Limits) -> KvDone {
        self.store.limit(limits, self.store.ceiling);
        self.done()
    }

    fn edit_many(
        &mut self,
        revision: u64,
        edit: LargeEdit,
        effects: &Effects,
    ) -> Result<Settled, Response> {
        let settled = self.transact(revision, &edit.into(), None, effects)?;
        Ok(Settled { results: Vec::new(), ..settled })
    }

    fn set_ceiling(&mut self, ceiling: Option<Ceiling>) -> KvDone {
        self.store.limit(self.store.configured, ceiling);
        capacity::report_ceiling(&self.store);
        self.done()
    }

    fn set_eviction(&mut self, eviction: Eviction) -> KvDone {
        self.index.set_eviction(&self.store, eviction);
        self.gauge.forget_rejection();
        self.done()
    }

    fn pin(&mut self, id: u64) -> Pinned {
        self.pins.pin(id, &self.store, self.time.now);
        Pinned { revision: self.revision(), time: self.time }
    }

    fn unpin(&mut self, id: u64) -> KvDone {
        self.pins.remove(id);
        self.done()
    }
}
