//! Which rights the commands and queries of the log need, and its filtered lists of topics.
//!
//! Pure. Invariant: bytes are decoded as the state machine decodes them, and denied if that fails.

use bytes::Bytes;
use zmesh_node::log::consumers::GroupCommand;
use zmesh_protocol::access::Verb::{self, Append, Consume, Manage};
use zmesh_protocol::access::{Denied, Ranges};

use super::{LogMachine, page};
use crate::log::command::Command;
use crate::log::command::answer::Answer;
use crate::log::command::query::{PAGE_ROWS_MAX, Query};
use crate::log::command::refusal::Refusal;
use crate::log::control::{Action, Control};
use crate::log::copy::{Copy, MARK};
use crate::log::position::HOLD;
use crate::log::relayed::{RelayCommand, RelayQuery};
use crate::log::schedule::{ScheduleCommand, ScheduleQuery};
use crate::replica::{Checked, FEATURE_LEVEL, Inspection, Inspector};
use crate::restriction::{self, Restriction};

/// A mirror replaces the records of a topic, and moves them between topics.
const ALL: [Verb; 3] = [Append, Consume, Manage];

/// The checks of the log.
pub(super) struct LogInspector;

impl Inspector for LogInspector {
    fn command(&self, inspection: &mut Inspection<'_>, bytes: &Bytes) -> Checked {
        let checked = if let Some(command) = RelayCommand::peek(bytes) {
            if let RelayCommand::Append(relayed) = &command {
                inspection.require(Append, &relayed.append.topic)?;
            }
            inspection.require_administrator(Append, "the records of the outbox")
        } else if let Some(command) = ScheduleCommand::peek(bytes) {
            match command {
                ScheduleCommand::Add { topic, .. }
                | ScheduleCommand::Cancel { topic, mirror: 0, .. } => {
                    inspection.require(Append, &topic)
                }
                ScheduleCommand::Cancel { topic, .. } | ScheduleCommand::Copy { topic, .. } => {
                    require_all(inspection, &topic)
                }
            }
        } else if let Some(copy) = Copy::peek(bytes) {
            require_all(inspection, &copy.topic)
        } else if let Some(Control { topic, action, .. }) = Control::peek(bytes) {
            let others = match action {
                Action::Begin { aside, .. } => Vec::from_iter(aside),
                Action::Restore { from, aside } => vec![from, aside],
                Action::Advance { .. }
                | Action::Cursors { .. }
                | Action::Group(_)
                | Action::Place(_)
                | Action::Promote { .. } => Vec::new(),
            };
            [topic].iter().chain(&others).try_for_each(|topic| require_all(inspection, topic))
        } else {
            match Command::decode_with_id(bytes, FEATURE_LEVEL) {
                Ok((command, _)) => check_command(inspection, command),
                Err(_) => upkeep(inspection),
            }
        };
        checked.map(|()| None)
    }

    fn query(&self, inspection: &mut Inspection<'_>, bytes: &Bytes) -> Checked {
        let checked = if let Some(query) = RelayQuery::peek(bytes) {
            match query {
                RelayQuery::Exists { topic, .. } | RelayQuery::GroupId { topic, .. } => {
                    inspection.require(Consume, &topic)
                }
                RelayQuery::Cut { topic, .. } | RelayQuery::Inspect { topic, .. } => {
                    require_any(inspection, &topic)
                }
                RelayQuery::Offset { topic, .. } => inspection.require(Append, &topic),
            }
        } else if let Some(query) = ScheduleQuery::peek(bytes) {
            match query {
                ScheduleQuery::Counts { .. } => return Ok(Some(filtered(inspection, bytes))),
                ScheduleQuery::Due { .. } => upkeep(inspection),
                ScheduleQuery::List { topic, with_records, .. } => {
                    if with_records {
                        inspection.require(Consume, &topic)
                    } else {
                        require_any(inspection, &topic)
                    }
                }
            }
        } else {
            match Query::decode_with_headers(bytes).map(|(query, _)| query) {
                Ok(
                    Query::Cursor { topic, .. }
                    | Query::Cursors { topic, .. }
                    | Query::Find { topic, .. }
                    | Query::Group { topic, .. },
                ) => inspection.require(Consume, &topic),
                Ok(Query::Read(read)) => inspection.require(Consume, &read.topic),
                Ok(Query::Topic { topic }) => require_any(inspection, &topic),
                Ok(Query::Topics { .. }) => return Ok(Some(filtered(inspection, bytes))),
                Ok(Query::Dirty { .. } | Query::Spare { .. } | Query::Sweep { .. }) | Err(_) => {
                    upkeep(inspection)
                }
            }
        };
        checked.map(|()| None)
    }
}

impl LogMachine {
    /// Answers a query that lists topics, with only those in `listed`.
    pub(super) fn list_only(&self, listed: &Ranges, query: &Bytes) -> Answer {
        if let Some(ScheduleQuery::Counts { after }) = ScheduleQuery::peek(query) {
            let (cursors, more) = page(&self.topics, &[], &after, PAGE_ROWS_MAX, |name, topic| {
                Some(topic.schedule.count()).filter(|count| *count > 0 && listed.contains(name))
            });
            return Answer::Cursors { cursors, more };
        }
        let Ok(Query::Topics { prefix, after, limit }) = Query::decode(query) else {
            return Answer::Refused(Refusal::Invalid);
        };
        let (topics, more) = page(&self.topics, &prefix, &after, limit, |name, topic| {
            listed.contains(name).then(|| topic.view())
        });
        Answer::Topics { topics, more }
    }
}

fn check_command(inspection: &mut Inspection<'_>, command: Command) -> Result<(), Denied> {
    let (verb, topic) = match command {
        Command::Append(append) => (Append, append.topic),
        Command::Carry(_) | Command::Clock { .. } | Command::Compact(_) => {
            return upkeep(inspection);
        }
        // The mark of a mirror makes the topic read-only.
        Command::ClearCursor { topic, cursor } | Command::SetCursor { topic, cursor, .. } => {
            (if cursor == MARK || cursor == HOLD { Manage } else { Consume }, topic)
        }
        Command::Configure { topic, .. }
        | Command::Create { topic, .. }
        | Command::Delete { topic }
        | Command::Trim { topic, .. } => (Manage, topic),
        Command::Group { topic, command } => match GroupCommand::decode(&command) {
            Ok(GroupCommand::Delete { .. }) => (Manage, topic),
            Ok(GroupCommand::Tick { .. }) => return upkeep(inspection),
            // The others create a consumer group with a policy, retry or skip, or are refused.
            Err(_)
            | Ok(
                GroupCommand::Create { .. }
                | GroupCommand::Drop { .. }
                | GroupCommand::Fetch { .. }
                | GroupCommand::Join { .. }
                | GroupCommand::KeepAlive { .. }
                | GroupCommand::Leave { .. }
                | GroupCommand::Requeue { .. }
                | GroupCommand::Settle { .. },
            ) => (Consume, topic),
        },
    };
    inspection.require(verb, &topic)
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
