//! The mirror command: appends records from another cluster, preserving their offsets.
//!
//! ```text
//! copy      topic | id u64 | next u64 | batch...        follows the command number
//! ```
//!
//! `next` is the offset that an ordinary append would get. There may be gaps before and between the
//! batches, because the source may have dropped records. A topic is a mirror while it has the
//! cursor [`MARK`]. A mirror accepts records only through this command, and all other topics reject
//! the command. Numbers are little endian; batches are encoded as in responses.
//!
//! Pure; decoding never panics and copies nothing.

use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::log::batch::Batch;
use crate::log::name::{put_name, take_name};

/// The cursor that marks a topic as a mirror.
pub(crate) const MARK: &[u8] = b"_mirror";

/// The command number.
const COPY: u8 = 12;

/// A command that appends batches to a mirror.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct Copy {
    pub(crate) topic: Bytes,
    /// The topic's id.
    pub(crate) id: u64,
    /// The expected next offset of the topic.
    pub(crate) next: u64,
    pub(crate) batches: Vec<Batch>,
}

impl Copy {
    pub(crate) fn encode(&self) -> Bytes {
        let bytes: usize = self.batches.iter().map(Batch::encoded_bytes).sum();
        let mut out = BytesMut::with_capacity(18 + self.topic.len() + bytes);
        out.put_u8(COPY);
        put_name(&mut out, &self.topic);
        out.put_u64_le(self.id);
        out.put_u64_le(self.next);
        self.batches.iter().for_each(|batch| batch.put(&mut out));
        out.freeze()
    }

    /// Decodes `command` if it is a copy.
    pub(crate) fn peek(command: &Bytes) -> Option<Self> {
        if command.first() != Some(&COPY) {
            return None;
        }
        let mut input = command.slice(1..);
        let topic = take_name(&mut input)?;
        let (id, next) = (input.try_get_u64_le().ok()?, input.try_get_u64_le().ok()?);
        let batches = Batch::take_all(&mut input).ok()?;
        let follows_next = batches.first().is_some_and(|first| first.base >= next);
        follows_next.then_some(Self { topic, id, next, batches })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn batch(base: u64) -> Batch {
        Batch { base, timestamp: 9, count: 2, records: Bytes::from_static(b"some records") }
    }

    #[test]
    fn copies_round_trip_and_offsets_must_ascend() {
        let topic = Bytes::from_static(b"t");
        let copy = Copy { topic, id: 7, next: 3, batches: vec![batch(3), batch(9)] };
        assert_eq!(Copy::peek(&copy.encode()), Some(copy.clone()));
        for batches in [vec![], vec![batch(2)], vec![batch(9), batch(3)], vec![batch(3), batch(4)]]
        {
            assert_eq!(Copy::peek(&Copy { batches, ..copy.clone() }.encode()), None);
        }
    }

    proptest! {
        /// Arbitrary client input is decoded or rejected without panicking.
        #[test]
        fn no_bytes_panic(bytes in prop::collection::vec(any::<u8>(), 0..80)) {
            let command = [&[COPY][..], &bytes].concat();
            drop(Copy::peek(&Bytes::from(command)));
        }
    }
}
