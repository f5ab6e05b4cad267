//! `zmesh bench`: measures the latency, throughput and resource use of a mesh or cluster against a
//! baseline.
//!
//! It starts a local multi-process cluster, unless `--connect` names a running one. The clients run
//! in this process, so on a small machine they compete with the members for CPU time.

use std::path::PathBuf;
use std::time::Duration;

use baseline::Baseline;
use plot::Panel;
use report::BenchReport;
use schedule::BenchSchedule;
use serde::Serialize;
use work::{BenchPlan, RunningLoad, STAMP_BYTES};
use zmesh::__private::report::usage::{self, Machine};
use zmesh::config::{Period, Preset, Size, Sync};
use zmesh::keys::{KeyFileError, KeyPair};
use zmesh::replica::Acks;
use zmesh::transport::Kind;
use zmesh::{Address, Node, NodeId};
use zmesh_base::SmallMap;
use zmesh_base::future::boxed;
use zmesh_transport::keys::write_key_pair;
use zmesh_transport::transport::libzmq::check_descriptors;

use super::local::{ClusterPlan, LocalCluster, flush_disk};
use crate::cli::connect::client;
use crate::cli::output::failure::{Exit, Failure};
use crate::cli::output::progress::ProgressMeter;
use crate::cli::{ClientAccess, Connect, Context, interrupted, period_above_zero};

mod baseline;
mod plot;
mod recorder;
mod report;
mod schedule;
mod work;

const CLIENTS_MAX: u16 = 10_000;
/// The name of this process in reports.
const OWN_PROCESS: &str = "clients";
/// File descriptors that this process needs in addition to its client connections.
const FILES_OVERHEAD: u64 = 32;
/// Timeout for starting or stopping a cluster.
const STEP_TIMEOUT: Duration = Duration::from_secs(30);
/// Default operations per second in the failover scenario.
const FAILOVER_RATE: u32 = 1_000;
/// Interval between progress updates.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout of a status request.
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);

/// Becomes `true` when the user interrupts the benchmark.
type Stop = tokio::sync::watch::Receiver<bool>;

/// The workload to measure.
#[derive(Clone, Copy, Debug, Eq, PartialEq, clap::ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Scenario {
    /// Request-reply round trips to a member.
    Request,
    /// One-way messages, from the send call to a handler in this process.
    Tick,
    /// Writes to the store, durable on a quorum.
    Set,
    /// Linearizable reads from the store.
    Get,
    /// Appends to a topic, durable on a quorum.
    Append,
    /// End-to-end latency from an append to a tailing reader.
    Tail,
    /// A mix of reads and writes on the store.
    Mixed,
    /// Writes while the leader is killed; every acknowledged write is then verified.
    Failover,
}

impl Scenario {
    fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }

    fn writes_keys(self) -> bool {
        matches!(self, Self::Set | Self::Get | Self::Mixed | Self::Failover)
    }

    fn writes_records(self) -> bool {
        matches!(self, Self::Append | Self::Tail)
    }

    /// Whether payloads start with their send time, because the receiver records the latency.
    fn is_stamped(self) -> bool {
        matches!(self, Self::Tick | Self::Tail)
    }

    /// Returns the baseline for this scenario.
    fn baseline(self) -> Baseline {
        match self {
            Self::Request | Self::Tick | Self::Get => Baseline::TcpRoundTrip,
            Self::Set | Self::Append | Self::Tail | Self::Mixed | Self::Failover => {
                Baseline::DiskSync
            }
        }
    }
}

/// Arguments of `zmesh bench`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Scenarios to run, in order.
    #[arg(required = true, value_enum)]
    scenarios: Vec<Scenario>,
    /// Number of clients; each is a separate node with its own connections.
    #[arg(long, value_name = "COUNT", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=i64::from(CLIENTS_MAX)))]
    clients: u16,
    /// In-flight operations per client. Does not limit ticks, which have no reply: up to 1024 are
    /// always in flight.
    #[arg(long, value_name = "COUNT", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=4096))]
    outstanding: u16,
    /// Start this many operations per second across all clients, and measure latency from each
    /// scheduled start so that stalls are not hidden [default: closed loop; 1000 for failover].
    #[arg(long, value_name = "PER_SECOND", value_parser = clap::value_parser!(u32).range(1..=10_000_000))]
    rate: Option<u32>,
    /// Duration of the measurement.
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = period_above_zero)]
    duration: Period,
    /// Warm-up time before the measurement starts.
    #[arg(long, value_name = "DURATION", default_value = "1s")]
    warm_up: Period,
    /// Size of payloads, values and records; at least 8 bytes for tick and tail.
    #[arg(long, value_name = "SIZE", default_value = "128")]
    payload: Size,
    /// Number of keys, read and written at random.
    #[arg(long, value_name = "COUNT", default_value_t = 10_000, value_parser = clap::value_parser!(u64).range(1..=10_000_000))]
    keys: u64,
    /// Percentage of reads in the mixed scenario.
    #[arg(long, value_name = "PERCENT", default_value_t = 90, value_parser = clap::value_parser!(u8).range(0..=100))]
    reads: u8,
    /// Acknowledgement level for writes to the store: none, leader, quorum, all, or all:N.
    #[arg(long, value_name = "LEVEL", default_value = "quorum")]
    acks: Acks,
    /// Use stale reads from one member instead of linearizable reads.
    #[arg(long)]
    stale: bool,
    /// Random seed for key selection.
    #[arg(long, value_name = "NUMBER", default_value_t = 1)]
    seed: u64,
    /// Repeat the measurement for each value of one parameter (clients, outstanding, payload, keys,
    /// rate or nodes), such as clients=1,16,64.
    #[arg(long, value_name = "NAME=VALUE,...", value_parser = sweep)]
    sweep: Option<ParameterSweep>,
    /// Write an SVG plot of latencies and throughput over time to this file. An existing file is
    /// replaced only if it is an SVG image.
    #[arg(long, value_name = "FILE")]
    plot: Option<PathBuf>,
    /// Keep the keys and the topic written by the benchmark.
    #[arg(long)]
    keep: bool,
    /// Number of members in the local cluster; ignored with --connect.
    #[arg(long, value_name = "COUNT", default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=9))]
    nodes: u16,
    /// Sync mode of the local cluster: always, interval or never.
    #[arg(long, value_name = "MODE", default_value = "always")]
    sync: Sync,
    /// Enable read leases in the local cluster, which rely on the members' clocks.
    #[arg(long)]
    read_leases: bool,
    /// Give the local cluster keys, so that all links are encrypted as between machines.
    #[arg(long)]
    encrypt: bool,
    /// Transport of the clients and the local cluster.
    #[arg(long, env = "ZMESH_TRANSPORT", value_name = "KIND", value_enum, default_value_t)]
    transport: Kind,
    /// Directory for the local cluster's data and logs, kept afterwards
    /// [default: a temporary directory].
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    #[command(flatten)]
    connect: Connect,
}

/// A parameter and the values to measure it at.
#[derive(Clone, Debug)]
struct ParameterSweep {
    name: Parameter,
    values: Vec<u64>,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Parameter {
    Clients,
    Keys,
    Nodes,
    Outstanding,
    Payload,
    Rate,
}

fn sweep(text: &str) -> Result<ParameterSweep, String> {
    let (name, values) =
        text.split_once('=').ok_or("expected a parameter and values, such as clients=1,16,64")?;
    let name = match name {
        "clients" => Parameter::Clients,
        "keys" => Parameter::Keys,
        "nodes" => Parameter::Nodes,
        "outstanding" => Parameter::Outstanding,
        "payload" => Parameter::Payload,
        "rate" => Parameter::Rate,
        _ => return Err("expected clients, keys, nodes, outstanding, payload or rate".to_owned()),
    };
    let value = |value: &str| match value.parse::<Size>() {
        Ok(Size(0)) => Err(format!("{value} must be greater than 0")),
        Ok(size) => Ok(size.0),
        Err(error) => Err(error.to_string()),
    };
    let values = values.split(',').map(value).collect::<Result<Vec<_>, _>>()?;
    Ok(ParameterSweep { name, values })
}

/// The cluster under test.
struct BenchTarget {
    /// The requested number of members.
    nodes: u16,
    cluster: String,
    addresses: Vec<Address>,
    access: ClientAccess,
    /// The processes started for the benchmark, if any.
    local: Option<LocalCluster>,
    /// The temporary directory, removed on drop.
    _temporary: Option<tempfile::TempDir>,
}

/// Runs all requested measurements, stopping early if interrupted.
pub(crate) async fn run(args: &Args, context: &Context) -> Result<(), Failure> {
    let plans = plans(args, context)?;
    let (stop_sender, stop) = tokio::sync::watch::channel(false);
    tokio::spawn(boxed(async move {
        interrupted().await;
        stop_sender.send_replace(true);
    }));
    let mut reports = Vec::new();
    let mut panels = Vec::new();
    let mut target = None::<BenchTarget>;
    for (nodes, plan) in plans {
        if *stop.borrow() {
            break;
        }
        // A different member count needs a new cluster.
        if let Some(before) = target.take_if(|target| target.nodes != nodes) {
            end(before).await?;
        }
        let target = match &mut target {
            Some(target) => target,
            none => none.insert(BenchTarget::start(args, nodes, context).await?),
        };
        let (report, panel) = target.measure(plan, args, context, &stop).await?;
        if context.out.is_json() {
            context.out.json(&report)?;
        }
        reports.push(report);
        panels.push(panel);
    }
    if let Some(target) = target {
        end(target).await?;
    }
    report::finish(args, context, &reports, &panels)
}

/// Returns every measurement to run, with its cluster size. Invalid arguments are reported before
/// anything starts.
fn plans(args: &Args, context: &Context) -> Result<Vec<(u16, BenchPlan)>, Failure> {
    check(args, context)?;
    let values = args.sweep.as_ref().map_or_else(
        || vec![None],
        |sweep| sweep.values.iter().map(|value| Some((sweep.name, *value))).collect(),
    );
    let mut plans = Vec::new();
    for value in values {
        for scenario in &args.scenarios {
            plans.push(plan(args, *scenario, value)?);
        }
    }
    for (nodes, plan) in &mut plans {
        if plan.scenario == Scenario::Failover && *nodes < 3 {
            let message = format!("failover kills the leader, which leaves no majority of {nodes}");
            return Err(Failure::new(Exit::Usage, message).next("use --nodes 3 or more"));
        }
        if plan.scenario.is_stamped() {
            plan.payload = plan.payload.max(STAMP_BYTES);
        }
    }
    let links = plans.iter().map(|(nodes, plan)| u64::from(*nodes) * u64::from(plan.clients));
    let needed = links.max().unwrap_or(0) + FILES_OVERHEAD;
    let allowed = check_descriptors();
    if needed > allowed {
        let message = format!("the clients need {needed} open files, but the limit is {allowed}");
        return Err(Failure::new(Exit::Usage, message)
            .next("raise `ulimit -n`, or use fewer --clients or --nodes"));
    }
    Ok(plans)
}

/// Validates the arguments before anything starts.
fn check(args: &Args, context: &Context) -> Result<(), Failure> {
    let is_running = is_running(context);
    if is_running && args.scenarios.contains(&Scenario::Failover) {
        let message = "failover kills the leader, so it only runs on a cluster started by bench";
        return Err(Failure::new(Exit::Usage, message).next("omit --connect"));
    }
    let varies_nodes = args.sweep.as_ref().is_some_and(|sweep| sweep.name == Parameter::Nodes);
    if varies_nodes && (is_running || args.dir.is_some()) {
        let message = "sweeping over nodes needs a new cluster for each value";
        return Err(Failure::new(Exit::Usage, message).next("omit --connect and --dir"));
    }
    if args.payload.0 > 8 << 20 {
        return Err(Failure::new(Exit::Usage, "--payload must be at most 8MiB"));
    }
    if let Some(file) = &args.plot {
        report::check_plot(file)?;
    }
    let source = context.command_matches().value_source("connect");
    if source == Some(clap::parser::ValueSource::EnvVariable) {
        tracing::warn!(
            "ZMESH_CONNECT is set, so the benchmark loads that cluster, not a local one"
        );
    }
    Ok(())
}

/// Whether `--connect` or its environment variable names a running cluster.
fn is_running(context: &Context) -> bool {
    let sources = ["connect", "join_token", "join_token_file"].into_iter();
    let mut sources = sources.filter_map(|id| context.command_matches().value_source(id));
    sources.any(|source| source != clap::parser::ValueSource::DefaultValue)
}

fn plan(
    args: &Args,
    scenario: Scenario,
    value: Option<(Parameter, u64)>,
) -> Result<(u16, BenchPlan), Failure> {
    let mut nodes = args.nodes;
    let default = (scenario == Scenario::Failover).then_some(FAILOVER_RATE);
    let mut plan = BenchPlan {
        scenario,
        clients: args.clients,
        outstanding: args.outstanding,
        payload: usize::try_from(args.payload.0).unwrap_or(usize::MAX),
        keys: args.keys,
        reads: args.reads,
        acks: args.acks,
        stale: args.stale,
        seed: args.seed,
        transport: args.transport,
        schedule: BenchSchedule {
            rate: args.rate.or(default),
            warm_up: args.warm_up.0,
            end: args.warm_up.0.saturating_add(args.duration.0),
        },
    };
    if scenario == Scenario::Failover {
        // Use enough workers that operations waiting for the new leader do not delay the start of
        // others.
        plan.outstanding = plan.outstanding.max(64);
    }
    let Some((name, value)) = value else { return Ok((nodes, plan)) };
    let limit = |most: u64| {
        if value <= most {
            Ok(value)
        } else {
            Err(Failure::new(Exit::Usage, format!("{value} exceeds the maximum of {most}")))
        }
    };
    let small = |most: u64| limit(most).map(|value| u16::try_from(value).unwrap_or(u16::MAX));
    match name {
        Parameter::Clients => plan.clients = small(CLIENTS_MAX.into())?,
        Parameter::Keys => plan.keys = limit(10_000_000)?,
        Parameter::Nodes => nodes = small(9)?,
        Parameter::Outstanding => plan.outstanding = small(4_096)?,
        Parameter::Payload => plan.payload = usize::try_from(limit(8 << 20)?).unwrap_or(usize::MAX),
        Parameter::Rate => {
            plan.schedule.rate = Some(u32::try_from(limit(10_000_000)?).unwrap_or(u32::MAX));
        }
    }
    Ok((nodes, plan))
}

impl BenchTarget {
    async fn start(args: &Args, nodes: u16, context: &Context) -> Result<Self, Failure> {
        if is_running(context) {
            // Fail early if the cluster is unreachable or rejects this client.
            client::Client::connect(&args.connect).await?.close().await;
            let cluster = args.connect.cluster.clone();
            let addresses = args.connect.connect.clone();
            let access = args.connect.access.clone();
            return Ok(Self { nodes, cluster, addresses, access, local: None, _temporary: None });
        }
        let temporary = match args.dir {
            Some(_) => None,
            None => Some(tempfile::tempdir().map_err(|error| {
                Failure::new(Exit::Refused, format!("cannot create a temporary directory: {error}"))
            })?),
        };
        let dir = args.dir.as_deref().or_else(|| temporary.as_ref().map(tempfile::TempDir::path));
        let dir = dir.expect("either --dir or a temporary directory is set");
        let keys = args.encrypt.then(KeyPair::generate).transpose().map_err(KeyFileError::New)?;
        let plan = ClusterPlan {
            cluster: "bench".to_owned(),
            nodes,
            preset: Preset::LowLatency,
            first_port: None,
            transport: Some(args.transport),
            sync: Some(args.sync),
            read_leases: args.read_leases,
            // Clients of the previous measurement may still be connected.
            peers_max: Some(2 * u32::from(CLIENTS_MAX)),
            admin: keys.as_ref().map(KeyPair::public),
        };
        flush_disk(dir).await;
        let mut local = LocalCluster::create(dir, &plan, true)?;
        let mut access = ClientAccess::default();
        if let Some(keys) = keys {
            write_key_pair(access.key_file.insert(dir.join("client.key")), &keys)?;
        }
        local.start(STEP_TIMEOUT).await?;
        let addresses = local.nodes().iter().map(|node| node.address.clone()).collect();
        let cluster = local.name().to_owned();
        let local = Some(local);
        Ok(Self { nodes, cluster, addresses, access, local, _temporary: temporary })
    }

    /// Returns the names and PIDs of the processes whose resource use can be measured.
    fn processes(&self) -> Vec<(String, u32)> {
        let own = (OWN_PROCESS.to_owned(), std::process::id());
        let local = self.local.iter().flat_map(LocalCluster::nodes);
        let local = local.filter_map(|node| Some((node.id.to_string(), node.pid()?)));
        std::iter::once(own).chain(local).collect()
    }

    /// Starts a client node.
    fn client(&self, transport: Kind) -> Result<Node, Failure> {
        client::start_over(Some(transport), &self.cluster, &self.addresses, &self.access)
    }

    /// Returns the leader of the store, or the first node that responds if there is no store.
    async fn leader(&self) -> Result<NodeId, Failure> {
        let node = self.client(Kind::default())?;
        let found = async {
            loop {
                let peers: Vec<_> = node.peers().into_iter().map(|peer| peer.node).collect();
                let statuses = client::survey(&node, peers, REPLY_TIMEOUT).await;
                let has_store = statuses.values().any(|status| status.replica.is_some());
                match client::leader(&statuses) {
                    Some((leader, _)) => return leader,
                    None if !has_store && !statuses.is_empty() => {
                        return statuses.into_keys().next().expect("statuses is not empty");
                    }
                    None => tokio::time::sleep(Duration::from_millis(20)).await,
                }
            }
        };
        let found = tokio::time::timeout(STEP_TIMEOUT, found).await;
        node.stop().await;
        found.map_err(|_| {
            Failure::new(
                Exit::Unreachable,
                format!("no leader was elected within {STEP_TIMEOUT:?}"),
            )
            .next("see `zmesh status`")
        })
    }

    /// Measures one plan.
    async fn measure(
        &mut self,
        plan: BenchPlan,
        args: &Args,
        context: &Context,
        stop: &Stop,
    ) -> Result<(BenchReport, Panel), Failure> {
        let dir = self.local.as_ref().map(|local| local.dir().to_owned());
        let baseline = dir.as_ref().map(|_| plan.scenario.baseline());
        let measure_baseline =
            || dir.as_ref().zip(baseline).and_then(|(dir, it)| it.measure(dir, plan.payload));
        let before = measure_baseline();
        let leader = self.leader().await?;
        let name = format!("bench-{}", &uuid::Uuid::new_v4().simple().to_string()[..6]);
        let mut work =
            RunningLoad::start(plan.clone(), name, |over| self.client(over), &leader, stop).await?;
        let cpu_before = self.watch(&mut work, &plan, &leader, context, stop).await?;
        let cpu_after = self.cpu();
        let measured = work.shared.elapsed().min(plan.schedule.end);
        work.end().await;
        let after = measure_baseline();
        let baseline_us = before.zip(after).map(|(before, after)| f64::midpoint(before, after));
        let is_failover = plan.scenario == Scenario::Failover;
        let lost = if is_failover { Some(work.lost().await?) } else { None };
        let shared = std::sync::Arc::clone(&work.shared);
        let resident = self.processes().into_iter();
        let resident = resident.filter_map(|(name, pid)| Some((name, usage::resident(pid)?)));
        let resident_bytes = resident.collect();
        work.clean_up(args.keep).await;
        if is_failover && let Some(local) = &mut self.local {
            local.start(STEP_TIMEOUT).await?;
        }
        let recorder = shared.recorder.lock();
        let figures = recorder.figures(measured.saturating_sub(plan.schedule.warm_up));
        let per_million = |(name, after): (String, Duration)| {
            let spent = after.checked_sub(*cpu_before.get(&name)?)?;
            let operations = figures.operations.max(1) as f64;
            Some((name, spent.as_secs_f64() / operations * 1e6))
        };
        let report = BenchReport {
            scenario: plan.scenario,
            peer: "zmesh",
            clients: plan.clients,
            outstanding: plan.outstanding,
            payload: plan.payload,
            keys: plan.keys,
            rate: plan.schedule.rate,
            transport: plan.transport,
            nodes: self.local.as_ref().and_then(|local| u16::try_from(local.nodes().len()).ok()),
            ratio: baseline_us.map(|baseline| figures.p50_us / baseline),
            baseline,
            baseline_us,
            cpu_s_per_million: cpu_after.into_iter().filter_map(per_million).collect(),
            resident_bytes,
            longest_gap_ms: recorder.longest_gap().as_secs_f64() * 1e3,
            lost,
            machine: Machine::describe(dir.as_deref()),
            figures,
        };
        let title = format!(
            "{}, {} clients, {} outstanding each, {} bytes",
            plan.scenario.name(),
            plan.clients,
            plan.outstanding,
            plan.payload
        );
        let latencies = recorder.quantiles(&plot::QUANTILES).collect();
        Ok((report, Panel { title, latencies, rows: recorder.rows().to_vec() }))
    }

    /// Shows progress until the measurement ends or is interrupted. Returns the CPU time that each
    /// process had used at the end of the warm-up.
    async fn watch(
        &mut self,
        work: &mut RunningLoad,
        plan: &BenchPlan,
        leader: &NodeId,
        context: &Context,
        stop: &Stop,
    ) -> Result<SmallMap<String, Duration>, Failure> {
        let shared = std::sync::Arc::clone(&work.shared);
        let mut progress = ProgressMeter::new(context.out);
        let mut cpu = SmallMap::new();
        let mut victim = None;
        if plan.scenario == Scenario::Failover {
            victim = Some(leader.clone());
        }
        let middle = plan.schedule.warm_up + plan.schedule.counted() / 2;
        let mut stop = stop.clone();
        loop {
            let elapsed = shared.elapsed();
            if elapsed >= plan.schedule.warm_up && cpu.is_empty() {
                cpu = self.cpu();
            }
            if elapsed >= middle
                && let (Some(victim), Some(local)) = (victim.take(), &mut self.local)
            {
                local.kill(&victim).await?;
            }
            if elapsed >= plan.schedule.end {
                return Ok(cpu);
            }
            // Wake up at each phase boundary, and at least once per second.
            let moments = [plan.schedule.warm_up, middle, plan.schedule.end];
            let next = moments.into_iter().find(|moment| *moment > elapsed).unwrap_or(elapsed);
            let wait = PROGRESS_INTERVAL.min(next - elapsed);
            tokio::select! {
                () = tokio::time::sleep(wait) => {}
                _ = stop.wait_for(|stops| *stops) => return Ok(cpu),
            }
            let now = shared.elapsed();
            let (done, p99) = shared.recorder.lock().take_recent();
            let per_second = done as f64 / (now - elapsed).as_secs_f64();
            let name = plan.scenario.name();
            let what = format!("{name} {per_second:.0}/s, p99 {:.1} ms", p99.as_secs_f64() * 1e3);
            if done > 0 {
                progress.set(&what, now.as_secs(), plan.schedule.end.as_secs().max(1));
            }
        }
    }

    fn cpu(&self) -> SmallMap<String, Duration> {
        let processes = self.processes().into_iter();
        processes.filter_map(|(name, pid)| Some((name, usage::cpu(pid)?))).collect()
    }
}

async fn end(target: BenchTarget) -> Result<(), Failure> {
    if let Some(mut local) = target.local {
        local.stop(STEP_TIMEOUT).await?;
    }
    Ok(())
}
