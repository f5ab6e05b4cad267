//! The operations that the table uses, whatever the client.

use std::io::{BufRead, BufReader, Read};
use std::path::PathBuf;

use tokio::runtime::Handle;
use tokio::time::Instant;
use zmesh::{Address, Node};
use zmesh_testkit::waiting::DEADLINE;

use super::Client;
use super::native::{Cli, Python, Rust};
use super::nats::Nats;
use super::ports::{Http, Plain, Redis};
use super::zeromq::ZeroMq;

/// A result, or the client's error message.
pub(super) type Said<T> = Result<T, String>;

/// Blocks until the next [signal](Connection::signal) arrives.
pub(super) type Follower = Box<dyn FnMut() -> Said<()> + Send>;

/// Where clients connect.
#[derive(Clone, Debug)]
pub(super) struct Entry {
    /// The mesh address of a member.
    pub(super) member: String,
    /// The key file of mesh clients, if the member has keys.
    pub(super) key_file: Option<PathBuf>,
    /// The ready line of the node whose ports are used.
    pub(super) ready: String,
}

/// One client. All calls block.
pub(super) trait Connection: Send {
    fn set(&mut self, key: &str, value: &str) -> Said<()>;

    fn get(&mut self, key: &str) -> Said<String>;

    fn publish(&mut self, subject: &str) -> Said<()>;

    /// Starts a watch or blocking read, if the protocol has one.
    fn follow(&mut self, key: &str) -> Said<Option<Follower>>;

    /// Wakes the follower of `key`.
    fn signal(&mut self, key: &str, value: &str) -> Said<()> {
        self.set(key, value)
    }
}

impl Entry {
    /// The address of the port with this name.
    pub(super) fn port(&self, name: &str) -> String {
        let mut fields = self.ready.split_whitespace().filter_map(|field| field.split_once('='));
        fields.find(|(field, _)| *field == name).unwrap().1.to_owned()
    }
}

pub(super) fn connect(client: Client, entry: &Entry, runtime: &Handle) -> Box<dyn Connection> {
    match client {
        Client::Rust => Box::new(Rust::connect(Node::builder("rust"), entry, runtime)),
        Client::Listener => {
            let mut builder = Node::builder("listener").bind("tcp://127.0.0.1:0");
            if let Some(key) = entry.member.parse::<Address>().unwrap().key() {
                builder = builder.allow(format!("n1 peer {key}").parse().unwrap());
            }
            Box::new(Rust::connect(builder, entry, runtime))
        }
        Client::Cli => Box::new(Cli(entry.clone())),
        Client::Python => Box::new(Python::connect(entry)),
        Client::Http => Box::new(Http(entry.port("http"))),
        Client::Redis => Box::new(Redis::connect(&entry.port("redis"))),
        Client::Plain => Box::new(Plain::connect(&entry.port("tcp_kv"))),
        Client::Nats => Box::new(Nats::connect(&entry.port("nats"))),
        Client::ZeroMq => Box::new(ZeroMq::connect(entry)),
    }
}

/// Follows a stream in which each signal is a line that contains `key`.
pub(super) fn lines_with(key: &str, stream: impl Read + Send + 'static) -> Follower {
    let key = key.to_owned();
    let mut lines = BufReader::new(stream).lines();
    Box::new(move || {
        // Heartbeats keep the stream's own timeout from expiring.
        let mut others = String::new();
        let deadline = Instant::now() + DEADLINE;
        loop {
            match lines.next().filter(|_| Instant::now() < deadline) {
                Some(Ok(line)) if line.contains(&key) => return Ok(()),
                Some(Ok(line)) => others.extend(line.chars().take(200)),
                end => return Err(format!("no signal: {end:?} after {others:?}")),
            }
        }
    })
}
