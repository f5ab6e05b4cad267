//! The changes of a draft: in the order in which they were made, and the last of each row by name.
//!
//! Names and values are copied into a few large blocks. Allocating each would cost more time than the
//! change itself, and more memory than most have.
//!
//! Pure. Invariant: no run is empty.

use std::cmp::Ordering;

use crate::cow::MapPath;
use crate::kv::command::ValueWriter;
use crate::mvcc::NewValue;

/// The sizes between which each block doubles that of the previous one.
const FIRST_BLOCK_BYTES: usize = 1_000;
const LATER_BLOCK_BYTES: usize = 1 << 20;
/// What the first block provides for each change that is [expected](RowChanges::reserve).
const USUAL_CHANGE_BYTES: usize = 64;
/// A run of this length is split, so that an insertion moves few rows.
const FULL_RUN: usize = 256;
/// How much of a name is compared without reading it. That includes the start of an element's part.
const HEAD_BYTES: usize = 32;

/// New values by row; `None` deletes the row.
#[derive(Debug, Default)]
pub(crate) struct RowChanges {
    blocks: Vec<Vec<u8>>,
    log: Vec<LoggedChange>,
    /// The changed rows, sorted by name.
    runs: Vec<Vec<DraftedRow>>,
    rows: usize,
}

#[derive(Clone, Copy, Debug)]
struct DraftedRow {
    head: NameHead,
    /// The position of its last change in the log.
    position: u32,
}

/// The start of a name, padded with zeros. Unless two are equal, they have the order of the names.
#[derive(Clone, Copy, Debug)]
struct NameHead([u64; HEAD_BYTES / 8]);

impl NameHead {
    #[inline]
    fn of(name: &[u8]) -> Self {
        let bytes = name.first_chunk::<HEAD_BYTES>().copied().unwrap_or_else(|| {
            let mut padded = [0; HEAD_BYTES];
            padded[..name.len()].copy_from_slice(name);
            padded
        });
        Self(std::array::from_fn(|at| u64::from_be_bytes(bytes.as_chunks().0[at])))
    }

    /// Whether it is less than the other, unless they are equal.
    #[inline]
    fn is_less(&self, other: &Self) -> Option<bool> {
        self.0
            .iter()
            .zip(&other.0)
            .find(|(own, other)| own != other)
            .map(|(own, other)| own < other)
    }
}

#[derive(Debug)]
struct LoggedChange {
    block: u32,
    /// Where the name starts, where the value starts, and where that ends.
    offsets: [u32; 3],
    /// The position of the row's previous change, or its own if it is the first.
    previous: u32,
    is_deletion: bool,
    is_new: bool,
    is_upkeep: bool,
    writer: ValueWriter,
    lease: u64,
    path: Option<MapPath>,
}

/// A change, as an undo log shows it.
pub(super) struct PastChange<'a> {
    pub(super) row: &'a [u8],
    /// The row's previous change, if it has one.
    pub(super) before: Option<Option<NewValue<'a>>>,
    /// Whether the row has no earlier change since the mark that was asked for.
    pub(super) is_first: bool,
    pub(super) is_upkeep: bool,
}

/// A run, and an index in it.
type RunIndex = (usize, usize);

impl RowChanges {
    pub(super) const fn new() -> Self {
        Self { blocks: Vec::new(), log: Vec::new(), runs: Vec::new(), rows: 0 }
    }

    /// The number of changed rows.
    pub(crate) fn len(&self) -> usize {
        self.rows
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.rows == 0
    }

    #[inline]
    pub(crate) fn get(&self, row: &[u8]) -> Option<Option<NewValue<'_>>> {
        let (run, at) = self.search(row).ok()?;
        Some(self.value(self.runs[run][at].position))
    }

    pub(crate) fn contains(&self, row: &[u8]) -> bool {
        self.search(row).is_ok()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&[u8], Option<NewValue<'_>>)> {
        self.runs.iter().flatten().map(|row| (self.name(row.position), self.value(row.position)))
    }

    pub(crate) fn rows(&self) -> impl Iterator<Item = &[u8]> {
        self.iter().map(|(row, _)| row)
    }

    /// The rows from `start` up to `end`, exclusive. An empty `end` is no bound.
    pub(super) fn range(
        &self,
        start: &[u8],
        end: &[u8],
    ) -> impl DoubleEndedIterator<Item = (&[u8], Option<NewValue<'_>>)> + use<'_> {
        let index = |row| self.search(row).unwrap_or_else(|missing| missing);
        let from = index(start);
        let to = if end.is_empty() { (self.runs.len(), 0) } else { index(end).max(from) };
        let rows = (from.0..self.runs.len().min(to.0 + 1)).flat_map(move |number| {
            let run = &self.runs[number];
            let run = if number == to.0 { &run[..to.1] } else { run };
            if number == from.0 { &run[from.1..] } else { run }
        });
        rows.map(|row| (self.name(row.position), self.value(row.position)))
    }

    pub(crate) fn insert(&mut self, row: &[u8], new: Option<NewValue<'_>>) {
        self.push(row, new, false);
    }

    /// Adds a change, and returns whether it is the row's first.
    pub(super) fn push(&mut self, row: &[u8], new: Option<NewValue<'_>>, is_upkeep: bool) -> bool {
        let position = narrowed(self.log.len());
        let NewValue { value, lease, writer, is_new, mut path, .. } = new.unwrap_or_default();
        let head = NameHead::of(row);
        let previous = match self.search_by(&head, row) {
            Ok((run, at)) => {
                let previous = std::mem::replace(&mut self.runs[run][at].position, position);
                path = self.log[previous as usize].path.or(path);
                previous
            }
            Err((run, at)) => {
                self.add_row(run, at, DraftedRow { head, position });
                position
            }
        };
        let (block, offsets) = self.copy(row, value);
        let is_deletion = new.is_none();
        let change = LoggedChange {
            block,
            offsets,
            previous,
            is_deletion,
            is_new,
            is_upkeep,
            writer,
            lease,
            path,
        };
        self.log.push(change);
        previous == position
    }

    /// Undoes the last change.
    pub(super) fn pop(&mut self) {
        let Some(last) = self.log.len().checked_sub(1).map(narrowed) else { return };
        let LoggedChange { block, offsets, previous, .. } = self.log[last as usize];
        let (run, at) = self.search(self.name(last)).expect("every changed row is in a run");
        if previous == last {
            self.rows -= 1;
            self.runs[run].remove(at);
            if self.runs[run].is_empty() {
                self.runs.remove(run);
            }
        } else {
            self.runs[run][at].position = previous;
        }
        self.log.pop();
        self.blocks.truncate(block as usize + 1);
        self.blocks[block as usize].truncate(offsets[0] as usize);
    }

    /// The number of changes so far.
    pub(super) fn mark(&self) -> usize {
        self.log.len()
    }

    pub(super) fn since(&self, mark: usize) -> impl DoubleEndedIterator<Item = PastChange<'_>> {
        (narrowed(mark)..narrowed(self.log.len())).map(move |position| {
            let LoggedChange { previous, is_upkeep, .. } = self.log[position as usize];
            let before = (previous != position).then(|| self.value(previous));
            let is_first = before.is_none() || (previous as usize) < mark;
            PastChange { row: self.name(position), before, is_first, is_upkeep }
        })
    }

    pub(super) fn reserve(&mut self, changes: usize) {
        self.log.reserve(changes);
    }

    fn add_row(&mut self, run: usize, at: usize, row: DraftedRow) {
        if self.runs.is_empty() {
            self.runs.push(Vec::with_capacity(self.log.capacity().min(FULL_RUN)));
        }
        self.rows += 1;
        self.runs[run].insert(at, row);
        if self.runs[run].len() == FULL_RUN {
            let upper = self.runs[run].split_off(FULL_RUN / 2);
            self.runs[run].shrink_to_fit();
            self.runs.insert(run + 1, upper);
        }
    }

    fn copy(&mut self, row: &[u8], value: &[u8]) -> (u32, [u32; 3]) {
        let bytes = row.len() + value.len();
        if self.blocks.last().is_none_or(|last| last.capacity() - last.len() < bytes) {
            let expected = self.log.capacity() * USUAL_CHANGE_BYTES;
            let usual = self.blocks.last().map_or(expected, |last| 2 * last.len());
            let usual = usual.clamp(FIRST_BLOCK_BYTES, LATER_BLOCK_BYTES);
            self.blocks.push(Vec::with_capacity(usual.max(bytes)));
        }
        let number = self.blocks.len() - 1;
        let block = &mut self.blocks[number];
        let start = block.len();
        block.extend_from_slice(row);
        block.extend_from_slice(value);
        (narrowed(number), [narrowed(start), narrowed(start + row.len()), narrowed(start + bytes)])
    }

    /// The index of a row, or that at which to insert it.
    fn search(&self, row: &[u8]) -> Result<RunIndex, RunIndex> {
        if self.is_empty() { Err((0, 0)) } else { self.search_by(&NameHead::of(row), row) }
    }

    #[inline]
    fn search_by(&self, head: &NameHead, row: &[u8]) -> Result<RunIndex, RunIndex> {
        let compare = |other: &DraftedRow| match head.is_less(&other.head) {
            Some(true) => Ordering::Less,
            Some(false) => Ordering::Greater,
            None => row.cmp(self.name(other.position)),
        };
        let number = match &self.runs[..] {
            [] => return Err((0, 0)),
            [_] => 0,
            [_, later @ ..] => later.partition_point(|run| compare(&run[0]).is_ge()),
        };
        let run = &self.runs[number][..];
        // The last row is tried first: a header sorts after its elements, and rows often ascend.
        let mut start = 0;
        let mut end = run.len();
        let mut tried = run.len() - 1;
        while start < end {
            match compare(&run[tried]) {
                Ordering::Less => end = tried,
                Ordering::Equal => return Ok((number, tried)),
                Ordering::Greater => start = tried + 1,
            }
            tried = (start + end) / 2;
        }
        Err((number, start))
    }

    #[inline]
    fn name(&self, position: u32) -> &[u8] {
        let LoggedChange { block, offsets: [start, end, _], .. } = self.log[position as usize];
        &self.blocks[block as usize][start as usize..end as usize]
    }

    #[inline]
    fn value(&self, position: u32) -> Option<NewValue<'_>> {
        let LoggedChange {
            block,
            offsets: [_, start, end],
            is_deletion,
            is_new,
            writer,
            lease,
            path,
            ..
        } = self.log[position as usize];
        let value = &self.blocks[block as usize][start as usize..end as usize];
        (!is_deletion).then_some(NewValue { value, lease, writer, is_new, path, is_bare: false })
    }
}

#[inline]
fn narrowed(number: usize) -> u32 {
    u32::try_from(number).expect("a row has less than 4 GiB, and so many changes fit no memory")
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    type Model = BTreeMap<Vec<u8>, Option<Vec<u8>>>;

    fn owned((row, new): (&[u8], Option<NewValue<'_>>)) -> (Vec<u8>, Option<Vec<u8>>) {
        (row.to_vec(), new.map(|new| new.value.to_vec()))
    }

    #[test]
    fn changes_match_a_sorted_map_with_an_undo_log() {
        let mut rng = fastrand::Rng::with_seed(1);
        let mut changes = RowChanges::new();
        let mut model = Model::new();
        let mut undo = Vec::new();
        for step in 0..24_000 {
            let mut name = || {
                let zeros = ["", "\0", "000000000000000000000000000000"][rng.usize(..3)];
                format!("{zeros}{}{zeros}", rng.u32(..1_000)).into_bytes()
            };
            let row = name();
            let end = if step % 7 == 0 { Vec::new() } else { name() };
            if rng.u8(..10) < [9, 2, 7, 0][step / 6_000] {
                let value = rng.bool().then(|| vec![rng.u8(..); rng.usize(..1_500)]);
                let is_first = changes.push(&row, value.as_deref().map(NewValue::of), false);
                undo.push((row.clone(), model.insert(row.clone(), value)));
                assert_eq!(is_first, undo.last().unwrap().1.is_none());
            } else if let Some((row, before)) = undo.pop() {
                let last = changes.since(undo.len()).next_back().unwrap();
                assert_eq!((last.row, last.is_first), (&row[..], true));
                assert_eq!(last.before.map(|it| owned((&row, it)).1), before);
                changes.pop();
                match before {
                    Some(before) => model.insert(row, before),
                    None => model.remove(&row),
                };
            }
            assert_eq!((changes.len(), changes.mark()), (model.len(), undo.len()));
            assert_eq!(changes.get(&row).map(|it| owned((&row, it)).1).as_ref(), model.get(&row));
            if step % 97 == 0 {
                let inside = model.range(row.clone()..).filter(|it| end.is_empty() || *it.0 < end);
                let inside = Vec::from_iter(inside.map(|(row, new)| (row.clone(), new.clone())));
                assert!(changes.range(&row, &end).map(owned).eq(inside.iter().cloned()));
                assert!(changes.range(&row, &end).rev().map(owned).eq(inside.into_iter().rev()));
                assert!(changes.iter().map(owned).eq(model.clone()));
            }
        }
        assert!(changes.is_empty() && changes.blocks.iter().all(Vec::is_empty));
    }
}
