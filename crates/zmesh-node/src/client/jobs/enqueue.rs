//! Shell: Enqueues a job, now or for later.

use std::collections::BTreeSet;
use std::pin::Pin;
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use serde::Serialize;

use super::id::JobId;
use super::{Error, JobHandle, Jobs, encode};
use crate::log::jobs::{JobPlace, KEEP_RANGE, RESULT_HEADER};
use crate::log::schedule::Due;
use crate::log::{self, Record, Refusal, Scheduling, Topic, WithHeaders};
use crate::replica::session::IdempotencyKey;

const KEEP_RESULT: Duration = Duration::from_secs(3_600);
/// Further queues of one node are not checked.
const CHECKED_QUEUES_MAX: usize = 1_024;

/// The queues whose options a node has looked at, so that it warns of each once.
#[derive(Debug, Default)]
pub(crate) struct CheckedQueues(Mutex<BTreeSet<String>>);

/// A job that is appended when it is awaited. See [`Jobs::enqueue`].
#[derive(Debug)]
#[must_use = "nothing is enqueued until this is awaited"]
pub struct Enqueue {
    jobs: Jobs,
    record: Result<WithHeaders, Error>,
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
    /// [`Error::Payload`], or as [`Topic::append`](crate::log::Topic::append).
    pub fn enqueue<T: Serialize + ?Sized>(&self, payload: &T) -> Enqueue {
        self.enqueue_encoded(encode(payload).map(|it| Record::new(it).into()).map_err(Error::from))
    }

    /// Like [`enqueue`](Self::enqueue), for a record with its own encoding, key or headers.
    pub fn enqueue_record(&self, record: impl Into<WithHeaders>) -> Enqueue {
        self.enqueue_encoded(Ok(record.into()))
    }

    fn enqueue_encoded(&self, record: Result<WithHeaders, Error>) -> Enqueue {
        Enqueue { jobs: self.clone(), record, keep: KEEP_RESULT, once: None, due: None }
    }
}

impl Enqueue {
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

    async fn run(self) -> Result<JobHandle, Error> {
        let Self { jobs, record, keep, once, due } = self;
        let mut record = record?;
        let keep = u64::try_from(keep.as_millis()).ok().filter(|it| KEEP_RANGE.contains(it));
        let keep = keep.ok_or_else(|| Error::invalid("a result is kept for a second to a year"))?;
        let token = once.map_or_else(|| new_token(&jobs.topic), IdempotencyKey::digest);
        let header = format!("{token:032x} {keep}");
        record.headers.insert(RESULT_HEADER, &header).map_err(Error::invalid)?;
        let id = |place| JobId { token: Some(token), place: Some(place), bookmark: None };
        if due.is_some() {
            jobs.require_level().await?;
        }
        if !jobs.is_queue {
            // An older handle may still be bound to a topic that has been recreated.
            let topic = jobs.topic.log().topic(jobs.topic.name());
            let topic = if jobs.topic.must_exist() { topic.existing() } else { topic };
            let id = match put(&topic, record, once, due).await? {
                JobPlace::Offset(offset) => JobId::of_bookmark(token, topic.bookmark(offset)),
                place @ JobPlace::Scheduled(_) => id(place),
            };
            return Ok(JobHandle { jobs, id });
        }
        let checked = jobs.topic.log().node.attached::<CheckedQueues>();
        if checked.is_some_and(|it| it.insert(jobs.topic.name())) {
            match jobs.topic.queue_status().await {
                Ok(status) => jobs.warn_if_plain(&status),
                Err(error) if error.is_retryable() => return Err(error.into()),
                Err(_) => {}
            }
        }
        // An idempotency key would remember that the topic was missing.
        if once.is_none() {
            match put(&jobs.topic, record.clone(), None, due).await {
                Err(log::Error::Refused(Refusal::TopicUnknown)) => {}
                place => return Ok(JobHandle { id: id(place?), jobs }),
            }
        }
        if once.is_none() || jobs.topic.view().await.is_err() {
            jobs.open().await?;
        }
        Ok(JobHandle { id: id(put(&jobs.topic, record, once, due).await?), jobs })
    }
}

impl CheckedQueues {
    /// Returns whether the queue is new.
    fn insert(&self, name: &str) -> bool {
        let mut names = self.0.lock();
        names.len() < CHECKED_QUEUES_MAX && !names.contains(name) && names.insert(name.to_owned())
    }
}

impl IntoFuture for Enqueue {
    type Output = Result<JobHandle, Error>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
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
    record: WithHeaders,
    once: Option<IdempotencyKey>,
    due: Option<Due>,
) -> Result<JobPlace, log::Error> {
    Ok(match (due, once) {
        (None, None) => JobPlace::Offset(topic.append(record).await?.first),
        (None, Some(key)) => JobPlace::Offset(topic.append_once(key, None, &[record]).await?.first),
        (Some(due), _) => {
            let scheduling = Scheduling::new(topic, vec![record], due);
            JobPlace::Scheduled(once.into_iter().fold(scheduling, Scheduling::once).await?.id)
        }
    })
}
