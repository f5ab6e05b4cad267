//! Which rights each command and query of the log needs.
//!
//! Pure. Invariant: bytes are decoded as the state machine decodes them, and denied if that fails.

use bytes::Bytes;
use zmesh_commands::restriction::{self, Restriction};
use zmesh_protocol::access::Denied;
use zmesh_protocol::access::Verb::{self, Append, Consume, Manage};

use crate::codec::Row;
use crate::consumers::table::{ConsumerCommand, GetJobState};
use crate::control::{MARK, MirrorAction, MirrorControl};
use crate::log::subjects::GroupDefinition;
use crate::log::table::{self, LogCommand, LogQuery};
use crate::position::{HOLD, RESTORED};
use crate::replica::{Checked, FEATURE_LEVEL, Inspection, Inspector};

/// A mirror replaces the records of a topic, and moves them between topics.
const ALL: [Verb; 3] = [Append, Consume, Manage];

/// The checks of the log.
#[derive(Debug)]
pub(super) struct LogInspector;

impl Inspector for LogInspector {
    fn command(&self, inspection: &mut Inspection<'_>, bytes: &Bytes) -> Checked {
        let checked = match LogCommand::parse(bytes, FEATURE_LEVEL, |_| true) {
            Ok((LogCommand::CancelJob(it), _))
                if !inspection.rights().allows(Consume, &*it.topic) =>
            {
                inspection.require(Append, &it.topic)?;
                return Ok(table::CancelJob { is_producer: true, ..it }.request().ok());
            }
            Ok((LogCommand::StopJob(it), _))
                if !inspection.rights().allows(Consume, &*it.cancel.topic) =>
            {
                inspection.require(Append, &it.cancel.topic)?;
                let cancel = table::CancelJob { is_producer: true, ..it.cancel };
                return Ok(table::StopJob { cancel }.request().ok());
            }
            Ok((command, _)) => check_command(inspection, &command),
            Err(_) => upkeep(inspection),
        };
        checked.map(|()| None)
    }

    fn query(&self, inspection: &mut Inspection<'_>, bytes: &Bytes) -> Checked {
        let Ok(query) = LogQuery::parse(bytes) else { return upkeep(inspection).map(|()| None) };
        let checked = match query {
            LogQuery::CountScheduled(_)
            | LogQuery::ListCatalog(_)
            | LogQuery::ListQueues(_)
            | LogQuery::ListSubjects(_)
            | LogQuery::ListTopics(_) => {
                return Ok(Some(filtered(inspection, bytes)));
            }
            LogQuery::AwaitJob(it) => require_any(inspection, &it.topic),
            LogQuery::CountDiscards(it) => require_any(inspection, &it.topic),
            LogQuery::GetHealth(it) => require_any(inspection, &it.topic),
            // Only the producer of a job knows its token.
            LogQuery::GetJob(it) if it.token.is_some() => require_any(inspection, &it.topic),
            LogQuery::GetJob(it) => inspection.require(Consume, &it.topic),
            LogQuery::ListAncestors(it) => require_any(inspection, &it.topic),
            LogQuery::ListBatchJobs(it) => require_any(inspection, &it.topic),
            LogQuery::ListJobNotes(it) => inspection.require(Consume, &it.topic),
            LogQuery::ListJobs(it) => inspection.require(Consume, &it.topic),
            LogQuery::ListReady(it) => require_any(inspection, &it.topic),
            LogQuery::CountSubjects(it) => inspection.require(Consume, &it.topic),
            LogQuery::FindOverlap(it) => inspection.require(Manage, &it.topic),
            LogQuery::FindRecords(it) => inspection.require(Consume, &it.topic),
            LogQuery::GetCatalogEntry(it) => require_any(inspection, &it.topic),
            LogQuery::GetDetail(it) => inspection.require(Consume, &it.topic),
            LogQuery::GetDueWork(it) => inspection.require(Consume, &it.topic),
            LogQuery::GetSkippedIds(it) => require_any(inspection, &it.topic),
            LogQuery::GetSubjects(it) => require_any(inspection, &it.topic),
            LogQuery::ListFiltered(it) => inspection.require(Consume, &it.topic),
            LogQuery::ListPresent(it) => require_any(inspection, &it.topic),
            LogQuery::ReadOffsets(it) => inspection.require(Consume, &it.topic),
            LogQuery::FindGroup(it) => inspection.require(Consume, &it.topic),
            LogQuery::FindOffset(it) => inspection.require(Consume, &it.topic),
            LogQuery::FindRelayed(it) => inspection.require(Append, &it.topic),
            LogQuery::GetCursor(it) => inspection.require(Consume, &it.topic),
            LogQuery::GetIntake(it) => require_any(inspection, &it.topic),
            LogQuery::GetIntakeAt(it) => require_any(inspection, &it.topic),
            LogQuery::GetLineage(it) => inspection.require(Consume, &it.topic),
            LogQuery::GetQueue(it) => require_any(inspection, &it.topic),
            LogQuery::ListPlacements(it) => require_any(inspection, &it.topic),
            LogQuery::GetTopic(it) => require_any(inspection, &it.topic),
            LogQuery::ListCursors(it) => inspection.require(Consume, &it.topic),
            LogQuery::ListScheduled(it) if it.with_records => {
                inspection.require(Consume, &it.topic)
            }
            LogQuery::ListScheduled(it) => require_any(inspection, &it.topic),
            // The producer waits for the outcome of its job.
            LogQuery::QueryGroups(it) if GetJobState::matches(&it.query) => {
                require_any(inspection, &it.topic)
            }
            LogQuery::QueryGroups(it) => inspection.require(Consume, &it.topic),
            LogQuery::ReadRecords(it) => inspection.require(Consume, &it.read.topic),
            LogQuery::GetDiskReport(_)
            | LogQuery::GetErasure(_)
            | LogQuery::NextRelocationBelow(_)
            | LogQuery::ListCopies(_)
            | LogQuery::ListPermitted(_)
            | LogQuery::NextDirty(_)
            | LogQuery::NextIndexPages(_)
            | LogQuery::NextKeyScan(_)
            | LogQuery::NextPinnedQueue(_)
            | LogQuery::NextRelease(_)
            | LogQuery::NextRelocation(_)
            | LogQuery::NextSweep(_) => upkeep(inspection),
        };
        checked.map(|()| None)
    }
}

fn check_command(inspection: &mut Inspection<'_>, command: &LogCommand) -> Result<(), Denied> {
    match command {
        LogCommand::AcknowledgeJobs(_) => relay(inspection),
        LogCommand::Append(it) => inspection.require(Append, &it.topic),
        LogCommand::AppendEach(it) => inspection.require(Append, &it.append.topic),
        LogCommand::ClaimSubjects(it) => check_captures(inspection, &it.topic, &it.patterns, &[]),
        LogCommand::DefineGroup(it) => {
            inspection.require(Consume, &it.topic)?;
            // An idle timeout deletes a consumer group.
            let control = |it: &GroupDefinition| (it.terms.idle_timeout, it.terms.paused_until);
            if it.replaces.as_ref().is_some_and(|old| control(old) != control(&it.definition)) {
                inspection.require(Manage, &it.topic)?;
            }
            let subject = &it.definition.terms.pushes_to;
            let is_private = subject.is_empty() || subject.starts_with(b"_INBOX.");
            if is_private { Ok(()) } else { inspection.require(Verb::Publish, subject) }
        }
        LogCommand::DefineSubjects(it) => {
            let old = it.replaces.as_ref().map_or(&[][..], |it| &it.captures);
            check_captures(inspection, &it.topic, &it.options.captures, old)
        }
        LogCommand::ExchangeRecords(it) => inspection.require(Consume, &it.topic),
        LogCommand::PurgeRecords(it) => inspection.require(Manage, &it.topic),
        LogCommand::RemoveGroup(it) => {
            inspection.require(if it.if_idles { Consume } else { Manage }, &it.topic)
        }
        LogCommand::CancelJob(it) => inspection.require(Consume, &it.topic),
        LogCommand::StopJob(it) => inspection.require(Consume, &it.cancel.topic),
        LogCommand::OpenQueue(it) => require_any(inspection, &it.topic),
        LogCommand::SetAncestors(it) => require_all(inspection, &it.topic),
        LogCommand::RestoreJobNotes(it) => require_all(inspection, &it.topic),
        LogCommand::CancelScheduled(it) if it.mirror == 0 => inspection.require(Append, &it.topic),
        LogCommand::CancelScheduled(it) => require_all(inspection, &it.topic),
        LogCommand::ChangeGroups(it) => check_group_command(inspection, &it.topic, &it.command),
        // The mark of a mirror makes the topic read-only.
        LogCommand::ClearCursor(table::ClearCursor { topic, cursor })
        | LogCommand::SetCursor(table::SetCursor { topic, cursor, .. }) => {
            let is_mark = **cursor == MARK || **cursor == HOLD || **cursor == RESTORED;
            inspection.require(if is_mark { Manage } else { Consume }, topic)
        }
        LogCommand::ConfigureQueue(it) => inspection.require(Manage, &it.topic),
        LogCommand::HoldRecords(it) => inspection.require(Consume, &it.topic),
        LogCommand::ConfigureTopic(it) => inspection.require(Manage, &it.topic),
        LogCommand::ControlMirror(it) => check_control(inspection, it),
        LogCommand::CopyRecords(it) => require_all(inspection, &it.topic),
        LogCommand::CopyScheduled(it) => require_all(inspection, &it.topic),
        LogCommand::CreateTopic(it) => inspection.require(Manage, &it.topic),
        LogCommand::DeleteTopic(it) => inspection.require(Manage, &it.topic),
        LogCommand::RelayedAppend(it) => {
            inspection.require(Append, &it.append.topic).and_then(|()| relay(inspection))
        }
        LogCommand::RestoreDetail(it) => require_all(inspection, &it.topic),
        LogCommand::ScheduleRecords(it) => inspection.require(Append, &it.topic),
        LogCommand::TrimTopic(it) => inspection.require(Manage, &it.topic),
        LogCommand::AdvanceAge(_)
        | LogCommand::CompactTopic(_)
        | LogCommand::LearnKeys(_)
        | LogCommand::MoveIndexPage(_)
        | LogCommand::PlaceBarrier(_)
        | LogCommand::ReleaseScheduled(_)
        | LogCommand::RelocateRecords(_) => upkeep(inspection),
    }
}

fn check_group_command(
    inspection: &mut Inspection<'_>,
    topic: &[u8],
    bytes: &Bytes,
) -> Result<(), Denied> {
    match ConsumerCommand::parse(bytes, |_| true) {
        Ok(
            ConsumerCommand::DeleteGroup(_)
            | ConsumerCommand::MoveGroup(_)
            | ConsumerCommand::NoteDeleted(_)
            | ConsumerCommand::PauseGroup(_)
            | ConsumerCommand::RestoreFailures(_),
        ) => inspection.require(Manage, topic),
        Ok(ConsumerCommand::TurnWheel(_)) => upkeep(inspection),
        // The state machine refuses an invalid command with the reason.
        Err(_)
        | Ok(
            ConsumerCommand::ConfigureGroup(_)
            | ConsumerCommand::ConfirmDeaths(_)
            | ConsumerCommand::CreateGroup(_)
            | ConsumerCommand::CreateWithPolicy(_)
            | ConsumerCommand::DropDead(_)
            | ConsumerCommand::FailJobs(_)
            | ConsumerCommand::FailRecords(_)
            | ConsumerCommand::FetchJobs(_)
            | ConsumerCommand::FetchRecords(_)
            | ConsumerCommand::JoinGroup(_)
            | ConsumerCommand::JoinUnlessDeleted(_)
            | ConsumerCommand::KeepMember(_)
            | ConsumerCommand::LeaveGroup(_)
            | ConsumerCommand::NoteStop(_)
            | ConsumerCommand::PostponeRecords(_)
            | ConsumerCommand::RenewMember(_)
            | ConsumerCommand::ReportCrash(_)
            | ConsumerCommand::RequeueDead(_)
            | ConsumerCommand::RetryNow(_)
            | ConsumerCommand::RetryRecords(_)
            | ConsumerCommand::SetJobPolicy(_)
            | ConsumerCommand::SettleRecords(_)
            | ConsumerCommand::SkipRecords(_),
        ) => inspection.require(Consume, topic),
    }
}

fn check_control(
    inspection: &mut Inspection<'_>,
    command: &table::ControlMirror,
) -> Result<(), Denied> {
    let Some(MirrorControl { topic, action, .. }) = MirrorControl::of(command) else {
        return upkeep(inspection);
    };
    let others = match action {
        MirrorAction::Begin { aside, .. } => Vec::from_iter(aside),
        MirrorAction::Restore { from, aside } => vec![from, aside],
        MirrorAction::Advance { .. }
        | MirrorAction::Cursors { .. }
        | MirrorAction::Group(_)
        | MirrorAction::Place(_)
        | MirrorAction::Promote { .. } => Vec::new(),
    };
    [topic].iter().chain(&others).try_for_each(|topic| require_all(inspection, topic))
}

fn relay(inspection: &Inspection<'_>) -> Result<(), Denied> {
    inspection.require_administrator(Append, "the records of the outbox")
}

fn require_all(inspection: &mut Inspection<'_>, topic: &[u8]) -> Result<(), Denied> {
    ALL.into_iter().try_for_each(|verb| inspection.require(verb, topic))
}

fn require_any(inspection: &mut Inspection<'_>, topic: &[u8]) -> Result<(), Denied> {
    let held = ALL.into_iter().find(|verb| inspection.rights().allows(*verb, topic));
    inspection.require(held.unwrap_or(Consume), topic)
}

/// The leader's own operations, and those that are unknown.
fn upkeep(inspection: &Inspection<'_>) -> Result<(), Denied> {
    inspection.require_administrator(Manage, "the log itself")
}

fn filtered(inspection: &Inspection<'_>, query: &[u8]) -> Bytes {
    let topics = restriction::topics(inspection.rights(), &ALL);
    Restriction { topics, ..Restriction::default() }.attach(query)
}

/// A topic that captures subjects is a way to read them.
fn check_captures(
    inspection: &mut Inspection<'_>,
    topic: &[u8],
    patterns: &[Bytes],
    old: &[Bytes],
) -> Result<(), Denied> {
    inspection.require(Manage, topic)?;
    let old = std::collections::BTreeSet::from_iter(old);
    let mut new = patterns.iter().filter(|pattern| !old.contains(pattern));
    new.try_for_each(|pattern| inspection.require(Verb::Subscribe, pattern))
}
