//! Where the keys of a Redis command are, and which rights it needs.
//!
//! A command that returns or tests the value of a key reads it. Keys have the names that clients
//! use, in whichever database.
//!
//! Pure. Invariant: arguments that cannot be parsed here make the command fail before it uses a key.

use bytes::Bytes;
use zmesh_protocol::access::Verb;

use super::super::args::Args;
use super::super::reply::{Answer, Error, require};
use super::find;
use super::stream_id::Reading;
pub(super) use KeyUse::*;
pub(super) use Place::*;
pub(super) use Uses::*;

/// One requirement of a command.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Need<'a> {
    /// No rule can allow it.
    Administrator,
    Key(Verb, &'a [u8]),
    /// It finds keys by itself, and must find only those that may be read.
    Listing,
    /// All keys with this prefix.
    Prefix(Verb, &'a [u8]),
    /// It uses scripts, whose calls are checked as they are made. These are its declared keys.
    Script(&'a [Bytes]),
}

/// What a command uses.
#[derive(Clone, Copy, Debug)]
pub(super) enum Uses {
    /// The keys in these places. A function finds its needs.
    Custom(&'static [Place], for<'a> fn(&mut Args<'a>) -> Answer<Vec<Need<'a>>>),
    /// It names no keys, and always has these needs.
    Fixed(&'static [Need<'static>]),
    /// The keys in these places. Each place begins where the one before it ends.
    Keys(&'static [(Place, KeyUse)]),
}

/// Which of the remaining arguments are keys.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Place {
    /// `... STORE key ...`, of which the last counts.
    AfterStore,
    /// `key... timeout`
    AllButLast,
    /// `count key...`
    Counted,
    /// `count (key value)...`
    CountedPairs,
    /// `key`
    Next,
    /// `key value`
    Pair,
    /// `(key value)...`
    Pairs,
    /// `key...`
    Rest,
    /// `word [key]`
    Second,
    /// `word count key...`
    SecondCounted,
    /// `... STREAMS key... id...`
    Streams,
}

/// What a command does with a key.
#[derive(Clone, Copy, Debug)]
pub(super) enum KeyUse {
    Read,
    /// It writes and reads.
    Update,
    /// It writes, and also reads if one of these options follows the keys.
    UpdateIf(&'static [&'static str]),
    Write,
}

pub(super) const ADMINISTRATOR: Uses = Fixed(&[Need::Administrator]);
pub(super) const LISTING: Uses = Fixed(&[Need::Listing]);
pub(super) const MOVE: Uses = Keys(&[(Next, Update), (Next, Write)]);
pub(super) const NOTHING: Uses = Fixed(&[]);
pub(super) const READ: Uses = Keys(&[(Next, Read)]);
pub(super) const READ_ALL: Uses = Keys(&[(Rest, Read)]);
pub(super) const READ_COUNTED: Uses = Keys(&[(Counted, Read)]);
pub(super) const UPDATE: Uses = Keys(&[(Next, Update)]);
pub(super) const UPDATE_COUNTED: Uses = Keys(&[(Counted, Update)]);
pub(super) const WRITE: Uses = Keys(&[(Next, Write)]);

/// What a command needs. One that does not exist, or cannot be parsed, needs nothing.
pub(crate) fn needs(words: &[Bytes]) -> Vec<Need<'_>> {
    find(words).and_then(|command| command.uses.needs(&mut Args::new(words))).unwrap_or_default()
}

impl Uses {
    /// The keys that `COMMAND GETKEYS` reports.
    pub(super) fn keys<'a>(self, args: &mut Args<'a>) -> Answer<Vec<&'a Bytes>> {
        let places = match self {
            Custom(places, _) => places.to_vec(),
            Fixed(_) => Vec::new(),
            Keys(keys) => keys.iter().map(|(place, _)| *place).collect(),
        };
        let mut keys = Vec::new();
        for place in places {
            let words = place.words(args)?;
            require(words.len().is_multiple_of(place.step()), Error::SYNTAX)?;
            keys.extend(words.iter().step_by(place.step()));
        }
        Ok(keys)
    }

    fn needs<'a>(self, args: &mut Args<'a>) -> Answer<Vec<Need<'a>>> {
        let keys = match self {
            Custom(_, needs) => return needs(args),
            Fixed(needs) => return Ok(needs.to_vec()),
            Keys(keys) => keys,
        };
        let mut needs = Vec::new();
        for &(place, access) in keys {
            let words = place.words(args)?;
            // The command refuses a count of 0, although `COMMAND GETKEYS` accepts it.
            require(place != Counted || !words.is_empty(), Error::SYNTAX)?;
            let verbs = access.verbs(args.clone().rest());
            for key in words.iter().step_by(place.step()) {
                needs.extend(verbs.iter().map(|verb| Need::Key(*verb, key)));
            }
        }
        Ok(needs)
    }
}

impl Place {
    /// Consumes the arguments up to the end of this place, and returns the keys with their values.
    pub(super) fn words<'a>(self, args: &mut Args<'a>) -> Answer<&'a [Bytes]> {
        match self {
            AfterStore => last_target(args),
            AllButLast => args.words(args.len().saturating_sub(1)),
            Counted | CountedPairs => {
                let count = args.count()?;
                args.words(count.saturating_mul(self.step()))
            }
            Next | Pair => args.words(self.step()),
            Pairs | Rest => Ok(args.rest()),
            Second => args.word().and_then(|_| args.words(args.len().min(1))),
            SecondCounted => args.word().and_then(|_| Counted.words(args)),
            Streams => Ok(Reading::read(args)?.keys),
        }
    }

    /// The distance from one key to the next.
    const fn step(self) -> usize {
        if matches!(self, CountedPairs | Pair | Pairs) { 2 } else { 1 }
    }
}

impl KeyUse {
    fn verbs(self, rest: &[Bytes]) -> &'static [Verb] {
        let has = |option: &&str| rest.iter().any(|it| it.eq_ignore_ascii_case(option.as_bytes()));
        match self {
            Read => &[Verb::Read],
            UpdateIf(options) if !options.iter().any(has) => &[Verb::Write],
            Update | UpdateIf(_) => &[Verb::Write, Verb::Read],
            Write => &[Verb::Write],
        }
    }
}

fn last_target<'a>(args: &mut Args<'a>) -> Answer<&'a [Bytes]> {
    let mut target = None;
    while !args.is_empty() {
        // Skips one word: the argument of `BY` or `GET`, or anything else.
        let option = args.option(&["BY", "GET", "STORE"]);
        let word = args.words(1)?;
        if option == Some("STORE") {
            target = Some(word);
        }
    }
    Ok(target.unwrap_or_default())
}

#[cfg(test)]
mod tests;
