//! Decodes a client's WebSocket frames in place, and encodes those of the port (RFC 6455).
//!
//! Pure. Invariant: the decoder holds at most one header and two control payloads, whatever size a
//! frame claims.

use std::io::Cursor;

use bytes::{BufMut, BytesMut};
use tungstenite::protocol::frame::FrameHeader;
use tungstenite::protocol::frame::coding::{CloseCode, Control, Data, OpCode};

const HEADER_BYTES_MAX: usize = 14;
const CONTROL_BYTES_MAX: u64 = 125;

#[derive(Debug, Default)]
pub(super) struct FrameDecoder {
    /// What has arrived of the next header, or of the payload of the current control frame.
    held: Vec<u8>,
    frame: Option<IncomingFrame>,
    /// Whether the last data frame has announced another.
    is_continued: bool,
    /// The payload of the last ping that is unanswered.
    ping: Option<Vec<u8>>,
    /// Why the input has ended, with the code for the client.
    end: Option<(CloseCode, &'static str)>,
}

#[derive(Debug)]
struct IncomingFrame {
    opcode: OpCode,
    /// Rotated so that it begins at the next byte of the payload.
    mask: [u8; 4],
    missing: u64,
}

impl FrameDecoder {
    /// Replaces received bytes with the data that they carry, and returns its size.
    pub(super) fn decode(&mut self, bytes: &mut [u8]) -> usize {
        let mut read = 0;
        let mut written = 0;
        while self.end.is_none() {
            let Some(frame) = &mut self.frame else {
                if read == bytes.len() {
                    break;
                }
                read += self.read_header(&bytes[read..]);
                continue;
            };
            let count = (bytes.len() - read).min(frame.missing.try_into().unwrap_or(usize::MAX));
            let payload = read..read + count;
            frame.unmask(&mut bytes[payload.clone()]);
            if matches!(frame.opcode, OpCode::Data(_)) {
                bytes.copy_within(payload, written);
                written += count;
            } else {
                self.held.extend(&bytes[payload]);
            }
            read += count;
            if frame.missing > 0 {
                break;
            }
            self.end_frame();
        }
        written
    }

    pub(super) fn take_ping(&mut self) -> Option<Vec<u8>> {
        self.ping.take()
    }

    /// Whether the client has closed the connection, or broken the protocol.
    pub(super) fn has_ended(&self) -> bool {
        self.end.is_some()
    }

    /// The frame with which the port closes the connection.
    pub(super) fn closing_frame(&self) -> BytesMut {
        let (code, reason) = self.end.unwrap_or((CloseCode::Normal, ""));
        encode(
            OpCode::Control(Control::Close),
            &[&u16::from(code).to_be_bytes(), reason.as_bytes()],
        )
    }

    /// Returns how many of the bytes belong to the header.
    fn read_header(&mut self, bytes: &[u8]) -> usize {
        let earlier = self.held.len();
        self.held.extend(bytes.iter().take(HEADER_BYTES_MAX - earlier));
        let mut cursor = Cursor::new(&self.held);
        let checked = match FrameHeader::parse(&mut cursor) {
            Ok(None) => return self.held.len() - earlier,
            Ok(Some((header, length))) => check(&header, length, &mut self.is_continued),
            Err(_) => Err("unknown opcode"),
        };
        let size = usize::try_from(cursor.position()).unwrap_or(HEADER_BYTES_MAX);
        self.held.clear();
        self.end = checked.as_ref().err().map(|reason| (CloseCode::Protocol, *reason));
        self.frame = checked.ok();
        size.saturating_sub(earlier)
    }

    fn end_frame(&mut self) {
        match self.frame.take().map(|frame| frame.opcode) {
            Some(OpCode::Control(Control::Close)) => {
                let code =
                    self.held.first_chunk().map(|it| CloseCode::from(u16::from_be_bytes(*it)));
                self.end =
                    Some((code.filter(|it| it.is_allowed()).unwrap_or(CloseCode::Normal), ""));
            }
            Some(OpCode::Control(Control::Ping)) => self.ping = Some(self.held.clone()),
            Some(_) | None => {}
        }
        self.held.clear();
    }
}

impl IncomingFrame {
    fn unmask(&mut self, payload: &mut [u8]) {
        let (words, rest) = payload.as_chunks_mut::<4>();
        let mask = u32::from_le_bytes(self.mask);
        words.iter_mut().for_each(|word| *word = (u32::from_le_bytes(*word) ^ mask).to_le_bytes());
        rest.iter_mut().zip(self.mask).for_each(|(byte, mask)| *byte ^= mask);
        self.mask.rotate_left(rest.len());
        self.missing -= payload.len() as u64;
    }
}

/// Encodes a frame whose payload consists of these parts.
pub(super) fn encode(opcode: OpCode, parts: &[&[u8]]) -> BytesMut {
    let length: usize = parts.iter().map(|part| part.len()).sum();
    let mut frame = BytesMut::with_capacity(HEADER_BYTES_MAX + length);
    let header = FrameHeader { opcode, ..FrameHeader::default() };
    header.format(length as u64, &mut (&mut frame).writer()).expect("the buffer grows");
    parts.iter().for_each(|part| frame.extend_from_slice(part));
    frame
}

/// Checks that the data do not depend on how the input is split.
pub(in crate::nats) fn fuzz(input: &[u8]) {
    let decode = |size: usize| {
        let mut decoder = FrameDecoder::default();
        let mut data = Vec::new();
        for part in input.to_vec().chunks_mut(size) {
            let count = decoder.decode(part);
            data.extend_from_slice(&part[..count]);
        }
        (data, decoder.ping, decoder.end)
    };
    assert_eq!(decode(usize::MAX), decode(1));
}

fn check(
    header: &FrameHeader,
    length: u64,
    is_continued: &mut bool,
) -> Result<IncomingFrame, &'static str> {
    let mask = header.mask.ok_or("a client must mask its frames")?;
    match header.opcode {
        _ if header.rsv1 || header.rsv2 || header.rsv3 => return Err("no extension was agreed"),
        _ if i64::try_from(length).is_err() => return Err("the length of a frame is invalid"),
        OpCode::Control(_) if length > CONTROL_BYTES_MAX || !header.is_final => {
            return Err("a control frame is too large");
        }
        OpCode::Control(_) => {}
        OpCode::Data(kind) if (kind == Data::Continue) != *is_continued => {
            return Err("the fragments of a message are out of order");
        }
        OpCode::Data(_) => *is_continued = !header.is_final,
    }
    Ok(IncomingFrame { opcode: header.opcode, mask, missing: length })
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use tungstenite::protocol::frame::Frame;

    use super::*;

    fn masked(mut frame: Frame, mask: [u8; 4]) -> Vec<u8> {
        frame.header_mut().mask = Some(mask);
        let mut bytes = Vec::new();
        frame.format(&mut bytes).unwrap();
        bytes
    }

    proptest! {
        /// The library's encoder is the oracle.
        #[test]
        fn data_survives_fragments_pings_and_any_split(
            fragments in vec((vec(any::<u8>(), 0..300), any::<[u8; 4]>(), any::<bool>()), 1..6),
            split in 1..400_usize,
        ) {
            let mut input = Vec::new();
            let mut kind = Data::Binary;
            for (payload, mask, is_final) in &fragments {
                input.extend(masked(Frame::message(payload.clone(), OpCode::Data(kind), *is_final), *mask));
                input.extend(masked(Frame::ping(mask.to_vec()), *mask));
                kind = if *is_final { Data::Text } else { Data::Continue };
            }
            let mut decoder = FrameDecoder::default();
            let mut data = Vec::new();
            for part in input.chunks_mut(split) {
                let count = decoder.decode(part);
                data.extend_from_slice(&part[..count]);
            }
            prop_assert_eq!(data, Vec::from_iter(fragments.iter().flat_map(|it| it.0.clone())));
            prop_assert_eq!(decoder.take_ping(), fragments.last().map(|it| it.1.to_vec()));
            prop_assert!(!decoder.has_ended());
        }

        #[test]
        fn any_input_decodes_alike_in_any_split(input in vec(any::<u8>(), 0..200)) {
            fuzz(&input);
        }
    }

    #[test]
    fn broken_frame_ends_the_input_with_its_reason() {
        for (frame, reason) in [
            (&[0x82, 0x00][..], "a client must mask its frames"),
            (&[0xC2, 0x80, 0, 0, 0, 0], "no extension was agreed"),
            (&[0x83, 0x80, 0, 0, 0, 0], "unknown opcode"),
            (&[0x89, 0xFE, 0, 126, 0, 0, 0, 0], "a control frame is too large"),
            (
                &[0x82, 0xFF, 0x80, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0],
                "the length of a frame is invalid",
            ),
            (&[0x80, 0x80, 0, 0, 0, 0], "the fragments of a message are out of order"),
        ] {
            let mut decoder = FrameDecoder::default();
            assert_eq!(decoder.decode(&mut [frame, &[0x82, 0x81, 0, 0, 0, 0, 7]].concat()), 0);
            assert_eq!(decoder.end, Some((CloseCode::Protocol, reason)));
        }
    }
}
