//! A subject index as a series of small changes.
//!
//! A standby gets those since its last cut. A snapshot and a digest are those since an empty index.
//!
//! Pure. Equal indexes give equal pieces.

use std::iter::{from_fn, once};

use bytes::Bytes;

use super::block::{PackedBlock, RowBlock};
use super::entry::StoredSubject;
use super::ids::SeenId;
use super::{DelayedTrim, IndexHead, SubjectIndex, detached};
use crate::codec::{List, Malformed, Plain, Value, Wire};

/// The items of one piece. The longest subjects make it 1 MiB.
const PIECE_ITEMS: usize = 256;
/// Far from overflow.
const SUBJECT_ID_MAX: u64 = u64::MAX / 4;

#[derive(Clone, Debug, Eq, PartialEq, Wire)]
pub(crate) enum IndexPiece {
    #[wire(tag = 0)]
    Clear,
    #[wire(tag = 1)]
    Subjects(#[wire(with = List<(Plain, Value)>)] Vec<(u64, Bytes)>),
    /// Replaces a block. An empty one removes it.
    #[wire(tag = 2)]
    Block(PackedBlock),
    #[wire(tag = 3)]
    Ids(Vec<SeenId>),
    /// Follows the blocks. It forgets the ids before `ids_from`, and the expired subjects.
    #[wire(tag = 4)]
    Head { next_subject: u64, ids_from: u64, head: Box<IndexHead> },
    #[wire(tag = 5)]
    Expired(#[wire(with = List<Value>)] Vec<Bytes>),
    /// Only in snapshots.
    #[wire(tag = 6)]
    Refused(#[wire(with = List<(Plain, Plain)>)] Vec<(u64, u32)>),
    /// Ends a snapshot.
    #[wire(tag = 7)]
    End(Option<DelayedTrim>),
}

impl SubjectIndex {
    /// The changes that lead a copy from an earlier state of this index, or from any, to this one.
    pub(crate) fn pieces<'a>(
        &'a self,
        before: Option<&'a Self>,
    ) -> impl Iterator<Item = IndexPiece> {
        // The last two describe this cluster's Raft log.
        let Self { head, rows, ids, expired, refused: _, reclaim: _ } = self;
        let bytes = |name: &StoredSubject| Bytes::copy_from_slice(&name.0);
        let subjects = rows.subjects.range(before.map_or(0, |it| it.rows.next_subject)..);
        let subjects =
            subjects.filter(|it| it.1.count > 0).map(move |it| (it.0, bytes(&it.1.name)));
        let changed = rows.blocks.slots.iter().filter(move |(number, block)| {
            before
                .and_then(|it| it.rows.blocks.slots.get(number))
                .is_none_or(|it| !it.is_same(block))
        });
        let earlier = before.into_iter().flat_map(|it| it.rows.blocks.slots.iter());
        let removed = earlier.filter(|(number, _)| !rows.blocks.slots.contains_key(number));
        let blocks = (removed.map(|(number, _)| RowBlock::default().packed(*number)))
            .chain(changed.map(|(number, block)| block.load().packed(*number)));
        let new_ids = ids.since(before.map_or(0, |it| it.ids.end())).copied();
        let head = IndexPiece::Head {
            next_subject: rows.next_subject,
            ids_from: ids.oldest().map_or(u64::MAX, |id| id.offset),
            head: Box::new(head.clone()),
        };
        (before.is_none().then_some(IndexPiece::Clear).into_iter())
            .chain(chunks(subjects).map(IndexPiece::Subjects))
            .chain(blocks.map(IndexPiece::Block))
            .chain(chunks(new_ids).map(IndexPiece::Ids))
            .chain(once(head))
            .chain(chunks(expired.iter().map(bytes)).map(IndexPiece::Expired))
    }

    pub(crate) fn snapshot(&self) -> impl Iterator<Item = IndexPiece> {
        let refused = chunks(self.refused.iter().copied()).map(IndexPiece::Refused);
        self.pieces(None).chain(refused).chain(once(IndexPiece::End(self.reclaim)))
    }

    pub(crate) fn take(&mut self, piece: IndexPiece) -> Result<(), Malformed> {
        let Self { head, rows, ids, expired, refused, reclaim } = self;
        match piece {
            IndexPiece::Clear => (*rows, *ids) = Default::default(),
            IndexPiece::Subjects(all) => {
                all.iter().for_each(|(id, name)| rows.announce(SUBJECT_ID_MAX.min(*id), name));
            }
            IndexPiece::Block(block) => {
                let new = block.rows();
                let is_valid = new.iter().all(|row| {
                    rows.subjects.contains_key(&row.subject) && u32::try_from(row.bytes).is_ok()
                });
                is_valid.then(|| rows.replace_block(block.number, &new)).ok_or(Malformed)?;
            }
            IndexPiece::Ids(all) => all.into_iter().for_each(|id| ids.push(id)),
            IndexPiece::Head { next_subject, ids_from, head: new } => {
                rows.forget_unused();
                rows.next_subject = rows.next_subject.max(next_subject.min(SUBJECT_ID_MAX));
                ids.forget(|id| id.offset < ids_from);
                *head = detached(&*new);
                *expired = Default::default();
            }
            IndexPiece::Expired(all) => {
                all.iter().for_each(|name| expired.insert(StoredSubject(name[..].into())));
            }
            IndexPiece::Refused(all) => all.into_iter().for_each(|record| refused.insert(record)),
            IndexPiece::End(trim) => *reclaim = trim,
        }
        Ok(())
    }
}

fn chunks<T>(mut items: impl Iterator<Item = T>) -> impl Iterator<Item = Vec<T>> {
    from_fn(move || Some(Vec::from_iter(items.by_ref().take(PIECE_ITEMS))))
        .take_while(|chunk| !chunk.is_empty())
}
