//! The state machine's handling of jobs: describing, listing and cancelling them.
//!
//! A job is a record, so all of this is derived from the topic, its scheduled records and its consumer
//! groups. Only a query can read a record, so it passes on what a command must know about one.
//!
//! Pure and deterministic.

use std::collections::VecDeque;
use std::ops::Bound;

use bytes::Bytes;
use zmesh_base::feature::Feature;
use zmesh_protocol::headers::Headers;

use super::{LogMachine, scan};
use crate::codec::Wire;
use crate::consumers::Cancellation;
use crate::consumers::keys::NO_KEY;
use crate::log::batch::Batch;
use crate::log::command::Expected;
use crate::log::jobs::{
    BATCH_PAGE_JOBS, BatchJobs, JOB_HEADER, JobNotes, JobPlace, JobReport, JobReports, JobState,
    KEEP_RANGE, QueueStop, QueueSummary, RESERVATION, StopReason, WORKERS, token_and_keep,
    wanted_result,
};
use crate::log::record::{self, WithHeaders};
use crate::log::schedule::{IDS_MAX, NUMBER_MAX};
use crate::log::table::{
    AwaitJob, CancelJob, CancelScheduled, ConfigureQueue, GetJob, ListBatchJobs, ListJobNotes,
    ListJobs, RestoreJobNotes,
};
use crate::log::{PAGE_ROWS_MAX, QueueOptions, QueueStatus, Read, Refusal, ValidName};
use crate::position::hash;
use crate::replica::{AppliedLog, Effects};
use crate::schedule::payloads::{self, ScheduledPayloads};
use crate::topic::TopicState;
use crate::topic::indexed::record_spans;

/// The size at which a page of jobs or notes ends.
const PAGE_BYTES: usize = 1 << 20;
/// The most reads of one listing, because a query blocks the replica.
const LISTING_READS: usize = 64;
/// How long a cancellation is remembered if the job has no result to be kept, in milliseconds.
const KEEP_CANCELLED: u64 = 3_600_000;

/// A record with its offset and its timestamp.
type JobRecord = (u64, u64, WithHeaders);

impl LogMachine {
    pub(super) fn open_queue(
        &mut self,
        index: u64,
        topic: ValidName,
        effects: &mut Effects,
    ) -> Result<QueueStatus, Refusal> {
        let reserves = Feature::ReservedQueues.is_enabled_at(effects.level());
        let found = self.topics.get(&*topic);
        if found.is_some_and(|it| !(reserves && it.has_only_groups())) {
            return self.queue_status(&topic);
        }
        let has_workers = found.is_some_and(|it| it.groups.contains(WORKERS));
        let create = ConfigureQueue { topic, must_exist: false, options: QueueOptions::JOBS };
        let status = self.configure_queue(index, &create, effects)?;
        if reserves && !has_workers {
            // At the limit of cursors, the queue exists all the same.
            self.set_cursor(&create.topic, &RESERVATION.into(), Expected::Any, 0).ok();
        }
        Ok(status)
    }

    pub(super) fn cancel_job(
        &mut self,
        command: CancelJob,
        stops: bool,
        effects: &mut Effects,
    ) -> Result<bool, Refusal> {
        let CancelJob { topic: name, id, place, key_hash, keep_ms, is_producer } = command;
        let topic = self.identified(&name, id)?;
        if topic.subjects.is_some() || is_producer && !topic.queue.options.until_consumed {
            return Err(Refusal::NotCancellable);
        }
        self.check_writable(&name, effects.level())?;
        if self.is_held(&name) {
            return Err(Refusal::Restoring);
        }
        let Some(report) = self.report(topic, place, key_hash) else { return Ok(false) };
        let is_processed = |offset| topic.groups.has_processed(offset, key_hash, topic.bounds());
        if matches!(report.state, JobState::Cancelled | JobState::Done)
            || report.state == JobState::Running && !stops
            || report.offset.is_some_and(is_processed)
        {
            return Ok(report.state == JobState::Cancelled);
        }
        // An attempt that was interrupted does not count, but its handler may still commit.
        let may_commit = Feature::FinalCancellations.is_enabled_at(effects.level())
            && report.offset.is_some_and(|offset| topic.groups.was_delivered(offset));
        let tries = report.tries.max(may_commit.into());
        if let (None, JobPlace::Scheduled(id)) = (report.offset, place) {
            self.cancel(&CancelScheduled { topic: name.clone(), mirror: 0, ids: vec![id] })?;
        }
        let keep = if KEEP_RANGE.contains(&keep_ms) { keep_ms } else { KEEP_CANCELLED };
        let time = self.wall();
        let cancellation = Cancellation { tries, time, until: time + keep };
        let place = report.offset.map_or(place, JobPlace::Offset);
        let now = self.time.time;
        self.with(&name, |topic| topic.groups.cancel(place, cancellation, now))?;
        self.update_timers(&name);
        self.discard_consumed(&name, effects);
        Ok(true)
    }

    pub(super) fn restore_job_notes(
        &mut self,
        command: &RestoreJobNotes,
        level: u32,
    ) -> Result<(), Refusal> {
        let RestoreJobNotes { topic: name, id, group, start, notes } = command;
        let bounds = self.identified(name, *id)?.bounds();
        let now = self.time;
        let mut notes = notes.clone();
        notes.retain(|it| it.offset < if it.is_scheduled { NUMBER_MAX } else { bounds.next });
        self.with(name, |topic| {
            if !group.is_empty() {
                notes.retain(|it| it.offset >= bounds.first);
                let group = String::from_utf8_lossy(group);
                return topic.groups.restore_notes(&group, *start, &notes, now);
            }
            for note in notes {
                if note.state == JobState::Done && Feature::FinalCancellations.is_enabled_at(level)
                {
                    topic.groups.withdraw_cancellation(note.offset);
                    continue;
                }
                let place = if note.is_scheduled { JobPlace::Scheduled } else { JobPlace::Offset };
                let cancellation =
                    Cancellation { tries: note.tries, time: note.time, until: note.until };
                topic.groups.cancel(place(note.offset), cancellation, now.time);
            }
        })?;
        self.update_timers(name);
        Ok(())
    }

    /// Notes the offsets of the jobs that are known by another place, among batches that were
    /// released or copied.
    pub(super) fn index_jobs(&mut self, name: &Bytes, batches: &[Batch], level: u32) {
        if !Feature::JobQueues.is_enabled_at(level) {
            return;
        }
        let has_pipelines = Feature::JobPipelines.is_enabled_at(level);
        let jobs = records_of(batches).flat_map(|(offset, _, WithHeaders { headers, .. })| {
            // Earlier releases take a job without a result for a plain record.
            let is_job = token_and_keep(&headers).is_some_and(|it| it.1 > 0 || has_pipelines);
            let delayed = payloads::id_in(&headers).filter(|id| is_job && *id < NUMBER_MAX);
            let relayed = place_of_token(&headers).filter(|_| has_pipelines);
            delayed.into_iter().chain(relayed).map(move |id| (id, offset))
        });
        self.note_offsets(name, jobs);
    }

    /// The same for a batch from the outbox, which has no scheduled records.
    pub(super) fn index_relayed_jobs(&mut self, name: &Bytes, batch: Batch) {
        let batches = [batch];
        let jobs = records_of(&batches)
            .filter_map(|(offset, _, record)| Some((place_of_token(&record.headers)?, offset)));
        self.note_offsets(name, jobs);
    }

    fn note_offsets(&mut self, name: &Bytes, jobs: impl Iterator<Item = (u64, u64)>) {
        if self.has_subjects(name) {
            return;
        }
        let mut jobs = jobs.peekable();
        if jobs.peek().is_some() {
            let now = self.time.time;
            let note = |topic: &mut TopicState| {
                jobs.for_each(|(id, offset)| topic.groups.note_offset(id, offset, now));
            };
            self.with(name, note).ok();
            self.update_timers(name);
        }
    }

    /// A job whose offset is forgotten is done, or has yet to leave the outbox.
    pub(super) fn list_batch_jobs(&self, query: &ListBatchJobs) -> Result<BatchJobs, Refusal> {
        let topic = self.existing(&query.topic)?;
        if self.is_held(&query.topic) || topic.is_mirror() {
            return Err(Refusal::Restoring);
        }
        let first = JobPlace::of_token(query.first).number();
        let end = first + u64::from(query.count.min(BATCH_PAGE_JOBS));
        let jobs = topic.groups.offsets_of(first..end).filter_map(|(id, offset)| {
            let state = state_of(topic, JobPlace::Offset(offset), query.key_hash)?;
            Some((u32::try_from(id - first).ok()?, state)).filter(|_| state != JobState::Done)
        });
        Ok(BatchJobs { topic_id: topic.id, jobs: jobs.collect() })
    }

    pub(super) fn get_job(
        &self,
        query: &GetJob,
        past: &dyn AppliedLog,
    ) -> Result<Option<JobReport>, Refusal> {
        let topic = self.existing(&query.topic)?;
        let found = match (topic.groups.offset_of(query.place), query.place) {
            (Some(offset), _) if offset >= topic.start() => {
                read(topic, offset, 1, past)?.pop_front().filter(|it| it.0 == offset)
            }
            (None, JobPlace::Scheduled(id)) => {
                let pending = topic.schedule.get(id).map(|it| (id, *it));
                let items =
                    ScheduledPayloads::new(past, self.time.ahead).read(pending.into_iter(), 0)?;
                records_of(&items).next()
            }
            (Some(_) | None, _) => None,
        };
        let Some(found) = found else {
            // Whatever has removed its record, the job will not run.
            let is_over =
                |it: &JobReport| it.state == JobState::Cancelled || it.state == JobState::Dead;
            let done = |it: JobReport| {
                if is_over(&it) { it } else { JobReport { state: JobState::Done, ..it } }
            };
            return Ok(self.report(topic, query.place, NO_KEY).map(done));
        };
        let token = token_and_keep(&found.2.headers).map(|(token, _)| token);
        if query.token.is_some() && query.token != token {
            return Ok(None);
        }
        let report = self.report_with(topic, query.place, found)?;
        Ok(report.map(|it| JobReport { record: it.record.filter(|_| query.with_record), ..it }))
    }

    /// A replica that lags may not have the topic or the job yet.
    pub(super) fn is_job_over(&self, query: &AwaitJob) -> bool {
        let Some(topic) = self.topics.get(&*query.topic).filter(|it| it.id >= query.id) else {
            return false;
        };
        topic.id > query.id
            || state_of(topic, query.place, query.key_hash).is_some_and(JobState::is_over)
    }

    pub(super) fn list_jobs(
        &self,
        query: &ListJobs,
        past: &dyn AppliedLog,
    ) -> Result<JobReports, Refusal> {
        let ListJobs { topic: ref name, state, from, limit } = *query;
        let topic = self.existing(name)?;
        let limit = limit.clamp(1, PAGE_ROWS_MAX);
        let mut page = JobReports { reports: Vec::new(), next: next_place(topic, state, from) };
        let mut ahead = VecDeque::<JobRecord>::new();
        let mut reads = 0;
        let mut bytes = 0;
        while let Some(place) = page.next
            && page.reports.len() < limit.into()
            && reads < LISTING_READS
            && bytes < PAGE_BYTES
        {
            let (report, next) = match place {
                JobPlace::Offset(offset) if state != JobState::Cancelled => {
                    ahead.drain(..ahead.partition_point(|it| it.0 < offset));
                    if ahead.is_empty() {
                        reads += 1;
                        ahead = read(topic, offset, PAGE_ROWS_MAX.into(), past)?;
                    }
                    let Some(found) = ahead.pop_front() else {
                        page.next = next_place(topic, state, JobPlace::Scheduled(0));
                        continue;
                    };
                    let next = JobPlace::Offset(found.0 + 1);
                    (self.report_with(topic, JobPlace::Offset(found.0), found)?, next)
                }
                JobPlace::Offset(_) | JobPlace::Scheduled(_) => {
                    reads += 1;
                    let job = GetJob { topic: name.clone(), place, token: None, with_record: true };
                    (self.get_job(&job, past)?, place.next())
                }
            };
            if let Some(report) = report.filter(|it| it.state == state) {
                bytes += report.size();
                page.reports.push(report);
            }
            page.next = next_place(topic, state, next);
        }
        Ok(page)
    }

    pub(super) fn list_queues(
        &self,
        after: &Bytes,
        is_listed: impl Fn(&Bytes) -> bool,
    ) -> Vec<QueueSummary> {
        let topics = self.topics.range::<Bytes, _>((Bound::Excluded(after), Bound::Unbounded));
        let summaries = topics.filter(|it| is_listed(it.0)).filter_map(|(name, topic)| {
            let is_queue = topic.queue.options != QueueOptions::default();
            let mut summary = QueueSummary::new(String::from_utf8_lossy(name).into_owned());
            summary.delayed = topic.schedule.count();
            topic.groups.summarize(&mut summary, topic.bounds());
            if topic.is_reserved() {
                summary.waiting = topic.groups.jobs_below(topic.next, topic.bounds());
            }
            let is_unclaimed = topic.queue.options.until_consumed && topic.has_unclaimed();
            let stops = [
                (is_queue && topic.is_full(), StopReason::Full),
                (is_unclaimed, StopReason::Unclaimed),
            ];
            let stops = stops.into_iter().filter(|it| it.0).map(|it| QueueStop::new(it.1, "", ""));
            summary.stops.extend(stops);
            // The stops of a copy are at its source.
            summary.stops.retain(|_| topic.origin.is_none() && !topic.is_mirror());
            // The consumers of a JetStream stream are no workers.
            let has_workers =
                !topic.groups.is_empty() && (topic.subjects.is_none() || summary.workers > 0);
            (is_queue || has_workers).then_some(summary)
        });
        summaries.take(PAGE_ROWS_MAX.into()).collect()
    }

    pub(super) fn list_job_notes(&self, query: &ListJobNotes) -> Result<JobNotes, Refusal> {
        let groups = &self.existing(&query.topic)?.groups;
        let mut page = JobNotes::default();
        let name = String::from_utf8_lossy(&query.group);
        let notes: Box<dyn Iterator<Item = _>> = if name.is_empty() {
            Box::new(groups.cancelled(query.from))
        } else {
            let found = groups.notes(&name, query.from.number(), self.time.ahead);
            let (start, unread, notes) = found.ok_or(Refusal::OptionsChanged)?;
            page.start = start;
            page.unread = unread;
            Box::new(notes)
        };
        let mut bytes = 0;
        for (place, note) in notes {
            if bytes > PAGE_BYTES || page.notes.len() == IDS_MAX as usize {
                page.next = Some(place);
                break;
            }
            bytes += note.size();
            page.notes.push(note);
        }
        Ok(page)
    }

    /// Describes a job without its record. `None` if the topic has not come that far.
    fn report(&self, topic: &TopicState, place: JobPlace, key_hash: u64) -> Option<JobReport> {
        let state = state_of(topic, place, key_hash)?;
        let ahead = self.time.ahead;
        let report = match (topic.groups.offset_of(place), place) {
            (None, JobPlace::Scheduled(id)) => {
                let cancelled = topic.groups.cancellation(place).map(|it| it.time);
                let due = topic.schedule.get(id).map(|it| it.due.saturating_sub(ahead));
                JobReport { state, time: due.or(cancelled), key_hash, ..JobReport::default() }
            }
            (offset, _) => topic.groups.report(offset?, key_hash, topic.bounds(), ahead),
        };
        Some(JobReport { state, topic_id: topic.id, place, ..report })
    }

    fn report_with(
        &self,
        topic: &TopicState,
        place: JobPlace,
        found: JobRecord,
    ) -> Result<Option<JobReport>, Refusal> {
        let (base, timestamp, record) = found;
        let key_hash = record.record.key.as_deref().map_or(NO_KEY, hash);
        let keep_ms = wanted_result(&record.headers).map_or(0, |(_, keep)| keep);
        let record = Some(Batch { base, timestamp, count: 1, records: record::encode(&[record])? });
        Ok(self.report(topic, place, key_hash).map(|it| JobReport { keep_ms, record, ..it }))
    }
}

/// The number by which a job is found that has the [`JOB_HEADER`].
fn place_of_token(headers: &Headers) -> Option<u64> {
    headers.get(JOB_HEADER)?;
    token_and_keep(headers).map(|(token, _)| JobPlace::of_token(token).number())
}

/// `None` if the topic has not come that far.
fn state_of(topic: &TopicState, place: JobPlace, key_hash: u64) -> Option<JobState> {
    match (topic.groups.offset_of(place), place) {
        (None, JobPlace::Scheduled(id)) if topic.schedule.get(id).is_some() => {
            Some(JobState::Waiting)
        }
        (None, _) if topic.groups.cancellation(place).is_some() => Some(JobState::Cancelled),
        // A restored topic does not know the ids of the scheduled records that it has appended.
        (None, _) => Some(JobState::Done),
        (Some(offset), _) if offset < topic.end() => {
            let state = topic.groups.state_of(offset, key_hash, topic.bounds());
            let waits = state == JobState::Done && topic.is_reserved() && offset >= topic.first;
            Some(if waits { JobState::Waiting } else { state })
        }
        (Some(_), _) => None,
    }
}

/// The first place from `from` on whose job may be in this state.
fn next_place(topic: &TopicState, state: JobState, from: JobPlace) -> Option<JobPlace> {
    let scheduled = |from: u64| {
        let next = topic.schedule.after(from.saturating_sub(1)).next();
        next.filter(|_| state == JobState::Waiting).map(|it| JobPlace::Scheduled(it.0))
    };
    match (state, from) {
        (JobState::Done, _) => None,
        (JobState::Cancelled, _) => topic.groups.cancelled(from).next().map(|(place, _)| place),
        (JobState::Waiting, JobPlace::Offset(from)) if topic.is_reserved() => {
            let offset = Some(from.max(topic.first)).filter(|it| *it < topic.next);
            offset.map(JobPlace::Offset).or_else(|| scheduled(0))
        }
        (_, JobPlace::Offset(from)) => {
            let offset = topic.groups.next_candidate(state, from, topic.bounds());
            offset.map(JobPlace::Offset).or_else(|| scheduled(0))
        }
        (_, JobPlace::Scheduled(from)) => scheduled(from),
    }
}

/// Reads about `count` records from a retained offset on.
fn read(
    topic: &TopicState,
    from: u64,
    count: u32,
    past: &dyn AppliedLog,
) -> Result<VecDeque<JobRecord>, Refusal> {
    let read = Read { topic: Bytes::new(), id: 0, from, bytes_max: 64 << 10, records_max: count };
    let batches = scan::read(topic, &read, past)?.batches;
    // A batch may have tens of thousands of records, so the others are skipped by their lengths.
    let wanted = batches.iter().flat_map(|batch| {
        let spans = (batch.base..).zip(record_spans(&batch.records));
        spans.skip_while(move |(offset, _)| *offset < from).map_while(move |(offset, span)| {
            Some((offset, batch.timestamp, record::first(&batch.records.slice(span)).ok()?))
        })
    });
    Ok(wanted.take(count as usize).collect())
}

fn records_of(batches: &[Batch]) -> impl Iterator<Item = JobRecord> {
    batches.iter().flat_map(|batch| {
        let records = (batch.base..).zip(batch.decode_with_headers().unwrap_or_default());
        records.map(|(offset, record)| (offset, batch.timestamp, record))
    })
}
