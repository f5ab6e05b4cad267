//! Shell: Stateless locks, for callers that renew their own lease and store only its id.
//!
//! The queue key is derived from the lease, so every call is idempotent and may run on any node.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::timeout_at;
use zmesh_base::{Clock, erased, internals};
use zmesh_commands::kv::{Condition, Failure, KeyRange};

use super::{Fence, keeper, key_of};
use crate::kv::client::Kv;
use crate::kv::error::Error;

#[internals]
impl Kv {
    /// Acquires a lock for the lifetime of a lease. If another client still holds it after `wait`,
    /// leaves the queue and returns `None`.
    #[internal]
    #[erased]
    pub(crate) async fn lock_by(
        &self,
        name: &str,
        lease: u64,
        wait: Duration,
    ) -> Result<Option<Fence>, Error> {
        let clock = Clock::start();
        let (kv, key) = self.queue_key(name, lease).await?;
        match kv.set(key.clone(), kv.holder()).lease(lease).if_absent().await {
            Ok(_) | Err(Error::Conflict { .. }) => {}
            Err(error) => return Err(error),
        }
        let end = clock.instant(clock.now() + wait);
        loop {
            let (queue, revision) = kv.waiting(name).await?;
            let own = queue.iter().find(|entry| entry.key == key);
            let token = own.ok_or_else(|| Error::LockLost { name: name.to_owned() })?.created;
            let earlier = queue.into_iter().filter(|entry| entry.created < token);
            let Some(before) = earlier.max_by_key(|entry| entry.created) else {
                return Ok(Some(Fence { key, token }));
            };
            let mut watch = kv.watch(KeyRange::key(before.key.clone())).after(revision).await?;
            match timeout_at(end, keeper::cleared(&mut watch)).await {
                Ok(Ok(()) | Err(Error::Failed(Failure::Compacted { .. }))) => continue,
                Ok(Err(error)) => return Err(error),
                Err(_late) => {}
            }
            // Leave the queue only if the predecessor's key is unchanged. If it has changed, a
            // retry of this call may already have reported the lock as acquired.
            match kv.clear(key.clone()).when(Condition::revision(before.key, before.revision)).await
            {
                Err(Error::Conflict { .. }) => {}
                cleared => return cleared.map(|_| None),
            }
        }
    }

    /// Releases a lock or leaves its queue, without revoking the lease.
    #[internal]
    pub(crate) async fn unlock_by(&self, name: &str, lease: u64) -> Result<u64, Error> {
        let (kv, key) = self.queue_key(name, lease).await?;
        Ok(kv.clear(key).await?.revision)
    }

    /// Derives a lease's queue key. The same lease id gives a different key in another cluster.
    async fn queue_key(&self, name: &str, lease: u64) -> Result<(Self, Bytes), Error> {
        let kv = self.pinned().await?;
        let (high, low) = kv.client.cluster().unwrap_or_default().as_u64_pair();
        Ok((kv, key_of(name, high ^ low ^ lease)))
    }
}
