//! Which seeds refuse this node's key, and for how long. This distinguishes a revocation from an
//! outage, in which nobody answers, and from a restarted member that has yet to learn of the key.
//!
//! Pure.

use std::time::Duration;

use zmesh_base::{SmallMap, Time};
use zmesh_transport::transport::Address;

/// How long a seed must keep refusing. In this time members catch up, or a token file is replaced.
const GRACE: Duration = Duration::from_secs(20);
/// A refused node redials several times within this. After a longer gap, the seed was down.
const GAP_MAX: Duration = Duration::from_secs(15);

/// The refusals since the node last had a link to each seed.
#[derive(Debug, Default)]
pub(crate) struct KeyRefusals {
    /// The first and the latest refusal of each seed.
    seeds: SmallMap<Address, (Time, Time)>,
    /// Whether the last application with the join token was refused; `None` without one.
    pub(crate) is_token_refused: Option<bool>,
}

impl KeyRefusals {
    pub(crate) fn note(&mut self, now: Time, seed: &Address) {
        let (first, last) = self.seeds.entry(seed.clone()).or_insert((now, now));
        if now.saturating_since(*last) > GAP_MAX {
            *first = now;
        }
        *last = now;
    }

    /// Forgets the refusals of a seed that has accepted the key.
    pub(crate) fn forget(&mut self, seed: &Address) {
        self.seeds.remove(seed);
    }

    pub(crate) fn is_any(&self) -> bool {
        !self.seeds.is_empty() || self.is_token_refused == Some(true)
    }

    /// Whether the seed has refused throughout the grace period, and no token can change that.
    pub(crate) fn is_lasting(&self, seed: &Address) -> bool {
        let lasted = self.seeds.get(seed).map(|(first, last)| last.saturating_since(*first));
        lasted >= Some(GRACE) && self.is_token_refused != Some(false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusals_around_an_outage_do_not_add_up() {
        let mut refusals = KeyRefusals::default();
        let seed = Address::tcp("127.0.0.1", 1);
        let lasting = [0, 5, 100, 110, 120].map(|second| {
            refusals.note(Time::from_start(Duration::from_secs(second)), &seed);
            refusals.is_lasting(&seed)
        });
        assert_eq!(lasting, [false, false, false, false, true]);
        refusals.is_token_refused = Some(false);
        assert!(!refusals.is_lasting(&seed), "the application may only lack a quorum");
    }
}
