//! Decides when a client reads in one round trip, and which followers it contacts.
//!
//! A leader may serve a read once a majority has confirmed, after the read started, that there is
//! no newer term. Usually the leader collects this confirmation. In a parallel read the client
//! collects it instead: it sends the query to the leader and concurrently requests the terms of
//! followers, which halves the latency. This does not help on a busy leader, whose reads already
//! share one confirmation round. Whenever the followers' responses go unused or fail to confirm a
//! read, the client falls back to regular reads for a while and then tries other followers.
//!
//! Pure: time enters as `now`.

use std::time::Duration;

use zmesh_base::Time;
use zmesh_base::backoff::ExponentialBackoff;

/// How long regular reads are used after a parallel read fails.
const BACKOFF: ExponentialBackoff = ExponentialBackoff::from_millis(20, 10_000);
/// The base timeout for followers. Twice the leader's last read latency is added.
const FOLLOWER_TIMEOUT: Duration = Duration::from_millis(10);

/// A client's state for choosing between parallel and regular reads.
#[derive(Debug, Default)]
pub(super) struct Parallel {
    /// The number of in-flight reads of either kind.
    reads: usize,
    resumes: Time,
    /// The number of consecutive parallel reads that have failed.
    failures: u32,
    /// The position of the first follower to contact.
    first: usize,
    leader_latency: Duration,
}

/// The parameters of one parallel read.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct ParallelPlan {
    first: usize,
    /// The timeout for the followers' responses.
    pub(super) timeout: Duration,
}

impl Parallel {
    /// Registers an in-flight read until [`end`](Self::end) is called. Returns whether no other
    /// read is in flight.
    pub(super) fn begin(&mut self) -> bool {
        self.reads += 1;
        self.reads == 1
    }

    pub(super) fn end(&mut self) {
        self.reads -= 1;
    }

    /// Plans a parallel read. Returns `None` while backing off to regular reads.
    pub(super) fn plan(&self, now: Time) -> Option<ParallelPlan> {
        let timeout = FOLLOWER_TIMEOUT + self.leader_latency * 2;
        (self.resumes <= now).then_some(ParallelPlan { first: self.first, timeout })
    }

    /// Records the leader's latency for a parallel read, and whether the followers confirmed it.
    pub(super) fn note(&mut self, now: Time, leader_latency: Duration, is_confirmed: bool) {
        self.leader_latency = leader_latency;
        if is_confirmed {
            self.failures = 0;
        } else {
            self.resumes = now + BACKOFF.without_jitter(self.failures);
            self.failures = self.failures.saturating_add(1);
            self.first = self.first.wrapping_add(1);
        }
    }
}

impl ParallelPlan {
    /// Picks enough followers to form a majority with the leader.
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

    /// A hung follower delays one read by the timeout, not every read.
    #[test]
    fn failure_backs_off_and_rotates_followers() {
        let mut parallel = Parallel::default();
        parallel.note(at(0), Duration::from_millis(30), false);
        assert_eq!(asked(&parallel, 19, "ab"), None);
        assert_eq!(asked(&parallel, 20, "ab").unwrap(), "b");
        assert_eq!(parallel.plan(at(20)).unwrap().timeout, Duration::from_millis(70));
        parallel.note(at(20), Duration::ZERO, false);
        assert_eq!(asked(&parallel, 59, "ab"), None, "twice as long");
        (0..100).for_each(|_| parallel.note(at(60), Duration::ZERO, false));
        assert!(asked(&parallel, 10_060, "ab").is_some());
        parallel.note(at(10_060), Duration::ZERO, true);
        parallel.note(at(10_060), Duration::ZERO, false);
        assert!(asked(&parallel, 10_080, "ab").is_some(), "a success resets the backoff");
    }
}
