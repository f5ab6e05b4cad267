//! Shell: The handle of a job, and the keys that the store has for it.

use std::time::Duration;

use bytes::Bytes;
use zmesh_commands::log::job_keys::{refusal_key, result_key};

use super::id::{JobId, check_chosen};
use super::{Error, Jobs};

/// How long a result may lag behind an acknowledgement that the handler has sent itself.
pub(super) const RESULT_LAG: Duration = Duration::from_secs(2);

/// A job, which any number of programs can await, inspect or cancel.
#[derive(Clone, Debug)]
pub struct JobHandle {
    pub(super) jobs: Jobs,
    pub(super) id: JobId,
    /// The text of its id, if a producer may have chosen that.
    pub(super) chosen: Option<String>,
    /// Whether `id` is that of the job for which the text stands.
    pub(super) is_resolved: bool,
    pub(super) is_duplicate: bool,
}

impl Jobs {
    /// Returns the handle that has this [id](JobHandle::id). One that a producer has chosen stands
    /// for the last job that was enqueued with it.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] if no job can have this id.
    pub fn job(&self, id: &str) -> Result<JobHandle, Error> {
        let text = id.trim();
        let job = self.handle(text.parse().unwrap_or_default());
        if job.id.is_complete() {
            return Ok(job);
        }
        check_chosen(text)?;
        Ok(JobHandle { chosen: Some(text.to_owned()), is_resolved: false, ..job })
    }

    pub(super) fn handle(&self, id: JobId) -> JobHandle {
        JobHandle { jobs: self.clone(), id, chosen: None, is_resolved: true, is_duplicate: false }
    }
}

impl JobHandle {
    /// The text with which another program gets this handle from [`Jobs::job`].
    pub fn id(&self) -> String {
        self.chosen.clone().unwrap_or_else(|| self.id.to_string())
    }

    /// Whether the call that has returned this handle found an unfinished job with its
    /// [id](super::Enqueue::id), and so added none.
    pub const fn is_duplicate(&self) -> bool {
        self.is_duplicate
    }

    pub(super) fn key(&self) -> Option<String> {
        self.id.token.map(|token| result_key(self.jobs.topic.name(), token))
    }

    /// The result, if the store has it.
    pub(super) async fn stored_now(&self) -> Result<Option<Bytes>, Error> {
        let Some(key) = self.key() else { return Ok(None) };
        Ok(self.jobs.kv.get(key).await?.map(|it| it.value))
    }

    /// Why the store has refused the result, if it has.
    pub(super) async fn refusal(&self) -> Result<Option<String>, Error> {
        let Some(key) = self.key() else { return Ok(None) };
        let found = self.jobs.kv.get(refusal_key(&key)).await?;
        Ok(found.map(|it| String::from_utf8_lossy(&it.value).into_owned()))
    }
}

/// Whether a handler or a command has returned nothing.
pub(super) fn is_empty_result(result: &[u8]) -> bool {
    matches!(result, b"" | b"null")
}
