//! Shell: The bytes of one connection, within the memory that all of them have together.

use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use super::decoder::Decoder;
use crate::kv::redis::reply::{Answer, Error, Reply};
use crate::tcp::connection::{
    ANSWERS_BYTES_MAX, PARTING_MAX, PATIENCE, REQUEST_WITHIN, REQUESTS_BYTES_MAX, SMALL_BYTES,
};
use crate::time::{Clock, Time};

/// The silence after which the system asks whether a client is still there.
const PROBE_AFTER: Duration = Duration::from_secs(300);

/// The end of a connection, with what the client is told.
#[derive(Debug)]
pub(super) struct Closed(pub(super) Option<Error>);

impl From<Error> for Closed {
    fn from(error: Error) -> Self {
        Self(Some(error))
    }
}

/// The memory for all connections, beyond a little for each.
pub(super) struct Memory {
    requests: Arc<Semaphore>,
    replies: Arc<Semaphore>,
}

impl Default for Memory {
    fn default() -> Self {
        let [requests, replies] =
            [REQUESTS_BYTES_MAX, ANSWERS_BYTES_MAX].map(|bytes| Arc::new(Semaphore::new(bytes)));
        Self { requests, replies }
    }
}

/// Takes a part of some memory. Fails if there is not as much.
fn take(
    memory: &Arc<Semaphore>,
    bytes: usize,
    error: &'static str,
) -> Answer<Option<OwnedSemaphorePermit>> {
    let take = || Arc::clone(memory).try_acquire_many_owned(bytes.try_into().unwrap_or(u32::MAX));
    (bytes > SMALL_BYTES).then(take).transpose().map_err(|_| error.into())
}

/// A connection.
pub(super) struct Socket<'a> {
    stream: TcpStream,
    memory: &'a Memory,
    held: Option<OwnedSemaphorePermit>,
    /// Bytes of earlier commands that the session still has.
    pub(super) kept: usize,
    input: BytesMut,
    decoder: Decoder,
    clock: Clock,
    /// When the command that has begun must be complete.
    deadline: Option<Time>,
    pub(super) out: BytesMut,
}

impl<'a> Socket<'a> {
    pub(super) fn new(stream: TcpStream, memory: &'a Memory, clock: Clock) -> Self {
        // Pools, subscribers and blocked clients may be silent for ever.
        let _best_effort = rustix::net::sockopt::set_socket_keepalive(&stream, true)
            .and_then(|()| rustix::net::sockopt::set_tcp_keepidle(&stream, PROBE_AFTER));
        let (input, decoder, out) = Default::default();
        Self { stream, memory, held: None, kept: 0, input, decoder, clock, deadline: None, out }
    }

    /// The next command, if it has arrived.
    pub(super) fn command(&mut self) -> Answer<Option<Vec<Bytes>>> {
        Ok(self.decoder.decode(&mut self.input)?.inspect(|_| self.deadline = None))
    }

    /// Bytes that have arrived and are no command yet.
    pub(super) fn unread(&self) -> usize {
        self.input.len() + self.decoder.bytes()
    }

    /// Waits for more of the next command. Cancel safe.
    pub(super) async fn fill(&mut self) -> Result<(), Closed> {
        if self.unread() == 0 {
            return self.read().await;
        }
        let deadline = *self.deadline.get_or_insert_with(|| self.clock.now() + REQUEST_WITHIN);
        let read = tokio::time::timeout_at(self.clock.instant(deadline), self.read()).await;
        read.map_err(|_| {
            Error::from(format!("ERR the command was not complete within {REQUEST_WITHIN:?}"))
        })?
    }

    /// Reads until the client goes away. Cancel safe.
    pub(super) async fn closed(&mut self) -> Closed {
        loop {
            if let Err(closed) = self.read().await {
                return closed;
            }
        }
    }

    async fn read(&mut self) -> Result<(), Closed> {
        self.make_room()?;
        match self.stream.read_buf(&mut self.input).await {
            Ok(1..) => Ok(()),
            Ok(0) | Err(_) => Err(Closed(None)),
        }
    }

    fn make_room(&mut self) -> Answer<()> {
        // The memory of a large command goes with it.
        if self.held.take().is_some() && self.input.len() < SMALL_BYTES {
            self.input = BytesMut::from(&self.input[..]);
        }
        let error = "TRYAGAIN too many large commands are under way (nothing was done)";
        self.held = take(&self.memory.requests, self.unread() + self.kept, error)?;
        if self.input.capacity() - self.input.len() < SMALL_BYTES / 2 {
            self.input.reserve(SMALL_BYTES);
        }
        Ok(())
    }

    /// Sends the replies so far. Goes on reading: some clients take none before their whole pipeline is out.
    pub(super) async fn flush(&mut self) -> Result<(), Closed> {
        let mut out = std::mem::take(&mut self.out);
        let held = take(
            &self.memory.replies,
            out.len(),
            "UNCERTAIN too many replies wait for their clients",
        )?;
        let mut may_read = true;
        while !out.is_empty() {
            if let Ok(bytes) = self.stream.try_write(&out) {
                out.advance(bytes);
                continue;
            }
            may_read &= self.make_room().is_ok();
            let (mut reader, mut writer) = self.stream.split();
            tokio::select! {
                written = timeout(PATIENCE, writer.write_buf(&mut out)) => {
                    let Ok(Ok(1..)) = written else { return Err(Closed(None)) };
                }
                read = reader.read_buf(&mut self.input), if may_read => may_read = matches!(read, Ok(1..)),
            }
        }
        if held.is_none() {
            self.out = out;
        }
        Ok(())
    }

    /// Sends what is left, and closes the connection.
    pub(super) async fn close(mut self, Closed(error): Closed) {
        error.into_iter().for_each(|error| Reply::from(error).write(false, &mut self.out));
        if self.flush().await.is_ok() && self.stream.shutdown().await.is_ok() {
            // If something came that nobody reads, the system would drop what is on its way to the client.
            let _late =
                timeout(PARTING_MAX, tokio::io::copy(&mut self.stream, &mut tokio::io::sink()))
                    .await;
        }
    }
}
