//! Tests of in-sync tracking, with simulated time.

use proptest::prelude::*;

use super::*;

const LAG_MAX: Duration = Duration::from_secs(10);
const GRACE: Duration = Duration::from_secs(1);
const TERM: u64 = 3;

fn at(ms: u64) -> Time {
    Time::from_start(Duration::from_millis(ms))
}

fn tracker() -> InSyncTracker {
    Acknowledgements::<()>::new(LAG_MAX, GRACE, Duration::from_secs(3_600)).tracker
}

/// Observes the active followers 2 and 3 with the given match indexes.
fn observe_both(tracker: &mut InSyncTracker, ms: u64, last: u64, matched: [u64; 2]) -> bool {
    let voters = [(2, matched[0], true), (3, matched[1], true)];
    tracker.observe(at(ms), TERM, last, voters.into_iter())
}

fn in_sync(tracker: &InSyncTracker) -> Vec<u64> {
    let followers = tracker.followers.iter();
    followers.filter(|(_, it)| it.is_in_sync).map(|(raft_id, _)| *raft_id).collect()
}

/// A new leader initially assumes that all followers are in sync, but only briefly: `all` writes
/// must not wait for the failed previous leader.
#[test]
fn new_leader_trusts_the_others_for_the_grace_and_no_longer() {
    let mut tracker = tracker();
    assert!(observe_both(&mut tracker, 0, 5, [0, 0]), "the first set is a change");
    assert_eq!((in_sync(&tracker), tracker.count()), (vec![2, 3], 3));
    assert!(!observe_both(&mut tracker, 1_000, 5, [5, 0]));
    assert_eq!(in_sync(&tracker), [2, 3], "the last moment of the grace");
    assert!(observe_both(&mut tracker, 1_001, 5, [5, 0]));
    assert_eq!(in_sync(&tracker), [2]);
    assert_eq!(tracker.under_replicated_since, Some(at(1_001)));
}

/// The rule is based on time: a follower with a small constant delay stays in sync at any write
/// rate.
#[test]
fn follower_that_is_always_behind_by_less_than_the_limit_stays_in_sync() {
    let mut tracker = tracker();
    for second in 0..100_u64 {
        let last = (second + 1) * 1_000;
        // After five seconds, the follower is three seconds and 3,000 entries behind.
        let matched = if second < 5 { last } else { last - 3_000 };
        observe_both(&mut tracker, second * 1_000, last, [last, matched]);
        assert_eq!(in_sync(&tracker), [2, 3], "second {second}");
    }
}

/// A stalled follower leaves the set when its last checkpoint is as old as the limit, and rejoins
/// when it has caught up.
#[test]
fn stalled_follower_leaves_at_the_limit_and_rejoins_when_caught_up() {
    let mut tracker = tracker();
    observe_both(&mut tracker, 0, 10, [10, 10]);
    let mut left = None;
    for ms in (100..=20_000).step_by(100) {
        observe_both(&mut tracker, ms, 10 + ms, [10 + ms, 10]);
        if in_sync(&tracker) == [2] && left.is_none() {
            left = Some(ms);
        }
    }
    assert_eq!(left, Some(10_100), "it had everything at 0, and the limit is 10 s");
    assert_eq!((tracker.shrinks, tracker.grows), (1, 0));
    assert_eq!(tracker.min_index(20_010), 20_010, "writes do not wait for it");

    observe_both(&mut tracker, 20_100, 20_010, [20_010, 20_009]);
    assert_eq!(in_sync(&tracker), [2], "it has not reached the checkpoint");
    assert!(observe_both(&mut tracker, 20_200, 20_010, [20_010, 20_010]));
    assert_eq!((in_sync(&tracker), tracker.grows), (vec![2, 3], 1));
    assert_eq!(tracker.under_replicated_since, None);
}

/// A dead follower of an idle leader appears caught up, but must not stay in sync: it could not
/// accept the next write.
#[test]
fn silent_follower_of_an_idle_leader_leaves_too() {
    let mut tracker = tracker();
    observe_both(&mut tracker, 0, 10, [10, 10]);
    let idle = |tracker: &mut InSyncTracker, ms| {
        let voters = [(2, 10, true), (3, 10, false)];
        tracker.observe(at(ms), TERM, 10, voters.into_iter())
    };
    idle(&mut tracker, 10_000);
    assert_eq!(in_sync(&tracker), [2, 3]);
    assert!(idle(&mut tracker, 10_001));
    assert_eq!(in_sync(&tracker), [2]);
}

/// A leader paused for a minute wrote nothing in that time, so no follower fell behind.
#[test]
fn leader_pause_does_not_count_as_follower_lag() {
    let pause_max = Duration::from_millis(150);
    let mut tracker = Acknowledgements::<()>::new(LAG_MAX, GRACE, pause_max).tracker;
    observe_both(&mut tracker, 0, 10, [10, 10]);
    observe_both(&mut tracker, 100, 20, [20, 10]);
    observe_both(&mut tracker, 60_000, 20, [20, 10]);
    assert_eq!(in_sync(&tracker), [2, 3], "it was 100 ms late, and 59,900 ms did not pass");
    for ms in (60_100..=69_900).step_by(100) {
        observe_both(&mut tracker, ms, 20, [20, 10]);
    }
    assert_eq!(in_sync(&tracker), [2, 3]);
    observe_both(&mut tracker, 70_000, 20, [20, 10]);
    assert_eq!(in_sync(&tracker), [2], "the limit resumes after the pause");
}

/// A newly added voter must catch up first, and a removed voter is no longer counted.
#[test]
fn added_and_removed_voters_change_the_set() {
    let mut tracker = tracker();
    let mut observe = |ms: u64, voters: &[(u64, u64, bool)]| {
        let changed = tracker.observe(at(ms), TERM, 10, voters.iter().copied());
        (changed, in_sync(&tracker), tracker.count(), tracker.min_index(10))
    };
    assert_eq!(observe(0, &[(2, 10, true)]), (true, vec![2], 2, 10));
    let (changed, set, _, min_index) = observe(10, &[(2, 10, true), (4, 3, true)]);
    assert_eq!((changed, set, min_index), (false, vec![2], 10), "the new voter is not counted yet");
    assert_eq!(observe(20, &[(2, 10, true), (4, 10, true)]), (true, vec![2, 4], 3, 10));
    assert_eq!(observe(30, &[(4, 10, true)]), (true, vec![4], 2, 10));
}

proptest! {
    /// For any follower behaviour, an in-sync follower was fully caught up at some point within the
    /// limit.
    #[test]
    fn in_sync_follower_was_caught_up_within_the_limit(
        steps in proptest::collection::vec((1_u64..4_000, 0_u64..5, 0_u64..8, any::<bool>()), 1..60),
    ) {
        let mut tracker = tracker();
        let mut ms = 0;
        let mut last = 0;
        let mut matched = 0;
        // Each observation time, with the leader's last index.
        let mut moments = Vec::new();
        for (step, (passed, written, taken, is_active)) in steps.into_iter().enumerate() {
            ms += passed;
            last += written;
            if is_active {
                matched = last.min(matched + taken);
            }
            moments.push((ms, last));
            tracker.observe(at(ms), TERM, last, [(2, matched, is_active)].into_iter());
            let in_grace = ms <= moments[0].0 + 1_000;
            if in_sync(&tracker) == [2] && !in_grace {
                let had = moments.iter().any(|(then, of)| then + 10_000 >= ms && matched >= *of);
                prop_assert!(had, "step {}: {} of {} at {}", step, matched, last, ms);
            }
        }
    }
}
