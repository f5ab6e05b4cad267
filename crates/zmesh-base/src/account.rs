//! The account of a member's replicated state: the memory that it takes, and the disk space that it
//! needs in order to shrink again.
//!
//! Every member holds every Raft group, so its own account tells a leader whether a command fits
//! everywhere. The store's keys and history have [limits](Footprint::store_limit) of their own,
//! which are enforced when a command is applied. All other parts share what these limits leave, and
//! are refused before they are proposed.
//!
//! Pure, except for the lock through which the replicas of a node share the account.

mod footprint;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

pub use footprint::{DiskUse, Footprint, Growth, Horizon, StatePart};

use crate::id::NodeId;
use crate::limit;

/// A member holds the store twice while it installs a snapshot, and at worst also while it writes
/// one or a backup.
pub const STORE_COPIES: u64 = 2;
/// Each part may always use one of this many shares, so that no part can lock the others out.
const GUARANTEED_SHARES: u64 = 16;

/// The memory that a member has for replicated state, in bytes.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct StatePlan {
    /// For one copy of the store's keys and history.
    pub store: u64,
    /// For all other parts.
    pub other: u64,
}

/// The account of one node. Clones refer to the same account.
#[derive(Clone, Debug, Default)]
pub struct StateAccount(Arc<Mutex<AccountBook>>);

/// One replica's entry in the account. Dropping it removes the entry.
#[derive(Debug)]
pub struct AccountEntry {
    account: StateAccount,
    id: u64,
}

/// What one replica holds and needs.
#[derive(Clone, Copy, Debug, Default)]
pub struct ReplicaUse {
    /// The applied state.
    pub footprint: Footprint,
    /// The growth of the commands that were admitted, and that the footprint lacks.
    pub promised: u64,
    /// The disk space that it needs for snapshots and for relocating records.
    pub disk_reserve: u64,
    /// The part of that space that it needs to write or receive a snapshot.
    pub snapshot_reserve: u64,
    /// The disk space that it can use beyond the node's reserve, if that is known.
    pub disk_spare: Option<u64>,
}

/// The totals of an account, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub struct AccountTotals {
    /// The sum over all replicas.
    pub footprint: Footprint,
    /// The memory of the parts outside the store's limits.
    pub other: u64,
    /// The limit on `other`.
    pub other_limit: u64,
    /// The disk space that new records may not use.
    pub disk_reserve: u64,
    /// The part of that space that no log may use.
    pub snapshot_reserve: u64,
    /// The least spare disk space of any replica.
    pub disk_spare: Option<u64>,
}

/// The memory for replicated state is used up. Nothing was changed.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[error(
    "no memory for more {}: the smallest member has {} MiB beside the store, and {} use the most; \
     {}, or raise --memory-max",
    part.description(), limit >> 20, largest.description(), largest.remedy()
)]
#[non_exhaustive]
pub struct StateFull {
    /// The part that the command would have grown.
    pub part: StatePart,
    /// The part that uses the most memory.
    pub largest: StatePart,
    /// The limit, in bytes.
    pub limit: u64,
}

#[derive(Debug, Default)]
struct AccountBook {
    own: Option<StatePlan>,
    idempotency_ttl: Option<Duration>,
    /// The other members of each replica, with the last plan that each has announced.
    members: BTreeMap<u64, BTreeMap<NodeId, StatePlan>>,
    replicas: BTreeMap<u64, ReplicaUse>,
    entries: u64,
}

impl StatePlan {
    /// The label in which a member announces its plan.
    pub const LABEL: &str = "_state.memory";

    /// The value of the label.
    pub fn label(self) -> String {
        format!("{} {}", self.store, self.other)
    }

    /// Reverses [`label`](Self::label).
    pub fn parse(label: &str) -> Option<Self> {
        let (store, other) = label.split_once(' ')?;
        Some(Self { store: store.parse().ok()?, other: other.parse().ok()? })
    }

    /// The memory for the other parts, including what the store's limits leave unused.
    fn other_beside(self, store_limit: u64) -> u64 {
        let unused = self.store.saturating_sub(store_limit).saturating_mul(STORE_COPIES);
        self.other.saturating_add(unused)
    }
}

impl StateAccount {
    /// Sets the memory of this member.
    pub fn set_plan(&self, plan: StatePlan) {
        self.book().own = Some(plan);
    }

    /// Sets for how long idempotency keys are kept while this member leads.
    pub fn set_idempotency_ttl(&self, ttl: Duration) {
        self.book().idempotency_ttl = Some(ttl);
    }

    /// Adds a replica.
    pub fn open_entry(&self) -> AccountEntry {
        let mut book = self.book();
        book.entries += 1;
        AccountEntry { account: self.clone(), id: book.entries }
    }

    /// The current totals.
    pub fn totals(&self) -> AccountTotals {
        self.book().totals()
    }

    fn book(&self) -> MutexGuard<'_, AccountBook> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl AccountEntry {
    /// Replaces the replica's figures, and returns the new totals.
    pub fn update(&self, figures: ReplicaUse) -> AccountTotals {
        let mut book = self.account.book();
        book.replicas.insert(self.id, figures);
        book.totals()
    }

    /// Sets the replica's other members. One without a plan keeps the last one that it announced,
    /// because it must be able to load the state when it returns.
    pub fn set_members(&self, members: impl IntoIterator<Item = (NodeId, Option<StatePlan>)>) {
        let members = Vec::from_iter(members);
        let mut book = self.account.book();
        let known = book.members.remove(&self.id).unwrap_or_default();
        let plans = members.into_iter().filter_map(|(node, plan)| {
            plan.or_else(|| known.get(&node).copied()).map(|plan| (node, plan))
        });
        book.members.insert(self.id, plans.collect());
    }

    /// Admits a command that grows the state.
    ///
    /// # Errors
    ///
    /// [`StateFull`]: it does not fit into the smallest member.
    pub fn admit(&self, growth: Growth) -> Result<(), StateFull> {
        let mut book = self.account.book();
        let AccountTotals { footprint, other, other_limit: limit, .. } = book.totals();
        let wanted = book.replicas.values().map(|it| it.promised).sum::<u64>() + growth.bytes;
        // What other replicas have promised is for other parts, or within their own share.
        let own = book.replicas.get(&self.id).map_or(0, |it| it.promised) + growth.bytes;
        let is_guaranteed = footprint.get(growth.part) + own <= limit / GUARANTEED_SHARES;
        if other + wanted > limit && !is_guaranteed {
            let largest = footprint.others().max_by_key(|(_, bytes)| *bytes);
            let largest = largest.map_or(growth.part, |(part, _)| part);
            return Err(StateFull { part: growth.part, largest, limit });
        }
        book.replicas.entry(self.id).or_default().promised += growth.bytes;
        Ok(())
    }

    /// For how long idempotency keys are kept.
    pub fn idempotency_ttl(&self) -> Duration {
        self.account.book().idempotency_ttl.unwrap_or(limit::IDEMPOTENCY_TTL)
    }
}

impl Drop for AccountEntry {
    fn drop(&mut self) {
        let mut book = self.account.book();
        book.members.remove(&self.id);
        book.replicas.remove(&self.id);
    }
}

impl AccountBook {
    fn totals(&self) -> AccountTotals {
        let replicas = || self.replicas.values();
        let footprint = replicas().fold(Footprint::default(), |sum, it| sum.plus(&it.footprint));
        let plans = self.members.values().flat_map(BTreeMap::values).chain(&self.own);
        let other_limit = plans.map(|plan| plan.other_beside(footprint.store_limit)).min();
        AccountTotals {
            footprint,
            other: footprint.others().map(|(_, bytes)| bytes).sum(),
            other_limit: other_limit.unwrap_or(limit::UNPLANNED_STATE_BYTES),
            disk_reserve: replicas().map(|it| it.disk_reserve).sum(),
            snapshot_reserve: replicas().map(|it| it.snapshot_reserve).max().unwrap_or(0),
            disk_spare: replicas().filter_map(|it| it.disk_spare).min(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PLAN: StatePlan = StatePlan { store: 5_000, other: 1_600 };

    fn holding(part: StatePart, bytes: u64, store_limit: u64) -> ReplicaUse {
        let mut figures = ReplicaUse::default();
        figures.footprint.add(part, bytes);
        figures.footprint.store_limit = store_limit;
        figures
    }

    fn account() -> (AccountEntry, AccountEntry) {
        let account = StateAccount::default();
        account.set_plan(PLAN);
        let store = account.open_entry();
        store.update(holding(StatePart::Keys, 4_000, PLAN.store));
        (store, account.open_entry())
    }

    #[test]
    fn replicas_share_one_limit_and_admitted_commands_count() {
        let (store, log) = account();
        log.update(holding(StatePart::ScheduledRecords, 1_000, 0));
        let keys = Growth::new(StatePart::IdempotencyKeys, 400);
        assert_eq!(store.admit(keys), Ok(()));
        assert_eq!(store.admit(keys).unwrap_err().largest, StatePart::ScheduledRecords);
        drop(log);
        assert_eq!(store.admit(keys), Ok(()));
    }

    #[test]
    fn full_account_still_admits_a_few_leases() {
        let (store, log) = account();
        log.update(ReplicaUse {
            promised: 50,
            ..holding(StatePart::ScheduledRecords, PLAN.other, 0)
        });
        assert!(log.admit(Growth::new(StatePart::ScheduledRecords, 1)).is_err());
        assert!(store.admit(Growth::new(StatePart::Leases, 100)).is_ok());
        assert!(store.admit(Growth::new(StatePart::Leases, 1)).is_err());
    }

    #[test]
    fn limit_follows_the_store_and_the_smallest_member_even_while_it_is_down() {
        let (store, _log) = account();
        let limit = || store.update(holding(StatePart::Keys, 0, 4_000)).other_limit;
        assert_eq!(limit(), 1_600 + 2 * 1_000);
        let small = NodeId::new("small").unwrap();
        let plan = StatePlan { store: 10, other: 70 };
        store.set_members([(small.clone(), StatePlan::parse(&plan.label()))]);
        store.set_members([(small, None)]);
        assert_eq!(limit(), 70);
        store.set_members([]);
        assert_eq!(limit(), 3_600);
    }
}
