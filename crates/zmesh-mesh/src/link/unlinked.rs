//! Records why links are missing, and reports the causes in log output, events and the node's
//! status.

pub(crate) mod causes;
pub(crate) mod isolation;

use std::time::Duration;

use zmesh_base::Time;
use zmesh_transport::__private::KEY_NOT_ALLOWED;
use zmesh_transport::transport::{Address, Report, Route};

use self::causes::is_transient;
use super::dialer::DialerEvent;
use crate::core::Core;
use crate::event::Event;
use crate::event::unlinked::Unlinked;
use crate::wire::handshake::RefuseReason;

/// How soon a call notices that a node which has lost its route is gone.
const ROUTE_CHECK_INTERVAL: Duration = Duration::from_millis(20);

impl<T> Core<T> {
    /// Handles one transport report.
    pub(crate) fn handle_report(&mut self, now: Time, report: Report) {
        match report {
            Report::Arriving { route } => self.arriving(now, route),
            Report::DialFailed { link, reason } => {
                if let Some(address) = self.dialers.address(link).cloned() {
                    self.not_linked(now, &address, reason, true);
                }
            }
            Report::Disconnected { peer } => self.unreachable(now, Route::Downstream(peer)),
            // Reports are hints; presence does not depend on them.
            _ => {}
        }
    }

    /// The addresses that should be linked and are not.
    pub(crate) fn unlinked(&self, now: Time) -> Vec<Unlinked> {
        let namesake = self.name_conflicts.namesake(now).cloned();
        let revoked = &self.authority.policy().definition().revoked_keys;
        // A member that was removed is not missing.
        let is_wanted = |address: &Address| address.key().is_none_or(|key| !revoked.contains(&key));
        let unlinked = self.discovery.unlinked().into_iter().filter(is_wanted).chain(namesake);
        unlinked.map(|address| self.missing_links.describe(address)).collect()
    }

    /// Until when the node's first links, or a route in place of a silent link, may be coming up.
    pub(crate) fn linking_until(&self, now: Time) -> Option<Time> {
        let starting = self.isolation.linking_until(now, &self.discovery);
        if let Some(until) = starting.or_else(|| self.awaits_unreached(now)) {
            return Some(until);
        }
        if self.tunnels.awaits_route(now) {
            return Some(now + ROUTE_CHECK_INTERVAL);
        }
        let (node, until) = self.unreached.rerouting(now)?;
        let is_missing = self.peers.first_hop(node.as_str()).is_none();
        is_missing.then_some(until)
    }

    pub(crate) fn started(&self) -> Time {
        self.isolation.started
    }

    /// Records that an application message found no receiver.
    pub(crate) fn note_no_receiver(&mut self, now: Time) {
        if !self.stopped {
            let listens = self.settings.listens;
            let address = self.settings.identity.address.as_ref();
            self.isolation.no_receiver(now, self.peers.len(), listens, address, &self.discovery);
        }
    }

    /// Records the cause if a dialer event leaves its address without a link.
    pub(super) fn note_dialer(&mut self, now: Time, address: &Address, event: &DialerEvent) {
        let is_of_key = matches!(event, DialerEvent::Refused { reason: RefuseReason::Key })
            || matches!(event, DialerEvent::Closed { reason } if reason == KEY_NOT_ALLOWED);
        if is_of_key && self.discovery.is_seed(address) {
            self.authority.refusals.note(now, address);
        } else if matches!(event, DialerEvent::ServerJoined { .. }) {
            self.authority.refusals.forget(address);
        }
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

    pub(crate) fn not_linked(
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
        if let Some(unlinked) = self.missing_links.failed(now, address, cause, is_transient) {
            self.event(Event::Unlinked(unlinked));
        }
    }
}
