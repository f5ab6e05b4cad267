//! What only the feature levels 1 to 3 need. Stored logs have such entries. The Redis commands have
//! [their own part](crate::redis).
//!
//! These levels have no replicated clock. Commands change rows instead of logical keys, and an
//! index of rows orders the keys that expire. The leader runs an [`Alarm`] for each lease, whose
//! command names the last renewal that it knows, and has no effect if the lease was renewed since.
//!
//! Pure. Invariant: nothing here changes its effect or its work.

use bytes::Bytes;
use zmesh_base::feature::Feature;

use crate::KvMachine;
use crate::clock::ClockReading;
use crate::codec::Row;
use crate::draft::{Draft, DraftAccess, LOOKUP, RowChanges, size};
use crate::keys::keyspace::{Keyspace, Object};
use crate::keys::view::FoundKey;
use crate::kv::command::replies::KvDone;
use crate::kv::command::{KEY_BYTES_MAX, KeyRange, Response};
use crate::kv::table::ExpireLease;
use crate::leases::{LeaseTable, LeaseTerms};
use crate::mvcc::CommitMode;
use crate::replica::{Alarm, Effects};
use crate::rows::layout::{EXPIRIES, HEADERS, header_row, is_inner};

/// The prefix of the strings that the first tick renames.
const SHADOWED: &[u8] = b"_shadowed/";

impl KvMachine {
    /// Applies the command of a lease's alarm.
    pub(crate) fn expire_lease(
        &mut self,
        revision: u64,
        command: &ExpireLease,
        effects: &mut Effects,
    ) -> Result<KvDone, Response> {
        let terms = self.leases.open.get(&command.lease);
        if terms.is_some_and(|terms| terms.kept == command.kept) {
            self.end_lease(revision, command.lease, effects)?;
        }
        Ok(self.done())
    }

    /// Commits changes that were made to rows rather than keys. Overwriting or deleting a string
    /// also removes its expiry.
    pub(crate) fn commit_rows(
        &mut self,
        revision: u64,
        mut changes: RowChanges,
        effects: &Effects,
    ) {
        if self.index.inner_rows > 0 && self.features().allows(Feature::RedisBatches, effects) {
            let has_expiry = |key: &[u8], header: &[u8]| {
                let row = self.store.get(header);
                row.is_some_and(|it| is_inner(header, it.value())) && self.store.get(key).is_some()
            };
            let headers = changes.rows().map(|key| (key, header_row(key)));
            let headers = headers.filter(|(key, header)| has_expiry(key, header)).map(|it| it.1);
            for header in Vec::from_iter(headers) {
                if !changes.contains(&header) {
                    changes.insert(&header, None);
                }
            }
        }
        self.commit(revision, changes, CommitMode::default());
    }

    /// Feature level 3 let a name have both a string and a collection. The collection keeps the
    /// name, and the string moves under [`SHADOWED`].
    pub(crate) fn separate_shadowed(&mut self, revision: u64) {
        let reading = ClockReading::new(self.time, None);
        let mut keys = self.keyspace(&reading, DraftAccess::Upkeep);
        for collection in
            self.store.range(&KeyRange::prefix(HEADERS)).filter_map(FoundKey::collection)
        {
            let Some(string) = self.store.get(collection.key) else { continue };
            let name = [SHADOWED, collection.key].concat();
            let name = Bytes::copy_from_slice(&name[..name.len().min(KEY_BYTES_MAX)]);
            let key = collection.key.escape_ascii();
            let to = name.escape_ascii();
            if keys.find(&name).is_some() {
                tracing::warn!(%key, %to, "a collection hides a string, whose new name is in use");
                continue;
            }
            tracing::warn!(%key, %to, "a string had the name of a collection, and was renamed");
            keys.set_leased(&name, string.value(), string.lease);
            keys.draft.remove(collection.key);
        }
        let drafted = keys.draft.finish();
        self.commit_draft(revision, drafted);
    }
}

impl Draft<'_> {
    /// Whether the changes fit the quota, measured for all changes together.
    pub(crate) fn fits_quota(&self) -> bool {
        if self.fits_easily() || !self.spend(self.changes.len() * LOOKUP) {
            return true;
        }
        let added = self.changes.iter().map(|(row, new)| size(row, new, false));
        let removed = self.changes.rows().filter_map(|row| Some(self.store.get(row)?.charge()));
        self.store.fits_quota(added.sum(), removed.sum())
    }
}

impl Keyspace<'_> {
    /// A key's row in the expiry index, which only a store without a clock has.
    pub(crate) fn expiry_row(&self, object: &Object) -> Option<Bytes> {
        let expiry = object.expiry.filter(|_| !self.draft.supports(Feature::LogTime))?;
        Some([EXPIRIES, &expiry.to_be_bytes(), &object.key].concat().into())
    }
}

impl LeaseTable {
    pub(crate) fn alarms(&self) -> Vec<Alarm> {
        let untimed = self.open.iter().filter(|(_, terms)| terms.deadline == 0);
        untimed.map(|(id, terms)| terms.alarm(*id)).collect()
    }
}

impl LeaseTerms {
    pub(crate) fn alarm(self, lease: u64) -> Alarm {
        let command = ExpireLease { lease, kept: self.kept }.request();
        let command = command.expect("an expiry command is always valid");
        Alarm { id: lease, after: self.ttl, command }
    }
}
