//! Shell: Logs rejected peers, rate-limited so that unauthenticated peers cannot flood the log
//! output.
//!
//! Writes log output and reads the clock.

use std::time::{Duration, Instant};

use crate::keys::{AllowList, PublicKey};

/// Minimum intervals between log lines.
const KEY_INTERVAL: Duration = Duration::from_secs(1);
const PLAIN_SOCKET_INTERVAL: Duration = Duration::from_secs(60);

/// A rate-limited logger for rejected peers.
#[derive(Debug, Default)]
pub struct RefusalLog {
    keys: LogLimit,
    plain_sockets: LogLimit,
    handshakes: LogLimit,
}

impl RefusalLog {
    /// Logs that a peer at `address` has this key, which is not allowed.
    pub fn of_key(&mut self, address: &str, key: PublicKey, allowed: &AllowList) {
        if let Some(refused) = self.keys.count(KEY_INTERVAL) {
            let known = allowed.get(&key).map(|allowed| tracing::field::display(&allowed.node));
            tracing::warn!(address, %key, known, refused, "refused a key that is not allowed");
        }
    }

    /// Logs that a ZeroMQ socket which is not a zmesh node has connected to the mesh listener.
    pub(super) fn of_plain_socket(&mut self, address: Option<&str>) {
        if let Some(refused) = self.plain_sockets.count(PLAIN_SOCKET_INTERVAL) {
            tracing::warn!(
                address,
                refused,
                "refused a plain ZeroMQ socket at the mesh address: connect it to the address of \
                 `zmesh serve --zmq`"
            );
        }
    }

    /// Logs a handshake that failed before the peer named its socket type. libzmq disconnects
    /// without naming it if the listener's type arrives first, but so does a health check.
    pub(super) fn of_handshake(&mut self) {
        if let Some(failed) = self.handshakes.count(PLAIN_SOCKET_INTERVAL) {
            tracing::info!(
                failed,
                "a handshake at the mesh address failed; if the peer is a plain ZeroMQ socket, \
                 connect it to the address of `zmesh serve --zmq`"
            );
        }
    }
}

/// The rate limit of one kind of log line.
#[derive(Debug, Default)]
pub struct LogLimit {
    logged: Option<Instant>,
    unreported: u64,
}

impl LogLimit {
    /// Counts an event. If the last line is at least `interval` old, returns the number of events
    /// for the next line to report.
    #[expect(clippy::disallowed_methods, reason = "a shell; no decision depends on it")]
    pub fn count(&mut self, interval: Duration) -> Option<u64> {
        self.unreported += 1;
        let now = Instant::now();
        if self.logged.is_some_and(|logged| now.duration_since(logged) < interval) {
            return None;
        }
        self.logged = Some(now);
        Some(std::mem::take(&mut self.unreported))
    }
}
