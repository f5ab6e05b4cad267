//! Shell: Finds an unfinished job: in the log, in the store, or on its way between them.
//!
//! A job only moves from the store through the outbox to the log, and leaves its result before the
//! log forgets it. So a search that ends with the log misses none.

use zmesh_base::erased;
use zmesh_commands::log::Refusal;
use zmesh_commands::log::job_keys::held_key;
use zmesh_commands::log::jobs::{JobPlace, JobReport};
use zmesh_commands::log::table::GetJob;

use super::id::JobId;
use super::{Error, Held, JobHandle, JobState, Jobs};
use crate::kv;
use crate::log::{self, request};

/// Where a job is.
#[expect(clippy::large_enum_variant, reason = "it is only returned, and taken apart immediately")]
pub(super) enum Location {
    Held(Held),
    Log(JobReport),
    /// It has ended, or there is no such job.
    Nowhere,
}

/// How long a search waits for the outbox, before it fails with [`kv::Error::NotRelayed`].
#[derive(Clone, Copy)]
pub(super) enum RelayWait {
    None,
    Timeout,
}

impl JobHandle {
    pub(super) async fn locate(&self, with_record: bool) -> Result<Location, Error> {
        self.locate_within(with_record, RelayWait::Timeout).await
    }

    #[erased]
    pub(super) async fn locate_within(
        &self,
        with_record: bool,
        relay: RelayWait,
    ) -> Result<Location, Error> {
        if let Some(report) = self.report(with_record).await? {
            return Ok(Location::Log(report));
        }
        let JobId { token: Some(token), place: None, .. } = self.id else {
            return Ok(Location::Nowhere);
        };
        if self.stored_now().await?.is_some() || !self.jobs.has_pipelines() {
            return Ok(Location::Nowhere);
        }
        if let Some(entry) = self.jobs.kv.get(held_key(self.jobs.topic.name(), token)).await? {
            return Held::of(&self.jobs, entry).map(Location::Held);
        }
        let topic = self.jobs.topic.name();
        match relay {
            RelayWait::None if self.jobs.kv.backlog_revision(topic).await?.is_some() => {
                return Err(kv::Error::NotRelayed { topic: topic.to_owned() }.into());
            }
            RelayWait::None => {}
            RelayWait::Timeout => self.jobs.await_relay().await?,
        }
        Ok(self.report(with_record).await?.map_or(Location::Nowhere, Location::Log))
    }

    /// What the log knows, unless it does not have the job.
    #[erased]
    pub(super) async fn report(&self, with_record: bool) -> Result<Option<JobReport>, log::Error> {
        let JobId { token, place, .. } = self.id;
        let Some(place) = place.or_else(|| token.map(JobPlace::of_token)) else { return Ok(None) };
        let topic = &self.jobs.topic;
        let query = GetJob { topic: topic.valid_name()?, place, token, with_record };
        let report = match request::query(&*topic.client().await?, query).await {
            Err(log::Error::Refused(Refusal::TopicUnknown)) => None,
            report => report?,
        };
        // The log takes any token that it does not know for that of a finished job.
        let report = report.filter(|it| self.id.place.is_some() || it.offset.is_some());
        // Without its record, only the offset says that this is the job.
        let is_guess =
            report.as_ref().is_some_and(|it| it.state == JobState::Done && it.keep_ms == 0);
        Ok(if is_guess && self.is_of_other_cluster().await? { None } else { report })
    }
}

impl Jobs {
    /// Waits until the jobs that are in the outbox now have reached the queue.
    pub(super) async fn await_relay(&self) -> Result<(), Error> {
        Ok(self.kv.await_relay(self.topic.name()).await?)
    }
}
