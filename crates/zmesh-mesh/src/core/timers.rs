//! Everything that a node does by itself, without a message or a call.
//!
//! Each part of the core keeps its own deadlines. The driver sleeps until the earliest of them.

use zmesh_base::{Time, earliest};

use super::Core;
use crate::discovery;
use crate::error::RequestError;
use crate::link::{dialer, listener};

/// What can become due.
#[derive(Clone, Copy, Debug)]
enum Timer {
    /// The deadline of a request has passed.
    Request,
    /// The listener looks for ghosts: dialers that have been silent for the ghost timeout.
    Ghost,
    /// A dialer sends a ping, repeats its handshake, or finds that its listener is a ghost.
    Ping,
    /// A dialed link is closed, after it has had time to send its goodbye.
    HangUp,
    /// Discovery dials an address, forgets one, or sends its list.
    Discovery,
    /// The known nodes are compared with those of a peer.
    Gossip,
    /// A link that has left a message unanswered is checked.
    Silence,
    /// A node that gossip lists still has no link, so relays are asked for routes.
    Unreached,
    /// Tunnels are probed or closed.
    Tunnel,
}

impl Timer {
    /// Visits all timers in the order in which they fire. The driver asks for the next one in every
    /// turn, and unlike a loop, this always compiles to straight code.
    #[inline(always)]
    fn each(mut visit: impl FnMut(Self)) {
        visit(Self::Request);
        visit(Self::Ghost);
        visit(Self::Ping);
        visit(Self::HangUp);
        visit(Self::Discovery);
        visit(Self::Gossip);
        visit(Self::Silence);
        visit(Self::Unreached);
        visit(Self::Tunnel);
    }
}

impl<T> Core<T> {
    /// When [`handle_timeout`](Self::handle_timeout) is next due.
    pub(crate) fn poll_timeout(&self) -> Option<Time> {
        if self.stopped {
            return None;
        }
        let mut next = None;
        Timer::each(
            #[inline(always)]
            |timer| next = earliest(next, self.due(timer)),
        );
        next
    }

    /// Does all work that is due.
    pub(crate) fn handle_timeout(&mut self, now: Time) {
        Timer::each(|timer| {
            if self.due(timer).is_some_and(|due| due <= now) {
                self.fire(now, timer);
            }
        });
    }

    #[inline(always)]
    fn due(&self, timer: Timer) -> Option<Time> {
        match timer {
            Timer::Request => self.requests.next_deadline(),
            Timer::Ghost => self.listener.poll_timeout(),
            Timer::Ping => self.dialers.next_timeout(),
            Timer::HangUp => self.dialers.next_hang_up(),
            Timer::Discovery => self.discovery.poll_timeout(),
            Timer::Gossip => self.gossip.poll_timeout(),
            Timer::Silence => self.silence.poll_timeout(),
            Timer::Unreached => self.unreached.poll_timeout(),
            Timer::Tunnel => self.tunnels.poll_timeout(),
        }
    }

    fn fire(&mut self, now: Time, timer: Timer) {
        match timer {
            Timer::Request => {
                while let Some(request) = self.requests.poll_expired(now) {
                    let error =
                        RequestError::Timeout { peer: request.peer, after: request.timeout };
                    self.resolve(request.caller, Err(error));
                }
            }
            Timer::Ghost => self.listener_input(now, listener::Input::Timeout),
            Timer::Ping => {
                while let Some(link) = self.dialers.poll_expired(now) {
                    self.dialer_input(now, link, dialer::Input::Timeout);
                }
            }
            Timer::HangUp => {
                while let Some(link) = self.dialers.poll_hang_up(now) {
                    self.close_link(link);
                }
            }
            Timer::Discovery => {
                self.discovery.handle(now, discovery::Input::Timeout);
                self.drain_discovery(now);
            }
            Timer::Gossip => self.compare_lists(now),
            Timer::Silence => self.check_silent_links(now),
            Timer::Unreached => self.check_unreached(now),
            Timer::Tunnel => self.check_tunnels(now),
        }
    }
}
