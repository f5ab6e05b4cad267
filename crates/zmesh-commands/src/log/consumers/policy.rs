//! The retry backoff and the ordering of a consumer group.
//!
//! Pure. Replicas compute delays independently, so only operations that IEEE 754 defines exactly are
//! used.

use std::time::Duration;

use bytes::BytesMut;
use zmesh_base::internals;

use super::fields::Float;
use super::options::{TIMEOUT_MAX, as_millis};
use super::refusal::Refusal;
use crate::codec::Wire;

/// How a consumer group retries and orders its records. The ordering is fixed when the consumer
/// group is created with `Group::create_with`.
///
/// # Examples
///
/// ```
/// # mod zmesh { pub use zmesh_commands::log; }
/// use std::time::Duration;
/// use zmesh::log::groups::{Backoff, GroupPolicy};
///
/// let backoff = Backoff::new(Duration::from_millis(200)).factor(3.0);
/// let policy = GroupPolicy::default().backoff(backoff).ordered_by_key(true);
/// assert!(policy.check().is_ok());
/// ```
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Wire, serde::Serialize)]
#[non_exhaustive]
pub struct GroupPolicy {
    /// The delay before a failed delivery is retried.
    pub backoff: Backoff,
    /// Whether the records of one key are delivered one at a time, in offset order [default:
    /// false]. A dead letter then blocks its key until it is requeued and acknowledged, or dropped.
    /// Records without a key are unordered.
    pub ordered_by_key: bool,
}

/// The delay before a record is redelivered after a failure that names no delay: a
/// retried, dropped or timed-out delivery, or a lost consumer.
///
/// After attempt `n`, the delay is `initial * factor^(n - 1)`, plus jitter, and at most `maximum`.
#[derive(Clone, Copy, Debug, Wire, serde::Serialize)]
#[non_exhaustive]
pub struct Backoff {
    /// The delay after the first attempt [default: 1 s; at most `maximum`]. With zero, every retry
    /// is immediate.
    #[serde(serialize_with = "as_millis", rename = "initial_ms")]
    pub initial: Duration,
    /// The growth of the delay with each attempt [default: 2; from 1 to 1,000].
    #[wire(with = Float)]
    pub factor: f64,
    /// The longest delay [default: 1 min, or `initial` if that is longer; at most 1 day].
    #[serde(serialize_with = "as_millis", rename = "maximum_ms")]
    pub maximum: Duration,
    /// The largest fraction by which a delay is lengthened, so that records that failed together
    /// are not retried together [default: 0.2; from 0 to 1].
    #[wire(with = Float)]
    pub jitter: f64,
}

/// The policy of a consumer group, and what it currently holds back.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Wire, serde::Serialize)]
#[non_exhaustive]
pub struct PolicyStatus {
    /// The policy.
    #[serde(flatten)]
    pub policy: GroupPolicy,
    /// The keys that a dead letter blocks.
    pub blocked_keys: u64,
    /// The records that wait behind those dead letters, as far as the consumer group has read. They
    /// are part of its lag.
    pub blocked_records: u64,
    /// In a copy from an earlier release that no consumer has joined, the records that the source
    /// had finished and that are delivered again.
    #[serde(skip)]
    pub repeats: u64,
    /// Whether the consumer group is paused with `Group::pause`.
    #[wire(skip)]
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_paused: bool,
}

#[internals]
impl GroupPolicy {
    /// Sets [`backoff`](Self#structfield.backoff).
    #[must_use]
    pub const fn backoff(self, backoff: Backoff) -> Self {
        Self { backoff, ..self }
    }

    /// Sets [`ordered_by_key`](Self#structfield.ordered_by_key).
    #[must_use]
    pub const fn ordered_by_key(self, ordered_by_key: bool) -> Self {
        Self { ordered_by_key, ..self }
    }

    /// Checks that every value is in range and that durations are whole milliseconds.
    ///
    /// # Errors
    ///
    /// [`Refusal::InvalidOptions`].
    pub fn check(&self) -> Result<(), Refusal> {
        let Backoff { initial, factor, maximum, jitter } = self.backoff;
        let is_whole = |time: Duration| time.subsec_nanos().is_multiple_of(1_000_000);
        let times = initial <= maximum && maximum <= TIMEOUT_MAX;
        let ratios = (1.0..=1_000.0).contains(&factor) && (0.0..=1.0).contains(&jitter);
        let is_valid = times && ratios && is_whole(initial) && is_whole(maximum);
        if is_valid { Ok(()) } else { Err(Refusal::InvalidOptions) }
    }

    #[internal]
    pub(crate) fn put(&self, out: &mut BytesMut) {
        self.write(out);
    }
}

impl Backoff {
    /// A backoff that starts at `initial`, with defaults for the rest.
    pub fn new(initial: Duration) -> Self {
        Self { initial, factor: 2.0, maximum: initial.max(Duration::from_secs(60)), jitter: 0.2 }
    }

    /// Sets [`initial`](Self#structfield.initial), and raises the maximum to it if necessary.
    #[must_use]
    pub fn initial(self, initial: Duration) -> Self {
        Self { initial, maximum: self.maximum.max(initial), ..self }
    }

    /// Sets [`factor`](Self#structfield.factor).
    #[must_use]
    pub const fn factor(self, factor: f64) -> Self {
        Self { factor, ..self }
    }

    /// Sets [`maximum`](Self#structfield.maximum). [`Duration::MAX`] stands for one day.
    #[must_use]
    pub fn maximum(self, maximum: Duration) -> Self {
        Self { maximum: if maximum == Duration::MAX { TIMEOUT_MAX } else { maximum }, ..self }
    }

    /// Sets [`jitter`](Self#structfield.jitter).
    #[must_use]
    pub const fn jitter(self, jitter: f64) -> Self {
        Self { jitter, ..self }
    }

    /// The delay after attempt `tries`. Equal seeds give equal jitter.
    pub fn delay(&self, tries: u32, seed: u64) -> Duration {
        // `powi` may round differently on another platform.
        let mut growth = 1.0;
        let mut square = self.factor;
        let mut exponent = tries.saturating_sub(1);
        while exponent > 0 {
            if exponent % 2 == 1 {
                growth = f64::min(growth * square, GROWTH_MAX);
            }
            square = f64::min(square * square, GROWTH_MAX);
            exponent /= 2;
        }
        // Fibonacci hashing spreads consecutive seeds evenly.
        let share = u32::try_from(seed.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 32).unwrap_or(0);
        let jitter = self.jitter * f64::from(share) / f64::from(u32::MAX);
        let millis = f64::from(u32::try_from(self.initial.as_millis()).unwrap_or(u32::MAX));
        #[expect(clippy::cast_possible_truncation, reason = "the cast saturates")]
        let millis = (millis * growth * (1.0 + jitter)).ceil() as u64;
        Duration::from_millis(millis).min(self.maximum)
    }
}

impl Default for Backoff {
    fn default() -> Self {
        Self::new(Duration::from_secs(1))
    }
}

impl PartialEq for Backoff {
    fn eq(&self, other: &Self) -> bool {
        let bits = |it: &Self| (it.initial, it.factor.to_bits(), it.maximum, it.jitter.to_bits());
        bits(self) == bits(other)
    }
}

impl Eq for Backoff {}

#[internals]
impl PolicyStatus {
    #[internal]
    pub(crate) const fn new(
        policy: GroupPolicy,
        blocked_keys: u64,
        blocked_records: u64,
        repeats: u64,
    ) -> Self {
        Self { policy, blocked_keys, blocked_records, repeats, is_paused: false }
    }
}

/// A growth that takes one millisecond beyond any maximum. It keeps all products finite.
const GROWTH_MAX: f64 = 1e9;

#[cfg(test)]
mod tests {
    use super::*;

    const MILLI: Duration = Duration::from_millis(1);

    #[test]
    fn delay_grows_by_the_factor_up_to_the_maximum() {
        let backoff = Backoff::new(MILLI * 100).factor(1.5).maximum(MILLI * 400).jitter(0.0);
        let delays = [1, 2, 3, 4, 5, u32::MAX].map(|tries| backoff.delay(tries, 7).as_millis());
        assert_eq!(delays, [100, 150, 225, 338, 400, 400]);
        assert_eq!(Backoff::new(Duration::ZERO).delay(u32::MAX, 7), Duration::ZERO);
    }

    #[test]
    fn jitter_spreads_delays_and_never_shortens_one() {
        let delays = (0..100).map(|seed| Backoff::default().delay(1, seed).as_millis());
        let delays = std::collections::BTreeSet::from_iter(delays);
        assert!(delays.len() > 50 && delays.iter().all(|delay| (1_000..=1_200).contains(delay)));
    }

    #[test]
    fn values_out_of_range_are_rejected() {
        let good = Backoff::default();
        for bad in [
            good.factor(0.9),
            good.factor(f64::NAN),
            good.jitter(-0.1),
            good.jitter(1.1),
            good.maximum(MILLI),
            good.maximum(TIMEOUT_MAX + MILLI),
            Backoff::new(MILLI / 2),
        ] {
            assert_eq!(GroupPolicy::default().backoff(bad).check(), Err(Refusal::InvalidOptions));
        }
    }
}
