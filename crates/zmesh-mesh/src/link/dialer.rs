//! The dialing side of a link: performs the handshake, sends heartbeats and detects link failure.
//!
//! A connected socket does not identify the other side, so a link is up only from the listener's
//! [`System::Welcome`] until the first goodbye, heartbeat timeout, lost connection or refusal. A
//! lost link recovers automatically: the transport reconnects, and every reconnect starts a new
//! handshake.
//!
//! ```text
//! Down --Ready--> Handshake --Welcome--> Joined       Closed, GiveUp, Stop --> Ended
//!   ^---NotReady-----'  ^--Goodbye, ghost, refusal--'
//! ```
//!
//! Pure: time enters as `now`, effects leave through [`Dialer::poll_output`]. Invariants: `Joined`
//! and `Left` outputs alternate, starting with `Joined`, and [`Dialer::listener`] is `Some` exactly
//! between them. There is no output after `Ended`.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use zmesh_base::backoff::{ExponentialBackoff, jitter};
use zmesh_base::{NodeId, Time};

use super::heartbeat::Heartbeat;
use super::identity::{Identity, LeaveReason, PeerInfo, labels_within_limits};
use crate::wire::handshake::{Handshake, RefuseReason};
use crate::wire::system::{KnownPeers, LabelsUpdate, Ping, System};

/// Number of time slots in a ping interval. Ping times are rounded down to a slot.
const PING_SLOTS: u32 = 50;
/// Maximum backoff before an unanswered handshake is retried.
const HANDSHAKE_BACKOFF_MAX: Duration = Duration::from_secs(10);
/// Retry delay after a goodbye, or after a refusal that only time or an operator can resolve.
const REFUSED_WAIT: Duration = Duration::from_secs(30);
/// How long a node whose name was taken lets the holder return to a restarted listener first. It is
/// twice the transports' longest delay between two connection attempts.
const HOLDER_HEAD_START: Duration = Duration::from_secs(2);

/// The state machine of one outbound link. The [module](self) documents its phases.
#[derive(Debug)]
pub struct Dialer {
    identity: Arc<Identity>,
    heartbeat: Heartbeat,
    rng: fastrand::Rng,
    phase: Phase,
    /// Consecutive unanswered handshakes.
    unanswered: u32,
    /// Whether the last handshake was refused because another process holds the name.
    is_name_taken: bool,
    /// Number of pings sent on this link.
    pings: u64,
    /// When the last `Hello` was sent, and the identity last announced.
    last_hello: Option<(Time, Arc<Identity>)>,
    outputs: VecDeque<Output>,
}

impl Dialer {
    /// Creates a dialer whose transport has not connected yet. `rng` adds jitter to retries.
    pub fn new(identity: Arc<Identity>, heartbeat: Heartbeat, rng: fastrand::Rng) -> Self {
        Self {
            identity,
            heartbeat,
            rng,
            phase: Phase::Down,
            unanswered: 0,
            is_name_taken: false,
            pings: 0,
            last_hello: None,
            outputs: VecDeque::new(),
        }
    }

    /// Handles one input; its effects are read with [`Self::poll_output`].
    ///
    /// [`Input::Timeout`] may be passed at any time and only does what is due. Pass received
    /// messages first; otherwise a pause of this process is mistaken for a silent peer.
    pub fn handle(&mut self, now: Time, input: Input) {
        match (&self.phase, input) {
            (Phase::Ended, _) => {}
            (_, Input::Alive) => self.alive(now),
            (_, Input::Closed { reason }) => {
                self.event(DialerEvent::Closed { reason });
                self.leave(LeaveReason::Closed);
                self.phase = Phase::Ended;
            }
            (_, Input::Identity(identity)) => {
                self.identity = identity;
                self.announce_changes(now);
            }
            (_, Input::NotReady) => {
                self.event(DialerEvent::NotReady);
                self.leave(LeaveReason::ConnectionLost);
                self.phase = Phase::Down;
            }
            (_, Input::Ready) => {
                self.leave(LeaveReason::ConnectionLost);
                self.event(DialerEvent::Ready);
                let wait = if self.is_name_taken { HOLDER_HEAD_START } else { Duration::ZERO };
                self.schedule_handshake(now, wait);
                self.timeout(now);
            }
            (_, Input::Stop) => self.stop(),
            // By rule 4 of the transport contract, no message arrives while the link is down.
            (Phase::Down, Input::System(_)) => {}
            (Phase::Handshake { .. } | Phase::Joined(_), Input::System(message)) => {
                self.system(now, message);
            }
            (_, Input::Timeout) => self.timeout(now),
        }
    }

    /// Returns the next effect. Effects must be performed in this order.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// When [`Input::Timeout`] is due; `None` while only external input can change the state.
    pub fn poll_timeout(&self) -> Option<Time> {
        match &self.phase {
            Phase::Down | Phase::Ended => None,
            Phase::Handshake { hello_at, timeout_at } => Some(*hello_at.min(timeout_at)),
            Phase::Joined(joined) => Some(joined.ping_at.min(joined.ghost_at)),
        }
    }

    /// The listener, while it is joined. An envelope with a different incarnation is not from this
    /// listener.
    pub fn listener(&self) -> Option<&PeerInfo> {
        match &self.phase {
            Phase::Joined(joined) => Some(&joined.listener),
            Phase::Down | Phase::Ended | Phase::Handshake { .. } => None,
        }
    }

    /// Whether the listener has been silent long enough for another process to take over its name.
    pub fn is_silent(&self, now: Time) -> bool {
        let Phase::Joined(joined) = &self.phase else { return true };
        let left = joined.ghost_at.saturating_since(now);
        left + self.heartbeat.takeover_after() <= self.heartbeat.ghost_timeout
    }

    /// Ends the link because the listener is silent, and starts a new handshake.
    fn give_up(&mut self, now: Time) {
        if self.listener().is_some() {
            self.leave(LeaveReason::Ghost);
            self.schedule_handshake(now, Duration::ZERO);
            self.timeout(now);
        }
    }

    /// Says goodbye if the link is up, and postpones the next handshake by `wait`.
    pub fn step_aside(&mut self, now: Time, wait: Duration) {
        if self.listener().is_some() {
            self.send(System::Goodbye);
        }
        if matches!(self.phase, Phase::Handshake { .. } | Phase::Joined(_)) {
            self.leave(LeaveReason::Stopped);
            self.schedule_handshake(now, wait);
        }
    }

    /// Whether the link has ended: it was closed, permanently refused or stopped.
    pub fn is_ended(&self) -> bool {
        matches!(self.phase, Phase::Ended)
    }

    fn system(&mut self, now: Time, message: System) {
        match message {
            System::Goodbye => {
                self.leave(LeaveReason::Goodbye);
                // The connection normally closes next. If it stays open, the listener may resume
                // later.
                self.schedule_handshake(now, REFUSED_WAIT);
            }
            System::HelloAgain => self.hello_again(now),
            System::Labels(update) => self.labels(now, update),
            System::Peers(known) => {
                if self.listener().is_some() {
                    self.alive(now);
                    self.outputs.push_back(Output::Peers(known));
                }
            }
            System::Pong(pong) => {
                self.alive(now);
                self.compare_revision(now, pong.revision);
            }
            System::Refuse(refusal) => self.refused(now, refusal.reason),
            System::Welcome(handshake) => self.welcome(now, handshake),
            // Only dialers send these; ignore them from a listener.
            System::Hello(_) | System::Ping(_) => {}
        }
    }

    fn welcome(&mut self, now: Time, handshake: Handshake) {
        if let Err(reason) = self.identity.admits(&handshake) {
            // The listener considers us joined. Send a goodbye so that it need not wait for the
            // ghost timeout.
            self.send(System::Goodbye);
            self.refused(now, reason);
            return;
        }
        let revision = handshake.revision;
        let listener = PeerInfo::from(handshake);
        match &mut self.phase {
            Phase::Joined(joined) if same_incarnation(&joined.listener, &listener) => {
                joined.ghost_at = self.heartbeat.ghost_at(now);
                joined.revision = revision;
                if joined.listener != listener {
                    joined.listener = listener.clone();
                    self.labels_changed(listener);
                }
            }
            Phase::Down | Phase::Ended | Phase::Handshake { .. } | Phase::Joined(_) => {
                self.leave(LeaveReason::Superseded);
                self.join(now, listener, revision);
            }
        }
        self.announce_changes(now);
    }

    /// Stores the listener and schedules pings before the join is reported.
    fn join(&mut self, now: Time, listener: PeerInfo, revision: u64) {
        debug_assert!(self.listener().is_none(), "`Joined` and `Left` alternate");
        self.unanswered = 0;
        self.is_name_taken = false;
        self.phase = Phase::Joined(JoinedListener {
            listener: listener.clone(),
            revision,
            ping_at: self.next_ping(now),
            ghost_at: self.heartbeat.ghost_at(now),
        });
        let node = listener.node.clone();
        self.outputs.push_back(Output::Joined(listener));
        self.event(DialerEvent::ServerJoined { node });
    }

    /// Reports the end of the link if it was up. The caller sets the next phase.
    fn leave(&mut self, reason: LeaveReason) {
        if !matches!(self.phase, Phase::Joined(_)) {
            return;
        }
        if let Phase::Joined(joined) = std::mem::replace(&mut self.phase, Phase::Down) {
            self.outputs.push_back(Output::Left(reason));
            self.event(DialerEvent::ServerLeft { node: joined.listener.node, reason });
        }
    }

    fn refused(&mut self, now: Time, reason: RefuseReason) {
        self.event(DialerEvent::Refused { reason });
        self.leave(LeaveReason::Refused);
        self.is_name_taken = reason == RefuseReason::DuplicateId;
        match retry_wait(reason, &self.heartbeat) {
            Some(wait) => {
                let wait = jitter(wait, self.rng.f64());
                self.schedule_handshake(now, wait);
            }
            None => {
                self.phase = Phase::Ended;
                self.outputs.push_back(Output::GiveUp(reason));
            }
        }
    }

    /// Repeats the handshake because one side lost track of the other. The link stays joined,
    /// because the listener is assumed to be unchanged until its `Welcome` shows otherwise. This
    /// does not count as activity, so a listener that never sends `Welcome` still times out.
    fn hello_again(&mut self, now: Time) {
        // One handshake answers all the requests for it that were already on their way.
        let pause = self.heartbeat.ping_interval / 2;
        let is_recent =
            self.last_hello.as_ref().is_some_and(|(at, _)| now.saturating_since(*at) < pause);
        if self.listener().is_some() && !is_recent {
            self.hello(now);
        }
    }

    /// Repeats the handshake if a labels update was lost; the next welcome carries the labels.
    fn compare_revision(&mut self, now: Time, revision: u64) {
        if let Phase::Joined(joined) = &self.phase
            && joined.revision < revision
        {
            self.hello_again(now);
        }
    }

    fn labels(&mut self, now: Time, update: LabelsUpdate) {
        self.alive(now);
        let Phase::Joined(joined) = &mut self.phase else { return };
        if update.revision <= joined.revision || !labels_within_limits(&update.labels) {
            return;
        }
        joined.revision = update.revision;
        if joined.listener.labels != update.labels {
            joined.listener.labels = update.labels;
            let listener = joined.listener.clone();
            self.labels_changed(listener);
        }
    }

    fn labels_changed(&mut self, listener: PeerInfo) {
        let node = listener.node.clone();
        self.outputs.push_back(Output::Labels(listener));
        self.event(DialerEvent::ServerLabels { node });
    }

    /// Sends a joined listener the changes to our identity since it was last announced. An address
    /// change needs a new `Hello`, the only message that carries the address. Repeating a `Hello`
    /// is harmless.
    fn announce_changes(&mut self, now: Time) {
        let Phase::Joined(_) = self.phase else { return };
        let Some((_, announced)) = &mut self.last_hello else { return };
        if announced.address != self.identity.address {
            self.hello(now);
        } else if announced.revision < self.identity.revision {
            *announced = Arc::clone(&self.identity);
            let update = self.identity.labels_update();
            self.send(System::Labels(update));
        }
    }

    fn stop(&mut self) {
        if !matches!(self.phase, Phase::Down) {
            self.send(System::Goodbye);
        }
        self.leave(LeaveReason::Stopped);
        self.phase = Phase::Ended;
    }

    fn alive(&mut self, now: Time) {
        if let Phase::Joined(joined) = &mut self.phase {
            joined.ghost_at = joined.ghost_at.max(self.heartbeat.ghost_at(now));
        }
    }

    fn timeout(&mut self, now: Time) {
        match &self.phase {
            Phase::Down | Phase::Ended => {}
            Phase::Handshake { hello_at, timeout_at } => {
                let hello_at = *hello_at;
                let timeout_at = *timeout_at;
                if now >= timeout_at {
                    self.handshake_timed_out(now);
                } else if now >= hello_at {
                    self.hello(now);
                    let hello_at = now + self.heartbeat.ping_interval;
                    self.phase = Phase::Handshake { hello_at, timeout_at };
                }
            }
            Phase::Joined(_) => self.ping_or_expire(now),
        }
    }

    fn ping_or_expire(&mut self, now: Time) {
        let next_ping = self.next_ping(now);
        let Phase::Joined(joined) = &mut self.phase else { return };
        let due = joined.ping_at.min(joined.ghost_at);
        if now.saturating_since(due) > self.heartbeat.ping_interval {
            // This process was paused, so the listener may only seem silent. Ping once more before
            // timing out.
            joined.ghost_at = joined.ghost_at.max(now + self.heartbeat.ping_interval);
        }
        if now >= joined.ghost_at {
            self.give_up(now);
        } else if now >= joined.ping_at {
            joined.ping_at = next_ping;
            self.pings += 1;
            let number = self.pings;
            let revision = self.identity.revision;
            self.send(System::Ping(Ping { number, revision, ticks: 0 }));
        }
    }

    /// Returns a time one ping interval from now, rounded down to a slot. The pings of all links
    /// share a few slots, so a node with many links does not wake up separately for each link.
    fn next_ping(&self, now: Time) -> Time {
        let slot = self.heartbeat.ping_interval / PING_SLOTS;
        let at = (now + self.heartbeat.ping_interval).since_start();
        let past = at.as_nanos().checked_rem(slot.as_nanos()).unwrap_or(0);
        Time::from_start(at - Duration::from_nanos(u64::try_from(past).unwrap_or(0)))
    }

    fn handshake_timed_out(&mut self, now: Time) {
        self.event(DialerEvent::HandshakeTimeout);
        let first = self.heartbeat.ping_interval;
        let longest = HANDSHAKE_BACKOFF_MAX;
        let wait = ExponentialBackoff { first, longest }.delay(self.unanswered, self.rng.f64());
        self.unanswered = self.unanswered.saturating_add(1);
        self.schedule_handshake(now, wait);
    }

    fn schedule_handshake(&mut self, now: Time, wait: Duration) {
        let hello_at = now + wait;
        let timeout_at = hello_at + self.heartbeat.handshake_timeout;
        self.phase = Phase::Handshake { hello_at, timeout_at };
    }

    fn hello(&mut self, now: Time) {
        self.last_hello = Some((now, Arc::clone(&self.identity)));
        let handshake = self.identity.handshake();
        self.send(System::Hello(handshake));
    }

    fn send(&mut self, message: System) {
        debug_assert!(!self.is_ended(), "a link that has ended sends nothing");
        self.outputs.push_back(Output::Send(message));
    }

    fn event(&mut self, event: DialerEvent) {
        self.outputs.push_back(Output::Event(event));
    }
}

/// An input to a [`Dialer`].
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Input {
    /// A valid non-system envelope arrived from the joined listener.
    Alive,
    /// The transport closed the link permanently.
    Closed {
        /// A human-readable reason.
        reason: String,
    },
    /// Our labels or our address changed.
    Identity(Arc<Identity>),
    /// The connection broke; the transport is dialing again.
    NotReady,
    /// The connection is established.
    Ready,
    /// Disconnect from this listener.
    Stop,
    /// A system message arrived on this link.
    System(System),
    /// The time returned by [`Dialer::poll_timeout`] has been reached.
    Timeout,
}

/// An effect requested by a [`Dialer`].
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Output {
    /// A notification for observers; no action is required.
    Event(DialerEvent),
    /// The refusal is final: disconnect, and avoid dialing this address again.
    GiveUp(RefuseReason),
    /// The listener is routable from here on.
    Joined(PeerInfo),
    /// The listener announced new labels or a new address.
    Labels(PeerInfo),
    /// The listener is not routable from here on; requests in flight to it have failed.
    Left(LeaveReason),
    /// The listener sent its list of known peers.
    Peers(KnownPeers),
    /// Send this on the link. Drop it if the transport does not accept it: important messages are
    /// repeated.
    Send(System),
}

/// A link event, for observers.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum DialerEvent {
    /// The transport closed the link permanently.
    Closed {
        /// A human-readable reason.
        reason: String,
    },
    /// The handshake timed out and will be retried.
    HandshakeTimeout,
    /// The connection broke; pings have stopped.
    NotReady,
    /// The connection is established; the handshake starts.
    Ready,
    /// The listener refused us, or we refused it.
    Refused {
        /// The reason for the refusal.
        reason: RefuseReason,
    },
    /// The handshake is complete.
    ServerJoined {
        /// The listener.
        node: NodeId,
    },
    /// The listener announced new labels.
    ServerLabels {
        /// The listener.
        node: NodeId,
    },
    /// The link is down.
    ServerLeft {
        /// The listener.
        node: NodeId,
        /// Why the link went down.
        reason: LeaveReason,
    },
}

#[derive(Debug)]
enum Phase {
    /// No connection.
    Down,
    /// Ended permanently.
    Ended,
    /// Connected but not yet welcomed. Holds the times of the next `Hello` and of the handshake
    /// timeout.
    Handshake { hello_at: Time, timeout_at: Time },
    /// The link is up.
    Joined(JoinedListener),
}

#[derive(Debug)]
struct JoinedListener {
    listener: PeerInfo,
    /// Revision of the labels last received from this incarnation of the listener.
    revision: u64,
    ping_at: Time,
    /// When the listener times out unless a message from it arrives first.
    ghost_at: Time,
}

fn same_incarnation(a: &PeerInfo, b: &PeerInfo) -> bool {
    a.node == b.node && a.incarnation == b.incarnation
}

/// The delay before retrying the handshake after a refusal; `None` if the refusal is final.
fn retry_wait(reason: RefuseReason, heartbeat: &Heartbeat) -> Option<Duration> {
    match reason {
        // The name is usually held by our previous incarnation, and is free after 1.5 ping
        // intervals.
        RefuseReason::DuplicateId => Some(heartbeat.ping_interval.min(REFUSED_WAIT)),
        RefuseReason::Application
        | RefuseReason::Capacity
        | RefuseReason::Key
        | RefuseReason::Outdated
        | RefuseReason::Stale
        | RefuseReason::Stopping => Some(REFUSED_WAIT),
        RefuseReason::Cluster
        | RefuseReason::Itself
        | RefuseReason::Malformed
        | RefuseReason::Version => None,
    }
}

#[cfg(test)]
mod tests;
