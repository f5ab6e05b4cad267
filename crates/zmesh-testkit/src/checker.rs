//! A linearizability checker for register histories.
//!
//! It uses the backtracking search of Wing and Gong (1993) with Lowe's memoization of visited
//! states (2017). Linearizability is a local property, so each key is checked separately.

use std::collections::{HashMap, HashSet};

use serde::Serialize;

/// The step limit of a search.
const STEPS_MAX: u64 = 20_000_000;
/// The memory limit for visited states, in 8-byte words: 512 MiB.
const WORDS_MAX: usize = 64 << 20;

/// An operation on one register. Values are unique, so a read identifies the write it observed.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Action {
    /// A read and its result.
    Read(Option<u64>),
    /// A SET, or a CLEAR if the value is `None`.
    Write(Option<u64>),
}

/// One operation of a history. Times are nanoseconds on one clock.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Operation {
    /// The index of the client.
    pub client: usize,
    /// The index of the register.
    pub key: usize,
    /// What the client did.
    pub action: Action,
    /// When the client sent the operation.
    pub start: u64,
    /// When the response arrived. `None` if the outcome is unknown.
    pub end: Option<u64>,
}

impl Operation {
    fn seen(&self) -> Option<Option<u64>> {
        match self.action {
            Action::Read(value) => Some(value),
            Action::Write(_) => None,
        }
    }

    fn written(&self) -> Option<Option<u64>> {
        match self.action {
            Action::Read(_) => None,
            Action::Write(value) => Some(value),
        }
    }
}

/// The result of [`check`].
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Verdict {
    /// A valid linearization exists.
    Linearizable,
    /// No valid linearization exists.
    NotLinearizable,
    /// The search exceeded its limits. A test must not treat this as a pass.
    Unknown,
}

/// Searches for a linearization of the operations on one key.
pub fn check(operations: &[Operation]) -> Verdict {
    let seen: HashSet<Option<u64>> = operations.iter().filter_map(Operation::seen).collect();
    // Drop unanswered writes that no read observed. They can always be ordered last, and would only
    // slow the search.
    let counts =
        |it: &&Operation| it.end.is_some() || it.written().is_some_and(|it| seen.contains(&it));
    let mut operations: Vec<Operation> = operations.iter().filter(counts).copied().collect();
    operations.sort_by_key(|operation| operation.start);
    Search::new(&operations).run(WORDS_MAX)
}

struct Search<'a> {
    operations: &'a [Operation],
    /// A bitset of the operations linearized so far, and the resulting register value.
    done: Vec<u64>,
    value: Option<u64>,
    /// The number of answered operations not yet linearized.
    left: usize,
    /// The number of reads of each value not yet linearized.
    reads: HashMap<u64, usize>,
    /// The linearization so far, with the register value before each operation.
    order: Vec<(usize, Option<u64>)>,
    seen: HashSet<VisitedState>,
    words: usize,
}

/// A visited state: the number of leading full words of `done`, the following words up to the last
/// nonzero one, and the register value.
type VisitedState = (usize, Vec<u64>, Option<u64>);

impl<'a> Search<'a> {
    fn new(operations: &'a [Operation]) -> Self {
        let left = operations.iter().filter(|operation| operation.end.is_some()).count();
        let done = vec![0; operations.len().div_ceil(64)];
        let mut reads = HashMap::new();
        for value in operations.iter().filter_map(Operation::seen).flatten() {
            *reads.entry(value).or_default() += 1;
        }
        let order = Vec::new();
        let seen = HashSet::new();
        Self { operations, done, value: None, left, reads, order, seen, words: 0 }
    }

    fn run(mut self, words_max: usize) -> Verdict {
        let mut from = 0;
        for _ in 0..STEPS_MAX {
            if self.left == 0 {
                return Verdict::Linearizable;
            }
            if self.words > words_max {
                return Verdict::Unknown;
            }
            from = if self.advance(from) {
                0
            } else {
                match self.backtrack() {
                    Some(undone) => undone + 1,
                    None => return Verdict::NotLinearizable,
                }
            };
        }
        Verdict::Unknown
    }

    /// Linearizes the first candidate at or after `from` that is valid and leads to an unvisited
    /// state.
    fn advance(&mut self, from: usize) -> bool {
        let candidates = self.candidates();
        candidates.into_iter().filter(|at| *at >= from).any(|at| self.take(at))
    }

    /// Returns the operations worth trying next. The pruning is safe: if the current order can be
    /// completed at all, it can be completed starting with one of these.
    fn candidates(&self) -> Vec<usize> {
        // An operation cannot precede one that ended before it started. Operations are sorted by
        // start time.
        let mut bound = u64::MAX;
        let open = self.undone().map(|at| (at, self.operations[at])).take_while(|(_, it)| {
            let is_open = it.start <= bound;
            bound = bound.min(it.end.unwrap_or(u64::MAX));
            is_open
        });
        let open: Vec<(usize, Operation)> = open.collect();
        let reader = |value| open.iter().find(|(_, it)| it.seen() == Some(value));
        // A matching read can be linearized immediately, since it does not affect other operations.
        if let Some((at, _)) = reader(self.value) {
            return vec![*at];
        }
        // An unanswered write is needed only directly before a read of its value. If several write
        // the same value, trying the first is enough.
        let mut unanswered = HashSet::new();
        let is_needed = |(_, it): &&(usize, Operation)| {
            let is_read = |value| reader(value).is_some() && unanswered.insert(value);
            it.end.is_some() || it.written().is_some_and(is_read)
        };
        open.iter().filter(is_needed).map(|(at, _)| *at).collect()
    }

    fn undone(&self) -> impl Iterator<Item = usize> {
        let words = self.done.iter().enumerate().filter(|(_, word)| **word != u64::MAX);
        let undone = words.flat_map(|(place, word)| {
            (0..64).filter(move |bit| word >> bit & 1 == 0).map(move |bit| place * 64 + bit)
        });
        undone.take_while(|at| *at < self.operations.len())
    }

    fn take(&mut self, at: usize) -> bool {
        let value = match self.operations[at].action {
            Action::Read(seen) if seen != self.value => return false,
            Action::Read(seen) => seen,
            // Values are unique, so the current value must not be overwritten while a remaining
            // read still has to observe it.
            Action::Write(_) if self.value.is_some_and(|it| self.has_pending_read(it)) => {
                return false;
            }
            Action::Write(value) => value,
        };
        self.done[at / 64] ^= 1 << (at % 64);
        if !self.is_new(value) {
            self.done[at / 64] ^= 1 << (at % 64);
            return false;
        }
        self.count_read(at, |reads| *reads -= 1);
        self.order.push((at, self.value));
        self.value = value;
        self.left -= usize::from(self.operations[at].end.is_some());
        true
    }

    fn has_pending_read(&self, value: u64) -> bool {
        self.reads.get(&value).is_some_and(|reads| *reads > 0)
    }

    fn count_read(&mut self, at: usize, count: impl FnOnce(&mut usize)) {
        let value = self.operations[at].seen().flatten();
        if let Some(reads) = value.and_then(|value| self.reads.get_mut(&value)) {
            count(reads);
        }
    }

    /// Marks the current state as visited, and returns whether it was new.
    fn is_new(&mut self, value: Option<u64>) -> bool {
        let full = self.done.iter().take_while(|word| **word == u64::MAX).count();
        let last = self.done.iter().rposition(|word| *word != 0).map_or(full, |last| last + 1);
        let words = self.done[full..last.max(full)].to_vec();
        // The constant is the overhead per set entry.
        self.words += words.len() + 8;
        self.seen.insert((full, words, value))
    }

    /// Backtracks by one operation.
    fn backtrack(&mut self) -> Option<usize> {
        let (at, value) = self.order.pop()?;
        self.count_read(at, |reads| *reads += 1);
        self.done[at / 64] ^= 1 << (at % 64);
        self.value = value;
        self.left += usize::from(self.operations[at].end.is_some());
        Some(at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scale;

    fn operation(start: u64, end: impl Into<Option<u64>>, action: Action) -> Operation {
        Operation { client: 0, key: 0, action, start, end: end.into() }
    }

    fn verdict(operations: &[(u64, Option<u64>, Action)]) -> Verdict {
        let operations =
            operations.iter().map(|(start, end, action)| operation(*start, *end, *action));
        check(&operations.collect::<Vec<_>>())
    }

    use Action::{Read, Write};
    use Verdict::{Linearizable, NotLinearizable};

    /// Known valid and invalid histories, each named after the case it covers.
    #[test]
    fn known_histories_get_the_expected_verdict() {
        let write = |value, start, end| (start, Some(end), Write(Some(value)));
        let read = |value, start, end| (start, Some(end), Read(value));
        let lost = |value, start| (start, None, Write(Some(value)));
        for (name, expected, history) in [
            ("empty", Linearizable, vec![]),
            ("empty at first", Linearizable, vec![read(None, 0, 1)]),
            ("sequential", Linearizable, vec![write(1, 0, 1), read(Some(1), 2, 3)]),
            ("stale", NotLinearizable, vec![write(1, 0, 1), write(2, 2, 3), read(Some(1), 4, 5)]),
            ("lost", NotLinearizable, vec![write(1, 0, 1), read(None, 2, 3)]),
            ("never written", NotLinearizable, vec![read(Some(9), 0, 1)]),
            ("before it was written", NotLinearizable, vec![read(Some(1), 0, 1), write(1, 2, 3)]),
            ("overlapping, seen", Linearizable, vec![write(1, 0, 5), read(Some(1), 1, 2)]),
            ("overlapping, not seen", Linearizable, vec![write(1, 0, 5), read(None, 1, 2)]),
            (
                "seen, then not",
                NotLinearizable,
                vec![write(1, 0, 9), read(Some(1), 1, 2), read(None, 3, 4)],
            ),
            ("an unknown write never seen", Linearizable, vec![lost(1, 0), read(None, 5, 6)]),
            ("an unknown write seen late", Linearizable, vec![lost(1, 0), read(Some(1), 50, 60)]),
            (
                "an unknown write applied twice",
                NotLinearizable,
                vec![lost(1, 0), read(Some(1), 1, 2), write(2, 3, 4), read(Some(1), 5, 6)],
            ),
            (
                "two readers that disagree on an order",
                NotLinearizable,
                vec![write(1, 0, 9), write(2, 0, 9), read(Some(1), 10, 11), read(Some(2), 12, 13)],
            ),
            (
                "a clear without effect",
                NotLinearizable,
                vec![write(1, 0, 1), (2, Some(3), Write(None)), read(Some(1), 4, 5)],
            ),
        ] {
            assert_eq!(verdict(&history), expected, "{name}");
        }
    }

    /// Thirty concurrent writes have too many orders to fit in memory. The search must terminate
    /// with `Unknown`.
    #[test]
    fn oversized_search_returns_unknown() {
        let write = |value| operation(0, 1_000, Write(Some(value)));
        let mut history: Vec<_> = (0..30).map(write).collect();
        history.push(operation(2_000, 2_001, Read(Some(99))));
        assert_eq!(Search::new(&history).run(1 << 20), Verdict::Unknown);
    }

    /// Each clear may have taken effect at any time, or never. An exhaustive search would take
    /// minutes.
    #[test]
    fn unanswered_clears_are_cheap() {
        let mut history = vec![operation(0, None, Write(None)); 30];
        for value in 1..=1_000 {
            let at = value * 10;
            history.push(operation(at, at + 1, Write(Some(value))));
            history.push(operation(at + 2, at + 3, Read(Some(value).filter(|it| *it <= 970))));
        }
        assert_eq!(check(&history), Linearizable);
        history.remove(0);
        assert_eq!(check(&history), NotLinearizable, "one clear too few");
    }

    /// Whether the operations are linearizable, by brute force.
    fn has_order(value: Option<u64>, left: &[Operation]) -> bool {
        let may_be_next = |it: &Operation| {
            it.seen().is_none_or(|seen| seen == value)
                && left.iter().all(|other| other.end.is_none_or(|end| it.start <= end))
        };
        left.iter().all(|it| it.end.is_none())
            || left.iter().enumerate().filter(|(_, it)| may_be_next(it)).any(|(at, it)| {
                has_order(it.written().unwrap_or(value), &[&left[..at], &left[at + 1..]].concat())
            })
    }

    /// Pruning must not change any verdict.
    #[test]
    fn verdicts_match_brute_force_on_short_histories() {
        let mut rng = fastrand::Rng::with_seed(1);
        let mut good = 0;
        let histories = scale(1_000, 20_000);
        for _ in 0..histories {
            let draw = |number| {
                let start = rng.u64(..20);
                let any = rng.u64(..7);
                let actions = [Read(None), Read(Some(any)), Write(None), Write(Some(number))];
                let action = actions[rng.usize(..4)];
                let is_answered = matches!(action, Read(_)) || rng.bool();
                operation(start, is_answered.then_some(start + rng.u64(..6)), action)
            };
            let history: Vec<_> = (0..7).map(draw).collect();
            let expected = if has_order(None, &history) { Linearizable } else { NotLinearizable };
            assert_eq!(check(&history), expected, "{history:?}");
            good += usize::from(expected == Linearizable);
        }
        assert!((histories / 10..histories * 9 / 10).contains(&good), "{good}");
    }

    /// A history of a correct register always passes, however the clients overlap. Adding one stale
    /// read always makes it fail.
    #[test]
    fn histories_of_a_register_are_linearizable_until_one_read_is_falsified() {
        for seed in 0..scale(20, 200) {
            let mut rng = fastrand::Rng::with_seed(seed);
            let mut value = None;
            let mut history = Vec::new();
            // Keep it short: proving non-linearizability requires exhausting the search.
            for point in 0..60_u64 {
                let action = match rng.u8(0..10) {
                    0..5 => Read(value),
                    5..9 => Write(Some(point)),
                    _ => Write(None),
                };
                if let Write(written) = action {
                    value = written;
                }
                // Overlap with a few other operations.
                let at = 100 + point * 10;
                let start = at - rng.u64(0..20);
                let end = at + rng.u64(1..20);
                let is_unknown = matches!(action, Write(_)) && rng.u8(0..30) == 0;
                history.push(operation(start, (!is_unknown).then_some(end), action));
            }
            assert_eq!(check(&history), Linearizable, "seed {seed}");
            let old = history.iter().find_map(|operation| match operation.action {
                Write(Some(value)) if operation.end.is_some() => Some(value),
                Read(_) | Write(_) => None,
            });
            history.push(operation(10_000, 10_001, Write(Some(77_777))));
            history.push(operation(10_002, 10_003, Read(old)));
            assert_eq!(check(&history), NotLinearizable, "seed {seed}");
        }
    }
}
