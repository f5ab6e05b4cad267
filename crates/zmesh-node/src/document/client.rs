//! Shell: What a program holds: all documents of the mesh, and one of them.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use json_patch::Patch;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::sync::Semaphore;

use super::changes::Changes;
use super::difference::edited;
use super::error::Error;
use super::follower::Follower;
use super::holder::{Holder, View};
use super::json;
use super::patch::{read, replacing};
use super::record;
use crate::kv::{KeyRange, Kv, StepResult, Txn};
use crate::log::is_name;
use crate::node::Node;

/// Documents that one [`Documents`] and its clones may have open.
pub const DOCUMENTS_MAX: usize = 256;

/// A handle to the documents of the mesh. Clones are cheap.
///
/// The node has to be linked to a replica of the store, or to run one. Operations take at most 5 s unless
/// [`with_timeout`](Self::with_timeout) is called.
#[derive(Clone, Debug)]
pub struct Documents {
    kv: Kv,
    room: Arc<Semaphore>,
}

/// A document that this program holds: a copy that follows all others. Clones are the same copy.
///
/// What is read is the copy as it is now, without asking anybody. It has every change that was made through
/// it, and those of others as soon as they arrive; [`refresh`](Self::refresh) waits for all that were
/// acknowledged before. A document that does not exist is `null`, and the first change makes it.
///
/// A change returns once a quorum has it on disk. Dropping the future of a change does not cancel it. When all
/// clones are dropped, the copy goes, and the document stays in the mesh.
#[derive(Clone, Debug)]
pub struct Document {
    follower: Arc<Follower>,
}

/// A document in a list.
#[derive(Clone, Debug, Eq, PartialEq, Serialize)]
pub struct Listed {
    /// Its name.
    pub document: String,
    /// The version that its last change has made.
    pub version: u64,
}

/// A change that is made when it is awaited. Returns the version that has it.
///
/// # Errors
///
/// - [`Error::Conflict`]: somebody else has changed the same part since the version [on](Self::on) which the
///   change was made. The change was not made, and the copy has theirs.
/// - [`Error::Misfit`], [`Error::Invalid`], [`Error::Unfit`], [`Error::VersionUnknown`], [`Error::Busy`]: the
///   change was not made.
/// - [`Error::Store`]: with [`Effect::Unknown`](crate::error::Effect::Unknown) it may have been made, or may be made
///   yet. [`Document::refresh`] shows whether it was.
#[derive(Clone, Debug)]
#[must_use = "nothing is changed unless it is awaited"]
pub struct Edit {
    follower: Arc<Follower>,
    patch: Result<Patch, Error>,
    on: Option<u64>,
}

impl Documents {
    /// The documents that can be reached through `node`.
    pub fn new(node: &Node) -> Self {
        Self::over(Kv::new(node))
    }

    /// The documents in this store. Its session and its timeout are shared.
    pub fn over(kv: Kv) -> Self {
        Self { kv, room: Arc::new(Semaphore::new(DOCUMENTS_MAX)) }
    }

    /// The longest that an operation may take, retries included [default: 5 s].
    pub fn with_timeout(self, timeout: Duration) -> Self {
        Self { kv: self.kv.with_timeout(timeout), ..self }
    }

    /// Opens a document, whether it exists or not. A name has 1 to 255 letters, digits, `.`, `_` and `-`.
    ///
    /// # Errors
    ///
    /// - [`Error::Invalid`]: this is no name.
    /// - [`Error::TooMany`]: [`DOCUMENTS_MAX`] are open.
    /// - [`Error::Store`]: the document could not be read.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future changes nothing.
    pub async fn open(&self, name: &str) -> Result<Document, Error> {
        check(name)?;
        let room = Arc::clone(&self.room).try_acquire_owned();
        let room = room.map_err(|_| Error::TooMany { documents_max: DOCUMENTS_MAX })?;
        let follower = Follower::start(&self.kv, name, room).await?;
        Ok(Document { follower: Arc::new(follower) })
    }

    /// Removes a document for everybody, and says whether there was one. Those who hold it have `null` then.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`]: this is no name. [`Error::Store`]: as for any [write](crate::kv::Set).
    ///
    /// # Cancel safety
    ///
    /// Dropping the future does not cancel it: it may have been done, or may still be done.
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

    /// The documents whose names begin with `prefix`, by name.
    ///
    /// # Errors
    ///
    /// [`Error::Store`]; a read changes nothing.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future changes nothing.
    pub async fn list(&self, prefix: &str) -> Result<Vec<Listed>, Error> {
        let heads = KeyRange::prefix(format!("{}{prefix}", record::HEADS));
        let (mut pages, mut found) = (self.kv.list(heads).pages(), Vec::new());
        while let Some(page) = pages.next().await? {
            found.extend(page.entries.iter().map(|entry| {
                let document = String::from_utf8_lossy(&entry.key[record::HEADS.len()..]);
                Listed { document: document.into_owned(), version: record::last_version(entry) }
            }));
        }
        Ok(found)
    }
}

fn check(name: &str) -> Result<(), Error> {
    if is_name(name.as_bytes()) {
        return Ok(());
    }
    let reason = "the name of a document has 1 to 255 letters, digits, `.`, `_` and `-`".to_owned();
    Err(Error::Invalid { reason })
}

impl Document {
    /// The document as the copy has it.
    ///
    /// # Errors
    ///
    /// [`Error::Damaged`]: what lies in the store is no document.
    pub fn view(&self) -> Result<View, Error> {
        self.follower.see(Holder::view)
    }

    /// The document as a `T`. Without a document that is what `T` makes of `null`, such as `None`.
    ///
    /// # Errors
    ///
    /// [`Error::Type`]: the document has another form. [`Error::Damaged`]: as for [`view`](Self::view).
    pub fn read<T: DeserializeOwned>(&self) -> Result<T, Error> {
        self.view()?.decode()
    }

    /// The document with every change that anybody got acknowledged before the call.
    ///
    /// # Errors
    ///
    /// [`Error::Store`]: the store could not be asked. [`Error::Damaged`]: as for [`view`](Self::view).
    ///
    /// # Cancel safety
    ///
    /// Dropping the future changes nothing.
    pub async fn refresh(&self) -> Result<View, Error> {
        self.follower.catch_up().await?;
        self.view()
    }

    /// The changes that others make from now on. What is made through this document and its clones does not
    /// come back.
    pub fn changes(&self) -> Changes {
        Changes::new(&self.follower)
    }

    /// Changes the document by a JSON Patch (RFC 6902): an array of operations.
    ///
    /// It counts as made on the version that the copy has now, or [on](Edit::on) the one that the program has
    /// looked at. If others have changed the document since, but no part that the patch concerns, it is made on
    /// top of theirs; otherwise it fails with [`Error::Conflict`]. `test` operations add conditions.
    pub fn patch(&self, patch: Value) -> Edit {
        let on = Some(self.follower.see(Holder::version));
        Edit { follower: Arc::clone(&self.follower), patch: read(&patch), on }
    }

    /// Replaces the whole document, whatever it was, or only if it is still [on](Edit::on) some version.
    pub fn set(&self, document: &impl Serialize) -> Edit {
        let patch = json::value_of(document).map(replacing).map_err(Error::from);
        Edit { follower: Arc::clone(&self.follower), patch, on: None }
    }

    /// Changes the document by a closure, which gets it as a `T`. Only what the closure changes is written:
    /// members of objects that `T` does not know stay. Returns the version that has the change.
    ///
    /// If others are faster, the closure is called again with what they have made of the document, so there is no
    /// conflict. It should do nothing but change its argument.
    ///
    /// # Errors
    ///
    /// [`Error::Type`]: the document has another form. Otherwise as [`Edit`].
    ///
    /// # Cancel safety
    ///
    /// Dropping the future does not cancel the change: it may have been made, or may still be made.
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
        self.follower.make(change).await
    }
}

impl Edit {
    /// Says on which version the change was made: that of the [`View`] from which the program has made it.
    /// 0 means that there was no document.
    pub fn on(self, version: u64) -> Self {
        Self { on: Some(version), ..self }
    }

    async fn run(self) -> Result<u64, Error> {
        let (patch, on) = (self.patch?, self.on);
        self.follower.make(|holder| holder.draft(&patch, on)).await
    }
}

impl IntoFuture for Edit {
    type Output = Result<u64, Error>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}
