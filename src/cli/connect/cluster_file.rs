//! `cluster.json`, in which a development cluster records its nodes and their processes.
//!
//! `zmesh cluster` writes it. Client commands and the Python package read it to find the cluster,
//! and so do other releases: a new field must be optional.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use serde::{Deserialize, Serialize};
use zmesh::{Address, NodeId};

use crate::cli::process::Process;

/// The file's name in the cluster's directory.
pub(crate) const STATE_FILE: &str = "cluster.json";

/// The content of `cluster.json`.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(expecting = "struct State")]
pub(crate) struct ClusterFile {
    /// Name of the mesh.
    pub(crate) cluster: String,
    pub(crate) nodes: Vec<LocalNode>,
    /// The inode of the directory, which a move keeps and a copy does not.
    inode: Option<u64>,
}

impl ClusterFile {
    pub(crate) fn new(dir: &Path, cluster: String, nodes: Vec<LocalNode>) -> Self {
        Self { cluster, nodes, inode: dir.metadata().ok().map(|it| it.ino()) }
    }

    /// Parses the file of `dir`. A copied cluster is stopped: the processes are the original's.
    pub(crate) fn parse(dir: &Path, text: &[u8]) -> serde_json::Result<Self> {
        let Self { cluster, nodes, inode } = serde_json::from_slice(text)?;
        let mut file = Self::new(dir, cluster, nodes);
        if inode.is_some() && inode != file.inode {
            file.nodes.iter_mut().for_each(|node| node.process = None);
        }
        Ok(file)
    }
}

/// One node of the cluster.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct LocalNode {
    /// The node name.
    pub(crate) id: NodeId,
    /// The listen address.
    pub(crate) address: Address,
    /// The node's most recent process.
    pub(crate) process: Option<Process>,
    /// The addresses of its client ports, by their flags of `zmesh serve`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) ports: BTreeMap<String, SocketAddr>,
}

impl LocalNode {
    /// Returns the PID if the process is running.
    pub(crate) fn pid(&self) -> Option<u32> {
        self.process.as_ref().filter(|process| process.is_running()).map(|process| process.pid)
    }

    /// Returns the listen address as a socket address.
    pub(crate) fn socket(&self) -> Option<SocketAddr> {
        let Address::Tcp { host, port, .. } = &self.address else { return None };
        Some(SocketAddr::new(host.parse().ok()?, *port))
    }
}

/// Returns the addresses of the running nodes. Another process may have those of the others.
pub(crate) fn running_addresses(nodes: &[LocalNode]) -> Vec<Address> {
    nodes.iter().filter(|node| node.pid().is_some()).map(|node| node.address.clone()).collect()
}
