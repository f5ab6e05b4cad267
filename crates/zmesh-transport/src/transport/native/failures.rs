//! Rate-limits failed handshakes per IP address. Each costs cryptographic work, so after too many
//! failures new connections from that address are temporarily rejected.
//!
//! Pure: time is passed in as `now`. Successful handshakes do not count. A peer that shares its
//! address with an attacker may need several attempts.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use zmesh_base::SmallMap;

/// Leaky bucket parameters: the time for one failure to drain, and the capacity per address.
const WEIGHT: Duration = Duration::from_millis(50);
const FAILURES_MAX: u32 = 40;
/// Maximum tracked addresses. Beyond this, those with the fewest failures are evicted.
const ADDRESSES_MAX: usize = 4_096;

/// A leaky bucket of failed handshakes for each address.
#[derive(Debug, Default)]
pub(super) struct Failures {
    /// When each address's bucket will be empty.
    clear_at: SmallMap<IpAddr, Instant>,
}

impl Failures {
    /// Whether connections from this address are accepted.
    pub(super) fn may_try(&self, now: Instant, from: IpAddr) -> bool {
        let clear_at = self.clear_at.get(&bucket_key(from));
        clear_at.is_none_or(|at| at.saturating_duration_since(now) < WEIGHT * FAILURES_MAX)
    }

    /// Records a failed handshake from this address.
    pub(super) fn note(&mut self, now: Instant, from: IpAddr) {
        self.add(now, from, WEIGHT);
    }

    /// Records a [lookup](super::lookup). It is no failure, but costs work and proves no key.
    pub(super) fn note_lookup(&mut self, now: Instant, from: IpAddr) {
        self.add(now, from, WEIGHT / 10);
    }

    fn add(&mut self, now: Instant, from: IpAddr, weight: Duration) {
        if self.clear_at.len() >= ADDRESSES_MAX {
            self.evict(now);
        }
        let clear_at = self.clear_at.entry(bucket_key(from)).or_insert(now);
        *clear_at = (*clear_at).max(now) + weight;
    }

    fn evict(&mut self, now: Instant) {
        self.clear_at.retain(|_, at| *at > now);
        if self.clear_at.len() >= ADDRESSES_MAX {
            let least =
                self.clear_at.iter().min_by_key(|(_, at)| **at).map(|(address, _)| *address);
            if let Some(least) = least {
                self.clear_at.remove(&least);
            }
        }
    }
}

/// The bucket key of an address. All addresses in an IPv6 /64 share one bucket, because a host
/// usually controls the whole prefix.
fn bucket_key(from: IpAddr) -> IpAddr {
    match from {
        IpAddr::V4(_) => from,
        IpAddr::V6(address) => IpAddr::from((u128::from(address) >> 64 << 64).to_be_bytes()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(start: Instant, ms: u64) -> Instant {
        start + Duration::from_millis(ms)
    }

    #[expect(clippy::disallowed_methods, reason = "any instant will do")]
    fn start() -> Instant {
        Instant::now()
    }

    /// A burst of forty and then twenty per second are accepted, and other addresses are
    /// unaffected.
    #[test]
    fn address_that_fails_too_often_is_rejected_temporarily() {
        let mut failures = Failures::default();
        let start = start();
        let [one, other] = [[10, 0, 0, 1], [10, 0, 0, 2]].map(IpAddr::from);
        let mut accepted = |from_ms: u64, to_ms: u64| {
            let tries = (from_ms..to_ms).step_by(10).filter(|ms| {
                let may = failures.may_try(at(start, *ms), one);
                if may {
                    failures.note(at(start, *ms), one);
                }
                may
            });
            tries.count()
        };
        let first = accepted(0, 1_000);
        assert!((59..=61).contains(&first), "{first}");
        let later = accepted(1_000, 11_000);
        assert!((195..=205).contains(&later), "{later}");
        assert!(failures.may_try(at(start, 11_000), other));
        assert!(failures.may_try(at(start, 14_000), one));
    }

    /// When the table is full, the worst offenders are evicted last. An IPv6 /64 counts as one
    /// address.
    #[test]
    fn tracked_addresses_are_bounded() {
        let mut failures = Failures::default();
        let start = start();
        let worst = IpAddr::from([192, 168, 0, 1]);
        (0..FAILURES_MAX).for_each(|_| failures.note(start, worst));
        for number in 0..10_000_u32 {
            failures.note(start, IpAddr::from((0x0a00_0000 + number).to_be_bytes()));
        }
        assert!(failures.clear_at.len() <= ADDRESSES_MAX);
        assert!(!failures.may_try(start, worst));
        let of_one = |host: u128| IpAddr::from((0xfd00_u128 << 112 | host).to_be_bytes());
        (0..FAILURES_MAX).for_each(|host| failures.note(start, of_one(u128::from(host))));
        assert!(!failures.may_try(start, of_one(77)));
    }
}
