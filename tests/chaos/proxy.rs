//! A TCP proxy that injects faults between processes, independently in each direction.
//!
//! A process dials the proxy, and the proxy dials the peer. Data is queued until it is due, so
//! latency does not reduce throughput. A cut loses no accepted data: it arrives late, or is lost
//! together with the connection.

use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::Instant;
use zmesh::Address;

/// The maximum number of queued chunks per direction of a connection.
const CHUNKS_MAX: usize = 64;
const CHUNK_BYTES: usize = 16 * 1024;

/// The faults of one direction.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Conditions {
    /// Whether all traffic is blocked.
    pub(crate) cut: bool,
    /// The fixed delay, and the maximum additional random delay.
    pub(crate) delay: Duration,
    pub(crate) jitter: Duration,
    /// The bandwidth limit, if any.
    pub(crate) bytes_per_second: Option<u32>,
}

/// A proxy for one link. Dropping it stops the listener.
pub(crate) struct Proxy {
    pub(crate) address: Address,
    /// The faults from the dialer to the target, and in the reverse direction.
    pub(crate) forward: watch::Sender<Conditions>,
    pub(crate) back: watch::Sender<Conditions>,
    resets: watch::Sender<u64>,
    task: JoinHandle<()>,
}

impl Proxy {
    /// Starts a proxy for `target`, which need not be listening yet.
    pub(crate) async fn to(target: &Address) -> Self {
        let (host, port) = host_and_port(target);
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = Address::tcp("127.0.0.1", listener.local_addr().unwrap().port());
        let forward = watch::Sender::default();
        let back = watch::Sender::default();
        let resets = watch::Sender::new(0);
        let ends = Ends {
            forward: forward.subscribe(),
            back: back.subscribe(),
            resets: resets.subscribe(),
        };
        let ends = Arc::new(ends);
        let task = tokio::spawn(async move {
            while let Ok((dialer, _)) = listener.accept().await {
                let host = host.clone();
                let ends = Arc::clone(&ends);
                tokio::spawn(async move {
                    if let Ok(target) = TcpStream::connect((host.as_str(), port)).await {
                        ends.join(dialer, target).await;
                    }
                });
            }
        });
        Self { address, forward, back, resets, task }
    }

    /// Resets all connections, like a router that loses its connection table.
    pub(crate) fn reset(&self) {
        self.resets.send_modify(|resets| *resets += 1);
    }

    /// Removes all faults.
    pub(crate) fn heal(&self) {
        self.forward.send_replace(Conditions::default());
        self.back.send_replace(Conditions::default());
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.task.abort();
    }
}

struct Ends {
    forward: watch::Receiver<Conditions>,
    back: watch::Receiver<Conditions>,
    resets: watch::Receiver<u64>,
}

impl Ends {
    /// Forwards both directions until one of them closes or the connection is reset.
    async fn join(&self, dialer: TcpStream, target: TcpStream) {
        for stream in [&dialer, &target] {
            stream.set_nodelay(true).unwrap();
            // Close immediately, without waiting for unread data.
            stream.set_zero_linger().unwrap();
        }
        let (from, to) = dialer.into_split();
        let (back, forward) = target.into_split();
        let mut resets = self.resets.clone();
        resets.mark_unchanged();
        tokio::select! {
            () = relay(from, forward, self.forward.clone()) => {}
            () = relay(back, to, self.back.clone()) => {}
            _ = resets.changed() => {}
        }
    }
}

/// Forwards one direction.
async fn relay(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    conditions: watch::Receiver<Conditions>,
) {
    let (queue, mut chunks) = mpsc::channel::<(Instant, Vec<u8>)>(CHUNKS_MAX);
    let now = conditions.clone();
    let receive = async move {
        loop {
            let mut chunk = vec![0; CHUNK_BYTES];
            let Ok(bytes @ 1..) = from.read(&mut chunk).await else { return };
            chunk.truncate(bytes);
            let Conditions { delay, jitter, .. } = *now.borrow();
            let due = Instant::now() + delay + jitter.mul_f64(fastrand::f64());
            if queue.send((due, chunk)).await.is_err() {
                return;
            }
        }
    };
    let deliver = async move {
        let mut conditions = conditions;
        while let Some((due, chunk)) = chunks.recv().await {
            tokio::time::sleep_until(due).await;
            let Ok(now) = conditions.wait_for(|now| !now.cut).await.map(|now| *now) else { return };
            if let Some(rate) = now.bytes_per_second {
                let bytes = u32::try_from(chunk.len()).unwrap();
                tokio::time::sleep(Duration::from_secs(1) * bytes / rate).await;
            }
            if to.write_all(&chunk).await.is_err() {
                return;
            }
        }
    };
    tokio::select! {
        () = receive => {}
        () = deliver => {}
    }
}

fn host_and_port(address: &Address) -> (String, u16) {
    let text = address.clone().with_key(None).to_string();
    let (host, port) = text.strip_prefix("tcp://").unwrap().rsplit_once(':').unwrap();
    (host.to_owned(), port.parse().unwrap())
}
