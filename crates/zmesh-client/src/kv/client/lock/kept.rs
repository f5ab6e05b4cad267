//! Shell: A lease that is renewed in the background, for language bindings.
//!
//! It has a lock's [keeper](super::keeper), so it is released by a drop and by a drain. Unlike a
//! lock it excludes nobody, so it resumes after an outage that it has survived.

use std::time::Duration;

use zmesh_base::{Clock, Effect, erased, internals};

use super::keeper::LeaseKeeper;
use crate::kv::client::{Kv, Revision};
use crate::kv::error::Error;
use crate::replica::ClientError;

/// A lease that lives until it is revoked or dropped.
#[derive(Debug)]
pub struct KeptLease {
    id: Revision,
    keeper: LeaseKeeper,
}

#[internals]
impl Kv {
    /// [Grants](Self::grant) a lease, and renews it in the background.
    #[internal]
    #[erased]
    pub(crate) async fn grant_kept(&self, ttl: Duration) -> Result<KeptLease, Error> {
        loop {
            let kv = self.pinned().await?;
            let clock = Clock::start();
            let requested_at = clock.now();
            let lease = match kv.grant(ttl).await {
                Err(error) if self.may_follow_cluster_change(&error) => continue,
                granted => granted?,
            };
            let id = Revision { cluster: kv.client.cluster(), number: lease.id };
            let mut keeper = LeaseKeeper::start(&kv, lease, clock, requested_at);
            keeper.keep_as_lease(requested_at);
            return Ok(KeptLease { id, keeper });
        }
    }
}

impl KeptLease {
    /// The lease id, with the cluster that granted it.
    pub fn id(&self) -> Revision {
        self.id
    }

    /// Whether the lease is guaranteed to be alive, according to the local clock.
    pub fn is_alive(&self) -> bool {
        !self.keeper.time_left().is_zero()
    }

    /// Revokes the lease, even if the future is dropped.
    ///
    /// # Errors
    ///
    /// As [`Kv::revoke`].
    pub fn revoke(mut self) -> impl Future<Output = Result<(), Error>> + Send + use<> {
        let revoked = self.keeper.release();
        async move {
            let stopped = || Err(ClientError::Stopped { effect: Effect::Unknown }.into());
            revoked.await.ok().flatten().unwrap_or_else(stopped)
        }
    }
}
