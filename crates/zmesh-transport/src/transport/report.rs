//! Advisory reports from a transport: why a dial failed, which peer disconnected, and which route
//! is partway through a message.
//!
//! Reports may be ignored. Without them, the layers above find out later through timeouts.

use std::collections::VecDeque;

use super::{LinkId, Route, RoutingId};

/// Maximum queued reports, in case the caller never collects them. Exceeds the listener's
/// connection limit.
const WAITING_MAX: usize = 32_768;

/// Advisory information that no [`Event`](super::Event) carries.
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub enum Report {
    /// Part of a message has arrived on this route since the last report. On a slow connection a
    /// large message can take longer than the peer's idle timeout, so this counts as activity.
    Arriving {
        /// The route.
        route: Route,
    },
    /// A connection attempt failed. The transport retries automatically.
    DialFailed {
        /// The link.
        link: LinkId,
        /// A human-readable reason.
        reason: String,
    },
    /// An inbound connection has closed. All messages received on it were reported earlier.
    Disconnected {
        /// The routing id of the connection.
        peer: RoutingId,
    },
}

/// Reports that have not been collected yet.
#[derive(Debug, Default)]
pub(super) struct Reports(VecDeque<Report>);

impl Reports {
    pub(super) fn push(&mut self, report: Report) {
        if self.0.len() < WAITING_MAX {
            self.0.push_back(report);
        }
    }

    pub(super) fn next(&mut self) -> Option<Report> {
        self.0.pop_front()
    }
}

/// The error message for a host name that does not resolve.
pub(super) fn unknown_host(host: &str, error: &std::io::Error) -> String {
    let text = error.to_string();
    // The standard library adds this prefix to the resolver's message.
    let detail = text.strip_prefix("failed to lookup address information: ").unwrap_or(&text);
    format!("unknown host {host}: it does not resolve ({detail})")
}
