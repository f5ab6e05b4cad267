//! Which features the store has when it evaluates a command or query.
//!
//! The features that came with the replicated clock apply from the first stamp in the log. So they
//! are part of the state, and queries, which know no agreed level, see the same as commands.
//!
//! Pure.

use zmesh_base::feature::Feature;

use crate::kv::command::LogTime;
use crate::replica::Effects;

/// The features that the state shows. The default has none.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct StoreFeatures {
    has_clock: bool,
}

impl StoreFeatures {
    /// The features of a store whose clock reads `time`.
    pub(super) fn at(time: LogTime) -> Self {
        Self { has_clock: time.now > 0 }
    }

    /// Whether the store has one of the features that came with its clock.
    pub(super) fn has(self, feature: Feature) -> bool {
        debug_assert!(came_with_clock(feature), "{feature:?} depends on the agreed level");
        self.has_clock
    }

    /// Whether a command may use a feature of any level.
    pub(super) fn allows(self, feature: Feature, effects: &Effects) -> bool {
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
