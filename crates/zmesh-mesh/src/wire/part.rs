//! Parts: one large envelope fragmented across several frames.
//!
//! On a slow connection, a large envelope can take longer to arrive than a peer's idle timeout.
//! Some transports report activity only when a whole frame has arrived. A node with such a
//! transport advertises a label and then receives large envelopes in parts, each of which counts as
//! activity. `docs/internals/wire.md` documents the layout.
//!
//! ```text
//!  0 magic "ZP"   2 version   3 zero
//!  4 size of the envelope     8 offset of this part
//! 12 the part, then the end of the frame
//! ```
//!
//! Pure: bytes in, bytes out.

use bytes::Bytes;

/// The label with which a node requests parts.
pub const PARTS_LABEL: &str = "_parts";
/// Maximum envelope bytes per part, and the largest envelope sent unfragmented to a node that
/// requests parts. At 26 kbit/s such a frame takes 10 s, the default ghost timeout.
pub(crate) const PART_BYTES_MAX: usize = 32 * 1024;

const HEADER_BYTES: usize = 12;
const MAGIC: [u8; 2] = *b"ZP";
const VERSION: [u8; 2] = [1, 0];

/// A part of an envelope.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Part {
    /// The size of the whole envelope.
    pub total: usize,
    /// The offset of this part in the envelope.
    pub(crate) at: usize,
    /// The contents of this part.
    pub(crate) bytes: Bytes,
}

impl Part {
    /// The part of `envelope` at offset `at`. It is empty only if `at` is the end of the envelope.
    pub(crate) fn of(envelope: &Bytes, at: usize) -> Self {
        let end = envelope.len().min(at + PART_BYTES_MAX);
        Self { total: envelope.len(), at, bytes: envelope.slice(at..end) }
    }

    /// The offset of the next part.
    pub(crate) fn end(&self) -> usize {
        self.at + self.bytes.len()
    }

    /// Whether no other part follows.
    pub(crate) fn is_last(&self) -> bool {
        self.end() == self.total
    }

    /// Encodes the part as one frame.
    ///
    /// # Panics
    ///
    /// If the envelope is 4 GiB or larger, which no limit allows.
    pub(crate) fn encode(&self) -> Bytes {
        let number = |bytes: usize| u32::try_from(bytes).expect("limits are below 4 GiB");
        let mut frame = Vec::with_capacity(HEADER_BYTES + self.bytes.len());
        frame.extend_from_slice(&MAGIC);
        frame.extend_from_slice(&VERSION);
        frame.extend_from_slice(&number(self.total).to_le_bytes());
        frame.extend_from_slice(&number(self.at).to_le_bytes());
        frame.extend_from_slice(&self.bytes);
        frame.into()
    }

    /// Decodes a received frame; `None` if it is not a valid part.
    pub fn decode(frame: &Bytes) -> Option<Self> {
        let header: &[u8; HEADER_BYTES] = frame.first_chunk()?;
        let [m0, m1, v0, v1, t0, t1, t2, t3, a0, a1, a2, a3] = *header;
        let number = |bytes| usize::try_from(u32::from_le_bytes(bytes)).ok();
        let total = number([t0, t1, t2, t3])?;
        let at = number([a0, a1, a2, a3])?;
        let part = Self { total, at, bytes: frame.slice(HEADER_BYTES..) };
        let fits = !part.bytes.is_empty() && part.end() <= total;
        (([m0, m1], [v0, v1]) == (MAGIC, VERSION) && fits).then_some(part)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The parts reassemble into the envelope, and none exceeds the size limit.
    #[test]
    fn parts_reassemble_into_the_envelope() {
        for bytes in [1, PART_BYTES_MAX, PART_BYTES_MAX + 1, 3 * PART_BYTES_MAX + 7] {
            let envelope: Bytes = (0..251_u8).cycle().take(bytes).collect();
            let mut whole = Vec::new();
            while whole.len() < bytes {
                let part = Part::of(&envelope, whole.len());
                assert_eq!(Part::decode(&part.encode()), Some(part.clone()));
                assert!(part.bytes.len() <= PART_BYTES_MAX);
                assert_eq!(part.is_last(), part.end() == bytes);
                whole.extend_from_slice(&part.bytes);
            }
            assert!(whole == envelope);
        }
    }

    /// The layout of `docs/internals/wire.md`.
    #[test]
    fn layout_is_as_described() {
        let part = Part { total: 0x0102_0304, at: 5, bytes: Bytes::from_static(b"abc") };
        assert_eq!(&part.encode()[..], b"ZP\x01\0\x04\x03\x02\x01\x05\0\0\0abc");
    }

    #[test]
    fn invalid_parts_are_rejected() {
        let frame = |text: &'static [u8]| Part::decode(&Bytes::from_static(text));
        assert!(frame(b"ZP\x01\0\x03\0\0\0\0\0\0\0abc").is_some());
        assert_eq!(frame(b"ZP\x01\0\x02\0\0\0\0\0\0\0abc"), None, "longer than the envelope");
        assert_eq!(frame(b"ZP\x01\0\x03\0\0\0\x01\0\0\0abc"), None, "beyond its end");
        assert_eq!(frame(b"ZP\x01\0\x03\0\0\0\x03\0\0\0"), None, "empty");
        assert_eq!(frame(b"ZP\x01\0\x03\0\0\0\0\0\0"), None, "truncated");
        assert_eq!(frame(b"ZP\x02\0\x03\0\0\0\0\0\0\0abc"), None, "another version");
        assert_eq!(frame(b"ZM\x01\0\x03\0\0\0\0\0\0\0abc"), None, "an envelope");
    }
}
