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
/// How much of a command is kept, as in Redis.
const WORDS_KEPT: usize = 32;
const WORD_BYTES_KEPT: usize = 128;

pub(super) struct SlowLog {
    /// In microseconds. Nothing is logged if it is negative.
    pub(super) threshold: AtomicI64,
    pub(super) length: AtomicI64,
    /// The number of all entries so far, and the newest ones first.
    entries: Mutex<(u64, VecDeque<KeptEntry>)>,
}

/// An entry. A loaded port records far more than anyone reads, so it becomes a reply only then.
struct KeptEntry {
    /// Its number, the time in seconds, and the duration in microseconds.
    numbers: [u64; 3],
    /// The beginnings of the first words, and their whole lengths.
    beginnings: Vec<u8>,
    lengths: Vec<usize>,
    /// How many words and commands are left out.
    omitted: [usize; 2],
    client: [String; 2],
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
        let SlowLogEntry { words, others, unix_ms, took, client } = command;
        let kept = &words[..if words.len() > WORDS_KEPT { WORDS_KEPT - 1 } else { words.len() }];
        let beginnings = kept.iter().map(|word| &word[..word.len().min(WORD_BYTES_KEPT)]);
        let mut joined = Vec::with_capacity(beginnings.clone().map(<[u8]>::len).sum());
        beginnings.for_each(|beginning| joined.extend_from_slice(beginning));
        let (total, entries) = &mut *self.entries.lock();
        entries.push_front(KeptEntry {
            numbers: [*total, unix_ms / 1_000, took.as_micros().try_into().unwrap_or(u64::MAX)],
            beginnings: joined,
            lengths: kept.iter().map(Bytes::len).collect(),
            omitted: [words.len() - kept.len(), others],
            client,
        });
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
        let count = usize::try_from(count.unwrap_or(10));
        let (_, entries) = &mut *self.entries.lock();
        Ok(match subcommand {
            "GET" => {
                Reply::array(entries.iter().take(count.unwrap_or(usize::MAX)).map(KeptEntry::reply))
            }
            "LEN" => entries.len().into(),
            _ => {
                entries.clear();
                OK
            }
        })
    }
}

impl KeptEntry {
    fn reply(&self) -> Reply {
        let mut rest = &self.beginnings[..];
        let words = self.lengths.iter().map(|length| {
            let start = rest.split_off(..WORD_BYTES_KEPT.min(*length)).unwrap_or_default();
            Bytes::from([start, more(length - start.len(), "bytes").as_bytes()].concat())
        });
        let notes = [more(self.omitted[0], "arguments"), more(self.omitted[1], "commands")];
        let notes = notes.into_iter().filter(|note| !note.is_empty()).map(Bytes::from);
        let start =
            self.numbers.map(Reply::from).into_iter().chain([Reply::array(words.chain(notes))]);
        Reply::array(start.chain(self.client.clone().map(Reply::from)))
    }
}

fn more(count: usize, of: &str) -> String {
    if count == 0 { String::new() } else { format!("... ({count} more {of})") }
}
