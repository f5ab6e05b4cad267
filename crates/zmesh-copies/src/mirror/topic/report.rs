//! Shell: Copies the positions of the source's readers, and stores the progress of a topic's mirror.

use std::convert::Infallible;
use std::sync::atomic::Ordering;
use std::time::Duration;

use zmesh_base::erased;

use super::positions::{PositionSender, Positions};
use super::scheduled::ScheduleVersion;
use super::{POLL_INTERVAL, TopicMirror, start};
use crate::kv;
use crate::log::QueueOptions;
use crate::log::positions::hold;
use crate::mirror::checkpoint::{self, MirrorCheckpoint, OutboxCheckpoint};
use crate::mirror::outbox::RelayedRevision;
use crate::mirror::{MirrorError, REPORT_INTERVAL, held};
use zmesh_client::internals::*;

/// How long a queue keeps its consumed records for a mirror that has stopped: a day, so that the
/// operator has time to notice. The hold is renewed after a tenth of that.
const HOLD_DURATION: Duration = zmesh_base::limit::MIRROR_HOLD;

/// The task of a topic's mirror that runs in rounds.
pub(super) struct TopicReporter<'a> {
    copy: &'a TopicMirror<'a>,
    positions: Positions,
    /// Earlier positions, and the revision that the keys must reach before they are copied.
    awaited: Option<(Positions, u64)>,
    sender: PositionSender,
    relayed: RelayedRevision,
    stored: MirrorCheckpoint,
    initial_end: u64,
    /// The offset from which the source keeps its records for this mirror, and when that hold was
    /// requested.
    held: Option<(u64, u64)>,
}

impl<'a> TopicReporter<'a> {
    pub(super) fn new(copy: &'a TopicMirror<'a>, stored: MirrorCheckpoint) -> Self {
        let relayed = RelayedRevision::new(kv::Kv::new(&copy.mirror.source), copy.source.name());
        let (positions, awaited, sender, held) = Default::default();
        let initial_end = copy.end.load(Ordering::Relaxed);
        Self { copy, positions, awaited, sender, relayed, stored, initial_end, held }
    }

    pub(super) async fn repeat(&mut self) -> Result<Infallible, MirrorError> {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            self.round().await?;
        }
    }

    #[erased]
    pub(super) async fn round(&mut self) -> Result<(), MirrorError> {
        let copy = self.copy;
        // Checked in every round, because a topic can get a subject index whenever it is empty.
        start::check_unindexed(copy.mirror, &copy.source).await?;
        self.positions.update(&copy.source).await?;
        self.follow_queue().await?;
        let revision = copy.gate.observe().await?;
        self.relayed.read().await;
        let schedule = ScheduleVersion::of(&copy.source).await?;
        let copied = copy.next();
        // Read last, which proves that the positions belong to the same topic.
        let view = copy.source_view().await?;
        let told = copy.mirror.now();
        if view.next < copied {
            start::record_rewound(copy.mirror, copy.store).await?;
            return Err(copy.mirror.rewound());
        }
        copy.end.store(view.next, Ordering::Relaxed);
        let lacks_scheduled = !copy.copied_schedule.borrow().includes(schedule);
        copy.schedule.send_replace(schedule);
        let next = copy.next();
        let mut latest = MirrorCheckpoint {
            position: Some(copy.origin.at(next).to_string()),
            end: view.next,
            is_catching_up: next < self.initial_end,
            lacks_scheduled,
            interval_ms: REPORT_INTERVAL.as_secs() * 1_000,
            ..self.stored.clone()
        };
        self.send_positions(revision, next, &mut latest.outbox).await?;
        self.relayed.note(&mut latest.outbox, view.next, next);
        copy.gate.note(&mut latest.outbox);
        latest.outbox.copy_id = copy.id;
        if Duration::from_millis(told.abs_diff(self.stored.told)) >= REPORT_INTERVAL
            || latest != self.stored
        {
            self.stored = MirrorCheckpoint { told, ..latest };
            self.store().await?;
            // Trimmed only after the position is stored, because a dump reads the topic up to the
            // stored position, and takes the later records from the held entries.
            held::store::trim(copy.store, copy.source.name(), next).await?;
        }
        Ok(())
    }

    /// Copies the latest reader positions that are not ahead of the mirrored keys. The current
    /// positions may be copied once the keys have reached `revision`.
    async fn send_positions(
        &mut self,
        revision: u64,
        end: u64,
        notes: &mut OutboxCheckpoint,
    ) -> Result<(), MirrorError> {
        let TopicMirror { gate, target, id, .. } = self.copy;
        let earlier;
        let reached = if gate.awaits(revision) {
            earlier = self.awaited.take_if(|(_, revision)| !gate.awaits(*revision));
            self.awaited.get_or_insert_with(|| (self.positions.clone(), revision));
            earlier.as_ref().map(|(positions, _)| positions)
        } else {
            self.awaited = None;
            Some(&self.positions)
        };
        if let Some(positions) = reached {
            self.sender.send(positions, target, *id, end).await?;
            notes.groups.clone_from(&positions.lineages);
        }
        Ok(self.positions.introduce(&mut notes.groups, target, *id).await?)
    }

    /// Keeps both topics from dropping records that a promotion may need, if the source is a queue.
    async fn follow_queue(&mut self) -> Result<(), MirrorError> {
        let TopicMirror { mirror, source, target, store, .. } = self.copy;
        let QueueOptions { until_consumed, rejects_when_full, .. } = self.positions.queue;
        let now = mirror.now();
        if rejects_when_full && self.held.is_none() {
            let options = target.queue_status().await?.options.rejects_when_full(true);
            target.clone().existing().configure_queue(options).await?;
        }
        let is_current = |(offset, at): (u64, u64)| {
            offset == self.copy.next()
                && Duration::from_millis(now.abs_diff(at)) < HOLD_DURATION / 10
        };
        if self.held.is_some_and(is_current) || !(until_consumed || rejects_when_full) {
            return Ok(());
        }
        self.held = Some((self.copy.next(), now));
        if until_consumed {
            let name = format!("mirror-{}", store.client().cluster().unwrap_or_default());
            hold(source, &name, self.copy.next(), HOLD_DURATION).await?;
        }
        Ok(())
    }

    async fn store(&self) -> Result<(), MirrorError> {
        let what = &self.copy.mirror.what;
        match self.copy.store.set(checkpoint::key(what), self.stored.to_bytes()).if_exists().await {
            Ok(_) => Ok(()),
            Err(kv::Error::Conflict { .. }) => Err(MirrorError::Ended(what.clone())),
            Err(error) => Err(error.into()),
        }
    }
}
