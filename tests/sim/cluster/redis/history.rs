//! What the connections sent and received, and when in simulated real time.

use std::sync::Arc;

use parking_lot::Mutex;
use zmesh_testkit::trace::Trace;

/// The number of keys. Key 0 is named `k0`.
pub(super) const KEYS: usize = 3;

/// A command and its key. Values are numbers, and TTLs are in milliseconds.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Command {
    Del(usize),
    Exists(usize),
    Get(usize),
    Incr(usize),
    Keys,
    Lpop(usize),
    Lrange(usize),
    Persist(usize),
    Pexpire(usize, u64),
    Pttl(usize),
    Rename(usize, usize),
    Rpush(usize, i64),
    Set(usize, i64, Option<u64>),
    SetKeepTtl(usize, i64),
    SetNx(usize, i64, u64),
}

#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) enum Reply {
    Nil,
    NoSuchKey,
    /// An integer, or a string that holds one.
    Number(i64),
    /// The elements of a list, or the numbers of keys.
    Numbers(Vec<i64>),
    Ok,
    /// A reply that the model never gives.
    Unexpected(String),
    WrongType,
}

#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) enum Request {
    Command(Command),
    /// A transaction. `watch` is the position of its `WATCH` in the history.
    Exec {
        watch: usize,
        commands: Vec<Command>,
    },
    Watch(usize),
}

#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) enum Outcome {
    /// `EXEC` reported a change of the watched key.
    Aborted,
    /// One reply for each command.
    Answered(Vec<Reply>),
    /// An error said that nothing was done.
    Refused,
    /// The request may take effect at any time after its start, or never.
    Unknown,
}

/// A point in a run. `order` also orders the events of one millisecond.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) struct Moment {
    pub(super) order: u64,
    pub(super) ms: u64,
}

impl Moment {
    pub(super) const NEVER: Self = Self { order: u64::MAX, ms: u64::MAX };
}

#[derive(Clone, Debug)]
pub(super) struct Operation {
    pub(super) request: Request,
    pub(super) outcome: Outcome,
    pub(super) start: Moment,
    /// [`Moment::NEVER`] if the outcome is unknown.
    pub(super) end: Moment,
}

/// The statistics of a history.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(super) struct Counts {
    pub(super) answered: usize,
    pub(super) unknown: usize,
    pub(super) committed: usize,
    pub(super) aborted: usize,
    /// Leases that were seen to expire.
    pub(super) leases: usize,
}

/// The history of one run. Clones share state.
#[derive(Clone)]
pub(super) struct History {
    pub(super) trace: Trace,
    inner: Arc<Mutex<Inner>>,
}

#[derive(Default)]
struct Inner {
    now_ms: u64,
    operations: Vec<Operation>,
    leases: usize,
    is_closing: bool,
}

impl History {
    pub(super) fn new(trace: Trace) -> Self {
        Self { trace, inner: Arc::default() }
    }

    pub(super) fn set_now(&self, now_ms: u64) {
        self.inner.lock().now_ms = now_ms;
    }

    pub(super) fn now_ms(&self) -> u64 {
        self.inner.lock().now_ms
    }

    /// Asks the workload to start no further operations.
    pub(super) fn close(&self) {
        self.inner.lock().is_closing = true;
    }

    pub(super) fn is_closing(&self) -> bool {
        self.inner.lock().is_closing
    }

    /// Records the start of an operation, and returns its position. The outcome remains unknown if
    /// the caller is killed.
    pub(super) fn begin(&self, caller: &str, request: Request) -> usize {
        let start = self.moment();
        let operations = &mut self.inner.lock().operations;
        let position = operations.len();
        self.trace.line(format_args!("#{position} {caller}: {request:?}"));
        let outcome = Outcome::Unknown;
        let end = Moment::NEVER;
        operations.push(Operation { request, outcome, start, end });
        position
    }

    pub(super) fn end(&self, position: usize, outcome: Outcome) {
        self.trace.line(format_args!("#{position} {outcome:?}"));
        let end = if outcome == Outcome::Unknown { Moment::NEVER } else { self.moment() };
        let operation = &mut self.inner.lock().operations[position];
        operation.outcome = outcome;
        operation.end = end;
    }

    pub(super) fn count_expired_lease(&self) {
        self.inner.lock().leases += 1;
    }

    pub(super) fn operations(&self) -> Vec<Operation> {
        self.inner.lock().operations.clone()
    }

    pub(super) fn counts(&self) -> Counts {
        let inner = self.inner.lock();
        let mut counts = Counts { leases: inner.leases, ..Counts::default() };
        for Operation { request, outcome, .. } in &inner.operations {
            match outcome {
                Outcome::Aborted => counts.aborted += 1,
                Outcome::Answered(_) => {
                    counts.answered += 1;
                    counts.committed += usize::from(matches!(request, Request::Exec { .. }));
                }
                Outcome::Refused => {}
                Outcome::Unknown => counts.unknown += 1,
            }
        }
        counts
    }

    fn moment(&self) -> Moment {
        Moment { order: self.trace.stamp(), ms: self.now_ms() }
    }
}

impl Command {
    pub(super) fn is_write(self) -> bool {
        use Command::{Exists, Get, Keys, Lrange, Pttl};
        !matches!(self, Exists(_) | Get(_) | Keys | Lrange(_) | Pttl(_))
    }

    /// The command as a Redis client sends it.
    pub(super) fn text(self) -> String {
        match self {
            Self::Del(key) => format!("DEL k{key}"),
            Self::Exists(key) => format!("EXISTS k{key}"),
            Self::Get(key) => format!("GET k{key}"),
            Self::Incr(key) => format!("INCR k{key}"),
            Self::Keys => "KEYS k*".to_owned(),
            Self::Lpop(key) => format!("LPOP k{key}"),
            Self::Lrange(key) => format!("LRANGE k{key} 0 -1"),
            Self::Persist(key) => format!("PERSIST k{key}"),
            Self::Pexpire(key, ttl) => format!("PEXPIRE k{key} {ttl}"),
            Self::Pttl(key) => format!("PTTL k{key}"),
            Self::Rename(from, to) => format!("RENAME k{from} k{to}"),
            Self::Rpush(key, value) => format!("RPUSH k{key} {value}"),
            Self::Set(key, value, None) => format!("SET k{key} {value}"),
            Self::Set(key, value, Some(ttl)) => format!("SET k{key} {value} PX {ttl}"),
            Self::SetKeepTtl(key, value) => format!("SET k{key} {value} KEEPTTL"),
            Self::SetNx(key, value, ttl) => format!("SET k{key} {value} NX PX {ttl}"),
        }
    }
}

impl Reply {
    /// Parses a RESP2 reply.
    pub(super) fn parse(bytes: &[u8]) -> Self {
        let text = String::from_utf8_lossy(bytes);
        let number = |line: &str| line.trim_start_matches([':', 'k']).parse().ok();
        let lines: Vec<&str> = text.lines().collect();
        let reply = match lines[..] {
            ["+OK"] => Some(Self::Ok),
            ["$-1"] => Some(Self::Nil),
            ["-ERR no such key"] => Some(Self::NoSuchKey),
            [error] if error.starts_with("-WRONGTYPE") => Some(Self::WrongType),
            [count, ref items @ ..] if count.starts_with('*') => {
                let items = items.iter().skip(1).step_by(2).map(|line| number(line));
                items.collect::<Option<_>>().map(Self::Numbers)
            }
            [line] | [_, line] => number(line).map(Self::Number),
            _ => None,
        };
        reply.unwrap_or_else(|| Self::Unexpected(text.to_string()))
    }
}
