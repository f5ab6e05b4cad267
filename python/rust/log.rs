//! Shell: The log: topics, records, cursors and the administration of consumer groups.
//!
//! Every call gets a topic handle of its own, so a name always means the current topic.

use std::future::Future;
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use pyo3::prelude::*;
use zmesh::log::groups::{GroupError, GroupPolicy, Outcome};
use zmesh::log::subjects::SubjectFilter;
use zmesh::log::{self, ReadLimits, Refusal, Start, Topic};
use zmesh::replica::Acks;
use zmesh::{Effect, ErrorCode};

use crate::convert::{Once, Seconds, seconds};
use crate::data::Unsigned;
use crate::engine::Owned;
use crate::error::Failure;
use crate::feed::Feed;
use crate::node::Node;
use crate::operation::Operation;

mod consumer;
mod job;
mod rows;
mod subjects;
mod supervisor;
mod tail;
mod worker;

use consumer::Consumer;
pub(crate) use job::{Delivery, Job};
pub(crate) use rows::{Backoff, NewRecord, content};
use rows::{GroupOptions, TopicOptions, queue_row, record, status_row, topic_row};
pub(crate) use supervisor::Supervisor;
pub(crate) use worker::ServedGroup;
use worker::Worker;
use zmesh_client::internals::*;

/// A node's client of the log.
#[pyclass(frozen, module = "zmesh._native")]
pub(crate) struct Log {
    pub(crate) log: Owned<log::Log>,
    node: Owned<zmesh::Node>,
    acks: Acks,
}

impl Log {
    /// Starts a worker for these consumer groups, each with its time limit.
    pub(crate) fn start_worker(
        &self,
        groups: impl Future<Output = Result<Vec<ServedGroup>, Failure>> + Send + 'static,
        name: String,
        concurrency: usize,
        supervisor: Option<&Supervisor>,
    ) -> PyResult<Operation> {
        let engine = self.node.engine();
        let supervision = supervisor.map(|it| Arc::clone(&it.0));
        self.node.start(|node| {
            let node = node.clone();
            async move {
                Worker::start(engine, node, groups.await?, name, concurrency, supervision).await
            }
        })
    }

    fn on_topic<F, T>(
        &self,
        topic: &str,
        timeout: Option<Seconds>,
        call: impl FnOnce(Topic) -> F,
    ) -> PyResult<Operation>
    where
        F: Future<Output = Result<T, Failure>> + Send + 'static,
        T: for<'py> IntoPyObject<'py> + Send + 'static,
    {
        if !zmesh_commands::log::is_name(topic.as_bytes()) {
            return Err(Failure::from(log::Error::from(Refusal::Name)).into());
        }
        let node = self.node.get()?.clone();
        self.log.start(|log| {
            let result = call(within(log, timeout).topic(topic));
            async move { result.await.map_err(|failure| failure.explained(&node)) }
        })
    }
}

#[pymethods]
impl Log {
    #[new]
    fn new(node: &Node, timeout: Seconds, copies: Option<Unsigned<u8>>) -> PyResult<Self> {
        let engine = node.inner.engine();
        let node = node.inner.get()?;
        let log = log::Log::new(node).with_timeout(timeout.0);
        let log = copies.into_iter().fold(log, |log, copies| log.with_min_insync(copies.0));
        let acks = copies.map_or(Acks::Quorum, |copies| Acks::All { min_insync: copies.0 });
        Ok(Self { log: Owned::new(engine, log), node: Owned::new(engine, node.clone()), acks })
    }

    /// Returns the offset of the first record.
    fn append(
        &self,
        topic: &str,
        records: Vec<NewRecord>,
        expect: Option<Unsigned>,
        once: Option<Once>,
        timeout: Option<Seconds>,
    ) -> PyResult<Operation> {
        let records = records.into_iter().map(|it| it.0).collect::<Vec<_>>();
        let acks = self.acks;
        self.on_topic(topic, timeout, |topic| async move {
            Ok(match (once, expect.map(|it| it.0)) {
                (Some(key), expect) => {
                    Some(topic.append_once(key.0, expect, &records).await?.first)
                }
                (None, Some(expect)) => Some(topic.append_at(expect, &records).await?.first),
                (None, None) => topic.append_with(&records, acks).await?.first,
            })
        })
    }

    /// Returns the id of the record. `time` is a delay if `is_delay` is set, or else a Unix time.
    fn schedule(
        &self,
        topic: &str,
        record: NewRecord,
        time: Seconds,
        is_delay: bool,
        once: Option<Once>,
        timeout: Option<Seconds>,
    ) -> PyResult<Operation> {
        let acks = self.acks;
        self.on_topic(topic, timeout, |topic| async move {
            let append = topic.append(record.0);
            // A time that cannot be represented is as far away as the longest delay.
            let scheduling = match UNIX_EPOCH.checked_add(time.0).filter(|_| !is_delay) {
                Some(time) => append.deliver_at(time),
                None => append.deliver_after(time.0),
            };
            let scheduling = once.into_iter().fold(scheduling, |it, key| it.once(key.0));
            Ok(scheduling.acks(acks).await?.id)
        })
    }

    fn cancel(&self, topic: &str, id: Unsigned, timeout: Option<Seconds>) -> PyResult<Operation> {
        self.on_topic(topic, timeout, |it| async move { Ok(it.cancel_scheduled(id.0).await?) })
    }

    fn scheduled(
        &self,
        topic: &str,
        after: Unsigned,
        limit: Option<Unsigned<usize>>,
        timeout: Option<Seconds>,
    ) -> PyResult<Operation> {
        self.on_topic(topic, timeout, |topic| async move {
            let pending = topic.scheduled_with_records(after.0, None);
            let pending = pending.limit(limit.map(|it| it.0)).await?;
            let rows = pending.into_iter().filter_map(|it| {
                let due = it.due.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64();
                let found = it.record?;
                Some((it.id, due, content(found.record, &found.headers)))
            });
            Ok(rows.collect::<Vec<_>>())
        })
    }

    fn read(
        &self,
        topic: &str,
        offset: Option<Unsigned>,
        limit: Option<Unsigned<u32>>,
        timeout: Option<Seconds>,
    ) -> PyResult<Operation> {
        let records = limit.map_or(u32::MAX, |limit| limit.0);
        let limits = ReadLimits { records, ..ReadLimits::default() };
        self.on_topic(topic, timeout, |topic| async move {
            let mut from = offset.map_or(0, |offset| offset.0);
            let (found, headers) = loop {
                match topic.read_with_headers(from, limits).await {
                    Err(log::Error::Refused(Refusal::OffsetTooOld { first }))
                        if offset.is_none() && first > from =>
                    {
                        from = first;
                    }
                    read => break read?,
                }
            };
            let records = found.records.into_iter().zip(&headers);
            Ok(records.map(|(stored, headers)| record(stored, headers)).collect::<Vec<_>>())
        })
    }

    fn tail(&self, topic: &str, offset: Option<Unsigned>, only_new: bool) -> PyResult<Operation> {
        let engine = self.log.engine();
        self.on_topic(topic, None, |topic| async move {
            Ok(tail::Tail::start(topic, start(offset, only_new)).await?.into_source(engine))
        })
    }

    /// Returns the state of the queue, after setting its `options` if there are any.
    fn queue(
        &self,
        topic: &str,
        options: Option<(Option<bool>, Option<bool>)>,
        timeout: Option<Seconds>,
    ) -> PyResult<Operation> {
        self.on_topic(topic, timeout, |topic| async move {
            let status = match options {
                Some((until_consumed, rejects)) => {
                    let mut options =
                        zmesh_node::__private::queue_options_to_change(&topic).await?;
                    options.until_consumed = until_consumed.unwrap_or(options.until_consumed);
                    options.rejects_when_full = rejects.unwrap_or(options.rejects_when_full);
                    topic.configure_queue(options).await?
                }
                None => topic.queue_status().await?,
            };
            Ok(queue_row(status))
        })
    }

    fn create(
        &self,
        topic: &str,
        options: TopicOptions,
        timeout: Option<Seconds>,
    ) -> PyResult<Operation> {
        self.on_topic(topic, timeout, |it| async move { Ok(it.create(options.0).await.map(drop)?) })
    }

    fn configure(
        &self,
        topic: &str,
        options: TopicOptions,
        timeout: Option<Seconds>,
    ) -> PyResult<Operation> {
        self.on_topic(topic, timeout, |topic| async move {
            Ok(topic.configure(options.0).await.map(drop)?)
        })
    }

    fn delete(&self, topic: &str, timeout: Option<Seconds>) -> PyResult<Operation> {
        self.on_topic(topic, timeout, |topic| async move { Ok(topic.delete().await?) })
    }

    fn trim(&self, topic: &str, before: Unsigned, timeout: Option<Seconds>) -> PyResult<Operation> {
        self.on_topic(topic, timeout, |topic| async move { Ok(topic.trim(before.0).await?) })
    }

    fn topic(&self, topic: &str, timeout: Option<Seconds>) -> PyResult<Operation> {
        self.on_topic(topic, timeout, |topic| async move {
            let view = unless_unknown(topic.view().await)?;
            Ok(view.map(|view| topic_row(topic.name().to_owned(), &view)))
        })
    }

    fn topics(&self, prefix: String, timeout: Option<Seconds>) -> PyResult<Operation> {
        self.log.start(|log| {
            let log = within(log, timeout);
            async move {
                let topics = log.topics(&prefix, "", None).await?;
                Ok(Vec::from_iter(topics.into_iter().map(|(name, view)| topic_row(name, &view))))
            }
        })
    }

    fn offset_at(
        &self,
        topic: &str,
        unix_ms: Unsigned,
        timeout: Option<Seconds>,
    ) -> PyResult<Operation> {
        self.on_topic(topic, timeout, |topic| async move { Ok(topic.offset_at(unix_ms.0).await?) })
    }

    fn cursor(&self, topic: &str, name: String, timeout: Option<Seconds>) -> PyResult<Operation> {
        self.on_topic(topic, timeout, |topic| async move { Ok(topic.cursor(name).load().await?) })
    }

    /// Checks `expect` only if `is_conditional` is set.
    fn set_cursor(
        &self,
        topic: &str,
        name: String,
        offset: Unsigned,
        is_conditional: bool,
        expect: Option<Unsigned>,
        timeout: Option<Seconds>,
    ) -> PyResult<Operation> {
        self.on_topic(topic, timeout, |topic| async move {
            let cursor = topic.cursor(name);
            if is_conditional {
                Ok(cursor.store_if(expect.map(|it| it.0), offset.0).await?)
            } else {
                Ok(cursor.store(offset.0).await?)
            }
        })
    }

    fn clear_cursor(
        &self,
        topic: &str,
        name: String,
        timeout: Option<Seconds>,
    ) -> PyResult<Operation> {
        self.on_topic(topic, timeout, |topic| async move { Ok(topic.cursor(name).clear().await?) })
    }

    fn create_group(
        &self,
        topic: &str,
        group: String,
        settings: (GroupOptions, Option<Backoff>, Option<bool>, bool, Vec<String>),
        offset: Option<Unsigned>,
        only_new: bool,
        timeout: Option<Seconds>,
    ) -> PyResult<Operation> {
        self.on_topic(topic, timeout, |topic| async move {
            let (options, backoff, ordered_by_key, updates, patterns) = settings;
            let group = topic.group(group);
            let start = start(offset, only_new);
            let mut policy = GroupPolicy::default();
            if updates {
                use zmesh::ErrorCode::{GroupNotFound, TopicUnknown};
                match group.policy_status().await {
                    Err(error) if matches!(error.code(), GroupNotFound | TopicUnknown) => {}
                    status => policy = status?.policy,
                }
            }
            policy.backoff = backoff.map_or(policy.backoff, |backoff| backoff.0);
            policy.ordered_by_key = ordered_by_key.unwrap_or(policy.ordered_by_key);
            if !patterns.is_empty() {
                let filter = SubjectFilter::new(patterns);
                return Ok(group.create_filtered(filter, start, options.0, policy).await?);
            }
            if updates {
                return Ok(group.create_or_configure(start, options.0, policy).await?);
            }
            Ok(group.create_with(start, options.0, policy).await?)
        })
    }

    fn group_status(
        &self,
        topic: &str,
        group: String,
        timeout: Option<Seconds>,
    ) -> PyResult<Operation> {
        self.on_topic(topic, timeout, |topic| async move {
            Ok(status_row(topic.group(group).status().await?, &topic.group_ages().await?))
        })
    }

    fn groups(&self, topic: &str, timeout: Option<Seconds>) -> PyResult<Operation> {
        self.on_topic(topic, timeout, |topic| async move {
            let groups = topic.groups().await?;
            let ages = topic.group_ages().await?;
            Ok(Vec::from_iter(groups.into_iter().map(|it| status_row(it, &ages))))
        })
    }

    fn pause_group(
        &self,
        topic: &str,
        group: String,
        is_paused: bool,
        timeout: Option<Seconds>,
    ) -> PyResult<Operation> {
        self.on_topic(topic, timeout, |topic| async move {
            let group = topic.group(group);
            Ok(if is_paused { group.pause().await } else { group.resume().await }?)
        })
    }

    fn move_group(
        &self,
        topic: &str,
        group: String,
        offset: Option<Unsigned>,
        only_new: bool,
        timeout: Option<Seconds>,
    ) -> PyResult<Operation> {
        self.on_topic(topic, timeout, |topic| async move {
            Ok(topic.group(group).move_to(start(offset, only_new)).await?)
        })
    }

    fn delete_group(
        &self,
        topic: &str,
        group: String,
        timeout: Option<Seconds>,
    ) -> PyResult<Operation> {
        self.on_topic(topic, timeout, |topic| async move { Ok(topic.group(group).delete().await?) })
    }

    fn join(
        &self,
        topic: &str,
        group: String,
        name: String,
        prefetch: Unsigned<usize>,
    ) -> PyResult<Operation> {
        let engine = self.node.engine();
        let node = self.node.get()?.clone();
        self.on_topic(topic, None, |topic| {
            Consumer::join(engine, node, topic.group(group), name, prefetch.0)
        })
    }

    fn dead_records(
        &self,
        topic: &str,
        group: String,
        offset: Unsigned,
        limit: Option<Unsigned<usize>>,
        timeout: Option<Seconds>,
    ) -> PyResult<Operation> {
        self.on_topic(topic, timeout, |topic| async move {
            let dead = topic.group(group).dead_records(offset.0, limit.map(|it| it.0));
            let dead = dead.await?.into_iter();
            let rows = dead.map(|it| {
                let failure = it.failure.map(|it| (it.error, it.consumer, seconds(it.time)));
                (it.offset, it.tries, it.stored.map(|stored| record(stored, &it.headers)), failure)
            });
            Ok(rows.collect::<Vec<_>>())
        })
    }

    fn dead_letters(
        &self,
        topic: &str,
        group: String,
        timeout: Option<Seconds>,
    ) -> PyResult<Operation> {
        self.on_topic(topic, timeout, |topic| async move {
            let dead = topic.group(group).dead_letters(0).await?;
            Ok(dead.iter().map(|letter| letter.offset).collect::<Vec<_>>())
        })
    }

    /// Requeues the dead letters if `retry` is set, and otherwise drops them.
    fn settle_dead_letters(
        &self,
        topic: &str,
        group: String,
        offsets: Vec<Unsigned>,
        retry: bool,
        timeout: Option<Seconds>,
    ) -> PyResult<Operation> {
        let offsets: Vec<_> = offsets.into_iter().map(|offset| offset.0).collect();
        self.on_topic(topic, timeout, |topic| async move {
            let group = topic.group(group);
            let outcomes = if retry {
                group.requeue(&offsets).await
            } else {
                group.drop_dead(&offsets).await
            }?;
            let left = outcomes.iter().filter(|outcome| **outcome == Outcome::Full).count();
            if left == 0 {
                return Ok(());
            }
            let message = format!("{left} of {} dead letters were not requeued", offsets.len());
            let effect =
                if outcomes.contains(&Outcome::Done) { Effect::Unknown } else { Effect::None };
            let failure = Failure::new(ErrorCode::GroupFull, message).effect(effect).retry(true);
            Err(failure.next_step("repeat the call once pending records are settled"))
        })
    }
}

impl From<log::Error> for Failure {
    fn from(error: log::Error) -> Self {
        let failure = Self::of_replicas(error.code(), &error);
        let failure = failure.effect(error.effect()).retry(error.is_retryable());
        let log::Error::Refused(refusal) = error else { return failure };
        if let Refusal::CursorMismatch { current: detail }
        | Refusal::CursorsFull { limit: detail }
        | Refusal::GroupsFull { limit: detail }
        | Refusal::OffsetMismatch { current: detail }
        | Refusal::OffsetTooOld { first: detail }
        | Refusal::TooLarge { limit: detail }
        | Refusal::TopicsFull { limit: detail } = refusal
        {
            failure.detail(detail)
        } else if refusal == Refusal::Mirror {
            failure.next_step("append to the topic in the source cluster")
        } else {
            failure
        }
    }
}

impl From<GroupError> for Failure {
    fn from(error: GroupError) -> Self {
        if let GroupError::Log(error) = error {
            return error.into();
        }
        Self::new(error.code(), &error).effect(error.effect()).retry(error.is_retryable())
    }
}

pub(crate) fn within(log: &log::Log, timeout: Option<Seconds>) -> log::Log {
    timeout.map_or_else(|| log.clone(), |timeout| log.within(timeout.0))
}

fn start(offset: Option<Unsigned>, only_new: bool) -> Start {
    let unless_given = if only_new { Start::End } else { Start::First };
    offset.map_or(unless_given, |offset| Start::Offset(offset.0))
}

/// Turns the error for a missing topic into `None`.
fn unless_unknown<T>(result: Result<T, log::Error>) -> Result<Option<T>, log::Error> {
    match result {
        Err(log::Error::Refused(Refusal::TopicUnknown)) => Ok(None),
        result => result.map(Some),
    }
}

/// Adds the classes of the log to the module.
pub(crate) fn register(module: &Bound<'_, PyModule>) -> PyResult<()> {
    module.add_class::<subjects::TopicSubjects>()?;
    module.add_class::<Consumer>()?;
    module.add_class::<Delivery>()?;
    module.add_class::<worker::Loan>()?;
    module.add_class::<Supervisor>()?;
    module.add_class::<Worker>()?;
    module.add_class::<Log>()
}
