//! The NATS client and responder, and JetStream through its request API.

use std::time::Duration;

use serde_json::{Value, json};
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;
use zmesh_testkit::bench;
use zmesh_testkit::processes::DEADLINE;

use super::cases::{Operation, VALUE, key_name};
use super::connection::{Endpoint, send};
use super::pipe::{Incoming, PONG, Pipe, publish, receive, subscribe};

/// Subject of the responder.
const ECHO: &str = "echo";
/// The stream, and the subject of its records. As a key-value bucket, it has a subject per key.
pub(crate) const STREAM: &str = "peers";
/// The pull consumer of the stream.
const CONSUMER: &str = "workers";
const PROBE_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Clone)]
pub(crate) struct Slot(Pipe);

impl Slot {
    /// Returns `None` if the server is not ready.
    pub(crate) async fn connect(server: &Endpoint) -> Option<Self> {
        Pipe::connect(server).await.map(Self)
    }

    pub(crate) async fn run(&self, operation: Operation, key: u64) {
        match operation {
            Operation::Append => self.append(STREAM, &VALUE).await,
            Operation::Request(payload) => {
                assert_eq!(self.request(ECHO, payload).await.unwrap().len(), payload.len());
            }
            Operation::Set => self.append(&format!("{STREAM}.{}", key_name(key)), &VALUE).await,
            Operation::Get
            | Operation::GetMany
            | Operation::Job
            | Operation::Pipeline(_)
            | Operation::SetMany => panic!("no NATS case"),
        }
    }

    /// Appends a message to the stream.
    pub(crate) async fn append(&self, subject: &str, payload: &[u8]) {
        let reply = self.request(subject, payload).await.unwrap();
        let reply = String::from_utf8_lossy(&reply);
        assert!(reply.contains("\"seq\"") && !reply.contains("\"error\""), "{reply}");
    }

    /// Creates the stream with three file-backed replicas. Returns the name of its leader, or
    /// `None` if JetStream is not ready.
    pub(crate) async fn create_stream(&self, is_bucket: bool) -> Option<String> {
        let config = json!({
            "name": STREAM,
            "subjects": [STREAM, format!("{STREAM}.>")],
            "storage": "file",
            "num_replicas": 3,
            "max_msgs_per_subject": if is_bucket { 1 } else { -1 },
        });
        let info = self.call(&format!("STREAM.CREATE.{STREAM}"), &config).await?;
        info["cluster"]["leader"].as_str().map(str::to_owned)
    }

    /// Creates a durable pull consumer for new messages. It has the stream's three replicas.
    pub(crate) async fn create_consumer(&self, pending_max: u32) {
        let config = json!({
            "stream_name": STREAM,
            "config": {
                "durable_name": CONSUMER,
                "ack_policy": "explicit",
                "deliver_policy": "new",
                "max_ack_pending": pending_max,
            },
        });
        let reply = self.call(&format!("CONSUMER.CREATE.{STREAM}.{CONSUMER}"), &config).await;
        assert_eq!(reply.unwrap().get("error"), None);
    }

    pub(crate) async fn request(&self, subject: &str, payload: &[u8]) -> Option<Vec<u8>> {
        self.0.request(subject, payload).await
    }

    async fn call(&self, method: &str, argument: &Value) -> Option<Value> {
        let subject = format!("$JS.API.{method}");
        let payload = argument.to_string();
        serde_json::from_slice(&self.request(&subject, payload.as_bytes()).await?).ok()
    }
}

/// Waits until the consumer answers pull requests. The server drops them until it has learned of
/// the consumer from the others.
pub(crate) async fn await_consumer(server: &Endpoint) {
    // A connection cannot be used after a lost request, because it matches replies by their order.
    let probe = || async {
        Slot::connect(server).await?.request(&pull_subject(), br#"{"no_wait":true}"#).await
    };
    let probing = async { while timeout(PROBE_INTERVAL, probe()).await.is_err() {} };
    timeout(DEADLINE, probing).await.unwrap();
}

fn pull_subject() -> String {
    format!("$JS.API.CONSUMER.MSG.NEXT.{STREAM}.{CONSUMER}")
}

/// Pulls the consumer's messages into `out`, each with the subject that acknowledges it, until the
/// server stops. Two pull requests are outstanding, so that the server never waits for one.
pub(crate) async fn pull(
    server: Endpoint,
    batch: usize,
    out: mpsc::UnboundedSender<(String, Vec<u8>)>,
) -> Option<()> {
    let subject = pull_subject();
    let inbox = "_INBOX.pull";
    let (mut reader, mut writer) = subscribe(&server, inbox).await.unwrap();
    let mut next = Vec::new();
    let mut received = 0_usize;
    publish(&[&subject, inbox], json!({ "batch": batch }).to_string().as_bytes(), &mut next);
    send(&mut writer, &next.repeat(2)).await?;
    loop {
        match receive(&mut reader).await? {
            Incoming::Message { reply_to, payload } => {
                out.send((reply_to, payload)).ok()?;
                received += 1;
                if received.is_multiple_of(batch) {
                    send(&mut writer, &next).await?;
                }
            }
            Incoming::Ping => send(&mut writer, PONG).await?,
        }
    }
}

/// Starts an echo responder on its own thread, and waits until it has subscribed. It ends when the
/// server stops.
pub(crate) async fn respond(server: Endpoint) {
    let (signal_ready, ready) = oneshot::channel();
    std::thread::spawn(move || bench::runtime().block_on(echo(&server, signal_ready)));
    ready.await.expect("the responder subscribes");
}

async fn echo(server: &Endpoint, ready: oneshot::Sender<()>) -> Option<()> {
    let (mut reader, mut writer) = subscribe(server, ECHO).await?;
    ready.send(()).ok()?;
    let mut out = Vec::new();
    loop {
        match receive(&mut reader).await? {
            Incoming::Message { reply_to, payload } => publish(&[&reply_to], &payload, &mut out),
            Incoming::Ping => out.extend_from_slice(PONG),
        }
        // Batch the replies to all buffered requests.
        if !matches!(reader.buffer(), [b'M', ..]) {
            send(&mut writer, &out).await?;
            out.clear();
        }
    }
}
