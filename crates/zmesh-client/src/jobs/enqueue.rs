//! Shell: Enqueues a job, now or for later.

use std::collections::BTreeSet;
use std::marker::PhantomData;
use std::pin::Pin;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use parking_lot::Mutex;
use serde::Serialize;
use zmesh_base::erased;
use zmesh_commands::log::job_keys::BATCH_HEADER;
use zmesh_commands::log::jobs::{
    JOB_HEADER, JobPlace, KEEP_RANGE, RESULT_HEADER, result_header, token_at,
};
use zmesh_commands::log::schedule::Due;
use zmesh_commands::log::{Record, Refusal, SCHEDULED_HEADER, WithHeaders};
use zmesh_mesh::internals::*;
use zmesh_protocol::internals::*;
use zmesh_protocol::replica::submission::IdempotencyKey;

use super::id::JobId;
use super::{Error, JobHandle, Jobs, encode};
use crate::log::{self, Scheduling, Topic};

const KEEP_RESULT: Duration = Duration::from_secs(3_600);
/// Beyond this number, a node forgets which queues it has checked.
const CHECKED_QUEUES_MAX: usize = 1_024;

/// The queues whose options a node has accepted, so that it looks at each once.
#[derive(Debug, Default)]
struct CheckedQueues(Mutex<BTreeSet<String>>);

/// Jobs that are appended when this is awaited. See [`Jobs::enqueue`] and [`Jobs::enqueue_many`].
#[derive(Debug)]
#[must_use = "nothing is enqueued until this is awaited"]
pub struct Enqueue<Handles = JobHandle> {
    pub(super) new: NewJobs,
    handles: PhantomData<fn() -> Handles>,
}

/// What the caller has chosen.
#[derive(Debug)]
pub(super) struct NewJobs {
    pub(super) jobs: Jobs,
    pub(super) records: Result<Vec<WithHeaders>, Error>,
    pub(super) keep: Duration,
    pub(super) once: Option<IdempotencyKey>,
    pub(super) due: Option<Due>,
    pub(super) id: Option<String>,
    /// The jobs that its only job follows.
    pub(super) batch: Option<Box<Self>>,
}

impl Jobs {
    /// Appends a job whose worker stores a result. Await it for the [`JobHandle`].
    ///
    /// To enqueue it in a transaction instead, [prepare](Enqueue::prepare) it.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] if the queue is a plain topic with a retention limit. Otherwise
    /// [`Error::Payload`], or as [`Topic::append`](crate::log::Topic::append).
    pub fn enqueue<T: Serialize + ?Sized>(&self, payload: &T) -> Enqueue {
        self.enqueue_encoded(record_of(payload).map(|record| vec![record]))
    }

    /// Like [`enqueue`](Self::enqueue), for a record with its own encoding, key or headers.
    pub fn enqueue_record(&self, record: impl Into<WithHeaders>) -> Enqueue {
        self.enqueue_encoded(Ok(vec![record.into()]))
    }

    /// Appends several jobs in this order, either all or none. Await it for their handles.
    ///
    /// # Errors
    ///
    /// [`Error::Payload`], or as [`Topic::append_batch`](crate::log::Topic::append_batch).
    pub fn enqueue_many<T: Serialize>(
        &self,
        payloads: impl IntoIterator<Item = T>,
    ) -> Enqueue<Vec<JobHandle>> {
        self.enqueue_encoded(payloads.into_iter().map(|it| record_of(&it)).collect())
    }

    /// Like [`enqueue_many`](Self::enqueue_many), for records.
    pub fn enqueue_records(&self, records: Vec<WithHeaders>) -> Enqueue<Vec<JobHandle>> {
        self.enqueue_encoded(Ok(records))
    }

    fn enqueue_encoded<H>(&self, records: Result<Vec<WithHeaders>, Error>) -> Enqueue<H> {
        let (once, due, id, batch) = Default::default();
        let new = NewJobs { jobs: self.clone(), records, keep: KEEP_RESULT, once, due, id, batch };
        Enqueue { new, handles: PhantomData }
    }
}

impl<Handles> Enqueue<Handles> {
    /// Sets how long the store keeps the result and the status [default: an hour; from a second to a
    /// year]. With zero it keeps neither, so the job is unknown once it is done.
    pub fn keep_result(mut self, keep: Duration) -> Self {
        self.new.keep = keep;
        self
    }

    /// Makes the call idempotent: a repetition gets the handle of the same job.
    pub fn once(mut self, key: IdempotencyKey) -> Self {
        self.new.once = Some(key);
        self
    }

    /// Delays the job, on the cluster's clock. Meanwhile it is behind no other job, and before none.
    pub fn after(mut self, delay: Duration) -> Self {
        self.new.due = Some(Due::after(delay));
        self
    }

    /// Like [`after`](Self::after), until a time.
    pub fn at(mut self, time: SystemTime) -> Self {
        self.new.due = Some(Due::at(time));
        self
    }

    /// Gives the jobs a key, such as their tenant, for the
    /// [limits of their workers](super::QueueWorker::key_concurrency).
    pub fn key(mut self, key: impl Into<Bytes>) -> Self {
        let key = Some(key.into());
        self.new.records.iter_mut().flatten().for_each(|it| it.record.key.clone_from(&key));
        self
    }
}

impl Enqueue {
    /// Chooses the id, which makes the job unique: while a job of the queue with this id is waiting,
    /// running or retrying, the call adds none and returns [that one](JobHandle::is_duplicate). A
    /// dead job with this id is replaced.
    ///
    /// It cannot be combined with [`once`](Self::once), a batch or a transaction.
    pub fn id(mut self, id: impl Into<String>) -> Self {
        self.new.id = Some(id.into());
        self
    }
}

impl Enqueue<Vec<JobHandle>> {
    /// Makes these jobs a [batch](super::Batch), and names the job that follows it. The cluster
    /// enqueues that job once, when each of these is done, dead or cancelled. Await it for the handle
    /// of that job.
    ///
    /// The jobs of a batch share one key, and cannot be delayed. There may be any number. Beyond
    /// 2 MiB they take several writes, of which only the last adds the job that follows.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(node: zmesh::Node) -> Result<(), zmesh::jobs::Error> {
    /// use zmesh::jobs::Jobs;
    ///
    /// let [pages, joins] = ["pages", "joins"].map(|name| Jobs::queue(&node, name));
    /// let join = pages.enqueue_many(1..=200).then(joins.enqueue("report.pdf")).await?;
    /// println!("{} are done", join.batch().await?.progress().await?.done);
    /// # Ok(()) }
    /// ```
    pub fn then(self, mut follower: Enqueue) -> Enqueue {
        follower.new.once = follower.new.once.or(self.new.once);
        follower.new.batch = Some(self.new.into());
        follower
    }
}

impl NewJobs {
    #[erased]
    async fn enqueue(mut self) -> Result<Vec<JobHandle>, Error> {
        if let Some(id) = self.id.take() {
            return Ok(vec![self.enqueue_unique(id).await?]);
        }
        if self.batch.is_some() {
            return self.enqueue_batch().await;
        }
        let keep = self.keep_ms()?;
        let first_token = self.first_token();
        let Self { jobs, records, once, due, .. } = self;
        let ids = append(&jobs, records?, first_token, keep, once, due).await?;
        Ok(ids.into_iter().map(|id| jobs.handle(id)).collect())
    }

    pub(super) fn keep_ms(&self) -> Result<u64, Error> {
        let keep = u64::try_from(self.keep.as_millis()).ok();
        keep.filter(|it| self.keep.is_zero() || KEEP_RANGE.contains(it))
            .ok_or_else(|| Error::invalid("a result is kept for a second to a year, or not at all"))
    }

    pub(super) fn first_token(&self) -> u128 {
        self.once.map_or_else(|| new_token(&self.jobs.topic), IdempotencyKey::digest)
    }
}

impl CheckedQueues {
    fn contains(&self, name: &str) -> bool {
        self.0.lock().contains(name)
    }

    fn insert(&self, name: &str) {
        let mut names = self.0.lock();
        if names.len() == CHECKED_QUEUES_MAX {
            names.clear();
        }
        names.insert(name.to_owned());
    }
}

impl IntoFuture for Enqueue {
    type Output = Result<JobHandle, Error>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async { Ok(self.new.enqueue().await?.pop().expect("there is one record")) })
    }
}

impl IntoFuture for Enqueue<Vec<JobHandle>> {
    type Output = Result<Vec<JobHandle>, Error>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.new.enqueue())
    }
}

fn record_of<T: Serialize + ?Sized>(payload: &T) -> Result<WithHeaders, Error> {
    Ok(Record::new(encode(payload)?).into())
}

/// Gives the records consecutive tokens.
pub(super) fn add_tokens(
    records: &mut [WithHeaders],
    first: u128,
    keep_ms: u64,
) -> Result<(), Error> {
    for (number, WithHeaders { headers, .. }) in (0..).zip(records) {
        // The headers may be those of another job, for which this one would be taken.
        for name in [BATCH_HEADER, JOB_HEADER, SCHEDULED_HEADER] {
            if headers.get(name).is_some() {
                *headers = headers.without(name);
            }
        }
        let header = result_header(first.wrapping_add(number), keep_ms);
        headers.insert(RESULT_HEADER, &header).map_err(Error::invalid)?;
    }
    Ok(())
}

/// Like [`check_retention`], unless the node has accepted the queue before.
pub(super) async fn check_retention_once(jobs: &Jobs) -> Result<(), Error> {
    let checked = jobs.topic.log().node.attached_or_default::<CheckedQueues>();
    if !checked.contains(jobs.topic.name()) {
        check_retention(jobs).await?;
        checked.insert(jobs.topic.name());
    }
    Ok(())
}

async fn append(
    jobs: &Jobs,
    mut records: Vec<WithHeaders>,
    first_token: u128,
    keep_ms: u64,
    once: Option<IdempotencyKey>,
    due: Option<Due>,
) -> Result<Vec<JobId>, Error> {
    if records.is_empty() {
        return Ok(Vec::new());
    }
    let tokens = (0..records.len() as u128).map(|number| first_token.wrapping_add(number));
    add_tokens(&mut records, first_token, keep_ms)?;
    // An older handle may still be bound to a topic that has been recreated.
    let topic = jobs.topic.log().topic(jobs.topic.name());
    let topic = if jobs.topic.must_exist() { topic.existing() } else { topic };
    check_retention_once(jobs).await?;
    let first = if jobs.is_queue {
        put_in_queue(jobs, records, once, due).await?
    } else {
        put(&topic, records, once, due).await?
    };
    let places = std::iter::successors(Some(first), |place| Some(place.next()));
    let id = |(token, place)| match place {
        JobPlace::Offset(offset) if !jobs.is_queue => {
            JobId::of_bookmark(token, topic.bookmark(offset))
        }
        JobPlace::Offset(_) | JobPlace::Scheduled(_) => {
            JobId { token: Some(token), place: Some(place), bookmark: None }
        }
    };
    Ok(tokens.zip(places).map(id).collect())
}

/// Like [`put`], but creates the queue if it is missing.
async fn put_in_queue(
    jobs: &Jobs,
    records: Vec<WithHeaders>,
    once: Option<IdempotencyKey>,
    due: Option<Due>,
) -> Result<JobPlace, Error> {
    // An idempotency key would remember that the topic was missing.
    if once.is_none() {
        match put(&jobs.topic, records.clone(), None, due).await {
            Err(log::Error::Refused(Refusal::TopicUnknown)) => {}
            place => return Ok(place?),
        }
    }
    if once.is_none() || jobs.topic.view().await.is_err() {
        jobs.open().await?;
    }
    Ok(put(&jobs.topic, records, once, due).await?)
}

/// Fails if the topic could drop a job that has not run.
pub(super) async fn check_retention(jobs: &Jobs) -> Result<(), Error> {
    // An older handle may still be bound to a topic that has been recreated.
    let topic = jobs.topic.log().topic(jobs.topic.name());
    let status = match topic.queue_status().await {
        Ok(status) => status,
        Err(error) if error.is_retryable() => return Err(error.into()),
        // The append creates a missing queue, and reports any other cause.
        Err(_) => return Ok(()),
    };
    if status.options.rejects_when_full {
        return Ok(());
    }
    let view = topic.view().await?;
    let limits = view.options;
    if limits.age.is_some() || limits.bytes.is_some() || limits.records.is_some() {
        let queue = jobs.topic.name();
        return Err(Error::Invalid(format!(
            "the topic {queue} drops records at its limit, even jobs that have not run: make it a \
             queue with `zmesh log queue enable {queue}`"
        )));
    }
    if jobs.is_queue {
        // A reader may have created the topic, which then still becomes a queue.
        jobs.warn_if_plain(&if view.next == 0 { jobs.open().await? } else { status });
    }
    Ok(())
}

fn new_token(topic: &Topic) -> u128 {
    let node = &topic.log().node;
    let random = u128::from(node.unique_id()) << 64 | u128::from(node.unique_id());
    token_at(topic.unix_ms(), random)
}

#[erased]
async fn put(
    topic: &Topic,
    records: Vec<WithHeaders>,
    once: Option<IdempotencyKey>,
    due: Option<Due>,
) -> Result<JobPlace, log::Error> {
    Ok(match (due, once) {
        (None, None) => JobPlace::Offset(topic.append_batch(records).await?.first),
        (None, Some(key)) => JobPlace::Offset(topic.append_once(key, None, &records).await?.first),
        (Some(due), _) => {
            let scheduling = Scheduling::new(topic, records, due);
            JobPlace::Scheduled(once.into_iter().fold(scheduling, Scheduling::once).await?.id)
        }
    })
}
