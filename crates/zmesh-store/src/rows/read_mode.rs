//! Whether a query reads rows or logical keys.
//!
//! Pure.

use super::layout::Row;
use crate::kv::command::KeyRange;

/// What a query is about.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) enum ReadMode {
    /// The rows in a range.
    Rows,
    /// The logical keys in a range.
    Keys,
    /// The rows that hold the keys in a range.
    RowsOfKeys,
}

impl ReadMode {
    /// Whether a change of this row can concern a query for the range.
    pub(crate) fn may_match(self, range: &KeyRange, name: &[u8]) -> bool {
        match (self, Row::of(name)) {
            (Self::Rows, _) => range.contains(name),
            (Self::RowsOfKeys, Row::Element { .. } | Row::Trim { .. }) => true,
            (Self::Keys | Self::RowsOfKeys, row) => row.key().is_some_and(|it| range.contains(it)),
        }
    }
}
