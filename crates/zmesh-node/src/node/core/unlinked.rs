//! Records why links are missing, and reports the causes in log output, events and the node's
//! status.

use super::Core;
use crate::id::NodeId;
use crate::link::dialer::DialerEvent;
use crate::node::event::Event;
use crate::node::event::unlinked::Unlinked;
use crate::protocol::system::RefuseReason;
use crate::time::Time;
use crate::transport::{Address, Report, Route};

impl<T> Core<T> {
    /// Handles one transport report.
    pub(crate) fn handle_report(&mut self, now: Time, report: Report) {
        match report {
            Report::Arriving { route } => self.arriving(now, route),
            Report::DialFailed { link, reason } => {
                if let Some(entry) = self.dialers.get(&link) {
                    self.not_linked(now, &entry.address.clone(), reason, true);
                }
            }
            Report::Disconnected { peer } => self.unreachable(now, Route::Downstream(peer)),
            // Reports are hints; presence does not depend on them.
            _ => {}
        }
    }

    /// The addresses that should be linked and are not.
    pub(crate) fn unlinked(&self, now: Time) -> Vec<Unlinked> {
        let unlinked =
            self.discovery.unlinked().into_iter().chain(self.name_conflict(now).cloned());
        unlinked.map(|address| Unlinked::new(self.missing.cause(&address), address)).collect()
    }

    /// Records the cause if a dialer event leaves its address without a link.
    pub(super) fn note_dialer(&mut self, now: Time, address: &Address, event: &DialerEvent) {
        match event {
            DialerEvent::Closed { reason } => self.not_linked(now, address, reason.clone(), false),
            DialerEvent::HandshakeTimeout => {
                let cause = "it accepts connections but does not answer the handshake".to_owned();
                self.not_linked(now, address, cause, false);
            }
            DialerEvent::Refused { reason } => {
                self.not_linked(now, address, format!("refused: {reason}"), is_transient(*reason));
            }
            DialerEvent::ServerLeft { reason, .. } => {
                self.not_linked(now, address, format!("the link has ended: {reason}"), true);
            }
            DialerEvent::NotReady
            | DialerEvent::Ready
            | DialerEvent::ServerJoined { .. }
            | DialerEvent::ServerLabels { .. } => {}
        }
    }

    pub(super) fn not_linked(
        &mut self,
        now: Time,
        address: &Address,
        cause: String,
        is_transient: bool,
    ) {
        if !self.stopped && self.discovery.is_seed(address) {
            self.report_unlinked(now, address, cause, is_transient);
        }
    }

    /// Reports why there is no link to an address, rate-limited.
    pub(super) fn report_unlinked(
        &mut self,
        now: Time,
        address: &Address,
        cause: String,
        is_transient: bool,
    ) {
        if self.missing.note(now, address, cause, is_transient) {
            let unlinked = Unlinked::new(self.missing.cause(address), address.clone());
            tracing::warn!(%address, cause = unlinked.cause, "no link to this address");
            self.event(Event::Unlinked(unlinked));
        }
    }

    /// Clears the recorded failures that a new link resolves.
    pub(super) fn linked(&mut self, dialed: Option<&Address>, node: &NodeId) {
        self.refused_nodes.settled(node);
        if let Some(address) = dialed {
            self.missing.settled(address);
        }
        let mut unlinked = self.discovery.unlinked();
        unlinked.extend(self.name_conflict.iter().map(|(_, address)| address.clone()));
        self.missing.retain(|address| unlinked.contains(address));
    }

    /// Records and logs a refused handshake, with the address that the node announced.
    pub(super) fn refused_handshake(&mut self, now: Time, node: &NodeId, reason: RefuseReason) {
        // It is normal for a node to find its own address in its peer list.
        if reason == RefuseReason::Itself {
            return;
        }
        if self.refused_nodes.note(now, node, reason.to_string(), is_transient(reason)) {
            let address = self.hello_address.as_ref().map(tracing::field::display);
            tracing::warn!(%node, address, %reason, "refused a node");
        }
    }
}

/// Whether a refusal is usually transient, such as after a restart.
fn is_transient(reason: RefuseReason) -> bool {
    matches!(reason, RefuseReason::DuplicateId | RefuseReason::Itself | RefuseReason::Stopping)
}
