//! Shell: Locks for callers that keep their lease alive themselves, and remember nothing but that lease.
//!
//! The key in the queue follows from the lease, so every call may be repeated, on any node.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::timeout_at;

use super::{Fence, keeper, key_of};
use crate::kv::client::Kv;
use crate::kv::command::{Condition, Failure, KeyRange};
use crate::kv::error::Error;
use crate::time::Clock;

impl Kv {
    /// Takes a lock for as long as a lease lasts. If another still has it after `wait`, there is none, and the
    /// place in the queue is given up.
    #[doc(hidden)]
    pub async fn lock_by(
        &self,
        name: &str,
        lease: u64,
        wait: Duration,
    ) -> Result<Option<Fence>, Error> {
        let clock = Clock::start();
        let (kv, key) = self.place(name, lease).await?;
        match kv.set(key.clone(), Bytes::new()).lease(lease).if_absent().await {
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
            // If the one before has gone, a repetition of this call may have been told that it has the lock.
            match kv.clear(key.clone()).when(Condition::revision(before.key, before.revision)).await
            {
                Err(Error::Conflict { .. }) => {}
                cleared => return cleared.map(|_| None),
            }
        }
    }

    /// Gives up a lock, or the place in its queue. The lease goes on.
    #[doc(hidden)]
    pub async fn unlock_by(&self, name: &str, lease: u64) -> Result<u64, Error> {
        let (kv, key) = self.place(name, lease).await?;
        Ok(kv.clear(key).await?.revision)
    }

    /// The key of a lease in a queue. In another cluster the same number has another key.
    async fn place(&self, name: &str, lease: u64) -> Result<(Self, Bytes), Error> {
        let kv = self.pinned().await?;
        let (high, low) = kv.client.cluster().unwrap_or_default().as_u64_pair();
        Ok((kv, key_of(name, high ^ low ^ lease)))
    }
}
