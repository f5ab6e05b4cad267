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
use zmesh_base::platform::process::working_directory;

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
    /// The origins whose web pages may connect to the NATS ports.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) origins: Vec<String>,
}

impl ClusterFile {
    /// Parses the file of `dir`. A copied cluster is stopped: its processes run in the original.
    pub(crate) fn parse(dir: &Path, text: &[u8]) -> serde_json::Result<Self> {
        let mut file: Self = serde_json::from_slice(text)?;
        let identity = |dir: &Path| dir.metadata().ok().map(|it| (it.dev(), it.ino()));
        for node in &mut file.nodes {
            let own = identity(&dir.join(node.id.as_str()));
            node.process
                .take_if(|it| working_directory(it.pid).is_some_and(|it| identity(&it) != own));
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
