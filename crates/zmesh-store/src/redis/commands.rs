//! The Redis commands, one file per data type, and lookup by name.
//!
//! Pure.

mod bits;
mod command;
mod databases;
mod dump;
pub(super) mod events;
mod expiry;
mod groups;
mod hashes;
mod hyperloglog;
mod keys;
pub(super) mod legacy;
mod lists;
mod locks;
mod members;
pub(crate) mod needs;
mod pops;
mod rdb;
mod scan;
mod scores;
mod scripts;
mod sets;
mod sort;
mod sorted_sets;
pub mod stream_id;
mod stream_info;
mod stream_progress;
mod streams;
mod strings;
mod subsequence;

use std::sync::LazyLock;

use bytes::Bytes;

use super::args::Args;
use super::reply::{Answer, Error, shown};
pub use command::Command;
pub(super) use command::WorkBound;
pub use databases::{FLUSH_NEEDS_LEVEL, takes_database_0};
pub use keys::database;
pub use scripts::NO_LUA;
pub(super) use scripts::RECORD;
pub use streams::TOPIC_PREFIX;

/// All commands. Those whose names start with `_` are internal to the Redis port.
pub fn all() -> impl Iterator<Item = &'static Command> {
    [
        bits::COMMANDS,
        databases::COMMANDS,
        dump::COMMANDS,
        events::COMMANDS,
        expiry::COMMANDS,
        groups::COMMANDS,
        hashes::COMMANDS,
        hyperloglog::COMMANDS,
        keys::COMMANDS,
        lists::COMMANDS,
        locks::COMMANDS,
        scan::COMMANDS,
        scripts::COMMANDS,
        sets::COMMANDS,
        sort::COMMANDS,
        sorted_sets::COMMANDS,
        stream_info::COMMANDS,
        streams::COMMANDS,
        strings::COMMANDS,
        subsequence::COMMANDS,
    ]
    .into_iter()
    .flatten()
}

/// Looks up a command by name, ignoring case.
pub fn named(name: &[u8]) -> Option<&'static Command> {
    // Few names have the same length and first letter, so this is faster than hashing all of it.
    const BUCKETS: usize = 512;
    fn bucket(name: &[u8]) -> usize {
        (name.len() * 32 + usize::from(name.first().map_or(0, |letter| letter % 32))) % BUCKETS
    }
    static BY_BUCKET: LazyLock<Vec<Vec<&Command>>> = LazyLock::new(|| {
        let mut buckets = vec![Vec::new(); BUCKETS];
        all().for_each(|command| buckets[bucket(command.name.as_bytes())].push(command));
        buckets
    });
    // The names in the table are in lower case.
    let is_named = |it: &&Command| {
        it.name.len() == name.len()
            && it.name.bytes().zip(name).rev().all(|(own, other)| own == other.to_ascii_lowercase())
    };
    BY_BUCKET[bucket(name)].iter().copied().find(is_named)
}

/// Looks up the command that `words` invoke, and checks its arity.
pub fn find(words: &[Bytes]) -> Answer<&'static Command> {
    let command = words.first().and_then(|name| named(name)).ok_or_else(|| unknown(words))?;
    Args::new(words).check_arity(command.arity).map(|()| command)
}

pub fn unknown(words: &[Bytes]) -> Error {
    let mut words = words.iter().map(|word| shown(word));
    let name = words.next().unwrap_or_default();
    let args: String = words.take(4).flat_map(|word| ["'".into(), word, "' ".into()]).collect();
    format!("ERR unknown command '{name}', with args beginning with: {args}").into()
}
