//! Three-process clusters of etcd, NATS and Valkey, with default settings unless stated here. With
//! a certificate, they use TLS for clients and between the servers.

use std::fs::File;
use std::net::TcpListener;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use tempfile::TempDir;
use zmesh_testkit::processes::DEADLINE;

use super::cases::Peer;
use super::connection::{Certificate, Endpoint, HOST, SECRET};
use super::{etcd, nats, redis};

const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
const PROBE_INTERVAL: Duration = Duration::from_millis(50);
/// The number of log lines per server that a failing run prints.
const LOG_LINES: usize = 10;

/// Server processes and their data. They are killed on drop.
pub(crate) struct Servers {
    program: &'static str,
    processes: Vec<Child>,
    dir: TempDir,
}

impl Servers {
    /// Starts etcd. Returns the leader's endpoint.
    pub(crate) async fn etcd(program: &'static str, tls: Option<&Certificate>) -> (Self, Endpoint) {
        let mut servers = Self::new(program);
        let ports = free_ports::<9>();
        let scheme = if tls.is_some() { "https" } else { "http" };
        let urls = ports.map(|port| format!("{scheme}://{HOST}:{port}"));
        let members = [0, 1, 2].map(|at| format!("e{at}={}", urls[3 + at])).join(",");
        for at in 0..3 {
            let client = &urls[at];
            let peer = &urls[3 + at];
            let http = &urls[6 + at];
            let mut command = servers.command();
            command.args(["--name", &format!("e{at}"), "--initial-cluster", &members]);
            command.args(["--listen-client-urls", client, "--advertise-client-urls", client]);
            command.args(["--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer]);
            // If gRPC with TLS shares its port with HTTP, it takes a slower path. Old versions
            // ignore the variable, but would refuse the flag.
            command.env("ETCD_LISTEN_CLIENT_HTTP_URLS", http);
            if let Some([cert, key]) = &tls.map(Certificate::files) {
                command.args(["--cert-file", cert, "--key-file", key]);
                command.args(["--peer-cert-file", cert, "--peer-key-file", key]);
                command.args(["--peer-trusted-ca-file", cert, "--peer-client-cert-auth"]);
            }
            servers.processes.push(command.spawn().unwrap());
        }
        let leader = servers.until(async || {
            for port in &ports[..3] {
                let server = Endpoint::new(*port, tls);
                if etcd::Slot::connect(&server).await?.leads().await? {
                    return Some(server);
                }
            }
            None
        });
        let leader = leader.await;
        (servers, leader)
    }

    /// Starts NATS 2.10 or later. Returns the endpoint of the stream's leader, or, without
    /// JetStream, that of the responder's server.
    pub(crate) async fn nats(
        program: &'static str,
        tls: Option<&Certificate>,
        peer: Peer,
    ) -> (Self, Endpoint) {
        let mut servers = Self::new(program);
        let ports = free_ports::<6>();
        let routes = [3, 4, 5].map(|at| format!("nats://{HOST}:{}", ports[at])).join(", ");
        let secure = tls.map(Certificate::files).map_or_else(String::new, |[cert, key]| {
            format!("tls {{ cert_file: {cert:?}, key_file: {key:?}, ca_file: {cert:?} }}")
        });
        let sync = if peer == Peer::JetstreamSynced { ", sync_interval: always" } else { "" };
        let jetstream = if peer == Peer::Nats {
            String::new()
        } else {
            format!("jetstream {{ store_dir: js{sync} }}")
        };
        for at in 0..3 {
            let client = ports[at];
            let route = ports[3 + at];
            let config = format!(
                "server_name: n{at}\nlisten: \"{HOST}:{client}\"\n{secure}\n{jetstream}\n\
                 authorization {{ token: {SECRET:?} }}\n\
                 cluster {{ name: peers, listen: \"{HOST}:{route}\", routes: [{routes}]\n\
                 {secure}\n}}\n"
            );
            let mut command = servers.command();
            std::fs::write(servers.folder(at).join("config"), config).unwrap();
            servers.processes.push(command.args(["-c", "config"]).spawn().unwrap());
        }
        let leader = servers.until(async || {
            let slot = nats::Slot::connect(&Endpoint::new(ports[0], tls)).await?;
            if peer == Peer::Nats {
                return Some(0);
            }
            let leader = slot.create_stream(peer == Peer::JetstreamKv).await?;
            leader.strip_prefix('n')?.parse().ok()
        });
        let leader: usize = leader.await;
        (servers, Endpoint::new(ports[leader], tls))
    }

    /// Starts a primary and two replicas, which sync every write. Returns the primary's endpoint.
    pub(crate) async fn valkey(
        program: &'static str,
        tls: Option<&Certificate>,
    ) -> (Self, Endpoint) {
        let mut servers = Self::new(program);
        let ports = free_ports::<3>();
        for port in ports {
            let mut command = servers.command();
            command.args(["--bind", HOST, "--requirepass", SECRET, "--masterauth", SECRET]);
            command.args(["--appendonly", "yes", "--appendfsync", "always", "--save", ""]);
            command.args(["--repl-diskless-sync-delay", "0"]);
            if let Some([cert, key]) = &tls.map(Certificate::files) {
                command.args(["--port", "0", "--tls-port", &port.to_string()]);
                command.args(["--tls-cert-file", cert, "--tls-key-file", key]);
                command.args(["--tls-ca-cert-file", cert, "--tls-auth-clients", "no"]);
                command.args(["--tls-replication", "yes"]);
            } else {
                command.args(["--port", &port.to_string()]);
            }
            if port != ports[0] {
                command.args(["--replicaof", HOST, &ports[0].to_string()]);
            }
            servers.processes.push(command.spawn().unwrap());
        }
        let primary = Endpoint::new(ports[0], tls);
        let replicating = servers.until(async || {
            let mut slot = redis::Slot::connect(&primary, Peer::Valkey).await?;
            // A replica is listed as online before it is sent any writes.
            slot.call(&[b"SET", b"probe", b"1"]).await?;
            (slot.call(&[b"WAIT", b"2", b"100"]).await? == b":2").then_some(())
        });
        replicating.await;
        (servers, primary)
    }

    fn new(program: &'static str) -> Self {
        Self { program, processes: Vec::new(), dir: tempfile::tempdir().unwrap() }
    }

    fn folder(&self, number: usize) -> PathBuf {
        self.dir.path().join(number.to_string())
    }

    /// The command of the next server, in a folder of its own. If `setpriv` is available, the
    /// server is killed whenever this process exits.
    fn command(&self) -> Command {
        let mut command = Command::new(self.program);
        if version("setpriv").is_some() {
            command = Command::new("setpriv");
            command.args(["--pdeathsig", "KILL", self.program]);
        }
        let folder = self.folder(self.processes.len());
        std::fs::create_dir(&folder).unwrap();
        let log = File::create(folder.join("log")).unwrap();
        command.current_dir(folder).stdin(Stdio::null());
        command.stdout(log.try_clone().unwrap()).stderr(log);
        command
    }

    /// Repeats `probe` until it succeeds. A probe that hangs counts as failed.
    async fn until<T>(&self, probe: impl AsyncFn() -> Option<T>) -> T {
        let end = Instant::now() + DEADLINE;
        loop {
            if let Ok(Some(found)) = tokio::time::timeout(PROBE_TIMEOUT, probe()).await {
                return found;
            }
            assert!(Instant::now() < end, "{} is not ready within {DEADLINE:?}", self.program);
            tokio::time::sleep(PROBE_INTERVAL).await;
        }
    }
}

/// Prints the servers' log output if the run is failing.
impl Drop for Servers {
    fn drop(&mut self) {
        for process in &mut self.processes {
            // It may have exited already.
            drop(process.kill());
            drop(process.wait());
        }
        for number in (0..self.processes.len()).filter(|_| std::thread::panicking()) {
            let log = std::fs::read_to_string(self.folder(number).join("log")).unwrap_or_default();
            let lines: Vec<_> = log.lines().rev().take(LOG_LINES).collect();
            eprintln!("last log lines of {} {number}:", self.program);
            lines.iter().rev().for_each(|line| eprintln!("  {line}"));
        }
    }
}

/// The first line of a program's version, or `None` if it is not installed.
pub(crate) fn version(program: &str) -> Option<String> {
    let output = Command::new(program).arg("--version").output().ok()?;
    let text = String::from_utf8_lossy(&output.stdout);
    let first = text.lines().next().unwrap_or_default();
    Some(first.split(" sha=").next().unwrap_or_default().to_owned())
}

/// Ports that are currently free.
fn free_ports<const N: usize>() -> [u16; N] {
    let held = [(); N].map(|()| TcpListener::bind((HOST, 0)).unwrap());
    held.map(|listener| listener.local_addr().unwrap().port())
}
