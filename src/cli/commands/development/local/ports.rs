//! Chooses the ports of a local cluster, and replaces those that were taken while it was stopped.
//!
//! Client ports are recorded in `cluster.json` and passed as flags, so they work with the
//! configuration files of any release. A chosen port stays bound until all are chosen, so that none
//! is chosen twice.

use std::fs;
use std::io::ErrorKind;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener};
use std::ops::Range;
use std::time::Duration;

use zmesh::Address;

use super::{LocalCluster, LocalError, LocalNode, replace};

/// The range of random ports. It is below the ephemeral range, so that a node's port is still free
/// when it restarts.
pub(super) const PORTS: Range<u16> = 20_000..32_000;
const PORT_TRIES_MAX: usize = 1_000;
/// A killed process counts as exited a moment before its last thread closes its sockets.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Each client port: its flag, its usual number, and whether this build has it.
const CLIENT_PORTS: [(&str, u16, bool); 5] = [
    ("http", 7_780, cfg!(feature = "http")),
    ("redis", 6_379, cfg!(feature = "tcp")),
    ("nats", 4_222, cfg!(feature = "tcp")),
    ("nats-websocket", 4_280, cfg!(feature = "tcp")),
    ("zmq", 5_555, cfg!(feature = "tcp")),
];

impl LocalCluster {
    /// Gives every stopped node free ports. `open` opens or closes the client ports; by default
    /// they stay as they are, like the `origins` of web pages. If running nodes must change, all are stopped `within` this time.
    pub(crate) async fn assign_ports(
        &mut self,
        open: Option<bool>,
        origins: Option<Vec<String>>,
        within: Duration,
    ) -> Result<(), LocalError> {
        let has_ports = self.nodes().iter().any(|node| !node.ports.is_empty());
        let wanted = client_ports(open.unwrap_or(has_ports));
        let origins = origins.unwrap_or_else(|| self.state.origins.clone());
        let origins = if wanted.is_empty() { Vec::new() } else { origins };
        let is_changed = self.state.origins != origins
            || self.nodes().iter().any(|node| node.ports.len() != wanted.len());
        self.state.origins = origins;

        self.wait_for_release().await;
        let taken = self.stopped().filter_map(LocalNode::socket).find(is_taken);
        if (is_changed || taken.is_some()) && self.stopped().count() < self.nodes().len() {
            tracing::warn!("restarting the running nodes to change their ports");
            self.stop(within).await?;
            self.wait_for_release().await;
        }
        if let Some(taken) = taken {
            tracing::warn!("{taken} is in use, so the cluster moves to other ports");
            self.move_mesh()?;
        }
        self.assign_client_ports(&wanted)?;
        self.save()
    }

    /// Moves all nodes, so that no list of the former addresses leads to two clusters.
    fn move_mesh(&mut self) -> Result<(), LocalError> {
        let _former = self.hold_mesh_ports();
        let held = self.nodes().iter().map(|_| free_port()).collect::<Result<Vec<_>, _>>()?;
        let mut files = Vec::new();
        for dir in self.nodes().iter().map(|node| self.node_dir(&node.id)) {
            let path = dir.join("zmesh.toml");
            let text = fs::read_to_string(&path).map_err(|it| LocalError::io("read", &path, it))?;
            files.push((dir, text));
        }
        for (node, (_, port)) in self.state.nodes.iter_mut().zip(&held) {
            let former = std::mem::replace(&mut node.address, Address::tcp("127.0.0.1", *port));
            // Replacing text keeps the user's settings and comments.
            for (_, text) in &mut files {
                *text = text.replace(&format!("{former}\""), &format!("{}\"", node.address));
            }
        }
        for (dir, text) in files {
            replace(&dir, "zmesh.toml", text.as_bytes())
                .map_err(|source| LocalError::io("write", &dir, source))?;
        }
        self.save()
    }

    /// A node keeps the port that it had, and otherwise counts up from the usual number.
    fn assign_client_ports(&mut self, wanted: &[(&str, u16)]) -> Result<(), LocalError> {
        let mut held = self.hold_mesh_ports();
        let nodes = self.state.nodes.iter_mut().zip(0_u16..);
        for (node, offset) in nodes.filter(|(node, _)| node.pid().is_none()) {
            let former = std::mem::take(&mut node.ports);
            for &(name, usual) in wanted {
                let preferred = former.get(name).map_or(usual + offset, SocketAddr::port);
                let (listener, port) = hold(preferred).map_or_else(free_port, Ok)?;
                if port != preferred {
                    let id = &node.id;
                    tracing::warn!("port {preferred} is in use, so {id} serves {name} on {port}");
                }
                held.push(listener);
                node.ports.insert(name.to_owned(), (Ipv4Addr::LOCALHOST, port).into());
            }
        }
        Ok(())
    }

    fn hold_mesh_ports(&self) -> Vec<TcpListener> {
        self.stopped().filter_map(|node| TcpListener::bind(node.socket()?).ok()).collect()
    }

    async fn wait_for_release(&self) {
        let is_held =
            |node: &LocalNode| node.socket().iter().chain(node.ports.values()).any(is_taken);
        let released = async {
            while self.stopped().any(is_held) {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        // What is still held then belongs to another process.
        let _elapsed = tokio::time::timeout(RELEASE_TIMEOUT, released).await;
    }

    fn stopped(&self) -> impl Iterator<Item = &LocalNode> {
        self.nodes().iter().filter(|node| node.pid().is_none())
    }
}

/// Holds `count` consecutive ports from `first` if all are free, and otherwise random ones.
pub(super) fn mesh_ports(
    first: Option<u16>,
    count: u16,
) -> Result<Vec<(TcpListener, u16)>, LocalError> {
    // Clients dial three ports by default, and a cluster on any of them dials the others.
    let run: Option<Vec<_>> =
        (0..count.max(3)).map(|offset| hold(first?.checked_add(offset)?)).collect();
    let run = run.map(|run| run.into_iter().take(count.into()).collect());
    run.map_or_else(|| (0..count).map(|_| free_port()).collect(), Ok)
}

/// The flags and usual numbers of the client ports to open.
fn client_ports(open: bool) -> Vec<(&'static str, u16)> {
    let mut ports = Vec::new();
    for (name, usual, is_built) in CLIENT_PORTS.into_iter().filter(|_| open) {
        if is_built {
            ports.push((name, usual));
        } else {
            tracing::warn!("this zmesh was built without the {name} port");
        }
    }
    ports
}

fn free_port() -> Result<(TcpListener, u16), LocalError> {
    let mut rng = fastrand::Rng::with_seed(uuid::Uuid::new_v4().as_u64_pair().0);
    (0..PORT_TRIES_MAX).find_map(|_| hold(rng.u16(PORTS))).ok_or(LocalError::NoPort)
}

fn hold(port: u16) -> Option<(TcpListener, u16)> {
    // A client that dials `localhost` may try IPv6 first.
    if TcpListener::bind((Ipv6Addr::LOCALHOST, port))
        .is_err_and(|it| it.kind() == ErrorKind::AddrInUse)
    {
        return None;
    }
    Some((TcpListener::bind((Ipv4Addr::LOCALHOST, port)).ok()?, port))
}

fn is_taken(socket: &SocketAddr) -> bool {
    TcpListener::bind(socket).is_err()
}
