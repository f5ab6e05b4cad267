//! Ghost detection: a dialer that has been silent for the ghost timeout has left.
//!
//! Pure. The [dialer](crate::link::dialer) applies the same timeout to its listener.

use zmesh_base::Time;
use zmesh_transport::transport::RoutingId;

use super::Listener;
use crate::link::identity::LeaveReason;

impl Listener {
    pub(super) fn record_activity(&mut self, now: Time, route: RoutingId) {
        match self.peers.get_mut(&route) {
            Some(peer) => peer.last_seen = peer.last_seen.max(now),
            None => self.request_handshake(now, route),
        }
    }

    /// Runs the health check. For each expiry entry that is due, removes the peer if it has timed
    /// out, or else reschedules the entry.
    pub(super) fn check(&mut self, now: Time) {
        let Some(due) = self.poll_timeout().filter(|due| now >= *due) else { return };
        self.checked = now;
        let was_paused = now.saturating_since(due) > self.heartbeat.ping_interval;
        // Never twice in a row, or a node that is always late would find no ghost.
        self.deferred = was_paused && !self.deferred;
        if self.deferred {
            // This process was paused, so the peers may only seem silent. Give them time to send.
            self.no_ghosts_before = now + self.heartbeat.ping_interval;
        }
        if now < self.no_ghosts_before {
            return;
        }
        while let Some(&(entry, route)) = self.expiries.first().filter(|(entry, _)| *entry <= now) {
            let peer = self.peers.get_mut(&route).expect("every expiry belongs to a peer");
            let expiry = self.heartbeat.ghost_at(peer.last_seen);
            if expiry <= now {
                self.leave(route, LeaveReason::Ghost);
            } else {
                peer.entry = expiry;
                self.expiries.remove(&(entry, route));
                self.expiries.insert((expiry, route));
            }
        }
    }
}
