//! Shell: Describes and requeues a job.
//!
//! The log knows a job until it is finished, and the store has its result from just before that. So
//! the log is read first, and a result then decides.

use zmesh_base::erased;
use zmesh_base::feature::Feature;
use zmesh_commands::log::consumers::table::RetryNow;
use zmesh_commands::log::consumers::{Outcome, Refusal as GroupRefusal};
use zmesh_commands::log::job_keys::{ended_key, refusal_key};

use super::locate::Location;
use super::status::unstored;
use super::{Error, JobHandle, JobState, JobStatus};

impl JobHandle {
    /// Returns what the job is doing, or what has become of it.
    ///
    /// # Errors
    ///
    /// [`Error::Unknown`] if it is no longer known.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    #[erased]
    pub async fn status(&self) -> Result<JobStatus, Error> {
        let status = self.resolved().await?.own_status().await?;
        Ok(JobStatus { id: self.id(), ..status })
    }

    async fn own_status(&self) -> Result<JobStatus, Error> {
        let report = match self.locate(true).await? {
            Location::Held(held) => return Ok(held.status()),
            Location::Log(report) => Some(report),
            Location::Nowhere => None,
        };
        let result = self.stored_now().await?;
        let is_shared = report.as_ref().is_some_and(|it| it.is_shared);
        let found = report
            .map(JobStatus::of)
            .filter(|it| it.state != JobState::Done || it.record.is_some());
        let state = found.as_ref().map(|it| it.state);
        let may_be_done = state.is_none_or(|it| it == JobState::Done);
        let refusal = if result.is_none() && may_be_done { self.refusal().await? } else { None };
        let is_refused = refusal.is_some();
        // A cancellation that was interrupted may not have noticed the commit.
        let is_decided = is_shared && !may_be_done && state != Some(JobState::Cancelled);
        if let (Some(token), Some(key)) = (self.id.token, self.key())
            && (result.is_some() || is_refused)
            && !is_decided
        {
            let key = if is_refused { refusal_key(&key) } else { key };
            let ended = self.jobs.kv.get(ended_key(&key)).await?.map(|it| it.value);
            let stored = JobStatus::stored(token, result, ended.as_ref());
            let stored = refusal
                .iter()
                .fold(stored, |status, reason| status.without_result(&unstored(reason)));
            return Ok(JobStatus {
                record: found.and_then(|it| it.record).or(stored.record),
                ..stored
            });
        }
        let lacks_record = |it: &JobStatus| it.state == JobState::Cancelled && it.record.is_none();
        let cancelled =
            if found.as_ref().is_none_or(lacks_record) { self.cancellation().await? } else { None };
        Ok(JobStatus { result, ..cancelled.or(found).ok_or(Error::Unknown)? })
    }

    /// Has a job run now: a dead one with all its attempts, and a retrying one without the rest of its
    /// delay. Returns false for any other.
    ///
    /// # Errors
    ///
    /// As [`cancel`](Self::cancel). It needs the right to consume the queue.
    ///
    /// # Cancel safety
    ///
    /// As [`cancel`](Self::cancel).
    #[erased]
    pub async fn requeue(&self) -> Result<bool, Error> {
        let Location::Log(report) = self.resolved().await?.locate(false).await? else {
            return self.status().await.map(|_| false);
        };
        let (JobState::Dead | JobState::Retrying, Some(offset)) = (report.state, report.offset)
        else {
            return Ok(false);
        };
        if report.state == JobState::Retrying {
            self.jobs.kv.require(Feature::JobPipelines).await?;
            let group = self.jobs.topic.group(report.group.clone());
            // If it no longer waits, its time has just come.
            group.command(RetryNow { group: report.group, offset }).await?;
            return Ok(true);
        }
        match self.jobs.topic.group(report.group).requeue(&[offset]).await?[..] {
            [Outcome::Full] => Err(Error::Log(GroupRefusal::Full.into())),
            [outcome] => Ok(outcome == Outcome::Done),
            _ => Ok(false),
        }
    }
}
