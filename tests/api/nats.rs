//! The NATS port with raw sockets. `tests/python/nats` tests it with a client library.
#![cfg(all(feature = "tcp", feature = "testing"))]

use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::time::timeout;
use zmesh::{Address, Builder, Node};
use zmesh_ports::tcp::{NatsOptions, Server};
use zmesh_testkit::waiting::{DEADLINE, until};

mod calls;
mod mesh;
mod protocol;
mod slow;

const OPTIONS: &str =
    r#""verbose":false,"pedantic":false,"protocol":1,"headers":true,"no_responders":true"#;

/// A node without a replica, and its port.
struct Port {
    node: Node,
    server: Server,
}

/// A connection. What it sends and receives is written with `|` for each line break.
struct Client {
    stream: BufReader<TcpStream>,
    /// The latest `INFO`.
    info: Value,
}

impl Port {
    fn start() -> Self {
        Self::with(Node::builder("port"), NatsOptions::default())
    }

    fn with(builder: Builder, options: NatsOptions) -> Self {
        let node = builder.bind("tcp://127.0.0.1:0").request_timeout(DEADLINE).start().unwrap();
        let anywhere: Address = "tcp://127.0.0.1:0".parse().unwrap();
        Self { server: Server::nats(&node, &anywhere, options).unwrap(), node }
    }

    /// Starts another node of the mesh.
    async fn neighbor(&self, name: &str) -> Self {
        let builder = Node::builder(name).connect(self.node.address().unwrap());
        self.joined_by(builder).await
    }

    async fn joined_by(&self, builder: Builder) -> Self {
        let other = Self::with(builder, NatsOptions::default());
        self.reaches(&other).await;
        other
    }

    /// Waits until two ports know each other's mailboxes.
    async fn reaches(&self, other: &Self) {
        let knows = |one: &Self, other: &Self| {
            one.node.subscribers().iter().any(|it| it.node == *other.node.id())
        };
        let linked = async || (knows(self, other) && knows(other, self)).then_some(());
        until("the ports reach each other", linked).await;
    }

    async fn after_info(&self) -> Client {
        let stream = BufReader::new(TcpStream::connect(self.server.address()).await.unwrap());
        let mut client = Client { stream, info: Value::Null };
        client.informed(|_| true).await;
        client
    }

    /// Connects, and waits until `operations` are in effect.
    async fn client(&self, operations: &str) -> Client {
        let mut client = self.after_info().await;
        let received = client.run(&format!("CONNECT {{{OPTIONS}}}|{operations}")).await;
        assert!(received.is_empty(), "{received:?}");
        client
    }
}

impl Client {
    async fn send(&mut self, text: &str) {
        self.stream.write_all(text.replace('|', "\r\n").as_bytes()).await.unwrap();
    }

    /// Sends `operations` and a `PING`, and returns what precedes the `PONG`.
    async fn run(&mut self, operations: &str) -> Vec<String> {
        self.send(&format!("{operations}PING|")).await;
        let mut received = Vec::new();
        loop {
            match self.receive().await {
                pong if pong == "PONG" => return received,
                other => received.push(other),
            }
        }
    }

    /// Receives the next operation that is not an `INFO` or a `PING`, which come at any time.
    async fn receive(&mut self) -> String {
        self.try_receive().await.expect("the connection has closed")
    }

    async fn try_receive(&mut self) -> Option<String> {
        loop {
            match self.operation().await? {
                info if info.starts_with("INFO ") || info == "PING" => {}
                other => return Some(other),
            }
        }
    }

    /// Answers the next request with `payload`, and returns the request's subject.
    async fn answer(&mut self, payload: &str) -> String {
        let request = self.receive().await;
        let words: Vec<&str> = request.split(' ').collect();
        self.send(&format!("PUB {} {}|{payload}|", words[3], payload.len())).await;
        words[1].to_owned()
    }

    async fn informed(&mut self, holds: impl Fn(&Value) -> bool) {
        while self.info.is_null() || !holds(&self.info) {
            let operation = self.operation().await.unwrap();
            assert!(operation.starts_with("INFO "), "{operation}");
        }
    }

    async fn operation(&mut self) -> Option<String> {
        let mut line = String::new();
        let read = timeout(DEADLINE, self.stream.read_line(&mut line)).await.unwrap();
        read.ok().filter(|bytes| *bytes > 0)?;
        if let Some(info) = line.strip_prefix("INFO ") {
            self.info = serde_json::from_str(info).unwrap();
        } else if line.starts_with("MSG ") || line.starts_with("HMSG ") {
            let bytes: usize = line.trim_end().rsplit(' ').next().unwrap().parse().unwrap();
            let mut body = vec![0; bytes + 2];
            self.stream.read_exact(&mut body).await.unwrap();
            line.push_str(str::from_utf8(&body).unwrap());
        }
        Some(line.strip_suffix("\r\n").unwrap().replace("\r\n", "|"))
    }
}

/// The status that answers a request on `subject` with the reply subject `_INBOX.a`, of id 1.
fn no_responders(subject: &str) -> String {
    let bytes = 32 + subject.len();
    format!("HMSG _INBOX.a 1 {bytes} {bytes}|NATS/1.0 503|Nats-Subject: {subject}||")
}
