//! Resolves a node's identity, peers and link security.
//!
//! Pure.

use std::collections::BTreeMap;
use std::path::Path;

use zmesh_base::SmallSet;
use zmesh_mesh::wire::handshake::CLUSTER_NAME_BYTES_MAX;
use zmesh_protocol::labels::{LABEL_BYTES_MAX, LABELS_MAX};

use super::{Resolver, Result};
use crate::Address;
use crate::config::{KeysConfig, Label, NodeConfig, NodeSettings, PeerAddress, Period};
use crate::env::ALLOW_LIST;
use crate::transport::Kind;

/// The key file's default name in the data directory.
pub(in crate::config) const KEY_FILE: &str = "node.key";

impl Resolver {
    pub(super) fn node(
        &mut self,
        given: &mut NodeSettings,
        data_dir: Option<&Path>,
    ) -> Result<NodeConfig> {
        given.complete(&self.origins)?;
        let cluster = given.cluster();
        if cluster.is_empty() || cluster.len() > CLUSTER_NAME_BYTES_MAX {
            let reason = format!("must be 1 to {CLUSTER_NAME_BYTES_MAX} bytes");
            return Err(self.origins.refuse("node.cluster", reason));
        }
        let bind = given.bind();
        let insecure = given.insecure();
        let peers = given.peers();
        self.advertise(&bind, given.advertise.as_ref())?;
        self.peers(&peers)?;
        let keys = self.keys(given, data_dir)?;
        given.allow_list = keys.as_ref().map(|keys| keys.allow_list.clone());
        self.exposure(&bind, insecure, keys.is_some(), &peers)?;
        let addresses = || std::iter::once(&bind).chain(peers.iter().map(|peer| &peer.address));
        let transport = *given.transport.get_or_insert_with(|| Kind::for_addresses(addresses()));
        self.transport(transport, &bind, &peers)?;
        let busy_poll = *given.busy_poll.get_or_insert_with(|| Period(transport.busy_poll()));
        Ok(NodeConfig {
            id: given.id.clone(),
            cluster,
            keys,
            insecure,
            transport,
            busy_poll: busy_poll.0,
            advertise: given.advertise.clone(),
            labels: self.labels(given.labels())?,
            bind,
            peers,
        })
    }

    /// Rejects addresses that the transport does not support.
    fn transport(&self, kind: Kind, bind: &Address, peers: &[PeerAddress]) -> Result<()> {
        let is_inproc = |address: &&Address| matches!(address, Address::Inproc { .. });
        let peers = peers.iter().map(|peer| &peer.address);
        match std::iter::once(bind).chain(peers).find(is_inproc) {
            Some(address) if kind == Kind::Native => {
                let reason = format!("native supports only tcp and ipc, not {address}");
                Err(self.origins.refuse("node.transport", reason))
            }
            _ => Ok(()),
        }
    }

    /// Resolves the key locations. Keys are required if other machines can reach the node, or if a
    /// key file or an address with a key is configured.
    fn keys(&self, given: &NodeSettings, data_dir: Option<&Path>) -> Result<Option<KeysConfig>> {
        let bind = given.bind();
        let has_key = |peer: &PeerAddress| peer.address.key().is_some();
        let keys_requested = given.key_file.is_some()
            || given.peers().iter().any(has_key)
            || given.uplinks().iter().any(|uplink| uplink.key().is_some());
        if keys_requested && given.insecure() {
            let reason =
                "conflicts with node.key_file and peers with keys, which encrypt all links";
            return Err(self.origins.refuse("node.insecure", reason.to_owned()));
        }
        if !keys_requested && (given.insecure() || bind.is_local()) {
            if given.allow_list.is_some() {
                let reason = "has no effect on a node without keys: also set node.key_file";
                return Err(self.origins.refuse("node.allow_list", reason.to_owned()));
            }
            return Ok(None);
        }
        if !matches!(bind, Address::Tcp { .. }) {
            let reason = format!("{bind} cannot be encrypted, but this node has keys: use tcp");
            return Err(self.origins.refuse("node.bind", reason));
        }
        let named = given.key_file.clone();
        let is_named = named.is_some();
        let Some(file) = named.or_else(|| Some(data_dir?.join(KEY_FILE))) else {
            let reason = format!(
                "other machines can reach {bind}, so this node needs keys: generate them (zmesh \
                 key new FILE) and set node.key_file (--key-file), or disable encryption with \
                 node.insecure (--insecure)"
            );
            return Err(self.origins.refuse("node.bind", reason));
        };
        let allow_list = given.allow_list.clone();
        let allow_list = allow_list.unwrap_or_else(|| file.with_file_name(ALLOW_LIST));
        Ok(Some(KeysConfig { file, is_named, allow_list }))
    }

    /// Rejects unencrypted traffic to other machines, unless `insecure` allows it.
    fn exposure(
        &mut self,
        bind: &Address,
        insecure: bool,
        keys: bool,
        peers: &[PeerAddress],
    ) -> Result<()> {
        if insecure && !bind.is_local() {
            self.warnings.push(format!(
                "{bind} is open to other machines: links are neither encrypted nor authenticated \
                 (node.insecure)"
            ));
        }
        let clear = |peer: &&PeerAddress| {
            peer.address.key().is_none() && (keys || !insecure && !peer.address.is_local())
        };
        let Some(peer) = peers.iter().find(clear) else { return Ok(()) };
        let reason = if keys {
            format!("{peer} has no key, but this node has keys: use NAME@ADDRESS#KEY")
        } else {
            format!(
                "{peer} is on another machine and has no key: use NAME@ADDRESS#KEY, or disable \
                 encryption with node.insecure (--insecure)"
            )
        };
        Err(self.origins.refuse("node.peers", reason))
    }

    fn advertise(&self, bind: &Address, advertise: Option<&Address>) -> Result<()> {
        match advertise {
            Some(address) if !address.is_dialable() => {
                let reason = format!("{address} is not a host and port that peers can dial");
                Err(self.origins.refuse("node.advertise", reason))
            }
            None if is_wildcard(bind) => {
                let reason = format!(
                    "{bind} listens on every interface, so peers need an address to dial: set \
                     node.advertise (--advertise)"
                );
                Err(self.origins.refuse("node.bind", reason))
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Validates the peer list. The list may include the node itself, so that all nodes can share
    /// one list; a node skips its own entry.
    fn peers(&self, peers: &[PeerAddress]) -> Result<()> {
        let mut seen = SmallSet::new();
        for PeerAddress { node, address: peer } in peers {
            let reason = if peer.key().is_some() && node.is_none() {
                format!("{peer} has a key but no node name: use NAME@ADDRESS#KEY")
            } else if !peer.is_dialable() {
                format!("{peer} is not a dialable host and port")
            } else if !seen.insert(peer) {
                format!("{peer} is listed twice")
            } else {
                continue;
            };
            return Err(self.origins.refuse("node.peers", reason));
        }
        Ok(())
    }

    fn labels(&self, given: Vec<Label>) -> Result<BTreeMap<String, String>> {
        let mut labels = BTreeMap::new();
        for Label { name, value } in given {
            let reason = if name.is_empty() || name.len().max(value.len()) > LABEL_BYTES_MAX {
                format!(
                    "names must be 1 to {LABEL_BYTES_MAX} bytes, values at most {LABEL_BYTES_MAX}"
                )
            } else if labels.contains_key(&name) {
                format!("{name} is listed twice")
            } else if labels.len() == LABELS_MAX {
                format!("more than {LABELS_MAX} labels")
            } else {
                labels.insert(name, value);
                continue;
            };
            return Err(self.origins.refuse("node.labels", reason));
        }
        Ok(labels)
    }
}

/// Whether the address binds every interface. Port 0 by itself does not make it a wildcard.
fn is_wildcard(address: &Address) -> bool {
    match address {
        Address::Tcp { host, .. } => !Address::tcp(host.clone(), 1).is_dialable(),
        Address::Inproc { .. } | Address::Ipc { .. } => false,
    }
}
