//! Shell: How full the store is, and what it does when it is full.

use zmesh_base::{NodeId, erased};
use zmesh_commands::kv::table::{GetUsage, SetEviction};
use zmesh_commands::kv::{Eviction, Usage};
use zmesh_protocol::codec::Row;

use super::Kv;
use super::requests::{Respondent, decode};
use crate::kv::error::Error;

impl Kv {
    /// Returns the store's [state](Self::state), whether it is full, and its eviction policy.
    ///
    /// # Errors
    ///
    /// [`Error`]; a read has no side effects.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    #[erased]
    pub async fn usage(&self) -> Result<Usage, Error> {
        self.usage_from(Respondent::Leader).await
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
        self.usage_from(Respondent::Stale(replica)).await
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
        self.command(&SetEviction { eviction }).await.map(drop)
    }

    async fn usage_from(&self, respondent: Respondent<'_>) -> Result<Usage, Error> {
        let (node, applied) = self.send(respondent, GetUsage {}.request()?).await?;
        Ok(decode::<GetUsage>(node, applied)?.found)
    }
}
