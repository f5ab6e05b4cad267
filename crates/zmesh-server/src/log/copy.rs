//! Records from another cluster, which keep their offsets: what a mirror appends.
//!
//! ```text
//! copy      topic | id u64 | next u64 | batch...        behind the number of the command
//! ```
//!
//! `next` is the offset that an append would get, and there may be gaps before and between the batches: the source
//! may have dropped records. A topic is a mirror as long as it has the cursor [`MARK`]. Only copies can be appended
//! then, and to no other topic. Numbers are little endian; batches are those of answers.
//!
//! Pure; decoding never panics and copies nothing.

use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::log::batch::Batch;
use crate::log::name::{put_name, take_name};

/// The [feature level](crate::replica::FEATURE_LEVEL) from which on there are mirrors.
pub(crate) const LEVEL: u32 = 3;
/// The cursor that a mirror has.
pub(crate) const MARK: &[u8] = b"_mirror";

/// The number of the command.
const COPY: u8 = 12;

/// Batches for a mirror.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct Copy {
    pub(crate) topic: Bytes,
    /// The topic's id.
    pub(crate) id: u64,
    /// Where the topic has to end before.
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

    /// The copy that a command is, if it is one.
    pub(crate) fn peek(command: &Bytes) -> Option<Self> {
        if command.first() != Some(&COPY) {
            return None;
        }
        let mut input = command.slice(1..);
        let topic = take_name(&mut input)?;
        let (id, next) = (input.try_get_u64_le().ok()?, input.try_get_u64_le().ok()?);
        let batches = Batch::take_all(&mut input).ok()?;
        let is_behind = batches.first().is_some_and(|first| first.base >= next);
        is_behind.then_some(Self { topic, id, next, batches })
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
    fn copies_round_trip_and_go_forward() {
        let topic = Bytes::from_static(b"t");
        let copy = Copy { topic, id: 7, next: 3, batches: vec![batch(3), batch(9)] };
        assert_eq!(Copy::peek(&copy.encode()), Some(copy.clone()));
        for batches in [vec![], vec![batch(2)], vec![batch(9), batch(3)], vec![batch(3), batch(4)]]
        {
            assert_eq!(Copy::peek(&Copy { batches, ..copy.clone() }.encode()), None);
        }
    }

    proptest! {
        /// Whatever a client sends is a copy or is none.
        #[test]
        fn no_bytes_panic(bytes in prop::collection::vec(any::<u8>(), 0..80)) {
            let command = [&[COPY][..], &bytes].concat();
            drop(Copy::peek(&Bytes::from(command)));
        }
    }
}
