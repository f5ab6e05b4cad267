//! Shell: Enqueues a job, now or for later.

use std::collections::BTreeSet;
use std::marker::PhantomData;
use std::pin::Pin;
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use serde::Serialize;
use zmesh_commands::log::jobs::{JobPlace, KEEP_RANGE, RESULT_HEADER};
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
    jobs: Jobs,
    records: Result<Vec<WithHeaders>, Error>,
    handles: PhantomData<fn() -> Handles>,
    keep: Duration,
    once: Option<IdempotencyKey>,
    due: Option<Due>,
}

impl Jobs {
    /// Appends a job whose worker stores a result. Await it for the [`JobHandle`].
    ///
    /// A job that needs no result is any record, such as `Record::new(jobs::encode(&payload)?)`.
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
        Enqueue {
            jobs: self.clone(),
            records,
            handles: PhantomData,
            keep: KEEP_RESULT,
            once: None,
            due: None,
        }
    }
}

impl<Handles> Enqueue<Handles> {
    /// Sets how long the store keeps the result [default: an hour; from a second to a year].
    pub fn keep_result(self, keep: Duration) -> Self {
        Self { keep, ..self }
    }

    /// Makes the call idempotent: a repetition gets the handle of the same job.
    pub fn once(self, key: IdempotencyKey) -> Self {
        Self { once: Some(key), ..self }
    }

    /// Delays the job, on the cluster's clock. Meanwhile it is behind no other job, and before none.
    pub fn after(self, delay: Duration) -> Self {
        Self { due: Some(Due::after(delay)), ..self }
    }

    /// Like [`after`](Self::after), until a time.
    pub fn at(self, time: SystemTime) -> Self {
        Self { due: Some(Due::at(time)), ..self }
    }

    async fn run(self) -> Result<Vec<JobHandle>, Error> {
        let Self { jobs, records, keep, once, due, .. } = self;
        let ids = append(&jobs, records?, keep, once, due).await?;
        Ok(ids.into_iter().map(|id| JobHandle { jobs: jobs.clone(), id }).collect())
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
        Box::pin(async { Ok(self.run().await?.pop().expect("there is one record")) })
    }
}

impl IntoFuture for Enqueue<Vec<JobHandle>> {
    type Output = Result<Vec<JobHandle>, Error>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}

fn record_of<T: Serialize + ?Sized>(payload: &T) -> Result<WithHeaders, Error> {
    Ok(Record::new(encode(payload)?).into())
}

#[zmesh_base::erased]
async fn append(
    jobs: &Jobs,
    mut records: Vec<WithHeaders>,
    keep: Duration,
    once: Option<IdempotencyKey>,
    due: Option<Due>,
) -> Result<Vec<JobId>, Error> {
    let keep = u64::try_from(keep.as_millis()).ok().filter(|it| KEEP_RANGE.contains(it));
    let keep = keep.ok_or_else(|| Error::invalid("a result is kept for a second to a year"))?;
    if records.is_empty() {
        return Ok(Vec::new());
    }
    let first_token = once.map_or_else(|| new_token(&jobs.topic), IdempotencyKey::digest);
    let tokens = (0..records.len() as u128).map(|number| first_token.wrapping_add(number));
    for (record, token) in records.iter_mut().zip(tokens.clone()) {
        let header = format!("{token:032x} {keep}");
        // The headers may be those of a job that was delayed, and this one would be listed by its id.
        if record.headers.get(SCHEDULED_HEADER).is_some() {
            record.headers = record.headers.without(SCHEDULED_HEADER);
        }
        record.headers.insert(RESULT_HEADER, &header).map_err(Error::invalid)?;
    }
    // An older handle may still be bound to a topic that has been recreated.
    let topic = jobs.topic.log().topic(jobs.topic.name());
    let topic = if jobs.topic.must_exist() { topic.existing() } else { topic };
    let checked = jobs.topic.log().node.attached_or_default::<CheckedQueues>();
    if !checked.contains(jobs.topic.name()) {
        check_retention(jobs).await?;
        checked.insert(jobs.topic.name());
    }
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

/// It begins with the time, so that the results of a queue are listed in the order of their jobs.
fn new_token(topic: &Topic) -> u128 {
    let node = &topic.log().node;
    let random = u128::from(node.unique_id()) << 64 | u128::from(node.unique_id());
    u128::from(topic.unix_ms()) << 84 | random >> 44
}

#[zmesh_base::erased]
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
