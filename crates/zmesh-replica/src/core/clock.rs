//! The cluster's time, and the log time that a leader derives from it.
//!
//! Replicas must expire a key at the same log entry, so a state machine reads no clock. The leader
//! writes *stamps* into the log instead, and its own wall clock may be wrong.
//!
//! Every member measures the voters' wall clocks against its own monotonic clock, and takes their
//! median as the cluster's time. A minority of wrong clocks therefore changes nothing, even if the
//! leader's is among them.
//!
//! A leader starts log time at the cluster's time. If the clocks were set back behind the log, it
//! keeps log time as far ahead of them as it was. From there it runs on the monotonic clock, so the
//! difference between two of its stamps is a measured duration. It steps forward only when a
//! majority of the wall clocks has.
//!
//! For example, in milliseconds and without measurement error, with A's clock 40 s ahead:
//!
//! ```text
//! elapsed  A       B       C       median  log time
//! 0        90,000  50,000  50,020  50,020  50,020    A leads; B and C outvote its clock
//! 2,000    92,000  52,000  52,020  52,020  52,020
//! 3,000    93,000  43,000  43,020  43,020  53,020    B and C were set back: A logs `ahead` 10,000
//! 4,000    94,000  44,000  44,020  44,020  54,020    B leads, and adds `ahead` to the median
//! ```
//!
//! A key that got a TTL of 4 s in the first row thus expires in the last.
//!
//! Pure: both clocks are passed in. Invariant: within a term, log time never decreases.

use std::time::Duration;

use zmesh_base::SmallMap;

use crate::stamp::{CLOCK_SKEW_MAX, Logged, Stamp};
use crate::time::Time;

/// Differences up to this many milliseconds come from rounding.
const RESOLUTION: i64 = 2;
/// The least difference in milliseconds for which log time steps forward. Steps restart all leases,
/// so measurement noise must not cause them.
const STEP_MIN: i64 = 100;
/// A leader that has not run for this long was frozen. It keeps its term if a majority was too.
const STALL_MIN: Duration = Duration::from_secs(15);
/// A probe that takes longer says too little about a clock.
const ROUND_TRIP_MAX: Duration = Duration::from_secs(2);
/// How long a member waits for more measurements while those it has disagree.
const DISAGREEMENT_WAIT: Duration = Duration::from_millis(1_500);

/// What a member knows about time. An offset is a clock's reading minus the monotonic clock's, in
/// milliseconds.
#[derive(Debug, Default)]
pub(super) struct ClusterClock {
    /// The offset of the local wall clock.
    own: Option<i64>,
    /// Bounds on the offsets of the other members' wall clocks, by Raft id.
    peers: SmallMap<u64, (i64, i64)>,
    estimate: Option<Estimate>,
    /// When the measurements first disagreed.
    undecided_since: Option<Time>,
    /// Log time, while this replica is the leader.
    running: Option<LeaderTime>,
    /// When it last ran as the leader, which it does at least once a second.
    led_at: Time,
}

/// The cluster's time.
#[derive(Clone, Copy, Debug)]
struct Estimate {
    offset: i64,
    /// Whether a majority of the voters' clocks is near it.
    is_agreed: bool,
}

#[derive(Clone, Copy, Debug)]
struct LeaderTime {
    offset: i64,
    /// How far log time is ahead of the cluster's time.
    ahead: u64,
    /// Whether the next stamp must announce a step.
    has_stepped: bool,
}

impl ClusterClock {
    /// Records the local wall clock. Returns whether it has moved against the monotonic clock.
    pub(super) fn set_wall(&mut self, now: Time, wall: u64) -> bool {
        let offset = signed(wall) - monotonic(now);
        let has_moved = self.own.is_none_or(|own| (own - offset).abs() > RESOLUTION);
        if has_moved {
            self.own = Some(offset);
        }
        has_moved
    }

    /// Records that a peer's wall clock read `wall` between `sent` and `now`.
    pub(super) fn measure(&mut self, peer: u64, sent: Time, now: Time, wall: u64) {
        if sent > now || now - sent > ROUND_TRIP_MAX {
            return;
        }
        // The later in the round trip the peer read its clock, the lower is its offset.
        let low = signed(wall) - monotonic(now) - RESOLUTION;
        let high = signed(wall) - monotonic(sent) + RESOLUTION;
        // A slow response must not widen what a fast one has established.
        let narrowed = self.peers.get(&peer).map(|old| (old.0.max(low), old.1.min(high)));
        self.peers.insert(peer, narrowed.filter(|(low, high)| low <= high).unwrap_or((low, high)));
    }

    /// Estimates the cluster's time from the clocks of `voters`, which may include `me`.
    pub(super) fn estimate(&mut self, now: Time, me: u64, voters: &[u64], logged: Logged) {
        self.peers.retain(|peer, _| voters.contains(peer));
        let offset = |voter: &u64| if *voter == me { self.own } else { self.offset_of(*voter) };
        let mut offsets: Vec<i64> = voters.iter().filter_map(offset).collect();
        if offsets.len() <= voters.len() / 2 {
            return;
        }
        offsets.sort_unstable();
        let median = offsets[(offsets.len() - 1) / 2];
        if offsets.iter().filter(|it| is_near(**it, median)).count() > voters.len() / 2 {
            self.estimate = Some(Estimate { offset: median, is_agreed: true });
            self.undecided_since = None;
            return;
        }
        let since = *self.undecided_since.get_or_insert(now);
        if offsets.len() == voters.len() || now - since >= DISAGREEMENT_WAIT {
            // The clock nearest to the last stamp moves time least. If that is the wrong one, it is
            // behind, and a late expiry is safer than an early one.
            let last = signed(logged.time) - signed(logged.ahead) - monotonic(now);
            let offset =
                offsets.iter().copied().min_by_key(|it| it.abs_diff(last)).unwrap_or(median);
            self.estimate = Some(Estimate { offset, is_agreed: false });
        }
    }

    /// Starts or corrects log time, on a leader.
    pub(super) fn lead(&mut self, now: Time, logged: Logged) {
        let Some(cluster) = self.estimate else { return };
        // The offset at which log time would equal the last stamp.
        let least = signed(logged.time) - monotonic(now);
        let offset = match self.running {
            // A majority of the clocks has stepped forward.
            Some(it) if cluster.is_agreed && cluster.offset - it.offset > STEP_MIN => {
                cluster.offset
            }
            Some(it) => it.offset,
            // A term starts while the clocks are behind the log.
            None if cluster.offset < least => cluster.offset + signed(logged.ahead),
            None => cluster.offset,
        }
        .max(least);
        debug_assert!(self.running.is_none_or(|it| it.offset <= offset), "log time decreases");
        // A difference within the tolerated skew counts as none.
        let ahead = Some(offset - cluster.offset).filter(|ahead| !is_near(*ahead, 0));
        let ahead = ahead.and_then(|ahead| u64::try_from(ahead).ok()).unwrap_or(0);
        let is_same = |it: LeaderTime| {
            it.offset == offset && (!cluster.is_agreed || is_near(signed(it.ahead), signed(ahead)))
        };
        // To clients, a stall is an outage like the time between two terms.
        let has_stalled = std::mem::replace(&mut self.led_at, now) + STALL_MIN <= now;
        if has_stalled || !self.running.is_some_and(is_same) {
            self.running = Some(LeaderTime { offset, ahead, has_stepped: true });
        }
        debug_assert!(self.running.is_some_and(|it| it.offset >= least), "time is behind the log");
    }

    /// Stops log time, because the term has ended.
    pub(super) fn follow(&mut self) {
        self.running = None;
    }

    /// Records that the [stamp](Self::stamp) was proposed.
    pub(super) fn stamped(&mut self) {
        if let Some(running) = &mut self.running {
            running.has_stepped = false;
        }
    }

    /// The stamp for the next proposal, if this replica leads and knows the time.
    pub(super) fn stamp(&self, now: Time) -> Option<Stamp> {
        let LeaderTime { offset, ahead, has_stepped } = self.running?;
        Some(Stamp { time: reading(now, offset), step: has_stepped.then_some(ahead) })
    }

    /// Log time on a leader, and the cluster's time on another member.
    pub(super) fn now(&self, now: Time) -> Option<u64> {
        let offset = self.running.map(|it| it.offset).or_else(|| Some(self.estimate?.offset))?;
        Some(reading(now, offset))
    }

    /// The cluster's time. Unlike log time, it follows the clocks when they are set back.
    pub(super) fn median(&self, now: Time) -> Option<u64> {
        Some(reading(now, self.estimate?.offset))
    }

    /// The local wall clock.
    pub(super) fn wall(&self, now: Time) -> Option<u64> {
        Some(reading(now, self.own?))
    }

    /// How far the local wall clock is ahead of the cluster's time, in milliseconds.
    pub(super) fn skew(&self) -> Option<i64> {
        Some(self.own? - self.estimate?.offset)
    }

    /// Whether a majority of the clocks agree, or `None` while the time is unknown.
    pub(super) fn is_agreed(&self) -> Option<bool> {
        Some(self.estimate?.is_agreed)
    }

    /// Whether a majority contradicts the clock of a peer or, with `None`, the local one.
    pub(super) fn is_outvoted(&self, peer: Option<u64>) -> bool {
        let offset = peer.map_or(self.own, |peer| self.offset_of(peer));
        let cluster = self.estimate.filter(|it| it.is_agreed);
        offset.zip(cluster).is_some_and(|(offset, cluster)| !is_near(offset, cluster.offset))
    }

    /// A peer's clock counts as equal to the local one, as far as the measurements allow. Between
    /// synchronized clocks, network delays thus cause no error.
    fn offset_of(&self, peer: u64) -> Option<i64> {
        let (low, high) = *self.peers.get(&peer)?;
        Some(self.own?.clamp(low, high))
    }
}

fn is_near(one: i64, other: i64) -> bool {
    Duration::from_millis(one.abs_diff(other)) <= CLOCK_SKEW_MAX
}

fn reading(now: Time, offset: i64) -> u64 {
    u64::try_from(monotonic(now) + offset).unwrap_or(0).max(1)
}

/// Milliseconds on the monotonic clock.
pub(super) fn monotonic(now: Time) -> i64 {
    signed(u64::try_from(now.since_start().as_millis()).unwrap_or(u64::MAX))
}

/// Limits a time, so that sums and differences of times cannot overflow.
fn signed(millis: u64) -> i64 {
    millis.min(1 << 46).cast_signed()
}

#[cfg(test)]
mod tests;
