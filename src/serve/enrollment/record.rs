//! Shell: What a node remembers of its cluster, so that a restart needs only `--data-dir`.
//!
//! The file is JSON, and contains no secret.

use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use zmesh_protocol::join::Contact;
use zmesh_transport::keys::write_private;

use crate::config::{Config, KEY_FILES, PeerAddress, Settings};
use crate::keys::{KeyFileError, Role};
use crate::serve::error::{Error, ErrorKind};
use crate::{Address, NodeId};

/// The settings of the last start, and the members last seen. Other sources override them.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
#[serde(expecting = "struct Record")]
pub(super) struct ClusterRecord {
    pub(super) role: Role,
    id: Option<NodeId>,
    cluster: String,
    bind: Address,
    advertise: Option<Address>,
    /// `None` for the default, which moves with the directory.
    pub(super) key_file: Option<PathBuf>,
    /// `None` if the node is no member.
    pub(super) log_groups: Option<u16>,
    pub(super) members: Vec<Contact>,
}

impl ClusterRecord {
    /// The record that a node with this configuration keeps in `file`.
    pub(super) fn of(config: &Config, file: &Path, role: Role, members: Vec<Contact>) -> Self {
        let key_file = config.node.keys.as_ref().map(|keys| &keys.file);
        let key_file = key_file.filter(|key_file| **key_file != default_key_file(file));
        Self {
            role,
            id: config.node.id.clone(),
            cluster: config.node.cluster.clone(),
            bind: config.node.bind.clone(),
            advertise: config.node.advertise.clone(),
            key_file: key_file.and_then(|key_file| std::path::absolute(key_file).ok()),
            log_groups: config.replica.as_ref().map(|replica| replica.log_groups),
            members,
        }
    }

    pub(super) fn read(file: &Path) -> Result<Option<Self>, Error> {
        let failed = |reason: String| {
            Error::new(ErrorKind::Credentials, format!("{}: {reason}", file.display())).with_hint(
                "check its owner; if it is damaged, delete it and start with a join token",
            )
        };
        match std::fs::read(file) {
            Ok(json) => serde_json::from_slice(&json).map_err(|error| failed(error.to_string())),
            // A data directory that is unusable as a whole is reported as such later.
            Err(error) if error.kind() == io::ErrorKind::NotFound || !file.exists() => Ok(None),
            Err(error) => Err(failed(error.to_string())),
        }
    }

    pub(super) fn write(&self, file: &Path) -> Result<(), KeyFileError> {
        let json = serde_json::to_string_pretty(self).map_err(io::Error::other);
        let json = json.map_err(|source| KeyFileError::Io { path: file.to_owned(), source })?;
        write_private(file, &(json + "\n"))
    }

    /// Fills in the settings that no other source has.
    pub(super) fn complete(&self, settings: &mut Settings) -> Result<(), Error> {
        let node = &mut settings.node;
        if let (Role::Peer, Some(recorded), Some(given)) = (self.role, &self.id, &node.id)
            && recorded != given
        {
            let message = format!("this node has joined its cluster as {recorded}, not as {given}");
            return Err(
                Error::new(ErrorKind::Settings, message).with_hint("check --id and --data-dir")
            );
        }
        node.id = node.id.take().or_else(|| self.id.clone());
        node.cluster.get_or_insert_with(|| self.cluster.clone());
        if *node.bind.get_or_insert_with(|| self.bind.clone()) == self.bind {
            node.advertise = node.advertise.take().or_else(|| self.advertise.clone());
        }
        let is_member = self.log_groups.is_some() && settings.replica.data_dir.is_some();
        complete_membership(settings, is_member, &self.members);
        if is_member {
            settings.replica.log_groups = settings.replica.log_groups.or(self.log_groups);
        }
        Ok(())
    }
}

/// The key file of a node whose record is in `file`.
pub(super) fn default_key_file(file: &Path) -> PathBuf {
    file.with_file_name(KEY_FILES[0])
}

/// Makes the node dial these members. A member never forms a cluster of its own, and any other node
/// keeps only its key and its record in the data directory.
pub(super) fn complete_membership(settings: &mut Settings, is_member: bool, members: &[Contact]) {
    let peers = settings.node.peers.get_or_insert_default();
    for Contact { node, address } in members {
        if peers.iter().all(|peer| peer.address != *address) {
            peers.push(PeerAddress { node: Some(node.clone()), address: address.clone() });
        }
    }
    if !is_member {
        settings.replica.data_dir = None;
    } else if settings.replica.members.is_none() {
        settings.replica.join = Some(true);
    }
}
