//! The consumer groups of a topic by name, with their [summary](super::summary).
//!
//! A bucket can have thousands of watchers, so a command must visit only those that it concerns.
//!
//! Pure. Invariant: every change updates the summary. The filter of a consumer group and the subject
//! that it pushes to change only while it is removed.

use std::ops::{Bound, Deref, DerefMut};
use std::sync::Arc;

use super::group::{GroupMap, GroupState};
use super::summary::{GroupFacts, GroupSummary};

/// Finding a consumer group by its name costs about as much as passing so many.
const LOOKUP_VISITS: usize = 8;

#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(super) struct GroupRoster {
    map: GroupMap,
    summary: GroupSummary,
}

/// A consumer group that is being changed. Dropping this updates the summary.
pub(super) struct GroupGuard<'a> {
    name: &'a str,
    group: &'a mut GroupState,
    before: GroupFacts,
    summary: &'a mut GroupSummary,
}

impl GroupRoster {
    pub(super) fn summary(&self) -> &GroupSummary {
        &self.summary
    }

    pub(super) fn insert(&mut self, name: String, group: GroupState) {
        self.remove(&name);
        self.summary.add(&name, &group);
        self.map.insert(name, Arc::new(group));
    }

    pub(super) fn remove(&mut self, name: &str) -> Option<Arc<GroupState>> {
        self.map.remove(name).inspect(|group| self.summary.remove(name, group))
    }

    pub(super) fn get_mut(&mut self, name: &str) -> Option<GroupGuard<'_>> {
        let mut later = self.map.range_mut::<str, _>((Bound::Included(name), Bound::Unbounded));
        let (name, group) = later.next().filter(|(found, _)| *found == name)?;
        Some(GroupGuard::new(name, group, &mut self.summary))
    }

    pub(super) fn change_each(
        &mut self,
        names: &[Arc<str>],
        mut change: impl FnMut(&mut GroupState),
    ) {
        for name in names {
            if let Some(mut group) = self.get_mut(name) {
                change(&mut group);
            }
        }
    }

    /// Visits all consumer groups, and changes some.
    pub(super) fn change_where(
        &mut self,
        is_wanted: impl Fn(&GroupState) -> bool,
        mut change: impl FnMut(&str, &mut GroupState),
    ) {
        for (name, group) in self.map.iter_mut().filter(|(_, group)| is_wanted(group)) {
            change(name, &mut GroupGuard::new(name, group, &mut self.summary));
        }
    }

    pub(super) fn change_all(&mut self, change: impl FnMut(&str, &mut GroupState)) {
        self.change_where(|_| true, change);
    }

    /// Changes the consumer groups that need a certain record of this subject.
    pub(super) fn change_near(
        &mut self,
        subject: &[u8],
        needs: impl Fn(&GroupState) -> bool,
        mut change: impl FnMut(&mut GroupState),
    ) {
        let many = self.len() / LOOKUP_VISITS;
        if many == 0 || self.summary.near(subject).nth(many).is_some() {
            return self.change_where(needs, |_, group| change(group));
        }
        let found = self.near(subject).filter(|(_, group)| needs(group));
        let mut names = Vec::from_iter(found.map(|(name, _)| Arc::clone(name)));
        names.sort_unstable();
        names.dedup();
        self.change_each(&names, change);
    }

    /// See [`GroupSummary::near`].
    pub(super) fn near(&self, subject: &[u8]) -> impl Iterator<Item = (&Arc<str>, &GroupState)> {
        self.summary.near(subject).filter_map(|name| Some((name, &**self.map.get(&**name)?)))
    }
}

impl From<GroupMap> for GroupRoster {
    fn from(map: GroupMap) -> Self {
        let mut summary = GroupSummary::default();
        map.iter().for_each(|(name, group)| summary.add(name, group));
        Self { map, summary }
    }
}

impl Deref for GroupRoster {
    type Target = GroupMap;

    fn deref(&self) -> &GroupMap {
        &self.map
    }
}

impl<'a> GroupGuard<'a> {
    fn new(name: &'a str, group: &'a mut Arc<GroupState>, summary: &'a mut GroupSummary) -> Self {
        Self { name, before: GroupFacts::of(group), group: Arc::make_mut(group), summary }
    }
}

impl Deref for GroupGuard<'_> {
    type Target = GroupState;

    fn deref(&self) -> &GroupState {
        self.group
    }
}

impl DerefMut for GroupGuard<'_> {
    fn deref_mut(&mut self) -> &mut GroupState {
        self.group
    }
}

impl Drop for GroupGuard<'_> {
    fn drop(&mut self) {
        self.summary.update(self.name, &self.before, &GroupFacts::of(self.group));
    }
}
