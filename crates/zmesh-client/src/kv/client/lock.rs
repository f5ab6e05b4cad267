//! Shell: Locks and elections.
//!
//! To acquire a lock, a client creates a key under the lock's name, attached to its own lease.
//! These keys form the lock's queue, and the client with the oldest key holds the lock. Every other
//! client watches only its immediate predecessor, so a release wakes one waiter. This is etcd's
//! recipe.
//!
//! In addition, the store checks the fencing token, which is the key's creation revision,
//! atomically with each fenced write. A former holder's writes are therefore rejected even if it
//! has not yet noticed the loss. Keys end in a random number, so that no client of a recreated
//! store gets the same key and token as an earlier holder.
//!
//! A holder considers the lock lost one TTL after it sent the last renewal that was acknowledged.
//! The leader starts its own timer only after receiving that renewal, so no other client can
//! acquire the lock before the holder considers it lost. The [keeper] also watches the key, so a
//! manually broken lock is detected immediately.

use std::time::Duration;

use bytes::Bytes;
use uuid::Uuid;
use zmesh_base::error::ErrorCode;
use zmesh_base::{Clock, Effect, erased};
use zmesh_commands::kv::{Condition, Entry, Failure, KeyRange, Operation};
use zmesh_mesh::lifecycle::Phase;

use super::Kv;
use crate::kv::error::Error;
use crate::replica::ClientError;

mod keeper;
pub(crate) mod kept;
pub(crate) mod leased;

use keeper::LeaseKeeper;
pub use kept::KeptLease;
use zmesh_base::internals;
use zmesh_mesh::internals::*;

/// The key prefix for locks.
const PREFIX: &str = "_lock/";
/// How long a waiter that gives up spends on leaving the queue.
const LEAVE_QUEUE_TIMEOUT: Duration = Duration::from_secs(1);
/// Hex digits in the key's numeric suffix.
const NUMBER_DIGITS: usize = 16;

/// Proof of holding a lock, for fenced writes. The holder may pass it to other processes that write
/// on its behalf.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Fence {
    /// The holder's key.
    pub key: Bytes,
    /// The fencing token, which is higher than that of every earlier holder.
    pub token: u64,
}

/// A held lock. It is held until it is released, dropped or lost.
///
/// Dropping it releases the lock in the background, which [`Mesh::stop`](zmesh_mesh::Mesh::stop)
/// waits for. A [drain](zmesh_mesh::Mesh::drain) also releases a lock that is still held. If the
/// node stops in any other way, the lock counts as lost, and is freed when its lease expires.
///
/// # Examples
///
/// ```
/// # async fn example(kv: zmesh::kv::Kv) -> Result<(), zmesh::kv::Error> {
/// use std::time::Duration;
///
/// let guard = kv.lock("report", Duration::from_secs(10)).await?;
/// kv.set("report/today", "done").fenced_by(guard.fence()).await?;
/// guard.release().await?;
/// # Ok(()) }
/// ```
#[derive(Debug)]
pub struct Guard {
    kv: Kv,
    name: String,
    fence: Fence,
    keeper: LeaseKeeper,
}

#[internals]
impl Kv {
    /// Acquires a lock, in FIFO order. The lock is renewed in the background and expires `ttl`
    /// after the last renewal.
    ///
    /// Waits indefinitely, even while the cluster has no leader. If the caller loses its queue
    /// position, because its key was deleted or this process was paused, it rejoins at the end of
    /// the queue.
    ///
    /// # Errors
    ///
    /// [`Error`]: the queue could not be joined, or the node is shutting down. Any partially created
    /// state expires automatically.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future removes the caller from the queue.
    pub async fn lock(&self, name: &str, ttl: Duration) -> Result<Guard, Error> {
        self.elect(name, Bytes::new(), ttl).await
    }

    /// Acquires a lock only if no other client holds it or is waiting for it.
    ///
    /// # Errors
    ///
    /// As [`lock`](Self::lock).
    ///
    /// # Cancel safety
    ///
    /// As [`lock`](Self::lock).
    pub async fn try_lock(&self, name: &str, ttl: Duration) -> Result<Option<Guard>, Error> {
        self.elect_within(name, Bytes::new(), ttl, Duration::ZERO).await
    }

    /// Like [`elect`](Self::elect), but gives up after `wait`. With zero, it only tries.
    #[internal]
    #[erased]
    pub(crate) async fn elect_within(
        &self,
        name: &str,
        value: Bytes,
        ttl: Duration,
        wait: Duration,
    ) -> Result<Option<Guard>, Error> {
        if !wait.is_zero() {
            let give_up = tokio::time::sleep(wait);
            return self.while_open(self.wait_unless(name, value, ttl, give_up)).await;
        }
        self.while_open(async {
            let guard = self.queue(name, value, ttl).await?;
            match guard.predecessor().await? {
                None => Ok(Some(guard.elected())),
                Some(_) => {
                    guard.release().await?;
                    Ok(None)
                }
            }
        })
        .await
    }

    /// Like [`lock`](Self::lock), but if `give_up` completes first, leaves the queue immediately
    /// and returns `None`. Pass a sleep to get a timeout.
    ///
    /// # Errors
    ///
    /// As [`lock`](Self::lock).
    ///
    /// # Cancel safety
    ///
    /// As [`lock`](Self::lock).
    ///
    /// # Examples
    ///
    /// ```
    /// # async fn example(kv: zmesh::kv::Kv) -> Result<(), zmesh::kv::Error> {
    /// use std::time::Duration;
    ///
    /// let a_minute = tokio::time::sleep(Duration::from_secs(60));
    /// match kv.lock_unless("report", Duration::from_secs(10), a_minute).await? {
    ///     Some(guard) => guard.release().await?,
    ///     None => println!("timed out waiting for the lock"),
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn lock_unless(
        &self,
        name: &str,
        ttl: Duration,
        give_up: impl Future<Output = ()>,
    ) -> Result<Option<Guard>, Error> {
        self.while_open(self.wait_unless(name, Bytes::new(), ttl, give_up)).await
    }

    /// Campaigns in an election and waits until elected. An election is a lock whose holder
    /// publishes a value, such as its address, which [`elected`](Self::elected) returns. The
    /// holder of a plain lock, or one with an empty value, publishes the name of its node.
    ///
    /// # Errors
    ///
    /// As [`lock`](Self::lock).
    ///
    /// # Cancel safety
    ///
    /// As [`lock`](Self::lock).
    pub async fn elect(
        &self,
        name: &str,
        value: impl Into<Bytes>,
        ttl: Duration,
    ) -> Result<Guard, Error> {
        let never = std::future::pending();
        match self.while_open(self.wait_unless(name, value.into(), ttl, never)).await? {
            Some(guard) => Ok(guard),
            None => Err(Error::LockLost { name: name.to_owned() }),
        }
    }

    /// Runs `acquire` unless the node is shutting down, in which case the caller leaves the queue.
    async fn while_open(
        &self,
        acquire: impl Future<Output = Result<Option<Guard>, Error>>,
    ) -> Result<Option<Guard>, Error> {
        let acquired = self.client.node().until(Phase::Releasing, acquire).await;
        acquired.ok_or(ClientError::Stopped { effect: Effect::None })?
    }

    async fn wait_unless(
        &self,
        name: &str,
        value: Bytes,
        ttl: Duration,
        give_up: impl Future<Output = ()>,
    ) -> Result<Option<Guard>, Error> {
        tokio::pin!(give_up);
        loop {
            let queued = tokio::select! {
                biased;
                queued = self.queue(name, value.clone(), ttl) => queued,
                () = &mut give_up => return Ok(None),
            };
            let waited = match queued {
                Ok(guard) => tokio::select! {
                    biased;
                    waited = guard.wait_until_first() => waited.map(|()| guard),
                    () = guard.lost() => Err(guard.loss()),
                    () = &mut give_up => {
                        // If the release times out, the queue position is freed when its lease
                        // expires.
                        let _late = tokio::time::timeout(LEAVE_QUEUE_TIMEOUT, guard.release()).await;
                        return Ok(None);
                    }
                },
                Err(error) => Err(error),
            };
            match waited {
                // The cluster was replaced along with its queue, so queue again in the new one.
                Err(error) if self.may_follow_cluster_change(&error) => {}
                // Only the queue position was lost; the lock was never held.
                Err(Error::LockLost { .. }) => {}
                waited => return waited.map(|guard| Some(guard.elected())),
            }
        }
    }

    /// Returns the entry of the current lock holder or election winner. Its `created` field is the
    /// fencing token.
    ///
    /// # Errors
    ///
    /// [`Error`]; a read has no side effects.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    pub async fn elected(&self, name: &str) -> Result<Option<Entry>, Error> {
        let (queue, _) = self.waiting(name).await?;
        let Some(first) = queue.into_iter().min_by_key(|entry| entry.created) else {
            return Ok(None);
        };
        let found = self.get(first.key).await?;
        // The holder may have been replaced since the queue was read.
        Ok(found.filter(|entry| entry.created == first.created))
    }

    /// Joins a lock's queue by creating a key in it.
    async fn queue(&self, name: &str, value: Bytes, ttl: Duration) -> Result<Guard, Error> {
        let kv = self.pinned().await?;
        let clock = Clock::start();
        let requested_at = clock.now();
        let lease = kv.grant(ttl).await?;
        let keeper = LeaseKeeper::start(&kv, lease, clock, requested_at);
        let number = kv.client.node().random_nonzero();
        let key = key_of(name, number);
        let lease = Some(lease.id);
        let value = if value.is_empty() { kv.holder() } else { value };
        let set = Operation::Set { key: key.clone(), value, lease, wants_previous: false };
        let settled = kv.txn().when(Condition::absent(key.clone())).then(set).await?;
        let fence = Fence { key, token: settled.revision };
        if let Some(cluster) = kv.client.cluster() {
            kv.client.record_number(fence.token, cluster);
        }
        let guard = Guard { kv, name: name.to_owned(), fence, keeper };
        if settled.unmet.is_some() { Err(guard.loss()) } else { Ok(guard) }
    }

    /// The name by which operators recognize the holder of a lock: that of the node, or of the
    /// identity for which it acts.
    fn holder(&self) -> Bytes {
        let node = self.client.node();
        let name = node.behalf().map_or_else(|| node.id(), |identity| identity.name());
        Bytes::copy_from_slice(name.as_str().as_bytes())
    }

    /// Returns the keys in a lock's queue and the revision at which they were read.
    async fn waiting(&self, name: &str) -> Result<(Vec<Entry>, u64), Error> {
        let prefix = format!("{PREFIX}{name}/");
        let key_bytes = prefix.len() + NUMBER_DIGITS;
        let mut pages = self.list(KeyRange::prefix(prefix)).keys_only().pages();
        let mut queue = Vec::new();
        let mut revision = 0;
        while let Some(page) = pages.next().await? {
            revision = page.revision;
            // Longer keys belong to other locks whose names extend this one after a slash.
            queue.extend(page.entries.into_iter().filter(|entry| entry.key.len() == key_bytes));
        }
        Ok((queue, revision))
    }
}

#[internals]
impl Guard {
    /// The name of the lock.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The proof of holding the lock, for [`Set::fenced_by`](super::Set::fenced_by).
    pub fn fence(&self) -> &Fence {
        &self.fence
    }

    /// The fencing token, which is higher than that of every earlier holder.
    pub fn token(&self) -> u64 {
        self.fence.token
    }

    /// The id of the cluster that granted the lock. The fence is valid only in that cluster, so a
    /// process that writes on the holder's behalf must pass this id to [`Kv::of_cluster`].
    pub fn cluster(&self) -> Option<Uuid> {
        self.kv.client.cluster()
    }

    /// The lock's lease. Other keys may be attached to it as well.
    pub fn lease(&self) -> u64 {
        self.keeper.lease()
    }

    /// Whether the lock may have been lost, because it was not renewed in time, its key was deleted
    /// or its node has shut down. Once lost, it stays lost.
    pub fn is_lost(&self) -> bool {
        self.time_left().is_zero()
    }

    /// How long the lock is guaranteed to be held without further renewal, or 0 if it may have been
    /// lost. Only a drain or manually breaking the lock ends it sooner.
    pub fn time_left(&self) -> Duration {
        self.keeper.time_left()
    }

    /// Waits until the lock may have been lost.
    ///
    /// # Cancel safety
    ///
    /// Safe to drop and to call again.
    pub async fn lost(&self) {
        self.keeper.lost().await;
    }

    /// Like [`lost`](Self::lost), but does not borrow the guard, and also ends after a release.
    #[internal]
    pub(crate) fn ended(&self) -> impl Future<Output = ()> + Send + use<> {
        self.keeper.lost()
    }

    /// Renews the lock immediately. This is for a process that was suspended for longer than the
    /// TTL while another process kept its [lease](Self::lease) alive. On success the lock was held
    /// throughout, and [`is_lost`](Self::is_lost) returns false again.
    ///
    /// # Errors
    ///
    /// [`Error::LockLost`]: another client may have held the lock since. Any other error: the renewal failed.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future does not cancel the renewal, but the guard does not record it.
    pub async fn renew(&mut self) -> Result<(), Error> {
        match self.keeper.renew(&self.fence).await {
            Err(error) if is_gone(&error) => Err(self.loss()),
            Ok(()) if self.keeper.is_certainly_lost() => Err(self.loss()),
            renewed => renewed,
        }
    }

    /// Releases the lock to the next waiter.
    ///
    /// # Errors
    ///
    /// [`Error::LockLost`]: the lock had already been lost. After any other error, the lock is freed when its lease expires.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future does not cancel the release. At the latest, the lock is freed when its
    /// lease expires.
    pub async fn release(mut self) -> Result<(), Error> {
        let is_stopped = self.kv.client.node().has_reached(Phase::Stopped);
        let effect = if is_stopped { Effect::None } else { Effect::Unknown };
        // Once the lease is revoked, the watch reports the key as deleted.
        let was_lost = self.keeper.is_certainly_lost();
        let released = self.keeper.release().await.ok().flatten();
        match released.unwrap_or_else(|| Err(ClientError::Stopped { effect }.into())) {
            // The key was deleted while the lease was still alive, or a drain released the lock.
            Ok(()) | Err(Error::Client(ClientError::Stopped { .. })) if was_lost => {
                Err(self.loss())
            }
            Ok(()) => Ok(()),
            Err(error) if is_gone(&error) => Err(self.loss()),
            Err(error) => Err(error),
        }
    }

    /// Starts watching the key once the lock is acquired. A waiter need not watch its own key,
    /// because it rereads the queue.
    fn elected(mut self) -> Self {
        self.keeper.watch(&self.fence);
        self
    }

    /// Waits until this key is first in the queue.
    async fn wait_until_first(&self) -> Result<(), Error> {
        loop {
            let before = match self.predecessor().await {
                Ok(None) => return Ok(()),
                Ok(Some((key, revision))) => {
                    self.kv.watch(KeyRange::key(key)).after(revision).await
                }
                Err(error) => Err(error),
            };
            let gone = match before {
                Ok(mut watch) => keeper::cleared(&mut watch).await,
                Err(error) => Err(error),
            };
            match gone {
                // Reread the queue to find the new predecessor.
                Ok(()) | Err(Error::Failed(Failure::Compacted { .. })) => {}
                // The queue position remains valid while its lease is renewed.
                Err(error) if error.is_retryable() => tokio::time::sleep(keeper::PAUSE).await,
                Err(error) => return Err(error),
            }
        }
    }

    /// Returns the key immediately before this guard's key in the queue, if any, and the revision
    /// at which the queue was read.
    async fn predecessor(&self) -> Result<Option<(Bytes, u64)>, Error> {
        let (queue, revision) = self.kv.waiting(&self.name).await?;
        let is_own = |entry: &Entry| entry.key == self.fence.key;
        if self.is_lost() || !queue.iter().any(is_own) {
            return Err(self.loss());
        }
        let earlier = queue.into_iter().filter(|entry| entry.created < self.fence.token);
        let before = earlier.max_by_key(|entry| entry.created);
        Ok(before.map(|entry| (entry.key, revision)))
    }

    fn loss(&self) -> Error {
        Error::LockLost { name: self.name.clone() }
    }
}

/// Whether the error proves that the lease is gone: it expired, or its cluster was replaced.
fn is_gone(error: &Error) -> bool {
    [ErrorCode::LeaseNotFound, ErrorCode::OtherCluster].contains(&error.code())
}

/// The queue key of one lock contender.
fn key_of(name: &str, number: u64) -> Bytes {
    format!("{PREFIX}{name}/{number:016x}").into()
}

impl Fence {
    /// The condition that the store checks for a fenced write.
    pub fn condition(&self) -> Condition {
        Condition::Held { key: self.key.clone(), token: self.token }
    }
}
