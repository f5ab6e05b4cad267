//! Finds the changes that lead a standby's store to a cut.
//!
//! Pure. The iterators also yield `None` for each row that needs no change, so that their caller
//! regains control during a long run of such rows.

use std::iter::{from_fn, once};

use bytes::Bytes;
use zmesh_protocol::access::ledger::StoredPolicy;

use super::{CopiedRow, ListedRow, StoreChange};
use crate::KvMachine;
use crate::codec::Wire;
use crate::mvcc::KeyStore;
use zmesh_commands::internals::*;

/// The size up to which rows are collected in one listing.
const LISTING_BYTES: usize = 64 << 10;

/// The state that a standby's store is known to have.
#[derive(Clone, Copy)]
pub enum StoreBase<'a> {
    /// An earlier cut, which is still pinned.
    Cut(&'a KvMachine),
    /// The state at this revision.
    Revision(u64),
    /// Nothing is known, so every row is sent.
    Unknown,
}

pub type StoreChanges<'a> = Box<dyn Iterator<Item = Option<StoreChange>> + Send + 'a>;

impl KvMachine {
    /// The part of the access policy that is copied to a standby.
    pub(crate) fn portable_policy(&self) -> StoredPolicy {
        self.policy.stored().portable()
    }

    /// Whether the access policy is certain to be that of `other`.
    pub(crate) fn shares_policy_with(&self, other: &Self) -> bool {
        std::sync::Arc::ptr_eq(&self.policy, &other.policy)
    }

    pub(crate) fn changes_since<'a>(&'a self, base: StoreBase<'a>) -> StoreChanges<'a> {
        let (cut, revision) = match base {
            StoreBase::Cut(cut) => (Some(cut), Some(cut.revision())),
            StoreBase::Revision(revision) => (None, Some(revision)),
            StoreBase::Unknown => (None, None),
        };
        let settings = Some(self.settings())
            .filter(|it| cut.is_none_or(|cut| cut.settings().to_bytes() != it.to_bytes()));
        let leases = self.leases.open.iter().map(move |&(id, terms)| {
            let is_known = cut.is_some_and(|cut| cut.leases.open.contains_key(&id));
            (!is_known).then_some(StoreChange::Lease { id, owner: terms.owner, ttl: terms.ttl })
        });
        let leap = once(Some(StoreChange::Leap { revision: self.revision() }));
        // Events are preferred, because they reach the standby's watchers. Without enough history,
        // two pinned cuts are compared here. Without an earlier cut, the standby has to compare.
        let rows: StoreChanges<'a> = match (revision.filter(|it| *it >= self.store.first), cut) {
            (Some(revision), _) => Box::new(events(&self.store, revision)),
            (None, Some(cut)) => Box::new(leap.chain(differences(&cut.store, &self.store))),
            (None, None) => Box::new(leap.chain(listings(&self.store, revision.unwrap_or(0)))),
        };
        Box::new(once(settings).chain(leases).chain(rows).chain(self.ended_leases(cut)))
    }

    pub(super) fn settings(&self) -> StoreChange {
        let [bytes_max, changes, bytes] = self.store.configured.numbers();
        let eviction = self.index.eviction() as u8;
        let ahead = self.shown_time().ahead;
        StoreChange::Settings { bytes_max, history_max: [changes, bytes], eviction, ahead }
    }

    /// The changes that end the standby's leases which no longer exist here. They name the gaps
    /// between the ids of the open leases. If the earlier `cut` is given, only the gaps in which it
    /// has a lease are sent.
    fn ended_leases<'a>(
        &'a self,
        cut: Option<&'a Self>,
    ) -> impl Iterator<Item = Option<StoreChange>> {
        let ids = || self.leases.open.iter().map(|(id, _)| *id);
        let gaps = once(0).chain(ids().map(|id| id + 1)).zip(ids().chain([u64::MAX]));
        gaps.map(move |(start, end)| {
            let has_any = |cut: &Self| cut.leases.open.range(start..end).next().is_some();
            (start < end && cut.is_none_or(has_any))
                .then_some(StoreChange::NoLeases { ids: start..end })
        })
    }
}

fn events(store: &KeyStore, after: u64) -> impl Iterator<Item = Option<StoreChange>> {
    let events = store.events.range(store.events.position_of(after + 1), store.events.len());
    events.map(|it| Some(StoreChange::Event { row: CopiedRow::of(&it.now, it.is_unversioned()) }))
}

fn differences<'a>(
    before: &'a KeyStore,
    after: &'a KeyStore,
) -> impl Iterator<Item = Option<StoreChange>> {
    let mut old = before.rows_after(&[]).peekable();
    let mut new = after.rows_after(&[]).peekable();
    from_fn(move || {
        let next = new.peek().map(|(name, _)| *name);
        let row = match old.next_if(|(name, _)| next.is_none_or(|next| *name < next)) {
            Some((name, _)) => Some(CopiedRow::deletion(name)),
            None => {
                let (name, version) = new.next()?;
                let known = old.next_if(|(other, _)| *other == name);
                // A row has one version in each revision, so its values need not be compared.
                let revisions = known.map(|it| [it.1, version].map(|it| it.map(|it| it.revision)));
                revisions
                    .is_none_or(|[old, new]| old != new)
                    .then(|| CopiedRow::stored(name, version))
            }
        };
        Some(row.map(|row| StoreChange::Difference { row }))
    })
}

/// Lists all rows. A row that has not changed since the revision `known` is listed only by name.
fn listings(store: &KeyStore, known: u64) -> impl Iterator<Item = Option<StoreChange>> {
    let listed = store.rows_after(&[]).map(move |(name, version)| match version {
        Some(it) if it.revision <= known => ListedRow::Known { name: Bytes::copy_from_slice(name) },
        Some(_) | None => ListedRow::Whole { row: CopiedRow::stored(name, version) },
    });
    let mut listed = listed.peekable();
    let mut next = Some(Bytes::new());
    from_fn(move || {
        let after = next.take()?;
        let mut rows = Vec::new();
        let mut bytes = 0;
        while let Some(row) =
            listed.next_if(|row| bytes == 0 || bytes + row.size() <= LISTING_BYTES)
        {
            bytes += row.size();
            rows.push(row);
        }
        next = listed.peek().and_then(|_| rows.last()).map(|last| last.name().clone());
        Some(Some(StoreChange::Listing { after, is_last: next.is_none(), rows }))
    })
}
