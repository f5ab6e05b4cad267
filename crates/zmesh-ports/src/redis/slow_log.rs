//! `SLOWLOG`: the recent commands of one port that took long, including their replication.
//!
//! Pure. A pipeline runs as one batch, so it is one entry under its first command.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;

use crate::kv::redis::args::Args;
use crate::kv::redis::reply::{Answer, OK, Reply, require};

pub(super) const THRESHOLD: &str = "slowlog-log-slower-than";
pub(super) const LENGTH: &str = "slowlog-max-len";
/// The highest length, at which the entries take up to 20 MiB.
pub(super) const LENGTH_MAX: i64 = 4_096;
/// How much of a command is kept, as in Redis.
const WORDS_KEPT: usize = 32;
const WORD_BYTES_KEPT: usize = 128;

pub(super) struct SlowLog {
    /// In microseconds. Nothing is logged if it is negative.
    pub(super) threshold: AtomicI64,
    pub(super) length: AtomicI64,
    /// The number of all entries so far, and the newest ones first.
    entries: Mutex<(u64, VecDeque<Reply>)>,
}

/// A slow command or pipeline.
pub(super) struct SlowLogEntry<'a> {
    pub(super) words: &'a [Bytes],
    /// How many commands ran after it in its batch.
    pub(super) others: usize,
    pub(super) unix_ms: u64,
    pub(super) took: Duration,
    /// The address and the name of its client.
    pub(super) client: [String; 2],
}

impl Default for SlowLog {
    fn default() -> Self {
        Self { threshold: 10_000.into(), length: 128.into(), entries: Mutex::default() }
    }
}

impl SlowLog {
    pub(super) fn is_slow(&self, took: Duration) -> bool {
        let threshold = u64::try_from(self.threshold.load(Ordering::Relaxed));
        threshold.is_ok_and(|micros| took >= Duration::from_micros(micros))
    }

    pub(super) fn record(&self, command: SlowLogEntry<'_>) {
        let SlowLogEntry { words, others, unix_ms, took, client: [address, name] } = command;
        let count = if words.len() > WORDS_KEPT { WORDS_KEPT - 1 } else { words.len() };
        let mut kept = Vec::from_iter(words[..count].iter().map(|word| {
            let (start, rest) = word.split_at(word.len().min(WORD_BYTES_KEPT));
            Bytes::from([start, more(rest.len(), "bytes").as_bytes()].concat())
        }));
        let notes = [more(words.len() - count, "arguments"), more(others, "commands")];
        kept.extend(notes.into_iter().filter(|note| !note.is_empty()).map(Bytes::from));
        let (total, entries) = &mut *self.entries.lock();
        let micros = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
        let numbers = [*total, unix_ms / 1_000, micros].map(Reply::from);
        let rest = [Reply::array(kept), address.into(), name.into()];
        entries.push_front(Reply::array(numbers.into_iter().chain(rest)));
        entries.truncate(self.length.load(Ordering::Relaxed).try_into().unwrap_or(0));
        *total += 1;
    }

    /// Runs `SLOWLOG`.
    pub(super) fn answer(&self, args: &mut Args<'_>) -> Answer {
        let subcommand = args.option(&["GET", "LEN", "RESET"]);
        let subcommand = subcommand.ok_or_else(|| args.unknown_subcommand())?;
        let count = if subcommand == "GET" { args.optional(Args::integer)? } else { None };
        args.end()?;
        require(
            count.is_none_or(|it| it >= -1),
            "ERR count should be greater than or equal to -1",
        )?;
        let (count, (_, entries)) =
            (usize::try_from(count.unwrap_or(10)), &mut *self.entries.lock());
        Ok(match subcommand {
            "GET" => Reply::array(entries.iter().take(count.unwrap_or(usize::MAX)).cloned()),
            "LEN" => entries.len().into(),
            _ => {
                entries.clear();
                OK
            }
        })
    }
}

fn more(count: usize, of: &str) -> String {
    if count == 0 { String::new() } else { format!("... ({count} more {of})") }
}
