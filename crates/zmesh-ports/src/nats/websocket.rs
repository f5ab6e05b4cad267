//! Shell: WebSocket connections, in which browsers speak the NATS protocol.
//!
//! The boundaries of frames mean nothing to that protocol. So the frames are decoded as they arrive,
//! into the session's own buffer, and its limits and memory budget apply to them unchanged.

mod frames;
mod handshake;

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::sync::watch;
use tungstenite::protocol::frame::coding::{Control, Data, OpCode};
use zmesh_base::erased;

use crate::port::ClientStream;
use crate::port::origins::AllowedOrigins;
use crate::port::stream::{self, Framing};
use frames::FrameDecoder;
pub(super) use frames::fuzz;

/// The largest frame that the port sends. One is all that a connection buffers outside its outbox.
const FRAME_BYTES_MAX: usize = 16 << 10;

/// Answers a client's handshake. Returns the reason for a refusal; otherwise `stream` is framed from
/// then on.
#[erased]
pub(super) async fn upgrade(
    stream: &mut ClientStream,
    origins: &AllowedOrigins,
    needs_token: bool,
    stop: &watch::Receiver<()>,
) -> io::Result<Option<String>> {
    let mut request = Vec::new();
    let reading = async {
        loop {
            request.reserve(1 << 10);
            if stream.read_buf(&mut request).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            if let Some(answer) = handshake::answer(&request, origins, needs_token) {
                return Ok(answer);
            }
        }
    };
    let answer = stream::handshake(stop, reading).await?;
    let response = answer.clone().unwrap_or_else(|refusal| refusal.response());
    stream.write_all(response.as_bytes()).await?;
    stream.flush().await?;
    if answer.is_ok() {
        stream.frame(|stream| Box::new(WebSocketStream::new(stream)));
    }
    Ok(answer.err().map(|refusal| refusal.reason))
}

/// The bytes in the data frames of a connection.
struct WebSocketStream<S> {
    stream: S,
    decoder: FrameDecoder,
    /// The rest of the frame that is being sent.
    unsent: BytesMut,
    has_sent_close: bool,
}

impl<S: AsyncWrite + Unpin> WebSocketStream<S> {
    fn new(stream: S) -> Self {
        Self {
            stream,
            decoder: FrameDecoder::default(),
            unsent: BytesMut::new(),
            has_sent_close: false,
        }
    }

    /// Sends the rest of the current frame, and then the answer to the last ping.
    fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        loop {
            while !self.unsent.is_empty() {
                match ready!(Pin::new(&mut self.stream).poll_write(cx, &self.unsent))? {
                    0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                    sent => self.unsent.advance(sent),
                }
            }
            match self.decoder.take_ping().filter(|_| !self.has_sent_close) {
                Some(ping) => {
                    self.unsent = frames::encode(OpCode::Control(Control::Pong), &[&ping])
                }
                None => break,
            }
        }
        // An idle connection holds no buffer.
        self.unsent = BytesMut::new();
        Poll::Ready(Ok(()))
    }
}

impl Framing for WebSocketStream<ClientStream> {}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for WebSocketStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let start = buffer.filled().len();
        loop {
            // A client that only pings gets no other output, with which the answer would be sent.
            let _the_next_write_reports_errors = self.as_mut().poll_flush(cx);
            if self.decoder.has_ended() || buffer.filled().len() > start {
                return Poll::Ready(Ok(()));
            }
            ready!(Pin::new(&mut self.stream).poll_read(cx, buffer))?;
            if buffer.filled().len() == start {
                return Poll::Ready(Ok(()));
            }
            let data_bytes = self.decoder.decode(&mut buffer.filled_mut()[start..]);
            buffer.set_filled(start + data_bytes);
        }
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for WebSocketStream<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_send(cx))?;
        let mut taken = 0;
        let parts = Vec::from_iter(parts.iter().map(|part| {
            let part = &part[..part.len().min(FRAME_BYTES_MAX - taken)];
            taken += part.len();
            part
        }));
        self.unsent = frames::encode(OpCode::Data(Data::Binary), &parts);
        Poll::Ready(Ok(taken))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_send(cx))?;
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_send(cx))?;
        if !std::mem::replace(&mut self.has_sent_close, true) {
            self.unsent = self.decoder.closing_frame();
            ready!(self.poll_send(cx))?;
        }
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
