//! The NATS text protocol: a connection, and a pipelined one that several slots share.

use std::collections::VecDeque;
use std::io::Write as _;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncReadExt, BufReader, ReadHalf, WriteHalf};
use tokio::sync::{mpsc, oneshot};

use super::connection::{BUFFER_BYTES, Connection, Endpoint, SECRET, send};

/// The maximum number of requests per write.
const BATCH: usize = 256;
pub(crate) const PONG: &[u8] = b"PONG\r\n";

pub(crate) type Reader = BufReader<ReadHalf<Connection>>;
pub(crate) type Writer = WriteHalf<Connection>;

/// A handle to a shared connection. Requests are batched into writes, and each gets the next reply.
#[derive(Clone)]
pub(crate) struct Pipe {
    requests: mpsc::UnboundedSender<Request>,
    inbox: String,
}

/// An encoded message, and the channel for its reply if it expects one.
type Request = (Vec<u8>, Option<oneshot::Sender<Vec<u8>>>);
type Waiting = Arc<Mutex<VecDeque<oneshot::Sender<Vec<u8>>>>>;

/// What a server sends to a subscriber.
pub(crate) enum Incoming {
    /// The reply subject may be empty.
    Message {
        reply_to: String,
        payload: Vec<u8>,
    },
    Ping,
}

impl Pipe {
    /// Returns `None` if the server is not ready.
    pub(crate) async fn connect(server: &Endpoint) -> Option<Self> {
        let inbox = format!("_INBOX.{}", uuid::Uuid::new_v4().simple());
        let (reader, writer) = subscribe(server, &inbox).await?;
        let (requests, queue) = mpsc::unbounded_channel();
        let waiting = Waiting::default();
        tokio::spawn(write(writer, queue, Arc::clone(&waiting)));
        tokio::spawn(read(reader, requests.downgrade(), waiting));
        Some(Self { requests, inbox })
    }

    /// Returns the reply, or `None` if the connection is closed.
    pub(crate) async fn request(&self, subject: &str, payload: &[u8]) -> Option<Vec<u8>> {
        let (sender, reply) = oneshot::channel();
        let mut message = Vec::new();
        publish(&[subject, &self.inbox], payload, &mut message);
        self.requests.send((message, Some(sender))).ok()?;
        reply.await.ok()
    }
}

async fn write(mut writer: Writer, mut queue: mpsc::UnboundedReceiver<Request>, waiting: Waiting) {
    let mut batch = Vec::new();
    let mut bytes = Vec::new();
    while queue.recv_many(&mut batch, BATCH).await > 0 {
        bytes.clear();
        for (request, sender) in batch.drain(..) {
            bytes.extend_from_slice(&request);
            waiting.lock().extend(sender);
        }
        if send(&mut writer, &bytes).await.is_none() {
            return;
        }
    }
}

async fn read(mut reader: Reader, requests: mpsc::WeakUnboundedSender<Request>, waiting: Waiting) {
    while let Some(incoming) = receive(&mut reader).await {
        match incoming {
            Incoming::Message { payload, .. } => {
                let sender = waiting.lock().pop_front().expect("every reply has a pending request");
                // The caller may have dropped the receiver.
                drop(sender.send(payload));
            }
            Incoming::Ping => {
                let Some(requests) = requests.upgrade() else { return };
                drop(requests.send((PONG.to_vec(), None)));
            }
        }
    }
    // Fail all pending requests.
    waiting.lock().clear();
}

/// Connects, and waits until the server has the subscription. Returns `None` if it is not ready.
pub(crate) async fn subscribe(server: &Endpoint, subject: &str) -> Option<(Reader, Writer)> {
    let mut connection = server.dial().await?;
    let _info = line(&mut connection).await?;
    let mut connection = server.secure(connection, None).await?;
    let options = serde_json::json!({ "verbose": false, "pedantic": false, "auth_token": SECRET });
    let hello = format!("CONNECT {options}\r\nSUB {subject} 1\r\nPING\r\n");
    send(&mut connection, hello.as_bytes()).await?;
    while line(&mut connection).await? != "PONG" {}
    let (reader, writer) = tokio::io::split(connection);
    Some((BufReader::with_capacity(BUFFER_BYTES, reader), writer))
}

/// Appends a `PUB` to `out`. `subjects` has the subject and, optionally, the reply subject.
pub(crate) fn publish(subjects: &[&str], payload: &[u8], out: &mut Vec<u8>) {
    out.reserve(payload.len() + 128);
    out.extend_from_slice(b"PUB");
    for subject in subjects {
        write!(out, " {subject}").unwrap();
    }
    write!(out, " {}\r\n", payload.len()).unwrap();
    out.extend_from_slice(payload);
    out.extend_from_slice(b"\r\n");
}

/// Reads the next message or ping. Returns `None` when the connection is closed.
pub(crate) async fn receive(reader: &mut Reader) -> Option<Incoming> {
    loop {
        let line = line(reader).await?;
        let (reply_to, bytes) = match line.split(' ').collect::<Vec<_>>()[..] {
            ["INFO", ..] => continue,
            ["MSG", _, _, bytes] => ("", bytes),
            ["MSG", _, _, reply_to, bytes] => (reply_to, bytes),
            ["PING"] => return Some(Incoming::Ping),
            _ => panic!("unexpected from the NATS server: {line}"),
        };
        let bytes: usize = bytes.parse().unwrap();
        let mut payload = vec![0; bytes + 2];
        reader.read_exact(&mut payload).await.ok()?;
        payload.truncate(bytes);
        return Some(Incoming::Message { reply_to: reply_to.to_owned(), payload });
    }
}

/// Reads a line without its terminator. Returns `None` when the connection is closed.
async fn line(reader: &mut (impl AsyncBufRead + Unpin)) -> Option<String> {
    let mut line = String::new();
    reader.read_line(&mut line).await.ok().filter(|bytes| *bytes > 0)?;
    line.truncate(line.trim_end().len());
    Some(line)
}
