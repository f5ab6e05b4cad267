//! `zmesh serve`: runs one node, with its replicas if it has a data directory, until it is
//! signalled.
//!
//! # Contract with the parent process
//!
//! - Standard output carries exactly one line, written once the node is bound and accepts requests:
//!   `ready node=NAME address=ADDRESS`, or with `--json`
//!   `{"ready":true,"node":"NAME","address":"ADDRESS"}`. A replica that does not sync every write
//!   adds ` sync=MODE`, or `"sync":"MODE"`; a node with HTTP adds ` http=HOST:PORT`, or
//!   `"http":"HOST:PORT"`, and likewise for each other port, such as `redis`. Only `--print` adds
//!   further output: one line per tick. Without `--print`, the parent may close its end of the pipe
//!   after the ready line. Log output goes to standard error.
//! - The ready line does not wait for a leader: a replica that restarts while the others are down
//!   reports ready without a quorum. Writes wait for a quorum until their deadline.
//! - SIGTERM, SIGINT and SIGHUP stop the node gracefully: it stops accepting requests, finishes
//!   those in flight, transfers leadership, syncs and closes the WAL, notifies its peers, and exits
//!   with code 0. Under `nohup`, SIGHUP is ignored.
//! - With `--exit-with-parent`, EOF on standard input acts like SIGTERM. The parent holds the other
//!   end of the pipe, which closes however the parent dies.
//! - A fatal replica error ends the process: exit code 5 if its files are damaged, 2 if the
//!   directory belongs to another node or is in use, 1 if the disk failed.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::net::SocketAddr;
use std::time::Duration;

use rustix::process::Signal;
use sd_notify::NotifyState;
use serde::Serialize;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use zmesh::config::{Config, NodeConfig, ReplicaConfig, Sync};
use zmesh::host::{GroupsDisagree, Host, HostError};
use zmesh::link::greeting::Heartbeat;
use zmesh::protocol::handlers::Pattern;
use zmesh::replica::{ReplicaSettings, StopCause, Stopped, SyncMode};
use zmesh::route::{LEADER_ZONE_LABEL, ZONE_LABEL};
use zmesh::status::{self, Build};
use zmesh::transport::BindError;
use zmesh::transport::libzmq::check_descriptors;
use zmesh::{Address, Call, ErrorCode, Node, NodeId, Outcome, StartError, consensus, wal};
use zmesh_server::serve::store_ceiling;

use super::config::ConfigArgs;
use super::ports::Ports;
use crate::cli::commands::version;
use crate::cli::connect::keyring::{self, Keyring};
use crate::cli::output::failure::{Exit, Failure};
use crate::cli::output::otlp::Exporter;
use crate::cli::output::{Output, logging};
use crate::cli::{Context, process};
pub(crate) use founding::Founding;
use joining::Joining;
use memory::Plan;
use threads::Threads;

mod backups;
mod founding;
mod joining;
mod memory;
mod print;
mod threads;

/// The subject of the echo handler.
const ECHO: &str = "zmesh.echo";
/// Time that a stopping node has to finish in-flight requests.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);
/// Time that a stopping replica has to sync and close its WAL.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval between warnings that the node is unprotected.
const REMINDER_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of concurrent echo requests.
const ECHOES_MAX: usize = 1_024;

/// Arguments of `zmesh serve`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Stop when standard input is closed, so that the node does not outlive its parent process.
    #[arg(long)]
    exit_with_parent: bool,
    /// Print ticks whose subject matches, such as metrics.> (* matches one word, > all remaining
    /// words).
    #[arg(long, value_name = "PATTERN", value_parser = pattern)]
    print: Option<String>,
    #[command(flatten)]
    config: ConfigArgs,
}

fn pattern(text: &str) -> Result<String, String> {
    match Pattern::new(text) {
        Ok(pattern) if pattern.as_str().starts_with('_') => {
            Err("is reserved for system subjects".to_owned())
        }
        Ok(_) => Ok(text.to_owned()),
        Err(error) => Err(error.to_string()),
    }
}

/// The listen addresses for non-zmesh clients, by protocol.
type Addresses = BTreeMap<&'static str, SocketAddr>;

/// Why a node stops.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum StopReason {
    /// Standard input was closed under `--exit-with-parent`.
    ParentGone,
    /// SIGINT, SIGTERM or SIGHUP.
    Signal,
}

/// Starts the log output and the export of spans, and logs the warnings about the configuration.
fn start_diagnostics(
    config: &Config,
    id: &NodeId,
    context: &Context,
) -> Result<Option<Exporter>, Failure> {
    let collector = config.settings().node.otlp.as_deref();
    let started =
        Exporter::start(collector, id).map_err(|why| format!("cannot export spans: {why}"));
    let (exporter, untraced) = match started {
        Ok(exporter) => (exporter, None),
        // The variables may be meant for other programs in the same environment.
        Err(reason) if collector.is_none() => (None, Some(reason)),
        Err(reason) => {
            let next = "check node.otlp (--otlp), such as http://localhost:4318, and OTEL_*";
            return Err(Failure::new(Exit::Usage, reason).next(next));
        }
    };
    let spans = exporter.as_ref().map(Exporter::layer);
    logging::start(&config.log.level, config.log.format, context.ansi(), spans)?;
    for warning in config.warnings.iter().chain(&untraced) {
        tracing::warn!("{warning}");
    }
    Ok(exporter)
}

/// Runs the node. With `init`, it first creates its cluster.
pub(crate) async fn run(
    args: &Args,
    init: Option<&Founding>,
    context: &Context,
) -> Result<(), Failure> {
    let (mut config, mut joining) = Joining::resolve(args, init, context)?;
    let id = config.node_id();
    let exporter = start_diagnostics(&config, &id, context)?;
    let mut stop = Stop::new(args.exit_with_parent.then(io::stdin))?;
    let backup_target = backups::target(&config)?;
    check_descriptors();
    if config.node.keys.is_some() {
        keyring::forbid_core_dumps();
    }
    if !joining.apply(args, &mut config, &mut stop).await? {
        return Ok(());
    }
    let keyring = joining.keyring(&config)?;
    let plan = Plan::of(&config);
    let node = start(&config, &id, keyring.as_ref(), plan)?;
    plan.iter().for_each(|plan| plan.report(&node, &config));
    match keyring {
        Some(keyring) => drop(tokio::spawn(keyring.follow(node.clone()))),
        None => warn_if_insecure(&config),
    }
    let ceiling = plan.filter(|_| config.replica.is_some()).map(Plan::ceiling);
    ceiling.into_iter().for_each(|own| store_ceiling::announce(&node, own));
    let _threads = Threads::start(&node, &config)?;
    let host = config.replica.as_ref().map(|replica| host(&node, replica)).transpose()?;
    joining.enroll(&node, host.as_ref());
    // Replicas open their directories when their tasks first run. Yield so that a node whose
    // directory is rejected never reports ready.
    tokio::task::yield_now().await;
    let ports = Ports::start(&node, host.as_ref(), &config, &build(&config))?;
    let addresses = ports.addresses();
    let store = host.as_ref().map(Host::store).zip(ceiling);
    let backups = backups::start(&node, host.as_ref(), backup_target, &config)?;
    let running = async {
        memory::check_store(&node, store).await?;
        if !joining.begin(&node, host.as_ref()).await? {
            return Ok(());
        }
        serve(&node, host.as_ref(), &config, args.print.as_deref(), context.out, &addresses)?;
        notify_systemd(NotifyState::Ready);
        let reason = joining.maintain(&node, &mut stop).await;
        tracing::info!(?reason, "stopping");
        notify_systemd(NotifyState::Stopping);
        Ok(())
    };
    let ended = tokio::select! {
        biased;
        ended = ended(&node, host.as_ref(), config.replica.as_ref()) => Err(ended),
        ended = running => ended,
        never = memory::maintain_store(&node, store) => match never {},
        never = backups => match never {},
    };
    ports.stop().await;
    if ended.is_ok() {
        node.finish(DRAIN_TIMEOUT).await;
    }
    if let Some(host) = &host {
        // A hung disk must not keep the process from exiting.
        drop(tokio::time::timeout(CLOSE_TIMEOUT, host.close()).await);
    }
    drop(host);
    node.stop().await;
    exporter.iter().for_each(Exporter::finish);
    ended
}

/// Notifies systemd, if it started the node and expects notifications.
fn notify_systemd(state: NotifyState<'_>) {
    if let Err(error) = sd_notify::notify(&[state]) {
        tracing::warn!(%error, "failed to notify systemd");
    }
}

/// Warns every minute if other machines can reach the node without authentication.
fn warn_if_insecure(config: &Config) {
    let NodeConfig { bind, insecure, .. } = &config.node;
    if *insecure && !bind.is_local() {
        let bind = bind.clone();
        tokio::spawn(async move {
            loop {
                tokio::time::sleep(REMINDER_INTERVAL).await;
                tracing::warn!(%bind, "accepting unauthenticated connections (node.insecure)");
            }
        });
    }
}

/// Starts the node as configured.
fn start(
    config: &Config,
    id: &NodeId,
    keyring: Option<&Keyring>,
    plan: Option<Plan>,
) -> Result<Node, Failure> {
    let NodeConfig { cluster, bind, insecure, advertise, peers, labels, .. } = &config.node;
    let limits = &config.limits;
    let bytes = |bytes: u64| usize::try_from(bytes).unwrap_or(usize::MAX);
    let count = |count: u32| usize::try_from(count).unwrap_or(usize::MAX);
    let mut builder = Node::builder(id.as_str())
        .cluster(cluster)
        .bind(bind)
        .transport_kind(config.node.transport)
        .busy_poll(config.node.busy_poll)
        .heartbeat(Heartbeat {
            ping_interval: config.heartbeat.ping_interval,
            health_check_interval: config.heartbeat.health_check_interval,
            ghost_timeout: config.heartbeat.ghost_timeout,
            handshake_timeout: config.heartbeat.handshake_timeout,
        })
        .request_timeout(config.heartbeat.request_timeout)
        .payload_bytes_max(limits.payload_bytes_max)
        .queue(count(limits.queue_messages_max), bytes(limits.queue_bytes_max))
        .queue_total(bytes(limits.queue_total_max))
        .in_flight_max(count(limits.in_flight_max))
        .peers_max(count(limits.peers_max))
        .peer_rate(limits.peer_rate);
    builder = match keyring {
        Some(keyring) => builder.keys(keyring.pair()?).allow(keyring.allowed()),
        None => builder.insecure(*insecure),
    };
    // A member keeps the copy in its data directory, so that the two are lost together.
    let beside_key = config.node.keys.as_ref().map(|keys| keys.file.with_extension("policy"));
    let in_directory =
        config.replica.as_ref().map(|it| it.data_dir.join(zmesh::access::POLICY_FILE));
    if let Some(file) = in_directory.or(beside_key) {
        builder = builder.policy_file(file);
    }
    if let Some(plan) = plan {
        builder = builder.memory_max(plan.messages());
    }
    if let Some(advertise) = advertise {
        builder = builder.advertise(advertise);
    }
    for peer in peers {
        builder = builder.connect(&peer.address);
    }
    let given = config.settings();
    builder = builder.uplinks_max(count(given.limits.uplinks_max()));
    for uplink in given.node.uplinks() {
        builder = builder.uplink(uplink);
    }
    if let Some(zone) = &given.node.zone {
        builder = builder.label(ZONE_LABEL, zone);
    }
    if let Some(zone) = &given.node.leader_zone {
        builder = builder.label(LEADER_ZONE_LABEL, zone);
    }
    for (name, value) in labels {
        builder = builder.label(name, value);
    }
    builder.start().map_err(|error| not_started(&error))
}

fn not_started(error: &StartError) -> Failure {
    let failure = Failure::from_error(Exit::Usage, error);
    let StartError::Bind(BindError::Refused { reason, .. }) = error else { return failure };
    if reason.contains("in use") {
        failure.next("stop the process that listens there, or choose another address with --bind")
    } else if reason.contains("denied") {
        failure.next("ports below 1024 need privileges: choose another with --bind")
    } else {
        failure.next("listen on an address of this machine: choose one with --bind")
    }
}

/// Starts the replicas as configured.
fn host(node: &Node, replica: &ReplicaConfig) -> Result<Host, Failure> {
    let mut settings = ReplicaSettings::new(&replica.data_dir, replica.members.clone());
    settings.wal = wal::Options { segment_bytes: replica.segment_bytes, ..settings.wal };
    settings.sync = match replica.sync {
        Sync::Always => SyncMode::Always,
        Sync::Interval => SyncMode::Interval(replica.sync_interval),
        Sync::Never => SyncMode::Never,
    };
    settings.join = replica.join;
    settings.options.snapshot_entries = replica.snapshot_entries;
    settings.options.snapshot_bytes = replica.snapshot_bytes;
    settings.options.snapshot_part_bytes = replica.snapshot_part_bytes;
    settings.options.promote_lag_max = replica.promote_lag_max;
    settings.options.hash_interval = replica.hash_interval;
    settings.options.scrub_bytes_per_second = replica.scrub_bytes_per_second;
    settings.options.scrub_interval = replica.scrub_interval;
    settings.options.in_sync_lag_max = replica.in_sync_lag_max;
    settings.options.read_leases = replica.read_leases;
    let defaults = consensus::Options::default();
    settings.options.consensus = consensus::Options {
        // Two Raft ticks per heartbeat keep both intervals close to their configured values.
        tick_interval: defaults.tick_interval.min(replica.heartbeat_interval / 2),
        heartbeat_interval: replica.heartbeat_interval,
        election_timeout_min: replica.election_timeout,
        election_timeout_max: replica.election_timeout * 2,
        ..defaults
    };
    Ok(Host::start(node, &settings, replica.log_groups)?)
}

impl From<HostError> for Failure {
    fn from(error: HostError) -> Self {
        let exit = match error.cause() {
            StopCause::Asked | StopCause::Failed => Exit::Refused,
            StopCause::Configuration => Exit::Usage,
            StopCause::Corrupt => Exit::Corrupt,
        };
        let failure = Self::from_error(exit, &error);
        if let HostError::GroupsDiffer { found, .. } = error {
            failure.next(format!("use --log-groups {found}, or another --data-dir"))
        } else if let HostError::Io { .. } = error {
            failure.next(
                "the node needs write access to its --data-dir: check the owner and permissions",
            )
        } else {
            failure
        }
    }
}

impl From<GroupsDisagree> for Failure {
    fn from(error: GroupsDisagree) -> Self {
        let next = format!("use --log-groups {} with a new --data-dir", error.theirs);
        Self::from_error(Exit::Usage, &error).next(next)
    }
}

/// Returns the build information that the node reports in its status.
fn build(config: &Config) -> Build {
    let version = version::version();
    Build {
        version: version.zmesh.to_owned(),
        libzmq: version.libzmq,
        curve: version.curve,
        insecure: config.node.insecure,
        transport: config.node.transport,
        read_leases: config.replica.as_ref().is_some_and(|replica| replica.read_leases),
        sync: config.replica.as_ref().map(|replica| replica.sync.name().to_owned()),
    }
}

/// Registers the built-in handlers and announces that the node is ready.
fn serve(
    node: &Node,
    host: Option<&Host>,
    config: &Config,
    print: Option<&str>,
    out: Output,
    addresses: &Addresses,
) -> Result<(), Failure> {
    let taken = |error| Failure::from_error(Exit::Refused, &error);
    let log = host.map(Host::log).unwrap_or_default();
    status::serve(node, host.map(Host::store), log, build(config)).map_err(taken)?;
    node.on(ECHO).concurrent(ECHOES_MAX).request_call(echo).map_err(taken)?;
    if let Some(address) = node.address() {
        let sync = config.replica.as_ref().map(|replica| replica.sync);
        announce(out, node.id(), address, sync.unwrap_or(Sync::Always), addresses)?;
    }
    match print {
        Some(pattern) => print::ticks(node, pattern, out).map_err(taken),
        None => Ok(()),
    }
}

async fn echo(call: Call) -> Outcome {
    Ok((call.format, call.payload))
}

/// Prints the `ready` line to standard output.
fn announce(
    out: Output,
    node: &NodeId,
    address: &Address,
    sync: Sync,
    addresses: &Addresses,
) -> Result<(), Failure> {
    #[derive(Serialize)]
    struct Ready<'a> {
        ready: bool,
        node: &'a NodeId,
        address: &'a Address,
        #[serde(skip_serializing_if = "Option::is_none")]
        sync: Option<&'a str>,
        #[serde(flatten)]
        addresses: &'a Addresses,
    }
    let sync = Some(sync.name()).filter(|_| sync != Sync::Always);
    if out.is_json() {
        out.json(&Ready { ready: true, node, address, sync, addresses })
    } else {
        let sync = sync.map(|sync| format!(" sync={sync}")).unwrap_or_default();
        let others = addresses.iter().map(|(name, address)| format!(" {name}={address}"));
        let others: String = others.collect();
        out.text(&format!("ready node={node} address={address}{sync}{others}"))
    }
}

/// Waits until a replica stops; never returns if there is none.
async fn ended(node: &Node, host: Option<&Host>, config: Option<&ReplicaConfig>) -> Failure {
    let Some(host) = host else { return std::future::pending().await };
    tokio::select! {
        biased;
        (name, stopped) = host.stopped() => {
            tracing::error!(replica = name, reason = stopped.reason, "replica failed");
            failure(&stopped, config)
        }
        disagreement = host.disagreement(node) => disagreement.into(),
    }
}

/// Converts a replica's unexpected stop into the failure of the process.
fn failure(stopped: &Stopped, config: Option<&ReplicaConfig>) -> Failure {
    let dir = config.map(|replica| replica.data_dir.display().to_string()).unwrap_or_default();
    match stopped.cause {
        StopCause::Asked | StopCause::Failed => {
            let next = format!("check the disk of {dir}, then restart the node");
            Failure::coded(Exit::Refused, ErrorCode::IoError, &stopped.reason).next(next)
        }
        StopCause::Configuration => Failure::new(Exit::Usage, &stopped.reason)
            .next(format!("check --id, --members and --data-dir ({dir})")),
        StopCause::Corrupt => Failure::coded(Exit::Corrupt, ErrorCode::Corrupt, &stopped.reason)
            .next(format!("list the damage and the repair options: zmesh repair {dir}")),
    }
}

/// Waits for a shutdown request. Created before the node starts, so that an early signal is not
/// lost.
#[derive(Debug)]
pub(crate) struct Stop {
    interrupt: tokio::signal::unix::Signal,
    terminate: tokio::signal::unix::Signal,
    /// SIGHUP; `None` if the signal was inherited as ignored.
    hangup: Option<tokio::signal::unix::Signal>,
    parent: mpsc::Receiver<()>,
    /// Without `--exit-with-parent`, the sender is kept here so that `parent` never closes.
    _no_parent: Option<mpsc::Sender<()>>,
}

impl Stop {
    /// Starts listening for signals, and for EOF on `parent` if it is given.
    pub(crate) fn new(parent: Option<impl Read + Send + 'static>) -> Result<Self, Failure> {
        let listen = |kind| {
            signal(kind).map_err(|error| {
                Failure::new(Exit::Refused, format!("cannot listen for signals: {error}"))
            })
        };
        let (interrupt, terminate) =
            (listen(SignalKind::interrupt())?, listen(SignalKind::terminate())?);
        let hangup = (!process::is_ignored(Signal::HUP))
            .then(|| listen(SignalKind::hangup()))
            .transpose()?;
        let (held, ended) = mpsc::channel(1);
        let no_parent = match parent {
            Some(parent) => {
                drop_at_eof(parent, held);
                None
            }
            None => Some(held),
        };
        Ok(Self { interrupt, terminate, hangup, parent: ended, _no_parent: no_parent })
    }

    /// Waits until the node should stop.
    ///
    /// Cancel safe: a signal that arrives between two calls is seen by the second.
    pub(crate) async fn requested(&mut self) -> StopReason {
        let hangup = async {
            match &mut self.hangup {
                Some(hangup) => hangup.recv().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            _ = hangup => StopReason::Signal,
            _ = self.interrupt.recv() => StopReason::Signal,
            _ = self.terminate.recv() => StopReason::Signal,
            // Nothing is ever sent: this completes when the last sender is dropped.
            _ = self.parent.recv() => StopReason::ParentGone,
        }
    }
}

/// Drops `held` when `reader` reaches EOF or fails. The data is discarded.
///
/// This uses a dedicated thread: the read may be blocked when the node stops for another reason,
/// and unlike a runtime task, a thread does not delay shutdown.
fn drop_at_eof(mut reader: impl Read + Send + 'static, held: mpsc::Sender<()>) {
    std::thread::spawn(move || {
        // EOF and an error both mean that the parent is gone.
        let _ = io::copy(&mut reader, &mut io::sink());
        drop(held);
    });
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::path::Path;
    use std::sync::Arc;
    use std::time::Duration;

    use rustix::process::{getpid, kill_process};
    use zmesh::config::Written;

    use super::*;

    const DEADLINE: Duration = Duration::from_secs(20);

    /// The warning repeats, so that it appears in any recent part of the log output.
    #[tokio::test(start_paused = true)]
    async fn insecure_node_warns_every_minute() {
        let reminders = async |text: &str| {
            let log = tempfile::NamedTempFile::new().unwrap();
            let subscriber = tracing_subscriber::fmt().with_writer(Arc::new(log.reopen().unwrap()));
            let _guard = tracing::subscriber::set_default(subscriber.finish());
            warn_if_insecure(
                &Written::parse(Path::new("zmesh.toml"), text).unwrap().resolve().unwrap(),
            );
            tokio::time::sleep(REMINDER_INTERVAL * 3 + Duration::from_secs(1)).await;
            let log = std::fs::read_to_string(log.path()).unwrap();
            log.matches("accepting unauthenticated connections (node.insecure)").count()
        };
        let open = "[node]\nbind = \"tcp://192.0.2.1:7700\"\ninsecure = true";
        assert_eq!(reminders("[node]\ninsecure = true").await, 0, "only this machine reaches it");
        assert_eq!(reminders(open).await, 3);
    }

    async fn requested(stop: &mut Stop) -> StopReason {
        tokio::time::timeout(DEADLINE, stop.requested()).await.unwrap()
    }

    /// However the parent dies, its end of the pipe closes; data written before that is ignored. A
    /// signal has the same effect, even if it arrives before the wait starts.
    #[tokio::test]
    async fn parent_exit_and_signals_request_a_stop() {
        let (reader, mut writer) = io::pipe().unwrap();
        let mut child = Stop::new(Some(reader)).unwrap();
        writer.write_all(b"ignored").unwrap();
        let early = tokio::time::timeout(Duration::from_millis(50), child.requested()).await;
        assert!(early.is_err(), "stopped while the parent lived");
        drop(writer);
        assert_eq!(requested(&mut child).await, StopReason::ParentGone);
        assert_eq!(requested(&mut child).await, StopReason::ParentGone, "the state is permanent");

        let mut without_parent = Stop::new(None::<io::Empty>).unwrap();
        // Under `nohup`, SIGHUP is ignored and cannot be tested.
        let hangup = Some(Signal::HUP).filter(|hangup| !process::is_ignored(*hangup));
        for signal in [Signal::TERM, Signal::INT].into_iter().chain(hangup) {
            kill_process(getpid(), signal).unwrap();
            assert_eq!(requested(&mut without_parent).await, StopReason::Signal);
        }
    }
}
