//! Shell: Keeps a standby of a whole cluster.

use zmesh_base::erased;
use zmesh_mesh::{AsMesh, Mesh};
use zmesh_transport::keys::KeyPair;

use super::whole::start::WholeMirror;
use super::{MirrorError, RETRY_DELAY};
use crate::policy_copy::RestoredCredentials;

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
    source: Mesh,
    target: Mesh,
    replaces: bool,
    credentials: RestoredCredentials,
}

impl ClusterMirror {
    /// Creates a mirror from the cluster reached through `source` to the one reached through
    /// `target`. Both nodes need the rights of an administrator.
    pub fn new(source: &impl AsMesh, target: &impl AsMesh) -> Self {
        let credentials = RestoredCredentials::default();
        Self {
            source: source.as_mesh().clone(),
            target: target.as_mesh().clone(),
            replaces: false,
            credentials,
        }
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
                Ok(()) | Err(MirrorError::Overtaken) => {}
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
}
