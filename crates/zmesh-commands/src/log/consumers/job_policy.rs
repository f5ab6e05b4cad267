//! What the workers of a queue have asked its consumer group to do for all of them.
//!
//! Pure.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::options::TIMEOUT_MAX;
use super::refusal::Refusal;
use crate::codec::Wire;

/// The limits on the jobs of a consumer group, and whether it announces those that die.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize, Wire)]
#[serde(default, deny_unknown_fields)]
#[wire(ensure = |it: &Self| it.check().is_ok())]
pub struct JobPolicy {
    /// How many attempts may start in the whole consumer group.
    pub rate: Option<Rate>,
    /// How many attempts may start for each key.
    pub key_rate: Option<Rate>,
    /// How many jobs of one key may be in flight.
    pub key_concurrency: Option<u32>,
    /// Whether each new dead letter is listed until a worker has enqueued the job of its hook.
    pub announces_deaths: bool,
}

/// The most attempts that start within any period of a certain length.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize, Wire)]
#[serde(deny_unknown_fields)]
pub struct Rate {
    jobs: u32,
    period_ms: u64,
}

/// What keeps a consumer group from starting a job, other than busy workers.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Wire)]
pub enum Obstacle {
    /// The consumer group is paused.
    #[wire(tag = 0)]
    Paused,
    /// It has no consumer.
    #[wire(tag = 1)]
    NoWorker,
    /// It has started as many attempts as this rate allows.
    #[wire(tag = 2)]
    Rate(Rate),
    /// The same for the key of the job.
    #[wire(tag = 3)]
    KeyRate(Rate),
    /// This many jobs of its key are running, which is the limit.
    #[wire(tag = 4)]
    KeyConcurrency(u32),
}

impl JobPolicy {
    /// Checks that every limit lets some job start.
    ///
    /// # Errors
    ///
    /// [`Refusal::InvalidOptions`].
    pub fn check(&self) -> Result<(), Refusal> {
        let is_valid = |it: &Rate| it.jobs > 0 && it.period_ms > 0 && it.period() <= TIMEOUT_MAX;
        let are_valid = self.rate.iter().chain(&self.key_rate).all(is_valid);
        (are_valid && self.key_concurrency != Some(0)).then_some(()).ok_or(Refusal::InvalidOptions)
    }

    /// Whether the consumer group must know the keys of its records.
    pub const fn limits_keys(&self) -> bool {
        self.key_rate.is_some() || self.key_concurrency.is_some()
    }
}

impl Rate {
    /// At least one job, in a period from a millisecond to a day.
    pub fn new(jobs: u32, period: Duration) -> Self {
        Self { jobs, period_ms: u64::try_from(period.as_millis()).unwrap_or(u64::MAX) }
    }

    /// The number of attempts.
    pub const fn jobs(self) -> u32 {
        self.jobs
    }

    /// The length of the period.
    pub const fn period(self) -> Duration {
        Duration::from_millis(self.period_ms)
    }

    /// The same in milliseconds.
    pub const fn period_ms(self) -> u64 {
        self.period_ms
    }
}
