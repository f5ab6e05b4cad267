//! Shell: What the command line and the HTTP API say about a job or a queue, beyond its state.

use humantime::format_duration;
use serde_json::json;
use zmesh_commands::kv::KeyRange;
use zmesh_commands::log::consumers::Obstacle;
use zmesh_commands::log::consumers::table::GetObstacle;
use zmesh_commands::log::jobs::{HELD_PREFIX, WORKERS};

use super::{Batch, BatchProgress, Error, JobHandle, JobState, JobStatus, Jobs};
use super::{QueueSummary, Rate};
use crate::kv::Kv;
use crate::log::Log;
use crate::log::groups::Group;

/// The status of a job, and why it has not started.
#[derive(Clone, Debug)]
pub struct JobDetails {
    /// The status.
    pub status: JobStatus,
    /// The progress of the batch that it follows.
    pub batch: Option<BatchProgress>,
    /// Why it waits, unless only other jobs are ahead of it.
    pub reason: Option<String>,
}

/// The numbers of a queue's jobs, and its limits.
#[derive(Clone, Debug)]
pub struct QueueDetails {
    summary: QueueSummary,
    /// The jobs that wait in the store, as far as the caller may see them.
    held: u64,
    limits: Option<String>,
}

impl JobDetails {
    /// Describes a job. It omits what the caller has no right to read.
    ///
    /// # Errors
    ///
    /// As [`JobHandle::status`].
    pub async fn of(job: &JobHandle) -> Result<Self, Error> {
        let status = job.status().await?;
        let batch = match status.batch.clone() {
            Some(name) => Batch::new(&job.jobs, name).progress().await.ok(),
            None => None,
        };
        let is_open = |it: BatchProgress| it.waiting + it.running + it.retrying > 0;
        let reason = if status.state != JobState::Waiting {
            None
        } else if !status.is_delayed {
            obstacle(job).await.map(describe)
        } else if batch.is_some_and(is_open) {
            Some("its batch has not finished".to_owned())
        } else {
            Some("it is not due yet".to_owned())
        };
        Ok(Self { status, batch, reason })
    }

    /// [`JobStatus::to_json`] with the other fields.
    pub fn to_json(&self) -> String {
        let mut text = self.status.to_json();
        for (name, value) in [("batch", json!(self.batch)), ("reason", json!(self.reason))] {
            if !value.is_null() {
                text.insert_str(text.len() - 1, &format!(",\"{name}\":{value}"));
            }
        }
        text
    }
}

impl QueueDetails {
    /// Describes all queues, without their limits.
    ///
    /// # Errors
    ///
    /// As [`Log::queues`].
    pub async fn all(kv: &Kv, log: &Log) -> Result<Vec<Self>, Error> {
        let queues = log.queues().await?;
        let are_held = kv.count(KeyRange::prefix(HELD_PREFIX)).await.is_ok_and(|count| count > 0);
        let mut all = Vec::new();
        for summary in queues {
            let held = if are_held { held_of(kv, &summary.queue).await } else { 0 };
            all.push(Self { summary, held, limits: None });
        }
        Ok(all)
    }

    /// Describes a queue.
    ///
    /// # Errors
    ///
    /// [`Error`] if the queue does not exist, or the caller has no right on it.
    pub async fn of(jobs: &Jobs) -> Result<Self, Error> {
        let Jobs { kv, topic, .. } = jobs;
        let name = topic.name();
        topic.view().await?;
        let summary = topic.log().queues().await?.into_iter().find(|it| it.queue == name);
        Ok(Self {
            summary: summary.unwrap_or_else(|| QueueSummary::new(name.to_owned())),
            held: held_of(kv, name).await,
            limits: limits_of(&topic.group(WORKERS)).await,
        })
    }

    /// [`QueueSummary::to_json`] with the other fields.
    pub fn to_json(&self) -> serde_json::Value {
        let mut json = self.summary.to_json();
        json["held"] = json!(self.held);
        if let Some(limits) = &self.limits {
            json["limits"] = json!(limits);
        }
        json
    }
}

/// Describes the limits on the jobs of a consumer group, if it has any that the caller may read.
pub async fn limits_of(group: &Group) -> Option<String> {
    let (policy, _) = group.job_policy(0).await.ok()?;
    let limits = [
        policy.rate.map(rate_text),
        policy.key_rate.map(|it| rate_text(it) + " for each key"),
        policy.key_concurrency.map(|jobs| format!("{jobs} at a time for each key")),
    ];
    Some(Vec::from_iter(limits.into_iter().flatten()).join(", ")).filter(|it| !it.is_empty())
}

async fn held_of(kv: &Kv, queue: &str) -> u64 {
    kv.count(KeyRange::prefix(format!("{HELD_PREFIX}{queue}/"))).await.unwrap_or(0)
}

async fn obstacle(job: &JobHandle) -> Option<Obstacle> {
    let report = job.resolved().await.ok()?.report(false).await.ok()??;
    if report.group.is_empty() {
        return Some(Obstacle::NoWorker);
    }
    let query = GetObstacle { group: report.group, key_hash: report.key_hash };
    job.jobs.topic.query_groups(query).await.ok()?
}

fn describe(obstacle: Obstacle) -> String {
    match obstacle {
        Obstacle::KeyConcurrency(jobs) => format!("its key is at the limit of {jobs} at a time"),
        Obstacle::KeyRate(rate) => format!("its key is at the limit of {}", rate_text(rate)),
        Obstacle::NoWorker => "the queue has no worker".to_owned(),
        Obstacle::Paused => "the queue is paused".to_owned(),
        Obstacle::Rate(rate) => format!("the queue is at the limit of {}", rate_text(rate)),
    }
}

fn rate_text(rate: Rate) -> String {
    format!("{} in {}", rate.jobs(), format_duration(rate.period()))
}
