//! Starts the server processes of all systems, and keeps them running during the benchmark.

use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use zmesh_testkit::processes::Processes;

use super::{Options, Peer, Slot, etcd, floor, jobs, libzmq, nats, redis, tcp, zmesh_peer};

/// A startup timeout that expires only if something is broken.
const START_MAX: Duration = Duration::from_secs(30);

/// The running systems. One that is not installed or not needed is `None`.
pub(crate) struct Servers {
    zmesh: Option<zmesh_peer::Cluster>,
    zmesh_unsynced: Option<zmesh_peer::Cluster>,
    zmesh_many_keys: Option<zmesh_peer::Cluster>,
    zmesh_few_keys: Option<zmesh_peer::Cluster>,
    zmesh_nats: Option<(u16, Processes)>,
    tcp: SocketAddr,
    libzmq: String,
    etcd: Option<Cluster>,
    nats: Option<Cluster>,
    nats_synced: Option<Cluster>,
    redis: Option<Cluster>,
    redis_unsynced: Option<Cluster>,
    _dir: tempfile::TempDir,
}

struct Cluster {
    /// The leader's port.
    port: u16,
    /// For NATS, the port of the bucket's leader.
    keys_port: u16,
    version: String,
    processes: Vec<Child>,
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for process in &mut self.processes {
            // It may have exited already.
            drop(process.kill());
            drop(process.wait());
        }
    }
}

impl Servers {
    /// Starts the systems for which `is_needed` returns true.
    pub(crate) async fn start(options: &Options, is_needed: impl Fn(Peer) -> bool) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path();
        let zmesh = async |is_needed: bool, flags: &[&str]| match is_needed {
            true => Some(zmesh_peer::Cluster::start(options.transport, flags, ports()).await),
            false => None,
        };
        let filled = async |peer: Peer, keys: u64| {
            Some(zmesh(is_needed(peer), &[]).await?.filled(keys).await)
        };
        let many = if options.test { 5_000 } else { 1_000_000 };
        let nats = [Peer::Nats, Peer::Jetstream, Peer::JetstreamKv].into_iter().any(&is_needed);
        Self {
            zmesh: zmesh(is_needed(Peer::Zmesh) || is_needed(Peer::ZmeshRedis), &[]).await,
            zmesh_unsynced: zmesh(is_needed(Peer::ZmeshUnsynced), &["--sync", "interval"]).await,
            zmesh_many_keys: filled(Peer::ZmeshManyKeys, many).await,
            zmesh_few_keys: filled(Peer::ZmeshFewKeys, 1_000).await,
            zmesh_nats: if is_needed(Peer::ZmeshNats) {
                Some(start_zmesh_nats().await)
            } else {
                None
            },
            tcp: tcp::serve(),
            libzmq: libzmq::serve(),
            etcd: if is_needed(Peer::Etcd) { start_etcd(path).await } else { None },
            nats: if nats { start_nats(path, "2m").await } else { None },
            nats_synced: match is_needed(Peer::JetstreamSynced) {
                true => start_nats(path, "always").await,
                false => None,
            },
            redis: if is_needed(Peer::Redis) { start_redis(path, "always").await } else { None },
            redis_unsynced: match is_needed(Peer::RedisEverysec) {
                true => start_redis(path, "everysec").await,
                false => None,
            },
            _dir: dir,
        }
    }

    fn cluster(&self, peer: Peer) -> Option<&Cluster> {
        match peer {
            Peer::Etcd => self.etcd.as_ref(),
            Peer::Nats | Peer::Jetstream | Peer::JetstreamKv => self.nats.as_ref(),
            Peer::JetstreamSynced => self.nats_synced.as_ref(),
            Peer::Redis => self.redis.as_ref(),
            Peer::RedisEverysec => self.redis_unsynced.as_ref(),
            Peer::Floor
            | Peer::FloorUnsynced
            | Peer::Libzmq
            | Peer::Tcp
            | Peer::Zmesh
            | Peer::ZmeshUnsynced
            | Peer::ZmeshManyKeys
            | Peer::ZmeshFewKeys
            | Peer::ZmeshOrdered
            | Peer::ZmeshNats
            | Peer::ZmeshRedis => None,
        }
    }

    pub(crate) fn has(&self, peer: Peer) -> bool {
        let is_ours = matches!(
            peer,
            Peer::Floor
                | Peer::FloorUnsynced
                | Peer::Libzmq
                | Peer::Tcp
                | Peer::Zmesh
                | Peer::ZmeshUnsynced
                | Peer::ZmeshManyKeys
                | Peer::ZmeshFewKeys
                | Peer::ZmeshOrdered
                | Peer::ZmeshNats
                | Peer::ZmeshRedis
        );
        is_ours || self.cluster(peer).is_some()
    }

    pub(crate) fn versions(&self) -> String {
        let all = [&self.etcd, &self.nats, &self.redis];
        let all = all.into_iter().flatten().map(|cluster| cluster.version.as_str());
        all.collect::<Vec<_>>().join(", ")
    }

    /// Creates `count` slots for a running system, spread over `connections` connections.
    pub(crate) async fn slots(&self, peer: Peer, count: usize, connections: usize) -> Vec<Slot> {
        let mut slots: Vec<Slot> = Vec::with_capacity(count);
        for number in 0..count {
            slots.push(match slots.get(number % connections) {
                Some(slot) if number >= connections => slot.share(),
                _ => self.slot(peer).await,
            });
        }
        slots
    }

    /// Starts the workers of a job queue, and returns its producer.
    pub(crate) async fn queue(&self, peer: Peer) -> jobs::Slot {
        match self.cluster(peer) {
            Some(cluster) => jobs::Slot::jetstream(cluster.port).await,
            None => {
                let node = self.zmesh.as_ref().unwrap().slot().node;
                jobs::Slot::zmesh(&node, peer == Peer::ZmeshOrdered).await
            }
        }
    }

    async fn slot(&self, peer: Peer) -> Slot {
        let port = || self.cluster(peer).unwrap().port;
        match peer {
            Peer::Zmesh | Peer::ZmeshOrdered => Slot::Zmesh(self.zmesh.as_ref().unwrap().slot()),
            Peer::ZmeshUnsynced => Slot::Zmesh(self.zmesh_unsynced.as_ref().unwrap().slot()),
            Peer::ZmeshManyKeys => Slot::Zmesh(self.zmesh_many_keys.as_ref().unwrap().slot()),
            Peer::ZmeshFewKeys => Slot::Zmesh(self.zmesh_few_keys.as_ref().unwrap().slot()),
            Peer::ZmeshRedis => {
                let port = self.zmesh.as_ref().unwrap().redis_port;
                Slot::Redis(redis::Slot::connect(port, false).await.unwrap())
            }
            Peer::ZmeshNats => {
                Slot::Nats(nats::Slot::connect(self.zmesh_nats.as_ref().unwrap().0).await.unwrap())
            }
            Peer::Tcp => Slot::Tcp(tcp::Slot::connect(self.tcp).await),
            Peer::Floor | Peer::FloorUnsynced => {
                Slot::Floor(floor::Slot::start(peer == Peer::Floor))
            }
            Peer::Libzmq => Slot::Libzmq(libzmq::Slot::connect(&self.libzmq)),
            Peer::Etcd => Slot::Etcd(etcd::Slot::connect(port()).await.unwrap()),
            Peer::Nats | Peer::Jetstream | Peer::JetstreamSynced => {
                Slot::Nats(nats::Slot::connect(port()).await.unwrap())
            }
            Peer::JetstreamKv => {
                let port = self.cluster(peer).unwrap().keys_port;
                Slot::NatsKeys(nats::Slot::connect(port).await.unwrap())
            }
            Peer::Redis | Peer::RedisEverysec => {
                Slot::Redis(redis::Slot::connect(port(), true).await.unwrap())
            }
        }
    }
}

/// Ports that are currently free.
fn ports<const N: usize>() -> [u16; N] {
    let held = [(); N].map(|()| TcpListener::bind(("127.0.0.1", 0)).unwrap());
    held.map(|listener| listener.local_addr().unwrap().port())
}

/// A program's version string. Prints a notice and returns `None` if it is not installed.
fn version(program: &str) -> Option<String> {
    let Ok(output) = Command::new(program).arg("--version").output() else {
        eprintln!("{program} is not installed; skipping it");
        return None;
    };
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let first = text.lines().next().unwrap_or_default();
    Some(first.split(" sha=").next().unwrap_or_default().to_owned())
}

/// Spawns a program. If `setpriv` is available, the program is killed whenever this process exits.
fn spawn(program: &str, args: &[String], dir: &Path) -> Child {
    let mut command = match Command::new("setpriv").arg("--version").output() {
        Ok(_) => {
            let mut command = Command::new("setpriv");
            command.args(["--pdeathsig", "KILL", program]);
            command
        }
        Err(_) => Command::new(program),
    };
    std::fs::create_dir_all(dir).unwrap();
    let command = command.args(args).current_dir(dir).stdin(Stdio::null());
    command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap()
}

async fn until(what: &str, mut probe: impl AsyncFnMut() -> bool) {
    let end = Instant::now() + START_MAX;
    // A probe that hangs counts as failed.
    while tokio::time::timeout(Duration::from_secs(3), probe()).await != Ok(true) {
        assert!(Instant::now() < end, "{what} is not ready within {START_MAX:?}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

async fn start_etcd(dir: &Path) -> Option<Cluster> {
    let version = version("etcd")?;
    let (client, peer) = (ports::<3>(), ports::<3>());
    let members = [0, 1, 2].map(|at: usize| format!("e{at}=http://127.0.0.1:{}", peer[at]));
    let start = |at: usize| {
        let (client, peer) =
            (format!("http://127.0.0.1:{}", client[at]), format!("http://127.0.0.1:{}", peer[at]));
        let name = format!("e{at}");
        let args = [
            ("--name", &name),
            ("--data-dir", &"data".to_owned()),
            ("--listen-client-urls", &client),
            ("--advertise-client-urls", &client),
            ("--listen-peer-urls", &peer),
            ("--initial-advertise-peer-urls", &peer),
            ("--initial-cluster", &members.join(",")),
        ];
        let args = args.into_iter().flat_map(|(flag, value)| [flag.to_owned(), value.clone()]);
        spawn("etcd", &args.collect::<Vec<_>>(), &dir.join(name.as_str()))
    };
    let processes = (0..3).map(start).collect();
    let mut cluster = Cluster { port: 0, keys_port: 0, version, processes };
    until("etcd", async || {
        for port in client {
            if let Some(slot) = etcd::Slot::connect(port).await
                && slot.leads().await == Some(true)
            {
                cluster.port = port;
            }
        }
        cluster.port != 0
    })
    .await;
    Some(cluster)
}

/// Starts three members with NATS ports. As with NATS, the responder and the clients use one port.
async fn start_zmesh_nats() -> (u16, Processes) {
    let (mut processes, ports) = (Processes::describe(3, &[]), ports::<3>());
    for (number, port) in ports.into_iter().enumerate() {
        processes.set_environment(number, [("ZMESH_NATS", format!("127.0.0.1:{port}").into())]);
        processes.spawn(number).await;
    }
    nats::respond(ports[0]);
    (ports[0], processes)
}

/// Needs NATS 2.10 or later.
async fn start_nats(dir: &Path, sync: &str) -> Option<Cluster> {
    let version = version("nats-server")?;
    let (client, route) = (ports::<3>(), ports::<3>());
    let routes = route.map(|port| format!("nats://127.0.0.1:{port}")).join(", ");
    let start = |at: usize| {
        let own = dir.join(format!("nats-{sync}{at}"));
        std::fs::create_dir_all(&own).unwrap();
        let config = format!(
            "host: 127.0.0.1\nport: {}\nserver_name: n{at}\n\
             jetstream {{ store_dir: \"js\", sync_interval: \"{sync}\" }}\n\
             cluster {{ name: peers, host: 127.0.0.1, port: {}, routes: [{routes}] }}\n",
            client[at], route[at]
        );
        std::fs::write(own.join("config"), config).unwrap();
        spawn("nats-server", &["-c".to_owned(), "config".to_owned()], &own)
    };
    let processes = (0..3).map(start).collect();
    let mut cluster = Cluster { port: 0, keys_port: 0, version, processes };
    until("nats-server", async || {
        let Some(slot) = nats::Slot::connect(client[0]).await else { return false };
        if !slot.create_streams().await {
            return false;
        }
        let port = async |stream| {
            let leader = slot.leader(stream).await?;
            (0..3).find(|at| leader == format!("n{at}")).map(|at| client[at])
        };
        let ports = (port(nats::STREAM).await, port(nats::BUCKET).await);
        let (Some(stream), Some(bucket)) = ports else { return false };
        (cluster.port, cluster.keys_port) = (stream, bucket);
        true
    })
    .await;
    nats::respond(cluster.port);
    Some(cluster)
}

async fn start_redis(dir: &Path, sync: &str) -> Option<Cluster> {
    let (program, version) =
        ["valkey-server", "redis-server"].into_iter().find_map(|it| Some((it, version(it)?)))?;
    let ports = ports::<3>();
    let start = |at: usize| {
        let port = ports[at].to_string();
        let mut args = vec!["--port", &port, "--appendonly", "yes", "--appendfsync", sync];
        args.extend(["--save", "", "--bind", "127.0.0.1"]);
        let primary = format!("127.0.0.1 {}", ports[0]);
        if at > 0 {
            args.extend(["--replicaof", &primary]);
        }
        let args: Vec<_> = args.into_iter().map(str::to_owned).collect();
        spawn(program, &args, &dir.join(format!("redis-{sync}{at}")))
    };
    let processes = (0..3).map(start).collect();
    let cluster = Cluster { port: ports[0], keys_port: 0, version, processes };
    until(program, async || {
        let Some(slot) = redis::Slot::connect(cluster.port, true).await else { return false };
        let info = slot.call(&[b"INFO", b"replication"]).await.unwrap_or_default();
        String::from_utf8_lossy(&info).matches("state=online").count() == 2
    })
    .await;
    Some(cluster)
}
