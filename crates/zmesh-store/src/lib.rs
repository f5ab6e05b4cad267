//! The state machine of the key-value store.
//!
//! From the bottom up: `mvcc` holds the [`rows`] with their `history`, and `index` what is derived from
//! them. A command changes `keys` on a `draft`, which is committed as a whole. On top are `queries`,
//! native `transactions`, the `outbox`, and the [`redis`] commands with their Lua scripts. `commands`
//! leads from each command to its handler.
//!
//! Most `features` apply from the first stamp in the log, which starts the store's clock. Entries
//! before it must have exactly the effect that they have in earlier releases: see `legacy`.
//!
//! Pure and deterministic: equal commands produce equal states, and equal states produce equal
//! snapshots.
//!
//! This is an internal layer. Use the `zmesh` crate, which re-exports the public API.

#![allow(missing_docs, clippy::missing_errors_doc, clippy::missing_panics_doc, reason = "no API")]

use std::io::Read;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use zmesh_base::feature::Feature;
use zmesh_commands::restriction::Restriction;
use zmesh_commands::{kv, log};
use zmesh_protocol::codec;
use zmesh_replica as replica;
use zmesh_replica::__private::{Copying, Watchable};
use zmesh_storage::cow;

use crate::codec::Row as _;
use crate::kv::command::ceiling::Ceiling;
use crate::kv::command::edit::{KvEdit, Step};
use crate::kv::command::policy::PolicyTable;
use crate::kv::command::replies::KvDone;
use crate::kv::command::{
    Failure, InvalidCommand, Limits, LogTime, Operation, Response, Settled, ValueWriter,
    is_internal,
};
use crate::kv::table::{GetEvents, StoreCommand, StoreQuery, TransactOutbox};
#[cfg(feature = "lua")]
use crate::replica::Preparer;
use crate::replica::{
    Alarm, AppliedLog, DiskUse, Effects, Footprint, Growth, Image, Inspector, InvalidSnapshot,
    Logged, Stage, Stamp, StateMachine,
};

mod capacity;
mod clock;
mod commands;
pub mod copy;
mod costs;
mod draft;
mod features;
mod history;
mod hosted;
mod index;
mod keys;
mod leases;
mod legacy;
mod mirrors;
pub mod mutant;
mod mvcc;
pub mod notifications;
mod outbox;
mod permissions;
mod policy;
mod queries;
pub mod redis;
mod restricted;
pub mod rows;
mod snapshot;
mod timers;
mod transactions;

use capacity::quotas::QuotaMeter;
pub use capacity::restore_allowance;
use capacity::{Gauge, SpacePriority};
use clock::ClockReading;
pub use copy::StoreBase;
use copy::standby::StoreStandby;
use draft::{Draft, DraftAccess, Drafted, RowChanges};
use features::StoreFeatures;
pub use hosted::HostedStore;
use index::StoreIndex;
use keys::keyspace::Keyspace;
use keys::view::KeyView;
use leases::LeaseTable;
pub use leases::{LEASE_KEYS_MAX, LEASE_TTL_MAX, LEASE_TTL_MIN, LEASES_MAX};
use mvcc::pins::Pins;
use mvcc::{CommitMode, KeyStore, NewValue};
use outbox::Outputs;
pub use outbox::due_times;
use queries::Unwrapped;
use queries::watches::WatchedRanges;
pub use redis::scripted::rehearsal::{Rehearsal, rehearse};
use redis::spool::Spool;
use rows::version::cost;
use transactions::Transactor;

/// The replicated map. Clones share unchanged data.
#[derive(Clone, Debug, Default)]
pub struct KvMachine {
    store: KeyStore,
    leases: LeaseTable,
    /// The last stamp.
    time: LogTime,
    index: StoreIndex,
    policy: Arc<PolicyTable>,
    spool: Spool,
    standby: Option<Arc<StoreStandby>>,
    /// This and the following fields are not part of the replicated state.
    pins: Pins,
    watched: WatchedRanges,
    policy_observer: policy::Observer,
    /// The memory of the policy.
    policy_bytes: u64,
    gauge: Gauge,
    /// How many Redis commands and scripts have reached a limit of work or memory.
    limited: Arc<AtomicU64>,
    meter: QuotaMeter,
    /// That of the command that is being applied.
    restriction: Option<Restriction>,
    /// Whether the changes that are being committed are those of Redis commands, for the archive.
    is_redis_commit: bool,
    /// Whether the stamp of the entry that is being applied has started the clock.
    is_first_stamp: bool,
    /// Whether its command has tried to change a standby.
    has_dropped_changes: bool,
    /// The agreed feature level as of that entry.
    level: u32,
    /// Runs scripts while this replica is the leader.
    #[cfg(feature = "lua")]
    interpreter: Arc<redis::lua::Interpreter>,
    switch: Arc<redis::switch::Switch>,
}

impl KvMachine {
    /// An empty store.
    pub fn new() -> Self {
        Self::default()
    }

    /// An empty store whose scripts count against a node's budget, on a member that has planned
    /// this many bytes for it.
    #[cfg_attr(not(feature = "lua"), expect(unused_variables, reason = "only scripts use it"))]
    pub(crate) fn within(budget: &zmesh_base::memory::Budget, planned: Option<u64>) -> Self {
        let ceiling = planned.map(|bytes| Ceiling { bytes, is_explicit: false });
        Self {
            #[cfg(feature = "lua")]
            interpreter: Arc::new(redis::lua::Interpreter::within(budget.clone(), ceiling)),
            ..Self::default()
        }
    }

    /// An empty store with these initial limits, which a command can change later. All replicas
    /// must start with the same limits.
    pub fn with_limits(limits: Limits) -> Self {
        Self { store: KeyStore::at(0, 0, limits), ..Self::default() }
    }

    /// The number of stored rows. A key with an expiry or with elements has several.
    pub fn len(&self) -> usize {
        self.store.live.len()
    }

    /// Whether there are no keys.
    pub fn is_empty(&self) -> bool {
        self.store.live.is_empty()
    }

    /// The latest revision: the [number](Effects::number) of the last command that changed a key.
    pub fn revision(&self) -> u64 {
        self.store.revision
    }

    /// The modification revision and value of a key.
    pub fn value(&self, key: &[u8]) -> Option<(u64, &[u8])> {
        self.store.get(key).map(|version| (version.revision, version.value()))
    }

    fn features(&self) -> StoreFeatures {
        StoreFeatures::at(self.time, self.level)
    }

    /// Sets or deletes one key.
    fn write_one(
        &mut self,
        revision: u64,
        key: Bytes,
        value: Option<Bytes>,
        effects: &Effects,
    ) -> Result<KvDone, Response> {
        if self.has_marks(effects) {
            mirrors::check(&self.store, std::iter::once(&key)).map_err(failed)?;
        }
        let added = value.as_ref().map_or(0, |value| cost(key.len(), value.len()));
        let rows = (self.index.headers > 0).then(|| self.store.rows_of(&key));
        let (path, has_header) = rows.map_or((None, false), |it| (it.path, it.header.is_some()));
        // The common case needs no draft.
        let is_plain = !has_header && !self.index.notified.is_on() && self.restriction.is_none();
        if is_plain && self.store.fits_quota(added, 0) {
            let has_writer = self.features().has(Feature::SparingFlush) && !is_internal(&key);
            let writer = if has_writer { ValueWriter::Native } else { ValueWriter::Unknown };
            let new = value.as_deref();
            let new = new.map(|it| NewValue { writer, path, is_bare: true, ..NewValue::of(it) });
            if self.has_feeds() {
                let mut changes = RowChanges::default();
                changes.insert(&key, new);
                self.commit(revision, changes, CommitMode::default());
            } else {
                self.commit_unfed(revision, [(&key[..], new)], CommitMode::default());
            }
            return Ok(self.done());
        }
        let operation = match value {
            Some(value) => Operation::set(key, value),
            None => Operation::clear(key),
        };
        let edit = KvEdit { then: vec![Step::Operation(operation)], ..KvEdit::default() };
        self.transact(revision, &edit, None, effects).map(KvDone::from)
    }

    /// Whether some keys may be changed only by a mirror.
    fn has_marks(&self, effects: &Effects) -> bool {
        self.index.has_mirrors && self.features().allows(Feature::Mirrors, effects)
    }

    fn transact(
        &mut self,
        revision: u64,
        edit: &KvEdit,
        outputs: Option<Outputs<'_>>,
        effects: &Effects,
    ) -> Result<Settled, Response> {
        self.transact_with(revision, edit, outputs, SpacePriority::Ordinary, effects)
    }

    /// Runs a transaction whose priority is at least `least`.
    fn transact_with(
        &mut self,
        revision: u64,
        edit: &KvEdit,
        outputs: Option<Outputs<'_>>,
        least: SpacePriority,
        effects: &Effects,
    ) -> Result<Settled, Response> {
        if !self.features().has(Feature::LargeRedis) && edit.steps().any(Step::has_long_part) {
            return Err(Response::Refused(InvalidCommand::Key));
        }
        let is_copy = |step: &Step| matches!(step, Step::SetCopy { .. });
        if !self.features().has(Feature::SparingFlush) && edit.steps().any(is_copy) {
            return Err(Response::Refused(InvalidCommand::Unknown));
        }
        self.check_attachments(edit)?;
        let reading = ClockReading::new(self.time, None);
        let features =
            if edit.names_reserved_row() { StoreFeatures::default() } else { self.features() };
        let is_logical = features.has(Feature::LogicalKeys);
        let before = if is_logical { self.view(&reading) } else { KeyView::rows(&self.store) };
        let draft = Draft::new(&self.store, &self.index, features, DraftAccess::Native);
        let transactor =
            Transactor::new(Keyspace::new(draft, &reading), before, &self.leases, revision);
        let (drafted, mut settled) =
            transactor.run(edit, outputs, least, self.has_marks(effects)).inspect_err(|it| {
                if let Response::Failed { failure: Failure::Quota { .. }, .. } = it {
                    self.gauge.reject(&self.store);
                }
            })?;
        self.check_quotas(&drafted.changes)?;
        if is_logical {
            self.commit_draft(revision, drafted);
        } else {
            self.commit_rows(revision, drafted.changes, effects);
        }
        settled.revision = self.revision();
        Ok(settled)
    }

    fn keyspace<'a>(&'a self, reading: &'a ClockReading, access: DraftAccess) -> Keyspace<'a> {
        Keyspace::new(Draft::new(&self.store, &self.index, self.features(), access), reading)
    }

    /// How the changes of a draft are committed.
    fn commit_mode(&self) -> CommitMode {
        CommitMode {
            leaves_traces: self.features().has(Feature::LogicalKeys),
            is_compact: self.features().has(Feature::LargeRedis),
            is_of_redis: self.is_redis_commit,
        }
    }

    fn commit_draft(&mut self, revision: u64, drafted: Drafted) {
        self.commit(revision, drafted.changes, self.commit_mode());
        self.has_dropped_changes |= drafted.purge.is_some() && self.standby.is_some();
        if let Some(purge) = drafted.purge.filter(|_| self.standby.is_none()) {
            self.purge(revision, purge);
        }
        self.gauge.expired += drafted.expired;
        self.gauge.evicted += drafted.evicted;
        if drafted.was_rejected {
            self.gauge.reject(&self.store);
        }
    }

    fn has_feeds(&self) -> bool {
        !self.index.feeds.is_empty() && self.features().has(Feature::Outbox)
    }

    /// Commits changes with the records of their feeds.
    fn commit(&mut self, revision: u64, mut changes: RowChanges, mode: CommitMode) {
        if self.has_feeds() {
            self.feed(revision, &mut changes);
        }
        self.commit_unfed(revision, changes.iter(), mode);
    }

    fn commit_unfed<'c>(
        &mut self,
        revision: u64,
        changes: impl IntoIterator<Item = (&'c [u8], Option<NewValue<'c>>)>,
        mode: CommitMode,
    ) {
        if self.standby.is_some() {
            self.has_dropped_changes |= changes.into_iter().next().is_some();
            return;
        }
        let Self { store, leases, index, meter, .. } = self;
        let mut has_marks_changed = false;
        let earlier = store.events.len();
        store.commit(revision, changes, mode, |event| {
            has_marks_changed |= mirrors::is_mark(event.key());
            index.changed(event);
            leases.replaced(event.replaced(), &event.now);
            meter.changed(event);
        });
        let added = self.store.events.len() - earlier;
        if let Some(before) = self.store.trim_guarding(self.watched.guard(), added) {
            self.watched.carry(&before, self.time.now);
        }
        if has_marks_changed {
            self.index.has_mirrors = mirrors::any(&self.store);
        }
    }

    fn count_limited(&self, was_limited: bool) {
        if was_limited {
            self.limited.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn update_gauge(&mut self) {
        let can_evict = self.index.evictable.as_ref().is_some_and(|keys| !keys.is_empty());
        self.gauge.update(&self.store, can_evict);
    }
}

impl Eq for KvMachine {}

impl PartialEq for KvMachine {
    fn eq(&self, other: &Self) -> bool {
        (&self.store, &self.leases, self.time, &self.index, &self.policy, &self.spool)
            == (&other.store, &other.leases, other.time, &other.index, &other.policy, &other.spool)
            && self.standby == other.standby
    }
}

impl StateMachine for KvMachine {
    fn apply(&mut self, index: u64, command: &Bytes, effects: &mut Effects) -> Bytes {
        let revision = effects.number(index);
        self.level = effects.level();
        let restricted =
            Restriction::detach(command).filter(|_| self.features().has(Feature::Permissions));
        let (restriction, inner) = restricted.unzip();
        let command = inner.as_ref().unwrap_or(command);
        if let Some(restriction) = &restriction {
            self.meter.track(&self.store, &restriction.quotas);
        }
        self.restriction = restriction;
        let features = self.features();
        let response = StoreCommand::read(command, |feature| features.allows(feature, effects))
            .map_err(Response::Refused)
            .and_then(|command| match self.standby {
                None => self.run(revision, command, effects),
                Some(_) => self.run_on_standby(revision, command, effects),
            })
            .unwrap_or_else(|refusal| refusal.encode());
        self.restriction = None;
        self.update_gauge();
        response
    }

    fn query(&self, query: &Bytes, past: &dyn AppliedLog) -> Bytes {
        let time = self.shown_time();
        let now = past.now().map(|now| (now + time.ahead).saturating_sub(self.time.ahead));
        let reading = ClockReading::new(time, now);
        let response = self.answer(query, &reading).unwrap_or_else(|refusal| refusal.encode());
        if reading.is_ahead_of_log() {
            past.depends_on_now();
        }
        response
    }

    fn poll_query(&self, bytes: &Bytes, past: &dyn AppliedLog) -> Option<Bytes> {
        let (restriction, query) = Unwrapped::restricted(bytes);
        let Ok(Unwrapped { query, read_mode, at_least, .. }) = query else {
            return Some(self.query(bytes, past));
        };
        if let StoreQuery::GetEvents(GetEvents { query }) = &query {
            return self.poll_events(
                query,
                read_mode,
                restriction.as_ref(),
                query.from,
                past.now(),
            );
        }
        self.is_ready(&query, at_least).then(|| self.query(bytes, past))
    }

    fn may_answer(&self, query: &Bytes) -> bool {
        match Unwrapped::decode(&query.slice_ref(Restriction::skip(query))) {
            Ok(Unwrapped {
                query: StoreQuery::GetEntries(_) | StoreQuery::GetEvents(_), ..
            })
            | Err(_) => true,
            Ok(Unwrapped { query, at_least, .. }) => self.is_ready(&query, at_least),
        }
    }

    fn watchable(&self) -> Option<&dyn Watchable> {
        Some(self)
    }

    fn is_mergeable(&self, command: &[u8]) -> bool {
        StoreCommand::is_mergeable(Restriction::skip(command))
    }

    fn alarms(&self) -> Vec<Alarm> {
        self.leases.alarms()
    }

    fn log_time(&self) -> Option<Logged> {
        Some(Logged { time: self.time.now, ahead: self.time.ahead })
    }

    fn may_start_ttl(&self, command: &Bytes) -> bool {
        use Feature::{JobTransactions, LargeRedis, LogicalKeys, RedisBatches, StoreCeiling};
        let command = Restriction::skip(command);
        matches!(
            StoreCommand::feature(command),
            Some(JobTransactions | LargeRedis | LogicalKeys | RedisBatches | StoreCeiling)
        ) || TransactOutbox::matches(command)
    }

    fn stage(&self, command: &Bytes) -> Stage {
        redis::scripted::stage(Restriction::skip(command))
    }

    fn inspector(&self) -> Option<&'static dyn Inspector> {
        Some(&permissions::StoreInspector)
    }

    #[cfg(feature = "lua")]
    fn preparer(&self, now: u64, bytes_max: usize) -> Preparer {
        self.script_preparer(now, bytes_max)
    }

    fn interrupt_preparer(&self) {
        self.switch.interrupt();
    }

    fn split(&self, prepared: &mut Bytes) -> Vec<Bytes> {
        redis::large_batches::split(prepared)
    }

    fn advance(&mut self, stamp: Stamp, effects: &mut Effects) {
        self.level = effects.level();
        self.advance_clock(stamp, effects);
    }

    fn tick(&mut self, index: u64, effects: &mut Effects) {
        let revision = effects.number(index);
        self.level = effects.level();
        if self.standby.is_none() {
            self.run_timers(revision, effects);
        }
        self.update_gauge();
    }

    fn next_timer(&self, after: u64) -> Option<u64> {
        self.next_work(after).filter(|_| self.standby.is_none())
    }

    fn footprint(&self) -> Footprint {
        self.measure()
    }

    fn growth(&self, command: &Bytes) -> Option<Growth> {
        costs::growth(command)
    }

    fn disk_use(&self, command: &Bytes) -> DiskUse {
        costs::disk_use(command)
    }

    fn is_slow(&self, command: &Bytes) -> bool {
        self.is_slow_command(command)
    }

    fn is_slow_query(&self, query: &Bytes) -> bool {
        self.is_slow_read(query)
    }

    fn fork(&self) -> Option<Self> {
        Some(Self { watched: self.watched.shared(), ..self.clone() })
    }

    fn copying(&self) -> Option<&dyn Copying> {
        Some(self)
    }

    fn copying_mut(&mut self) -> Option<&mut dyn Copying> {
        Some(self)
    }

    fn snapshot(&self) -> Image {
        snapshot::image(self)
    }

    fn restore(&mut self, snapshot: &mut dyn Read) -> Result<(), InvalidSnapshot> {
        self.index.scan_order.release();
        let restored = snapshot::read(snapshot)?;
        let pins = std::mem::take(&mut self.pins);
        #[cfg(feature = "lua")]
        let restored = Self { interpreter: Arc::clone(&self.interpreter), ..restored };
        let policy_observer = self.policy_observer.clone();
        let switch = Arc::clone(&self.switch);
        let gauge = self.gauge;
        let limited = Arc::clone(&self.limited);
        *self = Self { pins, policy_observer, gauge, limited, switch, ..restored };
        for script in self.spool.killed() {
            self.switch.kill(script);
        }
        self.report_policy();
        self.update_gauge();
        Ok(())
    }
}

fn failed(failure: Failure) -> Response {
    Response::Failed { operation: 0, failure }
}

#[cfg(test)]
mod tests;
