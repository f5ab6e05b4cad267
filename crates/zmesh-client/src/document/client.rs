//! Shell: The client handles: one for all documents of the mesh, and one per open document.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use json_patch::Patch;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::sync::Semaphore;
use zmesh_commands::kv::{KeyRange, StepResult};
use zmesh_commands::log::is_name;
use zmesh_mesh::AsMesh;

use super::changes::Changes;
use super::difference::edited;
use super::error::Error;
use super::follower::DocumentFollower;
use super::holder::{Holder, View};
use super::patch::{read, replacing};
use super::{json, record};
use crate::kv::{Kv, Txn};

/// The maximum number of documents that one [`Documents`] and its clones may have open.
pub const DOCUMENTS_MAX: usize = zmesh_base::limit::OPEN_DOCUMENTS;

/// A handle to the documents of the mesh. Clones are cheap.
///
/// The node must run a replica of the store or be linked to one. Operations time out after 5 s
/// unless [`with_timeout`](Self::with_timeout) is called.
#[derive(Clone, Debug)]
pub struct Documents {
    kv: Kv,
    slots: Arc<Semaphore>,
}

/// An open document: a local copy that stays in sync with all others. Clones share the copy.
///
/// Reads are served from the local copy. The copy includes every change made through this handle,
/// and other writers' changes as soon as they arrive. [`refresh`](Self::refresh) waits for all
/// changes that were acknowledged before the call. A document that does not exist is `null`, and
/// the first change creates it.
///
/// A change returns once a quorum has it on disk. Dropping the future of a change does not cancel
/// it. Dropping the last clone discards the local copy; the document remains in the mesh.
#[derive(Clone, Debug)]
pub struct Document {
    follower: Arc<DocumentFollower>,
}

/// An entry in a list of documents.
#[derive(Clone, Debug, Eq, PartialEq, Serialize)]
pub struct Listed {
    /// The document's name.
    pub document: String,
    /// The document's latest version.
    pub version: u64,
}

/// A change that is applied when awaited. Resolves to the document version that contains the
/// change.
///
/// # Errors
///
/// - [`Error::Conflict`]: another writer has changed the same part since the [base
///   version](Self::on). This change was not applied, and the local copy includes the other
///   writer's change.
/// - [`Error::Misfit`], [`Error::Invalid`], [`Error::Unfit`], [`Error::VersionUnknown`],
///   [`Error::Busy`]: the change was not applied.
/// - [`Error::Store`]: with [`Effect::Unknown`](zmesh_base::Effect::Unknown), the change may have
///   been applied, or may still be. [`Document::refresh`] shows whether it was.
#[derive(Clone, Debug)]
#[must_use = "nothing is changed unless it is awaited"]
pub struct Edit {
    follower: Arc<DocumentFollower>,
    patch: Result<Patch, Error>,
    on: Option<u64>,
}

impl Documents {
    /// Creates a handle to the documents reachable through `node`.
    pub fn new(node: &impl AsMesh) -> Self {
        Self::over(Kv::new(node))
    }

    /// Creates a handle to the documents in `kv`, sharing its session and timeout.
    pub fn over(kv: Kv) -> Self {
        Self { kv, slots: Arc::new(Semaphore::new(DOCUMENTS_MAX)) }
    }

    /// Sets the timeout for an operation, retries included [default: 5 s].
    pub fn with_timeout(self, timeout: Duration) -> Self {
        Self { kv: self.kv.with_timeout(timeout), ..self }
    }

    /// Opens a document, whether or not it exists. A name consists of 1 to 255 letters, digits,
    /// `.`, `_` and `-`.
    ///
    /// # Errors
    ///
    /// - [`Error::Invalid`]: the name is invalid.
    /// - [`Error::TooMany`]: [`DOCUMENTS_MAX`] documents are already open.
    /// - [`Error::Store`]: the document could not be read.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    pub async fn open(&self, name: &str) -> Result<Document, Error> {
        check(name)?;
        let permit = Arc::clone(&self.slots).try_acquire_owned();
        let permit = permit.map_err(|_| Error::TooMany { documents_max: DOCUMENTS_MAX })?;
        let follower = DocumentFollower::start(&self.kv, name, permit).await?;
        Ok(Document { follower: Arc::new(follower) })
    }

    /// Deletes a document from the mesh, and returns whether it existed. Open copies become `null`.
    ///
    /// # Errors
    ///
    /// - [`Error::Invalid`]: the name is invalid.
    /// - [`Error::Store`]: the same errors as any [write](crate::kv::Set).
    ///
    /// # Cancel safety
    ///
    /// Dropping the future does not cancel the deletion: it may have taken effect, or may still do
    /// so.
    pub async fn delete(&self, name: &str) -> Result<bool, Error> {
        check(name)?;
        let settled = Txn::from((&self.kv, record::delete(name))).await?;
        Ok(settled.results.iter().any(|result| match result {
            StepResult::Cleared { was_there, .. } => *was_there,
            StepResult::ClearedRange { cleared, .. } => *cleared > 0,
            StepResult::Added(_)
            | StepResult::Got(_)
            | StepResult::Listed(_)
            | StepResult::Set { .. } => false,
        }))
    }

    /// Lists the documents whose names start with `prefix`, sorted by name.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Store`] if the store cannot be read. The call has no effect.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    pub async fn list(&self, prefix: &str) -> Result<Vec<Listed>, Error> {
        let heads = KeyRange::prefix(format!("{}{prefix}", record::HEADS));
        let heads = self.kv.list(heads).await?.entries;
        let listed = heads.iter().map(|entry| {
            let document = String::from_utf8_lossy(&entry.key[record::HEADS.len()..]);
            Listed { document: document.into_owned(), version: record::last_version(entry) }
        });
        Ok(listed.collect())
    }
}

fn check(name: &str) -> Result<(), Error> {
    if is_name(name.as_bytes()) {
        return Ok(());
    }
    let reason = "a document name must be 1 to 255 letters, digits, `.`, `_` and `-`".to_owned();
    Err(Error::Invalid { reason })
}

impl Document {
    /// Returns the current state of the local copy.
    ///
    /// # Errors
    ///
    /// - [`Error::Damaged`]: the stored data is not a valid document.
    /// - [`Error::Stopped`]: the node has stopped, so the copy is no longer updated.
    pub fn view(&self) -> Result<View, Error> {
        self.follower.check_running()?;
        self.follower.with_holder(Holder::view)
    }

    /// Deserializes the document as a `T`. A missing document deserializes from `null`, for example
    /// to `None`.
    ///
    /// # Errors
    ///
    /// - [`Error::Type`]: the document does not match `T`.
    /// - The errors of [`view`](Self::view).
    pub fn read<T: DeserializeOwned>(&self) -> Result<T, Error> {
        self.view()?.decode()
    }

    /// Returns the document with every change that was acknowledged to any writer before the call.
    ///
    /// # Errors
    ///
    /// - [`Error::Store`]: the store could not be read.
    /// - [`Error::Damaged`]: the stored data is not a valid document.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    pub async fn refresh(&self) -> Result<View, Error> {
        self.follower.catch_up().await?;
        self.view()
    }

    /// Returns the changes that others make from now on. Changes made through this document and its
    /// clones are not included.
    pub fn changes(&self) -> Changes {
        Changes::new(&self.follower)
    }

    /// Applies a JSON Patch (RFC 6902), which is an array of operations.
    ///
    /// The base version is the local copy's current version, or the one passed to [`on`](Edit::on).
    /// If others have since changed only parts that the patch does not touch, it is applied on top
    /// of their changes; otherwise it fails with [`Error::Conflict`]. `test` operations add
    /// conditions.
    pub fn patch(&self, patch: Value) -> Edit {
        let on = Some(self.follower.with_holder(Holder::version));
        Edit { follower: Arc::clone(&self.follower), patch: read(&patch), on }
    }

    /// Replaces the whole document. The replacement is unconditional, unless [`on`](Edit::on) names
    /// a version that the document must still have.
    ///
    /// NaN, an infinity or an integer beyond 64 bits fails with [`Error::Unfit`].
    pub fn set(&self, document: &impl Serialize) -> Edit {
        let patch = json::value_of(document).map(replacing).map_err(Error::from);
        Edit { follower: Arc::clone(&self.follower), patch, on: None }
    }

    /// Edits the document with a closure that receives it as a `T`. Returns the version that
    /// contains the change.
    ///
    /// Only what the closure changes is written, so object fields that `T` does not define are
    /// preserved. If another writer wins the race, the closure is called again on the updated
    /// document, so there is never a conflict. The closure should therefore have no effect other
    /// than modifying its argument.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Type`] if the document does not match `T`, and otherwise the errors of
    /// [`Edit`].
    ///
    /// # Cancel safety
    ///
    /// Dropping the future does not cancel the change: it may have been applied, or may still be.
    ///
    /// # Examples
    ///
    /// ```
    /// # async fn example(plan: zmesh::document::Document) -> Result<(), zmesh::document::Error> {
    /// #[derive(Default, serde::Deserialize, serde::Serialize)]
    /// #[serde(default)]
    /// struct Plan {
    ///     tasks: Vec<String>,
    /// }
    ///
    /// plan.change(|plan: &mut Option<Plan>| {
    ///     plan.get_or_insert_default().tasks.push("write it down".to_owned());
    /// })
    /// .await?;
    /// # Ok(()) }
    /// ```
    pub async fn change<T: DeserializeOwned + Serialize>(
        &self,
        mut edit: impl FnMut(&mut T),
    ) -> Result<u64, Error> {
        let change = |holder: &Holder| {
            let patch = edited(&holder.view()?.value, &mut edit)?;
            holder.draft(&patch, None)
        };
        self.follower.commit(change).await
    }
}

impl Edit {
    /// Sets the base version: the version of the [`View`] from which the change was derived. 0
    /// means that the document did not exist.
    pub fn on(self, version: u64) -> Self {
        Self { on: Some(version), ..self }
    }

    async fn run(self) -> Result<u64, Error> {
        let patch = self.patch?;
        let on = self.on;
        self.follower.commit(|holder| holder.draft(&patch, on)).await
    }
}

impl IntoFuture for Edit {
    type Output = Result<u64, Error>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}
