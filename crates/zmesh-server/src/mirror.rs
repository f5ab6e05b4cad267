//! Mirrors: continuous copies of a topic or a key prefix in another cluster.
//!
//! A [`Mirror`] copies from a source cluster to a target cluster as fast as both allow, and resumes
//! after any interruption. Records keep their offsets and timestamps. The copy is read-only for
//! other clients until [`end`] turns it into an ordinary topic or ordinary keys.
//! docs/operating/mirrors.md describes what is preserved.
//!
//! Invariant: the position is written atomically with the copied data, so a crash at any point
//! neither loses nor duplicates anything.

// Shell: this module does I/O.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::error::{Effect, ErrorCode};
use crate::kv::{self, Entry, Failure, KeyRange, Kv, Query, Response, Selection};
use crate::log::{self, Log, Refusal};
use crate::node::Node;
use crate::replica::Replica;

mod checkpoint;
mod checks;
mod compare;
mod keys;
mod replaced;
mod revisions;
mod steps;
mod target;
mod topic;

use checkpoint::Checkpoint;
pub use revisions::get;

/// The TTL of the mirror's lock. After this long without a renewal, another process may take over.
const LOCK_TTL: Duration = Duration::from_secs(10);
/// The delay before retrying after an error.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How often a mirror reports its lag.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// The timeout for one operation.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(30);

/// The data to mirror. It has the same name in both clusters.
#[derive(Clone, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub enum What {
    /// All keys with this prefix.
    Keys(String),
    /// A topic.
    Topic(String),
}

impl fmt::Display for What {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Keys(prefix) => write!(f, "keys {prefix}*"),
            Self::Topic(name) => write!(f, "topic {name}"),
        }
    }
}

/// Copies a topic or keys from one cluster to another.
///
/// # Examples
///
/// ```no_run
/// # async fn example(here: zmesh::Node, there: zmesh::Node) {
/// use zmesh::mirror::{Mirror, What};
///
/// let orders = Mirror::new(&here, &there, What::Topic("orders".to_owned()));
/// let error = orders.run().await;
/// eprintln!("the mirror stopped: {error}");
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Mirror {
    source: Node,
    target: Node,
    what: What,
    /// Whether the target's data may be replaced. Each run clears its own copy once it is in sync.
    replaces: Arc<AtomicBool>,
}

/// The error that stopped a mirror. The data already copied remains.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum MirrorError {
    /// The mirror was [ended](end), and the target may have been written to since.
    #[error("{0} is no longer a mirror")]
    Ended(What),
    /// The target has data under this name that did not come from the mirror.
    #[error("the target already has its own {0}")]
    InUse(What),
    /// A store operation failed.
    #[error(transparent)]
    Kv(#[from] kv::Error),
    /// A log operation failed.
    #[error(transparent)]
    Log(#[from] log::Error),
    /// The target cannot keep the keys that replacing would discard. Nothing was changed.
    #[error(
        "keeping the {keys} replaced keys of {what} needs {bytes} bytes, and the target has {free} \
         free: raise its limit, or dump those keys and delete them"
    )]
    NoSpace {
        /// The mirrored data.
        what: What,
        /// The number of keys that differ from the source.
        keys: u64,
        /// The space that they need.
        bytes: u64,
        /// The space that the target has.
        free: u64,
    },
    /// The source is a different cluster than before, or its topic was deleted and recreated.
    #[error("{what} was copied from a different source: {reason}")]
    OtherSource {
        /// The mirrored data.
        what: What,
        /// How the source differs.
        reason: String,
    },
    /// A member of the target runs an older build that does not support mirrors.
    #[error("not all members of the target support mirrors yet")]
    Outdated,
    /// Another process has advanced the same mirror.
    #[error("another process is running the same mirror")]
    Overtaken,
    /// The source and the target are the same cluster. Nothing was changed.
    #[error("cannot mirror {0}: the source and the target are the same cluster")]
    SameCluster(What),
    /// Replacing would only delete, because the source has no records or keys under this name.
    /// Nothing was changed.
    #[error("the source has no data for {0}, so the target was not replaced")]
    SourceEmpty(What),
    /// The source's data is a mirror of the target, so the two are probably swapped. Nothing was
    /// changed.
    #[error("cannot mirror {0}: the source is itself a mirror of the target")]
    Reversed(What),
    /// The target already mirrors some of these keys under another prefix. Nothing was changed.
    #[error("the target already has an overlapping mirror of {0}")]
    Overlaps(What),
}

impl MirrorError {
    /// Returns whether the mirror retries after this error.
    fn is_transient(&self) -> bool {
        match self {
            Self::Ended(_)
            | Self::InUse(_)
            | Self::NoSpace { .. }
            | Self::OtherSource { .. }
            | Self::Overlaps(_)
            | Self::Reversed(_)
            | Self::SameCluster(_)
            | Self::SourceEmpty(_) => false,
            Self::Kv(error) => error.is_retryable() || error.effect() == Effect::Unknown,
            // Whether a changed source may be copied is decided when the copy restarts.
            Self::Log(error) => {
                error.is_retryable()
                    || error.effect() == Effect::Unknown
                    || is_source_replaced(error.code())
            }
            // Members take a moment to agree on their feature level.
            Self::Outdated | Self::Overtaken => true,
        }
    }
}

/// The progress of a mirror.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Status {
    /// The mirrored data.
    pub what: What,
    /// The source [revision](kv::Revision) or [bookmark](log::Bookmark) up to which data was
    /// copied. `None` until the initial copy of the keys is complete.
    pub position: Option<String>,
    /// How many revisions or records the source was ahead at the last report.
    pub lag: u64,
    /// The time since that report, by the clocks of the mirror and of this node. More than a few
    /// seconds means that the mirror is not running or cannot reach the source.
    pub silent: Duration,
}

impl Mirror {
    /// Creates a mirror from the cluster reached through `source` to the one reached through
    /// `target`.
    pub fn new(source: &Node, target: &Node, what: What) -> Self {
        Self { source: source.clone(), target: target.clone(), what, replaces: Arc::default() }
    }

    /// Replaces the target's data under this name if it was not copied from the current source.
    ///
    /// Nothing is deleted until the source has responded, is a different cluster, is not itself a
    /// mirror of the target, and has at least one record or key. This applies only at startup: if
    /// the source is recreated later, the mirror stops with [`MirrorError::OtherSource`].
    pub fn replace(self) -> Self {
        Self { replaces: Arc::new(true.into()), ..self }
    }

    /// Copies until a permanent error occurs, and returns it. Lost connections and leader changes
    /// are retried indefinitely. If several instances run, one copies and the others stand by.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future stops the mirror. Another run resumes from its position within ten
    /// seconds.
    pub async fn run(&self) -> MirrorError {
        Self { replaces: Arc::new(self.may_replace().into()), ..self.clone() }.retry().await
    }

    async fn retry(&self) -> MirrorError {
        let store = Kv::new(&self.target).with_timeout(OPERATION_TIMEOUT);
        let mut last_error = None;
        loop {
            let error = match store.lock(&checkpoint::lock_name(&self.what), LOCK_TTL).await {
                Ok(guard) => {
                    if last_error.take().is_some() {
                        tracing::info!(what = %self.what, "mirror resumed");
                    }
                    let error = tokio::select! {
                        error = self.copy(&store) => error,
                        () = guard.lost() => MirrorError::Overtaken,
                    };
                    // Best effort: the lock is also released when its lease expires.
                    let _late = tokio::time::timeout(RETRY_DELAY, guard.release()).await;
                    error
                }
                Err(error) => error.into(),
            };
            if !error.is_transient() {
                return error;
            }
            let message = error.to_string();
            if last_error.as_ref() != Some(&message) {
                tracing::warn!(what = %self.what, error = message, "mirror paused; retrying");
                last_error = Some(message);
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Copies until an error occurs.
    async fn copy(&self, store: &Kv) -> MirrorError {
        let copied = match &self.what {
            What::Keys(prefix) => keys::copy(self, store, prefix).await,
            What::Topic(name) => topic::copy(self, store, name).await,
        };
        match copied {
            Ok(never) => match never {},
            Err(error) => error,
        }
    }

    fn may_replace(&self) -> bool {
        self.replaces.load(Ordering::Relaxed)
    }

    /// Called once the target is a copy of the current source, and therefore worth keeping.
    fn stop_replacing(&self) {
        self.replaces.store(false, Ordering::Relaxed);
    }

    fn now(&self) -> u64 {
        self.target.wall().unix_ms()
    }
}

/// Returns the status of all mirrors in the cluster reached through `target`.
///
/// # Errors
///
/// Returns a [`kv::Error`] if the store cannot be read. The call has no effect.
///
/// # Cancel safety
///
/// Dropping the future has no effect.
pub async fn status(target: &Node) -> Result<Vec<Status>, kv::Error> {
    let now = target.wall().unix_ms();
    let mut pages = Kv::new(target).list(KeyRange::prefix(checkpoint::PREFIX)).pages();
    let mut all = Vec::new();
    while let Some(page) = pages.next().await? {
        let status = |entry: &Entry| Checkpoint::status(&entry.key, &entry.value, now);
        all.extend(page.entries.iter().filter_map(status));
    }
    Ok(all)
}

/// Like [`status`], but reads only the local replica, which may be stale.
#[doc(hidden)]
pub async fn known(store: &Replica, now: u64) -> Vec<Status> {
    let query = Query::List(Selection::of(KeyRange::prefix(checkpoint::PREFIX))).encode();
    let Ok(query) = query else { return Vec::new() };
    let Ok(answer) = store.read_stale(query).await else { return Vec::new() };
    let Ok(Response::Page(page)) = Response::decode(&answer.response) else { return Vec::new() };
    page.entries
        .iter()
        .filter_map(|entry| Checkpoint::status(&entry.key, &entry.value, now))
        .collect()
}

/// Turns a mirror into an ordinary topic or ordinary keys: other clients can then write to it, and
/// the mirror process stops. Returns whether the mirror existed.
///
/// # Errors
///
/// Returns a [`MirrorError`]. If its [effect](crate::error::Effect) is unknown, the mirror may have
/// been ended.
///
/// # Cancel safety
///
/// Dropping the future does not cancel the operation: it may have taken effect, or may still do so.
pub async fn end(target: &Node, what: &What) -> Result<bool, MirrorError> {
    if let What::Topic(name) = what {
        match target::mark(&Log::new(target).topic(name)).clear().await {
            Ok(()) | Err(log::Error::Refused(Refusal::TopicUnknown)) => {}
            Err(error) => return Err(error.into()),
        }
    }
    let cleared = Kv::new(target).clear(checkpoint::key(what)).with_previous().await?;
    if let (What::Keys(prefix), Some(_)) = (what, &cleared.previous) {
        keys::promote(&Kv::new(target), prefix).await?;
    }
    Ok(cleared.previous.is_some())
}

/// Returns whether the source has compacted the changes that are needed next.
fn is_compacted(error: &kv::Error) -> bool {
    matches!(error, kv::Error::Failed(Failure::Compacted { .. }))
}

/// Returns whether the error means that the cluster or the topic was replaced.
fn is_source_replaced(code: ErrorCode) -> bool {
    matches!(code, ErrorCode::OtherCluster | ErrorCode::TopicRemade)
}
