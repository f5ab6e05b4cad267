//! The tunnels of a node, and when each is probed or closed.
//!
//! Pure. Invariant: a node has dialed at most one tunnel to each name.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use zmesh_base::{NodeId, Time, earliest};
use zmesh_transport::transport::{LinkId, Route};

use super::window::Window;
use super::wire::{Endpoint, Packet, PacketKind, Path, WindowCounts};
use crate::link::table::millis;
use crate::relay::unreached::REROUTE_WAIT;
use crate::rights::permissions::Behalf;

/// Set in the id of a tunnel, and in that of no dialed link.
pub(super) const TUNNEL_BIT: u64 = 1 << 63;
/// The time between two checks of all tunnels while any waits, and otherwise.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
pub(super) const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// How long an end waits without progress before it asks for an answer.
const PROBE_INTERVAL: Duration = Duration::from_millis(300);
/// The longest wait after probes that nobody has answered.
const PROBE_INTERVAL_MAX: Duration = Duration::from_secs(2);
/// A path that leaves a probe unanswered for this long competes with all others.
const STALLED_AFTER: Duration = Duration::from_millis(500);
/// A drain does not wait for the acknowledgement of a node that has been silent for this long.
const SILENT_AFTER: Duration = Duration::from_secs(2);
/// A dialer closes a tunnel that it has not used for this long.
const IDLE_MAX: Duration = Duration::from_secs(60);

/// The id of the tunnel that a route stands for.
#[inline]
pub(crate) fn tunnel_of(route: Route) -> Option<u64> {
    match route {
        Route::Upstream(LinkId(id)) if id & TUNNEL_BIT != 0 => Some(id),
        Route::Downstream(_) | Route::Upstream(_) => None,
    }
}

pub(super) fn route_of(id: u64) -> Route {
    Route::Upstream(LinkId(id))
}

/// This node's end of a tunnel.
#[derive(Debug)]
pub(super) struct Tunnel {
    pub(super) peer: NodeId,
    pub(super) own: Endpoint,
    pub(super) other: Endpoint,
    pub(super) is_dialed: bool,
    pub(super) is_local: bool,
    pub(super) window: Window,
    /// The path in use, its epoch, and the link on which it starts.
    pub(super) path: Path,
    pub(super) epoch: u32,
    pub(super) link: Option<Route>,
    /// The paths that lead to the other end now, best first.
    pub(super) paths: Vec<Path>,
    /// Whether a relay has failed since the last packet. The other end may then be reconnecting.
    pub(super) is_detached: bool,
    /// Whether the node waits for the acknowledgements in order to stop.
    pub(super) is_hurried: bool,
    /// As whom the last packet was sent.
    pub(super) identities: Option<Behalf>,
    /// Within a site, a name proves nothing, so the tunnel stays with the first identity.
    pub(super) owner: Option<NodeId>,
    /// When a packet last arrived.
    pub(super) heard: Time,
    /// When the first probe since then was sent.
    pub(super) asked: Option<Time>,
    /// When the window last moved or stopped being empty, or a probe was sent.
    pub(super) moved: Time,
}

/// What a tunnel needs at a check.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum TunnelUpkeep {
    Nothing,
    Wait,
    Probe,
    Close,
}

impl Tunnel {
    /// A tunnel that this node dials, unless the other end has an id.
    pub(super) fn new(now: Time, peer: NodeId, [own, other]: [Endpoint; 2], path: Path) -> Self {
        Self {
            peer,
            own,
            other,
            is_dialed: other.id == 0,
            is_local: false,
            window: Window::new(),
            path,
            epoch: 0,
            link: None,
            paths: Vec::new(),
            is_detached: false,
            is_hurried: false,
            identities: None,
            owner: None,
            heard: now,
            asked: None,
            moved: now,
        }
    }

    /// Whether the acceptor has answered. A segment that is repeated must name the acceptor's id.
    /// Otherwise a late copy could open the tunnel anew, and be handled twice.
    pub(super) fn is_open(&self) -> bool {
        self.other.id != 0
    }

    /// Whether a new segment may be sent, if the window were `extra` bytes larger.
    pub(super) fn takes_segment(&self, extra: usize) -> bool {
        let has_space = !self.window.is_behind() && self.window.has_space(extra);
        self.is_open() && self.link.is_some() && has_space
    }

    pub(super) fn is_stalled(&self, now: Time) -> bool {
        let after = if self.is_hurried { PROBE_INTERVAL } else { STALLED_AFTER };
        self.is_detached || self.asked.is_some_and(|asked| asked + after <= now)
    }

    pub(super) fn packet(&self, now: Time, progress: WindowCounts, data: Bytes) -> Packet {
        Packet {
            kind: PacketKind::Data,
            is_to_dialer: !self.is_dialed,
            is_local: self.is_local,
            from: self.own,
            to: self.other,
            epoch: self.epoch,
            sent_ms: millis(now),
            progress,
            path: self.path.clone(),
            data,
        }
    }

    /// `is_busy` says whether messages are queued for the tunnel, or await a reply from it.
    pub(super) fn upkeep(&self, now: Time, is_busy: bool, ghost_timeout: Duration) -> TunnelUpkeep {
        let is_busy = is_busy || !self.window.is_empty();
        // While there is a route, the relays vouch that the other end lives.
        let is_unrouted = self.paths.is_empty();
        let is_lost = is_unrouted && self.asked.is_some_and(|asked| asked + ghost_timeout <= now);
        if is_lost || self.is_dialed && !is_busy && self.moved + IDLE_MAX <= now {
            TunnelUpkeep::Close
        } else if !(is_busy || is_unrouted || self.heard + 2 * IDLE_MAX <= now) {
            TunnelUpkeep::Nothing
        } else if now < self.moved + self.probe_interval() {
            TunnelUpkeep::Wait
        } else {
            TunnelUpkeep::Probe
        }
    }

    /// Unanswered probes may be waiting in a busy relay, where further ones would only lengthen the
    /// queue. A relay that reports a broken path has let go of them.
    fn probe_interval(&self) -> Duration {
        match self.asked {
            Some(asked) if !self.is_detached && !self.is_hurried => {
                let unanswered = self.moved.saturating_since(asked);
                (unanswered / 2).clamp(PROBE_INTERVAL, PROBE_INTERVAL_MAX)
            }
            Some(_) | None => PROBE_INTERVAL,
        }
    }
}

/// The tunnels of a node, by their ids.
#[derive(Debug, Default)]
pub(crate) struct Tunnels {
    pub(super) all: BTreeMap<u64, Tunnel>,
    pub(super) dialed: BTreeMap<NodeId, u64>,
    /// By the dialer and its id.
    pub(super) accepted: BTreeMap<(NodeId, u64), u64>,
    pub(super) check_at: Option<Time>,
}

impl Tunnels {
    pub(super) fn insert(&mut self, tunnel: Tunnel) {
        let peer = tunnel.peer.clone();
        let id = tunnel.own.id;
        if tunnel.is_dialed {
            let former = self.dialed.insert(peer, id);
            debug_assert!(former.is_none(), "at most one tunnel is dialed to each name");
        } else {
            self.accepted.insert((peer, tunnel.other.id), id);
        }
        self.all.insert(id, tunnel);
    }

    pub(super) fn remove(&mut self, id: u64) -> Option<Tunnel> {
        let tunnel = self.all.remove(&id)?;
        if tunnel.is_dialed {
            self.dialed.remove(&tunnel.peer);
        } else {
            self.accepted.remove(&(tunnel.peer.clone(), tunnel.other.id));
        }
        Some(tunnel)
    }

    pub(super) fn ids(&self) -> Vec<u64> {
        self.all.keys().copied().collect()
    }

    pub(super) fn check_soon(&mut self, now: Time) {
        self.check_at = earliest(self.check_at, Some(now + CHECK_INTERVAL));
    }

    pub(crate) fn poll_timeout(&self) -> Option<Time> {
        self.check_at
    }

    /// The dialed tunnel to a node, while a path leads there.
    #[inline(always)]
    pub(crate) fn route(&self, to: &str) -> Option<(&NodeId, Route)> {
        let tunnel = self.all.get(self.dialed.get(to)?)?;
        if tunnel.paths.is_empty() {
            return None;
        }
        Some((&tunnel.peer, route_of(tunnel.own.id)))
    }

    /// Whether a node of this site has just lost its last route, and is not known to be gone.
    pub(crate) fn awaits_route(&self, now: Time) -> bool {
        self.all.values().any(|tunnel| {
            let is_recent = tunnel.asked.is_none_or(|asked| now < asked + REROUTE_WAIT);
            tunnel.is_dialed && tunnel.is_local && tunnel.paths.is_empty() && is_recent
        })
    }

    /// The link on which the packets of a tunnel leave.
    pub(crate) fn link_of(&self, id: u64) -> Option<Route> {
        self.all.get(&id)?.link
    }

    /// The link on which messages to a node leave, and the number of their relays.
    pub(crate) fn current_path(&self, to: &NodeId) -> Option<(Route, usize)> {
        let tunnel = self.all.get(self.dialed.get(to)?)?;
        Some((tunnel.link?, tunnel.path.relays()))
    }

    /// As whom messages arrive in a tunnel; `None` if it is closed.
    pub(crate) fn identities(&self, id: u64) -> Option<&Option<Behalf>> {
        Some(&self.all.get(&id)?.identities)
    }

    /// Whether the responsive nodes have acknowledged everything.
    pub(crate) fn is_drained(&self) -> bool {
        self.all.values().all(|tunnel| {
            // Each probe advances `moved`, which thus stands for the current time.
            let is_silent = tunnel.asked.is_some_and(|asked| asked + SILENT_AFTER <= tunnel.moved);
            tunnel.window.is_empty() || is_silent
        })
    }
}

#[cfg(test)]
mod tests {
    use zmesh_base::Incarnation;

    use super::*;

    /// The milliseconds at which a busy tunnel is probed during ten seconds without an answer.
    fn probes(is_detached: bool) -> Vec<u128> {
        let [own, relay, peer] = ["a", "relay", "b"].map(|name| name.parse::<NodeId>().unwrap());
        let path = Path::new(&own, &[relay], &peer);
        let ends = [1, 0].map(|id| Endpoint { incarnation: Incarnation(1), id });
        let mut tunnel = Tunnel::new(Time::ZERO, peer, ends, path.clone());
        tunnel.paths = vec![path];
        tunnel.is_detached = is_detached;
        let mut probes = Vec::new();
        for check in 1..=100 {
            let now = Time::ZERO + CHECK_INTERVAL * check;
            if tunnel.upkeep(now, true, Duration::from_secs(10)) == TunnelUpkeep::Probe {
                tunnel.asked = tunnel.asked.or(Some(now));
                tunnel.moved = now;
                probes.push(now.since_start().as_millis());
            }
        }
        probes
    }

    /// The first three find another path as soon as the current one counts as stalled.
    #[test]
    fn unanswered_probes_back_off() {
        assert_eq!(probes(false), [300, 600, 900, 1_200, 1_700, 2_400, 3_500, 5_100, 7_100, 9_100]);
    }

    /// The other end may reconnect at any time, and nothing else would tell.
    #[test]
    fn probes_of_a_broken_path_keep_their_interval() {
        assert_eq!(probes(true), Vec::from_iter((1..=33).map(|probe| probe * 300)));
    }
}
