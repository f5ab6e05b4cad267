//! Counts the unprocessed jobs that a command would discard.
//!
//! Every client asks this before such a command, so there is one definition for all of them. A job
//! is unprocessed if a consumer group has yet to finish it, or if it is in a queue and no consumer
//! group has been offered it.
//!
//! Pure.

use bytes::Bytes;
use zmesh_base::feature::LEVEL_MAX;

use super::LogMachine;
use crate::consumers::table::ConsumerCommand;
use crate::log::jobs::DiscardedJobs;
use crate::log::subjects::SubjectRetention;
use crate::log::table::LogCommand;
use crate::log::{QueueOptions, Refusal, TopicOptions};
use crate::topic::TopicState;

impl LogMachine {
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "the others discard nothing, or name each job"
    )]
    pub(super) fn count_discards(
        &self,
        name: &Bytes,
        command: &Bytes,
    ) -> Result<Vec<DiscardedJobs>, Refusal> {
        let Some(topic) = self.topics.get(name) else { return Ok(Vec::new()) };
        let mut discarded = match LogCommand::parse(command, LEVEL_MAX, |_| true)?.0 {
            LogCommand::ChangeGroups(it) => topic.discarded_by_group(&it.command),
            LogCommand::ConfigureQueue(it) => topic.discarded_with(topic.options, it.options),
            LogCommand::ConfigureTopic(it) => topic.discarded_with(it.options, topic.queue.options),
            LogCommand::DeleteTopic(_) => {
                let scheduled =
                    DiscardedJobs { scheduled: topic.schedule.count(), ..Default::default() };
                topic.unprocessed_below(u64::MAX).into_iter().chain([scheduled]).collect()
            }
            LogCommand::TrimTopic(it) => topic.unprocessed_below(it.before),
            _ => Vec::new(),
        };
        discarded.retain(|it| it.jobs + it.dead + it.scheduled > 0);
        Ok(discarded)
    }
}

impl TopicState {
    fn unprocessed_below(&self, before: u64) -> Vec<DiscardedJobs> {
        let bounds = self.bounds();
        let before = before.min(bounds.next);
        // It has only unprocessed jobs, even those that match no consumer group.
        if let Some(index) = self.subjects.as_ref().filter(|_| self.is_work_queue()) {
            let jobs = index.rows.count.min(before.saturating_sub(bounds.first));
            return vec![DiscardedJobs {
                jobs,
                is_bound: before < bounds.next,
                ..Default::default()
            }];
        }
        let is_queue = self.queue.options != QueueOptions::default();
        let has_readers = self.groups.is_empty() && !self.cursors.is_empty();
        let jobs =
            if is_queue && !has_readers { self.groups.unclaimed_below(before, bounds) } else { 0 };
        let unclaimed = DiscardedJobs { jobs, ..Default::default() };
        self.groups.unprocessed_below(before, bounds).chain([unclaimed]).collect()
    }

    /// What other options discard. An age limit or compaction may do so later, to any job.
    fn discarded_with(&self, options: TopicOptions, queue: QueueOptions) -> Vec<DiscardedJobs> {
        if self.subjects.is_some() {
            return self.discarded_later(options != self.shown_options());
        }
        let old = self.options;
        let is_shorter =
            |new: Option<_>, old: Option<_>| new.is_some_and(|new| old.is_none_or(|old| new < old));
        let after = |it: TopicOptions| it.compaction.map(|it| it.after);
        let ends_rejecting = self.is_full() && !queue.rejects_when_full;
        if is_shorter(options.age, old.age)
            || is_shorter(after(options), after(old))
            || ends_rejecting
        {
            return self.discarded_later(true);
        }
        let mut changed = Self { options, ..self.clone() };
        changed.queue.options = queue;
        changed.trim_to_size();
        self.unprocessed_below(changed.first)
    }

    fn discarded_later(&self, may_discard: bool) -> Vec<DiscardedJobs> {
        let all = self.unprocessed_below(if may_discard { u64::MAX } else { 0 });
        all.into_iter().map(|it| DiscardedJobs { is_bound: true, ..it }).collect()
    }

    /// A work queue keeps the jobs of a consumer group for the next one. A move keeps the dead letters.
    fn discarded_by_group(&self, command: &Bytes) -> Vec<DiscardedJobs> {
        let Ok(command) = ConsumerCommand::parse(command, |_| true) else { return Vec::new() };
        let bounds = self.bounds();
        let of_group = |before| {
            self.groups.unprocessed_below(before, bounds).filter(|it| it.group == command.group())
        };
        if let ConsumerCommand::MoveGroup(it) = &command {
            let skipped = of_group(it.start.resolve(bounds));
            return skipped.map(|it| DiscardedJobs { dead: 0, ..it }).collect();
        }
        let is_deleted =
            matches!(command, ConsumerCommand::DeleteGroup(_)) && !self.is_work_queue();
        of_group(bounds.next).filter(|_| is_deleted).collect()
    }

    fn is_work_queue(&self) -> bool {
        self.subjects
            .as_ref()
            .is_some_and(|it| it.head.options.retention == SubjectRetention::WorkQueue)
    }
}
