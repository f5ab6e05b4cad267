//! Shell: Keeps flushes and swaps of database 0 from a store below feature level 8, which would apply
//! them to the keys of all clients.

use zmesh_base::feature::Feature;

use super::super::request::Request;
use super::super::store::Store;
use super::Session;
use crate::kv::redis::commands::{FLUSH_NEEDS_LEVEL, takes_database_0};
use crate::kv::redis::reply::Answer;
use crate::kv::{Error, Failure};
use crate::port::problem::Problem;

impl Session<'_> {
    /// Whether a command needs the feature level, and the store is not known to have that.
    pub(super) fn may_take_other_keys(&self, request: &Request) -> bool {
        if self.port.store.has(Feature::SparingFlush) {
            return false;
        }
        // A `SELECT` in a transaction has not run yet, and may fail.
        let is_queued = self.state.transaction.queued.is_some();
        takes_database_0(&request.words, if is_queued { 0 } else { self.state.database })
    }
}

/// Waits briefly for the feature level, which this node may not have learned yet.
pub(super) async fn require_sparing(store: &Store) -> Answer<()> {
    match zmesh_node::__private::require(&store.kv, Feature::SparingFlush).await {
        Ok(()) => Ok(()),
        Err(Error::Failed(Failure::Outdated)) => Err(FLUSH_NEEDS_LEVEL),
        Err(error) => Err(Problem::from(error).of_read().into()),
    }
}
