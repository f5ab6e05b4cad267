//! What the topics and their commands cost: memory and disk space.
//!
//! Pure. These are estimates for the leader. No replicated result depends on them.

use std::cmp::Reverse;

use bytes::Bytes;
use zmesh_base::feature::LEVEL_MAX;

use super::LogMachine;
use crate::changes;
use crate::codec::Wire;
use crate::consumers::table::ConsumerCommand;
use crate::index::points::ENCODED_BYTES;
use crate::log::Append;
use crate::log::table::{DiskReport, LogCommand};
use crate::replica::{DiskUse, Footprint, Growth, StateMachine, StatePart};
use crate::topic::TopicState;

/// The memory of an empty topic, of a cursor, of a scheduled record, of an empty consumer group and
/// of a consumer.
const TOPIC_BYTES: u64 = 1_800;
const CURSOR_BYTES: u64 = 160;
const SCHEDULED_BYTES: u64 = 120;
const GROUP_BYTES: u64 = 1_500;
const CONSUMER_BYTES: u64 = 400;
/// The memory of a record that a consumer group keeps track of.
const TRACKED_BYTES: u64 = 100;
/// A dead letter's failure with the longest error.
const FAILURE_BYTES: u64 = 700;
/// A row of a subject index, which may bring an id or a subject.
const ROW_BYTES: u64 = 64;
/// The number of topics that a [`DiskReport`] names.
const REPORTED_MAX: usize = 3;

impl LogMachine {
    pub(super) fn measure(&self) -> Footprint {
        let mut footprint = Footprint::default();
        for topic in self.topics.values() {
            footprint.add(StatePart::Topics, (topic.points.len() * ENCODED_BYTES) as u64);
            if let Some(index) = &topic.subjects {
                footprint.add(StatePart::Topics, index.memory());
                footprint.add(StatePart::ConsumerGroups, topic.groups.selection_memory());
            }
            let (consumers, tracked) = topic.groups.population();
            let bytes = consumers * CONSUMER_BYTES
                + tracked * TRACKED_BYTES
                + topic.groups.attempt_bytes()
                + topic.groups.failure_count() * FAILURE_BYTES;
            footprint.add(StatePart::ConsumerGroups, bytes);
        }
        footprint.add(StatePart::Topics, self.topics.len() as u64 * TOPIC_BYTES);
        footprint.add(StatePart::Topics, self.cursors as u64 * CURSOR_BYTES);
        footprint.add(StatePart::ConsumerGroups, self.consumer_groups as u64 * GROUP_BYTES);
        footprint.add(StatePart::ScheduledRecords, self.schedules.count() * SCHEDULED_BYTES);
        footprint.log_bytes = Some(self.log_bytes_since(0));
        footprint
    }

    pub(super) fn growth_of(&self, command: &Bytes) -> Option<Growth> {
        let scheduled =
            |count: u64| Growth::new(StatePart::ScheduledRecords, count * SCHEDULED_BYTES);
        let new_topic = |name: &[u8]| {
            (!self.topics.contains_key(name)).then(|| Growth::new(StatePart::Topics, TOPIC_BYTES))
        };
        let append = |it: &Append| match self.topics.get(&it.topic) {
            Some(topic) => topic
                .subjects
                .as_ref()
                .map(|_| Growth::new(StatePart::Topics, u64::from(it.count) * ROW_BYTES)),
            None => new_topic(&it.topic).filter(|_| !it.must_exist),
        };
        match LogCommand::parse(command, LEVEL_MAX, |_| true).map(|(command, _)| command) {
            Ok(LogCommand::Append(it)) => append(&it),
            Ok(LogCommand::AppendEach(it)) => append(&it.append),
            Ok(LogCommand::DefineGroup(it)) => {
                let groups = &self.topics.get(&*it.topic)?.groups;
                let old = groups.describe(&String::from_utf8_lossy(&it.group));
                let old = old.map_or(0, |it| GROUP_BYTES + it.definition.size() as u64);
                let bytes = (GROUP_BYTES + it.definition.size() as u64).saturating_sub(old);
                (bytes > 0).then(|| Growth::new(StatePart::ConsumerGroups, bytes))
            }
            Ok(LogCommand::ExchangeRecords(it)) => {
                let records = self.topics.get(&*it.topic)?.groups.exchange_growth(&it)?;
                Some(Growth::new(StatePart::ConsumerGroups, records * TRACKED_BYTES))
            }
            Ok(LogCommand::DefineSubjects(it)) => new_topic(&it.topic),
            Ok(LogCommand::ConfigureQueue(it)) if !it.must_exist => new_topic(&it.topic),
            Ok(LogCommand::CreateTopic(it)) => new_topic(&it.topic),
            Ok(LogCommand::OpenQueue(it)) => new_topic(&it.topic),
            Ok(LogCommand::RelayedAppend(it)) => append(&it.append),
            Ok(LogCommand::RestoreDetail(it)) => {
                Some(Growth::new(StatePart::Topics, it.detail.size() as u64))
            }
            Ok(LogCommand::ScheduleRecords(it)) => Some(scheduled(it.count.into())),
            Ok(LogCommand::SetCursor(it)) => {
                let is_new = !self.topics.get(&*it.topic)?.cursors.contains_key(&*it.cursor);
                is_new.then(|| Growth::new(StatePart::Topics, CURSOR_BYTES))
            }
            Ok(LogCommand::ChangeGroups(it)) => {
                let mut command = ConsumerCommand::parse(&it.command, |_| true).ok()?;
                if let Some(fetch) = command.fetch() {
                    let topic = self.topics.get(&*it.topic)?;
                    let bytes = topic.groups.growth(fetch, topic.bounds())? * TRACKED_BYTES;
                    return Some(Growth::new(StatePart::ConsumerGroups, bytes));
                }
                let is_new =
                    super::groups::may_create(&command) && !self.has_group(&it.topic, &command);
                is_new.then(|| Growth::new(StatePart::ConsumerGroups, GROUP_BYTES))
            }
            Ok(LogCommand::CopyScheduled(it)) => Some(scheduled(it.items.len() as u64)),
            Ok(_) | Err(_) => None,
        }
    }

    pub(super) fn disk_report(&self) -> DiskReport {
        let is_unlimited = |topic: &TopicState| {
            let options = topic.shown_options();
            options.age.is_none() && options.bytes.is_none() && options.records.is_none()
        };
        let growing =
            self.topics.iter().filter(|(_, topic)| is_unlimited(topic) && topic.bytes > 0);
        let mut growing = Vec::from_iter(growing.map(|(name, topic)| (topic.bytes, name.clone())));
        growing.sort_unstable_by_key(|(bytes, _)| Reverse(*bytes));
        growing.truncate(REPORTED_MAX);
        DiskReport { retained: self.retained_bytes(), log: self.log_bytes_since(0), growing }
    }

    /// The size of the records that are retained or scheduled.
    pub(super) fn retained_bytes(&self) -> u64 {
        self.bytes.saturating_add(self.schedules.bytes())
    }
}

pub(super) fn disk_use(command: &Bytes) -> DiskUse {
    use LogCommand as C;
    if command.first() == Some(&changes::STAGED) {
        return if changes::has_records(command) { DiskUse::Retains } else { DiskUse::Frees };
    }
    let Ok((command, _)) = LogCommand::parse(command, LEVEL_MAX, |_| true) else {
        return DiskUse::Transient;
    };
    match command {
        C::Append(_)
        | C::AppendEach(_)
        | C::CopyRecords(_)
        | C::CopyScheduled(_)
        | C::RelayedAppend(_)
        | C::ScheduleRecords(_) => DiskUse::Retains,
        C::CompactTopic(_) | C::ReleaseScheduled(_) | C::RelocateRecords(_) => DiskUse::Rewrites,
        C::CancelJob(_)
        | C::CancelScheduled(_)
        | C::ConfigureQueue(_)
        | C::ConfigureTopic(_)
        | C::DefineSubjects(_)
        | C::DeleteTopic(_)
        | C::PurgeRecords(_)
        | C::StopJob(_)
        | C::TrimTopic(_) => DiskUse::Frees,
        C::AcknowledgeJobs(_)
        | C::AdvanceAge(_)
        | C::ChangeGroups(_)
        | C::ClearCursor(_)
        | C::ControlMirror(_)
        | C::ClaimSubjects(_)
        | C::CreateTopic(_)
        | C::DefineGroup(_)
        | C::ExchangeRecords(_)
        | C::RemoveGroup(_)
        | C::RestoreDetail(_)
        | C::HoldRecords(_)
        | C::LearnKeys(_)
        | C::MoveIndexPage(_)
        | C::OpenQueue(_)
        | C::PlaceBarrier(_)
        | C::RestoreJobNotes(_)
        | C::SetAncestors(_)
        | C::SetCursor(_) => DiskUse::Transient,
    }
}
