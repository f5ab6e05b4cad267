//! A parser for the arguments of a Redis command.
//!
//! Pure.

use std::ops::Range;

use bytes::Bytes;

use super::reply::{Answer, Error, require, shown};

const NOT_INTEGER: Error = Error::new("ERR value is not an integer or out of range");

/// The words of a command: its name and arguments. Tracks which arguments have been consumed.
#[derive(Clone, Debug)]
pub struct Args<'a> {
    pub(crate) all: &'a [Bytes],
    rest: &'a [Bytes],
}

impl<'a> Args<'a> {
    pub fn new(all: &'a [Bytes]) -> Self {
        Self { all, rest: all.get(1..).unwrap_or_default() }
    }

    /// The name of the command, in lower case.
    pub(crate) fn name(&self) -> String {
        self.all.first().map(|name| shown(name).to_ascii_lowercase()).unwrap_or_default()
    }

    /// Checks the number of words, including the name. A negative `arity` is a minimum.
    pub fn check_arity(&self, arity: i8) -> Answer<()> {
        let wanted = usize::from(arity.unsigned_abs());
        if self.all.len() == wanted || arity < 0 && self.all.len() > wanted {
            Ok(())
        } else {
            Err(self.wrong_number())
        }
    }

    pub fn wrong_number(&self) -> Error {
        format!("ERR wrong number of arguments for '{}' command", self.name()).into()
    }

    pub fn unknown_subcommand(&self) -> Error {
        let name = self.all.get(1).map(|name| shown(name)).unwrap_or_default();
        format!("ERR unknown subcommand '{name}'. Try {} HELP.", self.name().to_ascii_uppercase())
            .into()
    }

    pub fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }

    pub fn len(&self) -> usize {
        self.rest.len()
    }

    /// Fails if any arguments remain.
    pub fn end(&self) -> Answer<()> {
        require(self.is_empty(), Error::SYNTAX)
    }

    pub fn word(&mut self) -> Answer<&'a Bytes> {
        self.rest.split_off_first().ok_or(Error::SYNTAX)
    }

    pub fn words(&mut self, count: usize) -> Answer<&'a [Bytes]> {
        self.rest.split_off(..count).ok_or(Error::SYNTAX)
    }

    pub fn rest(&mut self) -> &'a [Bytes] {
        std::mem::take(&mut self.rest)
    }

    /// Consumes the remaining arguments as one or more pairs.
    pub fn pairs(&mut self) -> Answer<&'a [[Bytes; 2]]> {
        match self.rest().as_chunks() {
            (pairs @ [_, ..], []) => Ok(pairs),
            _ => Err(self.wrong_number()),
        }
    }

    /// Consumes the next word if it matches one of `names`, ignoring case.
    pub fn option(&mut self, names: &[&'static str]) -> Option<&'static str> {
        let (next, rest) = self.rest.split_first()?;
        let name = names.iter().find(|name| next.eq_ignore_ascii_case(name.as_bytes()))?;
        self.rest = rest;
        Some(name)
    }

    /// Whether the next word starts with a digit, so that it is no option.
    pub(crate) fn is_at_number(&self) -> bool {
        self.rest.first().and_then(|word| word.first()).is_some_and(u8::is_ascii_digit)
    }

    /// Consumes the next word if it matches `name`, ignoring case.
    pub fn flag(&mut self, name: &'static str) -> bool {
        self.option(&[name]).is_some()
    }

    /// Parses an optional trailing argument.
    pub fn optional<T>(&mut self, read: impl FnOnce(&mut Self) -> Answer<T>) -> Answer<Option<T>> {
        (!self.is_empty()).then(|| read(self)).transpose()
    }

    pub fn integer(&mut self) -> Answer<i64> {
        integer(self.word()?)
    }

    /// Parses an integer that must be at least `least`.
    pub(crate) fn at_least(&mut self, least: usize, error: &'static str) -> Answer<usize> {
        let number = integer(self.word()?).ok().and_then(|it| usize::try_from(it).ok());
        number.filter(|it| *it >= least).ok_or_else(|| error.into())
    }

    pub fn count(&mut self) -> Answer<usize> {
        self.at_least(0, "ERR value is out of range, must be positive")
    }

    /// Parses a key count followed by that many keys.
    pub(crate) fn keys(&mut self) -> Answer<&'a [Bytes]> {
        let count = self.at_least(1, "ERR numkeys should be greater than 0")?;
        self.words(count)
    }

    /// Parses a timeout in seconds and returns it in milliseconds.
    #[allow(clippy::cast_possible_truncation, reason = "the range is checked")]
    pub(crate) fn timeout(&mut self) -> Answer<u64> {
        let seconds =
            float(self.word()?).map_err(|_| "ERR timeout is not a float or out of range")?;
        require(seconds >= 0.0, "ERR timeout is negative")?;
        require(seconds < 9e15, "ERR timeout is out of range")?;
        Ok((seconds * 1e3).ceil() as u64)
    }
}

/// Parses a number in any form that `FromStr` accepts.
pub fn parsed<T: std::str::FromStr>(word: &[u8]) -> Option<T> {
    str::from_utf8(word).ok()?.parse().ok()
}

/// Parses the usual number, which has only digits, and so few that a double holds it exactly.
fn digits(word: &[u8]) -> Option<i64> {
    if !(1..=f64::DIGITS as usize).contains(&word.len()) {
        return None;
    }
    let mut number = 0;
    for digit in word.iter().map(|byte| byte.wrapping_sub(b'0')) {
        if digit > 9 {
            return None;
        }
        number = 10 * number + i64::from(digit);
    }
    Some(number)
}

/// Parses an integer in canonical form: no plus sign, spaces or leading zeros.
pub fn integer(word: &[u8]) -> Answer<i64> {
    let is_plain = matches!(word, [b'0'] | [b'1'..=b'9', ..] | [b'-', b'1'..=b'9', ..]);
    digits(word).or_else(|| parsed(word)).filter(|_| is_plain).ok_or(NOT_INTEGER)
}

pub(super) fn float(word: &[u8]) -> Answer<f64> {
    (digits(word).map(|number| number as f64).or_else(|| parsed(word)))
        .filter(|it: &f64| !it.is_nan())
        .ok_or_else(|| "ERR value is not a valid float".into())
}

/// Converts the inclusive indexes `first` and `last` to a range within `length` items. Negative
/// indexes count from the end.
pub(super) fn positions(first: i64, last: i64, length: usize) -> Range<usize> {
    let place = |at: i64, beyond: i128| {
        let at = i128::from(at) + beyond + if at < 0 { length as i128 } else { 0 };
        usize::try_from(at.max(0)).map_or(length, |at| at.min(length))
    };
    let start = place(first, 0);
    start..place(last, 1).max(start)
}
