//! Drives the replicated clock: probes the voters' clocks, and proposes ticks for due timers.
//!
//! Pure.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;

use super::Core;
use super::clock::{ClusterClock, monotonic};
use super::snapshot_transfer::{FrameContent, PeerFrame};
use crate::consensus::Log;
use crate::error::ReplicaError;
use crate::feature::LEVEL_FLOOR;
use crate::machine::StateMachine;
use crate::stamp::Stamp;
use crate::time::{Time, earliest};
use crate::wal::Point;

/// How often a member that knows the time measures the other clocks.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// The least time between two ticks that nothing waits for, in milliseconds. Each costs a sync.
const TICK_SPACING: u64 = 10;
/// For how long reads may overtake a command whose TTL is already running.
const OVERTAKING_MAX: Duration = Duration::from_millis(50);

/// The state of the replicated clock on one replica.
#[derive(Debug, Default)]
pub(super) struct Stamping {
    clock: ClusterClock,
    /// The monotonic time at which the wall clock was last read.
    read_at: Time,
    probe_due: Time,
    frames: Vec<(u64, Bytes)>,
    /// The index and log time of this leader's last tick.
    last_tick: (u64, u64),
    /// The last index and the time of each proposal that may start a TTL, oldest first.
    timed: VecDeque<(u64, Time)>,
    /// When a tick that could not be proposed is tried again.
    tick_retry: Time,
    /// The warning that was last logged.
    warning: Option<&'static str>,
}

impl Stamping {
    /// Forgets what belongs to a term.
    pub(super) fn end_term(&mut self) {
        self.clock.follow();
        self.last_tick = (0, 0);
        self.timed.clear();
    }

    /// Records that the current stamp was proposed.
    pub(super) fn stamped(&mut self) {
        self.clock.stamped();
    }

    /// Whether a majority contradicts the clock of a peer or, with `None`, the local one.
    pub(super) fn is_outvoted(&self, peer: Option<u64>) -> bool {
        self.clock.is_outvoted(peer)
    }

    pub(super) fn take_frames(&mut self) -> Vec<(u64, Bytes)> {
        std::mem::take(&mut self.frames)
    }
}

impl<M: StateMachine, T, L: Log> Core<M, T, L> {
    /// Passes in the wall clock, in milliseconds since the Unix epoch, as read at `now`. Call it
    /// before the frames and the turn of that instant. A core without a wall clock stamps nothing.
    pub fn set_wall(&mut self, now: Time, wall: u64) {
        self.stamping.read_at = now;
        if self.machine.takes_stamps() && self.stamping.clock.set_wall(now, wall) {
            self.estimate_time();
        }
    }

    /// How far the wall clock is ahead of the cluster's time, in milliseconds.
    pub(crate) fn clock_skew(&self) -> Option<i64> {
        self.stamping.clock.skew().filter(|_| self.has_clock())
    }

    /// The cluster's time, in milliseconds since the Unix epoch.
    pub(crate) fn cluster_time(&self, now: Time) -> Option<u64> {
        self.stamping.clock.median(now).filter(|_| self.has_clock())
    }

    /// Whether the state machine takes stamps, and the driver has passed in the wall clock.
    pub(super) fn has_wall(&self) -> bool {
        self.stamping.clock.wall(self.now).is_some()
    }

    fn has_clock(&self) -> bool {
        self.has_wall() && self.level() >= LEVEL_FLOOR
    }

    /// The current log time, as far as this replica knows it.
    pub(super) fn log_now(&self) -> Option<u64> {
        let now = self.now.max(self.stamping.read_at);
        self.stamping.clock.now(now).filter(|_| self.has_clock())
    }

    /// Whether this leader's commands and reads must wait: for the [floor](super::levels), for
    /// enough voters to report their clocks, or for the stamps of earlier terms to be applied.
    pub(super) fn holds_operations(&self) -> bool {
        let is_current = self.applier.point().term == self.consensus.term();
        let knows_time = is_current && self.stamping.clock.is_agreed().is_some();
        self.awaits_floor() || (!knows_time && self.is_leader() && self.has_wall())
    }

    /// The stamp for the next proposal.
    pub(super) fn stamp(&mut self) -> Option<Stamp> {
        if !self.is_leader() || !self.has_clock() || self.holds_operations() {
            return None;
        }
        self.stamping.clock.lead(self.now, self.machine.log_time()?);
        self.stamping.clock.stamp(self.now)
    }

    /// Sends the probes and proposes the tick that are due.
    pub(super) fn run_clock(&mut self) {
        if !self.has_clock() {
            return;
        }
        if self.stamping.probe_due <= self.now {
            self.estimate_time();
            let interval = match self.stamping.clock.is_agreed() {
                Some(_) => PROBE_INTERVAL,
                None => self.options.consensus.heartbeat_interval,
            };
            self.stamping.probe_due = self.now + interval;
            let sent = monotonic(self.now).cast_unsigned();
            for voter in self.voters() {
                self.send_clock_frame(voter, FrameContent::Probe { sent });
            }
        }
        if self.stamp().is_some()
            && self.tick_due().is_some_and(|due| due <= self.now)
            && self.propose_tick(self.may_tick_on_remainder()).is_err()
        {
            self.stamping.tick_retry = self.now + self.options.consensus.heartbeat_interval;
        }
    }

    /// When [`run_clock`](Self::run_clock) has work.
    pub(super) fn clock_due(&self) -> Option<Time> {
        earliest(self.has_clock().then_some(self.stamping.probe_due), self.tick_due())
    }

    /// Makes sure that a tick with the current time is in the log, and returns its index.
    pub(super) fn require_tick(&mut self) -> Result<u64, ReplicaError> {
        match self.stamping.last_tick {
            (index, time) if index > self.applier.index() && Some(time) >= self.log_now() => {
                Ok(index)
            }
            // The proposal is sent in the next turn.
            _ => self.propose_tick(false).inspect(|_| self.has_more = true),
        }
    }

    /// Records that the commands up to `index`, which were just proposed, may start a TTL.
    pub(super) fn proposed_ttl(&mut self, index: u64) {
        let timed = &mut self.stamping.timed;
        timed.drain(..timed.partition_point(|(index, _)| *index <= self.applier.index()));
        timed.push_back((index, self.now));
    }

    /// The index of a stalled command that reads must wait for. A read that saw the old value now
    /// would show that the command takes effect later, with a part of its TTL used up.
    pub(super) fn stalled_ttl(&self) -> Option<u64> {
        let timed = &self.stamping.timed;
        let stalled = timed.partition_point(|(_, time)| *time + OVERTAKING_MAX < self.now);
        let (index, _) = *timed.get(stalled.checked_sub(1)?)?;
        // Reads must also work while the log cannot grow.
        (index > self.applier.index() && !self.space.is_full() && self.quorum_has_space())
            .then_some(index)
    }

    /// Answers or records a probe. Returns false if the frame is of another kind.
    pub(super) fn handle_clock_frame(&mut self, frame: &PeerFrame) -> bool {
        let now = self.now.max(self.stamping.read_at);
        if let FrameContent::Probe { sent } = frame.content {
            if let Some(wall) = self.stamping.clock.wall(now) {
                self.send_clock_frame(frame.from, FrameContent::Clock { probed: sent, wall });
            }
            return true;
        }
        let FrameContent::Clock { probed, wall } = frame.content else { return false };
        let sent = Time::from_start(Duration::from_millis(probed));
        self.stamping.clock.measure(frame.from, sent, now, wall);
        self.estimate_time();
        true
    }

    /// When the leader next proposes a tick.
    fn tick_due(&self) -> Option<Time> {
        let first = self.machine.next_timer(0).filter(|_| !self.proposals.holds_back())?;
        let Stamp { time: now, step } = self.stamping.clock.stamp(self.now)?;
        let (index, last) = self.stamping.last_tick;
        let due = match (index > self.applier.index(), !self.proposals.has_queued()) {
            // A step restarts the leases, which must not wait for the next command.
            _ if step.is_some() => now,
            // A tick ahead of queued commands shares their sync, and keeps the deletion of an
            // expired key apart from a write that creates it again.
            (true, false) => self.machine.next_timer(last)?,
            (true, true) => return None,
            (false, true) if first > last => first.max(last + TICK_SPACING),
            (false, _) => first,
        };
        let due = self.now + Duration::from_millis(due.saturating_sub(now));
        Some(due.max(self.stamping.tick_retry))
    }

    fn propose_tick(&mut self, may_use_remainder: bool) -> Result<u64, ReplicaError> {
        let stamp = self.stamp().ok_or_else(|| self.not_leader())?;
        let tick = stamp.attach(&[]);
        if !may_use_remainder {
            self.check_quorum_space().and_then(|()| self.space.check())?;
        }
        self.may_propose_any(&tick)?;
        let (index, _) = self.consensus.propose(vec![tick]).map_err(|_| self.not_leader())?;
        self.stamping.clock.stamped();
        self.stamping.last_tick = (index, stamp.time);
        Ok(index)
    }

    fn estimate_time(&mut self) {
        let me = self.raft_id();
        let voters = self.voters();
        let now = self.now.max(self.stamping.read_at);
        let log_time = self.machine.log_time();
        let Stamping { clock, warning, .. } = &mut self.stamping;
        clock.estimate(now, me, &voters, log_time.unwrap_or_default());
        let found = match clock.is_agreed() {
            Some(false) => Some("clock skew: no majority of the voters' clocks agree"),
            _ if clock.is_outvoted(None) => Some("clock skew: this clock differs from the others"),
            _ => None,
        };
        match (std::mem::replace(warning, found) == found, found) {
            (true, _) => {}
            (false, Some(found)) => tracing::warn!(skew_ms = clock.skew(), "{found}; check NTP"),
            (false, None) => tracing::info!("this clock agrees with the others again"),
        }
    }

    fn voters(&self) -> Vec<u64> {
        let voters = self.consensus.membership().members().filter(|member| member.voter);
        voters.map(|voter| voter.raft_id).collect()
    }

    fn send_clock_frame(&mut self, to: u64, content: FrameContent) {
        let cluster = self.consensus.cluster();
        let from = self.raft_id();
        if to != from {
            let frame =
                PeerFrame { cluster, from, to, point: Point { index: 0, term: 0 }, content };
            self.stamping.frames.push((to, frame.encode()));
        }
    }
}
