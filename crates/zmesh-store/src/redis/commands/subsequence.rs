//! `LCS`: the longest common subsequence of two strings.
//!
//! Pure.

use bytes::Bytes;

use super::super::args::Args;
use super::super::db::Db;
use super::super::reply::{Answer, Reply, require};
use super::command::{Command, read};
use super::needs::{Keys, Next, Read};
use crate::draft::DraftLimit;

pub(super) const COMMANDS: &[Command] =
    &[read("lcs", -3, Keys(&[(Next, Read), (Next, Read)]), run).unbounded().extended()];

/// The work of one cell of the table, which also bounds the table's memory.
const CELL: usize = 8;

/// The positions of the subsequence's bytes in both strings, from last to first.
fn common(left: &[u8], right: &[u8]) -> Vec<[usize; 2]> {
    let width = right.len() + 1;
    // The length of the result for each pair of prefixes.
    let mut lengths = vec![0_u32; (left.len() + 1) * width];
    for (row, left) in (1..).zip(left) {
        for (at, right) in (row * width + 1..).zip(right) {
            lengths[at] = if left == right {
                lengths[at - width - 1] + 1
            } else {
                lengths[at - width].max(lengths[at - 1])
            };
        }
    }
    let mut row = left.len();
    let mut column = right.len();
    let mut found = Vec::new();
    while row > 0 && column > 0 {
        let at = row * width + column;
        if left[row - 1] == right[column - 1] {
            row -= 1;
            column -= 1;
            found.push([row, column]);
        } else if lengths[at - width] > lengths[at - 1] {
            row -= 1;
        } else {
            column -= 1;
        }
    }
    found
}

fn string(db: &mut Db<'_>, key: &Bytes) -> Answer<Vec<u8>> {
    let value = db.string(key).map_err(|_| "ERR The specified keys must contain string values")?;
    Ok(value.unwrap_or_default().to_vec())
}

fn run(db: &mut Db<'_>, args: &mut Args<'_>) -> Answer {
    let left = string(db, args.word()?)?;
    let right = string(db, args.word()?)?;
    let mut wants_ranges = false;
    let mut wants_length = false;
    let mut has_lengths = false;
    let mut least = 0;
    while let Some(name) = args.option(&["IDX", "LEN", "MINMATCHLEN", "WITHMATCHLEN"]) {
        match name {
            "IDX" => wants_ranges = true,
            "LEN" => wants_length = true,
            "MINMATCHLEN" => least = args.integer()?.max(0).try_into().unwrap_or(usize::MAX),
            _ => has_lengths = true,
        }
    }
    args.end()?;
    require(
        !(wants_ranges && wants_length),
        "ERR If you want both the length and indexes, please just use IDX.",
    )?;
    let work = (left.len() + 1).saturating_mul(right.len() + 1).saturating_mul(CELL);
    if !db.draft.spend(work) {
        return Err(db.error(db.draft.limit().unwrap_or(DraftLimit::Work)));
    }
    let found = common(&left, &right);
    if wants_length {
        return Ok(found.len().into());
    } else if !wants_ranges {
        return Ok(found.iter().rev().map(|[at, _]| left[*at]).collect::<Bytes>().into());
    }
    let runs = found.chunk_by(|later, earlier| *later == earlier.map(|at| at + 1));
    let matches = runs.filter(|run| run.len() >= least).map(|run| {
        let ranges = run[0].map(|last| Reply::pair(last + 1 - run.len(), last));
        Reply::array(ranges.into_iter().chain(has_lengths.then(|| run.len().into())))
    });
    Ok(Reply::map([("matches", Reply::array(matches)), ("len", found.len().into())]))
}
