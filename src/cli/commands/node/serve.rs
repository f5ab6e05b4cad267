//! `zmesh serve`: runs a [`Server`] until it is signalled.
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
//! - An address that does not exist yet, or is still in use, ends the process with code 3, so that
//!   a supervisor starts it again.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::net::SocketAddr;

pub(crate) use founding::Founding;
use rustix::process::{Resource, Rlimit, Signal, getrlimit, setrlimit};
use sd_notify::NotifyState;
use serde::Serialize;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use zmesh::config::Sync;
use zmesh::serve::{PreparedServer, Server};
use zmesh::{Address, NodeId};
use zmesh_mesh::internals::*;
use zmesh_protocol::pattern::Pattern;

use super::config::{self, ConfigArgs};
use crate::cli::commands::security::access;
use crate::cli::connect::development::MEMBER_LABEL;
use crate::cli::output::failure::{Exit, Failure};
use crate::cli::output::otlp::Exporter;
use crate::cli::output::{Output, logging};
use crate::cli::{Context, process};

mod founding;
mod print;

/// Arguments of `zmesh serve`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Stop when standard input is closed, so that the node does not outlive its parent process.
    #[arg(long)]
    exit_with_parent: bool,
    /// Announce that `zmesh cluster start` runs this node (internal).
    #[arg(long, hide = true)]
    development: bool,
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

/// Why a node stops.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum ShutdownCause {
    /// Standard input was closed under `--exit-with-parent`.
    ParentGone,
    /// SIGINT, SIGTERM or SIGHUP.
    Signal,
}

/// Starts the log output and the export of spans, and logs the warnings about the configuration.
fn start_diagnostics(
    server: &PreparedServer,
    level: &str,
    context: &Context,
) -> Result<Option<Exporter>, Failure> {
    let config = server.config();
    let id = server.id();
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
    logging::start(level, config.log.format, context.ansi(), spans)?;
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
    let mut builder = args.config.builder(context)?;
    if let Some(init) = init {
        builder = builder.create_cluster(init.token_ttl());
    }
    let prepared = config::prepare(builder)?;
    let only_founds = init.is_some_and(|init| !init.serve);
    if only_founds && !prepared.creates_cluster() {
        return Err(Failure::new(Exit::Usage, "the data directory already has a cluster")
            .next("start it with `zmesh serve`; `zmesh token create` prints further tokens"));
    }
    let is_quiet = only_founds && context.log.level.is_none();
    let level = if is_quiet { "warn" } else { &prepared.config().log.level };
    let exporter = start_diagnostics(&prepared, level, context)?;
    let mut stop = StopRequests::new(args.exit_with_parent.then(io::stdin))?;
    if prepared.config().node.keys.is_some() {
        forbid_core_dumps();
    }
    let data_dir = prepared.config().replica.as_ref().map(|replica| replica.data_dir.clone());
    let started = prepared.start_unless(stop.requested()).await;
    let ended = match started {
        Ok(Some(server)) => serve(server, args, init, context.out, stop).await,
        Ok(None) => Ok(()),
        Err(error) => Err(not_started(error)),
    };
    exporter.iter().for_each(Exporter::finish);
    data_dir.iter().for_each(|dir| process::give_to_owner_of(dir, dir));
    ended
}

/// Reports that the server has started, and runs it until it should stop.
async fn serve(
    server: Server,
    args: &Args,
    init: Option<&Founding>,
    out: Output,
    mut stop: StopRequests,
) -> Result<(), Failure> {
    if args.development {
        server.node().set_system_label(MEMBER_LABEL, Some("1".to_owned()));
    }
    let keeps_running = init.is_none_or(|init| init.serve);
    let mut printed = init.map_or(Ok(()), |init| init.print(&server, out));
    if keeps_running {
        printed = printed.and_then(|()| announce(&server, args.print.as_deref(), out));
    }
    if !keeps_running || printed.is_err() {
        server.stop().await;
        return printed;
    }
    notify_systemd(NotifyState::Ready);
    let shutdown = async {
        let reason = stop.requested().await;
        tracing::info!(?reason, "stopping");
        notify_systemd(NotifyState::Stopping);
    };
    Ok(server.run_until(shutdown).await?)
}

/// A new cluster's refusal to change its policy is reported as `zmesh access` would report it.
fn not_started(error: zmesh::serve::Error) -> Failure {
    match error.downcast_ref() {
        Some(refusal) => access::failed(refusal),
        None => error.into(),
    }
}

/// Disables core dumps, so that a crash cannot write the keys to disk or pass them to a crash
/// handler.
///
/// The limit is set to one byte rather than zero. Linux ignores every other limit when it pipes a
/// dump to a crash handler, but treats one byte as "no dump". One byte is also too small for a core
/// file.
fn forbid_core_dumps() {
    let maximum = getrlimit(Resource::Core).maximum.map_or(1, |maximum| maximum.min(1));
    let limit = Rlimit { current: Some(maximum), maximum: Some(maximum) };
    if let Err(error) = setrlimit(Resource::Core, limit) {
        tracing::warn!(%error, "a crash may leave keys in a core dump");
    }
}

/// Notifies systemd, if it started the node and expects notifications.
fn notify_systemd(state: NotifyState<'_>) {
    if let Err(error) = sd_notify::notify(&[state]) {
        tracing::warn!(%error, "failed to notify systemd");
    }
}

/// Prints the `ready` line, and from then on the ticks that match `pattern`.
fn announce(server: &Server, pattern: Option<&str>, out: Output) -> Result<(), Failure> {
    #[derive(Serialize)]
    struct Ready<'a> {
        ready: bool,
        node: &'a NodeId,
        address: &'a Address,
        #[serde(skip_serializing_if = "Option::is_none")]
        sync: Option<&'a str>,
        #[serde(flatten)]
        ports: BTreeMap<&'static str, SocketAddr>,
    }
    let node = server.node().id();
    let ports = server.ports();
    let sync = server.config().replica.as_ref().map(|replica| replica.sync);
    let sync = sync.filter(|sync| *sync != Sync::Always).map(Sync::name);
    match server.node().address() {
        Some(address) if out.is_json() => {
            out.json(&Ready { ready: true, node, address, sync, ports })?
        }
        Some(address) => {
            let sync = sync.map(|sync| format!(" sync={sync}")).unwrap_or_default();
            let ports: String = ports.iter().map(|(name, at)| format!(" {name}={at}")).collect();
            out.text(&format!("ready node={node} address={address}{sync}{ports}"))?;
        }
        None => {}
    }
    let printing = pattern.map_or(Ok(()), |pattern| print::ticks(server.node(), pattern, out));
    printing.map_err(|error| Failure::from_error(Exit::Refused, &error))
}

/// Waits for a shutdown request. Created before the node starts, so that an early signal is not
/// lost.
#[derive(Debug)]
struct StopRequests {
    interrupt: tokio::signal::unix::Signal,
    terminate: tokio::signal::unix::Signal,
    /// SIGHUP; `None` if the signal was inherited as ignored.
    hangup: Option<tokio::signal::unix::Signal>,
    parent: mpsc::Receiver<()>,
    /// Without `--exit-with-parent`, the sender is kept here so that `parent` never closes.
    _no_parent: Option<mpsc::Sender<()>>,
}

impl StopRequests {
    /// Starts listening for signals, and for EOF on `parent` if it is given.
    fn new(parent: Option<impl Read + Send + 'static>) -> Result<Self, Failure> {
        let listen = |kind| {
            signal(kind).map_err(|error| {
                Failure::new(Exit::Refused, format!("cannot listen for signals: {error}"))
            })
        };
        let interrupt = listen(SignalKind::interrupt())?;
        let terminate = listen(SignalKind::terminate())?;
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
    async fn requested(&mut self) -> ShutdownCause {
        let hangup = async {
            match &mut self.hangup {
                Some(hangup) => hangup.recv().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            _ = hangup => ShutdownCause::Signal,
            _ = self.interrupt.recv() => ShutdownCause::Signal,
            _ = self.terminate.recv() => ShutdownCause::Signal,
            // Nothing is ever sent: this completes when the last sender is dropped.
            _ = self.parent.recv() => ShutdownCause::ParentGone,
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
    use std::time::Duration;

    use rustix::process::{getpid, kill_process};

    use super::*;

    const DEADLINE: Duration = Duration::from_secs(20);

    async fn requested(stop: &mut StopRequests) -> ShutdownCause {
        tokio::time::timeout(DEADLINE, stop.requested()).await.unwrap()
    }

    /// However the parent dies, its end of the pipe closes; data written before that is ignored. A
    /// signal has the same effect, even if it arrives before the wait starts.
    #[tokio::test]
    async fn parent_exit_and_signals_request_a_stop() {
        let (reader, mut writer) = io::pipe().unwrap();
        let mut child = StopRequests::new(Some(reader)).unwrap();
        writer.write_all(b"ignored").unwrap();
        let early = tokio::time::timeout(Duration::from_millis(50), child.requested()).await;
        assert!(early.is_err(), "stopped while the parent lived");
        drop(writer);
        assert_eq!(requested(&mut child).await, ShutdownCause::ParentGone);
        assert_eq!(
            requested(&mut child).await,
            ShutdownCause::ParentGone,
            "the state is permanent"
        );

        let mut without_parent = StopRequests::new(None::<io::Empty>).unwrap();
        // Under `nohup`, SIGHUP is ignored and cannot be tested.
        let hangup = Some(Signal::HUP).filter(|hangup| !process::is_ignored(*hangup));
        for signal in [Signal::TERM, Signal::INT].into_iter().chain(hangup) {
            kill_process(getpid(), signal).unwrap();
            assert_eq!(requested(&mut without_parent).await, ShutdownCause::Signal);
        }
    }
}
