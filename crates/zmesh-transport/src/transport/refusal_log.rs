//! Shell: Logs rejected peers, rate-limited so that unauthenticated peers cannot flood the log
//! output.
//!
//! Writes log output and reads the clock.

use std::time::{Duration, Instant};

use crate::keys::{AllowList, PublicKey};

/// Minimum interval between log lines.
const INTERVAL: Duration = Duration::from_secs(1);

/// A rate-limited logger for rejected keys.
#[derive(Debug, Default)]
pub(super) struct RefusalLog {
    warned: Option<Instant>,
    unreported: u64,
}

impl RefusalLog {
    /// Logs that a peer at `address` has this key, which is not allowed.
    #[expect(clippy::disallowed_methods, reason = "a shell; no decision depends on it")]
    pub(super) fn of_key(&mut self, address: &str, key: PublicKey, allowed: &AllowList) {
        self.unreported += 1;
        let now = Instant::now();
        if self.warned.is_none_or(|warned| now.duration_since(warned) >= INTERVAL) {
            let known = allowed.get(&key).map(|allowed| tracing::field::display(&allowed.node));
            let refused = self.unreported;
            tracing::warn!(address, %key, known, refused, "refused a key that is not allowed");
            self.warned = Some(now);
            self.unreported = 0;
        }
    }
}
