//! Options as callers give them, in which [`Duration::MAX`] means no limit.
//!
//! Pure.

use std::time::Duration;

use super::consumers::{GroupOptions, TIMEOUT_MAX};
use super::{AGE_MAX, Compaction, TopicOptions};

/// Options that may contain [`Duration::MAX`].
pub(super) trait Normalized {
    /// Replaces [`Duration::MAX`] with values that can be stored.
    fn normalized(self) -> Self;
}

impl Normalized for TopicOptions {
    fn normalized(self) -> Self {
        let longest = |time| if time == Duration::MAX { AGE_MAX } else { time };
        let compaction = self.compaction.map(|it| Compaction {
            after: longest(it.after),
            tombstones_for: longest(it.tombstones_for),
            ..it
        });
        Self { age: self.age.filter(|age| *age != Duration::MAX), compaction, ..self }
    }
}

impl Normalized for GroupOptions {
    fn normalized(self) -> Self {
        let longest = |timeout| if timeout == Duration::MAX { TIMEOUT_MAX } else { timeout };
        let [ack_timeout, session_timeout] = [self.ack_timeout, self.session_timeout].map(longest);
        Self { ack_timeout, session_timeout, ..self }
    }
}
