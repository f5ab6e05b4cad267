//! The handler of each command and query in the log's [table](crate::log::table).
//!
//! Pure and deterministic. Invariant: a command whose feature the Raft group lacks is refused
//! exactly like an unknown one, because members that run earlier releases do that.

use bytes::Bytes;
use zmesh_base::feature::Feature;
use zmesh_commands::restriction::Restriction;

use super::paging::Paging;
use super::subjects::check_patterns;
use super::{LogMachine, scan};
use crate::codec::{Encoding, Row};
use crate::log::Refusal;
use crate::log::relayed::RelayedOffset;
use crate::log::table::{
    AcknowledgeJobs, AsRefusal, AsRelayedNumber, ListCatalog, LogCommand, LogQuery, NextKeyScan,
};
use crate::replica::{AppliedLog, Effects, StateMachine};

impl LogMachine {
    /// Whether commands may use a feature. Those that need log time wait for the first stamp, which
    /// follows the agreement on their level.
    pub(super) fn has(&self, feature: Feature, effects: &Effects) -> bool {
        if matches!(feature, Feature::ConsumerPolicies | Feature::ScheduledRecords) {
            return self.has_clock();
        }
        feature.is_enabled_at(effects.level())
            && (!matches!(
                feature,
                Feature::GroupChanges
                    | Feature::JobPipelines
                    | Feature::JobQueues
                    | Feature::Queues
                    | Feature::Subjects
            ) || self.has_clock())
    }

    pub(super) fn apply_command(
        &mut self,
        index: u64,
        bytes: &Bytes,
        effects: &mut Effects,
    ) -> Bytes {
        let parsed = LogCommand::parse(bytes, effects.level(), |it| self.has(it, effects));
        // Relocating small records would otherwise write enough pages to make another relocation
        // due.
        let is_outside_extent = matches!(
            &parsed, Ok((LogCommand::MoveIndexPage(it), _)) if Paging::of(it).is_ok()
        );
        let response = parsed.map_err(Refusal::from).and_then(|(command, id)| {
            self.check_id(&command, id)?;
            self.standby.map_or(Ok(()), |_| self.check_standby(&command))?;
            self.handle_command(index, command, effects)
        });
        let response = response.unwrap_or_else(|refusal| {
            self.skip_command(bytes);
            AsRefusal::encode(&refusal)
        });
        if !is_outside_extent {
            self.extent.add(index, bytes.len(), self.log_floor());
        }
        response
    }

    pub(super) fn answer_query(&self, bytes: &Bytes, past: &dyn AppliedLog) -> Bytes {
        self.handle_query(bytes, past).unwrap_or_else(|refusal| AsRefusal::encode(&refusal))
    }

    /// Whether a waiting query has to keep waiting.
    pub(super) fn must_wait(&self, bytes: &Bytes) -> bool {
        match LogQuery::parse(bytes) {
            Ok(LogQuery::AwaitJob(it)) => {
                let is_deleted = !self.topics.contains_key(&*it.topic) && self.has_created(it.id);
                !is_deleted && !self.is_job_over(&it)
            }
            Ok(LogQuery::FindRelayed(it)) => self.find_relayed(&it) == RelayedOffset::Pending,
            Ok(LogQuery::GetSubjects(it)) => {
                self.indexed(&it.topic, 0).is_ok_and(|(_, index)| index.is_purging())
            }
            Ok(LogQuery::ListReady(it)) => it.known == self.ready_version(&it.topic),
            Ok(LogQuery::ListCatalog(it)) => it.known == Some(self.catalog.version),
            Ok(LogQuery::ListPermitted(_)) => Restriction::detach(bytes)
                .is_some_and(|(_, query)| ListCatalog::matches(&query) && self.must_wait(&query)),
            Ok(LogQuery::ReadOffsets(it)) => {
                self.lacks_offsets(&it) || !self.topics.contains_key(&*it.topic)
            }
            Ok(LogQuery::NextRelease(_)) => self.due_topics().next().is_none(),
            Ok(LogQuery::QueryGroups(it)) => self.is_early(&it.topic, &it.query),
            Ok(LogQuery::ReadRecords(it)) => self.is_ahead(&it.read),
            Ok(_) | Err(_) => NextKeyScan::matches(bytes) && self.key_scans.is_empty(),
        }
    }

    #[expect(clippy::too_many_lines, reason = "a table with one row for each command")]
    fn handle_command(
        &mut self,
        index: u64,
        command: LogCommand,
        effects: &mut Effects,
    ) -> Result<Bytes, Refusal> {
        let level = effects.level();
        match command {
            LogCommand::AcknowledgeJobs(AcknowledgeJobs { jobs: None }) => {
                Ok(AsRelayedNumber::encode(&self.begin_epoch()))
            }
            LogCommand::AcknowledgeJobs(it) => {
                it.answer(|it| self.acknowledge(index, &it.jobs.ok_or(Refusal::Invalid)?, effects))
            }
            LogCommand::AdvanceAge(it) => it.answer(|it| {
                self.age_on_alarm(it.seen, it.step, effects);
                Ok(())
            }),
            LogCommand::Append(it) => it.answer(|it| self.append(index, it, level)),
            LogCommand::AppendEach(it) => it.answer(|it| self.append_each(index, it, level)),
            LogCommand::ClaimSubjects(it) => {
                it.answer(|it| check_patterns(&it.patterns).map(|()| self.claim_subjects(it)))
            }
            LogCommand::DefineGroup(it) => {
                let has_queues = self.has(Feature::JobQueues, effects);
                it.answer(|it| self.define_group(effects.number(index), &it, has_queues))
            }
            LogCommand::DefineSubjects(it) => {
                it.answer(|it| self.define_subjects(index, &it, effects))
            }
            LogCommand::ExchangeRecords(it) => it.answer(|it| self.exchange(it, effects.level())),
            LogCommand::PurgeRecords(it) => it.answer(|it| self.purge_or_erase(it)),
            LogCommand::PlaceBarrier(it) => it.answer(|it| {
                self.place_barrier(index, it.covers);
                Ok(())
            }),
            LogCommand::RemoveGroup(it) => it.answer(|it| self.remove_group(&it)),
            LogCommand::RestoreDetail(it) => it.answer(|it| self.restore_detail(it)),
            LogCommand::CancelJob(it) => it.answer(|it| self.cancel_job(it, false, effects)),
            LogCommand::StopJob(it) => it.answer(|it| self.cancel_job(it.cancel, true, effects)),
            LogCommand::OpenQueue(it) => it.answer(|it| self.open_queue(index, it.topic, effects)),
            LogCommand::RestoreJobNotes(it) => {
                it.answer(|it| self.restore_job_notes(&it, effects.level()))
            }
            LogCommand::SetAncestors(it) => it.answer(|it| {
                self.identified(&it.topic, it.id)?;
                self.with(&it.topic, |topic| topic.groups.ancestors = it.ancestors)
            }),
            LogCommand::CancelScheduled(it) => it.answer(|it| self.cancel(&it)),
            LogCommand::ChangeGroups(it) => {
                it.answer(|it| self.group(index, &it.topic, &it.command, effects))
            }
            LogCommand::ClearCursor(it) => it.answer(|it| {
                self.clear_cursor(&it.topic, &it.cursor)
                    .map(|()| self.discard_consumed(&it.topic, effects))
            }),
            LogCommand::ConfigureQueue(it) => {
                it.answer(|it| self.configure_queue(index, &it, effects))
            }
            LogCommand::HoldRecords(it) => it.answer(|it| self.hold(&it, effects)),
            LogCommand::CompactTopic(it) => it.answer(|it| self.compact(index, it.step, level)),
            LogCommand::ConfigureTopic(it) => it.answer(|it| {
                self.check_retention(&it.topic, Some(&it.options), level)?;
                self.configure(&it.topic, it.options, effects)
            }),
            LogCommand::ControlMirror(it) => it.answer(|it| self.control(index, &it, effects)),
            LogCommand::CopyRecords(it) => it.answer(|it| self.copy(index, &it, level)),
            LogCommand::CopyScheduled(it) => it.answer(|it| self.copy_scheduled(index, &it, level)),
            LogCommand::CreateTopic(it) => {
                it.answer(|it| self.create(index, &it.topic, it.options, effects))
            }
            LogCommand::DeleteTopic(it) => it.answer(|it| {
                self.check_retention(&it.topic, None, level)
                    .map(|()| self.delete(&it.topic, effects))
            }),
            LogCommand::LearnKeys(it) => it.answer(|it| self.learn_keys(it)),
            LogCommand::MoveIndexPage(it) => it.answer(|it| self.page(index, &Paging::of(&it)?)),
            LogCommand::RelayedAppend(it) => it.answer(|it| self.append_relayed(index, it, level)),
            LogCommand::ReleaseScheduled(it) => it.answer(|it| {
                self.release(index, it.parts, level);
                Ok(())
            }),
            LogCommand::RelocateRecords(it) => it.answer(|it| {
                self.carry(index, &it.parts);
                Ok(())
            }),
            LogCommand::ScheduleRecords(it) => it.answer(|it| self.schedule(index, &it, level)),
            LogCommand::SetCursor(it) => it.answer(|it| {
                self.set_cursor(&it.topic, &it.cursor, it.expected, it.offset)
                    .map(|()| self.discard_consumed(&it.topic, effects))
            }),
            LogCommand::TrimTopic(it) => it.answer(|it| {
                self.check_retention(&it.topic, None, level)?;
                self.trim(&it.topic, it.before, effects)
            }),
        }
    }

    fn handle_query(&self, bytes: &Bytes, past: &dyn AppliedLog) -> Result<Bytes, Refusal> {
        match LogQuery::parse(bytes)? {
            LogQuery::AwaitJob(it) => it.answer(|it| Ok(self.is_job_over(&it))),
            LogQuery::CountDiscards(it) => {
                it.answer(|it| self.count_discards(&it.topic, &it.command))
            }
            LogQuery::GetHealth(it) => it.answer(|it| self.health(&it.topic, it.now)),
            LogQuery::GetJob(it) => it.answer(|it| self.get_job(&it, past)),
            LogQuery::ListAncestors(it) => {
                it.answer(|it| Ok(self.identified(&it.topic, it.id)?.groups.ancestors.clone()))
            }
            LogQuery::ListBatchJobs(it) => it.answer(|it| self.list_batch_jobs(&it)),
            LogQuery::ListJobNotes(it) => it.answer(|it| self.list_job_notes(&it)),
            LogQuery::ListJobs(it) => it.answer(|it| self.list_jobs(&it, past)),
            LogQuery::ListQueues(it) => it.answer(|it| Ok(self.list_queues(&it.after, |_| true))),
            LogQuery::ListSubjects(it) => {
                it.answer(|it| Ok(self.list_subjects(&it.after, |_| true)))
            }
            LogQuery::CountScheduled(it) => it.answer(|it| Ok(self.count_scheduled(&it, |_| true))),
            LogQuery::ListReady(it) => it.answer(|it| Ok(self.list_ready(&it.topic))),
            LogQuery::CountSubjects(it) => it.answer(|it| self.count_subjects(&it)),
            LogQuery::FindOverlap(it) => {
                it.answer(|it| check_patterns(&it.patterns).map(|()| self.has_overlap(&it)))
            }
            LogQuery::FindRecords(it) => it.answer(|it| self.find_records(&it, past)),
            LogQuery::GetCatalogEntry(it) => it.answer(|it| self.catalog_entry(&it.topic)),
            LogQuery::GetDetail(it) => it.answer(|it| self.detail(it)),
            LogQuery::GetDueWork(it) => it.answer(|it| self.due_work(&it.topic)),
            LogQuery::GetSkippedIds(it) => it.answer(|it| self.skipped_ids(&it.topic)),
            LogQuery::GetSubjects(it) => it.answer(|it| self.subject_status(&it.topic)),
            LogQuery::ListCatalog(it) => it.answer(|it| Ok(self.list_catalog(&it, |_| true))),
            LogQuery::ListFiltered(it) => it.answer(|it| self.list_filtered(&it)),
            LogQuery::ListPresent(it) => it.answer(|it| self.list_present(&it)),
            LogQuery::ReadOffsets(it) => it.answer(|it| self.read_offsets(it, past)),
            LogQuery::FindGroup(it) => it.answer(|it| Ok(self.find_group(&it))),
            LogQuery::FindOffset(it) => {
                it.answer(|it| scan::find(self.existing(&it.topic)?, it.timestamp, past))
            }
            LogQuery::FindRelayed(it) => it.answer(|it| Ok(self.find_relayed(&it))),
            LogQuery::GetCursor(it) => {
                it.answer(|it| Ok(self.existing(&it.topic)?.cursors.get(&*it.cursor).copied()))
            }
            LogQuery::GetDiskReport(it) => it.answer(|_| Ok(self.disk_report())),
            LogQuery::GetErasure(it) => it.answer(|_| Ok(self.erasure_report())),
            LogQuery::GetIntake(it) => it.answer(|it| Ok(self.intake(&it.topic, it.source))),
            LogQuery::GetIntakeAt(it) => {
                it.answer(|it| Ok(self.intake_at(&it.topic, it.source, it.revision)))
            }
            LogQuery::GetLineage(it) => it.answer(|it| Ok(self.lineage(&it.topic, &it.group))),
            LogQuery::GetQueue(it) => it.answer(|it| self.queue_status(&it.topic)),
            LogQuery::ListPlacements(it) => it.answer(|it| Ok(self.placements(&it))),
            LogQuery::NextPinnedQueue(it) => it.answer(|it| Ok(self.next_pinned(&it.after))),
            LogQuery::GetTopic(it) => it.answer(|it| Ok(self.existing(&it.topic)?.view())),
            LogQuery::ListCopies(it) => it.answer(|it| Ok(self.positions_after(&it.after))),
            LogQuery::ListCursors(it) => it.answer(|it| self.list_cursors(&it)),
            LogQuery::ListPermitted(_) => self.list_permitted(bytes),
            LogQuery::ListScheduled(it) => it.answer(|it| self.list_scheduled(&it, past)),
            LogQuery::ListTopics(it) => it.answer(|it| Ok(self.list_topics(&it, |_| true))),
            LogQuery::NextDirty(it) => it.answer(|it| Ok(self.dirty(&it.after))),
            LogQuery::NextIndexPages(it) => it.answer(|_| Ok(self.due_paging(past))),
            LogQuery::NextKeyScan(it) => it.answer(|it| Ok(self.scan_keys(&it, past))),
            LogQuery::NextRelease(it) => it.answer(|it| self.next_release(it.turn, past)),
            LogQuery::NextRelocation(it) => it.answer(|it| self.spare(it.slack, past)),
            LogQuery::NextRelocationBelow(it) => {
                it.answer(|it| self.oldest_relocation_below(it.end, past))
            }
            LogQuery::NextSweep(it) => it.answer(|it| self.sweep(&it.topic, it.id, it.until, past)),
            LogQuery::QueryGroups(it) => it.answer(|it| self.query_groups(&it.topic, &it.query)),
            LogQuery::ReadRecords(it) => it.answer(|it| self.read(&it, past)),
        }
    }

    /// Answers a query that lists topics, with only those that its restriction names.
    fn list_permitted(&self, bytes: &Bytes) -> Result<Bytes, Refusal> {
        let (restriction, query) = Restriction::detach(bytes).ok_or(Refusal::Invalid)?;
        let is_listed = |name: &Bytes| restriction.topics.contains(name);
        match LogQuery::parse(&query) {
            Ok(LogQuery::CountScheduled(it)) => {
                it.answer(|it| Ok(self.count_scheduled(&it, is_listed)))
            }
            Ok(LogQuery::ListCatalog(it)) => it.answer(|it| Ok(self.list_catalog(&it, is_listed))),
            Ok(LogQuery::ListQueues(it)) => {
                it.answer(|it| Ok(self.list_queues(&it.after, is_listed)))
            }
            Ok(LogQuery::ListSubjects(it)) => {
                it.answer(|it| Ok(self.list_subjects(&it.after, is_listed)))
            }
            Ok(LogQuery::ListTopics(it)) => it.answer(|it| Ok(self.list_topics(&it, is_listed))),
            Ok(_) | Err(_) => Err(Refusal::Invalid),
        }
    }
}
