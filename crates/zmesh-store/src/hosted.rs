//! What a member needs of its store beyond [`StateMachine`](crate::replica::StateMachine).
//!
//! `zmesh` re-exports [`KvMachine`], so a public method of it would be API. This trait is not.

use std::sync::Arc;

use zmesh_base::memory::Budget;
use zmesh_protocol::access::ledger::StoredPolicy;
use zmesh_replica::digest::PartDigests;

use crate::KvMachine;
use crate::copy::{StoreBase, StoreChanges};
use crate::kv::command::policy::PolicyTable;

/// Each method is the private one of the same name.
pub trait HostedStore {
    fn within(budget: &Budget, planned: Option<u64>) -> Self;
    #[must_use]
    fn observing_policy(self, observer: impl Fn(Arc<PolicyTable>) + Send + Sync + 'static) -> Self;
    fn portable_policy(&self) -> StoredPolicy;
    fn shares_policy_with(&self, other: &Self) -> bool;
    fn changes_since<'a>(&'a self, base: StoreBase<'a>) -> StoreChanges<'a>;
    fn digest<'a>(&'a self, digests: &'a mut PartDigests) -> impl Iterator<Item = ()>;
}

impl HostedStore for KvMachine {
    fn within(budget: &Budget, planned: Option<u64>) -> Self {
        Self::within(budget, planned)
    }

    fn observing_policy(self, observer: impl Fn(Arc<PolicyTable>) + Send + Sync + 'static) -> Self {
        self.observing_policy(observer)
    }

    fn portable_policy(&self) -> StoredPolicy {
        self.portable_policy()
    }

    fn shares_policy_with(&self, other: &Self) -> bool {
        self.shares_policy_with(other)
    }

    fn changes_since<'a>(&'a self, base: StoreBase<'a>) -> StoreChanges<'a> {
        self.changes_since(base)
    }

    fn digest<'a>(&'a self, digests: &'a mut PartDigests) -> impl Iterator<Item = ()> {
        self.digest(digests)
    }
}
