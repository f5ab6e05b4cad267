//! A local multi-process cluster: one `zmesh serve` process of this binary per node.
//!
//! A cluster is stored in a directory. `cluster.json` records its nodes and their processes, and
//! each node has a subdirectory with its configuration (`zmesh.toml`), log output (`log`) and data.
//! `cluster.json` is replaced atomically, so it can be read at any time; a lock file keeps two
//! commands from modifying one cluster concurrently.
//!
//! Processes are attached or detached. Attached processes (`zmesh demo`, tests) exit when the
//! [`LocalCluster`] is dropped. They also exit if this process dies, because their standard input
//! is a pipe from it. Detached processes (`zmesh cluster start`) keep running, but only once
//! [`LocalCluster::detach`] has been called. Until then, dropping the cluster kills them, so a
//! failed start leaves nothing behind.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, ExitStatus, Stdio};
use std::time::Duration;

use rustix::process::Signal;
use tokio::io::{AsyncBufReadExt, BufReader};
use zmesh::config::{ConfigError, KEY_FILES, PeerAddress, Preset, Settings, Sync, Written};
use zmesh::keys::{KeyFileError, PublicKey};
use zmesh::transport::Kind;
use zmesh::{Address, InvalidNodeId, NodeId};

use crate::cli::connect::cluster_file::{ClusterFile, LocalNode, STATE_FILE};
use crate::cli::process::Process;
use ports::PORTS;
use zmesh_base::SmallMap;

pub(crate) use flush::flush_disk;

mod flush;
mod keys;
mod ports;
#[cfg(test)]
mod tests;

const LOG_TAIL_BYTES: u64 = 2_048;
/// Time to wait for a process to exit after it was killed or closed its output.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);

/// The parameters of a new cluster.
#[derive(Clone, Debug)]
pub(crate) struct ClusterPlan {
    /// Name of the mesh.
    pub(crate) cluster: String,
    /// Number of nodes; they are named n1, n2, and so on.
    pub(crate) nodes: u16,
    /// The failure detection preset.
    pub(crate) preset: Preset,
    /// The first of a run of consecutive ports. If it is `None` or one of the ports is in use,
    /// random free ports are chosen.
    pub(crate) first_port: Option<u16>,
    /// The transport.
    pub(crate) transport: Option<Kind>,
    /// When writes are synced.
    pub(crate) sync: Option<Sync>,
    /// Whether read leases are enabled.
    pub(crate) read_leases: bool,
    /// Maximum number of peers per node.
    pub(crate) peers_max: Option<u32>,
    /// The only client key that may connect; `None` for unencrypted links.
    pub(crate) admin: Option<PublicKey>,
}

/// The parameters of one site in a multi-site setup.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SitePlan<'a> {
    /// Prefix of the node names; a number is appended.
    pub(crate) name_prefix: &'a str,
    /// The hubs that the nodes dial.
    pub(crate) uplinks: &'a [Address],
    /// How many of the nodes may act as hubs; `None` means all.
    pub(crate) hubs_max: Option<usize>,
}

/// A cluster of processes on this machine.
#[derive(Debug)]
pub(crate) struct LocalCluster {
    dir: PathBuf,
    program: PathBuf,
    state: ClusterFile,
    children: SmallMap<NodeId, Child>,
    attached: bool,
    /// The lock file; `None` if the cluster was opened read-only.
    _lock: Option<File>,
}

impl LocalCluster {
    /// Creates the files of a new cluster in `dir`, which is created if missing. Starts no
    /// processes.
    pub(crate) fn create(
        dir: &Path,
        plan: &ClusterPlan,
        attached: bool,
    ) -> Result<Self, LocalError> {
        Self::create_site(
            dir,
            plan,
            &SitePlan { name_prefix: "n", uplinks: &[], hubs_max: None },
            attached,
        )
    }

    /// Like [`create`](Self::create), for one of several sites.
    pub(crate) fn create_site(
        dir: &Path,
        plan: &ClusterPlan,
        site: &SitePlan<'_>,
        attached: bool,
    ) -> Result<Self, LocalError> {
        fs::create_dir_all(dir).map_err(|source| LocalError::io("create", dir, source))?;
        let dir = fs::canonicalize(dir).map_err(|source| LocalError::io("find", dir, source))?;
        let lock = lock(&dir)?;
        if dir.join(STATE_FILE).exists() {
            return Err(LocalError::Exists { dir });
        }
        let nodes = lay_out(&dir, plan, site)?;
        let state = ClusterFile { cluster: plan.cluster.clone(), nodes, origins: Vec::new() };
        let cluster = Self::new(dir, state, attached, Some(lock))?;
        cluster.save()?;
        Ok(cluster)
    }

    /// Opens an existing cluster in `dir`.
    pub(crate) fn open(dir: &Path, attached: bool) -> Result<Self, LocalError> {
        Self::load(dir, attached, |dir| lock(dir).map(Some))
    }

    /// Opens a cluster read-only. The state file is replaced atomically, so no lock is needed and
    /// other commands do not interfere.
    pub(crate) fn open_read_only(dir: &Path) -> Result<Self, LocalError> {
        Self::load(dir, false, |_| Ok(None))
    }

    fn load(
        dir: &Path,
        attached: bool,
        lock: impl FnOnce(&Path) -> Result<Option<File>, LocalError>,
    ) -> Result<Self, LocalError> {
        let path = dir.join(STATE_FILE);
        if !path.exists() {
            return Err(LocalError::Missing { dir: dir.to_owned() });
        }
        let dir = fs::canonicalize(dir).map_err(|source| LocalError::io("find", dir, source))?;
        let lock = lock(&dir)?;
        let text = fs::read(&path).map_err(|source| LocalError::io("read", &path, source))?;
        let state =
            ClusterFile::parse(&dir, &text).map_err(|source| LocalError::State { path, source })?;
        Self::new(dir, state, attached, lock)
    }

    fn new(
        dir: PathBuf,
        state: ClusterFile,
        attached: bool,
        lock: Option<File>,
    ) -> Result<Self, LocalError> {
        let program = std::env::current_exe()
            .map_err(|source| LocalError::io("find", Path::new("zmesh"), source))?;
        Ok(Self { dir, program, state, children: SmallMap::new(), attached, _lock: lock })
    }

    /// Starts every node that is not running, and returns once each has reported that it is ready.
    ///
    /// # Errors
    ///
    /// Fails for the first node that exits or is not ready within `within`. The error includes the
    /// tail of its log.
    pub(crate) async fn start(&mut self, within: Duration) -> Result<(), LocalError> {
        let stopped = self.state.nodes.iter().filter(|node| node.pid().is_none());
        let stopped: Vec<_> = stopped.map(|node| node.id.clone()).collect();
        // Spawn all nodes before waiting for any, because they may depend on each other.
        let mut outputs = Vec::new();
        for id in stopped {
            let stdout = self.spawn(&id)?;
            outputs.push((id, stdout));
        }
        self.save()?;
        for (id, stdout) in outputs {
            self.ready(&id, stdout, within).await?;
        }
        Ok(())
    }

    /// Sends SIGTERM to every node, and kills those that have not stopped within `within`. Returns
    /// the names of the killed nodes.
    pub(crate) async fn stop(&mut self, within: Duration) -> Result<Vec<NodeId>, LocalError> {
        let running: Vec<_> = self.state.nodes.iter().filter_map(running).collect();
        for (id, process) in &running {
            self.signal(id, process, Signal::TERM)?;
        }
        // Wait concurrently, so that all nodes share one deadline.
        let waits = running.iter().map(|(_, process)| process.ended(within));
        let ended = join(waits).await;
        let mut killed = Vec::new();
        for ((id, _), ended) in running.into_iter().zip(ended) {
            if !ended {
                self.kill(&id).await?;
                killed.push(id);
            }
        }
        for child in self.children.values_mut() {
            reap(child);
        }
        self.children.clear();
        Ok(killed)
    }

    /// Kills a node with SIGKILL, and returns whether it was running.
    pub(crate) async fn kill(&mut self, id: &NodeId) -> Result<bool, LocalError> {
        let Some((_, process)) = running(self.node(id)?) else { return Ok(false) };
        let was_running = self.signal(id, &process, Signal::KILL)?;
        if !process.ended(EXIT_TIMEOUT).await {
            return Err(LocalError::Unkillable { id: id.clone(), pid: process.pid });
        }
        if let Some(mut child) = self.children.remove(id) {
            reap(&mut child);
        }
        Ok(was_running)
    }

    /// Lets the processes keep running after this value is dropped.
    pub(crate) fn detach(mut self) {
        self.children.clear();
    }

    /// Returns the nodes in name order.
    pub(crate) fn nodes(&self) -> &[LocalNode] {
        &self.state.nodes
    }

    /// Name of the mesh.
    pub(crate) fn name(&self) -> &str {
        &self.state.cluster
    }

    /// Returns the cluster directory.
    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    fn node(&self, id: &NodeId) -> Result<&LocalNode, LocalError> {
        let node = self.state.nodes.iter().find(|node| node.id == *id);
        node.ok_or_else(|| LocalError::NoNode { id: id.clone() })
    }

    fn node_dir(&self, id: &NodeId) -> PathBuf {
        self.dir.join(id.as_str())
    }

    fn signal(&self, id: &NodeId, process: &Process, signal: Signal) -> Result<bool, LocalError> {
        process.signal(signal).map_err(|source| LocalError::Signal { id: id.clone(), source })
    }

    /// Starts the process of one node and returns its standard output.
    fn spawn(&mut self, id: &NodeId) -> Result<ChildStdout, LocalError> {
        let dir = self.node_dir(id);
        let log_path = dir.join("log");
        let log = File::options().create(true).append(true).open(&log_path);
        let log = log.map_err(|source| LocalError::io("open", &log_path, source))?;
        let mut command = Command::new(&self.program);
        command.arg("serve").arg("--config").arg(dir.join("zmesh.toml")).current_dir(&dir);
        command.args(self.node(id)?.ports.iter().map(|(name, at)| format!("--{name}={at}")));
        command.args(self.state.origins.iter().map(|origin| format!("--nats-origin={origin}")));
        // The nodes must not inherit this process's `ZMESH_` settings, except those for log output.
        for (name, _) in std::env::vars_os() {
            let text = name.to_string_lossy();
            if text.starts_with("ZMESH_") && !text.starts_with("ZMESH_LOG") {
                command.env_remove(&name);
            }
        }
        if self.attached {
            command.arg("--exit-with-parent").stdin(Stdio::piped());
        } else {
            command.arg("--development").stdin(Stdio::null());
        }
        // Use a separate process group, so that Ctrl-C reaches only the parent, which stops the
        // nodes.
        command.process_group(0).stdout(Stdio::piped()).stderr(log);
        let mut child =
            command.spawn().map_err(|source| LocalError::io("start", &self.program, source))?;
        let process = Process::of(child.id());
        let stdout = child.stdout.take().expect("standard output is piped");
        self.children.insert(id.clone(), child);
        let node = self.state.nodes.iter_mut().find(|node| node.id == *id);
        node.ok_or_else(|| LocalError::NoNode { id: id.clone() })?.process = process;
        Ok(stdout)
    }

    /// Waits for a node's `ready` line.
    async fn ready(
        &mut self,
        id: &NodeId,
        stdout: ChildStdout,
        within: Duration,
    ) -> Result<(), LocalError> {
        let failed = |source| LocalError::Output { id: id.clone(), source };
        let stdout = tokio::process::ChildStdout::from_std(stdout).map_err(failed)?;
        let mut line = String::new();
        let mut reader = BufReader::new(stdout);
        match tokio::time::timeout(within, reader.read_line(&mut line)).await {
            Ok(Ok(_)) if line.starts_with("ready ") => Ok(()),
            Ok(Ok(0)) => {
                let status = self.exit_description(id).await;
                Err(LocalError::Exited { id: id.clone(), status, log: self.log_tail(id) })
            }
            Ok(Ok(_)) => {
                let line = line.trim_end().to_owned();
                Err(LocalError::NotReady { id: id.clone(), line, log: self.log_tail(id) })
            }
            Ok(Err(source)) => Err(failed(source)),
            Err(_) => {
                Err(LocalError::ReadyTimeout { id: id.clone(), within, log: self.log_tail(id) })
            }
        }
    }

    /// Describes how a node exited after it closed its output.
    async fn exit_description(&mut self, id: &NodeId) -> String {
        if let Some((_, process)) = self.node(id).ok().and_then(running)
            && !process.ended(EXIT_TIMEOUT).await
        {
            return "closed its output".to_owned();
        }
        let status = self.children.get_mut(id).and_then(|child| child.try_wait().ok().flatten());
        status.as_ref().map_or_else(|| "exited".to_owned(), ExitStatus::to_string)
    }

    /// Returns the last log lines of each node, for an error message.
    pub(crate) fn log_tails(&self) -> String {
        let tail = |node: &LocalNode| {
            format!("the log of {} ends with:\n{}", node.id, self.log_tail(&node.id))
        };
        self.nodes().iter().map(tail).collect::<Vec<_>>().join("\n")
    }

    /// Returns the last log lines of a node.
    fn log_tail(&self, id: &NodeId) -> String {
        let tail = || -> io::Result<String> {
            let mut file = File::open(self.node_dir(id).join("log"))?;
            let length = file.metadata()?.len();
            file.seek(SeekFrom::Start(length.saturating_sub(LOG_TAIL_BYTES)))?;
            let mut bytes = Vec::new();
            file.take(LOG_TAIL_BYTES).read_to_end(&mut bytes)?;
            Ok(String::from_utf8_lossy(&bytes).trim().to_owned())
        };
        tail().unwrap_or_default()
    }

    /// Replaces `cluster.json`.
    fn save(&self) -> Result<(), LocalError> {
        let text = serde_json::to_vec_pretty(&self.state).expect("the state has string keys");
        replace(&self.dir, STATE_FILE, &text)
            .map_err(|source| LocalError::io("write", &self.dir.join(STATE_FILE), source))
    }
}

impl Drop for LocalCluster {
    fn drop(&mut self) {
        for child in self.children.values_mut() {
            reap(child);
        }
    }
}

/// Kills a child if it is still running and waits for it, which is quick after a kill.
fn reap(child: &mut Child) {
    // Both calls fail only if the child has already been reaped.
    let _ = child.kill();
    let _ = child.wait();
}

fn running(node: &LocalNode) -> Option<(NodeId, Process)> {
    let process = node.process.clone().filter(Process::is_running)?;
    Some((node.id.clone(), process))
}

/// Awaits a few futures concurrently on this task.
async fn join<F: Future>(futures: impl Iterator<Item = F>) -> Vec<F::Output> {
    let mut futures: Vec<_> = futures.map(Box::pin).collect();
    let mut outputs: Vec<Option<F::Output>> = futures.iter().map(|_| None).collect();
    std::future::poll_fn(|cx| {
        for (future, output) in futures.iter_mut().zip(&mut outputs) {
            if output.is_none()
                && let std::task::Poll::Ready(value) = future.as_mut().poll(cx)
            {
                *output = Some(value);
            }
        }
        if outputs.iter().all(Option::is_some) {
            std::task::Poll::Ready(())
        } else {
            std::task::Poll::Pending
        }
    })
    .await;
    outputs.into_iter().flatten().collect()
}

/// Chooses names and ports, and writes each node's configuration unless a directory is occupied.
fn lay_out(
    dir: &Path,
    plan: &ClusterPlan,
    site: &SitePlan<'_>,
) -> Result<Vec<LocalNode>, LocalError> {
    let held = ports::mesh_ports(plan.first_port, plan.nodes)?;
    let mut nodes = Vec::new();
    for (number, (_listener, port)) in (1..=plan.nodes).zip(&held) {
        let port = *port;
        let id = NodeId::new(&format!("{}{number}", site.name_prefix))?;
        let address = Address::tcp("127.0.0.1", port);
        if fs::read_dir(dir.join(id.as_str())).is_ok_and(|mut files| files.next().is_some()) {
            return Err(LocalError::Occupied { dir: dir.join(id.as_str()) });
        }
        nodes.push(LocalNode { id, address, process: None, ports: BTreeMap::new() });
    }
    for node_dir in nodes.iter().map(|node| dir.join(node.id.as_str())) {
        fs::create_dir_all(&node_dir)
            .map_err(|source| LocalError::io("create", &node_dir, source))?;
    }
    if let Some(admin) = plan.admin {
        keys::generate(dir, &mut nodes, admin)?;
    }
    for (number, node) in nodes.iter().enumerate() {
        let node_dir = dir.join(node.id.as_str());
        let is_hub = site.hubs_max.is_none_or(|max| number < max);
        let text = configuration(node, &nodes, plan, site.uplinks, is_hub)?;
        replace(&node_dir, "zmesh.toml", text.as_bytes())
            .map_err(|source| LocalError::io("write", &node_dir, source))?;
    }
    Ok(nodes)
}

/// Renders the configuration file of one node.
fn configuration(
    node: &LocalNode,
    all: &[LocalNode],
    plan: &ClusterPlan,
    uplinks: &[Address],
    is_hub: bool,
) -> Result<String, LocalError> {
    let others = all.iter().filter(|other| other.id != node.id);
    let mut settings = Settings::default();
    settings.node.id = Some(node.id.clone());
    settings.node.cluster = Some(plan.cluster.clone());
    settings.node.bind = Some(node.address.clone().with_key(None));
    settings.node.key_file = plan.admin.map(|_| PathBuf::from(KEY_FILES[0]));
    let peer = |other: &LocalNode| PeerAddress {
        node: plan.admin.map(|_| other.id.clone()),
        address: other.address.clone(),
    };
    settings.node.peers = Some(others.map(peer).collect());
    settings.limits.uplinks_max = (!is_hub).then_some(0);
    settings.limits.peers_max = plan.peers_max;
    settings.node.uplinks = (!uplinks.is_empty()).then(|| uplinks.to_vec());
    settings.node.transport = plan.transport;
    settings.heartbeat.preset = Some(plan.preset);
    settings.replica.sync = plan.sync;
    settings.replica.read_leases = plan.read_leases.then_some(true);
    // Relative to the node's working directory, so that the cluster directory can be moved or
    // copied.
    settings.replica.data_dir = Some(PathBuf::from("data"));
    settings.replica.members = Some(all.iter().map(|node| node.id.clone()).collect());
    Ok(Written::from(settings).resolve()?.to_toml())
}

/// Replaces a file atomically.
fn replace(dir: &Path, name: &str, content: &[u8]) -> io::Result<()> {
    let mut file = tempfile::NamedTempFile::new_in(dir)?;
    file.write_all(content)?;
    file.as_file().sync_all()?;
    file.persist(dir.join(name))?;
    File::open(dir)?.sync_all()
}

fn lock(dir: &Path) -> Result<File, LocalError> {
    let path = dir.join("cluster.lock");
    let file = File::options().create(true).truncate(false).write(true).open(&path);
    let file = file.map_err(|source| LocalError::io("open", &path, source))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(fs::TryLockError::WouldBlock) => Err(LocalError::Busy { dir: dir.to_owned() }),
        Err(fs::TryLockError::Error(source)) => Err(LocalError::io("lock", &path, source)),
    }
}

/// Why a local cluster could not be started, changed or stopped.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LocalError {
    /// Another command is modifying this cluster. Nothing was done.
    #[error("another command is modifying the cluster in {}", dir.display())]
    Busy { dir: PathBuf },
    /// The plan results in an invalid configuration. Nothing was started.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The process exited before it was ready.
    #[error("node {id} did not start ({status}){}", quoted(log))]
    Exited { id: NodeId, status: String, log: String },
    /// The directory already contains a cluster. Nothing was done.
    #[error("a cluster already exists in {}", dir.display())]
    Exists { dir: PathBuf },
    /// A file or a directory could not be used.
    #[error("cannot {what} {}", path.display())]
    Io { what: &'static str, path: PathBuf, source: io::Error },
    /// The keys of the nodes could not be written. Nothing was started.
    #[error(transparent)]
    Keys(#[from] KeyFileError),
    /// There is no cluster in the directory.
    #[error("there is no cluster in {}", dir.display())]
    Missing { dir: PathBuf },
    /// A name is not a valid node id.
    #[error(transparent)]
    Name(#[from] InvalidNodeId),
    /// The cluster has no node of this name.
    #[error("the cluster has no node {id}")]
    NoNode { id: NodeId },
    /// No free port was found.
    #[error("no free port between {} and {}", PORTS.start, PORTS.end)]
    NoPort,
    /// The process printed something other than the `ready` line.
    #[error("node {id} printed {line:?} instead of its ready line{}", quoted(log))]
    NotReady { id: NodeId, line: String, log: String },
    /// A node's directory has files that belong to something else. Nothing was overwritten.
    #[error("{} is not empty, so a new cluster cannot use it", dir.display())]
    Occupied { dir: PathBuf },
    /// The output of a process cannot be read.
    #[error("cannot read the output of node {id}")]
    Output { id: NodeId, source: io::Error },
    /// A signal could not be sent.
    #[error("cannot signal node {id}")]
    Signal { id: NodeId, source: io::Error },
    /// The process was not ready in time.
    #[error("node {id} was not ready within {within:?}{}", quoted(log))]
    ReadyTimeout { id: NodeId, within: Duration, log: String },
    /// `cluster.json` cannot be parsed.
    #[error("cannot parse {}", path.display())]
    State { path: PathBuf, source: serde_json::Error },
    /// A killed process has not exited, probably because it is blocked on a disk or a debugger.
    #[error("node {id} (process {pid}) was killed but has not exited")]
    Unkillable { id: NodeId, pid: u32 },
}

impl LocalError {
    fn io(what: &'static str, path: &Path, source: io::Error) -> Self {
        Self::Io { what, path: path.to_owned(), source }
    }
}

fn quoted(log: &str) -> String {
    if log.is_empty() {
        "; it logged nothing".to_owned()
    } else {
        format!("; its log ends with:\n{log}")
    }
}
