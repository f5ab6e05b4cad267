//! Shell: A node's copy of the policy, as it is sent to other nodes and kept on disk.
//!
//! ```text
//! CLUSTER REVISION CHECKSUM store|hub     the version, and where the node got it from
//! JSON                                    the definition
//! ```

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use uuid::Uuid;
use zmesh_base::watch;
use zmesh_protocol::access::Definition;

use super::selector::PolicyVersion;
use crate::id::Incarnation;

/// The delay before a failed write is repeated.
const RETRY_DELAY: Duration = Duration::from_secs(60);

#[derive(Clone, Debug)]
pub(super) struct PolicyCopy {
    pub(super) version: PolicyVersion,
    /// Whether it is from the store of the node's own site.
    pub(super) is_local: bool,
    pub(super) definition: Arc<Definition>,
}

impl PolicyCopy {
    /// The policy of this site's store, if it has one.
    pub(super) fn of_store(cluster: Uuid, definition: Arc<Definition>) -> Option<Self> {
        let (revision, checksum) = (definition.revision, crc32c::crc32c(&definition.encode()));
        let version = PolicyVersion { cluster, revision, checksum };
        (revision > 0).then_some(Self { version, is_local: true, definition })
    }

    /// Keeps what restricts, and drops every credential that would let somebody in.
    pub(super) fn without_credentials(mut self) -> Self {
        let definition = Arc::make_mut(&mut self.definition);
        definition.join_tokens.clear();
        for account in definition.identities.values_mut() {
            account.keys.clear();
            account.temporary_keys.clear();
            account.tokens.clear();
            account.speaks_for.clear();
        }
        self
    }

    pub(super) fn encode(&self) -> Bytes {
        let origin = if self.is_local { "store" } else { "hub" };
        let mut bytes = format!("{} {origin}\n", self.version).into_bytes();
        bytes.extend(self.definition.encode());
        bytes.into()
    }

    pub(super) fn decode(bytes: &[u8]) -> io::Result<Self> {
        let invalid = || io::Error::other("not a copy of a policy");
        let text = std::str::from_utf8(bytes).map_err(|_| invalid())?;
        let (head, json) = text.split_once('\n').ok_or_else(invalid)?;
        Ok(Self {
            version: PolicyVersion::parse(head).ok_or_else(invalid)?,
            is_local: !head.ends_with(" hub"),
            definition: Arc::new(Definition::decode(json.as_bytes()).map_err(io::Error::other)?),
        })
    }

    /// Reads the file, if it exists.
    pub(super) fn load(path: &Path) -> io::Result<Option<Self>> {
        match fs::read(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            read => Self::decode(&read?).map(Some),
        }
    }
}

/// Writes every new copy to the file, so that a slow disk does not delay a revocation.
pub(super) async fn save(
    path: PathBuf,
    writer: Incarnation,
    mut copies: watch::Receiver<Option<PolicyCopy>>,
) {
    while copies.changed().await.is_ok() {
        let (bytes, to) =
            (copies.borrow_and_update().as_ref().map(PolicyCopy::encode), path.clone());
        let written = tokio::task::spawn_blocking(move || match bytes {
            Some(bytes) => replace(&to, writer, &bytes),
            None => fs::remove_file(&to),
        });
        if let Ok(Err(error)) = written.await {
            tracing::warn!(file = %path.display(), %error, "cannot save the access policy: after a \
                           restart, this node needs a member to get the current one");
            drop(tokio::time::timeout(RETRY_DELAY, copies.changed()).await);
            if copies.borrow().is_some() {
                copies.mark_changed();
            }
        }
    }
}

/// Replaces a file atomically. Several processes may share it, as they share the key beside it.
fn replace(path: &Path, writer: Incarnation, bytes: &[u8]) -> io::Result<()> {
    let draft = path.with_extension(format!("{writer}.new"));
    let write = || {
        let mut file = File::create(&draft)?;
        file.write_all(bytes)?;
        file.sync_all()?;
        fs::rename(&draft, path)
    };
    write().inspect_err(|_| drop(fs::remove_file(&draft)))?;
    // Not every platform can open a directory.
    match File::open(path.with_file_name(".")) {
        Ok(directory) => directory.sync_all(),
        Err(_) => Ok(()),
    }
}
