//! The cluster's time under wrong, jumping and slowly answering clocks.

use super::*;

const NOON: u64 = 1_800_000_000_000;
const HOUR: u64 = 3_600_000;
const VOTERS: [u64; 3] = [1, 2, 3];

fn at(millis: u64) -> Time {
    Time::from_start(Duration::from_millis(millis))
}

/// Passes the wall clocks of members 1 to 3 at monotonic time `now` to member 1, which leads.
fn observe(clock: &mut ClusterClock, now: u64, walls: &[u64], time: u64) -> Option<Stamp> {
    observe_log(clock, now, walls, Logged { time, ahead: 0 })
}

fn observe_log(
    clock: &mut ClusterClock,
    now: u64,
    walls: &[u64],
    log_time: Logged,
) -> Option<Stamp> {
    clock.set_wall(at(now), walls[0]);
    for (peer, wall) in (2..).zip(&walls[1..]) {
        clock.measure(peer, at(now), at(now), *wall);
    }
    clock.estimate(at(now), 1, &VOTERS, log_time);
    clock.lead(at(now), log_time);
    let stamp = clock.stamp(at(now));
    clock.stamped();
    stamp
}

#[test]
fn leader_with_a_wrong_clock_stamps_the_time_of_the_majority() {
    for own in [NOON - HOUR, NOON + HOUR] {
        let mut clock = ClusterClock::default();
        let stamp = observe(&mut clock, 0, &[own, NOON, NOON], 0).unwrap();
        assert!(stamp.time.abs_diff(NOON) <= 2 && stamp.step == Some(0), "{stamp:?}");
        assert!(clock.is_outvoted(None) && !clock.is_outvoted(Some(2)));
    }
}

#[test]
fn leader_stamps_nothing_before_a_majority_has_answered() {
    assert_eq!(observe(&mut ClusterClock::default(), 0, &[NOON], 0), None);
}

#[test]
fn jump_of_the_leaders_clock_does_not_move_log_time() {
    let mut clock = ClusterClock::default();
    observe(&mut clock, 0, &[NOON; 3], 0);
    let stamp = observe(&mut clock, 50, &[NOON + HOUR], NOON);
    assert_eq!(stamp, Some(Stamp { time: NOON + 50, step: None }));
    assert!(clock.is_outvoted(None));
}

#[test]
fn log_time_steps_forward_with_a_majority_and_never_back() {
    let mut clock = ClusterClock::default();
    observe(&mut clock, 0, &[NOON; 3], 0);
    let later = NOON + HOUR;
    let forward = observe(&mut clock, 10, &[later, later, NOON], NOON);
    assert_eq!(forward, Some(Stamp { time: later, step: Some(0) }));
    let back = observe(&mut clock, 20, &[NOON + 10; 3], later);
    assert_eq!(back, Some(Stamp { time: later + 10, step: Some(HOUR) }));
}

#[test]
fn first_stamp_after_a_stall_is_a_step() {
    let mut clock = ClusterClock::default();
    for (now, step) in
        [(0, Some(0)), (9_000, None), (18_000, None), (88_000, Some(0)), (89_000, None)]
    {
        let time = NOON + now;
        assert_eq!(observe(&mut clock, now, &[time; 3], NOON), Some(Stamp { time, step }));
    }
}

#[test]
fn new_leader_continues_from_the_log() {
    let stamp = observe(&mut ClusterClock::default(), 0, &[NOON; 3], NOON + HOUR);
    assert_eq!(stamp, Some(Stamp { time: NOON + HOUR, step: Some(HOUR) }));
}

/// With one member down, two clocks cannot outvote each other.
#[test]
fn disagreement_picks_the_clock_nearest_to_the_log() {
    for other in [NOON - HOUR, NOON + HOUR] {
        let mut clock = ClusterClock::default();
        assert_eq!(observe(&mut clock, 0, &[NOON, other], NOON - 9), None, "the third may answer");
        let stamp = observe(&mut clock, 2_000, &[NOON + 2_000, other], NOON - 9);
        assert_eq!(stamp.unwrap().time, NOON + 2_000);
        assert!(clock.is_agreed() == Some(false) && !clock.is_outvoted(None));
    }
}

#[test]
fn slightly_slow_clock_is_preferred_to_one_that_is_far_ahead() {
    let mut clock = ClusterClock::default();
    let walls = [NOON, NOON + HOUR];
    observe(&mut clock, 0, &walls, NOON + 2_300);
    let stamp = observe(&mut clock, 2_000, &walls.map(|wall| wall + 2_000), NOON + 2_300);
    assert_eq!(stamp.unwrap().time, NOON + 2_300);
}

#[test]
fn idle_time_counts_after_the_clocks_were_set_back() {
    let logged = Logged { time: NOON + HOUR, ahead: HOUR };
    let start = |wall| observe_log(&mut ClusterClock::default(), 0, &[wall; 3], logged);
    assert_eq!(start(NOON + 9_000), Some(Stamp { time: NOON + HOUR + 9_000, step: Some(HOUR) }));
    let corrected = NOON + HOUR + 5;
    assert_eq!(start(corrected), Some(Stamp { time: corrected, step: Some(0) }));
}

/// A leader that was stalled reads old responses, which must not look like skew.
#[test]
fn slow_responses_show_no_skew() {
    let mut clock = ClusterClock::default();
    clock.set_wall(at(0), NOON);
    clock.measure(2, at(0), at(1_900), NOON + 1);
    clock.measure(3, at(0), at(1_900), NOON + 1_899);
    clock.estimate(at(1_900), 1, &VOTERS, Logged::default());
    assert_eq!(clock.skew(), Some(0));
}
