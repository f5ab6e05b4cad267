//! Shell: Buffered I/O for one Redis connection, within the port's shared memory budget.

use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use super::decoder::Decoder;
use crate::kv::redis::reply::{Answer, Error, Reply};
use crate::simple::connection::{
    LINGER_TIMEOUT, REQUEST_TIMEOUT, REQUESTS_BYTES_MAX, RESPONSES_BYTES_MAX, SMALL_BYTES,
    WRITE_TIMEOUT,
};
use crate::time::{Clock, Time};

/// The idle time before TCP keepalive probes start.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(300);

/// Signals that the connection must close, with the error to send to the client, if any.
#[derive(Debug)]
pub(super) struct Closed(pub(super) Option<Error>);

impl From<Error> for Closed {
    fn from(error: Error) -> Self {
        Self(Some(error))
    }
}

/// The memory budgets shared by all connections. Small requests and replies are exempt.
pub(super) struct Memory {
    requests: Arc<Semaphore>,
    replies: Arc<Semaphore>,
}

impl Default for Memory {
    fn default() -> Self {
        let [requests, replies] =
            [REQUESTS_BYTES_MAX, RESPONSES_BYTES_MAX].map(|bytes| Arc::new(Semaphore::new(bytes)));
        Self { requests, replies }
    }
}

/// Reserves `bytes` from a budget. Fails if too little is left.
fn take(
    memory: &Arc<Semaphore>,
    bytes: usize,
    error: &'static str,
) -> Answer<Option<OwnedSemaphorePermit>> {
    let take = || Arc::clone(memory).try_acquire_many_owned(bytes.try_into().unwrap_or(u32::MAX));
    (bytes > SMALL_BYTES).then(take).transpose().map_err(|_| error.into())
}

/// A client connection and its buffers.
pub(super) struct Socket<'a> {
    stream: TcpStream,
    memory: &'a Memory,
    held: Option<OwnedSemaphorePermit>,
    /// The bytes of earlier commands that the session still holds.
    pub(super) kept: usize,
    input: BytesMut,
    decoder: Decoder,
    clock: Clock,
    /// The deadline for receiving the rest of a partial command.
    deadline: Option<Time>,
    pub(super) out: BytesMut,
}

impl<'a> Socket<'a> {
    pub(super) fn new(stream: TcpStream, memory: &'a Memory, clock: Clock) -> Self {
        // Pooled connections, subscribers and blocked clients may stay idle indefinitely.
        let _best_effort = rustix::net::sockopt::set_socket_keepalive(&stream, true)
            .and_then(|()| rustix::net::sockopt::set_tcp_keepidle(&stream, KEEPALIVE_IDLE));
        let (input, decoder, out) = Default::default();
        Self { stream, memory, held: None, kept: 0, input, decoder, clock, deadline: None, out }
    }

    /// Returns the next command, if it has fully arrived.
    pub(super) fn command(&mut self) -> Answer<Option<Vec<Bytes>>> {
        Ok(self.decoder.decode(&mut self.input)?.inspect(|_| self.deadline = None))
    }

    /// Returns the number of received bytes that do not form a command yet.
    pub(super) fn unread(&self) -> usize {
        self.input.len() + self.decoder.bytes()
    }

    /// Waits for more input. Cancel safe.
    pub(super) async fn fill(&mut self) -> Result<(), Closed> {
        if self.unread() == 0 {
            return self.read().await;
        }
        let deadline = *self.deadline.get_or_insert_with(|| self.clock.now() + REQUEST_TIMEOUT);
        let read = tokio::time::timeout_at(self.clock.instant(deadline), self.read()).await;
        read.map_err(|_| {
            Error::from(format!("ERR the command was not complete within {REQUEST_TIMEOUT:?}"))
        })?
    }

    /// Reads until the client disconnects. Cancel safe.
    pub(super) async fn closed(&mut self) -> Closed {
        loop {
            if let Err(closed) = self.read().await {
                return closed;
            }
        }
    }

    async fn read(&mut self) -> Result<(), Closed> {
        self.reserve_input()?;
        match self.stream.read_buf(&mut self.input).await {
            Ok(1..) => Ok(()),
            Ok(0) | Err(_) => Err(Closed(None)),
        }
    }

    fn reserve_input(&mut self) -> Answer<()> {
        // Free the buffer of a large command.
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

    /// Sends the buffered replies. Keeps reading, because some clients read nothing until their
    /// whole pipeline is sent.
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
            may_read &= self.reserve_input().is_ok();
            let (mut reader, mut writer) = self.stream.split();
            tokio::select! {
                written = timeout(WRITE_TIMEOUT, writer.write_buf(&mut out)) => {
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

    /// Sends the remaining replies and closes the connection.
    pub(super) async fn close(mut self, Closed(error): Closed) {
        error.into_iter().for_each(|error| Reply::from(error).write(false, &mut self.out));
        if self.flush().await.is_ok() && self.stream.shutdown().await.is_ok() {
            // Closing with unread input resets the connection and discards unsent output.
            let _late =
                timeout(LINGER_TIMEOUT, tokio::io::copy(&mut self.stream, &mut tokio::io::sink()))
                    .await;
        }
    }
}
