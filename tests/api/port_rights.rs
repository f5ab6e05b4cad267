//! The access policy at the ports. The clients block the test's thread, while the nodes run on the
//! threads of a runtime.
#![cfg(all(feature = "http", feature = "tcp"))]

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::PermissionsExt;

use tempfile::TempDir;
use tokio::runtime::Runtime;
use zmesh::access::{Account, Change, Token, TokenHash};
use zmesh::host::Host;
use zmesh::keys::{KeyPair, Role};
use zmesh::replica::ReplicaSettings;
use zmesh::route::Filter;
use zmesh::{Address, HandlerError, Node, Peer};
use zmesh_mesh::internals::*;
use zmesh_node::status::{Build, PolicyStatus};
use zmesh_ports::http::{Exposure, Gateway, Options};
use zmesh_ports::tcp::{NatsOptions, Security, Server};
use zmesh_testkit::waiting::{DEADLINE, until};

mod attempts;
mod http;
mod nats;
mod redis;
mod verbs;
mod zeromq;
use zmesh_ports::tcp::kv::Replies;

/// The clients in the policy. The token of each is [`token`] of its name.
const IDENTITIES: [&str; 2] = ["app", "other"];
/// The token in the Redis port's password file.
const FILE_TOKEN: &str = "a-token-of-the-file";
/// The secret key of `app`.
const APP_SECRET: [u8; 32] = [7; 32];
/// The topic of the plain log port.
const PLAIN_TOPIC: &str = "t.plain";

/// A cluster of one member with an enforced policy, and every port. HTTP and NATS also admit
/// anonymous clients.
struct World {
    member: Node,
    /// The node with the ports: the member, or a node without replicas.
    edge: Node,
    addresses: BTreeMap<&'static str, SocketAddr>,
    /// The key of `app`.
    app_keys: KeyPair,
    _running: (Gateway, Vec<Server>, Host, TempDir),
    runtime: Runtime,
}

/// A connection to a port.
struct Wire(BufReader<TcpStream>);

fn token(name: &str) -> String {
    format!("the-token-of-{name}")
}

async fn echo(_: Peer, number: u64) -> Result<u64, HandlerError> {
    Ok(number)
}

impl World {
    fn start(rules: &[&str]) -> Self {
        Self::with(false, rules)
    }

    fn with(has_edge: bool, rules: &[&str]) -> Self {
        let runtime = Runtime::new().unwrap();
        let dir = tempfile::tempdir().unwrap();
        let entered = runtime.enter();
        let [own, of_edge] = [(); 2].map(|()| KeyPair::generate().unwrap());
        let app_keys = KeyPair::from_secret(&APP_SECRET).unwrap();
        let peers = format!("member peer {}\nedge peer {}", own.public(), of_edge.public());
        let builder = |name: &str, keys| {
            let builder = Node::builder(name).keys(keys).allow(peers.parse().unwrap());
            builder.bind("tcp://127.0.0.1:0").request_timeout(DEADLINE)
        };
        let member = builder("member", own).start().unwrap();
        let settings = ReplicaSettings::new(dir.path().join("data"), vec![member.id().clone()]);
        let host = Host::start(&member, &settings, 1).unwrap();
        member.serve("t.call.>", echo).unwrap();
        let edge = if has_edge {
            builder("edge", of_edge).connect(member.address().unwrap()).start().unwrap()
        } else {
            member.clone()
        };
        let (gateway, servers) = ports(&edge, (!has_edge).then_some(&host), &dir);
        let addresses = servers.iter().map(|(name, server)| (*name, server.address()));
        let addresses = addresses.chain([("http", gateway.address())]).collect();
        drop(entered);
        let running = (gateway, servers.into_iter().map(|(_, it)| it).collect(), host, dir);
        let world = Self { member, edge, addresses, app_keys, _running: running, runtime };
        let mut changes = vec![Change::Enforce(true)];
        for name in IDENTITIES {
            let mut account = Account::new(Role::Client);
            account.keys.extend((name == "app").then(|| world.app_keys.public()));
            account.tokens.insert(TokenHash::of(token(name).as_bytes()), Token::new(None));
            changes.push(Change::AddIdentity(name.parse().unwrap(), account));
        }
        changes.extend(rules.iter().map(|rule| Change::Grant(rule.parse().unwrap())));
        world.change(changes);
        world
    }

    /// Changes the policy, and waits until both nodes apply it.
    fn change(&self, changes: impl IntoIterator<Item = Change>) {
        let access = self.member.access().with_timeout(DEADLINE);
        let revision = self.run(access.change(changes)).unwrap();
        let applies = |node: &Node| node.access().policy().revision() >= revision;
        self.until("the policy applies", || {
            (applies(&self.member) && applies(&self.edge)).then_some(())
        });
    }

    fn withdraw(&self, rule: &str) {
        self.change([Change::Withdraw(rule.parse().unwrap())]);
    }

    fn revoke_token(&self, name: &str) {
        self.change([Change::RevokeToken(TokenHash::of(token(name).as_bytes()).id())]);
    }

    fn run<T>(&self, future: impl IntoFuture<Output = T>) -> T {
        self.runtime.block_on(async { future.await })
    }

    fn until<T>(&self, what: &str, mut poll: impl FnMut() -> Option<T>) -> T {
        self.run(until(what, async || poll()))
    }

    /// The number of denials at the node with the ports.
    fn denials(&self) -> u64 {
        PolicyStatus::of(&self.edge).denied
    }

    /// Links a node with the key of `app`, which has the member's policy.
    fn app(&self) -> Node {
        let _entered = self.runtime.enter();
        let node = Node::builder(format!("app-{}", self.member.unique_id()));
        let node = node.keys(self.app_keys.clone()).connect(self.member.address().unwrap());
        let node = node.request_timeout(DEADLINE).start().unwrap();
        self.run(node.wait_for_peers(&Filter::any(), 1, DEADLINE)).unwrap();
        let revision = self.member.access().policy().revision();
        self.until("it has the policy", || {
            (node.access().policy().revision() == revision).then_some(())
        });
        node
    }

    fn dial(&self, port: &str) -> Wire {
        let stream = TcpStream::connect(self.addresses[port]).unwrap();
        stream.set_read_timeout(Some(DEADLINE)).unwrap();
        stream.set_nodelay(true).unwrap();
        Wire(BufReader::new(stream))
    }

    /// Sends an HTTP request without a chunked response. `headers` end with `|` each.
    fn http(&self, request: &str, headers: &str, body: &str) -> Wire {
        let mut wire = self.dial("http");
        let length = body.len();
        wire.send(&format!("{request} HTTP/1.0|{headers}Content-Length: {length}||{body}"));
        wire
    }

    fn redis(&self, name: &str) -> Wire {
        let mut wire = self.dial("redis");
        assert_eq!(wire.command(&format!("AUTH {name} {}", token(name))), "+OK");
        wire
    }

    fn nats(&self, name: &str) -> Wire {
        let mut wire = self.dial("nats");
        assert!(wire.line().contains(r#""auth_required":true"#));
        let credentials = format!(r#""user":"{name}","pass":"{}""#, token(name));
        assert_eq!(wire.flush(&format!(r#"CONNECT {{"verbose":false,{credentials}}}|"#)), "");
        wire
    }

    /// Connects a ZeroMQ socket with the key of `app`.
    fn zeromq(&self, kind: zmq::SocketType) -> zmq::Socket {
        let socket = zmq::Context::new().socket(kind).unwrap();
        socket.set_linger(0).unwrap();
        socket.set_rcvtimeo(DEADLINE.as_millis().try_into().unwrap()).unwrap();
        socket.set_curve_secretkey(&APP_SECRET).unwrap();
        socket.set_curve_publickey(self.app_keys.public().as_bytes()).unwrap();
        socket.set_curve_serverkey(self.edge.keys().unwrap().public().as_bytes()).unwrap();
        socket.connect(&format!("tcp://{}", self.addresses["zmq"])).unwrap();
        socket
    }
}

fn build() -> Build {
    let (version, libzmq, transport) = Default::default();
    Build {
        version,
        libzmq,
        curve: true,
        insecure: false,
        transport,
        read_leases: false,
        sync: None,
    }
}

fn ports(
    node: &Node,
    host: Option<&Host>,
    dir: &TempDir,
) -> (Gateway, Vec<(&'static str, Server)>) {
    let address: Address = "tcp://127.0.0.1:0".parse().unwrap();
    let file = dir.path().join("t");
    std::fs::write(&file, FILE_TOKEN).unwrap();
    std::fs::set_permissions(&file, PermissionsExt::from_mode(0o600)).unwrap();
    let mut security = Security::default();
    let mut exposure = Exposure::default();
    security.token_file = Some(file);
    exposure.public_url = Some("https://ops.example/zmesh/".to_owned());
    exposure.origins = vec!["https://app.example".to_owned()];
    let log = zmesh_ports::tcp::log::Options { topic: PLAIN_TOPIC.to_owned(), redirect: false };
    let servers = [
        ("kv", Server::kv(node, host, &address, Replies::Blog)),
        ("log", Server::log(node, host, &address, log)),
        ("nats", Server::nats(node, &address, NatsOptions::default())),
        ("redis", Server::redis_with(node, host, &address, &security)),
        ("zmq", Server::zeromq(node, host, &address)),
    ];
    let options = Options { address, token_file: None, tls: None, data_dir: None, build: build() };
    let gateway = Gateway::start_with(node, host, options, exposure).unwrap();
    (gateway, servers.into_iter().map(|(name, it)| (name, it.unwrap())).collect())
}

impl Wire {
    /// Sends text with `|` for each line break.
    fn send(&mut self, text: &str) {
        self.0.get_mut().write_all(text.replace('|', "\r\n").as_bytes()).unwrap();
    }

    /// Returns the next line without its end. A NATS port's `PING` may come at any time.
    fn line(&mut self) -> String {
        let mut line = String::new();
        assert_ne!(self.0.read_line(&mut line).unwrap(), 0, "the connection has ended");
        if line == "PING\r\n" { self.line() } else { line.trim_end().to_owned() }
    }

    /// Returns the lines up to the first that contains `text`.
    fn through(&mut self, text: &str) -> String {
        let mut lines = self.line();
        while !lines.contains(text) {
            lines = format!("{lines}|{}", self.line());
        }
        lines
    }

    /// Returns everything up to the end of the connection.
    fn rest(mut self) -> String {
        let mut rest = String::new();
        self.0.read_to_string(&mut rest).unwrap();
        rest
    }

    /// Runs a Redis command.
    fn command(&mut self, words: &str) -> String {
        self.send(&format!("{words}|"));
        self.reply()
    }

    /// Returns a Redis reply, with spaces between the elements of an array.
    fn reply(&mut self) -> String {
        let line = self.line();
        match (line.as_bytes()[0], line[1..].parse::<usize>()) {
            (b'*', Ok(count)) => (0..count).map(|_| self.reply()).collect::<Vec<_>>().join(" "),
            (b'$', Ok(length)) => {
                let mut text = vec![0; length + 2];
                self.0.read_exact(&mut text).unwrap();
                String::from_utf8_lossy(&text[..length]).into_owned()
            }
            _ => line,
        }
    }

    /// Sends NATS operations and a `PING`, and returns what arrives before the `PONG`.
    fn flush(&mut self, operations: &str) -> String {
        self.send(&format!("{operations}PING|"));
        self.through("PONG").trim_end_matches("PONG").to_owned()
    }
}

fn bearer(name: &str) -> String {
    format!("Authorization: Bearer {}|", token(name))
}
