//! Shared code of the commands that pop from the first non-empty of several lists or sorted sets,
//! optionally blocking.
//!
//! Pure.

use bytes::Bytes;

use super::super::args::Args;
use super::super::db::{Db, Kind, Object};
use super::super::reply::{Answer, Error};
use super::command::WorkBound;
use super::needs::{AllButLast, Keys, SecondCounted, Update, Uses};

/// The keys of [`Pop::one`].
pub(super) const POP_ANY: Uses = Keys(&[(AllButLast, Update)]);
/// The keys of a [`Pop::many`] that blocks.
pub(super) const POP_COUNTED: Uses = Keys(&[(SecondCounted, Update)]);
/// Without a count, a pop from one key takes one element.
pub(super) const POP_REACH: WorkBound = WorkBound::ArgumentsIf(|count| count.is_none());

/// The arguments of a multi-key pop.
pub(super) struct Pop<'a> {
    keys: &'a [Bytes],
    timeout: Option<u64>,
    pub(super) is_last: bool,
    pub(super) count: usize,
    words: &'a [Bytes],
}

impl<'a> Pop<'a> {
    /// Reads `key... timeout`.
    pub(super) fn one(args: &mut Args<'a>, is_last: bool) -> Answer<Self> {
        let keys = args.words(args.len().saturating_sub(1))?;
        Ok(Self { keys, timeout: Some(args.timeout()?), is_last, count: 1, words: args.all })
    }

    /// Reads `[timeout] number key... end [COUNT count]`. `ends` holds the two keywords allowed for
    /// `end`: first the one for the front of the collection, then the one for the back.
    pub(super) fn many(args: &mut Args<'a>, blocks: bool, ends: [&'static str; 2]) -> Answer<Self> {
        let timeout = blocks.then(|| args.timeout()).transpose()?;
        let keys = args.keys()?;
        let is_last = args.option(&ends).ok_or(Error::SYNTAX)? == ends[1];
        let count = if args.flag("COUNT") {
            args.at_least(1, "ERR count should be greater than 0")?
        } else {
            1
        };
        args.end().map(|()| Self { keys, timeout, is_last, count, words: args.all })
    }

    /// Returns the first collection that exists. If none does and there is a timeout, blocks the
    /// client.
    pub(super) fn source(&self, db: &mut Db<'_>, kind: Kind) -> Answer<Option<Object>> {
        let found =
            self.keys.iter().find_map(|key| db.existing(key, kind).transpose()).transpose()?;
        if let (None, Some(millis)) = (&found, self.timeout) {
            db.block(millis, self.keys, self.words);
        }
        Ok(found)
    }
}

/// The `end` of a valid command in the form of [`Pop::many`].
pub(super) fn end_of(words: &[Bytes]) -> &[u8] {
    let is_count = |word: &Bytes| word.iter().all(u8::is_ascii_digit);
    match words {
        [.., end, option, count] if option.eq_ignore_ascii_case(b"COUNT") && is_count(count) => end,
        _ => &words[words.len() - 1],
    }
}
