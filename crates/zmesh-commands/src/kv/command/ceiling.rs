//! The ceiling that the members' memory puts on the store's limits.
//!
//! Memory is local, but a full store must refuse the same writes on every replica. So the leader
//! writes the ceiling to the log. The configured limits are kept, and apply again when it rises.
//!
//! Pure. A change to [`Ceiling::fit`] needs a new feature level.

use super::Limits;
use crate::codec::Malformed;

/// The history gets one of this many parts, unless the keys need less than the others.
const PARTS: u64 = 5;

/// How much the smallest member can hold.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Ceiling {
    /// The size of keys, values and history together.
    pub bytes: u64,
    /// Whether an operator has set that member's memory, so that no limit may contradict it.
    pub is_explicit: bool,
}

impl Ceiling {
    /// A multiple of this gives limits in whole MiB.
    pub const STEP_BYTES: u64 = PARTS << 20;

    /// The least ceiling under which a store of `bytes` is within its quota.
    pub fn bytes_for(bytes: u64) -> u64 {
        bytes.div_ceil(PARTS - 1).saturating_mul(PARTS)
    }

    /// Lowers `limits` until they fit.
    pub fn fit(self, limits: Limits) -> Limits {
        let spare = self.bytes.saturating_sub(limits.bytes_max);
        let history_bytes_max = limits.history_bytes_max.min(spare.max(self.bytes / PARTS));
        let bytes_max = limits.bytes_max.min(self.bytes - history_bytes_max);
        Limits { bytes_max, history_bytes_max, ..limits }
    }

    /// Whether it is explicit, and lowers a limit that is not the default.
    pub fn contradicts(self, limits: Limits) -> bool {
        let all = limits.numbers().into_iter().zip(Limits::default().numbers());
        let mut all = all.zip(self.fit(limits).numbers());
        self.is_explicit && all.any(|((given, default), fitted)| given != default && fitted < given)
    }

    /// The encoded form of an optional ceiling.
    pub fn numbers(ceiling: Option<Self>) -> [u64; 2] {
        ceiling.map_or([0, 0], |it| [1 + u64::from(it.is_explicit), it.bytes])
    }

    /// The inverse of [`numbers`](Self::numbers).
    ///
    /// # Errors
    ///
    /// [`Malformed`]: the numbers describe no ceiling.
    pub fn from_numbers(numbers: [u64; 2]) -> Result<Option<Self>, Malformed> {
        match numbers {
            [0, 0] => Ok(None),
            [kind @ (1 | 2), bytes] => Ok(Some(Self { bytes, is_explicit: kind == 2 })),
            _ => Err(Malformed),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    proptest::proptest! {
        #[test]
        fn fitted_limits_use_the_ceiling_and_no_more(sizes in [0..99_u64, 0..99, 0..199]) {
            let [bytes_max, history_bytes_max, bytes] = sizes;
            let limits = Limits { bytes_max, history_bytes_max, ..Limits::default() };
            let fit = |bytes| Ceiling { bytes, is_explicit: false }.fit(limits);
            let sum = fit(bytes).bytes_max + fit(bytes).history_bytes_max;
            assert_eq!(sum, bytes.min(bytes_max + history_bytes_max));
            assert_eq!(fit(Ceiling::bytes_for(bytes_max)).bytes_max, bytes_max);
        }
    }

    #[test]
    fn only_an_explicit_limit_contradicts_an_explicit_ceiling() {
        let ceiling = Ceiling { bytes: 80 * MIB, is_explicit: true };
        let quota = |mib| Limits { bytes_max: mib * MIB, ..Limits::default() };
        assert!(!ceiling.contradicts(Limits::default()) && !ceiling.contradicts(quota(64)));
        assert!(ceiling.contradicts(quota(65)));
        assert!(!Ceiling { is_explicit: false, ..ceiling }.contradicts(quota(65)));
    }
}
