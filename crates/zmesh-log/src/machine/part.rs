//! One part of a relocation command: the records of one index point.
//!
//! Pure; decoding never panics and copies nothing.

use bytes::Bytes;

use crate::codec::{Value, Wire};
use crate::index::points;
use crate::index::points::IndexPoint;
use crate::log::batch::Batch;
use crate::log::{InvalidCommand, ValidName};
use crate::topic::TopicState;

/// The records of one index point.
#[derive(Clone, Debug, Eq, PartialEq, Wire)]
#[wire(error = InvalidCommand)]
pub(crate) struct RelocationPart {
    #[wire(with = ValidName)]
    pub(crate) topic: Bytes,
    /// The topic's id.
    pub(crate) id: u64,
    /// The point's previous log index.
    pub(crate) index: u64,
    #[wire(with = Value)]
    pub(crate) batches: Bytes,
}

impl RelocationPart {
    /// Decodes the parts of a relocation, up to the first invalid one.
    pub(crate) fn all(mut input: Bytes) -> impl Iterator<Item = Self> {
        std::iter::from_fn(move || Self::take(&mut input))
    }

    /// Decodes the next part, or returns `None` if there is no valid one.
    pub(crate) fn take(input: &mut Bytes) -> Option<Self> {
        Self::read(input).ok()
    }

    /// Returns the batches if they match `point`, whose records end at offset `end` (exclusive). A
    /// part may be forged, so this is checked both when it is applied and when it is read.
    pub(crate) fn batches_of(&self, point: &IndexPoint, end: u64) -> Option<Vec<Batch>> {
        let batches = Batch::take_all(&mut self.batches.clone()).ok()?;
        match_point(&batches, point, end).then_some(batches)
    }

    /// Whether this part matches the next point in the topic's sweep.
    pub(crate) fn is_next_of(&self, topic: &TopicState) -> bool {
        let next = topic.points.swept();
        topic.points.at(next).is_some_and(|point| {
            self.id == topic.id
                && topic.points.page(next).is_none()
                && self.index == point.index
                && self.batches_of(point, topic.end_of(next)).is_some()
        })
    }
}

/// Whether `batches`, which must be in offset order, are the records of `point`, which ends at
/// offset `end` (exclusive).
pub(crate) fn match_point(batches: &[Batch], point: &IndexPoint, end: u64) -> bool {
    let bytes: usize = batches.iter().map(|batch| batch.records.len()).sum();
    let ends_before = |batch: &Batch| batch.end().is_some_and(|last| last <= end);
    batches.first().is_some_and(|batch| batch.base >= point.offset)
        && batches.last().is_some_and(ends_before)
        && bytes == point.bytes as usize
        && batches.iter().fold(0, points::checksum) == point.checksum
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        /// Arbitrary client input is decoded or rejected without panicking.
        #[test]
        fn no_bytes_panic(bytes in prop::collection::vec(any::<u8>(), 0..80)) {
            let offset = 0;
            let index = 2;
            let timestamp = 0;
            let stamp = 0;
            let point =
                IndexPoint { offset, index, timestamp, stamp, bytes: 6, span: 0, checksum: 0 };
            for part in RelocationPart::all(Bytes::from(bytes)) {
                drop(part.batches_of(&point, 1));
            }
        }
    }
}
