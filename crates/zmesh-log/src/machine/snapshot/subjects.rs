//! A subject index in a snapshot. It follows its topic in pieces, because a section is built in memory.
//!
//! ```text
//! 11 subjects  version u8                                of a topic
//! index        (bytes u64 | piece)...                    after the scheduled records, up to the piece `End`
//! ```
//!
//! Pure.

use std::io::{self, Write};

use bytes::BytesMut;

use super::{SnapshotInput, require};
use crate::codec::Wire;
use crate::replica::InvalidSnapshot;
use crate::subjects::{IndexPager, IndexPiece};
use crate::topic::TopicState;

const VERSION: u8 = 1;

pub(super) fn put_version(out: &mut BytesMut, topic: &TopicState) {
    out.extend(topic.subjects.as_ref().map(|_| VERSION));
}

pub(super) fn read_version(
    input: &mut SnapshotInput<'_>,
    topic: &mut TopicState,
) -> Result<(), InvalidSnapshot> {
    topic.subjects = Some(Box::default());
    require(input.u8()? == VERSION, "unknown version of a subject index")
}

pub(super) fn write_index(topic: &TopicState, out: &mut dyn Write) -> io::Result<()> {
    topic.subjects.iter().flat_map(|index| index.snapshot()).try_for_each(|piece| {
        let piece = piece.to_bytes();
        out.write_all(&(piece.len() as u64).to_le_bytes())?;
        out.write_all(&piece)
    })
}

pub(super) fn read_index(
    input: &mut SnapshotInput<'_>,
    topic: &mut TopicState,
    pager: &IndexPager,
) -> Result<(), InvalidSnapshot> {
    let Some(index) = &mut topic.subjects else { return Ok(()) };
    loop {
        let bytes = input.u64()?;
        let piece = IndexPiece::from_bytes(input.bytes(bytes)?.into());
        let is_last = matches!(piece, Ok(IndexPiece::End(_)));
        require(piece.and_then(|piece| index.take(piece)).is_ok(), "invalid subject index")?;
        index.rows.page_out(pager);
        if is_last {
            return Ok(());
        }
    }
}
