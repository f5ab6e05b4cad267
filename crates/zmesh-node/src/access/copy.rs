//! Shell: A node's copy of the policy, as it is sent to other nodes and kept on disk.
//!
//! ```text
//! CLUSTER REVISION CHECKSUM store|hub     the version, and where the node got it from
//! JSON                                    the definition, or a list of patches
//! ```

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use uuid::Uuid;
use zmesh_base::platform::permissions::private_file;
use zmesh_base::{Incarnation, watch};
use zmesh_protocol::access::Definition;
use zmesh_protocol::access::sessions::{SessionPatch, for_dialers};

use super::selector::PolicyVersion;

/// The delay before a failed write is repeated.
const RETRY_DELAY: Duration = Duration::from_secs(60);
/// How long the starts of programs are collected before the file is written again.
const SESSIONS_DELAY: Duration = Duration::from_secs(10);

#[derive(Clone, Debug)]
pub(super) struct PolicyCopy {
    pub(super) version: PolicyVersion,
    /// Whether it is from the store of the node's own site.
    pub(super) is_local: bool,
    pub(super) definition: Arc<Definition>,
    /// The checksum of the part that a node needs if it does not listen.
    pub(super) dialers_checksum: u32,
}

impl PolicyCopy {
    fn new(version: PolicyVersion, is_local: bool, definition: Definition) -> Self {
        let dialers_checksum = crc32c::crc32c(&for_dialers(&definition).encode());
        Self { version, is_local, definition: Arc::new(definition), dialers_checksum }
    }

    /// The policy of this site's store, if it has one. Its version also counts the changes that have
    /// not raised the revision.
    pub(super) fn of_store(
        cluster: Uuid,
        definition: Definition,
        session_changes: u64,
    ) -> Option<Self> {
        let revision = definition.revision.saturating_add(session_changes);
        let version =
            PolicyVersion { cluster, revision, checksum: crc32c::crc32c(&definition.encode()) };
        (revision > 0).then(|| Self::new(version, true, definition))
    }

    /// The label that announces this copy.
    pub(super) fn label(&self) -> String {
        format!("{} {}", self.version, self.dialers_checksum)
    }

    /// Whether the copy with this label is newer only in what concerns nodes that listen.
    pub(super) fn suffices_for_dialing(&self, label: &str) -> bool {
        let is_later = |it: PolicyVersion| {
            it.cluster == self.version.cluster && it.revision > self.version.revision
        };
        PolicyVersion::parse(label).is_some_and(is_later)
            && label.split(' ').nth(3).and_then(|it| it.parse().ok()) == Some(self.dialers_checksum)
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
        self.with_head(&self.definition.encode())
    }

    /// Encodes the copy as the patches that lead up to it.
    pub(super) fn encode_patches(&self, patches: &[&SessionPatch]) -> Bytes {
        self.with_head(&serde_json::to_vec(patches).expect("patches have no maps"))
    }

    fn with_head(&self, json: &[u8]) -> Bytes {
        let origin = if self.is_local { "store" } else { "hub" };
        [format!("{} {origin}\n", self.version).as_bytes(), json].concat().into()
    }

    /// Decodes a copy. Patches apply to `held`.
    pub(super) fn decode(bytes: &[u8], held: Option<&Self>) -> io::Result<Self> {
        let invalid = || io::Error::other("not a copy of a policy");
        let text = std::str::from_utf8(bytes).map_err(|_| invalid())?;
        let (head, json) = text.split_once('\n').ok_or_else(invalid)?;
        let version = PolicyVersion::parse(head).ok_or_else(invalid)?;
        let definition = match held.filter(|_| json.starts_with('[')) {
            Some(held) => {
                let patches: Vec<SessionPatch> = serde_json::from_str(json)?;
                let mut patched = Definition::clone(&held.definition);
                patches.iter().for_each(|patch| patch.apply(&mut patched));
                Some(patched)
                    .filter(|it| crc32c::crc32c(&it.encode()) == version.checksum)
                    .ok_or_else(invalid)?
            }
            None => Definition::decode(json.as_bytes()).map_err(io::Error::other)?,
        };
        Ok(Self::new(version, !head.ends_with(" hub"), definition))
    }

    /// Reads the file, if it exists.
    pub(super) fn load(path: &Path) -> io::Result<Option<Self>> {
        match fs::read(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            read => Self::decode(&read?, None).map(Some),
        }
    }
}

/// Writes new copies to the file in the background, so that a slow disk does not delay a revocation.
pub(super) async fn save(
    path: PathBuf,
    writer: Incarnation,
    mut copies: watch::Receiver<Option<PolicyCopy>>,
) {
    let revision = |copy: &Option<PolicyCopy>| {
        copy.as_ref().map(|it| (it.version.cluster, it.definition.revision))
    };
    let mut saved = None;
    while copies.changed().await.is_ok() {
        if saved.is_some() {
            let edited = copies.wait_for(|copy| revision(copy) != saved);
            let _is_edited = tokio::time::timeout(SESSIONS_DELAY, edited).await.is_ok();
        }
        saved = revision(&copies.borrow());
        let bytes = copies.borrow_and_update().as_ref().map(PolicyCopy::encode);
        let to = path.clone();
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
        let mut file = private_file().write(true).create(true).truncate(true).open(&draft)?;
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
