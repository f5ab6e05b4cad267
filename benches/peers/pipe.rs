//! A pipelined connection that several slots share. Requests are batched into writes, and replies
//! arrive in request order.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::{mpsc, oneshot};

/// The maximum number of requests per write.
const BATCH: usize = 256;

/// A parsed server message: a reply, a demand for a protocol response, or something to ignore.
pub(crate) enum Incoming {
    Reply(Vec<u8>),
    Respond(&'static [u8]),
    Ignore,
}

/// Parses the next server message. Returns `None` when the connection is closed.
pub(crate) trait Protocol: Send + 'static {
    fn read_message(
        reader: &mut (impl AsyncBufRead + Send + Unpin),
    ) -> impl Future<Output = Option<Incoming>> + Send;
}

/// A handle to a shared, pipelined connection.
#[derive(Clone)]
pub(crate) struct Pipe(mpsc::UnboundedSender<Request>);

/// An encoded request, and the channel for its reply if it expects one.
type Request = (Vec<u8>, Option<oneshot::Sender<Vec<u8>>>);
type Waiting = Arc<Mutex<VecDeque<oneshot::Sender<Vec<u8>>>>>;

impl Pipe {
    /// Connects to a local server. Returns `None` if nothing is listening.
    pub(crate) async fn connect<P: Protocol>(port: u16) -> Option<Self> {
        let stream = TcpStream::connect(("127.0.0.1", port)).await.ok()?;
        stream.set_nodelay(true).ok()?;
        let (reader, writer) = stream.into_split();
        let (sender, requests) = mpsc::unbounded_channel();
        let waiting = Waiting::default();
        tokio::spawn(write(writer, requests, Arc::clone(&waiting)));
        tokio::spawn(read::<P>(BufReader::new(reader), sender.downgrade(), waiting));
        Some(Self(sender))
    }

    /// Queues a request. The receiver fails if the connection closes before the reply.
    pub(crate) fn request(&self, request: Vec<u8>) -> oneshot::Receiver<Vec<u8>> {
        let (sender, reply) = oneshot::channel();
        // If the connection is closed, the receiver fails.
        drop(self.0.send((request, Some(sender))));
        reply
    }

    /// Queues a message that expects no reply.
    pub(crate) fn send(&self, message: Vec<u8>) {
        drop(self.0.send((message, None)));
    }
}

async fn write(
    mut writer: OwnedWriteHalf,
    mut requests: mpsc::UnboundedReceiver<Request>,
    waiting: Waiting,
) {
    let (mut batch, mut bytes) = (Vec::new(), Vec::new());
    while requests.recv_many(&mut batch, BATCH).await > 0 {
        bytes.clear();
        for (request, sender) in batch.drain(..) {
            bytes.extend_from_slice(&request);
            waiting.lock().extend(sender);
        }
        if writer.write_all(&bytes).await.is_err() {
            return;
        }
    }
}

async fn read<P: Protocol>(
    mut reader: BufReader<OwnedReadHalf>,
    outgoing: mpsc::WeakUnboundedSender<Request>,
    waiting: Waiting,
) {
    while let Some(incoming) = P::read_message(&mut reader).await {
        match incoming {
            Incoming::Reply(reply) => {
                let sender = waiting.lock().pop_front().expect("every reply has a pending request");
                // The caller may have dropped the receiver.
                drop(sender.send(reply));
            }
            Incoming::Respond(bytes) => {
                let Some(sender) = outgoing.upgrade() else { return };
                drop(sender.send((bytes.to_vec(), None)));
            }
            Incoming::Ignore => {}
        }
    }
    // Fail all pending requests.
    waiting.lock().clear();
}

/// Reads a line without its terminator. Returns `None` when the connection is closed.
pub(crate) async fn line(reader: &mut (impl AsyncBufRead + Unpin)) -> Option<String> {
    let mut line = String::new();
    reader.read_line(&mut line).await.ok().filter(|bytes| *bytes > 0)?;
    Some(line.trim_end().to_owned())
}

/// Reads `bytes` bytes and the line terminator after them.
pub(crate) async fn block(
    reader: &mut (impl AsyncBufRead + Unpin),
    bytes: usize,
) -> Option<Vec<u8>> {
    let mut block = vec![0; bytes + 2];
    reader.read_exact(&mut block).await.ok()?;
    block.truncate(bytes);
    Some(block)
}
