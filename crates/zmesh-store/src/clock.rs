//! The time at which a command or query is evaluated.
//!
//! Pure.

use std::cell::Cell;

use crate::features::StoreFeatures;
use crate::kv::command::LogTime;

/// A reading of the clock, which notes whether a result depends on time that is not in the log.
#[derive(Debug, Default)]
pub(crate) struct ClockReading {
    pub(crate) time: LogTime,
    /// The last stamp in the log.
    logged: u64,
    is_ahead_of_log: Cell<bool>,
}

impl ClockReading {
    /// The reading for a query at `now`, or for a command if that is `None`.
    pub(crate) fn new(logged: LogTime, now: Option<u64>) -> Self {
        let time = LogTime { now: logged.now.max(now.unwrap_or(0)), ..logged };
        Self { time, logged: logged.now, is_ahead_of_log: Cell::new(false) }
    }

    /// The time in milliseconds since the Unix epoch.
    pub(crate) fn wall(&self) -> u64 {
        self.time.to_wall(self.time.now)
    }

    /// The features for a query, which changes nothing and so may use all.
    pub(crate) fn features(&self) -> StoreFeatures {
        StoreFeatures::at(self.time, zmesh_base::feature::LEVEL_MAX)
    }

    pub(crate) fn is_past(&self, expiry: Option<u64>) -> bool {
        let past = expiry.filter(|expiry| self.time.is_past(*expiry));
        if past.is_some_and(|expiry| expiry >= self.logged) {
            self.is_ahead_of_log.set(true);
        }
        past.is_some()
    }

    /// Whether a key was found expired that the log does not yet show as expired.
    pub(crate) fn is_ahead_of_log(&self) -> bool {
        self.is_ahead_of_log.get()
    }
}
