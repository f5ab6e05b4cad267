//! The consumer groups of a topic, with the times at which each has something to do.
//!
//! Every command ends by finding the earliest of those. One record wakes thousands of watchers, whose
//! exchanges must not each visit all the others. So the times are cached in an array.
//!
//! Pure. Invariant: any mutable access, except through [`TimedGroups::change`] and
//! [`TimedGroups::change_all`], drops the cache. No result depends on whether there is one.

use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use super::group::{GroupMap, GroupState};

const NEVER: u64 = u64::MAX;

#[derive(Clone, Debug, Default)]
pub(super) struct TimedGroups {
    map: GroupMap,
    /// In no order. It is empty, or has an item for each consumer group.
    times: Vec<GroupTimes>,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct GroupTimes {
    /// The log time of the next timeout or redelivery, and that of the idle timeout.
    pub(super) timer: u64,
    pub(super) idle: u64,
    /// The wall time at which its pause ends.
    pub(super) resumption: u64,
}

impl TimedGroups {
    /// Changes one consumer group, if it exists.
    pub(super) fn change<T>(
        &mut self,
        name: &str,
        change: impl FnOnce(&mut GroupState) -> T,
    ) -> Option<T> {
        if self.times.is_empty() {
            self.times.extend(self.map.values().map(|group| GroupTimes::of(group)));
        }
        let group = Arc::make_mut(self.map.get_mut(name)?);
        let (before, result) = (GroupTimes::of(group), change(group));
        if let Some(times) = self.times.iter_mut().find(|times| **times == before) {
            *times = GroupTimes::of(group);
        }
        Some(result)
    }

    /// Changes every consumer group, and fills the cache in the same visit.
    pub(super) fn change_all(&mut self, mut change: impl FnMut(&mut GroupState)) {
        self.times.clear();
        for group in self.map.values_mut().map(Arc::make_mut) {
            change(group);
            self.times.push(GroupTimes::of(group));
        }
    }

    /// The least of one kind of time.
    pub(super) fn earliest(&self, time: impl Fn(&GroupTimes) -> u64) -> Option<u64> {
        let cached = self.times.iter().map(&time).min();
        let found = cached.or_else(|| self.values().map(|it| time(&GroupTimes::of(it))).min());
        found.filter(|time| *time != NEVER)
    }
}

impl GroupTimes {
    fn of(group: &GroupState) -> Self {
        let paused = group.selection.as_ref().filter(|it| it.is_paused);
        Self {
            timer: group.next_timer().unwrap_or(NEVER),
            idle: group.idle_at().unwrap_or(NEVER),
            resumption: paused.map_or(NEVER, |it| it.terms.paused_until),
        }
    }
}

impl From<GroupMap> for TimedGroups {
    fn from(map: GroupMap) -> Self {
        Self { map, times: Vec::new() }
    }
}

impl Deref for TimedGroups {
    type Target = GroupMap;

    fn deref(&self) -> &GroupMap {
        &self.map
    }
}

impl DerefMut for TimedGroups {
    fn deref_mut(&mut self) -> &mut GroupMap {
        self.times.clear();
        &mut self.map
    }
}

impl PartialEq for TimedGroups {
    fn eq(&self, other: &Self) -> bool {
        self.map == other.map
    }
}

impl Eq for TimedGroups {}
