//! Which rights the commands of the store need. [`queries`] has those of its queries.
//!
//! A condition and a returned value are reads. Both branches of a transaction are checked, because
//! the state is not known yet. Only administrators name the rows that are not keys. The rights on a
//! topic cover the results of its jobs.
//!
//! Pure. Invariant: bytes are decoded as the state machine decodes them, and denied if that fails.

mod batches;
mod queries;

use bytes::Bytes;
use zmesh_commands::log::jobs::{RESULT_PREFIX, owner_of_key};
use zmesh_commands::restriction::{self, ByteAllowance, Restriction};
use zmesh_protocol::access::Verb::{self, Append, Consume, Manage, Read, Write};
use zmesh_protocol::access::{Cause, Denied, Rights};

use crate::codec::{Feature, Row, Wire};
use crate::kv::command::edit::{KvEdit, Step};
use crate::kv::command::outbox::Output;
use crate::kv::command::schedules::ScheduleId;
use crate::kv::command::{Failure, KeyRange, Operation, Response, is_internal};
use crate::kv::table::{
    AddFeed, AmendPolicy, ChangePolicy, CheckFeed, ClearKey, RestoreDelayed, RunSpooled,
    RunSpooledScripted, SetKey, StoreCommand, TransactJobs,
};
use crate::redis::batch::RedisBatch;
use crate::replica::{Checked, Inspection, Inspector};
use crate::restricted::DENIED;
use crate::rows::MARKS;

/// The checks of the store.
#[derive(Debug)]
pub(crate) struct StoreInspector;

/// The check of one command or query.
struct RightsCheck<'a, 'r> {
    inspection: &'a mut Inspection<'r>,
    /// What the state machine must know, if anything.
    restriction: Option<Restriction>,
}

impl Inspector for StoreInspector {
    fn command(&self, inspection: &mut Inspection<'_>, command: &Bytes) -> Checked {
        // The audit topic is protected even while the policy is not enforced.
        if inspection.rights().is_unrestricted()
            && !matches!(
                StoreCommand::feature(command),
                Some(Feature::JobControl | Feature::JobTransactions | Feature::Outbox)
            )
        {
            return Ok(None);
        }
        let mut check = RightsCheck { inspection, restriction: None };
        let replaced = check.command(command)?;
        Ok(check.finish(command, replaced))
    }

    fn query(&self, inspection: &mut Inspection<'_>, query: &Bytes) -> Checked {
        let mut check = RightsCheck { inspection, restriction: None };
        let replaced = check.query(query)?;
        Ok(check.finish(query, replaced))
    }

    fn reserved(&self, command: &[u8]) -> Option<&'static str> {
        let command = Restriction::skip(command);
        (ChangePolicy::matches(command) || AmendPolicy::matches(command))
            .then_some("the access policy")
    }

    fn review(&self, inspection: &Inspection<'_>, response: &Bytes) -> Result<(), Denied> {
        let rights = inspection.rights();
        let Ok(Response::Failed { operation: DENIED, failure }) = Response::decode(response) else {
            batches::denials(rights, response).iter().for_each(|it| inspection.report(it));
            return Ok(());
        };
        if let Failure::LeaseUnknown { lease } = failure {
            let denied = denial(rights, Write, format!("lease {lease}").as_bytes(), Cause::NoRule);
            denied.iter().for_each(|denied| inspection.report(denied));
        }
        if failure == Failure::FeedExists {
            return denial(rights, Write, b"this feed", Cause::NoRule).map_or(Ok(()), Err);
        }
        let Failure::Quota { bytes_max } = failure else { return Ok(()) };
        let quota = rights.all_byte_quotas().find(|quota| quota.bytes_max == bytes_max);
        let start = quota.and_then(|quota| quota.spans.first()).map(|span| span.start.clone());
        denial(rights, Write, &start.unwrap_or_default(), Cause::Bytes).map_or(Ok(()), Err)
    }
}

impl RightsCheck<'_, '_> {
    #[expect(clippy::too_many_lines, reason = "a table with one row for each command")]
    fn command(&mut self, bytes: &Bytes) -> Checked {
        use StoreCommand as C;
        let Ok(command) = StoreCommand::read(bytes, |_| true) else {
            return self.unknown(Write).map(|()| None);
        };
        let checked = match command {
            C::ClearKey(ClearKey { key }) | C::SetKey(SetKey { key, .. }) => self.write(&key),
            C::Transact(it) => self.edit(&it.transaction.into()),
            C::ApplyEdit(it) => self.edit(&it.edit),
            C::ApplyLargeEdit(it) => self.edit(&it.edit.into()),
            // It exceeds the store's limit, which only a caller that owns all keys may.
            C::RestoreEdit(it) => {
                self.inspection.require_all(Write, b"", b"").and_then(|()| self.edit(&it.edit))
            }

            C::GrantLease(_) => {
                self.restrict();
                self.inspection.require_some(Write, b"", b"")
            }
            // Not charged, so that an exhausted rate does not cost the caller its locks.
            C::KeepLease(_) | C::RevokeLease(_) => {
                self.restrict_writes();
                Ok(())
            }
            C::ExpireLease(_) => self.administrator(Write, "the expiry of leases"),

            C::CompactHistory(_) => self.administrator(Write, "the history"),
            C::SetCeiling(_) | C::SetEviction(_) | C::SetLimits(_) => {
                self.administrator(Write, "the store's limits")
            }
            // A pin holds all keys in memory, and may displace that of a backup.
            C::PinState(_) | C::UnpinState(_) => self.inspection.require_all(Read, b"", b""),

            C::RunBatch(it) => {
                return self.batch(RedisBatch::from_bytes(it.batch), true, RedisBatch::encode);
            }
            C::RunScripted(it) => {
                return self.batch(
                    RedisBatch::decode(it.command),
                    true,
                    RedisBatch::encode_scripted,
                );
            }
            C::SpoolPart(_) | C::DropSpooled(_) => self.spool(),
            C::RunSpooled(it) => return self.spooled(it.seed, |seed| RunSpooled { seed, ..it }),
            C::RunSpooledScripted(it) => {
                return self.spooled(it.seed, |seed| RunSpooledScripted { seed, ..it });
            }

            C::TransactOutbox(it) => self.edit(&it.edit).and_then(|()| self.outputs(&it.outputs)),
            C::TransactJobs(it) => self.jobs(&it),
            C::DeclareSchedule(it) => self.schedule(&it.schedule.id, it.is_restored),
            C::DeleteSchedule(it) => self.schedule(&it.id, false),
            C::AdvanceSchedule(it) => self.schedule(&it.id, true),
            C::FenceGroup(it) => self.inspection.require(Manage, &it.group.topic),
            C::DiscardDelayed(it) => self.inspection.require(Manage, &it.topic),
            C::AddFeed(AddFeed { feed, .. }) | C::CheckFeed(CheckFeed { feed }) => {
                self.range(Read, &KeyRange::prefix(feed.prefix))?;
                self.inspection.require(Append, feed.topic.as_bytes())
            }
            C::DeleteFeed(_) => {
                self.restrict_feeds();
                self.inspection.require_some(Append, b"", b"")
            }
            C::DiscardRecords(it) => self.inspection.require(Manage, &it.topic),
            C::RestoreDelayed(RestoreDelayed { restore: it, .. }) | C::RestoreParcel(it) => {
                self.inspection.require(Append, &it.parcel.topic)?;
                self.administrator(Write, "the outbox")
            }
            C::AddProcessed(_)
            | C::BlockLane(_)
            | C::ConfirmEntries(_)
            | C::CopyKeys(_)
            | C::ForgetGroup(_) => self.administrator(Write, "the outbox"),

            C::AmendPolicy(_)
            | C::ChangePolicy(_)
            | C::CancelScript(_)
            | C::RestrictedCommand(_)
            | C::RunPrepared(_)
            | C::RunSpooledPrepared(_) => self.unknown(Write),
        };
        checked.map(|()| None)
    }

    fn schedule(&mut self, id: &ScheduleId, sets_progress: bool) -> Result<(), Denied> {
        self.inspection.require(Append, id.topic.as_bytes())?;
        if sets_progress { self.administrator(Write, "the progress of a schedule") } else { Ok(()) }
    }

    fn jobs(&mut self, command: &TransactJobs) -> Result<(), Denied> {
        self.edit(&command.base.edit).and_then(|()| self.outputs(&command.base.outputs))?;
        for delayed in command.delayed.iter().flatten() {
            self.limit_all();
            self.inspection.require(Append, &delayed.parcel.topic)?;
        }
        command
            .revocations
            .iter()
            .try_for_each(|(it, _)| self.inspection.require(Consume, &it.topic))
    }

    fn outputs(&mut self, outputs: &[Output]) -> Result<(), Denied> {
        if outputs.iter().any(|output| !output.parcels.is_empty()) {
            self.limit_all();
        }
        for output in outputs {
            let appended = output.parcels.iter().map(|it| (Append, &it.topic));
            let consumed = output.jobs.iter().map(|it| (Consume, &it.group.topic));
            for (verb, topic) in appended.chain(consumed) {
                self.inspection.require(verb, topic)?;
            }
        }
        Ok(())
    }

    fn edit(&mut self, edit: &KvEdit) -> Result<(), Denied> {
        edit.conditions.iter().try_for_each(|condition| self.read(condition.key()))?;
        edit.steps().try_for_each(|step| match step {
            Step::Operation(operation) => self.operation(operation),
            Step::ClearAll { range } => self.range(Write, range),
            Step::Expire { key, .. } | Step::Patch { key, .. } | Step::SetCopy { key, .. } => {
                self.write(key)
            }
            // Staged elements belong to no key yet, so no rule or quota covers them.
            Step::Discard { .. } | Step::Publish { .. } | Step::Stage { .. } => {
                self.administrator(Write, "a staged key")
            }
        })
    }

    fn operation(&mut self, operation: &Operation) -> Result<(), Denied> {
        let (key, reads) = match operation {
            Operation::Add { key, .. } => (key, true),
            Operation::Clear { key, wants_previous } => (key, *wants_previous),
            Operation::ClearRange { range } => return self.range(Write, range),
            Operation::Get { key } => return self.read(key),
            Operation::List { selection } => return self.range(Read, &selection.range),
            Operation::Set { key, lease, wants_previous, .. } => {
                if lease.is_some() {
                    self.restrict_writes();
                }
                (key, *wants_previous)
            }
        };
        self.write(key)?;
        if reads { self.read(key) } else { Ok(()) }
    }

    fn read(&mut self, key: &[u8]) -> Result<(), Denied> {
        if is_internal(key) {
            self.administrator(Read, "the store's own rows")?;
        }
        let (verb, name) = self.of_jobs(Read, key, &[Append, Consume]).unwrap_or((Read, key));
        self.inspection.require(verb, name)
    }

    /// The right on a topic that stands in for the missing `verb` on the keys of its jobs.
    fn of_jobs<'k>(&self, verb: Verb, key: &'k [u8], by: &[Verb]) -> Option<(Verb, &'k [u8])> {
        let (_, topic) = owner_of_key(key).filter(|_| !self.rights().allows(verb, key))?;
        Some((*by.iter().find(|it| self.rights().allows(**it, topic))?, topic))
    }

    fn write(&mut self, key: &[u8]) -> Result<(), Denied> {
        if is_internal(key) {
            self.administrator(Write, "the store's own rows")?;
        }
        // A producer must not forge a result.
        let is_result = key.starts_with(RESULT_PREFIX.as_bytes());
        let by: &[_] = if is_result { &[Consume] } else { &[Append, Consume] };
        let (verb, name) = self.of_jobs(Write, key, by).unwrap_or((Write, key));
        self.inspection.require(verb, name)?;
        // The mark of a mirror makes the keys with its prefix read-only.
        if let Some(prefix) = key.strip_prefix(MARKS) {
            self.range(Write, &KeyRange::prefix(prefix.to_vec()))?;
        }
        for quota in self.rights().byte_quotas(crate::capacity::quotas::name(key)) {
            self.limit(quota.into());
        }
        Ok(())
    }

    fn range(&mut self, verb: Verb, range: &KeyRange) -> Result<(), Denied> {
        self.inspection.require_all(verb, &range.start, &range.end)
    }

    fn administrator(&self, verb: Verb, what: &str) -> Result<(), Denied> {
        self.inspection.require_administrator(verb, what)
    }

    fn unknown(&self, verb: Verb) -> Result<(), Denied> {
        self.administrator(verb, "the store with an unknown operation")
    }

    /// Puts the restriction, if there is one, before the operation or its replacement.
    fn finish(self, operation: &Bytes, replaced: Option<Bytes>) -> Option<Bytes> {
        match self.restriction {
            Some(restriction) => Some(restriction.attach(replaced.as_ref().unwrap_or(operation))),
            None => replaced,
        }
    }
}

impl<'r> RightsCheck<'_, 'r> {
    fn rights(&self) -> &'r Rights {
        self.inspection.rights()
    }

    fn restrict(&mut self) -> &mut Restriction {
        let owner = || Restriction { owner: self.inspection.owner(), ..Restriction::default() };
        self.restriction.get_or_insert_with(owner)
    }

    fn restrict_reads(&mut self) {
        let rights = self.rights();
        let readable = &mut self.restrict().readable;
        if readable.spans().is_empty() {
            *readable = restriction::keys(rights, Read);
        }
    }

    fn restrict_writes(&mut self) {
        let rights = self.rights();
        let writable = &mut self.restrict().writable;
        if writable.spans().is_empty() {
            *writable = restriction::keys(rights, Write);
        }
    }

    fn restrict_feeds(&mut self) {
        self.restrict_reads();
        self.restrict().topics = restriction::topics(self.rights(), &[Append]);
    }

    /// Applies the caller's own quota, and those of all keys that it may write.
    fn limit_all(&mut self) {
        let rights = self.rights();
        for quota in rights.all_byte_quotas() {
            let mut spans = quota.spans.iter();
            if quota.spans.is_empty()
                || spans.any(|it| rights.overlaps_range(Write, &it.start, &it.end))
            {
                self.limit(quota.into());
            }
        }
    }

    /// Applies a quota to keys, and to the outbox's records for the caller's topics.
    fn limit(&mut self, quota: ByteAllowance) {
        let rights = self.rights();
        let Restriction { quotas, topics, .. } = self.restrict();
        if quotas.is_empty() {
            *topics = restriction::topics(rights, &[Append]);
        }
        if !quotas.contains(&quota) {
            quotas.push(quota);
        }
    }
}

/// A denial that the state machine has decided.
fn denial(rights: &Rights, verb: Verb, what: &[u8], cause: Cause) -> Option<Denied> {
    Some(Denied::new(rights.identity()?.clone(), verb, what, cause))
}
