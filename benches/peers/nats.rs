//! The NATS client: the text protocol, and JetStream through its request API.

use tokio::io::{AsyncBufRead, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use zmesh_testkit::bench;

use super::pipe::{Incoming, Pipe, Protocol, block, line};
use super::{Operation, VALUE};

/// Subject of the responder.
const ECHO: &str = "peers.echo";
/// The stream, which has one subject of the same name.
pub(crate) const STREAM: &str = "peers";
/// The stream that backs the key-value bucket, and the subject prefix of its keys.
pub(crate) const BUCKET: &str = "KV_peers";
const KEYS: &str = "$KV.peers";
/// The pull consumer of the stream.
const CONSUMER: &str = "workers";
const HELLO: &str = "CONNECT {\"verbose\":false,\"pedantic\":false}\r\n";

/// The parser of server messages, for a client with one subscription.
pub(crate) struct Client;

impl Protocol for Client {
    async fn read_message(reader: &mut (impl AsyncBufRead + Send + Unpin)) -> Option<Incoming> {
        let line = line(reader).await?;
        let words: Vec<&str> = line.split(' ').collect();
        Some(match words[0] {
            "PING" => Incoming::Respond(b"PONG\r\n"),
            // The fields are subject, subscription, optional reply subject, header size (HMSG
            // only), and total size.
            "MSG" | "HMSG" => Incoming::Reply(block(reader, words.last()?.parse().ok()?).await?),
            "-ERR" => panic!("{line}"),
            _ => Incoming::Ignore,
        })
    }
}

#[derive(Clone)]
pub(crate) struct Slot {
    pipe: Pipe,
    inbox: String,
}

impl Slot {
    pub(crate) async fn connect(port: u16) -> Option<Self> {
        let inbox = format!("_INBOX.{}", uuid::Uuid::new_v4().simple());
        let pipe = Pipe::connect::<Client>(port).await?;
        pipe.send(format!("{HELLO}SUB {inbox} 1\r\n").into_bytes());
        Some(Self { pipe, inbox })
    }

    /// Runs the operation on the stream.
    pub(crate) async fn run(&self, operation: Operation, _: u64) {
        match operation == Operation::Request {
            true => drop(self.request(ECHO, &VALUE).await.unwrap()),
            false => self.append(&VALUE).await,
        }
    }

    /// Appends a message to the stream.
    pub(crate) async fn append(&self, payload: &[u8]) {
        let reply = self.request(STREAM, payload).await.unwrap();
        assert!(has(&reply, "\"seq\""), "{}", String::from_utf8_lossy(&reply));
    }

    /// Creates a durable pull consumer for new messages. It has the stream's three replicas.
    pub(crate) async fn create_consumer(&self, pending_max: u32) {
        let config = serde_json::json!({
            "stream_name": STREAM,
            "config": {
                "durable_name": CONSUMER,
                "ack_policy": "explicit",
                "deliver_policy": "new",
                "max_ack_pending": pending_max,
            },
        });
        let subject = format!("$JS.API.CONSUMER.CREATE.{STREAM}.{CONSUMER}");
        let reply = self.request(&subject, config.to_string().as_bytes()).await.unwrap();
        assert!(!has(&reply, "\"error\""), "{}", String::from_utf8_lossy(&reply));
    }

    /// Runs the operation on the bucket. A GET queries the leader of its stream.
    pub(crate) async fn run_keys(&self, operation: Operation, key: u64) {
        let key = format!("{KEYS}.key-{key:012}");
        let reply = match operation {
            Operation::Get => {
                let subject = format!("$JS.API.STREAM.MSG.GET.{BUCKET}");
                self.request(&subject, format!("{{\"last_by_subj\":\"{key}\"}}").as_bytes()).await
            }
            Operation::Set
            | Operation::Append
            | Operation::Job
            | Operation::Request
            | Operation::Pipeline { .. } => self.request(&key, &VALUE).await,
        };
        let reply = reply.unwrap();
        // The key may not have been set yet.
        let is_answer = has(&reply, "\"seq\"") || has(&reply, "no message found");
        assert!(is_answer, "{}", String::from_utf8_lossy(&reply));
    }

    /// Creates the stream and the bucket, each with three file-backed replicas.
    pub(crate) async fn create_streams(&self) -> bool {
        let stream = format!("\"subjects\":[\"{STREAM}\"],\"max_bytes\":1073741824");
        let bucket = format!("\"subjects\":[\"{KEYS}.>\"],\"max_msgs_per_subject\":1");
        for (name, rest) in [(STREAM, stream), (BUCKET, bucket)] {
            let config = format!(
                "{{\"name\":\"{name}\",\"storage\":\"file\",\"num_replicas\":3,\
                 \"discard\":\"old\",{rest}}}"
            );
            let subject = format!("$JS.API.STREAM.CREATE.{name}");
            let made = self.request(&subject, config.as_bytes()).await;
            if made.is_none_or(|reply| has(&reply, "\"error\"")) {
                return false;
            }
        }
        true
    }

    /// The name of the stream's leader, if it has one.
    pub(crate) async fn leader(&self, stream: &str) -> Option<String> {
        let info = self.request(&format!("$JS.API.STREAM.INFO.{stream}"), b"").await?;
        let info: serde_json::Value = serde_json::from_slice(&info).ok()?;
        info["cluster"]["leader"].as_str().map(str::to_owned)
    }

    pub(crate) async fn request(&self, subject: &str, payload: &[u8]) -> Option<Vec<u8>> {
        self.pipe.request(publish(&format!("{subject} {}", self.inbox), payload)).await.ok()
    }
}

fn publish(to: &str, payload: &[u8]) -> Vec<u8> {
    let mut bytes = format!("PUB {to} {}\r\n", payload.len()).into_bytes();
    bytes.extend_from_slice(payload);
    bytes.extend(b"\r\n");
    bytes
}

fn has(reply: &[u8], text: &str) -> bool {
    reply.windows(text.len()).any(|it| it == text.as_bytes())
}

/// Pulls the consumer's messages into `out`, each with the subject that acknowledges it. Two pull
/// requests are outstanding, so that the server never waits for one.
pub(crate) async fn pull(port: u16, batch: usize, out: mpsc::UnboundedSender<(String, Vec<u8>)>) {
    let stream = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
    stream.set_nodelay(true).unwrap();
    let (reader, mut writer) = stream.into_split();
    let to = format!("$JS.API.CONSUMER.MSG.NEXT.{STREAM}.{CONSUMER} _INBOX.pull");
    let next = publish(&to, format!("{{\"batch\":{batch}}}").as_bytes());
    let hello = format!("{HELLO}SUB _INBOX.pull 1\r\n");
    writer.write_all(&[hello.as_bytes(), &next, &next].concat()).await.unwrap();
    let (mut reader, mut received) = (BufReader::new(reader), 0_usize);
    while let Some(header) = line(&mut reader).await {
        match header.split(' ').collect::<Vec<_>>()[..] {
            ["PING"] => writer.write_all(b"PONG\r\n").await.unwrap(),
            ["MSG", _, _, reply, bytes] => {
                let payload = block(&mut reader, bytes.parse().unwrap()).await.unwrap();
                out.send((reply.to_owned(), payload)).unwrap();
                received += 1;
                if received.is_multiple_of(batch) {
                    writer.write_all(&next).await.unwrap();
                }
            }
            ["INFO", ..] => {}
            _ => panic!("the pull failed: {header}"),
        }
    }
}

/// Starts an echo responder on a thread that runs until the process exits, and waits until it has
/// subscribed.
pub(crate) fn respond(port: u16) {
    let (signal_ready, ready) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        let runtime = bench::runtime();
        runtime.block_on(async {
            let stream = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
            stream.set_nodelay(true).unwrap();
            let (reader, mut writer) = stream.into_split();
            writer.write_all(format!("{HELLO}SUB {ECHO} 2\r\nPING\r\n").as_bytes()).await.unwrap();
            let (mut reader, mut out) = (BufReader::new(reader), Vec::new());
            while let Some(header) = line(&mut reader).await {
                let words: Vec<&str> = header.split(' ').collect();
                match words[0] {
                    "PING" => out.extend(b"PONG\r\n"),
                    "PONG" => signal_ready.send(()).unwrap(),
                    "MSG" => {
                        let payload = block(&mut reader, words[4].parse().unwrap()).await.unwrap();
                        out.extend(publish(words[3], &payload));
                    }
                    _ => {}
                }
                // Batch the replies to all buffered requests.
                if !reader.buffer().contains(&b'\n') {
                    writer.write_all(&out).await.unwrap();
                    out.clear();
                }
            }
        });
    });
    ready.recv().unwrap();
}
