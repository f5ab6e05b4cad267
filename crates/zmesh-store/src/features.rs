//! Which features the store has when it evaluates a command or query.
//!
//! The features that came with the replicated clock apply from the first stamp in the log. So they
//! are part of the state, and queries, which know no agreed level, see the same as commands. Later
//! ones only change how the store writes, and depend on the level of the entry.
//!
//! Pure.

use zmesh_base::feature::Feature;

use crate::kv::command::LogTime;
use crate::replica::Effects;

/// The features that the state shows. The default has none.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct StoreFeatures {
    has_clock: bool,
    level: u32,
}

impl StoreFeatures {
    /// The features of a store whose clock reads `time`, at an agreed level.
    pub(crate) fn at(time: LogTime, level: u32) -> Self {
        Self { has_clock: time.now > 0, level }
    }

    /// Whether the store has one of the features that came with its clock, or later.
    pub(crate) fn has(self, feature: Feature) -> bool {
        debug_assert!(feature.level() >= Feature::LogTime.level(), "{feature:?} needs no clock");
        self.has_clock && (came_with_clock(feature) || feature.is_enabled_at(self.level))
    }

    /// Whether a command may use a feature of any level.
    pub(crate) fn allows(self, feature: Feature, effects: &Effects) -> bool {
        if came_with_clock(feature) {
            self.has_clock
        } else {
            feature == Feature::Initial || feature.is_enabled_at(effects.level())
        }
    }
}

const fn came_with_clock(feature: Feature) -> bool {
    feature.level() == Feature::LogTime.level()
}
