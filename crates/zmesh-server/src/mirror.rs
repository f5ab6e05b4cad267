//! Shell: Mirrors: a topic, or the keys with a prefix, that another cluster has as well.
//!
//! A [`Mirror`] copies from one cluster into another, as fast as both can, and goes on where it was after any
//! interruption. Records keep their offsets and timestamps. In the other cluster nobody else can write there, until
//! [`end`] makes an ordinary topic, or ordinary keys, of it. docs/operating/mirrors.md says what is kept, and what is not.
//!
//! Invariant: how far it has come is written in the same step as what it has copied, so nothing is lost or repeated,
//! whoever stops when.

use std::fmt;
use std::time::Duration;

use crate::error::{Effect, ErrorCode};
use crate::kv::{self, Entry, Failure, KeyRange, Kv};
use crate::kv::{Query, Response, Selection};
use crate::log::{self, Log, Refusal};
use crate::node::Node;
use crate::replica::Replica;
use crate::replica::{Client, ClientError};

mod keys;
mod note;
mod revisions;
mod steps;
mod target;
mod topic;

use note::Note;
pub use revisions::get;

/// After this time without a sign of life, another process may go on in place of this one.
const LOCK_TTL: Duration = Duration::from_secs(10);
/// Pause after an error, before the mirror goes on.
const PAUSE: Duration = Duration::from_secs(1);
/// How often a mirror tells how far it is behind.
const TELL_INTERVAL: Duration = Duration::from_secs(5);
/// The longest that one operation may take.
const OPERATION_MAX: Duration = Duration::from_secs(30);

/// What is mirrored. It has the same name in both clusters.
#[derive(Clone, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub enum What {
    /// All keys that begin with this.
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

/// Copies from one cluster into another.
///
/// # Examples
///
/// ```no_run
/// # async fn example(here: zmesh::Node, there: zmesh::Node) {
/// use zmesh::mirror::{Mirror, What};
///
/// let orders = Mirror::new(&here, &there, What::Topic("orders".to_owned()));
/// let error = orders.run().await;
/// eprintln!("it cannot go on: {error}");
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Mirror {
    source: Node,
    target: Node,
    what: What,
    replaces: bool,
}

/// Why a mirror cannot go on by itself. What it has copied stays.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum MirrorError {
    /// Somebody has [ended](end) the mirror, and may have written there since.
    #[error("{0} is no mirror any more")]
    Ended(What),
    /// The other cluster has something of this name that was not copied.
    #[error("the target has a {0} of its own")]
    InUse(What),
    /// The store did something else than asked for.
    #[error(transparent)]
    Kv(#[from] kv::Error),
    /// The log did something else than asked for.
    #[error(transparent)]
    Log(#[from] log::Error),
    /// The source is another cluster than before, or its topic was deleted and made anew.
    #[error("{what} was copied from another source than there is now: {reason}")]
    OtherSource {
        /// What is mirrored.
        what: What,
        /// What differs.
        reason: String,
    },
    /// A member of the target runs an older build, which knows no mirrors.
    #[error("not all members of the target understand mirrors yet")]
    Outdated,
    /// Another process has copied something meanwhile.
    #[error("another process copies the same")]
    Overtaken,
    /// The source and the target are the same cluster. Nothing was changed.
    #[error("cannot mirror {0}: the source and the target are the same cluster")]
    SameCluster(What),
    /// Replacing would only delete, because the source has no such keys. Nothing was changed.
    #[error("the source has no {0}, so those of the target were not replaced")]
    SourceEmpty(What),
}

impl MirrorError {
    /// Whether the mirror goes on after it.
    fn is_passing(&self) -> bool {
        match self {
            Self::Ended(_)
            | Self::InUse(_)
            | Self::OtherSource { .. }
            | Self::SameCluster(_)
            | Self::SourceEmpty(_) => false,
            Self::Kv(error) => error.is_retryable() || error.effect() == Effect::Unknown,
            // Whether another source is one to be copied is decided when it begins anew.
            Self::Log(error) => {
                error.is_retryable()
                    || error.effect() == Effect::Unknown
                    || is_elsewhere(error.code())
            }
            // Members take a moment to find out that all of them are new.
            Self::Outdated | Self::Overtaken => true,
        }
    }
}

/// How far a mirror is.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Status {
    /// What is mirrored.
    pub what: What,
    /// Up to where the source was copied: a [revision](kv::Revision) or a [bookmark](log::Bookmark) of the source;
    /// none as long as the first copy of all keys is not complete.
    pub position: Option<String>,
    /// Revisions or records that the source had more, when it was last asked.
    pub lag: u64,
    /// How long ago that was, by the clocks of the mirror and of this node. More than some seconds: it does not run,
    /// or does not reach the source.
    pub silent: Duration,
}

impl Mirror {
    /// A mirror of what the cluster behind the node `source` has, in the cluster behind `target`.
    pub fn new(source: &Node, target: &Node, what: What) -> Self {
        Self { source: source.clone(), target: target.clone(), what, replaces: false }
    }

    /// Replaces what the target has under this name, if it was not copied from the present source.
    ///
    /// Nothing is deleted until the source has answered, is another cluster, and has the topic or at
    /// least one of the keys.
    pub fn replace(self) -> Self {
        Self { replaces: true, ..self }
    }

    /// Copies until it cannot go on by itself, and returns why. Lost connections and changes of leaders are waited
    /// for, however long they take. If it runs several times, one copies and the others wait.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future stops the mirror. Another run goes on where it was, at the latest after ten seconds.
    pub async fn run(&self) -> MirrorError {
        let store = Kv::new(&self.target).with_timeout(OPERATION_MAX);
        let mut trouble = None;
        loop {
            let error = match store.lock(&note::lock_name(&self.what), LOCK_TTL).await {
                Ok(guard) => {
                    if trouble.take().is_some() {
                        tracing::info!(what = %self.what, "the mirror goes on");
                    }
                    let error = tokio::select! {
                        error = self.copy(&store) => error,
                        () = guard.lost() => MirrorError::Overtaken,
                    };
                    // It is free anyway when its lease ends.
                    let _late = tokio::time::timeout(PAUSE, guard.release()).await;
                    error
                }
                Err(error) => error.into(),
            };
            if !error.is_passing() {
                return error;
            }
            let message = error.to_string();
            if trouble.as_ref() != Some(&message) {
                tracing::warn!(what = %self.what, error = message, "the mirror waits until it can go on");
                trouble = Some(message);
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Copies until there is an error.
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

    /// Fails unless both services answer and belong to different clusters.
    async fn check_distinct<E>(&self, source: &Client, target: &Client) -> Result<(), MirrorError>
    where
        E: From<ClientError> + Into<MirrorError>,
    {
        let cluster = async |client: &Client| match client.pinned().await {
            Ok(pinned) => Ok(pinned.cluster()),
            Err(error) => Err(E::from(error).into()),
        };
        match cluster(source).await? == cluster(target).await? {
            true => Err(MirrorError::SameCluster(self.what.clone())),
            false => Ok(()),
        }
    }

    fn now(&self) -> u64 {
        self.target.wall().unix_ms()
    }
}

/// All mirrors in the cluster behind a node.
///
/// # Errors
///
/// [`kv::Error`]; it changes nothing.
///
/// # Cancel safety
///
/// Dropping the future changes nothing.
pub async fn status(target: &Node) -> Result<Vec<Status>, kv::Error> {
    let now = target.wall().unix_ms();
    let mut pages = Kv::new(target).list(KeyRange::prefix(note::PREFIX)).pages();
    let mut all = Vec::new();
    while let Some(page) = pages.next().await? {
        let status = |entry: &Entry| Note::status(&entry.key, &entry.value, now);
        all.extend(page.entries.iter().filter_map(status));
    }
    Ok(all)
}

/// As [`status`], as far as one replica of the store knows. It asks nobody else.
#[doc(hidden)]
pub async fn known(store: &Replica, now: u64) -> Vec<Status> {
    let query = Query::List(Selection::of(KeyRange::prefix(note::PREFIX))).encode();
    let Ok(query) = query else { return Vec::new() };
    let Ok(answer) = store.read_stale(query).await else { return Vec::new() };
    let Ok(Response::Page(page)) = Response::decode(&answer.response) else { return Vec::new() };
    page.entries.iter().filter_map(|entry| Note::status(&entry.key, &entry.value, now)).collect()
}

/// Makes an ordinary topic, or ordinary keys, of a mirror: others can write there from now on, and its process ends.
/// Returns whether there was such a mirror.
///
/// # Errors
///
/// [`MirrorError`]; with an unknown [effect](crate::error::Effect) it may have been done.
///
/// # Cancel safety
///
/// Dropping the future does not cancel it: it may have been done, or may still be done.
pub async fn end(target: &Node, what: &What) -> Result<bool, MirrorError> {
    if let What::Topic(name) = what {
        match target::mark(&Log::new(target).topic(name)).clear().await {
            Ok(()) | Err(log::Error::Refused(Refusal::TopicUnknown)) => {}
            Err(error) => return Err(error.into()),
        }
    }
    let cleared = Kv::new(target).clear(note::key(what)).with_previous().await?;
    if let (What::Keys(prefix), Some(_)) = (what, &cleared.previous) {
        revisions::forget(&Kv::new(target), prefix).await?;
    }
    Ok(cleared.previous.is_some())
}

/// Whether a source has forgotten what comes next.
fn is_forgotten(error: &kv::Error) -> bool {
    matches!(error, kv::Error::Failed(Failure::Compacted { .. }))
}

/// Whether something belongs to another cluster than there is now.
fn is_elsewhere(code: ErrorCode) -> bool {
    matches!(code, ErrorCode::OtherCluster | ErrorCode::TopicRemade)
}
