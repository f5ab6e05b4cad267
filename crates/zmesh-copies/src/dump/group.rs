//! Shell: A consumer group in a dump, as it is written, read and restored.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use zmesh_base::erased;
use zmesh_client::internals::*;
use zmesh_commands::log::consumers::JobPolicy;
use zmesh_commands::log::groups::JobFailure;

use super::line::{BacklogLine, GroupLine, JobsLine, Line};
use super::subjects::{terms_line, terms_of};
use crate::kv::command::outbox::GroupId;
use crate::kv::{self, Kv};
use crate::log::control::{self, MirrorAction, MirrorControl};
use crate::log::groups::{Backoff, DeadLetter, GroupOptions, GroupPolicy};
use crate::log::position::{GroupPosition, KeyBacklog};
use crate::log::positions::restore_failures;
use crate::log::subjects::details::{GroupHistory, IndexDetail};
use crate::log::subjects::{GroupDefinition, GroupStart, GroupTerms, GroupVerdict};
use crate::log::table::DefineGroup;
use crate::log::{self, Log, Topic, is_name, request};
use crate::subjects::{groups_from, restore_detail};

/// The most runs of processed offsets in one line, which is then half as long as a reader accepts.
const LINE_RUNS_MAX: usize = 500_000;
/// The same for the failures of dead letters.
const LINE_FAILURES_MAX: usize = 4_096;

/// A consumer group, with the jobs that its transactions have processed.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) struct DumpedGroup {
    pub(super) topic: String,
    pub(super) position: GroupPosition,
    pub(super) is_paused: bool,
    /// The processed offsets as of the dumped keys, which may be ahead of `position`.
    pub(super) processed: Vec<Range<u64>>,
    pub(super) failures: BTreeMap<u64, JobFailure>,
    /// Both are present if the topic has a subject index.
    pub(super) terms: Option<GroupTerms>,
    pub(super) history: Option<GroupHistory>,
    pub(super) job_policy: Option<JobPolicy>,
    /// The dead letters whose hook has yet to be enqueued.
    pub(super) deaths: Vec<u64>,
    /// The lines that follow its own. They also have the jobs for which `position` has no room.
    pub(super) jobs: Vec<JobsLine>,
}

impl DumpedGroup {
    pub(super) fn of_line(line: GroupLine) -> Result<Self, String> {
        let options = GroupOptions {
            ack_timeout: Duration::from_millis(line.ack_timeout_ms),
            session_timeout: Duration::from_millis(line.session_timeout_ms),
            tries_max: line.tries_max,
            pending_max: line.pending_max,
            member_pending_max: line.member_pending_max,
            dead_max: line.dead_max,
        };
        let backoff = Backoff::new(Duration::from_millis(line.backoff_initial_ms))
            .factor(line.backoff_factor)
            .maximum(Duration::from_millis(line.backoff_maximum_ms))
            .jitter(line.backoff_jitter);
        let backlog = |BacklogLine { hash, dead, offsets, count }| {
            u64::from_str_radix(&hash, 16).map(|hash| KeyBacklog { hash, dead, offsets, count })
        };
        let keys = line.keys.into_iter().map(backlog).collect::<Result<_, _>>();
        let position = GroupPosition {
            name: line.name,
            options,
            policy: GroupPolicy::default().backoff(backoff).ordered_by_key(line.ordered_by_key),
            next: line.next,
            open: line.open,
            dead: line
                .dead
                .into_iter()
                .map(|(offset, tries)| DeadLetter { offset, tries })
                .collect(),
            keys: keys.map_err(|_| "a key hash is invalid")?,
            finished: 0,
        };
        let has_limits = line.job_policy.is_none_or(|it| it.check().is_ok());
        if !is_name(line.topic.as_bytes()) || !position.is_valid() || !has_limits {
            return Err(
                "the names, options or position of the consumer group are invalid".to_owned()
            );
        }
        let failures = line.failures.into_iter();
        let failures =
            failures.map(|(at, it)| (at, JobFailure::new(&it.error, it.consumer, it.time)));
        let is_paused = line.paused;
        let processed = line.processed;
        let failures = failures.collect();
        let terms = line.terms.map(terms_of).transpose()?;
        let topic = line.topic;
        let history = line.history;
        Ok(Self {
            topic,
            position,
            is_paused,
            processed,
            failures,
            terms,
            history,
            job_policy: line.job_policy,
            deaths: line.deaths,
            jobs: Vec::new(),
        })
    }

    /// The lines of the consumer group. There are several if one cannot hold all processed ranges
    /// or failures.
    pub(super) fn into_lines(mut self) -> Vec<Line> {
        let jobs = std::mem::take(&mut self.jobs).into_iter().map(Line::Jobs);
        let processed = std::mem::take(&mut self.processed);
        let failures = Vec::from_iter(std::mem::take(&mut self.failures));
        let mut runs = processed.chunks(LINE_RUNS_MAX);
        let mut failures = failures.chunks(LINE_FAILURES_MAX);
        let lines = (0..runs.len().max(failures.len()).max(1)).map(|_| GroupLine {
            processed: runs.next().unwrap_or_default().to_vec(),
            failures: failures.next().unwrap_or_default().to_vec(),
            ..self.clone().into_line()
        });
        lines.map(|line| Line::ConsumerGroup(line.into())).chain(jobs).collect()
    }

    fn into_line(self) -> GroupLine {
        let GroupPosition { name, options, policy, next, open, dead, keys, .. } = self.position;
        let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let backlog = |KeyBacklog { hash, dead, offsets, count }| BacklogLine {
            hash: format!("{hash:016x}"),
            dead,
            offsets,
            count,
        };
        GroupLine {
            topic: self.topic,
            name,
            ack_timeout_ms: millis(options.ack_timeout),
            session_timeout_ms: millis(options.session_timeout),
            tries_max: options.tries_max,
            pending_max: options.pending_max,
            member_pending_max: options.member_pending_max,
            dead_max: options.dead_max,
            backoff_initial_ms: millis(policy.backoff.initial),
            backoff_factor: policy.backoff.factor,
            backoff_maximum_ms: millis(policy.backoff.maximum),
            backoff_jitter: policy.backoff.jitter,
            ordered_by_key: policy.ordered_by_key,
            paused: self.is_paused,
            next,
            open,
            dead: dead.iter().map(|letter| (letter.offset, letter.tries)).collect(),
            keys: keys.into_iter().map(backlog).collect(),
            processed: self.processed,
            failures: self.failures.into_iter().collect(),
            terms: self.terms.map(terms_line),
            history: self.history,
            job_policy: self.job_policy,
            deaths: self.deaths,
        }
    }

    /// Restores the consumer group, and returns whether it has the dump's position. A consumer
    /// group that has delivered records keeps its own position. The dump's processed jobs are
    /// recorded in either case, because the restored keys have their effects.
    #[erased]
    pub(super) async fn restore(self, kv: &Kv, log: &Log) -> Result<bool, kv::Error> {
        let topic = log.topic(self.topic);
        let name = self.position.name.clone();
        let id = topic.view().await?.id;
        let action = MirrorAction::Place(self.position);
        let command = MirrorControl { topic: topic.name_bytes(), id, action }.encode();
        let answer = topic.client().await?.command(command).await.map_err(log::Error::from)?;
        let is_placed = request::decode(answer, control::count)? == 0;
        let limit = log::CONSUMER_GROUPS_MAX as u64;
        let lineage = topic.lineage(&name).await?;
        let lineage = lineage.ok_or(log::Error::Refused(log::Refusal::GroupsFull { limit }))?;
        if let Some(terms) = self.terms.filter(|_| is_placed) {
            restore_terms(&topic, &name, terms).await?;
        }
        if let Some(history) = self.history.filter(|_| is_placed) {
            restore_detail(&topic, id, IndexDetail::Group { name: name.clone(), history }).await?;
        }
        restore_failures(&topic, &name, self.failures).await?;
        if let Some(policy) = self.job_policy.filter(|_| is_placed) {
            topic.group(&name).set_job_policy(policy, self.deaths).await?;
        }
        if self.is_paused && is_placed {
            topic.group(&name).pause().await?;
        }
        let runs = Vec::from_iter(self.processed.into_iter().flat_map(|it| lineage.runs(it)));
        kv.add_processed(&GroupId { topic: topic.name_bytes(), name, id: lineage.id }, &runs)
            .await?;
        Ok(is_placed)
    }
}

/// Replaces the terms of a consumer group that has been placed.
async fn restore_terms(topic: &Topic, name: &str, terms: GroupTerms) -> Result<(), log::Error> {
    let placed = groups_from(topic, name, 1).await?.pop().filter(|group| group.name == name);
    let placed = placed.ok_or(log::Refusal::OptionsChanged)?.definition;
    let define = DefineGroup {
        topic: topic.name_bytes().try_into()?,
        group: Bytes::from(name.to_owned()).try_into()?,
        start: GroupStart::End,
        definition: GroupDefinition { terms, ..placed.clone() }.into(),
        replaces: Some(placed.into()),
    };
    match request::command(&*topic.client().await?, define).await? {
        GroupVerdict::Defined(_) => Ok(()),
        GroupVerdict::Overlaps => Err(log::Refusal::SubjectsOverlap.into()),
        GroupVerdict::Changed | GroupVerdict::TooMany => Err(log::Refusal::OptionsChanged.into()),
    }
}
