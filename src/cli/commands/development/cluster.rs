//! `zmesh cluster`: a local development cluster that runs until it is stopped.

use std::collections::BTreeMap;
use std::io::Write;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use serde::Serialize;
use zmesh::config::{Period, Preset};
use zmesh::transport::Kind;
use zmesh::{Address, Node, NodeId};
use zmesh_base::SmallMap;
use zmesh_base::origin::WebOrigin;
use zmesh_node::status::Status;

use super::local::{ClusterPlan, LocalCluster, LocalError};
use crate::cli::commands::node::serve;
use crate::cli::commands::operations::status::{ReplicaCells, print_groups};
use crate::cli::connect::cluster_file::{LocalNode, running_addresses};
use crate::cli::connect::secrets::{CLUSTER_SECRET, JOIN_TOKEN};
use crate::cli::connect::{client, development};
use crate::cli::output::failure::{Exit, Failure};
use crate::cli::output::{TableRow, terminal};
use crate::cli::{ClientAccess, Context, period_above_zero};

/// Port of a new cluster's first node, if it is free. Client commands connect to it by default.
const FIRST_PORT: u16 = 7_700;
/// Timeout of a status request.
const REPLY_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval between polls for a leader.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Subcommands of `zmesh cluster`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Start a new cluster, or restart the stopped nodes of an existing one.
    Start(StartArgs),
    /// Stop all nodes; their data is kept for the next `start`.
    Stop(StopArgs),
    /// Show each node's process, role, term, commit index, lag and ports.
    Status(DirArgs),
    /// Kill one node with SIGKILL to simulate a crash; `start` restarts it.
    Kill(KillArgs),
    /// Print the addresses of the running nodes, as a value for ZMESH_CONNECT.
    Addresses(DirArgs),
}

/// Selects the cluster.
#[derive(Debug, clap::Args)]
pub(crate) struct DirArgs {
    /// Directory of the cluster.
    #[arg(long, env = "ZMESH_CLUSTER_DIR", value_name = "DIR")]
    #[arg(default_value = development::DEFAULT_DIR)]
    dir: PathBuf,
}

/// Arguments of `zmesh cluster start`.
#[derive(Debug, clap::Args)]
pub(crate) struct StartArgs {
    #[command(flatten)]
    dir: DirArgs,
    /// Number of nodes in a new cluster; 2f+1 nodes tolerate f failures [default: 3].
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..=99))]
    nodes: Option<u16>,
    /// Open the console and the HTTP, Redis, NATS and ZeroMQ ports of every node, on loopback.
    ///
    /// The cluster remembers this until --ports=false. A change restarts the running nodes.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "true")]
    ports: Option<bool>,
    /// Origin whose web pages may connect to the NATS ports, such as `http://localhost:8000`; may be
    /// repeated.
    ///
    /// The cluster remembers this until --ports=false, or until other origins are given.
    #[arg(long, value_name = "ORIGIN", value_delimiter = ',', requires = "ports")]
    nats_origin: Option<Vec<WebOrigin>>,
    /// Mesh name of a new cluster.
    #[arg(long, env = "ZMESH_CLUSTER", value_name = "NAME", default_value = "zmesh")]
    cluster: String,
    /// Failure detection preset of a new cluster.
    #[arg(long, value_name = "PRESET", default_value = "low-latency")]
    preset: Preset,
    /// Transport of a new cluster: native, or libzmq with its I/O thread [default: native].
    #[arg(long, env = "ZMESH_TRANSPORT", value_name = "KIND", value_enum)]
    transport: Option<Kind>,
    /// Time to wait for the nodes to become ready and elect a leader.
    #[arg(long, value_name = "DURATION", default_value = "15s", value_parser = period_above_zero)]
    timeout: Period,
}

/// Arguments of `zmesh cluster stop`.
#[derive(Debug, clap::Args)]
pub(crate) struct StopArgs {
    #[command(flatten)]
    dir: DirArgs,
    /// Time to wait for a graceful shutdown before killing the nodes.
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = period_above_zero)]
    timeout: Period,
}

/// Arguments of `zmesh cluster kill`.
#[derive(Debug, clap::Args)]
pub(crate) struct KillArgs {
    /// Name of the node, or `leader`.
    #[arg(value_name = "NODE")]
    target: NodeId,
    #[command(flatten)]
    dir: DirArgs,
}

/// Runs `zmesh cluster`.
pub(crate) async fn run(command: &Command, context: &Context) -> Result<(), Failure> {
    match command {
        Command::Addresses(args) => addresses(args, context),
        Command::Kill(args) => kill(args, context).await,
        Command::Start(args) => start(args, context).await,
        Command::Status(args) => {
            let cluster = LocalCluster::open_read_only(&args.dir)?;
            let statuses = fetch_statuses(&cluster).await?;
            print_nodes(&cluster, &statuses, context)?;
            print_groups(statuses.values(), context.out)?;
            print_ports(&cluster, context)
        }
        Command::Stop(args) => stop(args, context).await,
    }
}

async fn start(args: &StartArgs, context: &Context) -> Result<(), Failure> {
    let dir = &args.dir.dir;
    let mut cluster = match LocalCluster::open(dir, false) {
        Err(LocalError::Missing { .. }) => {
            let nodes = args.nodes.unwrap_or(3);
            let plan = ClusterPlan {
                cluster: args.cluster.clone(),
                nodes,
                preset: args.preset,
                first_port: Some(FIRST_PORT),
                transport: args.transport,
                sync: None,
                read_leases: false,
                peers_max: None,
                admin: None,
            };
            LocalCluster::create(dir, &plan, false)?
        }
        opened => opened?,
    };
    let node_count = cluster.nodes().len();
    if let Some(nodes) = args.nodes.filter(|nodes| usize::from(*nodes) != node_count) {
        let message =
            format!("the cluster in {} has {node_count} nodes, not {nodes}", dir.display());
        return Err(Failure::new(Exit::Refused, message).next("omit --nodes, or use another --dir"));
    }
    warn_of_ignored_variables();
    let origins =
        args.nats_origin.as_ref().map(|all| all.iter().map(|it| it.as_str().to_owned()).collect());
    cluster.assign_ports(args.ports, origins, args.timeout.0).await?;
    progress(&format!("starting {node_count} nodes"));
    cluster.start(args.timeout.0).await?;
    tracing::info!(name = cluster.name(), dir = %cluster.dir().display(), "cluster is running");
    progress("waiting for a leader");
    let statuses = elected(&cluster, args.timeout.0).await?;
    warn_of_addresses(&cluster);
    // A closed stdout is no reason to stop the running cluster.
    let printed =
        print_nodes(&cluster, &statuses, context).and_then(|()| print_ports(&cluster, context));
    cluster.detach();
    printed
}

/// The nodes do not inherit the variables of `zmesh serve`, because one value cannot suit them all.
fn warn_of_ignored_variables() {
    let serve = <serve::Args as clap::Args>::augment_args(clap::Command::new("serve"));
    let names = serve.get_arguments().filter_map(|arg| arg.get_env()?.to_str());
    let names = names.chain([CLUSTER_SECRET, JOIN_TOKEN]);
    let ignored = names.filter(|name| *name != "ZMESH_CLUSTER" && !name.starts_with("ZMESH_LOG"));
    for name in ignored.filter(|name| std::env::var_os(name).is_some_and(|it| !it.is_empty())) {
        let remedy = match name {
            "ZMESH_HTTP" | "ZMESH_NATS" | "ZMESH_NATS_WEBSOCKET" | "ZMESH_REDIS" | "ZMESH_ZMQ" => {
                "--ports opens that port"
            }
            "ZMESH_NATS_ORIGINS" => "use --nats-origin",
            _ => "each node has its settings in its zmesh.toml",
        };
        tracing::warn!("a development cluster ignores {name}: {remedy}");
    }
}

/// Says what clients need if they do not find this cluster by themselves.
fn warn_of_addresses(cluster: &LocalCluster) {
    let found = development::directory().map(|dir| dir.canonicalize().unwrap_or(dir));
    let is_default = cluster.nodes()[0].address == Address::tcp("127.0.0.1", FIRST_PORT);
    if !found.map_or(is_default, |dir| dir == cluster.dir()) {
        let dir = cluster.dir().display();
        tracing::warn!("client commands need: export ZMESH_CLUSTER_DIR={dir}");
    }
    if !is_default {
        tracing::warn!(
            "the default ports were in use; programs, and commands in other directories, need: \
             export ZMESH_CONNECT={}",
            joined(&running_addresses(cluster.nodes()))
        );
    }
    if cluster.name() != "zmesh" {
        tracing::warn!("programs need: export ZMESH_CLUSTER={}", cluster.name());
    }
}

fn addresses(args: &DirArgs, context: &Context) -> Result<(), Failure> {
    // These are for a client, which also finds a cluster above its directory.
    let found =
        development::directory().filter(|_| args.dir.as_os_str() == development::DEFAULT_DIR);
    let cluster = LocalCluster::open_read_only(found.as_ref().unwrap_or(&args.dir))?;
    let addresses = running_addresses(cluster.nodes());
    if addresses.is_empty() {
        Err(Failure::new(Exit::Refused, "no node is running").next("run: zmesh cluster start"))
    } else if context.out.is_json() {
        context.out.json(&serde_json::json!({ "addresses": addresses }))
    } else {
        context.out.text(&joined(&addresses))
    }
}

fn joined(addresses: &[Address]) -> String {
    addresses.iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
}

/// Prints a progress message if standard error is a terminal.
fn progress(text: &str) {
    let mut stderr = terminal::stderr();
    if stderr.is_terminal() {
        // Progress output is best effort.
        drop(writeln!(stderr, "{text} ..."));
    }
}

/// Waits for a leader, and returns the status of every node that responds.
async fn elected(
    cluster: &LocalCluster,
    within: Duration,
) -> Result<SmallMap<NodeId, Status>, Failure> {
    let node = observer(cluster)?;
    let elected = async {
        loop {
            let statuses = survey(cluster, &node).await;
            if client::leader(&statuses).is_some() {
                return statuses;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    let statuses = tokio::time::timeout(within, elected).await;
    node.stop().await;
    statuses.map_err(|_| {
        let message = format!("no leader was elected within {within:?}; the nodes were stopped");
        Failure::new(Exit::Unreachable, message)
            .next(format!("see the logs in {}", cluster.dir().display()))
    })
}

/// Returns the status of every node that responds.
async fn fetch_statuses(cluster: &LocalCluster) -> Result<SmallMap<NodeId, Status>, Failure> {
    let node = observer(cluster)?;
    let statuses = survey(cluster, &node).await;
    node.stop().await;
    Ok(statuses)
}

fn observer(cluster: &LocalCluster) -> Result<Node, Failure> {
    let addresses = running_addresses(cluster.nodes());
    client::start(cluster.name(), &addresses, &ClientAccess::default())
}

async fn survey(cluster: &LocalCluster, node: &Node) -> SmallMap<NodeId, Status> {
    let running = cluster.nodes().iter().filter(|node| node.pid().is_some());
    let running: Vec<_> = running.map(|node| node.id.clone()).collect();
    client::survey(node, running, REPLY_TIMEOUT).await
}

async fn stop(args: &StopArgs, context: &Context) -> Result<(), Failure> {
    let mut cluster = LocalCluster::open(&args.dir.dir, false)?;
    let killed = cluster.stop(args.timeout.0).await?;
    for id in &killed {
        tracing::warn!(%id, "did not stop in time and was killed");
    }
    print_nodes(&cluster, &SmallMap::new(), context)
}

async fn kill(args: &KillArgs, context: &Context) -> Result<(), Failure> {
    let mut cluster = LocalCluster::open(&args.dir.dir, false)?;
    let id = match args.target.as_str() {
        "leader" => leader(&cluster).await?,
        _ => args.target.clone(),
    };
    if !cluster.kill(&id).await? {
        return Err(Failure::new(Exit::Refused, format!("node {id} is not running"))
            .next("start it: zmesh cluster start"));
    }
    if context.out.is_json() {
        context.out.json(&serde_json::json!({ "killed": id }))
    } else {
        context.out.text(&format!("killed {id}"))
    }
}

/// Returns the current leader.
async fn leader(cluster: &LocalCluster) -> Result<NodeId, Failure> {
    let statuses = fetch_statuses(cluster).await?;
    let leader = client::leader(&statuses).map(|(leader, _)| leader);
    leader.ok_or_else(|| {
        let all_stopped = cluster.nodes().iter().all(|node| node.pid().is_none());
        let next = if all_stopped {
            "no node is running: zmesh cluster start"
        } else {
            "check the nodes: zmesh cluster status"
        };
        Failure::new(Exit::Refused, "the cluster has no leader").next(next)
    })
}

/// One node, as `start`, `stop` and `status` print it.
#[derive(Debug, Serialize)]
struct NodeRecord {
    node: NodeId,
    address: Address,
    pid: Option<u32>,
    /// `running`, `stopped`, or `silent` if the process is running but does not respond.
    state: &'static str,
    /// The node's status, if it responds.
    status: Option<Status>,
    /// The addresses of its client ports, named as in the ready line.
    ports: BTreeMap<String, SocketAddr>,
}

impl NodeRecord {
    fn of(node: &LocalNode, status: Option<&Status>) -> Self {
        let pid = node.pid();
        let state = match (pid, status) {
            (Some(_), Some(_)) => "running",
            (Some(_), None) => "silent",
            (None, _) => "stopped",
        };
        let id = node.id.clone();
        let address = node.address.clone();
        Self { node: id, address, pid, state, status: status.cloned(), ports: node.ports.clone() }
    }
}

impl TableRow for NodeRecord {
    const COLUMNS: &'static [&'static str] =
        &["node", "address", "pid", "state", "role", "term", "commit", "in sync", "lag"];

    fn cells(&self) -> Vec<String> {
        let pid = self.pid.map_or_else(|| "-".to_owned(), |pid| pid.to_string());
        let replica =
            self.status.as_ref().map_or_else(|| ReplicaCells::none("-"), ReplicaCells::of);
        let node = self.node.to_string();
        let address = self.address.to_string();
        let ReplicaCells { role, term, commit, in_sync, lag, .. } = replica;
        vec![node, address, pid, self.state.to_owned(), role, term, commit, in_sync, lag]
    }
}

fn print_nodes(
    cluster: &LocalCluster,
    statuses: &SmallMap<NodeId, Status>,
    context: &Context,
) -> Result<(), Failure> {
    let nodes = cluster.nodes().iter();
    let records: Vec<_> = nodes.map(|node| NodeRecord::of(node, statuses.get(&node.id))).collect();
    context.out.table_or_json(&records)
}

/// The client ports of one node, as the URLs that clients accept.
#[derive(Debug, Serialize)]
struct PortsRow<'a>(&'a LocalNode);

impl TableRow for PortsRow<'_> {
    const COLUMNS: &'static [&'static str] =
        &["node", "console, http", "redis", "nats", "websocket", "zeromq"];

    fn cells(&self) -> Vec<String> {
        let schemes = [
            ("http", "http"),
            ("redis", "redis"),
            ("nats", "nats"),
            ("nats-websocket", "ws"),
            ("zmq", "tcp"),
        ];
        let urls = schemes.map(|(name, scheme)| {
            self.0.ports.get(name).map_or_else(|| "-".to_owned(), |at| format!("{scheme}://{at}"))
        });
        std::iter::once(self.0.id.to_string()).chain(urls).collect()
    }
}

/// Prints the ports of the running nodes. JSON has them in each node's record instead.
fn print_ports(cluster: &LocalCluster, context: &Context) -> Result<(), Failure> {
    let open = cluster.nodes().iter().filter(|node| !node.ports.is_empty() && node.pid().is_some());
    let rows: Vec<_> = open.map(PortsRow).collect();
    if rows.is_empty() || context.out.is_json() {
        return Ok(());
    }
    context.out.text("")?;
    context.out.table_or_json(&rows)
}

impl From<LocalError> for Failure {
    fn from(error: LocalError) -> Self {
        let (exit, next) = match &error {
            LocalError::Busy { .. } => (Exit::Refused, Some("retry when it has finished")),
            LocalError::Config(_) | LocalError::Name(_) => (Exit::Usage, None),
            LocalError::Exists { .. } | LocalError::Occupied { .. } => {
                (Exit::Refused, Some("choose another directory with --dir"))
            }
            LocalError::NoNode { .. } => (Exit::Refused, Some("see `zmesh cluster status`")),
            LocalError::Missing { .. } => (
                Exit::Refused,
                Some("start one: zmesh cluster start, or specify its directory with --dir DIR"),
            ),
            LocalError::ReadyTimeout { .. } | LocalError::Unkillable { .. } => {
                (Exit::Unreachable, None)
            }
            LocalError::State { .. } => (Exit::Corrupt, None),
            LocalError::Exited { .. }
            | LocalError::Io { .. }
            | LocalError::Keys(_)
            | LocalError::NoPort
            | LocalError::NotReady { .. }
            | LocalError::Output { .. }
            | LocalError::Signal { .. } => (Exit::Refused, None),
        };
        let failure = Self::from_error(exit, &error);
        match next {
            Some(step) => failure.next(step),
            None => failure,
        }
    }
}
