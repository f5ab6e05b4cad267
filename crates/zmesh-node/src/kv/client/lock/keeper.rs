//! Shell: Keeps a lock for as long as its holder works, and notices when it is lost.
//!
//! A lock is held until a point in time: `ttl` after the last renewal that was answered had been sent. It also
//! ends when its key is cleared, which a watch reports at once. What is lost stays lost: a renewal that is
//! answered too late does not bring it back.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinSet;

use super::{Fence, is_gone};
use crate::kv::client::{Kv, Watch};
use crate::kv::command::{Failure, KeyRange, Lease};
use crate::kv::error::Error;
use crate::time::{Clock, Time};

/// How often a lease is renewed within its time to live.
const KEPT_TIMES: u32 = 3;
/// How long an answer is waited for before the next replica is asked as well: a part of the time to live, and
/// never longer than this.
const ASK_AGAIN_PART: u32 = 12;
const ASK_AGAIN_MAX: Duration = Duration::from_secs(1);
/// How long a question may be answered.
const ANSWER_MAX: Duration = Duration::from_secs(5);
/// How long to wait after a failure that came at once.
pub(super) const PAUSE: Duration = Duration::from_millis(100);

/// See the [module](self). Dropping it gives the lock back in the background.
#[derive(Debug)]
pub(super) struct Keeper {
    kv: Kv,
    pub(super) lease: Lease,
    clock: Clock,
    held: Arc<Held>,
    tasks: JoinSet<()>,
    is_stopped: bool,
}

/// Until when the lock is held; [`Time::ZERO`] if it is certain that it is lost.
#[derive(Debug)]
struct Held(watch::Sender<Time>);

impl Keeper {
    /// `asked`: when the lease was asked for.
    pub(super) fn start(kv: &Kv, lease: Lease, clock: Clock, asked: Time) -> Self {
        let held = Arc::new(Held(watch::Sender::new(asked + lease.ttl)));
        let mut tasks = JoinSet::new();
        tasks.spawn(keep(kv.clone(), lease, clock, asked, Arc::clone(&held)));
        Self { kv: kv.clone(), lease, clock, held, tasks, is_stopped: false }
    }

    /// The lock is lost as well when the key of the fence is cleared.
    pub(super) fn watch(&mut self, fence: &Fence) {
        let (kv, fence, held) = (self.kv.clone(), fence.clone(), Arc::clone(&self.held));
        self.tasks.spawn(async move {
            key_gone(&kv, &fence).await;
            held.0.send_replace(Time::ZERO);
        });
    }

    /// Renews the lease after it was not for a while, and goes on as at the beginning.
    pub(super) async fn renew(&mut self, fence: &Fence) -> Result<(), Error> {
        let asked = self.clock.now();
        self.kv.keep_alive(self.lease.id).await?;
        if !self.is_certainly_lost() {
            self.held.0.send_replace(asked + self.lease.ttl);
            self.tasks.abort_all();
            let keeping = keep(self.kv.clone(), self.lease, self.clock, asked, self.held.clone());
            self.tasks.spawn(keeping);
            self.watch(fence);
        }
        Ok(())
    }

    /// How long the lock is held if it is not renewed.
    pub(super) fn time_left(&self) -> Duration {
        self.held.until().saturating_since(self.clock.now())
    }

    /// Whether it is certain that the lock was lost, and not only likely.
    pub(super) fn is_certainly_lost(&self) -> bool {
        self.held.until() == Time::ZERO
    }

    /// Returns when the lock may have been lost.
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

    /// The lock is held until then, unless it was lost before `now`.
    fn extend(&self, now: Time, to: Time) {
        self.0.send_if_modified(|until| {
            let is_held = now < *until;
            *until = if is_held { to.max(*until) } else { *until };
            is_held
        });
    }
}

/// Renews a lease until it has ended, or may have.
///
/// Renewing twice does no harm. So if an answer is late, the next replica is asked as well: a leader that hangs
/// would otherwise take all the time in which another one could renew the lease.
async fn keep(kv: Kv, lease: Lease, clock: Clock, asked: Time, held: Arc<Held>) {
    let pause = lease.ttl / KEPT_TIMES;
    let ask_again = (lease.ttl / ASK_AGAIN_PART).min(ASK_AGAIN_MAX);
    let mut questions = JoinSet::new();
    let mut next = asked + pause;
    loop {
        let until = held.until();
        tokio::select! {
            biased;
            Some(Ok((asked, kept))) = questions.join_next() => match kept {
                Ok(_) => {
                    held.extend(clock.now(), asked + lease.ttl);
                    next = next.max(asked + pause);
                }
                Err(error) if is_gone(&error) => break,
                // The next question is asked soon.
                Err(_) => {}
            },
            () = tokio::time::sleep_until(clock.instant(until)) => return,
            () = tokio::time::sleep_until(clock.instant(next)) => {
                let asked = clock.now();
                let within = until.saturating_since(asked).min(ANSWER_MAX);
                let kv = kv.clone().with_timeout(within).at_most_once();
                questions.spawn(async move { (asked, kv.keep_alive(lease.id).await) });
                next = asked + ask_again;
            }
        }
    }
    held.0.send_replace(Time::ZERO);
}

/// Returns when the key of a holder has been cleared, or its cluster is gone.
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
        // Changes were forgotten before they were seen.
        match kv.list(range()).keys_only().await {
            Ok(page) if page.entries.iter().all(|entry| entry.created != fence.token) => return,
            Ok(page) => seen = page.revision,
            Err(_) => {}
        }
    }
}

/// Waits until a key is cleared.
///
/// # Errors
///
/// [`Failure::Compacted`] if that may have happened unseen; [`Error`] if the watch is over.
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

    /// Who was told that the lock is lost must not find it held again.
    #[test]
    fn lost_lock_is_not_brought_back_by_a_late_answer() {
        let at = |seconds| Time::from_start(Duration::from_secs(seconds));
        let held = Held(watch::Sender::new(at(10)));
        held.extend(at(9), at(15));
        held.extend(at(9), at(12));
        assert_eq!(held.until(), at(15), "answers may come in any order");
        held.extend(at(15), at(20));
        assert_eq!(held.until(), at(15));
        held.0.send_replace(Time::ZERO);
        held.extend(at(1), at(20));
        assert_eq!(held.until(), Time::ZERO);
    }
}
