//! Whether a follower has caught up with its leader.
//!
//! Under load a follower never has all that is committed, so its lag is measured in time. It notes
//! the leader's commit index, and has caught up if it applies that entry within
//! [`in_sync_lag_max`](crate::Options::in_sync_lag_max). It then notes the next one.
//!
//! Pure.

use std::time::Duration;

use zmesh_storage::__private::leader_commit;

use super::Core;
use crate::consensus::Log;
use crate::machine::StateMachine;
use crate::time::Time;

/// The heartbeats of earlier releases do not carry the leader's commit index. After this many, a
/// follower that lacks entries has been sent some, which do.
const HEARTBEATS_AWAITED: u32 = 2;

/// Measures a follower's lag.
#[derive(Debug, Default)]
pub(super) struct FollowerLag {
    /// Since when the replica has had a leader.
    led_since: Option<Time>,
    /// The commit index that was last noted, and when.
    target: Option<(u64, Time)>,
    has_caught_up: bool,
}

impl FollowerLag {
    /// `committed` is the leader's commit index, if it is known.
    fn observe(&mut self, now: Time, applied: u64, committed: Option<u64>, lag_max: Duration) {
        let is_in_time = self.target.is_some_and(|(_, noted)| now - noted < lag_max);
        let is_reached = self.target.is_none_or(|(index, _)| applied >= index);
        match committed {
            Some(committed) if is_reached => {
                self.has_caught_up = is_in_time || applied >= committed;
                self.target = Some((committed, now));
            }
            Some(_) | None => self.has_caught_up &= is_in_time,
        }
    }

    /// Does not count the time until `now` against a replica that has caught up.
    fn excuse(&mut self, now: Time) {
        if let Some((_, noted)) = self.target.as_mut().filter(|_| self.has_caught_up) {
            *noted = now;
        }
    }
}

impl<M: StateMachine, T, L: Log> Core<M, T, L> {
    /// Whether this replica is a follower or learner that is not known to keep up with a leader.
    pub(crate) fn is_catching_up(&self) -> bool {
        !self.lag.has_caught_up && !self.is_leader()
    }

    pub(super) fn observe_lag(&mut self) {
        let now = self.now;
        let applied = self.applier.index();
        if self.is_leader() {
            self.lag =
                FollowerLag { led_since: None, target: Some((applied, now)), has_caught_up: true };
            return;
        }
        // A slow command takes as long on every member.
        if self.applier.is_forked() {
            self.lag.excuse(now);
        }
        let led_since = self.lag.led_since.unwrap_or(now);
        self.lag.led_since = self.role.has_leader().then_some(led_since);
        let awaited = self.options.consensus.heartbeat_interval.saturating_mul(HEARTBEATS_AWAITED);
        let is_known = self.lag.led_since.is_some_and(|since| now - since >= awaited)
            && self.consensus.membership().contains(self.raft_id());
        let committed = is_known.then(|| leader_commit(&self.consensus));
        self.lag.observe(now, applied, committed, self.options.in_sync_lag_max);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Observes once a second, and returns the seconds in which the follower has not caught up.
    fn behind(progress: impl Fn(u64) -> (u64, Option<u64>)) -> Vec<u64> {
        let mut lag = FollowerLag::default();
        let is_behind = |second: &u64| {
            let (applied, committed) = progress(*second);
            let now = Time::from_start(Duration::from_secs(*second));
            lag.observe(now, applied, committed, Duration::from_secs(10));
            !lag.has_caught_up
        };
        (0..60).filter(is_behind).collect()
    }

    #[test]
    fn idle_or_busy_follower_stays_caught_up() {
        assert!(behind(|_| (7, Some(7))).is_empty());
        assert_eq!(behind(|second| (100 * second, Some(100 * second + 500))), [0, 1, 2, 3, 4]);
    }

    #[test]
    fn new_follower_catches_up_only_with_what_was_committed_recently() {
        let seconds = behind(|second| (100 * second, Some(3_000 + 10 * second)));
        assert_eq!(seconds, Vec::from_iter(0..33));
    }

    #[test]
    fn follower_falls_behind_when_it_stops_applying_or_is_long_without_a_leader() {
        assert_eq!(behind(|second| (second.min(40), Some(second))), Vec::from_iter(51..60));
        let away =
            |seconds: u64| behind(|it| (7, (!(10..10 + seconds).contains(&it)).then_some(7)));
        assert_eq!((away(3), away(11)), (vec![], vec![19, 20]));
    }
}
