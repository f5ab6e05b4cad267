//! Counts unprocessed jobs: those that a command would discard, and those that have no consumer.

use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::timeout;
use zmesh::ErrorCode;
use zmesh::log::groups::GroupError;
use zmesh::log::subjects::SubjectStatus;
use zmesh::log::{Error, Log, Topic};
use zmesh_client::jobs::limits_of;
use zmesh_client::log::{Discarding, discarded_by};
use zmesh_commands::log::PAGE_ROWS_MAX;
use zmesh_node::__private::health_of;

use super::LogSession;
use super::print::stop_remarks;
use crate::cli::commands::data::kv::review;
use crate::cli::output::failure::Failure;

/// How long the search for jobs without a consumer may delay the status.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(1);
/// How many topics it queries concurrently.
const SEARCH_TOPICS: usize = 32;
/// A job that has waited this long for the workers of its queue is worth a warning.
const LONG_WAIT: Duration = Duration::from_secs(15 * 60);
/// More would push the rest of the status off the screen. The last remark names the full list.
const REMARKS_MAX: usize = 10;

/// The flag of the commands that can discard records or unprocessed jobs.
#[derive(Debug, clap::Args)]
pub(super) struct Consent {
    /// Do not ask before discarding data. Without a terminal, nothing is discarded unless this is given.
    #[arg(long)]
    pub(super) yes: bool,
}

impl Consent {
    /// Announces that the command `verb`s these parts, if any. Fails unless the user accepts that.
    pub(super) async fn confirm(
        &self,
        session: LogSession,
        verb: &str,
        parts: &[String],
    ) -> Result<LogSession, Failure> {
        if !self.yes
            && !parts.is_empty()
            && let Err(declined) = review::confirm(&format!("{verb} {}", parts.join("; ")))
        {
            session.client.close().await;
            return Err(declined);
        }
        Ok(session)
    }
}

/// Describes the unprocessed jobs that a command would discard.
pub(super) async fn of(topic: &Topic, command: Discarding) -> Result<Vec<String>, GroupError> {
    Ok(discarded_by(topic, command).await?.iter().map(ToString::to_string).collect())
}

/// The state of a topic's subject index, if it has one.
pub(super) async fn index_of(topic: &Topic) -> Result<Option<SubjectStatus>, Error> {
    match topic.subject_status().await {
        Err(Error::Refused(_)) => Ok(None),
        // A caller may have the right to change a topic without the right to read it.
        Err(error) if error.code() == ErrorCode::Refused => Ok(None),
        status => status.map(Some),
    }
}

pub(super) fn counted(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// Returns the warnings of `zmesh status` about queues that have stopped, and about jobs that are
/// dead, or wait long or without a consumer. Like the metrics, it covers one page of topics.
pub(crate) async fn unattended_remarks(log: &Log) -> Vec<String> {
    let queues = timeout(SEARCH_TIMEOUT, log.queues()).await;
    let queues = queues.ok().and_then(Result::ok).unwrap_or_default();
    let mut remarks = Vec::new();
    let search = async {
        let mut topics = log.topics("", "", PAGE_ROWS_MAX).await.unwrap_or_default();
        topics.retain(|(_, view)| view.first < view.next);
        for some in topics.chunks(SEARCH_TOPICS) {
            let queries = some.iter().map(|(name, _)| unattended(log.topic(name)));
            remarks.extend(JoinSet::from_iter(queries).join_all().await.into_iter().flatten());
        }
    };
    let _incomplete = timeout(SEARCH_TIMEOUT, search).await;
    remarks.sort();
    remarks.splice(..0, queues.iter().flat_map(stop_remarks));
    remarks.extend(queues.iter().filter(|it| it.dead > 0).map(|it| {
        let queue = &it.queue;
        let jobs = counted(it.dead, "dead job");
        format!("{queue} has {jobs}; see `zmesh job list {queue} --state dead`")
    }));
    if remarks.len() > REMARKS_MAX {
        remarks.truncate(REMARKS_MAX);
        remarks.push("warning: more queues need attention; see `zmesh job list`".to_owned());
    }
    remarks
}

async fn unattended(topic: Topic) -> Vec<String> {
    let name = topic.name();
    let health = health_of(&topic).await.unwrap_or_default();
    let mut remarks = Vec::new();
    if health.unclaimed > 0 {
        let jobs = counted(health.unclaimed, "job");
        remarks.push(format!("warning: queue {name} has {jobs} and no consumer group of workers"));
    }
    for health in health.groups.iter().filter(|it| it.unattended > 0) {
        let group = &health.status.name;
        let jobs = counted(health.unattended, "job");
        remarks
            .push(format!("warning: consumer group {group} of {name} has {jobs} and no consumer"));
    }
    let busy = health.groups.iter().map(|it| &it.status).filter(|it| it.members > 0 && it.lag > 0);
    let busy = Vec::from_iter(busy.map(|it| &it.name));
    if !busy.is_empty() {
        for ages in topic.group_ages().await.unwrap_or_default() {
            let group = &ages.group;
            if let Some(wait) = ages.waiting.filter(|it| *it >= LONG_WAIT && busy.contains(&group))
            {
                let minutes = wait.as_secs() / 60;
                let limits = limits_of(&topic.group(group)).await;
                let limits =
                    limits.map(|it| format!(", which is limited to {it}")).unwrap_or_default();
                remarks.push(format!(
                    "warning: a job of {name} has waited {minutes} minutes for consumer group \
                     {group}{limits}"
                ));
            }
        }
    }
    remarks
}
