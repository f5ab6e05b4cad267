//! Counts unprocessed jobs: those that a command would discard, and those that have no consumer.

use std::time::Duration;

use tokio::task::JoinSet;
use zmesh::log::groups::{Group, GroupError, GroupStatus};
use zmesh::log::subjects::{SubjectRetention, SubjectStatus};
use zmesh::log::{Error, Log, PAGE_ROWS_MAX, QueueOptions, Topic, TopicView};
use zmesh::mirror::{Report, State, What};

use super::LogSession;
use crate::cli::commands::data::kv::review;
use crate::cli::output::failure::Failure;

/// How long the search for jobs without a consumer may delay the status.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(1);
/// How many topics it queries concurrently.
const SEARCH_TOPICS: usize = 32;
/// More would push the rest of the status off the screen. The last remark names the full list.
const REMARKS_MAX: usize = 10;

/// The flag of the commands that can discard unprocessed jobs.
#[derive(Debug, clap::Args)]
pub(super) struct Consent {
    /// Discard unprocessed jobs without a prompt or a warning.
    #[arg(long)]
    pub(super) yes: bool,
}

impl Consent {
    /// Announces that the command `verb`s these jobs, if any. Fails if the user declines that.
    pub(super) async fn confirm(
        &self,
        session: LogSession,
        verb: &str,
        jobs: &[String],
    ) -> Result<LogSession, Failure> {
        if !self.yes
            && !jobs.is_empty()
            && let Err(declined) = review::confirm(&format!("{verb} {}", jobs.join("; ")))
        {
            session.client.close().await;
            return Err(declined);
        }
        Ok(session)
    }
}

/// Describes the unprocessed jobs of a topic below an offset.
pub(super) async fn below(topic: &Topic, before: u64) -> Result<Vec<String>, GroupError> {
    let counting = async {
        let view = topic.view().await?;
        let groups = topic.groups().await?;
        let before = before.min(view.next);
        if groups.is_empty() && before > view.first && is_unread_queue(topic, &view).await? {
            return Ok(vec![counted(before - view.first, "unprocessed job")]);
        }
        // It has only unprocessed jobs, even those that match no consumer group.
        if let Some(queue) = index_of(topic).await?.filter(is_work_queue) {
            let jobs = queue.records.min(before.saturating_sub(queue.first));
            let bound = if before < view.next { "up to " } else { "" };
            let text = format!("{bound}{}", counted(jobs, "unprocessed job"));
            return Ok(Vec::from_iter((jobs > 0).then_some(text)));
        }
        let mut parts = Vec::new();
        for mut status in groups {
            let is_partial = before < view.next;
            if is_partial {
                let dead = topic.group(&status.name).all_dead_letters().await?;
                status.dead = dead.iter().filter(|it| it.offset < before).count() as u64;
                status.lag = status.lag.min(before.saturating_sub(status.floor.max(view.first)));
            }
            // Some jobs between the low-water mark and the next offset may be finished.
            let bound = if is_partial && status.floor < status.next { "up to " } else { "" };
            parts.extend(describe(&status).map(|jobs| format!("{bound}{jobs}")));
        }
        Ok(parts)
    };
    unless_refused(counting.await)
}

/// Describes the unprocessed jobs that go with a consumer group. A work queue keeps them for the next.
pub(super) async fn of_group(group: &Group) -> Result<Vec<String>, GroupError> {
    let counting = async {
        let jobs = describe(&group.status().await?);
        let are_kept = index_of(group.topic()).await?.is_some_and(|it| is_work_queue(&it));
        Ok(Vec::from_iter(jobs.filter(|_| !are_kept)))
    };
    unless_refused(counting.await)
}

/// The state of a topic's subject index, if it has one.
pub(super) async fn index_of(topic: &Topic) -> Result<Option<SubjectStatus>, Error> {
    match topic.subject_status().await {
        // The policy of an earlier release denies a query that it does not know.
        Err(error) if !error.is_retryable() => Ok(None),
        status => status.map(Some),
    }
}

fn is_work_queue(index: &SubjectStatus) -> bool {
    index.options.retention == SubjectRetention::WorkQueue
}

/// A change needs no right to count, and reports a missing topic or consumer group itself.
fn unless_refused(jobs: Result<Vec<String>, GroupError>) -> Result<Vec<String>, GroupError> {
    jobs.or_else(|error| if error.is_retryable() { Err(error) } else { Ok(Vec::new()) })
}

fn describe(status: &GroupStatus) -> Option<String> {
    let kinds = [(status.lag, "unprocessed job"), (status.dead, "dead letter")].into_iter();
    let parts = Vec::from_iter(kinds.filter(|it| it.0 > 0).map(|(count, it)| counted(count, it)));
    (!parts.is_empty())
        .then(|| format!("{} of consumer group {}", parts.join(" and "), status.name))
}

pub(super) fn counted(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// Whether the records of a topic without consumer groups wait for one.
async fn is_unread_queue(topic: &Topic, view: &TopicView) -> Result<bool, GroupError> {
    Ok(view.cursors == 0 && topic.queue_status().await?.options != QueueOptions::default())
}

/// Returns the warnings of `zmesh status` about jobs that wait without a consumer. Like the metrics,
/// it covers one page of topics.
pub(crate) async fn unattended_remarks(log: &Log, mirrors: &[Report]) -> Vec<String> {
    // The consumers of a copy are at its source.
    let is_copy = |name: &str| {
        let mut running = mirrors.iter().filter(|it| it.state != State::Promoted);
        running.any(|it| matches!(&it.status.what, What::Topic(topic) if topic == name))
    };
    let mut remarks = Vec::new();
    let search = async {
        let mut topics = log.topics("", "", PAGE_ROWS_MAX).await.unwrap_or_default();
        topics.retain(|(name, view)| view.first < view.next && !is_copy(name));
        for some in topics.chunks(SEARCH_TOPICS) {
            let queries = some.iter().map(|(name, view)| unattended(log.topic(name), *view));
            remarks.extend(
                JoinSet::from_iter(queries).join_all().await.into_iter().flatten().flatten(),
            );
        }
    };
    let _incomplete = tokio::time::timeout(SEARCH_TIMEOUT, search).await;
    remarks.sort();
    if remarks.len() > REMARKS_MAX {
        remarks.truncate(REMARKS_MAX);
        remarks.push("warning: more jobs have no consumer; see `zmesh log groups list`".to_owned());
    }
    remarks
}

async fn unattended(topic: Topic, view: TopicView) -> Result<Vec<String>, GroupError> {
    let name = topic.name();
    let groups = topic.groups().await?;
    let mut remarks = Vec::new();
    if groups.is_empty() && is_unread_queue(&topic, &view).await? {
        let jobs = counted(view.next - view.first, "job");
        remarks.push(format!("warning: queue {name} has {jobs} and no consumer group"));
    }
    // A JetStream client takes records without joining.
    for status in groups.iter().filter(|it| it.lag > 0 && it.members == 0 && it.in_flight == 0) {
        let group = &status.name;
        let jobs = counted(status.lag, "job");
        if !topic.group(group).policy_status().await?.is_paused {
            remarks.push(format!(
                "warning: consumer group {group} of {name} has {jobs} and no consumer"
            ));
        }
    }
    Ok(remarks)
}
