//! The wire format of the frames in which replicas transfer snapshots, and compare their state
//! hashes and clocks.
//!
//! Numbers are little endian. The first byte distinguishes these frames from consensus frames.
//!
//! ```text
//! frame  2 u8 | kind u8 | 0 u16 | cluster id [16] | from u64 | to u64 | index u64 | term u64 | rest
//! kind   1 ask   offset u64 | bytes u32
//!        2 part  offset u64 | CRC32C of the data u32 | data
//!        3 hold  the body was received and is being verified
//!        4 end   flags u8: 1 the snapshot has arrived, 2 its file is damaged
//!        5 hash  of the state after that entry u64 | bytes hashed u64
//!        6 hash  the same | format of the state u32, unless it is 0
//!        7 probe the sender's monotonic time in ms u64, of feature level 4
//!        8 clock that time u64 | the sender's wall clock in ms u64
//! ```
//!
//! Pure. Decoding never panics and copies nothing.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use uuid::Uuid;

use crate::consensus::wire::{Envelope, WireError};
use crate::wal::Point;

const VERSION: u8 = 2;
/// The size of the header that all frame kinds share.
const HEADER_BYTES: usize = 1 + 1 + 2 + 16 + 4 * 8;

/// One frame.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct PeerFrame {
    pub(crate) cluster: Uuid,
    pub(crate) from: u64,
    pub(crate) to: u64,
    /// The snapshot or state that the frame refers to.
    pub(crate) point: Point,
    pub(crate) content: FrameContent,
}

/// The content of a frame.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) enum FrameContent {
    /// Requests the chunk at `offset`.
    Ask { offset: u64, bytes: u32 },
    /// The response to a probe, with the wall clock in milliseconds since the Unix epoch.
    Clock { probed: u64, wall: u64 },
    /// Ends the transfer. Either side may send it.
    End { arrived: bool, damaged: bool },
    /// The hash of the sender's state after the entry at the frame's `point`.
    Hash { hash: u64, bytes: u64, format: u32 },
    /// A keepalive: all chunks have arrived and are being verified.
    Hold,
    /// The chunk at `offset`.
    Part { offset: u64, data: Bytes },
    /// Asks for the recipient's wall clock.
    Probe { sent: u64 },
}

impl PeerFrame {
    /// Whether the bytes are a transfer frame rather than a consensus frame.
    pub(crate) fn is_one(bytes: &Bytes) -> bool {
        bytes.first() == Some(&VERSION)
    }

    pub(crate) fn encode(&self) -> Bytes {
        let data = match &self.content {
            FrameContent::Part { data, .. } => data.len(),
            FrameContent::Ask { .. }
            | FrameContent::End { .. }
            | FrameContent::Hash { .. }
            | FrameContent::Hold
            | FrameContent::Clock { .. }
            | FrameContent::Probe { .. } => 0,
        };
        let mut out = BytesMut::with_capacity(HEADER_BYTES + 12 + data);
        out.put_u8(VERSION);
        out.put_u8(match self.content {
            FrameContent::Ask { .. } => 1,
            FrameContent::Part { .. } => 2,
            FrameContent::Hold => 3,
            FrameContent::End { .. } => 4,
            FrameContent::Hash { format: 0, .. } => 5,
            FrameContent::Hash { .. } => 6,
            FrameContent::Probe { .. } => 7,
            FrameContent::Clock { .. } => 8,
        });
        out.put_u16_le(0);
        out.put_slice(self.cluster.as_bytes());
        for number in [self.from, self.to, self.point.index, self.point.term] {
            out.put_u64_le(number);
        }
        match &self.content {
            FrameContent::Ask { offset, bytes } => {
                out.put_u64_le(*offset);
                out.put_u32_le(*bytes);
            }
            FrameContent::End { arrived, damaged } => {
                out.put_u8(u8::from(*arrived) | u8::from(*damaged) << 1);
            }
            FrameContent::Hash { hash, bytes, format } => {
                out.put_u64_le(*hash);
                out.put_u64_le(*bytes);
                if *format != 0 {
                    out.put_u32_le(*format);
                }
            }
            FrameContent::Clock { probed, wall } => {
                out.put_u64_le(*probed);
                out.put_u64_le(*wall);
            }
            FrameContent::Hold => {}
            FrameContent::Probe { sent } => out.put_u64_le(*sent),
            FrameContent::Part { offset, data } => {
                out.put_u64_le(*offset);
                out.put_u32_le(crc32c::crc32c(data));
                out.put_slice(data);
            }
        }
        out.freeze()
    }

    /// Decodes a frame of the replica `expected.from`, whose link was authenticated.
    ///
    /// # Errors
    ///
    /// [`WireError`]: it is not a valid frame, or not for this replica.
    pub(crate) fn decode(bytes: &Bytes, expected: Envelope) -> Result<Self, WireError> {
        let mut input = bytes.clone();
        let version = input.try_get_u8()?;
        let kind = input.try_get_u8()?;
        if version != VERSION {
            return Err(WireError::UnknownVersion { version });
        }
        if input.try_get_u16_le()? != 0 {
            return Err(WireError::Reserved);
        }
        let cluster = Uuid::from_u128(input.try_get_u128()?);
        let from = input.try_get_u64_le()?;
        let to = input.try_get_u64_le()?;
        if (Envelope { cluster, from, to }) != expected {
            return Err(WireError::WrongEnvelope);
        }
        let point = Point { index: input.try_get_u64_le()?, term: input.try_get_u64_le()? };
        let content = match kind {
            1 => {
                let offset = input.try_get_u64_le()?;
                let bytes = input.try_get_u32_le()?;
                FrameContent::Ask { offset, bytes }
            }
            2 => {
                let offset = input.try_get_u64_le()?;
                let sum = input.try_get_u32_le()?;
                let data = input.split_off(0);
                if crc32c::crc32c(&data) != sum {
                    return Err(WireError::MalformedSnapshot);
                }
                FrameContent::Part { offset, data }
            }
            3 => FrameContent::Hold,
            4 => match input.try_get_u8()? {
                flags @ 0..=3 => {
                    FrameContent::End { arrived: flags & 1 != 0, damaged: flags & 2 != 0 }
                }
                _ => return Err(WireError::Reserved),
            },
            5 | 6 => {
                let hash = input.try_get_u64_le()?;
                let bytes = input.try_get_u64_le()?;
                let format = if kind == 6 { input.try_get_u32_le()? } else { 0 };
                FrameContent::Hash { hash, bytes, format }
            }
            7 => FrameContent::Probe { sent: input.try_get_u64_le()? },
            8 => FrameContent::Clock {
                probed: input.try_get_u64_le()?,
                wall: input.try_get_u64_le()?,
            },
            kind => return Err(WireError::UnknownKind { kind }),
        };
        match input.remaining() {
            0 => Ok(Self { cluster, from, to, point, content }),
            bytes => Err(WireError::Trailing { bytes }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(content: FrameContent) -> PeerFrame {
        let point = Point { index: 5, term: 3 };
        PeerFrame { cluster: Uuid::from_u128(7), from: 2, to: 1, point, content }
    }

    /// The encoding must stay compatible across versions, and anything else is rejected.
    #[test]
    fn frame_encoding_is_stable_and_truncation_is_rejected() {
        let head = |kind: u8| {
            let mut bytes = vec![2, kind, 0, 0];
            bytes.extend([0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 7]);
            for number in [2u64, 1, 5, 3] {
                bytes.extend(number.to_le_bytes());
            }
            bytes
        };
        let data = Bytes::from_static(b"123456789");
        let cases = [
            (
                FrameContent::Ask { offset: 256, bytes: 9 },
                1,
                vec![0, 1, 0, 0, 0, 0, 0, 0, 9, 0, 0, 0],
            ),
            (
                FrameContent::Part { offset: 1, data },
                2,
                [&[1, 0, 0, 0, 0, 0, 0, 0][..], &0xE306_9283_u32.to_le_bytes(), b"123456789"]
                    .concat(),
            ),
            (FrameContent::Hold, 3, vec![]),
            (FrameContent::End { arrived: false, damaged: true }, 4, vec![2]),
            (
                FrameContent::Hash { hash: 258, bytes: 9, format: 0 },
                5,
                vec![2, 1, 0, 0, 0, 0, 0, 0, 9, 0, 0, 0, 0, 0, 0, 0],
            ),
            (
                FrameContent::Hash { hash: 258, bytes: 9, format: 7 },
                6,
                vec![2, 1, 0, 0, 0, 0, 0, 0, 9, 0, 0, 0, 0, 0, 0, 0, 7, 0, 0, 0],
            ),
        ];
        let envelope = Envelope { cluster: Uuid::from_u128(7), from: 2, to: 1 };
        for (content, kind, rest) in cases {
            let frame = frame(content);
            let expected = [head(kind), rest].concat();
            let bytes = frame.encode();
            assert_eq!(bytes, expected);
            assert_eq!(crate::consensus::wire::sender(&bytes), Some(2));
            assert_eq!(PeerFrame::decode(&bytes, envelope), Ok(frame));
            for cut in 0..bytes.len() {
                assert!(PeerFrame::decode(&bytes.slice(..cut), envelope).is_err(), "cut at {cut}");
            }
            let wrong_sender = Envelope { from: 3, ..envelope };
            assert_eq!(PeerFrame::decode(&bytes, wrong_sender), Err(WireError::WrongEnvelope));
        }
    }
}
