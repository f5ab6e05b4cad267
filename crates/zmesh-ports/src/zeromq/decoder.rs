//! Assembles the frames of a connection into messages.
//!
//! Pure. Invariant: a message, complete or not, has at most [`ZEROMQ_MESSAGE_BYTES`].

use bytes::{Bytes, BytesMut};
use zmesh_base::limit::ZEROMQ_MESSAGE_BYTES;

use crate::error::{Effect, ErrorCode};
use crate::memory::SMALL_BYTES_MAX;
use crate::port::charge::FREE_BYTES;
use crate::port::problem::Problem;
use crate::transport::zmtp::{Codec, Item, Metadata, WireError};

/// The memory of a frame, apart from its body.
const FRAME_BYTES: usize = 128;
pub(super) const FRAMES_MAX: usize = ZEROMQ_MESSAGE_BYTES / FRAME_BYTES;

/// The decoding state of one connection.
#[derive(Debug)]
pub(super) struct Decoder {
    pub(super) codec: Codec,
    /// The frames of an incomplete message, and their size.
    frames: Vec<Bytes>,
    size: usize,
    /// Whether the client has sent a ping.
    pub(super) has_heartbeats: bool,
}

/// What a client has sent.
#[derive(Debug, Eq, PartialEq)]
pub(super) enum ZmtpInput {
    /// A step of the handshake or a ping, which these bytes answer.
    Answer(Bytes),
    /// The frames of a message. There is at least one.
    Message(Vec<Bytes>),
    /// The end of the client's handshake.
    Metadata(Metadata),
    /// A ZMTP 3.1 command that subscribes to a prefix, or that cancels the subscription.
    Subscription { prefix: Bytes, subscribes: bool },
}

impl Decoder {
    pub(super) fn new(codec: Codec) -> Self {
        Self { codec, frames: Vec::new(), size: 0, has_heartbeats: false }
    }

    /// Consumes complete frames from `input`. After an error, the connection must be closed.
    pub(super) fn decode(&mut self, input: &mut BytesMut) -> Result<Option<ZmtpInput>, Problem> {
        while let Some(item) = self.codec.decode(input)? {
            return Ok(Some(match item {
                Item::Command(name, prefix) if name == "SUBSCRIBE" || name == "CANCEL" => {
                    ZmtpInput::Subscription { prefix, subscribes: name == "SUBSCRIBE" }
                }
                Item::Command(..) => continue,
                Item::Frame(body, more) => {
                    self.push(body)?;
                    if more {
                        continue;
                    }
                    self.size = 0;
                    ZmtpInput::Message(std::mem::take(&mut self.frames))
                }
                Item::Handshake(step) => ZmtpInput::Answer(step),
                Item::Metadata(metadata) => ZmtpInput::Metadata(metadata),
                Item::Ping(_, context) => {
                    self.has_heartbeats = true;
                    let mut pong = BytesMut::new();
                    self.codec.put_pong(&context, &mut pong)?;
                    ZmtpInput::Answer(pong.freeze())
                }
            }));
        }
        Ok(None)
    }

    /// Returns the frames of the incomplete message.
    pub(super) fn partial(&self) -> &[Bytes] {
        &self.frames
    }

    /// Returns the [`size`] of the incomplete message.
    pub(super) fn partial_size(&self) -> usize {
        self.size
    }

    fn push(&mut self, body: Bytes) -> Result<(), WireError> {
        let size = self.size + FRAME_BYTES + body.len();
        if size > ZEROMQ_MESSAGE_BYTES {
            return Err(WireError::TooLarge { bytes: size as u64, max: ZEROMQ_MESSAGE_BYTES });
        }
        // The codec copies only small frames. A slice would keep a far larger buffer alive.
        let is_slice = (FREE_BYTES / 2..=SMALL_BYTES_MAX).contains(&body.len());
        self.frames.push(if is_slice { Bytes::copy_from_slice(&body) } else { body });
        self.size = size;
        Ok(())
    }
}

/// Returns the memory that these frames use.
pub(super) fn size(frames: &[Bytes]) -> usize {
    frames.iter().map(|frame| FRAME_BYTES + frame.len()).sum()
}

impl From<WireError> for Problem {
    fn from(error: WireError) -> Self {
        let is_large = matches!(error, WireError::TooLarge { .. });
        let code = if is_large { ErrorCode::PayloadTooLarge } else { ErrorCode::InvalidEnvelope };
        Self::new(code, Effect::None, error.to_string())
    }
}
