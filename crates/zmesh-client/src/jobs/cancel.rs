//! Shell: Cancels a job, so that no attempt starts and none commits.
//!
//! The log decides which attempts start, and the store which one commits. A worker that has lost a job
//! may still run it, so a job that has had an attempt is cancelled in both:
//!
//! 1. The caller cancels it in the log.
//! 2. A member marks it as processed in the store, as a commit would. The same transaction sets a key,
//!    which tells this from a commit. A producer lacks the right to do that itself.
//! 3. If a commit came first, the member withdraws the cancellation from the log.
//!
//! Invariant: the relay reports no cancelled job as settled, so only a transaction has processed one.

use std::time::Duration;

use bytes::Bytes;
use zmesh_base::erased;
use zmesh_base::error::ErrorCode;
use zmesh_base::feature::Feature;
use zmesh_commands::kv::Operation;
use zmesh_commands::kv::command::outbox::OUTPUTS_MAX;
use zmesh_commands::log::job_keys::{EndedJob, cancelled_key};
use zmesh_commands::log::jobs::{
    JOB_HEADER, JobNote, JobPlace, JobReport, RESULT_PREFIX, token_and_keep, wanted_result,
};
use zmesh_commands::log::table::{CancelJob, GetJob, RestoreJobNotes, StopJob};
use zmesh_commands::log::{NamePrefix, WithHeaders};
use zmesh_mesh::internals::*;
use zmesh_mesh::{HandlerError, Mesh, RegisterError};
use zmesh_protocol::access::Verb;
use zmesh_transport::keys::Role;

use super::locate::Location;
use super::{Error, JobHandle, JobState, JobStatus, Jobs};
use crate::kv::{OutboxTxn, Txn};
use crate::log::{self, Claim, request};
use crate::replica::ClientError;

/// Its payload is an offset, a space and a topic. The reply is 1 if that job stays cancelled, or 0.
const SUBJECT: &str = "_jobs.cancel";
/// The most requests that a member answers at a time.
const CONCURRENT_MAX: usize = 256;
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// How long the store keeps the key of a cancellation. After that, it is too late to withdraw one.
const KEY_TTL: Duration = Duration::from_secs(3_600);

impl JobHandle {
    /// Cancels the job, unless it is running or done. Returns whether it is cancelled: no further
    /// attempt starts then, and none that a worker has lost commits. This also discards a dead job.
    ///
    /// # Errors
    ///
    /// As [`status`](Self::status). Repeat a call whose [effect](Error::effect) is unknown.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future does not cancel the operation, which may still take effect.
    pub async fn cancel(&self) -> Result<bool, Error> {
        self.resolved().await?.withdraw(false).await
    }

    /// Like [`cancel`](Self::cancel), also for a job that is running. Its handler is not interrupted,
    /// but learns within four seconds that the job [is lost](crate::log::groups::Job::is_lost), and
    /// can no longer commit. Returns false if the job is done.
    ///
    /// # Errors
    ///
    /// As [`cancel`](Self::cancel).
    ///
    /// # Cancel safety
    ///
    /// As [`cancel`](Self::cancel).
    pub async fn stop(&self) -> Result<bool, Error> {
        self.jobs.kv.require(Feature::JobPipelines).await?;
        self.resolved().await?.withdraw(true).await
    }

    #[erased]
    async fn withdraw(&self, stops: bool) -> Result<bool, Error> {
        let report = loop {
            match self.locate(true).await? {
                Location::Held(held) => {
                    let status = held.status();
                    if self.with_cancellation(held.removal(), &status).await?.unmet.is_none() {
                        self.release_own_id(&status).await;
                        return Ok(true);
                    }
                }
                Location::Log(report) => break report,
                Location::Nowhere => return Ok(self.status().await?.state == JobState::Cancelled),
            }
        };
        let is_cancelled = self.cancel_in_log(&report, stops).await?;
        if is_cancelled && report.state != JobState::Cancelled && self.jobs.has_pipelines() {
            let status = JobStatus::of(report);
            // Without it, the status only lacks the payload once the queue has discarded that.
            let _optional = self.with_cancellation(self.jobs.kv.txn(), &status).await;
            self.release_own_id(&status).await;
        }
        Ok(is_cancelled)
    }

    /// Has a transaction store what the status of the cancelled job needs.
    fn with_cancellation(&self, txn: Txn, status: &JobStatus) -> Txn {
        let Some(record) = &status.record else { return txn };
        let Some((token, keep_ms)) = wanted_result(&record.headers) else { return txn };
        let mut job = EndedJob::default().with_record(record.clone());
        job.id.clone_from(&status.id);
        job.tries = status.tries;
        job.enqueued = status.enqueued.unwrap_or(0);
        job.started = status.started.unwrap_or(0);
        job.ended = self.jobs.topic.unix_ms();
        job.worker = status.worker.clone().unwrap_or_default();
        let key = cancelled_key(self.jobs.topic.name(), token);
        let txn = txn.then(Operation::set(key.clone(), job.encode()));
        txn.then_expire(key, Some(Duration::from_millis(keep_ms)))
    }

    /// The status that a cancellation has stored.
    pub(super) async fn cancellation(&self) -> Result<Option<JobStatus>, Error> {
        let Some(token) = self.id.token.filter(|_| self.jobs.has_pipelines()) else {
            return Ok(None);
        };
        let found = self.jobs.kv.get(cancelled_key(self.jobs.topic.name(), token)).await?;
        Ok(found
            .map(|it| JobStatus::ended(JobState::Cancelled, token, EndedJob::decode(&it.value))))
    }

    async fn release_own_id(&self, status: &JobStatus) {
        let Some(WithHeaders { headers, .. }) = &status.record else { return };
        let chosen = headers.get(JOB_HEADER).filter(|id| !id.is_empty());
        if let Some((id, (token, keep_ms))) = chosen.zip(token_and_keep(headers)) {
            let _expires_anyway = self.jobs.release_id(id, token, keep_ms).await;
        }
    }

    async fn cancel_in_log(&self, report: &JobReport, stops: bool) -> Result<bool, Error> {
        let JobReport { state, topic_id: id, place, key_hash, keep_ms, .. } = *report;
        if state != JobState::Cancelled {
            if self.stored_now().await?.is_some() {
                return Ok(false);
            }
            let client = self.jobs.topic.client().await?;
            let topic = self.jobs.topic.valid_name().map_err(log::Error::from)?;
            let cancel = CancelJob { topic, id, place, key_hash, keep_ms, is_producer: false };
            let is_cancelled = if stops {
                request::command(&client, StopJob { cancel }).await?
            } else {
                request::command(&client, cancel).await?
            };
            if !is_cancelled {
                return Ok(false);
            }
        }
        let client = self.jobs.topic.client().await?;
        if !Feature::FinalCancellations.is_enabled_at(client.agreed_level()) {
            return Ok(true);
        }
        let mut last_error = None;
        let attempts = async {
            loop {
                match self.cancel_commits().await {
                    Ok(is_cancelled) => return is_cancelled,
                    Err(error) => last_error = Some(error),
                }
                tokio::time::sleep(RETRY_DELAY).await;
            }
        };
        let outcome = tokio::time::timeout(self.jobs.topic.log().timeout, attempts).await;
        outcome.map_err(|_| half_cancelled(last_error))
    }

    /// Whether it is cancelled for good. The log alone may have a cancellation that a commit has preceded.
    pub(super) async fn is_cancelled(&self) -> Result<bool, Error> {
        match self.report(false).await?.filter(|it| it.state == JobState::Cancelled) {
            Some(report) => Ok(self.jobs.is_old(&report) || self.jobs.has_key(&report).await?),
            None => Ok(false),
        }
    }

    /// Has a member decide between the cancellation and the attempts so far, if there were any.
    #[erased]
    async fn cancel_commits(&self) -> Result<bool, HandlerError> {
        let Some(report) = self.report(false).await? else { return Ok(true) };
        let (JobState::Cancelled, Some(offset), 1..) = (report.state, report.offset, report.tries)
        else {
            // Another call may have withdrawn the cancellation.
            return Ok(report.state == JobState::Cancelled);
        };
        let topic = &self.jobs.topic;
        let node = &topic.log().node;
        let members = topic.client().await?.replicas();
        let member =
            usize::try_from(node.unique_id() >> 32).unwrap_or(0).checked_rem(members.len());
        // The only member of a cluster has no peer that is one.
        let member = member.map_or_else(|| node.id(), |at| &members[at]);
        let payload = Bytes::from(format!("{offset} {}", topic.name()));
        let reply = node.system_request(member, SUBJECT, payload).await?;
        Ok(reply[..] == [1])
    }
}

/// Answers the requests of [`JobHandle::cancel`] on a member.
///
/// # Errors
///
/// [`RegisterError`]: the node already does.
pub fn serve_cancellations(node: &Mesh) -> Result<(), RegisterError> {
    let on = node.on_system(SUBJECT, Role::Client).concurrent(CONCURRENT_MAX);
    let member = node.weak();
    let registered = on.request_raw(move |call| {
        let member = member.clone();
        async move {
            let job = str::from_utf8(&call.payload).ok().and_then(|it| it.split_once(' '));
            let job = job.and_then(|(offset, topic)| Some((offset.parse().ok()?, topic)));
            let (offset, topic) = job.ok_or_else(|| Error::invalid("the request names no job"))?;
            let rights = call.peer.rights();
            if ![Verb::Append, Verb::Consume].iter().any(|it| rights.allows(*it, topic)) {
                return Err(HandlerError::new(ErrorCode::Refused, "the caller has no such job"));
            }
            let is_cancelled = Jobs::queue(&member, topic).decide_cancellation(offset).await?;
            Ok(Bytes::from(vec![u8::from(is_cancelled)]))
        }
    });
    registered.map(drop)
}

impl Jobs {
    /// Returns whether a job stays cancelled. It only enforces what the log says, so it can be repeated.
    #[erased]
    async fn decide_cancellation(&self, offset: u64) -> Result<bool, Error> {
        let client = self.topic.client().await?;
        let topic = self.topic.valid_name().map_err(log::Error::from)?;
        let place = JobPlace::Offset(offset);
        let query = GetJob { topic: topic.clone(), place, token: None, with_record: false };
        let report = request::query(&client, query).await?;
        let Some(report) = report.filter(|it| it.state == JobState::Cancelled) else {
            return Ok(false);
        };
        let id = report.topic_id;
        let key = self.cancellation_key(offset);
        let txn = OutboxTxn::from(self.kv.txn())
            .then(Operation::set(key.clone(), id.to_string()))
            .then_expire(key, Some(KEY_TTL));
        let groups = self.topic.groups().await?.into_iter().take(OUTPUTS_MAX);
        let claims = groups.map(|it| Claim::of_offset(self.topic.group(it.name), offset));
        if !claims.fold(txn, OutboxTxn::then_claim).await?.was_processed
            || self.is_old(&report)
            || self.has_key(&report).await?
        {
            return Ok(true);
        }
        let state = JobState::Done;
        let done = JobNote {
            offset,
            is_scheduled: false,
            state,
            tries: 0,
            time: 0,
            until: 0,
            attempt: None,
        };
        let group = NamePrefix::EMPTY;
        let withdraw = RestoreJobNotes { topic, id, group, start: 0, notes: vec![done] };
        request::command(&client, withdraw).await?;
        Ok(false)
    }

    /// Whether it is too late to withdraw a cancellation, because its key may expire meanwhile.
    fn is_old(&self, cancelled: &JobReport) -> bool {
        let age = self.topic.unix_ms().saturating_sub(cancelled.time.unwrap_or(0));
        Duration::from_millis(age) > KEY_TTL / 2
    }

    /// Whether the store has decided for a cancellation. A recreated topic has another id.
    async fn has_key(&self, cancelled: &JobReport) -> Result<bool, Error> {
        let Some(offset) = cancelled.offset else { return Ok(false) };
        let found = self.kv.get(self.cancellation_key(offset)).await?;
        Ok(found.is_some_and(|it| it.value == cancelled.topic_id.to_string()))
    }

    fn cancellation_key(&self, offset: u64) -> String {
        format!("{RESULT_PREFIX}{}/{offset}.cancelled", self.topic.name())
    }
}

fn half_cancelled(cause: Option<HandlerError>) -> Error {
    let code = cause.as_ref().map_or(ErrorCode::RequestTimeout, |it| it.code);
    let cause = cause.map_or_else(|| "no member has answered".to_owned(), |it| it.message);
    let message =
        format!("no further attempt starts, but a late one may commit; cancel it again: {cause}");
    log::Error::from(ClientError::Unknown { code, message, command: None }).into()
}
