//! Searches for an order in which the [model](super::model) gives the replies of a history.
//!
//! This is the Wing-Gong search with Lowe's memoization, over all keys together because `RENAME`,
//! `KEYS` and transactions span several. It first tries the operation that ends first, so an
//! operation that stalled or has an unknown outcome is placed only where a reply requires it.
//!
//! Pure.

use std::collections::HashSet;
use std::fmt;

use super::history::{Moment, Operation, Outcome, Request};
use super::model::{Rules, State, Step};

/// The search gives up after this many states, which fails the run.
const STATES_MAX: usize = 2_000_000;

/// What is wrong with a history, judged by the rule without which it would be linearizable.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Anomaly {
    Expiry,
    Order,
    Undecided,
    Watch,
}

impl Anomaly {
    pub(super) fn description(self) -> &'static str {
        match self {
            Self::Expiry => "a key expired at the wrong time",
            Self::Order => "the history is not linearizable",
            Self::Undecided => "the search for a linearization reached its limit",
            Self::Watch => "a transaction committed although its watched key had changed",
        }
    }
}

#[derive(Debug)]
pub(super) struct Violation {
    pub(super) anomaly: Anomaly,
    /// The operation that no order gets past, and a state of the model before it.
    detail: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.anomaly.description(), self.detail)
    }
}

/// Checks a history in which an expiry may be `slack` milliseconds early or late. Returns the number
/// of expiries in the order found.
pub(super) fn check(history: &[Operation], slack: u64) -> Result<usize, Violation> {
    let rules = Rules { slack, enforces_watch: true };
    search(history, rules).map_err(|violation| {
        let relaxed = [
            (Anomaly::Watch, Rules { enforces_watch: false, ..rules }),
            (Anomaly::Expiry, Rules { slack: u64::MAX, ..rules }),
        ];
        let is_decided = violation.anomaly != Anomaly::Undecided;
        let cause = relaxed.iter().find(|(_, rules)| is_decided && search(history, *rules).is_ok());
        Violation { anomaly: cause.map_or(violation.anomaly, |it| it.0), ..violation }
    })
}

fn search(history: &[Operation], rules: Rules) -> Result<usize, Violation> {
    // The positions of the operations that have not been placed, by their end.
    let mut pending: Vec<usize> = (0..history.len()).filter(|it| matters(history, *it)).collect();
    pending.sort_by_key(|position| history[*position].end);
    let mut stack = vec![(pending, State::default(), 0)];
    let mut seen = HashSet::new();
    let mut furthest: Option<(usize, State)> = None;
    while let Some((pending, state, expiries)) = stack.pop() {
        let end = pending.first().map_or(Moment::NEVER, |first| history[*first].end);
        if end == Moment::NEVER {
            return Ok(expiries);
        }
        if furthest.as_ref().is_none_or(|(position, _)| history[*position].end < end) {
            furthest = Some((pending[0], state.clone()));
        }
        let concurrent = || pending.iter().copied().filter(|it| history[*it].start < end);
        // The others are pending in any case, so they need not be remembered.
        if !seen.insert((concurrent().collect::<Vec<_>>(), state.clone())) {
            continue;
        }
        if seen.len() > STATES_MAX {
            break;
        }
        for position in concurrent().rev() {
            let operation = &history[position];
            let step = Step { position, operation, latest: end.ms, rules };
            for (next, expired) in state.successors(step).into_iter().rev() {
                if operation.outcome != Outcome::Unknown || !next.has_same_keys(&state) {
                    let mut rest = pending.clone();
                    rest.retain(|it| *it != position);
                    stack.push((rest, next, expiries + expired));
                }
            }
        }
    }
    let (position, state) = furthest.expect("a history without replies is linearizable");
    let anomaly = if seen.len() > STATES_MAX { Anomaly::Undecided } else { Anomaly::Order };
    let Operation { request, outcome, start, end } = &history[position];
    let start = start.ms;
    let end = end.ms;
    let detail = format!("#{position} {request:?}, {start} to {end} ms, {outcome:?}, in {state:?}");
    Err(Violation { anomaly, detail })
}

/// Whether an operation has a reply to check, or may have had an effect. A transaction may always
/// abort.
fn matters(history: &[Operation], position: usize) -> bool {
    let Operation { request, outcome, .. } = &history[position];
    match (request, outcome) {
        (_, Outcome::Aborted | Outcome::Refused) => false,
        (Request::Command(command), Outcome::Unknown) => command.is_write(),
        (Request::Command(_) | Request::Exec { .. }, _) => true,
        (Request::Watch(_), _) => (position..history.len()).any(|later| {
            matches!(history[later].request, Request::Exec { watch, .. } if watch == position)
                && matters(history, later)
        }),
    }
}

#[cfg(test)]
mod tests;
