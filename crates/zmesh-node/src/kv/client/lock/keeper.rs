//! Shell: Renews a lock's lease in the background and detects when the lock is lost.
//!
//! A lock is held until `ttl` after the last acknowledged renewal was sent. It is also lost when
//! its key is deleted, which a watch reports immediately. A lost lock stays lost: a late renewal
//! response does not restore it.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinSet;

use super::{Fence, is_gone};
use crate::kv::client::{Kv, Watch};
use crate::kv::command::{Failure, KeyRange, Lease};
use crate::kv::error::Error;
use crate::time::{Clock, Time};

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
pub(super) struct Keeper {
    kv: Kv,
    pub(super) lease: Lease,
    clock: Clock,
    held: Arc<Held>,
    tasks: JoinSet<()>,
    is_stopped: bool,
}

/// The time until which the lock is held; [`Time::ZERO`] if it is definitely lost.
#[derive(Debug)]
struct Held(watch::Sender<Time>);

impl Keeper {
    /// Starts renewing `lease`, which was requested at `requested_at`.
    pub(super) fn start(kv: &Kv, lease: Lease, clock: Clock, requested_at: Time) -> Self {
        let held = Arc::new(Held(watch::Sender::new(requested_at + lease.ttl)));
        let mut tasks = JoinSet::new();
        tasks.spawn(keep(kv.clone(), lease, clock, requested_at, Arc::clone(&held)));
        Self { kv: kv.clone(), lease, clock, held, tasks, is_stopped: false }
    }

    /// Starts watching the fence's key, and marks the lock as lost when the key is deleted.
    pub(super) fn watch(&mut self, fence: &Fence) {
        let (kv, fence, held) = (self.kv.clone(), fence.clone(), Arc::clone(&self.held));
        self.tasks.spawn(async move {
            key_gone(&kv, &fence).await;
            held.0.send_replace(Time::ZERO);
        });
    }

    /// Renews the lease after a gap in renewals, and restarts the background tasks.
    pub(super) async fn renew(&mut self, fence: &Fence) -> Result<(), Error> {
        let requested_at = self.clock.now();
        self.kv.keep_alive(self.lease.id).await?;
        if !self.is_certainly_lost() {
            self.held.0.send_replace(requested_at + self.lease.ttl);
            self.tasks.abort_all();
            let keeping =
                keep(self.kv.clone(), self.lease, self.clock, requested_at, self.held.clone());
            self.tasks.spawn(keeping);
            self.watch(fence);
        }
        Ok(())
    }

    /// How long the lock remains held without another renewal.
    pub(super) fn time_left(&self) -> Duration {
        self.held.until().saturating_since(self.clock.now())
    }

    /// Whether the lock is definitely lost, rather than possibly lost.
    pub(super) fn is_certainly_lost(&self) -> bool {
        self.held.until() == Time::ZERO
    }

    /// Waits until the lock may have been lost.
    pub(super) async fn lost(&self) {
        let mut until = self.held.0.subscribe();
        loop {
            let end = self.clock.instant(*until.borrow_and_update());
            tokio::select! {
                biased;
                _ = until.changed() => {}
                () = tokio::time::sleep_until(end) => return,
            }
        }
    }

    /// Stops renewing the lease, and returns its id.
    pub(super) fn stop(&mut self) -> u64 {
        self.is_stopped = true;
        self.tasks.abort_all();
        self.lease.id
    }
}

impl Drop for Keeper {
    fn drop(&mut self) {
        if self.is_stopped {
            return;
        }
        let lease = self.stop();
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            let kv = self.kv.clone();
            runtime.spawn(async move { kv.revoke(lease).await.map(drop) });
        }
    }
}

impl Held {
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
async fn keep(kv: Kv, lease: Lease, clock: Clock, requested_at: Time, held: Arc<Held>) {
    let pause = lease.ttl / RENEWALS_PER_TTL;
    let hedge_delay = (lease.ttl / HEDGE_DELAY_DIVISOR).min(HEDGE_DELAY_MAX);
    let mut requests = JoinSet::new();
    let mut next = requested_at + pause;
    loop {
        let until = held.until();
        tokio::select! {
            biased;
            Some(Ok((requested_at, kept))) = requests.join_next() => match kept {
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
                requests.spawn(async move { (requested_at, kv.keep_alive(lease.id).await) });
                next = requested_at + hedge_delay;
            }
        }
    }
    held.0.send_replace(Time::ZERO);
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
            Err(error) if is_gone(&error) => return,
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
        let held = Held(watch::Sender::new(at(10)));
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
