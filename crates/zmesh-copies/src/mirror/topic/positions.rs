//! Shell: Copies the cursors and consumer groups of a mirrored topic.

use std::collections::BTreeMap;

use bytes::Bytes;
use zmesh_base::erased;
use zmesh_client::internals::*;

use crate::log::control::MirrorAction;
use crate::log::groups::GroupError;
use crate::log::position::GroupPosition;
use crate::log::positions::{deleted, note_deleted, paused, positions};
use crate::log::relayed::Lineage;
use crate::log::table::ConfigureQueue;
use crate::log::{Error, QueueOptions, Topic, request};
use crate::mirror::{MirrorError, What, target};

/// The number of rounds after which positions are resent even if they are unchanged, because a
/// local cursor or consumer group that blocked them may have been deleted.
const ROUNDS_PER_REFRESH: u32 = 20;

/// The positions of the source's readers at one time.
#[derive(Clone, Default)]
pub(super) struct Positions {
    cursors: Vec<(String, u64)>,
    groups: BTreeMap<String, GroupPosition>,
    pub(super) lineages: BTreeMap<String, Lineage>,
    paused: Vec<String>,
    deleted: Vec<String>,
    pub(super) queue: QueueOptions,
}

/// Sends positions to the target when they change.
#[derive(Default)]
pub(super) struct PositionSender {
    /// The last command for the cursors, under the empty name, and for each consumer group.
    sent: BTreeMap<String, SentPositions>,
    rounds: u32,
    /// The paused consumer groups and the queue options of the copy, once they are known.
    settings: Option<(Vec<String>, QueueOptions)>,
    /// The deleted consumer groups that were noted in the copy.
    deleted: Vec<String>,
}

struct SentPositions {
    action: MirrorAction,
    left_out: u64,
}

impl Positions {
    /// Reads the positions again.
    pub(super) async fn update(&mut self, source: &Topic) -> Result<(), Error> {
        self.cursors = target::cursors(source).await?;
        (self.groups, self.lineages) = Default::default();
        for (lineage, position) in positions(source).await? {
            self.lineages.insert(position.name.clone(), lineage);
            self.groups.insert(position.name.clone(), position);
        }
        self.paused = if self.groups.is_empty() { Vec::new() } else { paused(source).await? };
        self.deleted = deleted(source).await?;
        self.queue = source.queue_status().await?.options;
        Ok(())
    }

    /// Creates the consumer groups that the copy lacks, with no record finished. Their real
    /// positions have to wait for the keys, but the processed jobs that arrive with the keys must
    /// belong to a known consumer group.
    pub(super) async fn introduce(
        &self,
        known: &mut BTreeMap<String, Lineage>,
        topic: &Topic,
        id: u64,
    ) -> Result<(), Error> {
        for (name, lineage) in &self.lineages {
            if !known.contains_key(name) {
                let start = self.groups[name].within(0..0);
                target::count(topic, id, MirrorAction::Group(start)).await?;
                known.insert(name.clone(), lineage.clone());
            }
        }
        Ok(())
    }

    /// The commands that reproduce the positions in a copy that ends at `end`.
    fn actions(&self, end: u64) -> impl Iterator<Item = (String, MirrorAction)> {
        let cursor = |(name, offset): &(String, u64)| (Bytes::from(name.clone()), end.min(*offset));
        let cursors = self.cursors.iter().map(cursor).collect();
        let cursors =
            MirrorAction::Cursors { cursors, groups: self.groups.keys().cloned().collect() };
        let groups = self.groups.iter();
        let groups =
            groups.map(move |(name, at)| (name.clone(), MirrorAction::Group(at.within(0..end))));
        std::iter::once((String::new(), cursors)).chain(groups)
    }
}

impl PositionSender {
    /// Sets the positions in the copy, which has this id and ends at `end`.
    #[erased]
    pub(super) async fn send(
        &mut self,
        positions: &Positions,
        topic: &Topic,
        id: u64,
        end: u64,
    ) -> Result<(), MirrorError> {
        self.rounds = (self.rounds + 1) % ROUNDS_PER_REFRESH;
        self.sent.retain(|name, _| name.is_empty() || positions.groups.contains_key(name));
        let mut has_moved = false;
        for (name, action) in positions.actions(end) {
            let before = self.sent.get(&name);
            let is_refreshed =
                |sent: &SentPositions| self.rounds == 0 && has_positions(&sent.action);
            if before.is_some_and(|sent| sent.action == action && !is_refreshed(sent)) {
                continue;
            }
            let left_out = target::count(topic, id, action.clone()).await?;
            if left_out > before.map_or(0, |sent| sent.left_out) {
                let what = What::Topic(topic.name().to_owned());
                let which = if name.is_empty() {
                    format!("{left_out} of the cursors")
                } else {
                    format!("consumer group {name}")
                };
                tracing::warn!(%what, "not copying {which}: in use in the target, or over a limit");
            }
            self.sent.insert(name, SentPositions { action, left_out });
            has_moved = true;
        }
        self.send_settings(positions, topic, has_moved).await
    }

    /// Copies the pauses and deletions of consumer groups, and the queue options. Setting the
    /// options also makes the copy discard its consumed records, so they are resent when a position
    /// has moved.
    async fn send_settings(
        &mut self,
        positions: &Positions,
        topic: &Topic,
        has_moved: bool,
    ) -> Result<(), MirrorError> {
        let (was_paused, queue) = match self.settings.take() {
            Some(settings) => settings,
            None => (paused(topic).await?, topic.queue_status().await?.options),
        };
        for name in positions.groups.keys() {
            let changed = match (was_paused.contains(name), positions.paused.contains(name)) {
                (false, true) => topic.group(name).pause().await,
                (true, false) => topic.group(name).resume().await,
                (false, false) | (true, true) => Ok(()),
            };
            if let Err(GroupError::Log(error)) = changed {
                return Err(error.into());
            }
        }
        for name in &positions.deleted {
            if !self.deleted.contains(name) {
                note_deleted(topic, name.clone()).await?;
            }
        }
        self.deleted.clone_from(&positions.deleted);
        if queue != positions.queue || has_moved && queue.until_consumed {
            let name = topic.name_bytes().try_into().map_err(Error::from)?;
            let options = positions.queue;
            let configure = ConfigureQueue { topic: name, must_exist: true, options };
            request::command(&*topic.client().await?, configure).await?;
        }
        self.settings = Some((positions.paused.clone(), positions.queue));
        Ok(())
    }
}

fn has_positions(action: &MirrorAction) -> bool {
    !matches!(action, MirrorAction::Cursors { cursors, .. } if cursors.is_empty())
}
