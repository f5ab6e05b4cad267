//! Limits the tests that run a cluster of processes to one for each core.
//!
//! Unoptimized members need CPU time even for their heartbeats. Too many of them miss their
//! election timeouts, and the elections then take what is left.

use std::num::NonZero;

use parking_lot::{Condvar, Mutex};

static CLAIMED: Mutex<usize> = Mutex::new(0);
static RELEASED: Condvar = Condvar::new();

/// Blocks until a core is free, and keeps it until the calling test ends. Call it on the test's
/// own thread; further calls return immediately.
pub fn claim_core() {
    thread_local!(static CLAIM: CoreClaim = CoreClaim::wait());
    CLAIM.with(|_| ());
}

struct CoreClaim;

impl CoreClaim {
    fn wait() -> Self {
        let cores = std::thread::available_parallelism().map_or(1, NonZero::get);
        let mut claimed = CLAIMED.lock();
        RELEASED.wait_while(&mut claimed, |claimed| *claimed >= cores);
        *claimed += 1;
        Self
    }
}

impl Drop for CoreClaim {
    fn drop(&mut self) {
        *CLAIMED.lock() -= 1;
        RELEASED.notify_one();
    }
}
