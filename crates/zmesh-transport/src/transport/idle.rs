//! How long a connection may be silent before a transport closes it.
//!
//! Pure.

use std::time::Duration;

/// The longest TTL that a ping announces. libzmq converts a received TTL to milliseconds in 16 bits,
/// so it would take 66 s for half a second.
const TTL_MAX: Duration = Duration::from_secs(65);

/// The idle timeout of a transport's connections.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct IdleTimeout(Duration);

impl IdleTimeout {
    /// The default and the minimum, which equals the default ghost timeout.
    pub(super) const MIN: Self = Self(Duration::from_secs(10));

    pub(super) fn at_least(timeout: Duration) -> Self {
        Self(timeout.max(Self::MIN.0))
    }

    pub(super) fn duration(self) -> Duration {
        self.0
    }

    /// The TTL of our pings, in tenths of a second. Zero leaves the timeout to the peer.
    pub(super) fn ttl_tenths(self) -> u16 {
        if self.0 > TTL_MAX { 0 } else { u16::try_from(self.0.as_millis() / 100).unwrap_or(0) }
    }

    /// The timeout for a peer whose pings have this TTL. Only a TTL below the default counts, so
    /// that a peer with default settings does not undo a longer timeout.
    pub(super) fn for_peer(self, ttl: Duration) -> Duration {
        if ttl.is_zero() || ttl >= Self::MIN.0 { self.duration() } else { ttl }
    }
}
