//! Shell: Jobs that wait in the store: for their time, or for the batch that they follow.
//!
//! Such a job is a key, so a transaction can add it. The store's leader decides when to release it.
//!
//! Invariant: a release and a cancellation each delete the key on the condition that it is unchanged,
//! so one of them happens, once.

use bytes::Bytes;
use zmesh_base::erased;
use zmesh_commands::kv::{Condition, Entry, Operation};
use zmesh_commands::log::job_keys::{BatchName, HeldJob};
use zmesh_commands::log::jobs::{JobPlace, owner_of_key};
use zmesh_commands::log::{WithHeaders, record};
use zmesh_protocol::codec::Wire;

use super::id::text_of;
use super::{Batch, Error, JobStatus, Jobs};
use crate::kv::{Kv, Txn};
use crate::log::Log;

/// A job that waits in the store.
#[derive(Clone, Debug)]
pub struct Held {
    jobs: Jobs,
    key: Bytes,
    revision: u64,
    record: WithHeaders,
    /// When it was enqueued, in milliseconds since the Unix epoch.
    pub enqueued: u64,
    /// The earliest time of its release.
    pub due: u64,
}

impl Held {
    /// Reads the job with this key, if it is still held.
    ///
    /// # Errors
    ///
    /// The store has failed, or [`Error::Invalid`] if the key has something else.
    pub async fn read(kv: &Kv, log: &Log, key: Bytes) -> Result<Option<Self>, Error> {
        let topic = owner_of_key(&key).map_or(&[][..], |(_, topic)| topic);
        let jobs = Jobs::of(kv, &log.topic(String::from_utf8_lossy(topic))).into_queue();
        kv.get(key).await?.map(|entry| Self::of(&jobs, entry)).transpose()
    }

    pub(super) fn of(jobs: &Jobs, entry: Entry) -> Result<Self, Error> {
        let Entry { key, value, revision, .. } = entry;
        let job = HeldJob::from_bytes(value).ok();
        let job = job.and_then(|it| Some((record::first(&it.record).ok()?, it)));
        let (record, HeldJob { enqueued, due, .. }) = job.ok_or_else(|| {
            Error::Invalid(format!("the key {} has no job: delete it", key.escape_ascii()))
        })?;
        Ok(Self { jobs: jobs.clone(), key, revision, record, enqueued, due })
    }

    /// The batch that it follows.
    pub fn batch(&self) -> Option<Batch> {
        BatchName::of(&self.record.headers).map(|name| Batch::new(&self.jobs, name))
    }

    /// Moves the job to its queue, unless it has been released or cancelled meanwhile.
    ///
    /// # Errors
    ///
    /// The store or the log has failed, or the queue refuses the job. The call can be repeated.
    #[erased]
    pub async fn release(self) -> Result<(), Error> {
        let topic = self.jobs.topic_for_outbox().await?;
        self.removal().then_append(&topic, self.record).await?;
        Ok(())
    }

    /// A transaction that deletes the key, unless that has changed.
    pub(super) fn removal(&self) -> Txn {
        let is_unchanged = Condition::revision(self.key.clone(), self.revision);
        self.jobs.kv.txn().when(is_unchanged).then(Operation::clear(self.key.clone()))
    }

    pub(super) fn status(&self) -> JobStatus {
        JobStatus {
            id: text_of(JobPlace::default(), &self.record.headers),
            time: Some(self.due),
            enqueued: Some(self.enqueued),
            batch: BatchName::of(&self.record.headers),
            record: Some(self.record.clone()),
            is_delayed: true,
            ..JobStatus::default()
        }
    }
}
