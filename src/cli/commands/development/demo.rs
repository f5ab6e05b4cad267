//! `zmesh demo`: starts three processes, kills the leader under write load, and counts lost writes.
//! With `--sites` it demonstrates two sites instead.
//!
//! The processes run `zmesh serve` from this binary in an attached [`LocalCluster`], so they exit
//! with the demo however it ends. This process is a node without a listen address and acts as an
//! ordinary client.

use std::path::PathBuf;
use std::time::Duration;

use load::Load;
use report::{DemoSummary, Reporter, millis};
use serde_json::json;
use zmesh::config::Preset;
use zmesh::transport::Kind;
use zmesh::{Address, ErrorCode, Node, NodeId};
use zmesh_base::Clock;
use zmesh_node::status::Follower;

use super::local::{ClusterPlan, LocalCluster, flush_disk};
use crate::cli::connect::client;
use crate::cli::output::failure::{Exit, Failure};
use crate::cli::{ClientAccess, Context, interrupted};

mod load;
mod report;
mod sites;

/// Timeout of a step that normally takes about a second.
const STEP_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval between status polls.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Timeout of a status request.
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);
/// Default writes per second across all writers.
const RATE: u32 = 1_000;

/// Arguments of `zmesh demo`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Demonstrate two sites instead: a shop linked to a cloud, and what each can do during a
    /// partition.
    #[arg(long, conflicts_with_all = ["seconds", "kills", "writers", "rate", "value_bytes"])]
    sites: bool,
    /// Number of nodes per site; an odd number of at least 3 survives the loss of its leader.
    #[arg(long, value_name = "COUNT", default_value_t = 3, value_parser = clap::value_parser!(u16).range(3..=9))]
    nodes: u16,
    /// Directory for data and logs, kept afterwards [default: a temporary directory].
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Transport: native, or libzmq with its I/O thread [default: native].
    #[arg(long, env = "ZMESH_TRANSPORT", value_name = "KIND", value_enum)]
    transport: Option<Kind>,
    /// Seconds of load before each kill, and again before the dead node is restarted.
    #[arg(long, value_name = "SECONDS", default_value = "2", value_parser = seconds)]
    seconds: Duration,
    /// Number of times to kill the leader.
    #[arg(long, value_name = "COUNT", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=1000))]
    kills: u16,
    /// Number of concurrent writers.
    #[arg(long, value_name = "COUNT", default_value_t = 8, value_parser = clap::value_parser!(u16).range(1..=1024))]
    writers: u16,
    /// Maximum writes per second across all writers.
    #[arg(long, value_name = "COUNT", default_value_t = RATE, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    rate: u32,
    /// Size of each value in bytes.
    #[arg(long, value_name = "COUNT", default_value_t = 128, value_parser = clap::value_parser!(u32).range(0..=1_048_576))]
    value_bytes: u32,
}

/// Parses a number of seconds, which may be fractional.
fn seconds(text: &str) -> Result<Duration, String> {
    let seconds = text.parse::<f64>().ok().and_then(|it| Duration::try_from_secs_f64(it).ok());
    match seconds {
        Some(seconds) if !seconds.is_zero() && seconds <= Duration::from_secs(86_400) => {
            Ok(seconds)
        }
        Some(_) | None => Err("expected seconds above 0 and up to a day, such as 2 or 0.5".into()),
    }
}

/// Runs the demo until it finishes or is interrupted.
pub(crate) async fn run(args: &Args, context: &Context) -> Result<(), Failure> {
    let interval = interval(args)?;
    let temporary = match &args.dir {
        Some(_) => None,
        None => Some(tempfile::tempdir().map_err(|error| {
            Failure::new(Exit::Refused, format!("cannot create a temporary directory: {error}"))
        })?),
    };
    let dir = args.dir.as_deref().or_else(|| temporary.as_ref().map(tempfile::TempDir::path));
    let dir = dir.expect("either --dir or a temporary directory is set").to_owned();
    flush_disk(&dir).await;
    if args.sites {
        return tokio::select! {
            result = sites::demonstrate(&dir, args.nodes, context) => result,
            () = interrupted() => Err(killed()),
        };
    }
    let plan = ClusterPlan {
        cluster: "demo".to_owned(),
        nodes: args.nodes,
        preset: Preset::LowLatency,
        first_port: None,
        transport: args.transport,
        sync: None,
        read_leases: false,
        peers_max: None,
        admin: None,
    };
    let cluster = LocalCluster::create(&dir, &plan, true)?;
    // On every exit path, the cluster is dropped first, which kills its processes. The temporary
    // directory is removed afterwards.
    tokio::select! {
        result = demonstrate(args, interval, cluster, context) => result,
        () = interrupted() => Err(killed()),
    }
}

fn killed() -> Failure {
    Failure::new(Exit::Refused, "interrupted; the nodes were killed")
}

/// Returns the interval between one writer's writes. A long interval would hide the failover, so it
/// is rejected.
fn interval(args: &Args) -> Result<Duration, Failure> {
    let interval = Duration::from_secs(1) * u32::from(args.writers) / args.rate;
    if interval <= INTERVAL_MAX {
        return Ok(interval);
    }
    let message =
        format!("each of {} writers would write only once every {interval:?}", args.writers);
    Err(Failure::new(Exit::Usage, message).next("increase --rate or use fewer --writers"))
}

/// Maximum interval between one writer's writes.
const INTERVAL_MAX: Duration = Duration::from_secs(1);

async fn demonstrate(
    args: &Args,
    interval: Duration,
    mut cluster: LocalCluster,
    context: &Context,
) -> Result<(), Failure> {
    let clock = Clock::start();
    let report = Reporter::new(context.out, clock);
    let count = args.nodes;
    report.event("start", &format!("starting {count} nodes"), json!({ "nodes": count }))?;
    cluster.start(STEP_TIMEOUT).await?;
    let addresses: Vec<Address> = cluster.nodes().iter().map(|node| node.address.clone()).collect();
    let node = client::start(cluster.name(), &addresses, &ClientAccess::default())?;
    let mut demo =
        FailoverDemo { node, cluster, report, failovers: Vec::new(), catch_ups: Vec::new() };
    demo.leader(0).await?;

    let plan = load::LoadPlan {
        writers: args.writers,
        interval,
        value_bytes: usize::try_from(args.value_bytes).unwrap_or(usize::MAX),
    };
    let began = report.now();
    let load = Load::start(&demo.node, clock, plan);
    let writers = args.writers;
    report.event("load", &format!("starting {writers} writers"), json!({ "writers": writers }))?;
    for _ in 0..args.kills {
        demo.lose_leader(&load, args.seconds).await?;
    }
    let record = load.stop().await;
    let loaded = report.now() - began;
    let acknowledged = record.acknowledged();
    let text = format!("load stopped; verifying {acknowledged} acknowledged writes");
    report.event("verify", &text, json!({ "acknowledged": acknowledged }))?;
    let lost = record.lost(&demo.node).await;
    let lost = lost.map_err(|reason| Failure::new(Exit::Unreachable, reason))?;
    let summary = DemoSummary::new(&record, loaded, lost, &demo.failovers, &demo.catch_ups);
    demo.node.stop().await;
    demo.cluster.stop(STEP_TIMEOUT).await?;
    report.event("stop", "all nodes have stopped", json!({}))?;
    report.result(&summary)?;
    match lost {
        0 => Ok(()),
        lost => {
            let message = format!("{lost} acknowledged writes were lost");
            Err(Failure::coded(Exit::Corrupt, ErrorCode::Corrupt, message)
                .next("this must never happen: run again with --dir and keep the directory"))
        }
    }
}

/// The cluster and the measurements.
struct FailoverDemo {
    node: Node,
    cluster: LocalCluster,
    report: Reporter,
    failovers: Vec<Duration>,
    catch_ups: Vec<Duration>,
}

impl FailoverDemo {
    /// Kills the leader under load, keeps the load running, and then restarts the node.
    async fn lose_leader(&mut self, load: &Load, seconds: Duration) -> Result<(), Failure> {
        tokio::time::sleep(seconds).await;
        let (victim, term) = self.find_leader(0).await?;
        let before = load.acknowledged();
        let killed = self.report.now();
        load.watch(killed);
        self.cluster.kill(&victim).await?;
        let text = format!("{victim} killed (SIGKILL) after {before} acknowledged writes");
        self.report.event("kill", &text, json!({ "node": victim, "acknowledged": before }))?;

        let first = tokio::time::timeout(STEP_TIMEOUT, load.first_after()).await;
        let first = first.map_err(|_| {
            timed_out("no write was acknowledged after the kill").adding(&self.cluster.log_tails())
        })?;
        let failover = first - killed;
        self.failovers.push(failover);
        let text = format!("writes are acknowledged again, {:.0} ms later", millis(failover));
        self.report.event("failover", &text, json!({ "failover_ms": millis(failover) }))?;
        self.leader(term + 1).await?;

        tokio::time::sleep(seconds).await;
        self.cluster.start(STEP_TIMEOUT).await?;
        let text = format!("{victim} restarted from its data directory");
        self.report.event("restart", &text, json!({ "node": victim }))?;
        let missed = load.acknowledged() - before;
        self.catch_up(&victim, missed).await
    }

    /// Waits for a leader in `term` or later, and reports it.
    async fn leader(&self, term: u64) -> Result<(), Failure> {
        let (leader, term) = self.find_leader(term).await?;
        let text = format!("{leader} leads in term {term}");
        self.report.event("leader", &text, json!({ "node": leader, "term": term }))
    }

    async fn find_leader(&self, term: u64) -> Result<(NodeId, u64), Failure> {
        let found = async {
            loop {
                let running = self.cluster.nodes().iter().filter(|node| node.pid().is_some());
                let running: Vec<_> = running.map(|node| node.id.clone()).collect();
                let statuses = client::survey(&self.node, running, REPLY_TIMEOUT).await;
                match client::leader(&statuses) {
                    Some((leader, leads_in)) if leads_in >= term => return (leader, leads_in),
                    Some(_) | None => tokio::time::sleep(POLL_INTERVAL).await,
                }
            }
        };
        tokio::time::timeout(STEP_TIMEOUT, found)
            .await
            .map_err(|_| timed_out("no leader was elected").adding(&self.cluster.log_tails()))
    }

    /// Waits until a restarted node has every entry that the leader had at the time of the restart.
    async fn catch_up(&mut self, restarted: &NodeId, missed: u64) -> Result<(), Failure> {
        let began = self.report.now();
        let caught_up = async {
            let mut target = None;
            loop {
                if let Some((last_index, follower)) = self.follower_progress(restarted).await {
                    let target = *target.get_or_insert(last_index);
                    if follower.active && follower.matched >= target {
                        return;
                    }
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        let caught_up = tokio::time::timeout(STEP_TIMEOUT, caught_up).await;
        caught_up.map_err(|_| {
            timed_out("the restarted node did not catch up").adding(&self.cluster.log_tails())
        })?;
        let took = self.report.now() - began;
        self.catch_ups.push(took);
        let text = format!(
            "{restarted} caught up on {missed} missed writes, {:.0} ms later",
            millis(took)
        );
        let fields = json!({ "node": restarted, "missed": missed, "catch_up_ms": millis(took) });
        self.report.event("caught_up", &text, fields)
    }

    /// Returns the leader's last index and its view of a follower.
    async fn follower_progress(&self, id: &NodeId) -> Option<(u64, Follower)> {
        let ids = self.cluster.nodes().iter().map(|node| node.id.clone());
        let statuses = client::survey(&self.node, ids, REPLY_TIMEOUT).await;
        let (leader, _) = client::leader(&statuses)?;
        let running = statuses.get(&leader)?.running()?;
        let follower = running.followers.iter().find(|follower| follower.node == *id)?;
        Some((running.last_index, follower.clone()))
    }
}

fn timed_out(what: &str) -> Failure {
    Failure::new(Exit::Unreachable, format!("{what} within {STEP_TIMEOUT:?}"))
        .next("run again with --dir and check the node logs in that directory")
}
