//! Shell: Shared documents. Values and patches cross to Python as JSON text.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use pyo3::prelude::*;
use serde_json::Value;
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::time::timeout;
use zmesh::document::{self, Error, View};

use crate::convert::Seconds;
use crate::data::Unsigned;
use crate::engine::Owned;
use crate::error::Failure;
use crate::feed::Feed;
use crate::operation::Operation;
use crate::source::Source;
use crate::store::Store;

/// A node's client of the documents.
#[pyclass(frozen, module = "zmesh._native")]
struct Documents(Owned<document::Documents>);

#[pymethods]
impl Documents {
    #[new]
    fn new(store: &Store) -> PyResult<Self> {
        let documents = document::Documents::over(store.kv.get()?.clone());
        Ok(Self(Owned::new(store.kv.engine(), documents)))
    }

    fn open(&self, name: String, timeout: Seconds) -> PyResult<Operation> {
        let engine = self.0.engine();
        self.0.start(|documents| {
            let documents = documents.clone().with_timeout(timeout.0);
            async move {
                let document = Owned::new(engine, documents.open(&name).await?);
                Ok(Document { document, turn: Arc::default(), timeout: timeout.0 })
            }
        })
    }

    fn delete(&self, name: String, timeout: Seconds) -> PyResult<Operation> {
        self.0.start(|documents| {
            let documents = documents.clone().with_timeout(timeout.0);
            async move { Ok(documents.delete(&name).await?) }
        })
    }

    /// Returns the name and version of each document.
    fn list(&self, prefix: String, timeout: Seconds) -> PyResult<Operation> {
        self.0.start(|documents| {
            let documents = documents.clone().with_timeout(timeout.0);
            async move {
                let listed = documents.list(&prefix).await?;
                Ok(listed.into_iter().map(|it| (it.document, it.version)).collect::<Vec<_>>())
            }
        })
    }
}

/// An open document.
#[pyclass(frozen, module = "zmesh._native")]
struct Document {
    document: Owned<document::Document>,
    turn: Arc<Mutex<()>>,
    timeout: Duration,
}

impl Document {
    fn run<F, T>(&self, call: impl FnOnce(document::Document) -> F) -> PyResult<Operation>
    where
        F: Future<Output = Result<T, Failure>> + Send + 'static,
        T: for<'py> IntoPyObject<'py> + Send + 'static,
    {
        self.document.start(|document| call(document.clone()))
    }
}

#[pymethods]
impl Document {
    fn view(&self) -> PyResult<(u64, String)> {
        Ok(shown(&self.document.get()?.view().map_err(Failure::from)?))
    }

    fn refresh(&self) -> PyResult<Operation> {
        self.run(|document| async move { Ok(shown(&document.refresh().await?)) })
    }

    fn set(&self, value: &str, on: Option<Unsigned>) -> PyResult<Operation> {
        let value = parse(value)?;
        self.run(|document| apply(document.set(&value), on))
    }

    fn patch(&self, patch: &str, on: Option<Unsigned>) -> PyResult<Operation> {
        let patch = parse(patch)?;
        self.run(|document| apply(document.patch(patch), on))
    }

    /// Waits until no other caller edits this copy, so that they do not race each other.
    fn turn(&self) -> PyResult<Operation> {
        let turn = Arc::clone(&self.turn);
        let within = self.timeout;
        let engine = self.document.engine();
        self.run(|_| async move {
            let turn =
                timeout(within, turn.lock_owned()).await.map_err(|_| Error::Busy { within })?;
            Ok(Turn(Owned::new(engine, Some(turn).into())))
        })
    }

    /// Writes the difference between `before`, which is the text of a view, and `after`. Returns
    /// the version, or `None` if the document is no longer `before`.
    fn exchange(&self, before: String, after: &str) -> PyResult<Operation> {
        let after = parse(after)?;
        self.run(|document| async move {
            let mut is_current = false;
            let version = document.change(|value: &mut Value| {
                let text = value.to_string();
                is_current = text == before;
                if is_current {
                    value.clone_from(&after);
                }
            });
            Ok(Some(version.await?).filter(|_| is_current))
        })
    }

    fn changes(&self, from_start: bool, own: bool) -> PyResult<Source> {
        let document = self.document.get()?.clone();
        let changes = document.changes();
        let changes = if from_start { changes.from_start() } else { changes };
        let changes = if own { changes.with_own() } else { changes };
        Ok(Changes { document, changes }.into_source(self.document.engine()))
    }
}

/// The right to edit a local copy.
#[pyclass(frozen, module = "zmesh._native")]
struct Turn(Owned<parking_lot::Mutex<Option<OwnedMutexGuard<()>>>>);

#[pymethods]
impl Turn {
    fn end(&self) -> PyResult<()> {
        Ok(self.0.with(|turn| *turn.lock() = None)?)
    }
}

struct Changes {
    document: document::Document,
    changes: document::Changes,
}

impl Feed for Changes {
    /// The version, the author and the patch.
    type Item = (u64, String, String);

    async fn next(&mut self) -> Result<Option<Self::Item>, Failure> {
        let change = self.changes.next().await?;
        Ok(Some((change.version, change.from, change.patch.to_string())))
    }

    async fn has_backlog(&mut self, _: Duration) -> Result<bool, Failure> {
        self.document.refresh().await?;
        Ok(timeout(Duration::ZERO, self.changes.clone().next()).await.is_ok())
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        if let Error::Store(error) = error {
            return error.into();
        }
        let failure = Self::new(error.code(), &error).retry(error.is_retryable());
        if let Error::Conflict(conflict) = &error {
            failure.detail(conflict.version)
        } else if let Error::TooMany { .. } = error {
            failure.next_step("close documents")
        } else if let Error::Damaged { .. } = error {
            failure.next_step("delete the document, and set it again")
        } else {
            failure
        }
    }
}

async fn apply(edit: document::Edit, on: Option<Unsigned>) -> Result<u64, Failure> {
    Ok(on.into_iter().fold(edit, |edit, on| edit.on(on.0)).await?)
}

fn parse(text: &str) -> Result<Value, Failure> {
    Ok(document::parse(text.as_bytes()).map_err(Error::from)?)
}

fn shown(view: &View) -> (u64, String) {
    (view.version, view.value.to_string())
}

/// Adds the classes of the documents to the module.
pub(crate) fn register(module: &Bound<'_, PyModule>) -> PyResult<()> {
    module.add_class::<Document>()?;
    module.add_class::<Documents>()?;
    module.add_class::<Turn>()
}
