//! Shell: Makes a new cluster with keys enforce its access policy from its first start.
//!
//! A store without a policy may be new, or may have served the clients of allow-lists for years. Only
//! its initial members know, so each marks its data directory before it creates its replicas. While
//! the mark exists, the member refuses clients, and proposes a first policy that is enforced.
//!
//! Invariant: a cluster that has a policy, or had replicas before the mark, stays as it is.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use zmesh_transport::keys::write_private;

use super::error::Error;
use crate::access::{self, Access, Change, Rejected};
use crate::config::ReplicaConfig;
use crate::keys::KeyFileError;
use crate::{Node, kv};

/// The file in a data directory whose cluster may not have its first policy yet.
const MARK_FILE: &str = "new-cluster";
/// The pause between attempts, while the cluster has no leader.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// What a member with keys does about enforcement when it starts.
pub(super) struct Enforcement {
    access: Access,
    /// `None` if the cluster is not new.
    mark: Option<PathBuf>,
}

impl Enforcement {
    /// Closes the node to clients if its cluster is new. Its replicas must not have started.
    pub(super) fn prepare(
        node: &Node,
        replica: &ReplicaConfig,
        is_founding: bool,
    ) -> Result<Self, Error> {
        let mark = replica.data_dir.join(MARK_FILE);
        if replica.join {
            // An earlier start without `--join` may have left it.
            remove(&mark)?;
        } else if is_founding || !replica.data_dir.join(kv::SERVICE).exists() {
            write_private(&mark, "")?;
        }
        let access = node.access();
        let mark = mark.exists().then_some(mark);
        if mark.is_some() {
            access.expect_first_policy();
        }
        Ok(Self { access, mark })
    }

    /// Gives a new cluster its policy, and warns if the policy is not enforced.
    pub(super) async fn run(self) {
        while let Err(error) = self.attempt().await {
            tracing::debug!(%error, "cannot tell yet whether the access policy is enforced");
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        if let Some(Err(error)) = self.mark.as_deref().map(remove) {
            tracing::warn!(%error, "cannot remove the mark of a new cluster");
        }
    }

    async fn attempt(&self) -> Result<(), access::Error> {
        if self.mark.is_some() {
            match self.access.change([Change::Expect(0), Change::Enforce(true)]).await {
                Ok(_) => return Ok(()),
                Err(access::Error::Rejected(Rejected::Conflict(_))) => {}
                Err(error) => return Err(error),
            }
        }
        if !self.access.read().await?.enforced {
            tracing::warn!(
                "the access policy is not enforced, so every client may read and change all data: \
                 grant each service its rights, and then run `zmesh access enforce on`"
            );
        }
        Ok(())
    }
}

fn remove(mark: &Path) -> Result<(), KeyFileError> {
    if !mark.exists() {
        return Ok(());
    }
    fs::remove_file(mark).map_err(|source| KeyFileError::Io { path: mark.to_owned(), source })
}
