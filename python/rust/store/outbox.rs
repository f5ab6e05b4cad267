//! Shell: The outbox: the offsets of committed records, feeds, and what waits for the log.

use std::time::Duration;

use pyo3::prelude::*;
use zmesh::kv::{self, Kv};
use zmesh::log::Log;

use super::{Store, within};
use crate::convert::Seconds;
use crate::data::{Data, Key, Unsigned};
use crate::engine::{Engine, Owned};
use crate::error::Failure;
use crate::log::content;
use crate::operation::Operation;

/// A transaction that went through the outbox.
#[pyclass(frozen, module = "zmesh._native")]
pub(super) struct Committed {
    inner: Owned<kv::Committed>,
    #[pyo3(get)]
    was_processed: bool,
}

impl Committed {
    pub(super) fn new(engine: &'static Engine, inner: kv::Committed) -> Self {
        Self { was_processed: inner.was_processed, inner: Owned::new(engine, inner) }
    }
}

#[pymethods]
impl Committed {
    fn offsets(&self) -> PyResult<Operation> {
        self.inner.start(|committed| {
            let committed = committed.clone();
            async move {
                let offsets = committed.offsets().await?.into_iter();
                Ok(offsets.map(|(topic, it)| (topic, it.start, it.end)).collect::<Vec<_>>())
            }
        })
    }
}

/// A node's client of the outbox.
#[pyclass(frozen, module = "zmesh._native")]
pub(super) struct Outbox(Owned<(Kv, Log)>);

impl Outbox {
    fn run<F, T>(&self, timeout: Option<Seconds>, call: impl FnOnce(Kv) -> F) -> PyResult<Operation>
    where
        F: Future<Output = Result<T, kv::Error>> + Send + 'static,
        T: for<'py> IntoPyObject<'py> + Send + 'static,
    {
        self.0.start(|(kv, _)| {
            let node = kv.client().node().clone();
            let result = call(within(kv, timeout));
            async move { result.await.map_err(|error| Failure::from(error).explained(&node)) }
        })
    }
}

#[pymethods]
impl Outbox {
    #[new]
    fn new(store: &Store, log: &crate::log::Log) -> PyResult<Self> {
        Ok(Self(Owned::new(store.kv.engine(), (store.kv.get()?.clone(), log.log.get()?.clone()))))
    }

    fn create_feed(
        &self,
        name: String,
        prefix: Data,
        topic: String,
        current_keys: bool,
        timeout: Option<Seconds>,
    ) -> PyResult<Operation> {
        let log = crate::log::within(&self.0.get()?.1, timeout);
        self.run(timeout, |kv| async move {
            let create = kv.create_feed(name, prefix.0, &log.topic(topic));
            if current_keys { create.with_current_keys() } else { create }.await
        })
    }

    fn delete_feed(&self, name: String, timeout: Option<Seconds>) -> PyResult<Operation> {
        self.run(timeout, |kv| async move { kv.delete_feed(&name).await })
    }

    fn feeds(&self, timeout: Option<Seconds>) -> PyResult<Operation> {
        self.run(timeout, |kv| async move {
            let feeds = kv.feeds().await?.into_iter();
            let rows = feeds.map(|it| (it.name, Key(it.prefix), it.topic, it.copying.is_some()));
            Ok(rows.collect::<Vec<_>>())
        })
    }

    fn backlogs(&self, timeout: Option<Seconds>) -> PyResult<Operation> {
        self.run(timeout, |kv| async move {
            let rows = kv.outbox().await?.into_iter().map(|it| {
                let oldest = Duration::from_millis(it.oldest_ms).as_secs_f64();
                (it.topic, it.records, it.acks, it.bytes, oldest, it.blocked)
            });
            Ok(rows.collect::<Vec<_>>())
        })
    }

    fn pending(&self, topic: String, timeout: Option<Seconds>) -> PyResult<Operation> {
        self.run(timeout, |kv| async move {
            let records = kv.pending_records(&topic).await?.into_iter();
            Ok(records.map(|it| (it.revision, content(it.record, &it.headers))).collect::<Vec<_>>())
        })
    }

    fn scheduled(&self, timeout: Option<Seconds>) -> PyResult<Operation> {
        self.run(timeout, |kv| async move { kv.scheduled_counts().await })
    }

    fn discard_scheduled(&self, topic: String, timeout: Option<Seconds>) -> PyResult<Operation> {
        self.run(timeout, |kv| async move { kv.discard_scheduled(&topic).await })
    }

    fn discard(
        &self,
        topic: String,
        revision: Unsigned,
        timeout: Option<Seconds>,
    ) -> PyResult<Operation> {
        self.run(timeout, |kv| async move { kv.discard_pending(&topic, revision.0).await })
    }
}
