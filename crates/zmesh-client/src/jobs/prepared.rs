//! Shell: Jobs that are enqueued through the outbox: in a transaction, or as a batch.
//!
//! Their offsets are not known when they are committed, so they get the [`JOB_HEADER`], for which the
//! log notes the offsets by token. One that is delayed or follows a batch is [held](super::held).

use std::time::Duration;

use bytes::Bytes;
use zmesh_base::erased;
use zmesh_base::feature::Feature;
use zmesh_commands::kv::Operation;
use zmesh_commands::log::job_keys::{BATCH_HEADER, BatchName, HeldJob, held_key};
use zmesh_commands::log::jobs::{JOB_HEADER, key_hash};
use zmesh_commands::log::relayed::Parcel;
use zmesh_commands::log::schedule::Due;
use zmesh_commands::log::{Refusal, WithHeaders, record};
use zmesh_protocol::codec::Wire;

use super::enqueue::{NewJobs, add_tokens, check_retention_once};
use super::id::JobId;
use super::{Enqueue, Error, JobHandle, Jobs};
use crate::kv::{Kv, OutboxTxn, Txn};
use crate::log::{self, Topic};
use crate::replica::ClientError;

/// How long the results of a batch wait for the job that follows it, in milliseconds.
const BATCH_KEEP_MS: u64 = 7 * 86_400_000;
/// The size of the jobs of a batch that are committed together. It fits into any message.
const WRITE_BYTES: usize = 2 << 20;
/// The usual size of the headers of a trace, which each record may yet get.
const TRACE_BYTES: usize = 72;

/// Jobs that a transaction can enqueue, created by [`Enqueue::prepare`].
#[derive(Clone, Debug)]
#[must_use = "nothing is enqueued until a transaction commits it"]
pub struct Prepared {
    jobs: Vec<JobHandle>,
    /// The queue of `records`.
    topic: Topic,
    records: Vec<WithHeaders>,
    /// The keys and values of the jobs that are held.
    held: Vec<(String, Bytes)>,
}

impl<Handles> Enqueue<Handles> {
    /// Checks the jobs and creates their queues, so that [`Txn::then_enqueue`] can enqueue them
    /// together with other changes. Use the result in one transaction only.
    ///
    /// # Errors
    ///
    /// As when this is awaited, and [`Error::Invalid`] for a chosen id. Nothing was enqueued.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future may leave an empty queue.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(kv: zmesh::kv::Kv, mails: zmesh::jobs::Jobs) -> Result<(), zmesh::jobs::Error> {
    /// use zmesh::kv::Operation;
    ///
    /// let mail = mails.enqueue("ada@example.com").prepare().await?;
    /// kv.txn().then(Operation::set("user/ada", "new")).then_enqueue(&mail).await?;
    /// println!("{}", mail.jobs()[0].status().await?.state);
    /// # Ok(()) }
    /// ```
    pub async fn prepare(self) -> Result<Prepared, Error> {
        self.new.prepare("").await
    }
}

impl Prepared {
    /// The handles of the jobs; of a batch, only that of the job that follows it.
    pub fn jobs(&self) -> &[JobHandle] {
        &self.jobs
    }
}

impl Txn {
    /// Enqueues jobs if all conditions hold. With a batch, all must fit into one message.
    pub fn then_enqueue(self, jobs: &Prepared) -> OutboxTxn {
        OutboxTxn::from(self).then_enqueue(jobs)
    }
}

impl OutboxTxn {
    /// See [`Txn::then_enqueue`].
    pub fn then_enqueue(self, jobs: &Prepared) -> Self {
        let txn = self.then_append_all(&jobs.topic, &jobs.records);
        jobs.held.iter().cloned().fold(txn, |txn, (key, job)| txn.then(Operation::set(key, job)))
    }

    /// Like [`then_enqueue`](Self::then_enqueue), if any condition fails.
    pub fn otherwise_enqueue(self, jobs: &Prepared) -> Self {
        self.swapped().then_enqueue(jobs).swapped()
    }

    fn then_append_all(self, topic: &Topic, records: &[WithHeaders]) -> Self {
        records.iter().cloned().fold(self, |txn, record| txn.then_append(topic, record))
    }
}

impl NewJobs {
    /// `id` is empty unless the producer has chosen one.
    #[erased]
    pub(super) async fn prepare(mut self, id: &str) -> Result<Prepared, Error> {
        if self.id.is_some() {
            return Err(Error::invalid(
                "a job of a transaction cannot have a chosen id: give the transaction a condition",
            ));
        }
        let first = self.first_token();
        let mut records = self.take_records(first, self.keep_ms()?, id)?;
        let jobs = self.jobs;
        let tokens = (0..records.len() as u128).map(|number| first.wrapping_add(number));
        let handles = tokens.clone().map(|token| jobs.handle(JobId::of_token(token))).collect();
        jobs.kv.require(Feature::JobPipelines).await?;
        let topic = jobs.topic_for_outbox().await?;
        let mut prepared = Prepared { jobs: handles, topic, records: Vec::new(), held: Vec::new() };
        if self.due.is_none() && self.batch.is_none() {
            return Ok(Prepared { records, ..prepared });
        }
        let own_topic = prepared.topic.clone();
        if let Some(mut batch) = self.batch {
            let name;
            (name, prepared.records) = batch.take_batch(first.wrapping_add(1))?;
            prepared.topic = batch.jobs.topic_for_outbox().await?;
            records[0].headers.insert(BATCH_HEADER, &name.to_string()).map_err(Error::invalid)?;
        }
        let enqueued = cluster_time(&jobs.kv).await?;
        let due = due_time(self.due, enqueued)?;
        own_topic.add_trace(&mut records);
        // The cluster could not say to anybody that the queue refuses the job.
        let parcel = Parcel::new(own_topic.name_bytes(), own_topic.must_exist(), &records);
        own_topic.check_parcel(&parcel.map_err(log::Error::from)?).await?;
        for (token, record) in tokens.zip(records) {
            let record = record::encode(&[record]).map_err(log::Error::from)?;
            let job = HeldJob { enqueued, due, record }.to_bytes();
            prepared.held.push((held_key(own_topic.name(), token), job));
        }
        Ok(prepared)
    }

    fn take_records(
        &mut self,
        first: u128,
        keep_ms: u64,
        id: &str,
    ) -> Result<Vec<WithHeaders>, Error> {
        let mut records = std::mem::replace(&mut self.records, Ok(Vec::new()))?;
        add_tokens(&mut records, first, keep_ms)?;
        for record in &mut records {
            record.headers.insert(JOB_HEADER, id).map_err(Error::invalid)?;
        }
        Ok(records)
    }

    fn take_batch(&mut self, first: u128) -> Result<(BatchName, Vec<WithHeaders>), Error> {
        let keep_ms = self.keep_ms()?;
        let first_keep = if keep_ms == 0 { 0 } else { keep_ms.max(BATCH_KEEP_MS) };
        let records = self.take_records(first, first_keep, "")?;
        let key = records.first().and_then(|it| it.record.key.as_deref());
        if self.due.is_some() || records.iter().any(|it| it.record.key.as_deref() != key) {
            return Err(Error::invalid("the jobs of a batch share one key, and cannot be delayed"));
        }
        let name = BatchName {
            topic: self.jobs.topic.name().to_owned(),
            first,
            count: records.len().try_into().map_err(Error::invalid)?,
            key_hash: key.filter(|it| !it.is_empty()).map_or(0, key_hash),
            keep_ms,
        };
        Ok((name, records))
    }

    /// Commits a batch, and with its last jobs the one that follows it.
    pub(super) async fn enqueue_batch(self) -> Result<Vec<JobHandle>, Error> {
        let kv = self.jobs.kv.clone();
        let once = self.once;
        let mut prepared = self.prepare("").await?;
        let records = std::mem::take(&mut prepared.records);
        let held_bytes: usize = prepared.held.iter().map(|(_, job)| job.len()).sum();
        let mut rest = &records[..];
        for step in 0.. {
            let written = records.len() - rest.len();
            let (part, bytes) = first_write(rest);
            rest = &rest[part.len()..];
            let is_last = rest.is_empty() && (part.is_empty() || bytes + held_bytes <= WRITE_BYTES);
            let txn = once.map_or_else(|| kv.txn(), |key| kv.once(key.step(step)).txn());
            let txn = OutboxTxn::from(txn).then_append_all(&prepared.topic, part);
            let txn = if is_last { txn.then_enqueue(&prepared) } else { txn };
            txn.await.map_err(|error| partly_enqueued(error.into(), written))?;
            if is_last {
                break;
            }
        }
        Ok(prepared.jobs)
    }
}

impl Jobs {
    /// A record for a missing queue would wait in the outbox, so this creates that.
    pub(super) async fn topic_for_outbox(&self) -> Result<Topic, Error> {
        check_retention_once(self).await?;
        // An older handle may still be bound to a topic that has been recreated.
        let topic = self.topic.log().topic(self.topic.name());
        if self.is_queue && topic.view().await.is_err() {
            self.open().await?;
        }
        Ok(if self.topic.must_exist() { topic.existing() } else { topic })
    }
}

/// The time of the store, in milliseconds since the Unix epoch.
///
/// # Errors
///
/// The store has failed.
pub async fn cluster_time(kv: &Kv) -> Result<u64, Error> {
    let time = kv.usage().await?.time;
    Ok(time.now.saturating_sub(time.ahead))
}

fn due_time(due: Option<Due>, now: u64) -> Result<u64, log::Error> {
    let time = match due {
        Some(Due::After(delay)) => now.saturating_add(delay),
        Some(Due::At(time)) => time,
        None => now,
    };
    let is_near = Duration::from_millis(time.saturating_sub(now)) <= log::SCHEDULE_DELAY_MAX;
    is_near.then_some(time).ok_or_else(|| Refusal::ScheduleTooFar.into())
}

/// The records that one write takes, and their size.
fn first_write(records: &[WithHeaders]) -> (&[WithHeaders], usize) {
    let mut bytes = 0;
    let mut count = 0;
    for size in records.iter().map(|record| record.bytes() + TRACE_BYTES) {
        if count > 0 && bytes + size > WRITE_BYTES {
            break;
        }
        bytes += size;
        count += 1;
    }
    (&records[..count], bytes)
}

fn partly_enqueued(error: Error, written: usize) -> Error {
    if written == 0 {
        return error;
    }
    let message = format!(
        "at least {written} jobs of the batch are enqueued, but maybe not the rest and the job that \
         follows: {error}"
    );
    log::Error::from(ClientError::Unknown { code: error.code(), message, command: None }).into()
}
