//! Mirrors: continuous copies of a topic or a key prefix in another cluster.
//!
//! The page of `zmesh::mirror` describes it for users.

// Shell: this module does I/O.

use std::convert::Infallible;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use zmesh_base::erased;
use zmesh_mesh::{AsMesh, Mesh};

use crate::error::{Effect, ErrorCode};
use crate::kv::{self, Failure, Kv};
use crate::log;
use crate::log::scope::is_of_cluster;

mod aside;
mod checkpoint;
mod checks;
mod cluster;
mod cluster_promotion;
mod compare;
mod duplicates;
mod held;
mod json;
mod keys;
mod outbox;
mod promotion;
mod replaced;
mod revisions;
mod service;
mod standby;
mod standby_groups;
mod standby_policy;
mod standby_promotion;
mod status;
mod takeover;
pub(crate) mod target;
mod topic;
mod upstream;
mod whole;

use std::collections::BTreeMap;

use bytes::Bytes;
use checks::Clusters;
pub use cluster::ClusterMirror;
pub use cluster_promotion::{ClusterPromotion, force_promote_all, promote_all};
pub(crate) use held::WaitingEntry;
pub use promotion::{Promotion, Undone, force_undo, promote, undo};
pub use revisions::get;
use serde::{Deserialize, Serialize};
pub use service::serve_requests;
pub(crate) use standby::Standby;
pub(crate) use standby_groups::is_standby;
pub use status::{Report, State, Status, known, known_with_log, reports, status};
pub use whole::compare::{ClusterComparison, compare};
use zmesh_mesh::internals::*;
use zmesh_node::access::Definition;
use zmesh_protocol::access::ledger::{CredentialLedger, StoredPolicy};

/// The TTL of the mirror's lock. After this long without a renewal, another process may take over.
const LOCK_TTL: Duration = Duration::from_secs(10);
/// The delay before retrying after an error.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How often a mirror reports its lag.
const REPORT_INTERVAL: Duration = Duration::from_secs(2);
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

impl What {
    /// The key prefix or the topic's name.
    pub fn name(&self) -> &str {
        let (Self::Keys(name) | Self::Topic(name)) = self;
        name
    }

    /// Returns the data that belongs to both, if there is any.
    fn shared<'a>(&'a self, other: &'a Self) -> Option<&'a Self> {
        match (self, other) {
            (Self::Keys(wide), Self::Keys(narrow)) if narrow.starts_with(wide) => Some(other),
            (Self::Keys(narrow), Self::Keys(wide)) if narrow.starts_with(wide) => Some(self),
            _ => (self == other).then_some(self),
        }
    }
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
    source: Mesh,
    target: Mesh,
    what: What,
    /// Whether the target's data may be replaced. Each run has its own flag, and clears it once the
    /// target is a copy of the source.
    replaces: Arc<AtomicBool>,
    /// The target cluster's time at which the monotonic clock of its node read zero.
    started_at: Arc<AtomicU64>,
}

/// The error that stopped a mirror. The data already copied remains.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum MirrorError {
    /// The standby has only a fragment of its source, so it was not promoted. Nothing was changed.
    #[error("the copy is not complete, so the standby has only a fragment of its source")]
    Incomplete,
    /// The mirror was [promoted](promote), and the target may have been written to since.
    #[error("{0} was promoted, and is no longer a mirror")]
    Ended(What),
    /// The target has data under this name that did not come from the mirror.
    #[error("the target already has its own {0}")]
    InUse(What),
    /// Reading or applying the access policy failed.
    #[error(transparent)]
    Policy(#[from] zmesh_node::access::Error),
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
    /// The mirror of a whole cluster lacks the rights of an administrator in the `"source"` or the
    /// `"target"`. Nothing was changed.
    #[error("cannot mirror the whole cluster without the rights of an administrator of the {0}")]
    NotAdministrator(&'static str),
    /// No replaced data is kept under this name. Nothing was changed.
    #[error("there is nothing to bring back: no replaced data of {0} is kept")]
    NothingSetAside(What),
    /// The source is a different cluster than before, has lost data that it had, or its topic was
    /// deleted and recreated.
    #[error("{what} was copied from a different source: {reason}")]
    OtherSource {
        /// The mirrored data.
        what: What,
        /// How the source differs.
        reason: String,
    },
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
    /// The source does not have the topic. Nothing was changed.
    #[error("the source has no {0}")]
    SourceMissing(What),
    /// The source's data is a mirror of the target, directly or through other clusters. Nothing was
    /// changed.
    #[error("cannot mirror {0}: the source is itself a mirror of the target, which makes a loop")]
    Reversed(What),
    /// The target already mirrors some of these keys under another prefix. Nothing was changed.
    #[error("the target already has an overlapping mirror of {0}")]
    Overlaps(What),
    /// The data was promoted, so clients may depend on what [`undo`] would take away. Nothing was
    /// changed.
    #[error("{what} was promoted and may be in use: undo would {loss}")]
    Promoted {
        /// The data that was mirrored.
        what: What,
        /// What [`force_undo`] would do to it.
        loss: String,
    },
    /// Replacing the keys again would make it impossible to undo their last replacement, which was
    /// not confirmed by a promotion. Nothing was changed.
    #[error(
        "cannot replace {0} again: what the last replacement set aside could not be brought back"
    )]
    Unconfirmed(What),
    /// The target cannot be a standby of this source, for this reason.
    #[error("the target is unfit as a standby: {0}")]
    Unfit(String),
    /// The topic has a subject index in one of the clusters. Only a standby of the whole cluster
    /// learns which records the index removes.
    #[error("cannot mirror {0} by itself: it has a subject index, which only a standby copies")]
    Indexed(What),
}

impl MirrorError {
    /// Returns whether the mirror retries after this error.
    fn is_transient(&self) -> bool {
        match self {
            Self::Ended(_)
            | Self::NotAdministrator(_)
            | Self::NothingSetAside(_)
            | Self::InUse(_)
            | Self::Incomplete
            | Self::Indexed(_)
            | Self::NoSpace { .. }
            | Self::OtherSource { .. }
            | Self::Overlaps(_)
            | Self::Policy(_)
            | Self::Promoted { .. }
            | Self::Reversed(_)
            | Self::SameCluster(_)
            | Self::SourceMissing(_)
            | Self::SourceEmpty(_)
            | Self::Unconfirmed(_)
            | Self::Unfit(_) => false,
            // A replica that has stopped may be started again.
            Self::Kv(error) => {
                error.is_retryable()
                    || error.effect() == Effect::Unknown
                    || error.code() == ErrorCode::NoReplica
            }
            // Whether a changed source may be copied is decided when the copy restarts.
            Self::Log(error) => {
                error.is_retryable()
                    || error.effect() == Effect::Unknown
                    || error.code() == ErrorCode::NoReplica
                    || is_source_replaced(error.code())
            }
            Self::Overtaken => true,
        }
    }
}

impl Mirror {
    /// Creates a mirror from the cluster reached through `source` to the one reached through
    /// `target`.
    pub fn new(source: &impl AsMesh, target: &impl AsMesh, what: What) -> Self {
        let target = target.as_mesh();
        let source = source.as_mesh();
        let source = source.clone();
        let target = target.clone();
        Self { source, target, what, replaces: Arc::default(), started_at: Arc::default() }
    }

    /// Replaces the target's data under this name if it was not copied from the current source.
    ///
    /// The data is set aside, and [`undo`] brings it back. Nothing is changed until the source has
    /// responded, is a different cluster, is not itself a mirror of the target, and has data. This
    /// applies only at startup: it overrides an earlier [promotion](promote), but a later one stops
    /// the mirror, and so does a source that is recreated later.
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

    #[erased]
    async fn retry(&self) -> MirrorError {
        let store = Kv::new(&self.target).with_timeout(OPERATION_TIMEOUT);
        // The operator can only have meant to override a promotion that precedes this run.
        let mut may_override = self.may_replace();
        let mut last_error = None;
        loop {
            let error = match promotion::admit(self, &store, may_override).await {
                Ok(()) => {
                    may_override = false;
                    let Err(error) = self.take_turn(&store, &mut last_error).await;
                    error
                }
                Err(error) => error,
            };
            if !error.is_transient() {
                let abandon = upstream::abandon(&store, &self.what);
                let _late = tokio::time::timeout(RETRY_DELAY, abandon).await;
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

    /// Stands by until this process has the lock, then copies until an error occurs.
    async fn take_turn(
        &self,
        store: &Kv,
        last_error: &mut Option<String>,
    ) -> Result<Infallible, MirrorError> {
        let name = checkpoint::lock_name(&self.what);
        let guard = tokio::select! {
            biased;
            promoted = promotion::wait(store, &self.what) => return promoted,
            guard = store.lock(&name, LOCK_TTL) => guard?,
        };
        if last_error.take().is_some() {
            tracing::info!(what = %self.what, "mirror resumed");
        }
        let Err(error) = tokio::select! {
            biased;
            () = guard.lost() => Err(MirrorError::Overtaken),
            stopped = self.copy(store) => stopped,
        };
        // Best effort: the lock is also released when its lease expires.
        if let MirrorError::Ended(_) = error {
            let record = promotion::record(store, &self.what, guard.fence());
            let _late = tokio::time::timeout(LOCK_TTL, record).await;
        }
        let _late = tokio::time::timeout(RETRY_DELAY, guard.release()).await;
        if let MirrorError::Overtaken = error {
            promotion::check(store, &self.what).await?;
        }
        Err(error)
    }

    /// Copies until an error occurs.
    async fn copy(&self, store: &Kv) -> Result<Infallible, MirrorError> {
        self.set_clock(store).await?;
        let copying = async {
            match &self.what {
                What::Keys(prefix) => keys::copy(self, store, prefix).await,
                What::Topic(name) => topic::copy(self, store, name).await,
            }
        };
        tokio::select! {
            biased;
            stopped = self.observe(store) => stopped,
            stopped = copying => stopped,
        }
    }

    /// Keeps the target's clock and the list of upstream clusters current. Fails if the mirrors
    /// have come to form a loop.
    async fn observe(&self, store: &Kv) -> Result<Infallible, MirrorError> {
        loop {
            tokio::time::sleep(REPORT_INTERVAL).await;
            let observed = async {
                self.set_clock(store).await?;
                let clusters = Clusters::of_mirror(self).await?;
                clusters.check_distinct(self)?;
                upstream::trace(self, clusters.source, clusters.target).await
            };
            // Other errors are ignored here, because the copying task meets and reports them.
            if let Err(error @ MirrorError::Reversed(_)) = observed.await {
                return Err(error);
            }
        }
    }

    async fn set_clock(&self, store: &Kv) -> Result<(), kv::Error> {
        let now = status::time_of(store).await?;
        self.started_at.store(now.saturating_sub(self.uptime_ms()), Ordering::Relaxed);
        Ok(())
    }

    fn uptime_ms(&self) -> u64 {
        u64::try_from(self.target.clock().now().since_start().as_millis()).unwrap_or(u64::MAX)
    }

    fn may_replace(&self) -> bool {
        self.replaces.load(Ordering::Relaxed)
    }

    /// The error for a source that has returned to an earlier state.
    fn rewound(&self) -> MirrorError {
        let reason = "the source has lost changes, as if it was restored from an older disk image";
        MirrorError::OtherSource { what: self.what.clone(), reason: reason.to_owned() }
    }

    /// Called once the target is a copy of the current source, and therefore worth keeping.
    fn stop_replacing(&self) {
        self.replaces.store(false, Ordering::Relaxed);
    }

    /// The target cluster's time, in milliseconds since the Unix epoch.
    fn now(&self) -> u64 {
        self.started_at.load(Ordering::Relaxed).saturating_add(self.uptime_ms())
    }
}

/// Returns whether the source has compacted the changes that are needed next.
fn is_compacted(error: &kv::Error) -> bool {
    matches!(error, kv::Error::Failed(Failure::Compacted { .. }))
}

/// Returns whether the error means that the cluster or the topic was replaced.
fn is_source_replaced(code: ErrorCode) -> bool {
    matches!(code, ErrorCode::OtherCluster | ErrorCode::TopicRemade)
}

/// The name that stands for a whole cluster in errors and reports: the keys with the empty prefix.
const fn all_keys() -> What {
    What::Keys(String::new())
}

/// Why a new topic is omitted.
const NOT_YET: &str = "it was not copied yet";

/// The value of the key [`CLUSTER`](super::checkpoint::CLUSTER).
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
struct ClusterNotes {
    /// The source's access policy, without join tokens. Enforcing it could lock the mirror out, so
    /// only a promotion applies it.
    policy: Option<Definition>,
    /// The source's revocations.
    #[serde(skip_serializing_if = "CredentialLedger::is_empty")]
    ledger: CredentialLedger,
    /// Whether the target's data was replaced. A promotion then replaces the policy too.
    replaces: bool,
    /// The parts that are not being copied, such as `topic orders`, each with the reason.
    omitted: BTreeMap<String, String>,
}

impl ClusterNotes {
    /// Parses the value. Invalid JSON yields empty notes.
    fn of(value: &[u8]) -> Self {
        serde_json::from_slice(value).unwrap_or_default()
    }

    fn stored_policy(&self) -> Option<StoredPolicy> {
        Some(StoredPolicy { definition: self.policy.clone()?, ledger: self.ledger.clone() })
    }

    fn to_bytes(&self) -> Bytes {
        serde_json::to_vec(self).unwrap_or_default().into()
    }
}
