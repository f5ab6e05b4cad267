//! NATS: one server, and minimal clients.

use std::net::{SocketAddr, TcpListener};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufStream};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use super::{PAYLOAD, SUBJECT, Subscribers, Work, block_on};

const BUFFER_BYTES: usize = 64 << 10;

pub(crate) struct Server {
    pub(crate) version: String,
    address: SocketAddr,
    process: Child,
}

impl Server {
    /// Returns `None` if `nats-server` is not installed.
    pub(crate) fn start() -> Option<Self> {
        let version = Command::new("nats-server").arg("--version").output().ok()?.stdout;
        let mut command = Command::new("nats-server");
        let address = free_address();
        command.args(["-a", "127.0.0.1", "-p", &address.port().to_string()]);
        Some(Self::spawn(String::from_utf8_lossy(&version).trim(), address, command))
    }

    /// Starts a node with a NATS port.
    pub(crate) fn zmesh() -> Self {
        let mut command = Command::new(zmesh_testkit::binary());
        let address = free_address();
        command.args(["serve", "--bind", "tcp://127.0.0.1:0", "--nats", &address.to_string()]);
        Self::spawn("zmesh --nats", address, command)
    }

    fn spawn(version: &str, address: SocketAddr, mut command: Command) -> Self {
        let process = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
        let server = Self { version: version.to_owned(), address, process };
        block_on(async {
            while TcpStream::connect(address).await.is_err() {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        });
        server
    }

    pub(crate) fn run(&self, work: Work) -> Duration {
        let address = self.address;
        let subscribers = Subscribers::start(work, move |count, ready| {
            block_on(async {
                let mut tasks = JoinSet::new();
                for _ in 0..count {
                    let stream = connect(address, &format!("SUB {SUBJECT} 1\r\n")).await;
                    tasks.spawn(receive(stream, work.messages));
                }
                ready.send(()).unwrap();
                tasks.join_all().await;
                Instant::now()
            })
        });
        let subscribers = subscribers.ready();
        let head = format!("PUB {SUBJECT} {}\r\n", PAYLOAD.len());
        let message = [head.as_bytes(), PAYLOAD, b"\r\n"].concat();
        block_on(async {
            let mut stream = connect(address, "").await;
            let began = Instant::now();
            for _ in 0..work.messages {
                stream.write_all(&message).await.unwrap();
            }
            stream.flush().await.unwrap();
            subscribers.ended() - began
        })
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        drop(self.process.kill().and_then(|()| self.process.wait()));
    }
}

fn free_address() -> SocketAddr {
    TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap()
}

/// Connects, sends `command`, and waits until the server has processed it.
async fn connect(address: SocketAddr, command: &str) -> BufStream<TcpStream> {
    let stream = TcpStream::connect(address).await.unwrap();
    stream.set_nodelay(true).unwrap();
    let mut stream = BufStream::with_capacity(BUFFER_BYTES, BUFFER_BYTES, stream);
    let handshake = format!("CONNECT {{\"verbose\":false}}\r\n{command}PING\r\n");
    stream.write_all(handshake.as_bytes()).await.unwrap();
    stream.flush().await.unwrap();
    let mut received = String::new();
    while !received.ends_with("PONG\r\n") {
        assert!(stream.read_line(&mut received).await.unwrap() > 0, "{received}");
    }
    stream
}

async fn receive(mut stream: BufStream<TcpStream>, mut messages: usize) {
    let mut line = String::new();
    while messages > 0 {
        line.clear();
        assert!(stream.read_line(&mut line).await.unwrap() > 0, "the server closed the connection");
        if let Some(("MSG", rest)) = line.trim_end().split_once(' ') {
            let bytes: usize = rest.rsplit(' ').next().unwrap().parse().unwrap();
            let mut payload = vec![0; bytes + 2];
            stream.read_exact(&mut payload).await.unwrap();
            assert_eq!(&payload[..bytes], PAYLOAD);
            messages -= 1;
        }
    }
}
