//! Shell: Copies the cursors and consumer groups of a mirrored topic.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{MirrorError, What, target};
use crate::log::control::{Action, GroupPosition};
use crate::log::groups::{DeadLetter, GroupError, GroupPolicy, GroupStatus, PolicyStatus};
use crate::log::{Error, Topic};

/// Every this many rounds, positions are sent even if they are unchanged: a local cursor or
/// consumer group that was in their way may have been deleted.
const ROUNDS_PER_REFRESH: u32 = 20;

/// The positions of the source's readers at one time.
#[derive(Default)]
pub(super) struct Positions {
    cursors: Vec<(String, u64)>,
    groups: BTreeMap<String, (GroupStatus, Vec<DeadLetter>, PolicyStatus)>,
}

/// Sends positions to the target when they change.
#[derive(Default)]
pub(super) struct Sender {
    /// The last command for the cursors, under the empty name, and for each consumer group.
    sent: BTreeMap<String, Sent>,
    rounds: u32,
}

struct Sent {
    action: Action,
    left_out: u64,
}

impl Positions {
    /// Reads the positions again. Dead letters are read only if they have changed.
    pub(super) async fn update(&mut self, source: &Topic) -> Result<(), Error> {
        self.cursors = target::cursors(source).await?;
        let mut before = std::mem::take(&mut self.groups);
        let groups = target::groups(source).await?;
        let policies = if groups.is_empty() { None } else { source.policies().await? };
        for status in groups {
            let policy = match policies.as_ref().map(|all| all.get(&status.name)) {
                Some(Some(found)) => *found,
                // The consumer group was just deleted.
                Some(None) => continue,
                // An earlier release does not say which dead letters lie above the floor.
                None => {
                    let alive = status.in_flight + status.available + status.delayed;
                    let finished = (status.next - status.floor).saturating_sub(alive);
                    PolicyStatus::new(GroupPolicy::default(), (0, 0), (finished, 0))
                }
            };
            let of_dead = |it: &GroupStatus| (it.dead, it.counts.buried, it.counts.dropped);
            let known = before.remove(&status.name).filter(|it| of_dead(&it.0) == of_dead(&status));
            let dead = match known {
                Some((_, dead, _)) => dead,
                None if status.dead == 0 => Vec::new(),
                None => dead_letters(source, &status.name).await?,
            };
            self.groups.insert(status.name.clone(), (status, dead, policy));
        }
        Ok(())
    }

    /// The commands that reproduce the positions in a copy that ends at `end`.
    fn actions(&self, end: u64) -> impl Iterator<Item = (String, Action)> {
        let cursor = |(name, offset): &(String, u64)| (Bytes::from(name.clone()), end.min(*offset));
        let cursors = self.cursors.iter().map(cursor).collect();
        let cursors = Action::Cursors { cursors, groups: self.groups.keys().cloned().collect() };
        let groups = self.groups.iter().map(move |(name, (status, dead, policy))| {
            let (options, floor, dead) = (status.options, status.floor.min(end), dead.clone());
            let (policy, finished) =
                (policy.policy, policy.finished.saturating_add(policy.repeats));
            let position =
                GroupPosition { name: name.clone(), options, policy, floor, dead, finished };
            (name.clone(), Action::Group(position))
        });
        std::iter::once((String::new(), cursors)).chain(groups)
    }
}

impl Sender {
    /// Sets the positions in the copy, which has this id and ends at `end`.
    pub(super) async fn send(
        &mut self,
        positions: &Positions,
        (topic, id): (&Topic, u64),
        end: u64,
    ) -> Result<(), MirrorError> {
        self.rounds = (self.rounds + 1) % ROUNDS_PER_REFRESH;
        self.sent.retain(|name, _| name.is_empty() || positions.groups.contains_key(name));
        for (name, action) in positions.actions(end) {
            let before = self.sent.get(&name);
            let is_refreshed = |sent: &Sent| self.rounds == 0 && sent.action.has_positions();
            if before.is_some_and(|sent| sent.action == action && !is_refreshed(sent)) {
                continue;
            }
            let left_out = target::count(topic, id, action.clone()).await?;
            if left_out > before.map_or(0, |sent| sent.left_out) {
                let what = What::Topic(topic.name().to_owned());
                let which = match name.is_empty() {
                    true => format!("{left_out} of the cursors"),
                    false => format!("consumer group {name}"),
                };
                tracing::warn!(%what, "not copying {which}: in use in the target, or over a limit");
            }
            self.sent.insert(name, Sent { action, left_out });
        }
        Ok(())
    }
}

impl Action {
    fn has_positions(&self) -> bool {
        !matches!(self, Self::Cursors { cursors, .. } if cursors.is_empty())
    }
}

async fn dead_letters(source: &Topic, name: &str) -> Result<Vec<DeadLetter>, Error> {
    let (group, mut all) = (source.group(name), Vec::<DeadLetter>::new());
    loop {
        match group.dead_letters(all.last().map_or(0, |last| last.offset + 1)).await {
            Ok(page) if !page.is_empty() => all.extend(page),
            Err(GroupError::Log(error)) => return Err(error),
            // A consumer group that was just deleted is noticed in the next round.
            Ok(_) | Err(_) => return Ok(all),
        }
    }
}
