//! The state machine of the key-value store.
//!
//! [`store`] holds the keys and their history, and [`leases`] the leases that keys are attached to.
//! [`pages`] answers paginated queries, [`transaction`] evaluates transactions, and [`redis`]
//! implements the Redis commands.
//!
//! Pure and deterministic: equal commands produce equal states, and equal states produce equal
//! snapshots.

use std::collections::BTreeMap;
use std::io::Read;

use bytes::Bytes;

use super::command::{
    Command, EventQuery, Failure, Limits, PAGE_LIMIT_MAX, Query, Response, Transaction,
};
use crate::replica::{Alarm, AppliedLog, Effects, Image, InvalidSnapshot, Machine};

mod fence;
mod history;
mod key;
mod leases;
mod mirrors;
mod pages;
#[doc(hidden)]
pub mod redis;
mod snapshot;
mod store;
mod transaction;
mod version;

pub use leases::{LEASE_KEYS_MAX, LEASE_TTL_MAX, LEASE_TTL_MIN, LEASES_MAX};

use leases::Leases;
use redis::batch::{BATCH, Batch};
use redis::keyspace;
use store::{NewValue, Store};
use version::{Version, cost};

/// The replicated map. Clones share unchanged data.
#[derive(Clone, Debug, Default)]
pub struct KvMachine {
    store: Store,
    leases: Leases,
    /// Converts log indexes to revisions for waiting queries. Not part of the replicated state.
    revision_offset: RevisionOffset,
    /// Whether any [mirror marks](mirrors) exist. Derived from the keys.
    has_mirrors: bool,
    /// The number of [internal keys](keyspace::is_inner) that back Redis keys. Derived from the
    /// keys.
    inner_keys: usize,
}

/// The offset `by` that is added to a log index to get a revision, and the log index `from` at
/// which that offset took effect.
#[derive(Clone, Copy, Debug, Default)]
struct RevisionOffset {
    by: u64,
    from: u64,
}

impl KvMachine {
    /// An empty store.
    pub fn new() -> Self {
        Self::default()
    }

    /// An empty store with these initial limits, which a command can change later. All replicas
    /// must start with the same limits.
    pub fn with_limits(limits: Limits) -> Self {
        Self { store: Store::at(0, 0, limits), ..Self::default() }
    }

    /// The number of keys.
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

    fn change(
        &mut self,
        revision: u64,
        command: Command,
        effects: &mut Effects,
    ) -> Result<Response, Response> {
        match command {
            Command::Clear { key } => {
                self.check_mirrors(std::iter::once(&key), effects)?;
                self.write(revision, [(key, None)], effects);
            }
            Command::Compact { revision } => self.store.compact(revision),
            Command::Expire { lease, kept } => {
                if self.leases.is_expired(lease, kept) {
                    self.end_lease(revision, lease, effects)?;
                }
            }
            Command::Grant { ttl } => {
                let granted = self.leases.grant(revision, ttl, effects).map_err(failed)?;
                return Ok(Response::Leases { revision: self.revision(), leases: vec![granted] });
            }
            Command::Keep { lease } => {
                let kept = self.leases.keep(revision, lease, effects).map_err(failed)?;
                return Ok(Response::Leases { revision: self.revision(), leases: vec![kept] });
            }
            Command::Limits(limits) => {
                self.store.limits = limits;
                self.store.trim();
            }
            Command::Revoke { lease } => self.end_lease(revision, lease, effects)?,
            Command::Set { key, value } => {
                self.check_mirrors(std::iter::once(&key), effects)?;
                self.set(revision, key, value, effects)?;
            }
            Command::Transaction(transaction) => {
                return self.transact(revision, &transaction, effects);
            }
        }
        Ok(Response::Done { revision: self.revision() })
    }

    fn set(
        &mut self,
        revision: u64,
        key: Bytes,
        value: Bytes,
        effects: &Effects,
    ) -> Result<(), Response> {
        let added = cost(key.len(), value.len());
        // Look up the size of the old value only if the write does not fit the quota without it.
        let removed = || self.store.get(&key).map_or(0, |version| version.cost());
        if !self.store.fits_quota(added, 0) && !self.store.fits_quota(added, removed()) {
            return Err(failed(Failure::Quota { bytes_max: self.store.limits.bytes_max }));
        }
        self.write(revision, [(key, Some(NewValue { value, lease: 0 }))], effects);
        Ok(())
    }

    /// Rejects changes to keys that only a mirror may change.
    fn check_mirrors<'a>(
        &self,
        keys: impl Iterator<Item = &'a Bytes> + Clone,
        effects: &Effects,
    ) -> Result<(), Response> {
        match self.has_mirrors && effects.level() >= mirrors::LEVEL {
            true => mirrors::check(&self.store, keys).map_err(failed),
            false => Ok(()),
        }
    }

    fn transact(
        &mut self,
        revision: u64,
        transaction: &Transaction,
        effects: &Effects,
    ) -> Result<Response, Response> {
        let Self { store, leases, .. } = &*self;
        let (changes, mut settled) = transaction::evaluate(store, leases, revision, transaction)?;
        self.check_mirrors(changes.keys(), effects)?;
        self.write(revision, changes, effects);
        settled.revision = self.revision();
        Ok(Response::Transaction(settled))
    }

    fn end_lease(
        &mut self,
        revision: u64,
        lease: u64,
        effects: &mut Effects,
    ) -> Result<(), Response> {
        let keys = self.leases.end(lease, effects).map_err(failed)?;
        self.write(revision, keys.into_iter().map(|key| (key, None)), effects);
        Ok(())
    }

    /// Runs a batch of Redis commands, and returns the changes and the response.
    fn run_batch(&self, batch: &Bytes, may_write: bool) -> (redis::Changes, Bytes) {
        let draft = redis::Draft::new(&self.store, self.has_mirrors, self.inner_keys);
        match Batch::decode(batch.clone()).map(|batch| redis::run(draft, &batch, may_write)) {
            Ok((changes, outcome)) => (changes, outcome.encode()),
            Err(malformed) => (redis::Changes::new(), Response::Refused(malformed.into()).encode()),
        }
    }

    /// Commits changes. Overwriting or deleting a key also removes any expiry set by a Redis
    /// client.
    fn write(
        &mut self,
        revision: u64,
        changes: impl IntoIterator<Item = (Bytes, Option<NewValue>)>,
        effects: &Effects,
    ) {
        if self.inner_keys == 0 || effects.level() < redis::LEVEL {
            return self.commit(revision, changes);
        }
        let mut all = BTreeMap::new();
        for (key, new) in changes {
            keyspace::expiry_key(&self.store, &key).map(|key| all.entry(key).or_insert(None));
            all.insert(key, new);
        }
        self.commit(revision, all);
    }

    fn commit(
        &mut self,
        revision: u64,
        changes: impl IntoIterator<Item = (Bytes, Option<NewValue>)>,
    ) {
        let Self { store, leases, inner_keys, .. } = self;
        let inner =
            |it: &Version| usize::from(!it.is_clear() && keyspace::is_inner(it.key(), it.value()));
        let mut has_marks_changed = false;
        store.commit(revision, changes, |before, after| {
            has_marks_changed |= mirrors::is_mark(after.key());
            *inner_keys = *inner_keys + inner(after) - before.map_or(0, inner);
            leases.replaced(before, after);
        });
        if has_marks_changed {
            self.has_mirrors = mirrors::any(&self.store);
        }
    }

    fn answer(&self, query: &Query) -> Result<Response, Failure> {
        let revision = self.revision();
        Ok(match query {
            Query::AtLeast { revision: least, .. } if revision < *least => {
                return Err(Failure::Behind { revision });
            }
            Query::AtLeast { query, .. } => self.answer(query)?,
            Query::Entry { key, revision: at } => {
                let at = self.store.readable(*at)?;
                match self.store.get_at(key, at) {
                    Some(version) => Response::Entry { revision, entry: version.entry() },
                    None => Response::Absent { revision },
                }
            }
            Query::Events(events) => Response::Events(self.store.events(events)?),
            Query::Get { key } => match self.store.get(key) {
                Some(version) => {
                    let value = Bytes::copy_from_slice(version.value());
                    Response::Value { revision: version.revision, value }
                }
                None => Response::Absent { revision },
            },
            Query::History { key, after, limit } => {
                Response::Events(self.store.history(key, *after, *limit))
            }
            Query::Leases { after, limit } => {
                let limit = (*limit).clamp(1, PAGE_LIMIT_MAX) as usize;
                let leases = self.leases.after(*after).take(limit).collect();
                Response::Leases { revision, leases }
            }
            Query::List(selection) => Response::Page(self.store.page(selection)?),
            Query::State => Response::State(self.store.state()),
        })
    }

    /// Answers a waiting events query, or returns `None` if it must keep waiting.
    fn answer_events(&self, query: &EventQuery) -> Option<Response> {
        match self.store.events(query) {
            Ok(found) if !self.store.is_answered(query, &found) => None,
            Ok(found) => Some(Response::Events(found)),
            Err(failure) => Some(failed(failure)),
        }
    }
}

impl Eq for KvMachine {}

impl PartialEq for KvMachine {
    fn eq(&self, other: &Self) -> bool {
        (&self.store, &self.leases) == (&other.store, &other.leases)
    }
}

impl RevisionOffset {
    fn observe(&mut self, index: u64, revision: u64) {
        let by = revision - index;
        if by != self.by {
            *self = Self { by, from: index };
        }
    }

    /// The revision of a change at `index`, or a lower bound on it.
    fn revision(self, index: u64) -> u64 {
        if index < self.from { index } else { index + self.by }
    }
}

impl Machine for KvMachine {
    fn apply(&mut self, index: u64, command: &Bytes, effects: &mut Effects) -> Bytes {
        let revision = effects.number(index);
        self.revision_offset.observe(index, revision);
        if command.first() == Some(&BATCH) && effects.level() >= redis::LEVEL {
            let (changes, response) = self.run_batch(command, true);
            let new = |value| NewValue { value, lease: 0 };
            self.commit(revision, changes.into_iter().map(|(key, value)| (key, value.map(new))));
            return response;
        }
        let response = match Command::decode(command) {
            Ok(command) => self.change(revision, command, effects).unwrap_or_else(|it| it),
            Err(reason) => Response::Refused(reason),
        };
        response.encode()
    }

    fn query(&self, query: &Bytes, _: &dyn AppliedLog) -> Bytes {
        if query.first() == Some(&BATCH) {
            return self.run_batch(query, false).1;
        }
        let response = match Query::decode(query) {
            Ok(query) => self.answer(&query).unwrap_or_else(failed),
            Err(reason) => Response::Refused(reason),
        };
        response.encode()
    }

    fn poll_query(&self, query: &Bytes, past: &dyn AppliedLog) -> Option<Bytes> {
        match Query::decode(query) {
            Ok(Query::AtLeast { revision, .. }) if self.revision() < revision => None,
            Ok(Query::Events(events)) => self.answer_events(&events).map(|it| it.encode()),
            _ => Some(self.query(query, past)),
        }
    }

    fn may_answer(&self, query: &Bytes, since: u64) -> bool {
        match Query::decode(query) {
            Ok(Query::AtLeast { revision, .. }) => self.revision() >= revision,
            Ok(Query::Events(events)) => {
                self.store.may_answer(&events, self.revision_offset.revision(since))
            }
            _ => true,
        }
    }

    fn prefetch_commands(&self, commands: &mut dyn Iterator<Item = Bytes>) {
        self.store.prefetch(commands.filter_map(|command| match Command::decode(&command) {
            Ok(Command::Clear { key } | Command::Set { key, .. }) => Some(key),
            _ => None,
        }));
    }

    fn prefetch_queries(&self, queries: &mut dyn Iterator<Item = Bytes>) {
        self.store.prefetch(queries.filter_map(|query| match Query::decode(&query) {
            Ok(Query::Entry { key, .. } | Query::Get { key }) => Some(key),
            _ => None,
        }));
    }

    fn alarms(&self) -> Vec<Alarm> {
        self.leases.alarms()
    }

    fn snapshot(&self) -> Image {
        snapshot::image(&self.store, &self.leases)
    }

    fn restore(&mut self, snapshot: &mut dyn Read) -> Result<(), InvalidSnapshot> {
        *self = snapshot::read(snapshot)?;
        self.has_mirrors = mirrors::any(&self.store);
        self.inner_keys = keyspace::count_inner(&self.store);
        Ok(())
    }
}

fn failed(failure: Failure) -> Response {
    Response::Failed { operation: 0, failure }
}

#[cfg(test)]
mod tests;
