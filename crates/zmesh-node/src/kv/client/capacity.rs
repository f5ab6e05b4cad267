//! Shell: How full the store is, and what it does when it is full.

use super::query::Reader;
use super::{Kv, unexpected_answer};
use crate::id::NodeId;
use crate::kv::command::extension::{ExtendedCommand, ExtendedQuery};
use crate::kv::command::{Eviction, Query, Usage};
use crate::kv::error::Error;

impl Kv {
    /// Returns the store's [state](Self::state), whether it is full, and its eviction policy. A
    /// leader of an earlier release reports only the state.
    ///
    /// # Errors
    ///
    /// [`Error`]; a read has no side effects.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    pub async fn usage(&self) -> Result<Usage, Error> {
        self.usage_from(Reader::Leader).await
    }

    /// Like [`usage`](Self::usage), from one replica's applied state. Works without a quorum.
    ///
    /// # Errors
    ///
    /// [`Error`]; a read has no side effects.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    pub async fn usage_stale(&self, replica: &NodeId) -> Result<Usage, Error> {
        self.usage_from(Reader::Stale(replica)).await
    }

    /// Sets what the store does with a write that exceeds its [limit](Self::limits).
    ///
    /// # Errors
    ///
    /// As [`Set`](super::Set).
    ///
    /// # Cancel safety
    ///
    /// Dropping the future does not cancel the operation, which may still take effect.
    pub async fn set_eviction(&self, eviction: Eviction) -> Result<(), Error> {
        self.require_level().await?;
        self.submit(ExtendedCommand::Eviction(eviction).encode()?).await.map(drop)
    }

    async fn usage_from(&self, reader: Reader<'_>) -> Result<Usage, Error> {
        let (usage, state) = (ExtendedQuery::Usage.encode()?, Query::State.encode()?);
        let (node, applied) = self.send_either(reader, usage, state).await?;
        Usage::decode(&applied.response).map_err(|_| unexpected_answer(node))
    }
}
