//! Shell: The messages of one connection, within the memory budget.

use std::convert::Infallible;
use std::pin::pin;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::time::{sleep_until, timeout_at};
use zmesh_base::limit::PORT_REQUEST_TIMEOUT;
use zmesh_protocol::payload::Format;

use super::decoder::{Decoder, ZmtpInput};
use crate::error::{Effect, ErrorCode};
use crate::memory::Priority;
use crate::port::ClientStream;
use crate::port::caller::Caller;
use crate::port::charge::Charge;
use crate::port::payload::for_client;
use crate::port::problem::Problem;
use crate::port::socket::{Ended, Socket};
use crate::time::Time;
use crate::transport::zmtp::{self, Codec, Metadata, WireError};

/// How much output is buffered before it must be sent.
pub(super) const BATCH_BYTES: usize = 64 << 10;
/// The interval of pongs that answer no ping. Any traffic satisfies a socket's heartbeat timeout.
const PONG_INTERVAL: Duration = Duration::from_millis(100);

/// A connected ZeroMQ socket.
pub(super) struct ZmqPeer<'a> {
    pub(super) caller: &'a Caller,
    /// The socket's address, for log output.
    pub(super) address: String,
    socket: Socket<'a>,
    decoder: Decoder,
    /// The size of the complete messages that are [still in use](Self::retain).
    retained: usize,
    /// The memory of those, and of the incomplete message.
    charge: Charge,
    /// The deadline for the remaining frames of a message.
    deadline: Option<Time>,
    /// When the next [unasked pong](Self::send_pongs) is due.
    next_pong: Option<Time>,
}

impl<'a> ZmqPeer<'a> {
    pub(super) fn new(stream: &'a mut ClientStream, caller: &'a Caller, codec: Codec) -> Self {
        let address = stream.address().to_string();
        let socket = Socket::new(stream, caller);
        let decoder = Decoder::new(codec);
        let (retained, charge, deadline) = Default::default();
        Self { caller, address, socket, decoder, retained, charge, deadline, next_pong: None }
    }

    /// Runs the handshake up to the port's READY.
    pub(super) async fn handshake(&mut self) -> Result<Metadata, Ended> {
        self.put_with(Codec::put_hello)?;
        match self.next().await {
            Ok(ZmtpInput::Metadata(metadata)) => Ok(metadata),
            Ok(_) => Err(Problem::from(WireError::Early).into()),
            // libzmq may disconnect as soon as it has read the port's mechanism.
            Err(Ended::Gone) if !self.socket.input().is_empty() => {
                let message = "the socket left during the handshake: it must have the expected type, \
                               and use CURVE exactly if the node does";
                Err(Problem::new(ErrorCode::Refused, Effect::None, message).into())
            }
            Err(ended) => Err(ended),
        }
    }

    /// Sends what is buffered, and waits for the next message or subscription. Answers pings
    /// meanwhile. Cancel safe.
    pub(super) async fn next(&mut self) -> Result<ZmtpInput, Ended> {
        loop {
            if self.socket.unsent() >= BATCH_BYTES {
                self.flush().await?;
            }
            let Some(decoded) = self.decoder.decode(self.socket.input())? else {
                self.fill().await?;
                continue;
            };
            self.socket.end_request();
            if self.decoder.partial().is_empty() {
                self.deadline = None;
            }
            let ZmtpInput::Answer(answer) = decoded else { return Ok(decoded) };
            self.put_bytes(&answer)?;
        }
    }

    /// Sends what is buffered, and then pongs for as long as it is polled. That keeps a socket from
    /// disconnecting while its pings are behind messages that are not read yet. Cancel safe.
    pub(super) async fn send_pongs(&mut self) -> Result<Infallible, Ended> {
        let clock = self.caller.clock();
        loop {
            self.flush().await?;
            let due = *self.next_pong.get_or_insert_with(|| clock.now() + PONG_INTERVAL);
            sleep_until(clock.instant(due)).await;
            self.next_pong = None;
            self.put_with(Codec::put_sign_of_life)?;
        }
    }

    /// Reads nothing until `work` is done, which is the backpressure of a socket that expects no
    /// replies. One with heartbeats gets pongs meanwhile, or it would disconnect in the middle of a
    /// message. No other does: if it has closed, its system would answer with a reset, and discard
    /// what it has not sent.
    pub(super) async fn hold_back<T>(&mut self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        let has_heartbeats = self.decoder.has_heartbeats;
        tokio::select! {
            biased;
            done = &mut work => done,
            // What has arrived is still passed on, and reading then finds the end.
            Err(_ended) = self.send_pongs(), if has_heartbeats => work.await,
        }
    }

    /// Sends what is buffered. Cancel safe.
    pub(super) async fn flush(&mut self) -> Result<(), Ended> {
        self.socket.flush().await
    }

    /// Closes the sending side, so that the socket sends no more than is already on its way.
    pub(super) async fn half_close(&mut self) -> Result<(), Ended> {
        self.socket.half_close().await
    }

    /// Buffers a message, or nothing if the memory budget is exhausted.
    pub(super) fn put(&mut self, frames: &[Bytes]) -> Result<(), Problem> {
        let with_more = || frames.iter().enumerate().map(|(at, it)| (it, at + 1 < frames.len()));
        if self.decoder.codec.is_encrypted() {
            return self.put_with(|codec, output| {
                with_more().try_for_each(|(body, more)| codec.put_frame(body, more, output))
            });
        }
        self.socket.put(|out| {
            for (body, more) in with_more() {
                let mut head = [0; 9];
                let mut free = &mut head[..];
                zmtp::put_frame_head(body.len(), more, &mut free);
                let unused = free.len();
                out.copy(&head[..head.len() - unused]);
                out.share(body);
            }
        })
    }

    /// Like [`put`](Self::put), for the frames `head` and a `body` whose values are sent as JSON.
    pub(super) fn put_converted(
        &mut self,
        head: &[Bytes],
        format: Format,
        body: Vec<Bytes>,
    ) -> Result<(), Problem> {
        let body = body.into_iter().map(|frame| for_client(self.caller, format, frame));
        let frames: Result<Vec<_>, _> = head.iter().cloned().map(Ok).chain(body).collect();
        self.put(&frames?)
    }

    /// Buffers what `encode` writes.
    pub(super) fn put_with(
        &mut self,
        encode: impl FnOnce(&mut Codec, &mut BytesMut) -> Result<(), WireError>,
    ) -> Result<(), Problem> {
        let mut output = BytesMut::new();
        encode(&mut self.decoder.codec, &mut output)?;
        self.put_bytes(&output.freeze())
    }

    /// Buffers bytes that are already framed.
    pub(super) fn put_bytes(&mut self, bytes: &Bytes) -> Result<(), Problem> {
        self.socket.put(|out| out.share(bytes))
    }

    /// Reserves memory for a message that is used beyond the next call of [`next`](Self::next).
    pub(super) fn retain(&mut self, size: usize) -> Result<(), Problem> {
        self.reserve(self.retained + size)?;
        self.retained += size;
        Ok(())
    }

    /// Releases the memory of a [retained](Self::retain) message.
    pub(super) fn release(&mut self, size: usize) {
        self.retained -= size;
        let _shrinks = self.reserve(self.retained);
    }

    /// Returns the size of the retained messages.
    pub(super) fn retained(&self) -> usize {
        self.retained
    }

    /// Returns the size of the buffered output.
    pub(super) fn unsent(&self) -> usize {
        self.socket.unsent()
    }

    /// Returns the frames of the message that is being received.
    pub(super) fn partial(&self) -> &[Bytes] {
        self.decoder.partial()
    }

    async fn fill(&mut self) -> Result<(), Ended> {
        self.reserve(self.retained)?;
        let received = self.socket.input().len();
        self.flush().await?;
        // Flushing reads, too.
        if self.socket.input().len() > received {
            return Ok(());
        }
        let wanted = self.decoder.codec.wanted();
        if self.decoder.partial().is_empty() {
            return self.socket.fill(wanted).await;
        }
        let clock = self.caller.clock();
        let deadline = *self.deadline.get_or_insert_with(|| clock.now() + PORT_REQUEST_TIMEOUT);
        timeout_at(clock.instant(deadline), self.socket.fill(wanted)).await.map_err(|_late| {
            Problem::invalid(format!(
                "the message was not complete within {PORT_REQUEST_TIMEOUT:?}"
            ))
        })?
    }

    fn reserve(&mut self, retained: usize) -> Result<(), Problem> {
        self.charge.set(self.caller, Priority::Request, retained + self.decoder.partial_size())
    }
}
