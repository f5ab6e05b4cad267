//! Shell: Renews a lock's lease in the background and detects when the lock is lost.
//!
//! A lock is held until `ttl` after the last acknowledged renewal was sent. It is also lost when
//! its key is deleted, which a watch reports immediately, and when its node stops. A lost lock stays
//! lost: a late renewal response does not restore it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::task::{JoinHandle, JoinSet};
use zmesh_base::error::ErrorCode;
use zmesh_base::{Clock, Time, watch};
use zmesh_commands::kv::{Failure, KeyRange, Lease};
use zmesh_mesh::Mesh;
use zmesh_mesh::internals::*;
use zmesh_mesh::lifecycle::pending_count::Counted;
use zmesh_mesh::lifecycle::{Draining, Item, Participant, Phase, Stage};

use super::{Fence, is_gone};
use crate::kv::client::{Kv, Watch};
use crate::kv::error::Error;

/// Renewals per TTL.
const RENEWALS_PER_TTL: u32 = 3;
/// The hedge delay is the TTL divided by this value, capped at [`HEDGE_DELAY_MAX`]. A renewal that
/// is still unanswered after that delay is also sent to the next replica.
const HEDGE_DELAY_DIVISOR: u32 = 12;
const HEDGE_DELAY_MAX: Duration = Duration::from_secs(1);
/// The maximum timeout of one renewal request.
const REQUEST_TIMEOUT_MAX: Duration = Duration::from_secs(5);
/// Delay before retrying after an immediate failure.
pub(super) const PAUSE: Duration = Duration::from_millis(100);

/// Owns the tasks that renew and monitor a lock. Dropping it releases the lock in the background.
#[derive(Debug)]
pub(super) struct LeaseKeeper {
    claim: Arc<LockClaim>,
    clock: Clock,
    tasks: JoinSet<()>,
    /// Makes a drain wait for the release of a lock.
    counted: Option<Counted>,
}

/// The lease of a lock, which a drain revokes.
#[derive(Debug)]
struct LockClaim {
    kv: Kv,
    lease: Lease,
    held: HeldLock,
    /// Whether the lease is revoked, or the task that revokes it has been started.
    is_revoked: AtomicBool,
}

/// The time until which the lock is held; [`Time::ZERO`] if it is definitely lost.
#[derive(Debug)]
struct HeldLock(watch::Sender<Time>);

impl LeaseKeeper {
    /// Starts renewing `lease`, which was requested at `requested_at`.
    pub(super) fn start(kv: &Kv, lease: Lease, clock: Clock, requested_at: Time) -> Self {
        let held = HeldLock(watch::Sender::new(requested_at + lease.ttl));
        let claim = Arc::new(LockClaim { kv: kv.clone(), lease, held, is_revoked: false.into() });
        let node = claim.node();
        node.take_part(&claim);
        let counted = Some(node.hold(Item::Guard));
        let mut keeper = Self { claim, clock, tasks: JoinSet::new(), counted };
        keeper.spawn(keep(Arc::clone(&keeper.claim), clock, requested_at));
        keeper
    }

    /// Starts watching the fence's key, and marks the lock as lost when the key is deleted.
    pub(super) fn watch(&mut self, fence: &Fence) {
        let claim = Arc::clone(&self.claim);
        let fence = fence.clone();
        self.spawn(async move {
            key_gone(&claim.kv, &fence).await;
            claim.held.0.send_replace(Time::ZERO);
        });
    }

    /// Keeps a lease that is not a lock: renewals continue after its TTL has elapsed, and a drain
    /// revokes it without waiting for the application.
    pub(super) fn keep_as_lease(&mut self, requested_at: Time) {
        self.counted = None;
        self.tasks.abort_all();
        self.spawn(keep_despite_gaps(Arc::clone(&self.claim), self.clock, requested_at));
    }

    /// Renews the lease after a gap in renewals, and restarts the background tasks.
    pub(super) async fn renew(&mut self, fence: &Fence) -> Result<(), Error> {
        let claim = Arc::clone(&self.claim);
        let requested_at = self.clock.now();
        claim.kv.keep_alive(claim.lease.id).await?;
        if !self.is_certainly_lost() {
            claim.held.0.send_replace(requested_at + claim.lease.ttl);
            self.tasks.abort_all();
            self.spawn(keep(claim, self.clock, requested_at));
            self.watch(fence);
        }
        Ok(())
    }

    /// Stops renewing the lease, and revokes it in a task that a stop of the node waits for. The
    /// task returns `None` if the node stops first.
    pub(super) fn release(&mut self) -> JoinHandle<Option<Result<(), Error>>> {
        self.tasks.abort_all();
        let kv = self.claim.kv.clone();
        let lease = self.lease();
        let node = self.claim.node();
        let counted = node.hold(Item::Release);
        self.claim.is_revoked.store(true, Ordering::SeqCst);
        node.spawn_task(async move {
            let _counted = counted;
            kv.revoke(lease).await.map(drop)
        })
    }

    pub(super) fn lease(&self) -> u64 {
        self.claim.lease.id
    }

    /// How long the lock remains held without another renewal.
    pub(super) fn time_left(&self) -> Duration {
        if self.claim.node().has_reached(Phase::Stopped) {
            Duration::ZERO
        } else {
            self.claim.held.until().saturating_since(self.clock.now())
        }
    }

    /// Whether the lock is definitely lost, rather than possibly lost.
    pub(super) fn is_certainly_lost(&self) -> bool {
        self.claim.held.until() == Time::ZERO
    }

    /// Waits until the lock may have been lost, or has been released.
    pub(super) fn lost(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut until = self.claim.held.0.subscribe();
        let clock = self.clock;
        let stopped = self.claim.node().stopped();
        async move {
            tokio::pin!(stopped);
            loop {
                let end = clock.instant(*until.borrow_and_update());
                tokio::select! {
                    biased;
                    () = &mut stopped => return,
                    changed = until.changed() => if changed.is_err() { return },
                    () = tokio::time::sleep_until(end) => return,
                }
            }
        }
    }

    fn spawn(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        let node = self.claim.node();
        let task = node.internal(task);
        self.tasks.spawn_on(async { task.await.unwrap_or_default() }, node.runtime());
    }
}

impl Drop for LeaseKeeper {
    fn drop(&mut self) {
        if !self.claim.is_revoked.load(Ordering::SeqCst) {
            drop(self.release());
        }
    }
}

impl LockClaim {
    fn node(&self) -> &Mesh {
        self.kv.client.node()
    }

    /// Takes the lock from its holder, which learns of that before any successor can acquire it.
    async fn revoke(self: Arc<Self>) {
        self.held.0.send_replace(Time::ZERO);
        let revoked = self.node().internal(self.kv.revoke(self.lease.id)).await;
        if revoked.is_some_and(|revoked| revoked.err().is_none_or(|error| is_gone(&error))) {
            self.is_revoked.store(true, Ordering::SeqCst);
        }
    }
}

impl Participant for LockClaim {
    fn drain(self: Arc<Self>, stage: Stage) -> Draining {
        Box::pin(async move {
            if stage == Stage::Claims && !self.is_revoked.load(Ordering::SeqCst) {
                self.revoke().await;
            }
        })
    }
}

impl HeldLock {
    fn until(&self) -> Time {
        *self.0.borrow()
    }

    /// Extends the lock until `to`, unless it was already lost at `now`.
    fn extend(&self, now: Time, to: Time) {
        self.0.send_if_modified(|until| {
            let is_held = now < *until;
            *until = if is_held { to.max(*until) } else { *until };
            is_held
        });
    }
}

/// Renews a lease until it is known to be gone, or until its TTL elapses without an acknowledged
/// renewal.
///
/// Renewals are idempotent, so a slow request is hedged with another to the next replica. Otherwise
/// a hung leader could use up all the time in which a new leader could renew the lease.
async fn keep(claim: Arc<LockClaim>, clock: Clock, requested_at: Time) {
    let kv = &claim.kv;
    let lease = claim.lease;
    let held = &claim.held;
    let pause = lease.ttl / RENEWALS_PER_TTL;
    let hedge_delay = (lease.ttl / HEDGE_DELAY_DIVISOR).min(HEDGE_DELAY_MAX);
    let mut requests = JoinSet::new();
    let mut next = requested_at + pause;
    loop {
        let until = held.until();
        tokio::select! {
            biased;
            Some(Ok(Some((requested_at, kept)))) = requests.join_next() => match kept {
                Ok(_) => {
                    held.extend(clock.now(), requested_at + lease.ttl);
                    next = next.max(requested_at + pause);
                }
                Err(error) if is_gone(&error) => break,
                // Another request follows shortly.
                Err(_) => {}
            },
            () = tokio::time::sleep_until(clock.instant(until)) => return,
            () = tokio::time::sleep_until(clock.instant(next)) => {
                let requested_at = clock.now();
                let within = until.saturating_since(requested_at).min(REQUEST_TIMEOUT_MAX);
                let kv = kv.clone().with_timeout(within).at_most_once();
                let renewal = async move { (requested_at, kv.keep_alive(lease.id).await) };
                requests.spawn(claim.node().internal(renewal));
                next = requested_at + hedge_delay;
            }
        }
    }
    held.0.send_replace(Time::ZERO);
}

/// Like [`keep`], but resumes if the lease turns out to have survived a gap in the renewals.
async fn keep_despite_gaps(claim: Arc<LockClaim>, clock: Clock, mut requested_at: Time) {
    loop {
        keep(Arc::clone(&claim), clock, requested_at).await;
        if claim.held.until() == Time::ZERO {
            return;
        }
        requested_at = clock.now();
        match claim.kv.keep_alive(claim.lease.id).await {
            Ok(_) => claim.held.extend(Time::ZERO, requested_at + claim.lease.ttl),
            Err(error) if is_gone(&error) => _ = claim.held.0.send_replace(Time::ZERO),
            Err(_) => tokio::time::sleep(PAUSE).await,
        }
    }
}

/// Waits until the holder's key is deleted or its cluster is replaced.
async fn key_gone(kv: &Kv, fence: &Fence) {
    let range = || KeyRange::key(fence.key.clone());
    let mut seen = fence.token;
    loop {
        let cleared = match kv.watch(range()).after(seen).await {
            Ok(mut watch) => cleared(&mut watch).await,
            Err(error) => Err(error),
        };
        match cleared {
            Ok(()) => return,
            // A holder that may not read its key cannot tell whether it still holds the lock.
            Err(error) if is_gone(&error) || error.code() == ErrorCode::Refused => return,
            Err(_) => tokio::time::sleep(PAUSE).await,
        }
        // The watch may have missed compacted changes, so check the key directly.
        match kv.list(range()).keys_only().await {
            Ok(page) if page.entries.iter().all(|entry| entry.created != fence.token) => return,
            Ok(page) => seen = page.revision,
            Err(_) => {}
        }
    }
}

/// Waits until the watched key is deleted.
///
/// # Errors
///
/// [`Failure::Compacted`] if the deletion may have been missed; any other [`Error`] if the watch
/// failed permanently.
pub(super) async fn cleared(watch: &mut Watch) -> Result<(), Error> {
    loop {
        match watch.next().await {
            Ok(event) if event.entry.is_none() => return Ok(()),
            Ok(_) => {}
            Err(error @ Error::Failed(Failure::Compacted { .. })) => return Err(error),
            Err(error) if error.is_retryable() => tokio::time::sleep(PAUSE).await,
            Err(error) => return Err(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Once a lock is reported as lost, it must not appear held again.
    #[test]
    fn late_response_does_not_restore_lost_lock() {
        let at = |seconds| Time::from_start(Duration::from_secs(seconds));
        let held = HeldLock(watch::Sender::new(at(10)));
        held.extend(at(9), at(15));
        held.extend(at(9), at(12));
        assert_eq!(held.until(), at(15), "responses may arrive in any order");
        held.extend(at(15), at(20));
        assert_eq!(held.until(), at(15));
        held.0.send_replace(Time::ZERO);
        held.extend(at(1), at(20));
        assert_eq!(held.until(), Time::ZERO);
    }
}
