//! Shell: Keeps a standby of a whole cluster, in the way that both clusters support.

use std::time::Duration;

use zmesh_base::erased;
use zmesh_transport::keys::KeyPair;

use super::legacy::PartMirrors;
use super::whole::start::{NoRun, WholeMirror};
use super::{MirrorError, RETRY_DELAY};
use crate::node::Node;
use crate::policy_copy::RestoredCredentials;

/// While the parts are mirrored separately, how often to check whether both clusters have been
/// upgraded.
const UPGRADE_INTERVAL: Duration = Duration::from_secs(10);

/// Keeps one cluster equal to another: its keys, topics, consumer groups, settings and access policy.
///
/// # Examples
///
/// ```no_run
/// # async fn example(here: zmesh::Node, there: zmesh::Node) {
/// let error = zmesh::mirror::ClusterMirror::new(&here, &there).run().await;
/// eprintln!("the mirror stopped: {error}");
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct ClusterMirror {
    source: Node,
    target: Node,
    replaces: bool,
    credentials: RestoredCredentials,
}

impl ClusterMirror {
    /// Creates a mirror from the cluster reached through `source` to the one reached through
    /// `target`.
    pub fn new(source: &Node, target: &Node) -> Self {
        let credentials = RestoredCredentials::default();
        Self { source: source.clone(), target: target.clone(), replaces: false, credentials }
    }

    /// Does what [`Mirror::replace`](super::Mirror::replace) does, for the keys and for each topic of
    /// the target.
    pub fn replace(self) -> Self {
        Self { replaces: true, ..self }
    }

    /// Makes the join tokens of the source's services valid in the target too. `holder` has the keys
    /// of an administrator or a member of the source.
    pub fn keep_tokens(self, holder: KeyPair) -> Self {
        Self { credentials: RestoredCredentials::WithJoinTokens(holder), ..self }
    }

    /// Copies until a permanent error occurs, and returns it. Lost connections and leader changes
    /// are retried indefinitely. If several instances run, one copies and the others stand by.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future stops the mirror. Another run resumes from its position within ten
    /// seconds.
    #[erased]
    pub async fn run(&self) -> MirrorError {
        let mut whole =
            WholeMirror::new(&self.source, &self.target, &self.credentials, self.replaces);
        let mut last_error = None;
        loop {
            match Box::pin(whole.attempt()).await {
                // Another process or a promotion has taken over. The next attempt finds out which.
                Ok(NoRun::Occupied) | Err(MirrorError::Overtaken) => {}
                Ok(NoRun::Unsupported(reason)) => {
                    tracing::warn!(
                        reason,
                        "mirroring the keys and each topic separately, with fewer guarantees"
                    );
                    if let Some(error) = Box::pin(self.mirror_parts(&mut whole)).await {
                        return error;
                    }
                    continue;
                }
                Err(error) if error.is_transient() => {
                    let error = Some(error.to_string());
                    if error != std::mem::replace(&mut last_error, error.clone()) {
                        tracing::warn!(error, "mirror paused; retrying");
                    }
                }
                Err(error) => return error,
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Mirrors the keys and each topic separately. Returns a permanent error, or `None` once both
    /// clusters support a standby.
    async fn mirror_parts(&self, whole: &mut WholeMirror<'_>) -> Option<MirrorError> {
        let parts =
            PartMirrors::new(&self.source, &self.target, std::mem::take(&mut whole.replaces));
        let upgraded = async {
            tokio::time::sleep(UPGRADE_INTERVAL).await;
            while !whole.is_supported().await {
                tokio::time::sleep(UPGRADE_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            error = parts.run() => Some(error),
            () = upgraded => None,
        }
    }
}
