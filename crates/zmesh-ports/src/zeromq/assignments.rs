//! What the port has sent to one worker, and what the worker's replies mean.
//!
//! A REP socket cannot speak first and sends no routing id, so the port asks every worker for its
//! subjects. The same question is the heartbeat: it is repeated when the worker is idle or has
//! missed a deadline. Only the program can answer it, whereas libzmq answers ZMTP pings even if
//! the program hangs. A busy worker is asked between calls, so that it can leave.
//!
//! A socket that is connected to several nodes may be busy with a call of another. So a worker that
//! has been silent is also asked before it gets a call, which leaves that call to a free one.
//!
//! Pure: time enters as `now`. Invariant: a worker is assigned nothing while it owes that answer,
//! and never more than its concurrency.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use zmesh_base::SmallSet;
use zmesh_base::limit::{ZEROMQ_WORKER_CONCURRENCY, ZEROMQ_WORKER_PATTERNS};

use super::request::{ERROR, OK, quoted};
use crate::error::ErrorCode;
use crate::port::problem::Problem;
use crate::time::Time;

/// The subject of the question.
pub(super) const QUESTION: Bytes = Bytes::from_static(b"zmesh.subjects");
/// How long a worker may be idle before it is asked again, and how long it has to answer.
pub(super) const HEARTBEAT: Duration = Duration::from_secs(5);
/// The age of an answer at which a reply to a call makes the port ask again.
const BUSY_INTERVAL: Duration = Duration::from_secs(1);
/// How long a reply shows that a worker is free.
const FREE_FOR: Duration = Duration::from_millis(100);
/// The part of a worker's error message that the caller gets.
const MESSAGE_BYTES_MAX: usize = 1 << 10;

/// The requests that one worker has not answered. `T` receives a reply.
#[derive(Debug)]
pub(super) struct Assignments<T> {
    /// How many requests the worker accepts at a time.
    pub(super) concurrency: usize,
    in_flight: BTreeMap<u64, (Time, T)>,
    question: Question,
    /// When the question was last answered.
    answered: Time,
    /// When the worker last replied at all.
    replied: Time,
    last_id: u64,
}

#[derive(Clone, Copy, Debug)]
enum Question {
    /// An idle worker is asked at this time.
    Due(Time),
    /// A busy worker is asked before its next call. It has replied at this time.
    Next(Time),
    Open {
        id: u64,
        until: Time,
    },
    Overdue {
        id: u64,
    },
}

/// What to do when the [deadline](Assignments::deadline) has passed.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum DeadlineAction {
    /// Send the question with this id.
    Ask(u64),
    /// Stop offering the worker's subjects, until it answers.
    Withdraw,
}

/// What a reply answers.
#[derive(Debug, Eq, PartialEq)]
pub(super) enum AnsweredItem<T> {
    Question,
    Request(T),
}

impl<T> Assignments<T> {
    /// `last_id` should be random: after a reconnect, a socket still sends the replies to the
    /// requests of its previous connection.
    pub(super) fn new(now: Time, last_id: u64) -> Self {
        let in_flight = BTreeMap::new();
        let question = Question::Due(now);
        Self { concurrency: 0, in_flight, question, answered: now, replied: now, last_id }
    }

    /// Records a request, and returns its id.
    pub(super) fn assign(&mut self, deadline: Time, ticket: T) -> u64 {
        debug_assert!(self.has_capacity());
        let id = self.next_id();
        self.in_flight.insert(id, (deadline, ticket));
        id
    }

    /// Records a reply. Returns `None` if nobody waits for it.
    pub(super) fn answer(&mut self, now: Time, id: u64) -> Option<AnsweredItem<T>> {
        self.replied = now;
        match self.question {
            Question::Open { id: asked, .. } | Question::Overdue { id: asked } if asked == id => {
                self.question = Question::Due(now + HEARTBEAT);
                self.answered = now;
                return Some(AnsweredItem::Question);
            }
            Question::Due(_) if self.in_flight.contains_key(&id) => {
                self.question = if now < self.answered + BUSY_INTERVAL {
                    Question::Due(now + HEARTBEAT)
                } else {
                    Question::Next(now)
                };
            }
            Question::Due(_)
            | Question::Next(_)
            | Question::Open { .. }
            | Question::Overdue { .. } => {}
        }
        self.in_flight.remove(&id).map(|(_, ticket)| AnsweredItem::Request(ticket))
    }

    /// Handles the passing of the deadline, and drops the tickets of expired requests.
    pub(super) fn expire(&mut self, now: Time) -> DeadlineAction {
        self.in_flight.retain(|_, (deadline, _)| *deadline > now);
        match self.question {
            Question::Due(_) => self.ask(now),
            // The question may have to wait behind a call, which is no fault of the worker.
            Question::Next(_) => self.ask(self.first_deadline().unwrap_or(now)),
            Question::Open { id, .. } | Question::Overdue { id } => {
                self.question = Question::Overdue { id };
                DeadlineAction::Withdraw
            }
        }
    }

    /// Returns when to call [`expire`](Self::expire).
    pub(super) fn deadline(&self) -> Option<Time> {
        match self.question {
            Question::Due(at) => self.first_deadline().or(Some(at)),
            Question::Next(at) => Some(at),
            Question::Open { until, .. } => Some(until),
            Question::Overdue { .. } => None,
        }
    }

    pub(super) fn has_capacity(&self) -> bool {
        matches!(self.question, Question::Due(_)) && self.in_flight.len() < self.concurrency
    }

    /// Whether a worker that takes one call at a time may have got one elsewhere.
    pub(super) fn may_be_busy(&self, now: Time) -> bool {
        self.concurrency == 1 && now >= self.replied + FREE_FOR
    }

    /// Asks a worker that [may be busy](Self::may_be_busy), and returns the id of the question.
    pub(super) fn probe(&mut self, now: Time) -> u64 {
        let id = self.next_id();
        self.question = Question::Open { id, until: now + HEARTBEAT };
        id
    }

    pub(super) fn is_idle(&self) -> bool {
        self.in_flight.is_empty()
    }

    /// Opens the question. The time to answer it begins at `from`.
    fn ask(&mut self, from: Time) -> DeadlineAction {
        DeadlineAction::Ask(self.probe(from))
    }

    fn first_deadline(&self) -> Option<Time> {
        self.in_flight.values().map(|it| it.0).min()
    }

    fn next_id(&mut self) -> u64 {
        self.last_id = self.last_id.wrapping_add(1);
        self.last_id
    }
}

/// Returns the frames of a request. A REP socket removes the first two, and adds them to the reply.
pub(super) fn request_frames(id: u64, subject: Bytes, payload: Bytes) -> [Bytes; 4] {
    [Bytes::copy_from_slice(&id.to_be_bytes()), Bytes::new(), subject, payload]
}

/// Splits a worker's message into the id of the request and the reply.
pub(super) fn split_reply(frames: &[Bytes]) -> Result<(u64, &[Bytes]), Problem> {
    match frames {
        [id, delimiter, reply @ ..] if delimiter.is_empty() => {
            id[..].try_into().ok().map(|id| (u64::from_be_bytes(id), reply))
        }
        _ => None,
    }
    .ok_or_else(|| Problem::invalid("a reply must start with the first two frames of its request"))
}

/// Returns the payload of a reply to `subject`, or the worker's error.
pub(super) fn parse_reply(subject: &[u8], reply: &[Bytes]) -> Result<Bytes, Problem> {
    let (code, message) = match reply {
        [payload] => return Ok(payload.clone()),
        [status, payload] if *status == OK || status == subject => return Ok(payload.clone()),
        [status, message] => {
            let message = String::from_utf8_lossy(&message[..message.len().min(MESSAGE_BYTES_MAX)]);
            match ErrorCode::ALL.iter().find(|code| status == code.name()) {
                Some(code) => (*code, message.into_owned()),
                None if *status == ERROR => (ErrorCode::HandlerError, message.into_owned()),
                None => (ErrorCode::HandlerError, format!("{}: {message}", quoted(status))),
            }
        }
        _ => (ErrorCode::HandlerError, format!("the worker replied with {} frames", reply.len())),
    };
    Err(Problem::new(code, code.effect(), message))
}

/// Returns the patterns and the concurrency that a worker names in its answer to the question.
pub(super) fn parse_subjects(answer: &[u8]) -> Result<(SmallSet<&str>, usize), Problem> {
    let text = std::str::from_utf8(answer).map_err(|_| Problem::invalid("subjects are text"))?;
    let mut patterns = SmallSet::new();
    let mut concurrency = 1;
    for word in text.split_ascii_whitespace() {
        if let Some(number) = word.strip_prefix("concurrency=") {
            let valid =
                number.parse().ok().filter(|it| (1..=ZEROMQ_WORKER_CONCURRENCY).contains(it));
            let invalid = || {
                Problem::invalid(format!("concurrency must be 1 to {ZEROMQ_WORKER_CONCURRENCY}"))
            };
            concurrency = valid.ok_or_else(invalid)?;
        } else if patterns.insert(word) && patterns.len() > ZEROMQ_WORKER_PATTERNS {
            return Err(Problem::invalid(format!(
                "a worker may name {ZEROMQ_WORKER_PATTERNS} patterns"
            )));
        }
    }
    Ok((patterns, concurrency))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a worker that has answered the first question, and the time.
    fn joined(concurrency: usize) -> (Assignments<&'static str>, Time) {
        let now = Time::default();
        let mut worker = Assignments::new(now, u64::MAX);
        assert_eq!((worker.deadline(), worker.expire(now)), (Some(now), DeadlineAction::Ask(0)));
        worker.concurrency = concurrency;
        assert!(!worker.has_capacity());
        assert_eq!(worker.answer(now, 0), Some(AnsweredItem::Question));
        (worker, now)
    }

    #[test]
    fn a_worker_may_take_as_long_as_its_caller_waits() {
        let (mut worker, now) = joined(2);
        let deadline = now + 20 * HEARTBEAT;
        let ids = ["a", "b"].map(|ticket| worker.assign(deadline, ticket));
        assert_eq!((worker.has_capacity(), worker.deadline()), (false, Some(deadline)));
        assert_eq!(worker.answer(now, ids[1]), Some(AnsweredItem::Request("b")));
        assert_eq!(worker.answer(now, ids[1]), None, "a second reply frees nothing");
        assert!(worker.has_capacity());
    }

    #[test]
    fn a_busy_worker_is_asked_between_calls_and_may_finish_the_others_first() {
        let (mut worker, now) = joined(2);
        let later = now + BUSY_INTERVAL;
        let deadline = now + 20 * HEARTBEAT;
        let ids = ["a", "b"].map(|ticket| worker.assign(deadline, ticket));
        worker.answer(later, ids[0]);
        assert_eq!((worker.has_capacity(), worker.deadline()), (false, Some(later)));
        let DeadlineAction::Ask(question) = worker.expire(later) else { panic!("not asked") };
        assert!(!worker.has_capacity() && worker.deadline() > Some(deadline));
        assert_eq!(worker.answer(later, question), Some(AnsweredItem::Question));
        assert_eq!(worker.answer(later, ids[1]), Some(AnsweredItem::Request("b")));
        assert!(worker.has_capacity());
    }

    #[test]
    fn a_worker_that_misses_a_deadline_gets_nothing_until_it_answers() {
        let (mut worker, now) = joined(2);
        let late = worker.assign(now, "late");
        let DeadlineAction::Ask(question) = worker.expire(now) else { panic!("not asked") };
        assert_eq!((worker.has_capacity(), worker.deadline()), (false, Some(now + HEARTBEAT)));
        assert_eq!(
            (worker.expire(now + HEARTBEAT), worker.deadline()),
            (DeadlineAction::Withdraw, None)
        );
        assert_eq!((worker.answer(now, late), worker.has_capacity()), (None, false));
        assert_eq!(worker.answer(now, question), Some(AnsweredItem::Question));
        assert_eq!((worker.has_capacity(), worker.deadline()), (true, Some(now + HEARTBEAT)));
    }
}
