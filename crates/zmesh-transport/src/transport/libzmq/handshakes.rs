//! Infers from a listener's monitor events why a handshake failed.
//!
//! libzmq has no event for a peer of the wrong socket type: that connection is closed without a
//! result of its handshake. Results do not name their connection, but a failure directly precedes
//! its disconnect.
//!
//! Pure.

use std::collections::BTreeSet;

use super::contexts::MonitorEvent;

/// The handshakes that are in progress.
#[derive(Debug, Default)]
pub(super) struct Handshakes {
    /// The descriptors of the open connections that were accepted after the latest success.
    incomplete: BTreeSet<u32>,
    /// Whether the previous event was a failure.
    has_failed: bool,
}

/// Why a handshake failed, other than for its key.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Failure {
    SocketType,
    Unexplained,
}

impl Handshakes {
    /// Handles the next event, and returns the failure that it reveals.
    pub(super) fn follow(&mut self, event: MonitorEvent) -> Option<Failure> {
        let has_failed = std::mem::take(&mut self.has_failed);
        match event {
            MonitorEvent::Accepted(descriptor) => self.incomplete.extend([descriptor]),
            MonitorEvent::AuthenticationFailed => self.has_failed = true,
            MonitorEvent::ConnectRetried | MonitorEvent::Other => {}
            MonitorEvent::Disconnected(descriptor) => {
                let is_silent = self.incomplete.remove(&descriptor) && !has_failed;
                return is_silent.then_some(Failure::SocketType);
            }
            MonitorEvent::HandshakeFailed | MonitorEvent::ProtocolFailed => {
                self.has_failed = true;
                return Some(Failure::Unexplained);
            }
            MonitorEvent::HandshakeSucceeded => self.incomplete.clear(),
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::MonitorEvent::{Accepted, Disconnected, HandshakeFailed, HandshakeSucceeded};
    use super::*;

    #[test]
    fn only_a_disconnect_without_a_result_is_a_wrong_socket_type() {
        let failures = |events: &[MonitorEvent]| {
            let mut handshakes = Handshakes::default();
            events.iter().filter_map(|event| handshakes.follow(*event)).collect::<Vec<_>>()
        };
        assert_eq!(failures(&[Accepted(1), HandshakeSucceeded, Accepted(2), Disconnected(1)]), []);
        assert_eq!(
            failures(&[Accepted(1), HandshakeFailed, Disconnected(1)]),
            [Failure::Unexplained]
        );
        assert_eq!(failures(&[Accepted(1), Accepted(2), Disconnected(1)]), [Failure::SocketType]);
    }
}
