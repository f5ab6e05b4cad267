//! A node's memory budget: memory is reserved before it is allocated.
//!
//! Each [`Priority`] has a fixed share of the budget, so no kind of load takes memory from another.
//! A task that holds a request reservation can therefore wait for a reply reservation without a
//! deadlock. It may wait for a priority that it already holds only with [`Reservation::grow`].
//!
//! Small reservations do not wait behind large ones, and the last part of each share is kept for
//! them, so that a burst of large messages does not stop ordinary traffic.

// Shell: waits on the runtime. Reserving and releasing take no lock unless a task is waiting.

use std::fmt;
use std::future::{pending, poll_fn};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::task::Poll;

use bytes::Bytes;
use tokio::sync::{Mutex, Notify};

use pool::Pool;

mod pool;

/// The memory that a node may spend on requests, replies and subscriptions. Clones refer to the
/// same budget.
#[derive(Clone, Debug)]
pub struct Budget {
    /// Indexed by [`Priority`].
    shares: [Arc<Share>; 4],
    pool: Arc<Pool>,
}

impl Budget {
    /// A budget of `bytes`: 3/8 for replies, 1/4 for subscriptions, 1/32 for unauthenticated
    /// clients, and the rest for requests.
    pub fn new(bytes: usize) -> Self {
        let anonymous = bytes / 32;
        let reply = bytes / 8 * 3;
        let subscription = bytes / 4;
        let share = |priority, limit| Arc::new(Share::new(priority, limit));
        let shares = [
            share(Priority::Anonymous, anonymous),
            share(Priority::Request, bytes - anonymous - reply - subscription),
            share(Priority::Reply, reply),
            share(Priority::Subscription, subscription),
        ];
        Self { shares, pool: Arc::default() }
    }

    /// Reserves `bytes` if they are free now. Zero bytes are always free.
    ///
    /// # Errors
    ///
    /// [`Exhausted`]: they are not free, or the reservation is large and others wait before it.
    pub fn try_reserve(&self, bytes: usize, priority: Priority) -> Result<Reservation, Exhausted> {
        let share = self.of(priority);
        if share.take_in_turn(bytes) {
            Ok(Reservation { share: Arc::clone(share), bytes })
        } else {
            Err(share.refuse(bytes))
        }
    }

    /// Reserves `bytes`, and waits in order of arrival until they are free. The caller adds a
    /// deadline.
    ///
    /// # Errors
    ///
    /// [`Exhausted`], immediately: `bytes` is more than [`Budget::largest`].
    ///
    /// # Cancel safety
    ///
    /// Dropping the future reserves nothing, and counts as a refusal.
    pub async fn reserve(
        &self,
        bytes: usize,
        priority: Priority,
    ) -> Result<Reservation, Exhausted> {
        self.reserve_or_overtake(bytes, priority, pending()).await
    }

    /// Like [`reserve`](Self::reserve), but keeps its place only until `delay` completes. From then
    /// on it takes the bytes as soon as they are free, even if a larger reservation waits before it.
    ///
    /// # Errors
    ///
    /// As for [`reserve`](Self::reserve).
    ///
    /// # Cancel safety
    ///
    /// As for [`reserve`](Self::reserve).
    pub async fn reserve_or_overtake(
        &self,
        bytes: usize,
        priority: Priority,
        delay: impl Future<Output = ()>,
    ) -> Result<Reservation, Exhausted> {
        let share = self.of(priority);
        if !share.take_in_turn(bytes) {
            if bytes > share.ceiling(bytes) {
                return Err(share.refuse(bytes));
            }
            share.wait_in_turn(bytes, delay).await;
        }
        Ok(Reservation { share: Arc::clone(share), bytes })
    }

    /// Charges a buffer that exists already, until the last clone or slice of the result is
    /// dropped. If it equals a buffer that is being shared, or is a slice of one, the result refers
    /// to that buffer and nothing more is charged.
    ///
    /// This takes a lock and compares the bytes, which pays only above [`SMALL_BYTES_MAX`].
    ///
    /// # Errors
    ///
    /// [`Exhausted`], as for [`Budget::try_reserve`]. The buffer was dropped.
    pub fn share(&self, bytes: Bytes, priority: Priority) -> Result<Bytes, Exhausted> {
        self.pool.share(bytes, |bytes| Ok(self.try_reserve(bytes.len(), priority)?.attach(bytes)))
    }

    /// Like [`share`](Self::share), but waits in order of arrival until the bytes are free. The caller
    /// adds a deadline.
    ///
    /// # Errors
    ///
    /// As for [`reserve`](Self::reserve).
    pub async fn share_in_turn(
        &self,
        bytes: Bytes,
        priority: Priority,
    ) -> Result<Bytes, Exhausted> {
        if let Ok(shared) = self.pool.share(bytes.clone(), |_| Err(())) {
            return Ok(shared);
        }
        let reserved = self.reserve(bytes.len(), priority).await?;
        self.pool.share(bytes, |bytes| Ok(reserved.attach(bytes)))
    }

    /// The size of the whole budget, in bytes.
    pub fn limit(&self) -> usize {
        self.shares.iter().map(|share| share.limit).sum()
    }

    /// The largest reservation of this priority that can ever succeed, in bytes.
    pub fn largest(&self, priority: Priority) -> usize {
        self.of(priority).largest()
    }

    /// The current state of one priority's share.
    pub fn usage(&self, priority: Priority) -> Usage {
        let share = self.of(priority);
        Usage {
            limit: share.limit,
            used: share.used.load(Relaxed),
            waiting: share.waiting.load(Relaxed),
            refused: share.refused.load(Relaxed),
        }
    }

    fn of(&self, priority: Priority) -> &Arc<Share> {
        &self.shares[priority as usize]
    }
}

/// What a reservation is for, which selects its share of the [`Budget`].
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
#[non_exhaustive]
pub enum Priority {
    /// Anything for a client that must authenticate and has not.
    Anonymous,
    /// Input from an admitted client: request bodies and their parsed forms.
    Request,
    /// Output to an admitted client: replies, and events that are being sent.
    Reply,
    /// Published messages that wait for a subscriber.
    Subscription,
}

impl Priority {
    /// Every priority.
    pub const ALL: &'static [Self] =
        &[Self::Anonymous, Self::Request, Self::Reply, Self::Subscription];

    /// The name in metrics and log output.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Anonymous => "anonymous",
            Self::Reply => "reply",
            Self::Request => "request",
            Self::Subscription => "subscription",
        }
    }
}

/// Reserved memory. Dropping it returns the memory to the [`Budget`].
#[derive(Debug)]
#[must_use = "dropping a reservation releases it"]
pub struct Reservation {
    share: Arc<Share>,
    bytes: usize,
}

impl Reservation {
    /// Reserves `additional` bytes more. It does not queue behind waiting tasks, since a holder
    /// that finishes frees memory for them.
    ///
    /// # Errors
    ///
    /// [`Exhausted`]: they are not free. The reservation is unchanged.
    pub fn try_grow(&mut self, additional: usize) -> Result<(), Exhausted> {
        let total = self.bytes.saturating_add(additional);
        if !self.share.take(additional, total) {
            return Err(self.share.refuse(total));
        }
        self.bytes = total;
        Ok(())
    }

    /// Like [`try_grow`](Self::try_grow), but waits until the bytes are free. The caller adds a
    /// deadline.
    ///
    /// # Errors
    ///
    /// [`Exhausted`], immediately: the bytes cannot become free while the other holders that wait
    /// keep theirs. So the holder that waits last can always finish, and there is no deadlock.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future leaves the reservation unchanged, and counts as a refusal.
    pub async fn grow(&mut self, additional: usize) -> Result<(), Exhausted> {
        let share = &self.share;
        let total = self.bytes.saturating_add(additional);
        if !share.take(additional, total) {
            let (mut waiter, stalled) = BudgetWaiter::new(share, self.bytes);
            if stalled.saturating_add(total) > share.ceiling(total) {
                return Err(share.exhausted(total));
            }
            waiter.take(additional).await;
        }
        self.bytes = total;
        Ok(())
    }

    /// Releases all but `bytes`. A smaller reservation is unchanged.
    pub fn shrink_to(&mut self, bytes: usize) {
        let released = self.bytes.saturating_sub(bytes);
        self.bytes -= released;
        self.share.release(released);
    }

    /// Ties the reservation to `bytes`, without a copy: it is released when the last clone or slice
    /// of the result is dropped. This costs one small allocation.
    pub fn attach(self, bytes: Bytes) -> Bytes {
        Bytes::from_owner(Attached { bytes, _reservation: self })
    }

    /// The number of reserved bytes.
    pub const fn bytes(&self) -> usize {
        self.bytes
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.share.release(self.bytes);
    }
}

/// The [`Budget`] has too little free memory. Nothing was reserved.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct Exhausted {
    /// The size of the refused reservation, in bytes.
    pub wanted: usize,
    /// The largest reservation of this priority that can ever succeed, in bytes.
    pub largest: usize,
    /// The share that was asked.
    pub priority: Priority,
}

impl Exhausted {
    /// Whether the same reservation can succeed later, when others have been released.
    pub const fn is_temporary(&self) -> bool {
        self.wanted <= self.largest
    }
}

impl fmt::Display for Exhausted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { wanted, largest, priority } = self;
        let what = match priority {
            Priority::Anonymous => "unauthenticated clients",
            Priority::Reply => "replies",
            Priority::Request => "requests",
            Priority::Subscription => "subscriptions",
        };
        write!(f, "the node's memory budget for {what} ")?;
        if self.is_temporary() {
            write!(f, "does not have {wanted} bytes free: try again later")
        } else {
            write!(
                f,
                "allows {largest} bytes at a time, but {wanted} are needed: use smaller messages, \
                 or raise the node's memory-max"
            )
        }
    }
}

impl std::error::Error for Exhausted {}

/// The state of one priority's share of a [`Budget`].
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct Usage {
    /// The size of the share, in bytes.
    pub limit: usize,
    /// The bytes that are reserved.
    pub used: usize,
    /// The tasks that wait for a reservation.
    pub waiting: usize,
    /// The reservations that were refused, or abandoned while they waited.
    pub refused: u64,
}

#[derive(Debug)]
struct Share {
    priority: Priority,
    limit: usize,
    used: AtomicUsize,
    waiting: AtomicUsize,
    /// The bytes that the waiting tasks hold.
    stalled: AtomicUsize,
    refused: AtomicU64,
    /// The queues of large and of small reservations. The lock is fair, and its holder is next.
    queues: [Mutex<()>; 2],
    released: Notify,
}

impl Share {
    fn new(priority: Priority, limit: usize) -> Self {
        Self {
            priority,
            limit,
            used: AtomicUsize::new(0),
            waiting: AtomicUsize::new(0),
            stalled: AtomicUsize::new(0),
            refused: AtomicU64::new(0),
            queues: Default::default(),
            released: Notify::new(),
        }
    }

    /// How far a reservation of this size may fill the share.
    const fn ceiling(&self, bytes: usize) -> usize {
        if bytes <= SMALL_BYTES_MAX { self.limit } else { self.limit - self.limit / 8 }
    }

    fn largest(&self) -> usize {
        self.ceiling(usize::MAX).max(self.limit.min(SMALL_BYTES_MAX))
    }

    /// Takes `bytes` for a reservation that then has `total` bytes.
    fn take(&self, bytes: usize, total: usize) -> bool {
        let ceiling = self.ceiling(total);
        let add = |used: usize| used.checked_add(bytes).filter(|&used| used <= ceiling);
        bytes == 0 || self.used.fetch_update(SeqCst, SeqCst, add).is_ok()
    }

    fn take_in_turn(&self, bytes: usize) -> bool {
        (bytes <= SMALL_BYTES_MAX || self.waiting.load(SeqCst) == 0) && self.take(bytes, bytes)
    }

    async fn wait_in_turn(&self, bytes: usize, delay: impl Future<Output = ()>) {
        let (mut waiter, _) = BudgetWaiter::new(self, 0);
        let _first = {
            let mut turn = pin!(self.queues[usize::from(bytes <= SMALL_BYTES_MAX)].lock());
            let mut delay = pin!(delay);
            poll_fn(|cx| match turn.as_mut().poll(cx) {
                Poll::Ready(first) => Poll::Ready(Some(first)),
                Poll::Pending => delay.as_mut().poll(cx).map(|()| None),
            })
            .await
        };
        waiter.take(bytes).await;
    }

    fn release(&self, bytes: usize) {
        if bytes == 0 {
            return;
        }
        let used = self.used.fetch_sub(bytes, SeqCst);
        debug_assert!(used >= bytes, "only reserved bytes are released");
        if self.waiting.load(SeqCst) > 0 {
            self.released.notify_waiters();
        }
    }

    fn refuse(&self, wanted: usize) -> Exhausted {
        self.refused.fetch_add(1, Relaxed);
        self.exhausted(wanted)
    }

    fn exhausted(&self, wanted: usize) -> Exhausted {
        Exhausted { wanted, largest: self.largest(), priority: self.priority }
    }
}

/// Counts a task as waiting, and as refused if it gives up.
struct BudgetWaiter<'a> {
    share: &'a Share,
    /// The size of the reservation that the task wants to grow.
    held: usize,
    is_served: bool,
}

impl<'a> BudgetWaiter<'a> {
    /// Also returns the bytes that the earlier waiters hold.
    fn new(share: &'a Share, held: usize) -> (Self, usize) {
        share.waiting.fetch_add(1, SeqCst);
        (Self { share, held, is_served: false }, share.stalled.fetch_add(held, SeqCst))
    }

    async fn take(&mut self, bytes: usize) {
        while !self.is_served {
            // Created before the attempt, so that no release is missed.
            let released = self.share.released.notified();
            self.is_served = self.share.take(bytes, self.held + bytes);
            if !self.is_served {
                released.await;
            }
        }
    }
}

impl Drop for BudgetWaiter<'_> {
    fn drop(&mut self) {
        self.share.stalled.fetch_sub(self.held, SeqCst);
        self.share.waiting.fetch_sub(1, SeqCst);
        self.share.refused.fetch_add(u64::from(!self.is_served), Relaxed);
    }
}

struct Attached {
    bytes: Bytes,
    _reservation: Reservation,
}

impl AsRef<[u8]> for Attached {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// The largest reservation that counts as small, in bytes.
pub const SMALL_BYTES_MAX: usize = 64 * 1024;

#[cfg(test)]
mod tests;
