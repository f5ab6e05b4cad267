//! Shell: The time until which a job's record is certain to be assigned to its consumer.
//!
//! Every job has one, so it is a single small allocation instead of a watch channel.

use parking_lot::Mutex;
use tokio::sync::Notify;
use zmesh_base::{Clock, Time};

/// Set by the worker, and observed by the handler.
#[derive(Debug)]
pub(super) struct JobLease {
    expires: Mutex<Time>,
    changed: Notify,
    clock: Clock,
}

impl JobLease {
    pub(super) fn new(expires: Time, clock: Clock) -> Self {
        Self { expires: Mutex::new(expires), changed: Notify::new(), clock }
    }

    pub(super) fn is_lost(&self) -> bool {
        let expires = self.expires.lock();
        *expires <= self.clock.now()
    }

    pub(super) async fn lost(&self) {
        loop {
            let changed = self.changed.notified();
            if self.is_lost() {
                return;
            }
            let until = self.clock.instant(*self.expires.lock());
            let _elapsed = tokio::time::timeout_at(until, changed).await;
        }
    }

    /// Moves the expiry. A lease that is lost stays lost.
    pub(super) fn set(&self, until: Time) {
        let mut expires = self.expires.lock();
        if self.clock.now() < *expires {
            *expires = until;
            drop(expires);
            self.changed.notify_waiters();
        }
    }

    pub(super) fn lose(&self) {
        self.set(Time::ZERO);
    }
}
