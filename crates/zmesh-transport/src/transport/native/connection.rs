//! One connection: its socket, its input buffer and its output queue.
//!
//! All messages queued in one event loop iteration are written with one system call, and one call
//! reads all available input. Small bodies are copied into a shared buffer; large ones are not
//! copied. With [TLS](tls), the output queue holds plaintext, which is encrypted as the socket
//! accepts it.
//!
//! Shell: reads and writes a socket; time is passed in as `now`. Invariants: buffers grow with the
//! bytes received, not with the lengths a peer declares; a peer that does not read costs at most
//! [`QUEUED_BYTES_MAX`] and one message; what has arrived is delivered before a loss is reported.

use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::net::IpAddr;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use zmesh_base::buffers;

use super::socket::PeerStream;
use super::tls::{self, Session, TlsKeys};
use super::wire::{Item, LocalEnd, PeerCodec};
use crate::keys::PublicKey;
use crate::transport::refusal_log::RefusalLog;
use crate::transport::zmtp::curve::CurveSession;
use crate::transport::zmtp::{self, WireError};
use crate::transport::{IdleTimeout, Linger, LinkId, Options, RoutingId, SendError};

/// Handshake timeout, so that idle connections do not pile up.
const HANDSHAKE: Duration = Duration::from_secs(3);
/// The peer is pinged after this much idle time in either direction. This detects a broken
/// connection, not a stuck peer. Nodes exchange messages every second, so they normally need no
/// pings.
const PING: Duration = Duration::from_secs(2);
/// Buffer size for one read. It grows with the size of past reads, so that thousands of idle peers
/// use little memory.
const READ_BYTES_MIN: usize = 2 * 1024;
const READ_BYTES_MAX: usize = 64 * 1024;
/// Buffer size for one read before the handshake completes.
const READ_BYTES_EARLY: usize = 512;
/// How much is read beyond a large frame: enough to learn the size of the next one.
const READ_BYTES_AHEAD: usize = 512;
/// Bodies up to this size are copied into one buffer with other messages.
const COPIED_BYTES_MAX: usize = 8 * 1024;
/// The unwritten bytes at which a connection is full. The rest waits in the node's send queues,
/// which have a limit for all peers together.
const QUEUED_BYTES_MAX: usize = 256 * 1024;
/// How much is encrypted with TLS before it is written.
const ENCRYPTED_BYTES_MAX: usize = 128 * 1024;
/// Maximum slices in one vectored write.
const SLICES_MAX: usize = 32;

/// The link or listener that a connection belongs to.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum ConnectionOwner {
    Link(LinkId),
    Listener,
}

/// Why a connection was lost.
#[derive(Debug, thiserror::Error)]
pub(super) enum LossReason {
    #[error("the peer closed the connection")]
    Closed,
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("the peer's key is not allowed")]
    Key,
    #[error("the connection timed out")]
    Silence,
    #[error("the peer's routing id is in use by another connection")]
    Taken,
    #[error(transparent)]
    Tls(#[from] tls::Failure),
    #[error("the peer violated the protocol: {0}")]
    Wire(#[from] WireError),
}

/// A ZMTP connection with its buffers and timeouts.
#[derive(Debug)]
pub(super) struct Connection {
    pub(super) owner: ConnectionOwner,
    /// The routing id of an inbound peer, once received.
    pub(super) peer: Option<RoutingId>,
    pub(super) established: bool,
    /// The authenticated key of an inbound peer.
    pub(super) key: Option<PublicKey>,
    /// Whether the caller has received `SendError::Full`.
    pub(super) full: bool,
    /// Whether the connection is on the transport's flush list.
    pub(super) unflushed: bool,
    has_received: bool,
    /// Whether the peer has been sent the end of the stream.
    is_shut_down: bool,
    pub(super) since: Instant,
    /// The peer's IP address at connection time; `None` for Unix sockets.
    pub(super) ip: Option<IpAddr>,
    stream: PeerStream,
    codec: PeerCodec,
    tls: Option<Box<Session>>,
    waker: Waker,
    input: BytesMut,
    read_bytes: usize,
    output: VecDeque<Bytes>,
    /// The last output buffer, which can still be appended to.
    tail: BytesMut,
    /// The end offset of each queued message, in bytes from the start of the connection.
    ends: VecDeque<u64>,
    /// A large message whose CURVE box is being written, and its end offset. It is kept because
    /// the node counts its memory until it is dropped.
    encrypted: Option<(Bytes, u64)>,
    queued: u64,
    written: u64,
    broken: Option<LossReason>,
    last_received: Instant,
    /// The value of `last_received` at the last call to `is_arriving`.
    reported: Instant,
    /// Whether the idle or handshake timeout had passed at the last check. The connection is closed
    /// only at the next check, because the peer's data may be waiting to be read.
    suspect: bool,
    /// The TTL of the peer's last ping, or zero.
    peer_ttl: Duration,
    /// When the last ping was sent.
    pinged: Instant,
    /// When write progress was last observed, and the total bytes written by then.
    last_write: (Instant, u64),
}

impl Connection {
    /// Creates a connection and starts its handshake.
    pub(super) fn new(
        stream: PeerStream,
        owner: ConnectionOwner,
        role: LocalEnd,
        encryption: Option<(CurveSession, Option<TlsKeys>)>,
        options: &Options,
        waker: Waker,
        now: Instant,
    ) -> Self {
        let mut tail = BytesMut::new();
        let mut codec = PeerCodec::new(role, encryption, options.message_bytes_max);
        let broken = codec.zmtp.put_hello(&mut tail).err().map(LossReason::Wire);
        Self {
            owner,
            peer: None,
            established: false,
            key: None,
            full: false,
            unflushed: false,
            has_received: false,
            is_shut_down: false,
            since: now,
            ip: stream.ip(),
            stream,
            codec,
            tls: None,
            waker,
            input: BytesMut::new(),
            read_bytes: READ_BYTES_MIN,
            output: VecDeque::new(),
            queued: tail.len() as u64,
            tail,
            ends: VecDeque::new(),
            encrypted: None,
            written: 0,
            broken,
            last_received: now,
            reported: now,
            suspect: false,
            peer_ttl: Duration::ZERO,
            pinged: now,
            last_write: (now, 0),
        }
    }

    /// Queues one message. A broken connection counts as full until its input has been read, because
    /// the caller would ignore the messages of a peer that it knows to be gone.
    pub(super) fn send(
        &mut self,
        head: &Bytes,
        tail: &Bytes,
        options: &Options,
    ) -> Result<(), SendError> {
        if !self.established {
            return Err(SendError::NotConnected);
        }
        if !self.has_capacity(options) {
            self.flush();
            if !self.has_capacity(options) {
                self.full = true;
                return Err(SendError::Full);
            }
        }
        if self.codec.zmtp.is_encrypted() {
            self.put_encrypted(&buffers::joined(head, tail));
        } else {
            self.control(|_, output| {
                zmtp::put_frame_head(head.len() + tail.len(), false, output);
                Ok(())
            });
            self.put(head);
            if !tail.is_empty() {
                self.put(tail);
            }
        }
        self.ends.push_back(self.queued);
        Ok(())
    }

    fn put_encrypted(&mut self, message: &Bytes) {
        self.control(|codec, output| codec.zmtp.put_frame(message, false, output));
        if message.len() > QUEUED_BYTES_MAX {
            self.output.push_back(std::mem::take(&mut self.tail).freeze());
            self.encrypted = Some((message.clone(), self.queued));
        }
    }

    /// Queues a piece of a frame.
    fn put(&mut self, piece: &Bytes) {
        if piece.len() <= COPIED_BYTES_MAX {
            self.tail.extend_from_slice(piece);
        } else {
            self.seal();
            self.output.push_back(piece.clone());
        }
        self.queued += piece.len() as u64;
    }

    /// The name of the connection's encryption, for the log.
    pub(super) fn encryption(&self) -> &'static str {
        match (&self.tls, self.is_encrypted()) {
            (Some(_), _) => "tls",
            (None, true) => "curve",
            (None, false) => "none",
        }
    }

    /// Whether the connection is encrypted.
    pub(super) fn is_encrypted(&self) -> bool {
        self.codec.zmtp.is_encrypted() || self.tls.is_some()
    }

    /// The peer's address, for log output.
    pub(super) fn socket_addr(&self) -> String {
        self.stream.peer()
    }

    /// Queues the bytes of a handshake step.
    pub(super) fn put_handshake(&mut self, step: &[u8]) {
        self.control(|_, output| {
            output.extend_from_slice(step);
            Ok(())
        });
    }

    /// Queues the READY that admits a dialer.
    pub(super) fn answer(&mut self) {
        self.control(PeerCodec::put_ready);
    }

    /// Accepts or rejects a peer that has proved this key.
    pub(super) fn authorize(&mut self, key: PublicKey, allowed: bool) -> Result<(), LossReason> {
        if !allowed {
            self.put_handshake(&zmtp::refusal());
            self.flush();
            return Err(LossReason::Key);
        }
        self.answer();
        self.key = Some(key);
        self.start_tls().map(drop)
    }

    /// Continues in TLS if both ends have offered it, and returns whether they have.
    fn start_tls(&mut self) -> Result<bool, LossReason> {
        let Some(mut tls) = self.codec.start_tls()? else { return Ok(false) };
        // The end of the CURVE handshake precedes the records, and whatever follows it is a record.
        self.seal();
        for piece in self.output.drain(..) {
            tls.outgoing().extend_from_slice(&piece);
        }
        self.written = self.queued;
        *tls.incoming() = std::mem::take(&mut self.input);
        tls.process(&[], &mut self.input)?;
        self.tls = Some(Box::new(tls));
        Ok(true)
    }

    /// Whether all output is written.
    fn is_drained(&self) -> bool {
        self.output.is_empty() && self.tls.as_ref().is_none_or(|tls| tls.is_drained())
    }

    fn has_capacity(&self, options: &Options) -> bool {
        if self.broken.is_some() {
            return false;
        }
        let messages_max = usize::try_from(options.queue_messages_max.max(1)).unwrap_or(usize::MAX);
        // One message always fits, however large.
        let bytes = self.queued - self.written;
        let bytes_max = options.message_bytes_max.min(QUEUED_BYTES_MAX) as u64;
        self.ends.is_empty() || (self.ends.len() < messages_max && bytes <= bytes_max)
    }

    /// Whether there is work that no waker will signal.
    pub(super) fn needs_turn(&self, options: &Options) -> bool {
        self.broken.is_some() || self.is_writable_again(options)
    }

    /// Marks the connection as timed out; it is closed the next time it is serviced.
    pub(super) fn end(&mut self) {
        self.broken = Some(LossReason::Silence);
    }

    /// Marks the handshake as complete.
    pub(super) fn establish(&mut self, now: Instant) {
        self.established = true;
        self.suspect = false;
        self.since = now;
        self.last_received = now;
    }

    /// Whether a message is partly received, and more bytes have arrived since the last call.
    pub(super) fn is_arriving(&mut self) -> bool {
        let has_more =
            std::mem::replace(&mut self.reported, self.last_received) != self.last_received;
        let has_record = self.tls.as_mut().is_some_and(|tls| !tls.incoming().is_empty());
        self.established && has_more && (has_record || !self.input.is_empty())
    }

    /// Whether the peer has only [looked up](super::lookup) this listener's key.
    pub(super) fn is_lookup(&self) -> bool {
        self.codec.zmtp.is_lookup()
    }

    /// Whether the peer has sent any bytes.
    pub(super) fn has_received(&self) -> bool {
        self.has_received
    }

    /// Sends an ERROR command to a permanently incompatible peer. A libzmq peer that is merely
    /// disconnected would reconnect forever.
    pub(super) fn send_error(&mut self, loss: &LossReason) {
        if let LossReason::Wire(error) = loss
            && let Some(rejection_reason) = error.rejection_reason()
        {
            self.put_handshake(&zmtp::error(rejection_reason));
            self.flush();
        }
    }

    /// Logs the loss of an inbound connection that may be from a plain ZeroMQ socket.
    pub(super) fn log_refusal(&self, loss: &LossReason, refusals: &mut RefusalLog) {
        if matches!(loss, LossReason::Wire(WireError::RoutingId | WireError::SocketType)) {
            refusals.of_plain_socket(Some(&self.socket_addr()));
        } else if self.has_received
            && !self.established
            && !matches!(loss, LossReason::Key | LossReason::Taken)
        {
            refusals.of_handshake();
        }
    }

    /// Whether a full route has drained enough for a retry to be worthwhile.
    pub(super) fn is_writable_again(&self, options: &Options) -> bool {
        let half = usize::try_from(options.queue_messages_max / 2).unwrap_or(usize::MAX);
        self.full && self.ends.len() <= half && self.has_capacity(options)
    }

    /// Moves the tail buffer to the output queue.
    fn seal(&mut self) {
        if !self.tail.is_empty() {
            self.output.push_back(self.tail.split().freeze());
        }
    }

    /// Writes until the queue is empty or the socket would block, in which case the waker is
    /// registered.
    pub(super) fn flush(&mut self) {
        self.flush_with(|stream, waker, slices| {
            stream.poll_write(&mut Context::from_waker(waker), slices)
        });
    }

    /// See [`Transport::linger`](crate::transport::Transport::linger). The peer closes the
    /// connection when it has read everything.
    pub(super) fn linger(&mut self, is_complete: bool) -> Linger {
        self.flush_with(|stream, _, slices| stream.write_now(slices));
        let has_keys = self.tls.as_ref().is_none_or(|tls| tls.is_ready());
        let has_input = match self.stream.discard_input() {
            Some(has_input) if self.established && self.broken.is_none() && has_keys => has_input,
            Some(_) | None => return Linger::Done,
        };
        if is_complete && self.is_drained() && !std::mem::replace(&mut self.is_shut_down, true) {
            self.stream.shut_down();
        }
        if has_input || !self.is_drained() { Linger::Busy } else { Linger::Quiet }
    }

    fn flush_with(
        &mut self,
        write: impl Fn(&mut PeerStream, &Waker, &[IoSlice<'_>]) -> Poll<io::Result<usize>>,
    ) {
        self.seal();
        while self.broken.is_none() {
            if let Err(failure) = self.encrypt() {
                self.broken = Some(failure.into());
                return;
            }
            let written = match self.tls.as_mut().map(|tls| tls.outgoing()) {
                Some(records) if records.is_empty() => return,
                Some(records) => write(&mut self.stream, &self.waker, &[IoSlice::new(records)])
                    .map_ok(|bytes| records.advance(bytes)),
                None if self.output.is_empty() => return,
                None => {
                    let mut slices = [IoSlice::new(&[]); SLICES_MAX];
                    for (slice, piece) in slices.iter_mut().zip(&self.output) {
                        *slice = IoSlice::new(piece);
                    }
                    let slices = &slices[..self.output.len().min(SLICES_MAX)];
                    write(&mut self.stream, &self.waker, slices).map_ok(|bytes| self.advance(bytes))
                }
            };
            match written {
                Poll::Pending => return,
                Poll::Ready(Ok(())) => {}
                Poll::Ready(Err(error)) if error.kind() == io::ErrorKind::Interrupted => {}
                // Data that the peer sent before disconnecting can still be read.
                Poll::Ready(Err(error)) => self.broken = Some(error.into()),
            }
        }
    }

    /// Turns the next output into TLS records, once the previous ones are written.
    fn encrypt(&mut self) -> Result<(), tls::Failure> {
        let tls = self.tls.as_mut().filter(|tls| tls.is_ready() && tls.is_drained());
        let Some(tls) = tls else { return Ok(()) };
        let mut bytes = 0;
        for piece in &self.output {
            let piece = &piece[..piece.len().min(ENCRYPTED_BYTES_MAX - bytes)];
            tls.process(piece, &mut self.input)?;
            bytes += piece.len();
            if bytes == ENCRYPTED_BYTES_MAX {
                break;
            }
        }
        self.advance(bytes);
        Ok(())
    }

    fn advance(&mut self, mut bytes: usize) {
        self.written += bytes as u64;
        while let Some(piece) = self.output.front_mut() {
            if bytes < piece.len() {
                piece.advance(bytes);
                break;
            }
            bytes -= piece.len();
            self.output.pop_front();
        }
        while self.ends.front().is_some_and(|end| *end <= self.written) {
            self.ends.pop_front();
        }
        self.encrypted.take_if(|(_, end)| *end <= self.written);
    }

    /// The next item from the peer; `None` if there is none yet, with the waker registered.
    pub(super) fn receive(&mut self, now: Instant) -> Result<Option<Item>, LossReason> {
        loop {
            if !self.established && self.tls.as_ref().is_some_and(|tls| tls.is_ready()) {
                return Ok(Some(Item::Established(None)));
            }
            let buffered = self.input.len();
            if let Some(item) = self.codec.decode(&mut self.input)? {
                // A dialer's link is ready after both handshakes, and each has its own timeout.
                if item == Item::Established(None) && self.start_tls()? {
                    self.since = now;
                    self.suspect = false;
                    continue;
                }
                if buffered - self.input.len() <= READ_BYTES_MAX {
                    return Ok(Some(item));
                }
                // A large message takes its buffer along, so that an idle connection keeps none.
                self.input = BytesMut::from(&self.input[..]);
                let Item::Message(message) = item else { return Ok(Some(item)) };
                return Ok(Some(Item::Message(buffers::lend(message))));
            }
            match self.read() {
                Poll::Ready(Ok(0)) => return Err(LossReason::Closed),
                Poll::Ready(Ok(bytes)) => {
                    self.read_bytes =
                        bytes.saturating_mul(8).clamp(self.read_bytes, READ_BYTES_MAX);
                    self.last_received = now;
                    self.has_received = true;
                    // Incoming bytes do not extend the handshake timeout.
                    self.suspect &= !self.established;
                    if let Some(tls) = &mut self.tls {
                        self.input.reserve(tls.incoming().len());
                        tls.process(&[], &mut self.input)?;
                    }
                }
                Poll::Ready(Err(error)) if error.kind() == io::ErrorKind::Interrupted => {}
                Poll::Ready(Err(error)) => return Err(error.into()),
                Poll::Pending => return self.broken.take().map_or(Ok(None), Err),
            }
        }
    }

    /// Performs one read.
    fn read(&mut self) -> Poll<io::Result<usize>> {
        let least = if self.established { self.read_bytes } else { READ_BYTES_EARLY };
        let frame_bytes = self.codec.zmtp.wanted();
        let missing = frame_bytes.saturating_sub(self.input.len());
        let is_large = frame_bytes > READ_BYTES_MAX;
        if is_large {
            self.reuse_buffer(frame_bytes);
        }
        let (buffer, wanted, most) = match &mut self.tls {
            Some(tls) => (tls.incoming(), least, usize::MAX),
            // The buffer at most doubles, so that a declared length alone cannot force a large
            // allocation. Whatever is read beyond a large frame has to be copied.
            None if is_large => {
                let most = missing + READ_BYTES_AHEAD;
                let wanted = most.min(self.input.len().max(least));
                (&mut self.input, wanted, most)
            }
            None => {
                let wanted = missing.min(self.input.len()).max(least / 4);
                (&mut self.input, wanted, usize::MAX)
            }
        };
        if buffer.capacity() - buffer.len() < wanted {
            buffer.reserve(wanted.max(least).min(most));
        }
        // After a pause of this process, a write can fail before the runtime has seen the input.
        if self.established && self.broken.is_some() {
            return self.stream.read_now(buffer);
        }
        self.stream.poll_read(&mut Context::from_waker(&self.waker), &mut buffer.limit(most))
    }

    /// Continues a large frame in a spare buffer, if there is one that holds it.
    fn reuse_buffer(&mut self, frame_bytes: usize) {
        // TLS decrypts whole records.
        let ahead = if self.tls.is_some() { 2 * READ_BYTES_MAX } else { READ_BYTES_AHEAD };
        if self.input.capacity() < frame_bytes
            && let Some(spare) = buffers::spare(frame_bytes + ahead)
        {
            let begun = std::mem::replace(&mut self.input, Bytes::from(spare).into());
            self.input.extend_from_slice(&begun);
        }
    }

    /// Replies to a ping, unless output is backlogged, in which case the queued messages serve as
    /// the heartbeat. `ttl` is the idle timeout that the peer requests; zero means unspecified.
    pub(super) fn pong(&mut self, ttl: Duration, context: &[u8]) {
        self.peer_ttl = ttl;
        if self.is_drained() {
            self.control(|codec, output| codec.zmtp.put_pong(context, output));
        }
    }

    fn control(
        &mut self,
        put: impl FnOnce(&mut PeerCodec, &mut BytesMut) -> Result<(), WireError>,
    ) {
        let before = self.tail.len();
        if let Err(error) = put(&mut self.codec, &mut self.tail) {
            self.broken = Some(error.into());
        }
        self.queued += (self.tail.len() - before) as u64;
    }

    /// Checks timeouts and sends a ping if one is due. Returns whether the connection needs to read
    /// or write before the next check.
    pub(super) fn tick(&mut self, now: Instant, idle: IdleTimeout) -> Result<bool, LossReason> {
        let limit = if self.established { idle.for_peer(self.peer_ttl) } else { HANDSHAKE };
        let from = if self.established { self.last_received } else { self.since };
        // If this process was paused, every peer looks idle. Try one more read before timing out.
        if now.duration_since(from) >= limit && std::mem::replace(&mut self.suspect, true) {
            return Err(LossReason::Silence);
        }
        if self.last_write.1 != self.written {
            self.last_write = (now, self.written);
        }
        // A pinged peer closes the connection if it receives nothing within the TTL, so also ping
        // when only our side is idle.
        let silent_since = self.last_received.min(self.last_write.0);
        let is_due = self.established
            && now.duration_since(silent_since) >= PING
            && now.duration_since(self.pinged) >= PING;
        // Do not pile up pings for a peer that is not reading.
        if is_due && self.is_drained() {
            self.pinged = now;
            self.control(|codec, output| codec.zmtp.put_ping(idle.ttl_tenths(), output));
        }
        Ok(is_due || self.suspect)
    }
}
