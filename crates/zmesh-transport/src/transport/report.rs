//! What a transport tells besides its events: why a peer cannot be reached, who has hung up, and who is in the
//! middle of a message.
//!
//! Nothing has to be done with a report. Without them the layers above find out later, from silence.

use std::collections::VecDeque;

use super::{LinkId, Route, RoutingId};

/// Reports that wait for somebody who never asks. More than a listener has connections.
const WAITING_MAX: usize = 32_768;

/// Something that a transport knows and no [`Event`](super::Event) says.
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub enum Report {
    /// Part of a message has come by this route since the last report, and not yet all of it. Over a slow line a
    /// large one takes longer than a peer may be silent, so this is a sign of life.
    Arriving {
        /// The route.
        route: Route,
    },
    /// An attempt to connect a link has failed. The transport tries again by itself.
    DialFailed {
        /// The link.
        link: LinkId,
        /// Why, for people.
        reason: String,
    },
    /// The connection of a peer that dialed us has ended. Everything that came over it was reported before.
    Disconnected {
        /// The route that it had.
        peer: RoutingId,
    },
}

/// Reports that nobody has taken yet.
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

/// Why there is no connection to a host whose name has no address.
pub(super) fn unknown_host(host: &str, error: &std::io::Error) -> String {
    let text = error.to_string();
    // The standard library puts this in front of what the resolver says.
    let said = text.strip_prefix("failed to lookup address information: ").unwrap_or(&text);
    format!("unknown host {host}: it does not resolve ({said})")
}
