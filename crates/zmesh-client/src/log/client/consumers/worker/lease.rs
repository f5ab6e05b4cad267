//! Shell: The time until which a job's record is certain to be assigned to its consumer.
//!
//! Every job has one, so it is a single small allocation instead of a watch channel.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use tokio::sync::Notify;
use zmesh_base::{Clock, Time};

/// Set by the worker, and observed by the handler.
#[derive(Debug)]
pub(super) struct JobLease {
    expires: Mutex<Time>,
    changed: Notify,
    clock: Clock,
    has_returned: AtomicBool,
}

/// Says that a handler has returned, for a job that takes further time to store its result. Its time
/// limit then no longer applies.
#[derive(Clone, Debug)]
pub struct HandlerReturn(pub(super) Arc<JobLease>);

impl HandlerReturn {
    /// Notes that it has returned.
    pub fn note(&self) {
        self.0.has_returned.store(true, Ordering::Relaxed);
    }

    /// Whether it has.
    pub fn is_noted(&self) -> bool {
        self.0.has_returned()
    }
}

impl JobLease {
    pub(super) fn new(expires: Time, clock: Clock) -> Self {
        Self {
            expires: Mutex::new(expires),
            changed: Notify::new(),
            clock,
            has_returned: false.into(),
        }
    }

    pub(super) fn has_returned(&self) -> bool {
        self.has_returned.load(Ordering::Relaxed)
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
