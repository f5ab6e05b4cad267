//! Notes why links are missing, and tells it: to the log, to subscribers, and to whoever asks.

use super::Core;
use crate::id::NodeId;
use crate::link::dialer::DialerEvent;
use crate::node::event::Event;
use crate::node::unlinked::Unlinked;
use crate::protocol::system::RefuseReason;
use crate::time::Time;
use crate::transport::{Address, Report, Route};

impl<T> Core<T> {
    /// Takes one report of the transport.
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
        let unlinked = self.discovery.unlinked().into_iter().chain(self.namesake(now).cloned());
        unlinked.map(|address| Unlinked::new(self.missing.cause(&address), address)).collect()
    }

    /// Notes what an event of a dialer means for its address.
    pub(super) fn note_dialer(&mut self, now: Time, address: &Address, event: &DialerEvent) {
        match event {
            DialerEvent::Closed { reason } => self.not_linked(now, address, reason.clone(), false),
            DialerEvent::HandshakeTimeout => {
                let cause = "it takes connections, and greets nobody".to_owned();
                self.not_linked(now, address, cause, false);
            }
            DialerEvent::Refused { reason } => {
                self.not_linked(now, address, format!("refused: {reason}"), may_pass(*reason));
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
        may_pass: bool,
    ) {
        if !self.stopped && self.discovery.is_seed(address) {
            self.complain(now, address, cause, may_pass);
        }
    }

    /// Says why there is no link to an address, if it is time to say so.
    pub(super) fn complain(&mut self, now: Time, address: &Address, cause: String, may_pass: bool) {
        if self.missing.note(now, address, cause, may_pass) {
            let unlinked = Unlinked::new(self.missing.cause(address), address.clone());
            tracing::warn!(%address, cause = unlinked.cause, "no link to this address");
            self.event(Event::Unlinked(unlinked));
        }
    }

    /// A link has joined, which may be what was missing.
    pub(super) fn linked(&mut self, dialed: Option<&Address>, node: &NodeId) {
        self.turned_away.settled(node);
        if let Some(address) = dialed {
            self.missing.settled(address);
        }
        let mut unlinked = self.discovery.unlinked();
        unlinked.extend(self.namesake.iter().map(|(_, address)| address.clone()));
        self.missing.retain(|address| unlinked.contains(address));
    }

    /// Notes that a greeting was refused, by a node that says that it listens at `address`.
    pub(super) fn refused_greeting(&mut self, now: Time, node: &NodeId, reason: RefuseReason) {
        // A node that finds its own address in its list of peers is in order.
        if reason == RefuseReason::Itself {
            return;
        }
        if self.turned_away.note(now, node, reason.to_string(), may_pass(reason)) {
            let address = self.greeter.as_ref().map(tracing::field::display);
            tracing::warn!(%node, address, %reason, "refused a node");
        }
    }
}

/// Whether a refusal is usual for a moment, such as after a restart.
fn may_pass(reason: RefuseReason) -> bool {
    matches!(reason, RefuseReason::DuplicateId | RefuseReason::Itself | RefuseReason::Stopping)
}
