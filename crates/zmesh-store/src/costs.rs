//! What the store and its commands cost: memory, disk space and time.
//!
//! Pure. These are estimates for the leader and the driver. No replicated result depends on them.

use bytes::Bytes;
use zmesh_base::limit::SLOW_ROWS;
use zmesh_commands::restriction::Restriction;
use zmesh_protocol::replica::merged;

use crate::KvMachine;
use crate::clock::ClockReading;
use crate::codec::{Row, Wire};
use crate::kv::command::edit::{KvEdit, Step};
use crate::kv::command::{KeyRange, Operation};
use crate::kv::table::{
    ApplyEdit, ApplyLargeEdit, GrantLease, QueryBatch, RevokeLease, RunBatch, RunPrepared,
    RunSpooled, RunSpooledPrepared, SetEviction, StoreCommand, Transact,
};
use crate::queries::Unwrapped;
use crate::redis::batch::RedisBatch;
use crate::redis::commands;
use crate::replica::{DiskUse, Footprint, Growth, StatePart};
use crate::rows::layout::SCRIPTS;

/// The memory of a lease with its timer and its set of keys.
const LEASE_BYTES: u64 = 400;

impl KvMachine {
    pub(crate) fn measure(&self) -> Footprint {
        let state = self.store.state();
        let mut footprint = Footprint::default();
        let outbox = self.index.backlogs.bytes().min(state.bytes);
        footprint.add(StatePart::Keys, state.bytes - outbox);
        footprint.add(StatePart::Keys, self.standby.as_ref().map_or(0, |it| it.bytes()));
        footprint.add(StatePart::Outbox, outbox);
        footprint.add(StatePart::History, state.history_bytes + self.watched.bytes());
        footprint.add(StatePart::Leases, self.leases.open.len() as u64 * LEASE_BYTES);
        let scripts = self.store.range(&KeyRange::prefix(SCRIPTS));
        footprint.add(StatePart::Scripts, scripts.map(|script| script.cost()).sum());
        footprint.add(StatePart::Sessions, self.spool.bytes() as u64);
        footprint.add(StatePart::Policy, self.policy_bytes);
        footprint.store_limit =
            state.limits.bytes_max.saturating_add(state.limits.history_bytes_max);
        footprint.has_copies = !self.pins.is_empty();
        footprint
    }

    pub(crate) fn is_slow_command(&self, command: &Bytes) -> bool {
        // A step of the clock restarts every lease.
        if command.is_empty() {
            return self.leases.open.len() > SLOW_ROWS;
        }
        let inner = Restriction::skip(command);
        let is_large = self.store.live.len() > SLOW_ROWS;
        if is_large && inner.len() < command.len() && self.needs_first_scan(command) {
            return true;
        }
        if ApplyLargeEdit::matches(inner)
            || RunSpooled::matches(inner)
            || RunSpooledPrepared::matches(inner)
        {
            return true;
        }
        let batch = inner.strip_prefix(RunPrepared::OPCODE).unwrap_or(inner);
        if RunBatch::matches(batch) {
            return self.is_slow_batch(command, &batch[1..], batch.len() < inner.len());
        }
        let may_be_slow = ApplyEdit::matches(inner)
            || Transact::matches(inner)
            || RevokeLease::matches(inner)
            || SetEviction::matches(inner);
        if !(is_large && may_be_slow) {
            return false;
        }
        match StoreCommand::read(&command.slice_ref(inner), |_| true) {
            Ok(StoreCommand::ApplyEdit(it)) => it.edit.steps().any(|step| self.clears_many(step)),
            Ok(StoreCommand::Transact(it)) => {
                KvEdit::from(it.transaction).steps().any(|step| self.clears_many(step))
            }
            Ok(StoreCommand::RevokeLease(it)) => self.leases.keys(it.lease) > SLOW_ROWS,
            decoded => decoded.is_ok(),
        }
    }

    pub(crate) fn is_slow_read(&self, query: &Bytes) -> bool {
        let inner = Restriction::skip(query);
        if QueryBatch::matches(inner) {
            return self.is_slow_batch(query, &inner[1..], false);
        }
        // A read from the archive first undoes the later changes of its keys.
        let is_archived = |part: &[u8]| {
            Unwrapped::decode(&query.slice_ref(Restriction::skip(part)))
                .is_ok_and(|it| it.past_revision().is_some_and(|it| it < self.store.first))
        };
        self.store.archive.as_ref().is_some_and(|archive| archive.len() > SLOW_ROWS)
            && merged::parts(query).map_or_else(|| is_archived(query), |mut it| it.any(is_archived))
    }

    fn needs_first_scan(&self, command: &Bytes) -> bool {
        Restriction::detach(command).is_some_and(|(it, _)| !self.meter.knows(&it.quotas))
    }

    fn clears_many(&self, step: &Step) -> bool {
        let (Step::ClearAll { range } | Step::Operation(Operation::ClearRange { range })) = step
        else {
            return false;
        };
        self.view(&ClockReading::new(self.time, None)).keys(range).nth(SLOW_ROWS).is_some()
    }
}

pub(crate) fn growth(command: &[u8]) -> Option<Growth> {
    GrantLease::matches(Restriction::skip(command))
        .then(|| Growth::new(StatePart::Leases, LEASE_BYTES))
}

pub(crate) fn disk_use(command: &Bytes) -> DiskUse {
    use StoreCommand as C;
    let command = StoreCommand::read(&command.slice_ref(Restriction::skip(command)), |_| true);
    let frees = match command {
        Ok(
            C::ClearKey(_)
            | C::CompactHistory(_)
            | C::DeleteSchedule(_)
            | C::DiscardDelayed(_)
            | C::CancelScript(_)
            | C::DropSpooled(_)
            | C::RevokeLease(_)
            | C::SetLimits(_),
        ) => true,
        Ok(C::ApplyEdit(it)) => only_deletes(&it.edit),
        Ok(C::ApplyLargeEdit(it)) => only_deletes(&it.edit.into()),
        Ok(C::Transact(it)) => only_deletes(&it.transaction.into()),
        Ok(C::RunBatch(it)) => RedisBatch::from_bytes(it.batch).is_ok_and(|batch| {
            let shrinks = |words: &Vec<Bytes>| commands::find(words).is_ok_and(|it| it.shrinks);
            batch.commands.iter().all(shrinks)
        }),
        Ok(_) | Err(_) => false,
    };
    if frees { DiskUse::Frees } else { DiskUse::Transient }
}

fn only_deletes(edit: &KvEdit) -> bool {
    edit.steps().all(|step| {
        matches!(
            step,
            Step::ClearAll { .. }
                | Step::Operation(Operation::Clear { .. } | Operation::ClearRange { .. })
        )
    })
}
