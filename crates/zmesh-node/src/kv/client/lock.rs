//! Shell: Locks and elections.
//!
//! To take a lock, a client creates a key with its own lease under the name of the lock; the key that was
//! created first has the lock. Each of the other clients waits for the key just before its own, so a release
//! wakes only one of them. This is etcd's recipe. In addition, the store itself checks the fencing token,
//! which is the revision at which the key was created, in the same step as the write: writes of a former
//! holder are refused, however late it notices. The key ends with a random number, so that in a store that
//! was created anew no client has the same key and token as an earlier holder.
//!
//! A holder considers the lock lost when its lease was not renewed in time, counted from when it sent the
//! last renewal that was answered. The leader counts from later, so no other client has the lock before that.
//! The [keeper] also watches the key: a lock that somebody breaks by hand is lost at once.

use std::time::Duration;

use bytes::Bytes;
use uuid::Uuid;

use super::Kv;
use crate::error::ErrorCode;
use crate::kv::command::{Condition, Entry, Failure, KeyRange, Operation};
use crate::kv::error::Error;
use crate::time::Clock;

mod keeper;
mod leased;

use keeper::Keeper;

/// The prefix of the keys of locks.
const PREFIX: &str = "_lock/";
/// How long a place in the queue may take to be given back when nobody waits for it any more.
const GIVE_BACK_MAX: Duration = Duration::from_secs(1);
/// Digits of the number in the key.
const NUMBER_DIGITS: usize = 16;

/// The proof that a lock is held, for writes that depend on it. The holder may give it to other processes
/// that write on its behalf.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Fence {
    /// The key of the holder.
    pub key: Bytes,
    /// The token: higher than that of every holder before.
    pub token: u64,
}

/// A lock that is held, until it is released, dropped or lost.
///
/// Dropping it on a tokio runtime releases the lock in the background; otherwise the lock is free when its
/// lease has expired.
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
    keeper: Keeper,
}

impl Kv {
    /// Takes a lock, after all others that hold it or came earlier. It is renewed in the background, and
    /// becomes free `ttl` after the last renewal.
    ///
    /// The wait has no limit, and goes on while the cluster has no leader. A place in the queue that was lost,
    /// because somebody cleared its key or this program was paused, is taken anew at the end of the queue.
    ///
    /// # Errors
    ///
    /// [`Error`]: no place in the queue could be taken. What was begun expires by itself.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future gives up the place in the queue.
    pub async fn lock(&self, name: &str, ttl: Duration) -> Result<Guard, Error> {
        self.elect(name, Bytes::new(), ttl).await
    }

    /// Takes a lock if no other client holds it or waits for it.
    ///
    /// # Errors
    ///
    /// As [`lock`](Self::lock).
    ///
    /// # Cancel safety
    ///
    /// As [`lock`](Self::lock).
    pub async fn try_lock(&self, name: &str, ttl: Duration) -> Result<Option<Guard>, Error> {
        let guard = self.queue(name, Bytes::new(), ttl).await?;
        match guard.before().await? {
            None => Ok(Some(guard.elected())),
            Some(_) => {
                guard.release().await?;
                Ok(None)
            }
        }
    }

    /// As [`lock`](Self::lock), but stops waiting when `give_up` is ready: returns none then, and the place in
    /// the queue is free at once. With a sleep, that is a time limit.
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
    ///     None => println!("somebody else has had it all the time"),
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn lock_unless(
        &self,
        name: &str,
        ttl: Duration,
        give_up: impl Future<Output = ()>,
    ) -> Result<Option<Guard>, Error> {
        self.wait_unless(name, Bytes::new(), ttl, give_up).await
    }

    /// Stands for election, and waits until elected. An election is a lock whose holder publishes a value,
    /// such as its address, which [`elected`](Self::elected) returns.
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
        match self.wait_unless(name, value.into(), ttl, never).await? {
            Some(guard) => Ok(guard),
            None => Err(Error::LockLost { name: name.to_owned() }),
        }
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
                    waited = guard.is_first() => waited.map(|()| guard),
                    () = guard.lost() => Err(guard.loss()),
                    () = &mut give_up => {
                        // If nobody answers, the place is free when its lease has expired.
                        let _late = tokio::time::timeout(GIVE_BACK_MAX, guard.release()).await;
                        return Ok(None);
                    }
                },
                Err(error) => Err(error),
            };
            match waited {
                // The queue is gone with its cluster, so nobody holds the lock because of it.
                Err(error) if self.goes_on_after(&error) => {}
                // Only the place in the queue was lost: the lock was never held.
                Err(Error::LockLost { .. }) => {}
                waited => return waited.map(|guard| Some(guard.elected())),
            }
        }
    }

    /// The holder of a lock, or the winner of an election: its value, and the token as `created`.
    ///
    /// # Errors
    ///
    /// [`Error`]; a read changes nothing.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future changes nothing.
    pub async fn elected(&self, name: &str) -> Result<Option<Entry>, Error> {
        let (queue, _) = self.waiting(name).await?;
        let Some(first) = queue.into_iter().min_by_key(|entry| entry.created) else {
            return Ok(None);
        };
        let found = self.get(first.key).await?;
        // The holder may have gone meanwhile, and another have been elected.
        Ok(found.filter(|entry| entry.created == first.created))
    }

    /// Puts a key in the queue of a lock.
    async fn queue(&self, name: &str, value: Bytes, ttl: Duration) -> Result<Guard, Error> {
        let kv = self.pinned().await?;
        let clock = Clock::start();
        let asked = clock.now();
        let lease = kv.grant(ttl).await?;
        let keeper = Keeper::start(&kv, lease, clock, asked);
        let number = kv.client.node().random_nonzero();
        let key = key_of(name, number);
        let lease = Some(lease.id);
        let set = Operation::Set { key: key.clone(), value, lease, wants_previous: false };
        let settled = kv.txn().when(Condition::absent(key.clone())).then(set).await?;
        let fence = Fence { key, token: settled.revision };
        if let Some(cluster) = kv.client.cluster() {
            kv.client.gave(fence.token, cluster);
        }
        let guard = Guard { kv, name: name.to_owned(), fence, keeper };
        if settled.unmet.is_some() { Err(guard.loss()) } else { Ok(guard) }
    }

    /// The keys in the queue of a lock, and the revision at which they were read.
    async fn waiting(&self, name: &str) -> Result<(Vec<Entry>, u64), Error> {
        let prefix = format!("{PREFIX}{name}/");
        let key_bytes = prefix.len() + NUMBER_DIGITS;
        let mut pages = self.list(KeyRange::prefix(prefix)).keys_only().pages();
        let (mut queue, mut revision) = (Vec::new(), 0);
        while let Some(page) = pages.next().await? {
            revision = page.revision;
            // Keys of locks whose name goes on after a slash are longer.
            queue.extend(page.entries.into_iter().filter(|entry| entry.key.len() == key_bytes));
        }
        Ok((queue, revision))
    }
}

impl Guard {
    /// The name of the lock.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The proof for the store that the lock is held: see [`Set::fenced_by`](super::Set::fenced_by).
    pub fn fence(&self) -> &Fence {
        &self.fence
    }

    /// The fencing token: higher than that of every holder before.
    pub fn token(&self) -> u64 {
        self.fence.token
    }

    /// The cluster of the lock. Another process that writes on the holder's behalf has to use it, with
    /// [`Kv::of_cluster`]; in another cluster the fence is not valid.
    pub fn cluster(&self) -> Option<Uuid> {
        self.kv.client.cluster()
    }

    /// The lease of the lock; other keys may be attached to it as well.
    pub fn lease(&self) -> u64 {
        self.keeper.lease.id
    }

    /// Whether the lock may have been lost: it could not be renewed in time, or somebody has cleared its key.
    /// Once lost, it stays lost.
    pub fn is_lost(&self) -> bool {
        self.time_left().is_zero()
    }

    /// How long the lock is certainly held, even if it cannot be renewed any more; 0 if it may have been lost.
    /// Only somebody who breaks the lock by hand can end it earlier.
    pub fn time_left(&self) -> Duration {
        self.keeper.time_left()
    }

    /// Returns when the lock may have been lost; as long as it is not, the future is pending.
    ///
    /// # Cancel safety
    ///
    /// Safe to drop and to call again.
    pub async fn lost(&self) {
        self.keeper.lost().await;
    }

    /// Renews the lock now, for a program that was stopped for longer than the lock lasts, while somebody else
    /// kept its [lease](Self::lease) alive. If it succeeds, the lock was held all the time, and
    /// [`is_lost`](Self::is_lost) says so again.
    ///
    /// # Errors
    ///
    /// [`Error::LockLost`]: others may have had it since. Any other error: it could not be renewed.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future does not cancel it, but the guard does not notice that the lock was renewed.
    pub async fn renew(&mut self) -> Result<(), Error> {
        match self.keeper.renew(&self.fence).await {
            Err(error) if is_gone(&error) => Err(self.loss()),
            Ok(()) if self.keeper.is_certainly_lost() => Err(self.loss()),
            renewed => renewed,
        }
    }

    /// Releases the lock; the next in the queue gets it.
    ///
    /// # Errors
    ///
    /// [`Error::LockLost`]: it had been lost before. Any other error: it is free when its lease has expired.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future does not cancel it; the lock is free when its lease has expired, at the latest.
    pub async fn release(mut self) -> Result<(), Error> {
        let lease = self.keeper.stop();
        match self.kv.revoke(lease).await {
            // Its key had gone before its lease.
            Ok(_) if self.keeper.is_certainly_lost() => Err(self.loss()),
            Ok(_) => Ok(()),
            Err(error) if is_gone(&error) => Err(self.loss()),
            Err(error) => Err(error),
        }
    }

    /// The place in the queue has become the lock. Whoever only waits looks at the queue anyway.
    fn elected(mut self) -> Self {
        self.keeper.watch(&self.fence);
        self
    }

    /// Waits until no other key is before this one in the queue.
    async fn is_first(&self) -> Result<(), Error> {
        loop {
            let before = match self.before().await {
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
                // The queue tells who is before this one now.
                Ok(()) | Err(Error::Failed(Failure::Compacted { .. })) => {}
                // As long as its lease is kept alive, the place in the queue stays.
                Err(error) if error.is_retryable() => tokio::time::sleep(keeper::PAUSE).await,
                Err(error) => return Err(error),
            }
        }
    }

    /// The key just before this one in the queue, if there is one, and the revision at which it was there.
    async fn before(&self) -> Result<Option<(Bytes, u64)>, Error> {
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

/// Whether a lease has certainly ended: by itself, or with its cluster.
fn is_gone(error: &Error) -> bool {
    [ErrorCode::LeaseNotFound, ErrorCode::OtherCluster].contains(&error.code())
}

/// The key of one who wants a lock.
fn key_of(name: &str, number: u64) -> Bytes {
    format!("{PREFIX}{name}/{number:016x}").into()
}

impl Fence {
    /// The condition that the store has to check.
    pub fn condition(&self) -> Condition {
        Condition::Held { key: self.key.clone(), token: self.token }
    }
}
