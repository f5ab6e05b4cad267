//! Is there an order in which transactions over several keys could have done what their clients saw?
//!
//! Each key has a list that only grows, and each transaction sees whole lists and appends unique
//! elements. So the lists themselves tell in which order the elements came, and who saw what before
//! whom follows from that. Transactions that depend on each other in a circle have no order. This is
//! the method of Elle (Kingsbury and Alvaro, 2020); since a later transaction has to come later, it
//! asks for strict serializability.
//!
//! Pure.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;

/// What one transaction did and saw, all at one moment between its start and its end.
#[derive(Clone, Debug, Default, serde::Serialize)]
pub struct Transaction {
    /// The index of the client.
    pub client: usize,
    /// The whole list of a key, without what this transaction appended.
    pub reads: Vec<(usize, Vec<u64>)>,
    /// The keys and the elements appended to them.
    pub appends: Vec<(usize, u64)>,
    /// When the client sent it.
    pub start: u64,
    /// When it was answered; none if nobody knows whether, or when, it was done.
    pub end: Option<u64>,
}

/// Why one transaction comes before another.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Why {
    /// The other has appended after it to the list of this key.
    AppendedAfter(usize),
    /// The other has seen what it appended to this key.
    SeenBy(usize),
    /// It has not seen what the other appended to this key.
    Missed(usize),
    /// It was over when the other began.
    Earlier,
}

/// Checks that the transactions have an order, and says what contradicts it.
pub fn check(history: &[Transaction]) -> Result<(), String> {
    let lists = Lists::of(history)?;
    let mut graph = Graph::new(history.len());
    for (key, list) in &lists.0 {
        list.order_writers(*key, &mut graph);
    }
    for (reader, transaction) in history.iter().enumerate() {
        for (key, seen) in &transaction.reads {
            let list = &lists.0[key];
            if let Some(last) = seen.len().checked_sub(1) {
                graph.add(list.writers[last], reader, Why::SeenBy(*key));
            }
            match list.writers.get(seen.len()) {
                Some(next) => graph.add(reader, *next, Why::Missed(*key)),
                None => list.unseen.iter().for_each(|it| graph.add(reader, *it, Why::Missed(*key))),
            }
        }
    }
    graph.order_by_time(history);
    match graph.shortest_circle() {
        None => Ok(()),
        Some(circle) => Err(describe(history, &circle)),
    }
}

/// The list of each key, as far as anybody has seen it.
struct Lists(BTreeMap<usize, List>);

#[derive(Default)]
struct List {
    elements: Vec<u64>,
    /// Who appended each of them.
    writers: Vec<usize>,
    /// Who was told to have appended something that nobody has seen. It comes after the rest.
    unseen: Vec<usize>,
}

impl Lists {
    /// All reads of a key must agree, and show what was appended, each element once.
    fn of(history: &[Transaction]) -> Result<Self, String> {
        let mut lists: BTreeMap<usize, List> = BTreeMap::new();
        for (key, seen) in history.iter().flat_map(|it| &it.reads) {
            let list = lists.entry(*key).or_default();
            let common = seen.len().min(list.elements.len());
            if seen[..common] != list.elements[..common] {
                return Err(format!("list {key} is {:?} and {seen:?}", list.elements));
            }
            list.elements.extend(&seen[common..]);
        }
        let mut appended = BTreeMap::new();
        for (writer, transaction) in history.iter().enumerate() {
            for append in &transaction.appends {
                // What a history begins with may have come from one that is in it as unknown.
                appended.entry(*append).or_insert(writer);
            }
        }
        for (key, list) in &mut lists {
            for element in &list.elements {
                let writer = appended.remove(&(*key, *element));
                list.writers.push(writer.ok_or_else(|| {
                    format!("{element} is in list {key} twice, or nobody has appended it")
                })?);
            }
        }
        for ((key, _), writer) in appended {
            if history[writer].end.is_some() {
                lists.entry(key).or_default().unseen.push(writer);
            }
        }
        Ok(Self(lists))
    }
}

impl List {
    fn order_writers(&self, key: usize, graph: &mut Graph) {
        for pair in self.writers.windows(2) {
            graph.add(pair[0], pair[1], Why::AppendedAfter(key));
        }
        if let Some(last) = self.writers.last() {
            self.unseen.iter().for_each(|it| graph.add(*last, *it, Why::AppendedAfter(key)));
        }
    }
}

/// What comes before what. Behind the transactions there is a node for each moment at which one has
/// ended, so that time costs as many edges as there are transactions.
struct Graph {
    after: Vec<Vec<(usize, Why)>>,
}

impl Graph {
    fn new(transactions: usize) -> Self {
        Self { after: vec![Vec::new(); transactions] }
    }

    fn add(&mut self, one: usize, other: usize, why: Why) {
        if one != other {
            self.after[one].push((other, why));
        }
    }

    fn order_by_time(&mut self, history: &[Transaction]) {
        let ends = history.iter().enumerate().filter_map(|(at, it)| Some((it.end?, at)));
        let mut ends: Vec<(u64, usize)> = ends.collect();
        ends.sort_unstable();
        let first = self.after.len();
        self.after.resize(first + ends.len(), Vec::new());
        for (moment, (_, ended)) in ends.iter().enumerate() {
            self.add(*ended, first + moment, Why::Earlier);
            if moment > 0 {
                self.add(first + moment - 1, first + moment, Why::Earlier);
            }
        }
        for (at, transaction) in history.iter().enumerate() {
            let before = ends.partition_point(|(end, _)| *end < transaction.start);
            if let Some(moment) = before.checked_sub(1) {
                self.add(first + moment, at, Why::Earlier);
            }
        }
    }

    /// The shortest way from a node back to itself; none if all nodes have an order.
    fn shortest_circle(&self) -> Option<Vec<(usize, Why)>> {
        let left = self.without_order();
        let circles = left.iter().filter_map(|start| self.way_back(*start));
        circles.min_by_key(Vec::len)
    }

    /// What is left when whatever has nothing before it is taken away again and again.
    fn without_order(&self) -> Vec<usize> {
        let mut before = vec![0_usize; self.after.len()];
        self.after.iter().flatten().for_each(|(to, _)| before[*to] += 1);
        let mut free: Vec<usize> = (0..before.len()).filter(|at| before[*at] == 0).collect();
        while let Some(at) = free.pop() {
            for (to, _) in &self.after[at] {
                before[*to] -= 1;
                if before[*to] == 0 {
                    free.push(*to);
                }
            }
        }
        (0..before.len()).filter(|at| before[*at] > 0).collect()
    }

    fn way_back(&self, start: usize) -> Option<Vec<(usize, Why)>> {
        let mut came_from: BTreeMap<usize, (usize, Why)> = BTreeMap::new();
        let mut next = VecDeque::from([start]);
        while let Some(at) = next.pop_front() {
            for (to, why) in &self.after[at] {
                if came_from.contains_key(to) {
                    continue;
                }
                came_from.insert(*to, (at, *why));
                if *to != start {
                    next.push_back(*to);
                    continue;
                }
                let mut circle = vec![came_from[&start]];
                while let Some((at, _)) = circle.last().filter(|(at, _)| *at != start) {
                    circle.push(came_from[at]);
                }
                circle.reverse();
                return Some(circle);
            }
        }
        None
    }
}

impl fmt::Display for Why {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::AppendedAfter(key) => write!(out, "the next has appended after it to {key}"),
            Self::SeenBy(key) => write!(out, "the next has seen what it appended to {key}"),
            Self::Missed(key) => write!(out, "it has not seen what the next appended to {key}"),
            Self::Earlier => write!(out, "it was over when the next began"),
        }
    }
}

/// Each transaction of a circle, and why it comes before the next.
fn describe(history: &[Transaction], circle: &[(usize, Why)]) -> String {
    let lines = circle.iter().filter_map(|(at, why)| {
        let transaction = serde_json::to_string(history.get(*at)?).expect("json");
        Some(format!("\n{transaction}: {why}"))
    });
    format!("transactions have no order:{}", lines.collect::<String>())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scale;

    const KEYS: usize = 3;

    fn transaction(
        (start, end): (u64, u64),
        reads: &[(usize, &[u64])],
        appends: &[(usize, u64)],
    ) -> Transaction {
        let reads = reads.iter().map(|(key, seen)| (*key, seen.to_vec())).collect();
        Transaction { client: 0, reads, appends: appends.to_vec(), start, end: Some(end) }
    }

    fn unknown(transaction: Transaction) -> Transaction {
        Transaction { end: None, ..transaction }
    }

    /// What clients may see; each with the reason as its name.
    #[test]
    fn good_histories_have_an_order() {
        let t = transaction;
        for (name, history) in [
            ("nothing", vec![]),
            ("one after the other", vec![t((0, 1), &[], &[(0, 1)]), t((2, 3), &[(0, &[1])], &[])]),
            ("overlapping", vec![t((0, 5), &[], &[(0, 1)]), t((1, 2), &[(0, &[])], &[])]),
            (
                "an unknown one that was done later",
                vec![
                    unknown(t((0, 1), &[], &[(0, 1), (1, 2)])),
                    t((2, 3), &[(0, &[]), (1, &[])], &[]),
                    t((4, 5), &[(0, &[1]), (1, &[2])], &[]),
                ],
            ),
            (
                "an unknown one that was not done",
                vec![unknown(t((0, 1), &[], &[(0, 1)])), t((2, 3), &[(0, &[])], &[])],
            ),
            (
                "sees what was there before its own",
                vec![t((0, 1), &[(0, &[])], &[(0, 1)]), t((2, 3), &[(0, &[1])], &[(0, 2)])],
            ),
        ] {
            assert_eq!(check(&history), Ok(()), "{name}");
        }
    }

    /// What clients may not see, and a part of what is said about it.
    #[test]
    fn bad_histories_have_none() {
        let t = transaction;
        for (name, history, said) in [
            ("lost", vec![t((0, 1), &[], &[(0, 1)]), t((2, 3), &[(0, &[])], &[])], "not seen"),
            ("from nowhere", vec![t((0, 1), &[(0, &[9])], &[])], "nobody has appended"),
            ("twice", vec![t((0, 1), &[], &[(0, 1)]), t((2, 3), &[(0, &[1, 1])], &[])], "twice"),
            (
                "an element that has gone again",
                vec![
                    t((0, 9), &[], &[(0, 1)]),
                    t((0, 9), &[], &[(0, 2)]),
                    t((0, 9), &[(0, &[1])], &[]),
                    t((0, 9), &[(0, &[2])], &[]),
                ],
                "list 0 is",
            ),
            (
                "half of a transaction",
                vec![t((0, 9), &[], &[(0, 1), (1, 2)]), t((0, 9), &[(0, &[1]), (1, &[])], &[])],
                "no order",
            ),
            (
                "two that have not seen each other",
                vec![t((0, 9), &[(0, &[])], &[(1, 1)]), t((0, 9), &[(1, &[])], &[(0, 2)])],
                "no order",
            ),
            (
                "two readers that saw two transactions in two orders",
                vec![
                    t((0, 9), &[], &[(0, 1)]),
                    t((0, 9), &[], &[(1, 2)]),
                    t((0, 9), &[(0, &[1]), (1, &[])], &[]),
                    t((0, 9), &[(0, &[]), (1, &[2])], &[]),
                ],
                "no order",
            ),
        ] {
            let found = check(&history).expect_err(name);
            assert!(found.contains(said), "{name}: {found}");
        }
    }

    /// What can go wrong with one transaction of a history.
    #[derive(Clone, Copy, Debug, PartialEq)]
    enum Mistake {
        Half,
        Lost,
        Stale,
        Twice,
    }

    /// What clients see of a store that does one transaction after the other, but for one.
    fn live(seed: u64, mistake: Option<Mistake>) -> Vec<Transaction> {
        let mut rng = fastrand::Rng::with_seed(seed);
        let mut lists: [Vec<u64>; KEYS] = Default::default();
        let mut before = lists.clone();
        let mut history = Vec::new();
        for number in 0..100_u64 {
            let wrong = mistake.filter(|_| number == 50);
            let at = 100 + number * 10;
            let read = if wrong == Some(Mistake::Stale) { &before } else { &lists };
            let reads = (0..KEYS).filter(|_| wrong.is_some() || rng.bool());
            let reads = reads.map(|key| (key, read[key].clone())).collect();
            let appends = (0..KEYS).filter(|_| wrong.is_some() || rng.u8(..3) == 0);
            let appends: Vec<(usize, u64)> = appends.map(|key| (key, number)).collect();
            if number == 30 {
                before.clone_from(&lists);
            }
            let done = match wrong {
                Some(Mistake::Half) => &appends[1..],
                Some(Mistake::Lost) => &[],
                Some(Mistake::Stale | Mistake::Twice) | None => &appends[..],
            };
            for (key, element) in done {
                lists[*key].push(*element);
                if wrong == Some(Mistake::Twice) {
                    lists[*key].push(*element);
                }
            }
            // A few others at the same time, and some of which nobody knows what became of them.
            let (start, end) = (at - rng.u64(..20), at + rng.u64(1..20));
            let end = (wrong.is_some() || rng.u8(..20) > 0).then_some(end);
            history.push(Transaction { client: 0, reads, appends, start, end });
        }
        let reads = lists.into_iter().enumerate().collect();
        history.push(Transaction { reads, start: 9_999, end: Some(10_000), ..Default::default() });
        history
    }

    #[test]
    fn one_mistake_among_a_hundred_transactions_is_found() {
        for seed in 0..scale(10, 200) {
            assert_eq!(check(&live(seed, None)), Ok(()), "seed {seed}");
            for mistake in [Mistake::Half, Mistake::Lost, Mistake::Stale, Mistake::Twice] {
                assert!(check(&live(seed, Some(mistake))).is_err(), "seed {seed}: {mistake:?}");
            }
        }
    }
}
