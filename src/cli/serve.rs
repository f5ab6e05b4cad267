//! `zmesh serve`: one node, and its replicas if it has a data directory, until a signal.
//!
//! # Contract with whoever starts it
//!
//! - Standard output carries exactly one line, written when the node is bound and takes requests:
//!   `ready node=NAME address=ADDRESS`, or with `--json`
//!   `{"ready":true,"node":"NAME","address":"ADDRESS"}`. A replica that does not sync every write
//!   adds ` sync=MODE`, or `"sync":"MODE"`; a node with HTTP adds ` http=HOST:PORT`, or
//!   `"http":"HOST:PORT"`, and so with `redis`, `tcp_kv` and `tcp_log`. Only with `--print` something follows it:
//!   a line for each tick. Otherwise a starter may close its end of the pipe. Diagnostics go to
//!   standard error.
//! - The line does not wait for a leader: a replica that comes back alone is ready, and has no
//!   quorum. Writes wait for one, up to their deadline.
//! - SIGTERM, SIGINT and SIGHUP stop the node in order: it takes no more requests and answers those
//!   that it has, what it leads is handed on, the log is synced and closed, peers are told; exit code
//!   0. Under `nohup`, SIGHUP is ignored.
//! - With `--exit-with-parent`, the end of standard input means the same as SIGTERM: a starter
//!   holds the other end of the pipe, which closes however the starter dies.
//! - A replica that cannot go on ends the process: exit code 5 if its files are damaged, 2 if the
//!   directory is not this node's or is in use, 1 if the disk failed.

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

use super::config::ConfigArgs;
use super::failure::{Exit, Failure};
use super::http::Http;
use super::keyring::{self, Keyring};
use super::otlp::Exporter;
use super::output::Output;
use super::tcp::Tcp;
use super::{Context, logging, print, process, version};

/// The subject of the handler that sends back what it gets.
const ECHO: &str = "zmesh.echo";
/// Time in which a node that is asked to stop has answered what it has in hand.
const FINISHING_MAX: Duration = Duration::from_secs(3);
/// Time in which a replica that is asked to stop has synced and closed its log.
const CLOSING_MAX: Duration = Duration::from_secs(5);
/// Time between two warnings that the node is open.
const REMINDER_INTERVAL: Duration = Duration::from_secs(60);
/// Echoes at work at once.
const ECHOES_MAX: usize = 1_024;

/// Arguments of `zmesh serve`.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// Stop when standard input ends, so that no node outlives whoever started it.
    #[arg(long)]
    exit_with_parent: bool,
    /// Print ticks whose subject matches, such as metrics.> (* is a word, > is the rest).
    #[arg(long, value_name = "PATTERN", value_parser = pattern)]
    print: Option<String>,
    #[command(flatten)]
    config: ConfigArgs,
}

fn pattern(text: &str) -> Result<String, String> {
    match Pattern::new(text) {
        Ok(pattern) if pattern.as_str().starts_with('_') => Err("belongs to the system".to_owned()),
        Ok(_) => Ok(text.to_owned()),
        Err(error) => Err(error.to_string()),
    }
}

/// Where programs without zmesh are served, by what they speak.
type Addresses = BTreeMap<&'static str, SocketAddr>;

/// Why a node stops.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum StopReason {
    /// Standard input ended under `--exit-with-parent`.
    ParentGone,
    /// SIGINT, SIGTERM or SIGHUP.
    Signal,
}

/// Runs the node.
pub(super) async fn run(args: &Args, context: &Context) -> Result<(), Failure> {
    let config = args.config.resolve(context)?;
    let id = config.node_id();
    let exporter = config.settings().node.otlp.as_deref();
    let exporter = exporter.map(|address| Exporter::start(address, &id)).transpose()?;
    let spans = exporter.as_ref().map(Exporter::layer);
    logging::start(&config.log.level, config.log.format, context.ansi(), spans)?;
    for warning in &config.warnings {
        tracing::warn!("{warning}");
    }
    let mut stop = Stop::new(args.exit_with_parent.then(io::stdin))?;
    check_descriptors();
    if config.node.keys.is_some() {
        keyring::forbid_core_dumps();
    }
    let keyring = config.node.keys.as_ref();
    let keyring = keyring.map(|keys| Keyring::open(keys, &config.node.peers)).transpose()?;
    let node = start(&config, &id, keyring.as_ref())?;
    match keyring {
        Some(keyring) => drop(tokio::spawn(keyring.follow(node.clone()))),
        None => remind(&config),
    }
    let host = config.replica.as_ref().map(|replica| host(&node, replica)).transpose()?;
    // Replicas open their directories when their tasks are first run: one that is refused is never
    // ready.
    tokio::task::yield_now().await;
    let http = Http::start(&node, host.as_ref(), &config, build(&config))?;
    let tcp = Tcp::start(&node, host.as_ref(), &config, &http)?;
    let http_address = http.address().map(|address| ("http", address));
    let addresses = http_address.into_iter().chain(tcp.addresses()).collect();
    let running = async {
        serve(&node, host.as_ref(), &config, args.print.as_deref(), context.out, &addresses)?;
        tell(NotifyState::Ready);
        let reason = stop.asked().await;
        tracing::info!(?reason, "stopping");
        tell(NotifyState::Stopping);
        Ok(())
    };
    let ended = tokio::select! {
        biased;
        ended = ended(&node, host.as_ref(), config.replica.as_ref()) => Err(ended),
        ended = running => ended,
    };
    http.stop().await;
    tcp.stop().await;
    if ended.is_ok() {
        node.finish(FINISHING_MAX).await;
    }
    if let Some(host) = &host {
        // A disk that hangs must not keep the process.
        drop(tokio::time::timeout(CLOSING_MAX, host.close()).await);
    }
    drop(host);
    node.stop().await;
    exporter.iter().for_each(Exporter::finish);
    ended
}

/// Tells systemd, if that has started the node and wants to know.
fn tell(state: NotifyState<'_>) {
    if let Err(error) = sd_notify::notify(&[state]) {
        tracing::warn!(%error, "systemd does not hear how the node is");
    }
}

/// Says every minute that the node is open to whoever reaches it, if it is.
fn remind(config: &Config) {
    let NodeConfig { bind, insecure, .. } = &config.node;
    if *insecure && !bind.is_local() {
        let bind = bind.clone();
        tokio::spawn(async move {
            loop {
                tokio::time::sleep(REMINDER_INTERVAL).await;
                tracing::warn!(%bind, "open to whoever reaches it (node.insecure)");
            }
        });
    }
}

/// Starts the node as configured.
fn start(config: &Config, id: &NodeId, keyring: Option<&Keyring>) -> Result<Node, Failure> {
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
        failure.next("stop what listens there, or choose another address with --bind")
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
        // Two steps in a heartbeat keep both intervals close to what was asked for.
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
            failure.next(format!("give --log-groups {found}, or another --data-dir"))
        } else if let HostError::Io { .. } = error {
            failure.next("this node has to be able to write its --data-dir: see whose it is")
        } else {
            failure
        }
    }
}

impl From<GroupsDisagree> for Failure {
    fn from(error: GroupsDisagree) -> Self {
        let next = format!("give --log-groups {}, with an empty --data-dir", error.theirs);
        Self::from_error(Exit::Usage, &error).next(next)
    }
}

/// What the node tells about this program.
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

/// Registers what this program answers and says that the node is ready.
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

/// Says on standard output that the node takes requests.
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
    match out.is_json() {
        true => out.json(&Ready { ready: true, node, address, sync, addresses }),
        false => {
            let sync = sync.map(|sync| format!(" sync={sync}")).unwrap_or_default();
            let others = addresses.iter().map(|(name, address)| format!(" {name}={address}"));
            let others: String = others.collect();
            out.text(&format!("ready node={node} address={address}{sync}{others}"))
        }
    }
}

/// Waits for the end of one of the replicas; for ever if there is none.
async fn ended(node: &Node, host: Option<&Host>, config: Option<&ReplicaConfig>) -> Failure {
    let Some(host) = host else { return std::future::pending().await };
    tokio::select! {
        biased;
        (name, stopped) = host.stopped() => {
            tracing::error!(replica = name, reason = stopped.reason, "a replica cannot go on");
            failure(&stopped, config)
        }
        disagreement = host.disagreement(node) => disagreement.into(),
    }
}

/// What a replica that stopped by itself means for the process.
fn failure(stopped: &Stopped, config: Option<&ReplicaConfig>) -> Failure {
    let dir = config.map(|replica| replica.data_dir.display().to_string()).unwrap_or_default();
    match stopped.cause {
        StopCause::Asked | StopCause::Failed => {
            let next = format!("look at the disk of {dir}, then start the node again");
            Failure::coded(Exit::Refused, ErrorCode::IoError, &stopped.reason).next(next)
        }
        StopCause::Configuration => Failure::new(Exit::Usage, &stopped.reason)
            .next(format!("check --id, --members and --data-dir ({dir})")),
        StopCause::Corrupt => Failure::coded(Exit::Corrupt, ErrorCode::Corrupt, &stopped.reason)
            .next(format!("see what is damaged, and what can be done: zmesh repair {dir}")),
    }
}

/// Waits for whatever asks a node to stop. Made before the node starts, so that a signal that
/// arrives early is not lost.
#[derive(Debug)]
pub(super) struct Stop {
    interrupt: tokio::signal::unix::Signal,
    terminate: tokio::signal::unix::Signal,
    /// The terminal has closed; none if whoever started us does not want that to matter.
    hangup: Option<tokio::signal::unix::Signal>,
    parent: mpsc::Receiver<()>,
    /// There without `--exit-with-parent`, so that `parent` never ends.
    _no_parent: Option<mpsc::Sender<()>>,
}

impl Stop {
    /// Begins to listen for signals, and for the end of `parent` if there is one.
    pub(super) fn new(parent: Option<impl Read + Send + 'static>) -> Result<Self, Failure> {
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
                drop_at_end(parent, held);
                None
            }
            None => Some(held),
        };
        Ok(Self { interrupt, terminate, hangup, parent: ended, _no_parent: no_parent })
    }

    /// Waits until the node should stop.
    ///
    /// Cancel safe: a signal that arrives between two calls is seen by the second.
    pub(super) async fn asked(&mut self) -> StopReason {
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
            // Nothing is ever sent: it ends when the last sender is gone.
            _ = self.parent.recv() => StopReason::ParentGone,
        }
    }
}

/// Drops `held` when `reader` ends or fails; what it carries is ignored.
///
/// A thread of its own reads: it may be in the middle of a read when the node stops for another
/// reason, and unlike a task of the runtime it holds nobody up then.
fn drop_at_end(mut reader: impl Read + Send + 'static, held: mpsc::Sender<()>) {
    std::thread::spawn(move || {
        // End and failure mean the same: nobody is there.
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

    /// Whoever looks at the log of an open node, however late, sees that it is one.
    #[tokio::test(start_paused = true)]
    async fn open_node_says_so_every_minute() {
        let reminders = async |text: &str| {
            let log = tempfile::NamedTempFile::new().unwrap();
            let subscriber = tracing_subscriber::fmt().with_writer(Arc::new(log.reopen().unwrap()));
            let _guard = tracing::subscriber::set_default(subscriber.finish());
            remind(&Written::parse(Path::new("zmesh.toml"), text).unwrap().resolve().unwrap());
            tokio::time::sleep(REMINDER_INTERVAL * 3 + Duration::from_secs(1)).await;
            let log = std::fs::read_to_string(log.path()).unwrap();
            log.matches("open to whoever reaches it (node.insecure)").count()
        };
        let open = "[node]\nbind = \"tcp://192.0.2.1:7700\"\ninsecure = true";
        assert_eq!(reminders("[node]\ninsecure = true").await, 0, "only this machine reaches it");
        assert_eq!(reminders(open).await, 3);
    }

    async fn asked(stop: &mut Stop) -> StopReason {
        tokio::time::timeout(DEADLINE, stop.asked()).await.unwrap()
    }

    /// However a starter dies, its end of the pipe closes; what it says before means nothing.
    /// A signal means the same as the end, and may come before anybody waits for it.
    #[tokio::test]
    async fn end_of_parent_and_signals_ask_to_stop() {
        let (reader, mut writer) = io::pipe().unwrap();
        let mut child = Stop::new(Some(reader)).unwrap();
        writer.write_all(b"ignored").unwrap();
        let early = tokio::time::timeout(Duration::from_millis(50), child.asked()).await;
        assert!(early.is_err(), "stopped while the parent lived");
        drop(writer);
        assert_eq!(asked(&mut child).await, StopReason::ParentGone);
        assert_eq!(asked(&mut child).await, StopReason::ParentGone, "it stays gone");

        let mut alone = Stop::new(None::<io::Empty>).unwrap();
        // Whoever runs the tests under `nohup` does so to be left alone.
        let hangup = Some(Signal::HUP).filter(|hangup| !process::is_ignored(*hangup));
        for signal in [Signal::TERM, Signal::INT].into_iter().chain(hangup) {
            kill_process(getpid(), signal).unwrap();
            assert_eq!(asked(&mut alone).await, StopReason::Signal);
        }
    }
}
