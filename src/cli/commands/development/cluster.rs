//! `zmesh cluster`: a local development cluster that runs until it is stopped.

use std::collections::BTreeMap;
use std::io::Write;
use std::path::PathBuf;
use std::time::Duration;

use serde::Serialize;
use zmesh::config::{Period, Preset};
use zmesh::status::Status;
use zmesh::transport::Kind;
use zmesh::{Address, Node, NodeId};

use super::local::{ClusterPlan, LocalCluster, LocalError, LocalNode};
use crate::cli::commands::operations::status::{ReplicaCells, print_groups};
use crate::cli::connect::client;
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
    /// Show each node's process, role, term, commit index and lag.
    Status(DirArgs),
    /// Kill one node with SIGKILL to simulate a crash; `start` restarts it.
    Kill(KillArgs),
}

/// Selects the cluster.
#[derive(Debug, clap::Args)]
pub(crate) struct DirArgs {
    /// Directory of the cluster.
    #[arg(long, env = "ZMESH_CLUSTER_DIR", value_name = "DIR", default_value = "zmesh-cluster")]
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
    /// Mesh name of a new cluster.
    #[arg(long, env = "ZMESH_CLUSTER", value_name = "NAME", default_value = "zmesh")]
    cluster: String,
    /// Failure detection preset of a new cluster.
    #[arg(long, value_name = "PRESET", default_value = "low-latency")]
    preset: Preset,
    /// Transport of a new cluster: native, or libzmq with its I/O thread [default: native].
    #[arg(long, value_name = "KIND", value_enum)]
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
        Command::Kill(args) => kill(args, context).await,
        Command::Start(args) => start(args, context).await,
        Command::Status(args) => {
            let cluster = LocalCluster::open_read_only(&args.dir)?;
            let statuses = fetch_statuses(&cluster).await?;
            print_nodes(&cluster, &statuses, context)?;
            print_groups(statuses.values(), context.out)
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
    progress(&format!("starting {node_count} nodes"));
    cluster.start(args.timeout.0).await?;
    tracing::info!(name = cluster.name(), dir = %cluster.dir().display(), "cluster is running");
    progress("waiting for a leader");
    let statuses = elected(&cluster, args.timeout.0).await?;
    let first = &cluster.nodes()[0].address;
    if *first != Address::tcp("127.0.0.1", FIRST_PORT) {
        let addresses: Vec<_> =
            cluster.nodes().iter().map(|node| node.address.to_string()).collect();
        tracing::warn!("client commands need: export ZMESH_CONNECT={}", addresses.join(","));
    }
    // A closed stdout is no reason to stop the running cluster.
    let printed = print_nodes(&cluster, &statuses, context);
    cluster.detach();
    printed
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
) -> Result<BTreeMap<NodeId, Status>, Failure> {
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
async fn fetch_statuses(cluster: &LocalCluster) -> Result<BTreeMap<NodeId, Status>, Failure> {
    let node = observer(cluster)?;
    let statuses = survey(cluster, &node).await;
    node.stop().await;
    Ok(statuses)
}

fn observer(cluster: &LocalCluster) -> Result<Node, Failure> {
    let addresses: Vec<_> = cluster.nodes().iter().map(|node| node.address.clone()).collect();
    client::start(cluster.name(), &addresses, &ClientAccess::default())
}

async fn survey(cluster: &LocalCluster, node: &Node) -> BTreeMap<NodeId, Status> {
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
    print_nodes(&cluster, &BTreeMap::new(), context)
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
}

impl NodeRecord {
    fn of(node: &LocalNode, status: Option<&Status>) -> Self {
        let pid = node.pid();
        let state = match (pid, status) {
            (Some(_), Some(_)) => "running",
            (Some(_), None) => "silent",
            (None, _) => "stopped",
        };
        let (id, address) = (node.id.clone(), node.address.clone());
        Self { node: id, address, pid, state, status: status.cloned() }
    }
}

impl TableRow for NodeRecord {
    const COLUMNS: &'static [&'static str] =
        &["node", "address", "pid", "state", "role", "term", "commit", "in sync", "lag"];

    fn cells(&self) -> Vec<String> {
        let pid = self.pid.map_or_else(|| "-".to_owned(), |pid| pid.to_string());
        let replica =
            self.status.as_ref().map_or_else(|| ReplicaCells::none("-"), ReplicaCells::of);
        let (node, address) = (self.node.to_string(), self.address.to_string());
        let ReplicaCells { role, term, commit, in_sync, lag, .. } = replica;
        vec![node, address, pid, self.state.to_owned(), role, term, commit, in_sync, lag]
    }
}

fn print_nodes(
    cluster: &LocalCluster,
    statuses: &BTreeMap<NodeId, Status>,
    context: &Context,
) -> Result<(), Failure> {
    let nodes = cluster.nodes().iter();
    let records: Vec<_> = nodes.map(|node| NodeRecord::of(node, statuses.get(&node.id))).collect();
    context.out.table_or_json(&records)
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
