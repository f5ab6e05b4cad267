//! When a client reads in one round trip, and whom it asks.
//!
//! A leader may answer a read once a majority has shown, after the read began, that there is no newer term.
//! Usually the leader asks for that. In a parallel read the client does: it sends the query to the leader and, at
//! the same time, asks followers for their terms. That halves the latency. It does not pay for a busy leader,
//! whose reads share one round anyway. So whenever the followers' answers were of no use, reads go the usual way
//! for a while, and then other followers are asked.
//!
//! Pure: time enters as `now`.

use std::time::Duration;

use crate::time::Time;

/// How long reads go the usual way after a parallel one has failed. It doubles with each failure in a row.
const PAUSE_MIN: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// Followers have this much time, and twice what the leader took for the last read.
const PATIENCE: Duration = Duration::from_millis(10);

/// See the [module](self).
#[derive(Debug, Default)]
pub(super) struct Parallel {
    /// Reads of either kind that are under way.
    reads: usize,
    resumes: Time,
    pause: Duration,
    /// The place of the first follower to ask.
    first: usize,
    leader_took: Duration,
}

/// How one parallel read is made.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct Plan {
    first: usize,
    /// How long followers are waited for.
    pub(super) patience: Duration,
}

impl Parallel {
    /// Counts a read until its [end](Self::end). Returns whether it is the only one.
    pub(super) fn begin(&mut self) -> bool {
        self.reads += 1;
        self.reads == 1
    }

    pub(super) fn end(&mut self) {
        self.reads -= 1;
    }

    /// None if reads go the usual way now.
    pub(super) fn plan(&self, now: Time) -> Option<Plan> {
        let patience = PATIENCE + self.leader_took * 2;
        (self.resumes <= now).then_some(Plan { first: self.first, patience })
    }

    /// Notes how long the leader took for a parallel read, and whether the followers have confirmed it.
    pub(super) fn note(&mut self, now: Time, leader_took: Duration, is_confirmed: bool) {
        self.leader_took = leader_took;
        if is_confirmed {
            self.pause = Duration::ZERO;
        } else {
            self.pause = (self.pause * 2).clamp(PAUSE_MIN, PAUSE_MAX);
            (self.resumes, self.first) = (now + self.pause, self.first.wrapping_add(1));
        }
    }
}

impl Plan {
    /// As many of the followers as are a majority with their leader.
    pub(super) fn choose<T>(self, followers: &[T]) -> impl ExactSizeIterator<Item = &T> + Clone {
        let count = followers.len();
        (0..count.div_ceil(2)).map(move |place| &followers[(self.first % count + place) % count])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Time {
        Time::from_start(Duration::from_millis(ms))
    }

    fn asked(parallel: &Parallel, ms: u64, followers: &str) -> Option<String> {
        let followers = Vec::from_iter(followers.chars());
        Some(parallel.plan(at(ms))?.choose(&followers).collect())
    }

    #[test]
    fn asks_a_majority_and_no_more() {
        let chosen = ["", "a", "ab", "abc", "abcd", "abcdef"]
            .map(|followers| asked(&Parallel::default(), 0, followers).unwrap());
        assert_eq!(chosen, ["", "a", "a", "ab", "ab", "abc"]);
    }

    /// A follower that hangs costs one read its patience, not every read.
    #[test]
    fn failure_brings_a_pause_and_other_followers() {
        let mut parallel = Parallel::default();
        parallel.note(at(0), Duration::from_millis(30), false);
        assert_eq!(asked(&parallel, 19, "ab"), None);
        assert_eq!(asked(&parallel, 20, "ab").unwrap(), "b");
        assert_eq!(parallel.plan(at(20)).unwrap().patience, Duration::from_millis(70));
        parallel.note(at(20), Duration::ZERO, false);
        assert_eq!(asked(&parallel, 59, "ab"), None, "twice as long");
        (0..100).for_each(|_| parallel.note(at(60), Duration::ZERO, false));
        assert!(asked(&parallel, 10_060, "ab").is_some());
        parallel.note(at(10_060), Duration::ZERO, true);
        parallel.note(at(10_060), Duration::ZERO, false);
        assert!(asked(&parallel, 10_080, "ab").is_some(), "a success is a new beginning");
    }
}
