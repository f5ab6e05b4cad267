//! A strict serializability checker for multi-key transactions.
//!
//! Each key holds an append-only list, and each transaction reads whole lists and appends unique
//! elements. The lists therefore reveal the version order, from which the dependencies between
//! transactions follow. A dependency cycle means that no serial order exists. This is the method of
//! Elle (Kingsbury and Alvaro, 2020). Real-time edges make the check strict.
//!
//! Pure.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;

/// The reads and appends of one transaction, which take effect atomically between its start and
/// end.
#[derive(Clone, Debug, Default, serde::Serialize)]
pub struct Transaction {
    /// The index of the client.
    pub client: usize,
    /// Each key that was read and its whole list, excluding this transaction's own append.
    pub reads: Vec<(usize, Vec<u64>)>,
    /// The keys and the elements appended to them.
    pub appends: Vec<(usize, u64)>,
    /// When the client sent the transaction.
    pub start: u64,
    /// When the response arrived. `None` if the outcome is unknown.
    pub end: Option<u64>,
}

/// The reason why a transaction A must precede a transaction B.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Dependency {
    /// Write-write: B appended to this key after A.
    AppendedAfter(usize),
    /// Write-read: B read A's append to this key.
    SeenBy(usize),
    /// Read-write: A did not see B's append to this key.
    Missed(usize),
    /// Real time: A ended before B started.
    Earlier,
}

/// Checks that the history is strictly serializable. The error describes the anomaly.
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
                graph.add(list.writers[last], reader, Dependency::SeenBy(*key));
            }
            match list.writers.get(seen.len()) {
                Some(next) => graph.add(reader, *next, Dependency::Missed(*key)),
                None => list
                    .unseen
                    .iter()
                    .for_each(|it| graph.add(reader, *it, Dependency::Missed(*key))),
            }
        }
    }
    graph.order_by_time(history);
    match graph.shortest_cycle() {
        None => Ok(()),
        Some(cycle) => Err(describe(history, &cycle)),
    }
}

/// The longest observed list of each key.
struct Lists(BTreeMap<usize, List>);

#[derive(Default)]
struct List {
    elements: Vec<u64>,
    /// The transaction that appended each element.
    writers: Vec<usize>,
    /// Acknowledged transactions whose append no read observed. They are ordered after the rest.
    unseen: Vec<usize>,
}

impl Lists {
    /// Checks that all reads of a key agree, and contain only appended elements, each once.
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
                // Keep the first writer: an element of the initial state may also appear in a
                // transaction with an unknown outcome.
                appended.entry(*append).or_insert(writer);
            }
        }
        for (key, list) in &mut lists {
            for element in &list.elements {
                let writer = appended.remove(&(*key, *element));
                list.writers.push(writer.ok_or_else(|| {
                    format!("{element} is in list {key} twice, or was never appended")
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
            graph.add(pair[0], pair[1], Dependency::AppendedAfter(key));
        }
        if let Some(last) = self.writers.last() {
            self.unseen.iter().for_each(|it| graph.add(*last, *it, Dependency::AppendedAfter(key)));
        }
    }
}

/// The dependency graph. After the transaction nodes there is one node per end time, so that
/// real-time order needs only a linear number of edges.
struct Graph {
    after: Vec<Vec<(usize, Dependency)>>,
}

impl Graph {
    fn new(transactions: usize) -> Self {
        Self { after: vec![Vec::new(); transactions] }
    }

    fn add(&mut self, one: usize, other: usize, why: Dependency) {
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
            self.add(*ended, first + moment, Dependency::Earlier);
            if moment > 0 {
                self.add(first + moment - 1, first + moment, Dependency::Earlier);
            }
        }
        for (at, transaction) in history.iter().enumerate() {
            let before = ends.partition_point(|(end, _)| *end < transaction.start);
            if let Some(moment) = before.checked_sub(1) {
                self.add(first + moment, at, Dependency::Earlier);
            }
        }
    }

    /// The shortest cycle, or `None` if the graph is acyclic.
    fn shortest_cycle(&self) -> Option<Vec<(usize, Dependency)>> {
        let left = self.unsortable_nodes();
        let cycles = left.iter().filter_map(|start| self.cycle_through(*start));
        cycles.min_by_key(Vec::len)
    }

    /// The nodes that remain after repeatedly removing those without incoming edges.
    fn unsortable_nodes(&self) -> Vec<usize> {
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

    fn cycle_through(&self, start: usize) -> Option<Vec<(usize, Dependency)>> {
        let mut came_from: BTreeMap<usize, (usize, Dependency)> = BTreeMap::new();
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
                let mut cycle = vec![came_from[&start]];
                while let Some((at, _)) = cycle.last().filter(|(at, _)| *at != start) {
                    cycle.push(came_from[at]);
                }
                cycle.reverse();
                return Some(cycle);
            }
        }
        None
    }
}

impl fmt::Display for Dependency {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::AppendedAfter(key) => write!(out, "the next appended after it to {key}"),
            Self::SeenBy(key) => write!(out, "the next read what it appended to {key}"),
            Self::Missed(key) => write!(out, "it missed what the next appended to {key}"),
            Self::Earlier => write!(out, "it ended before the next started"),
        }
    }
}

/// Lists each transaction of a cycle, and why it precedes the next.
fn describe(history: &[Transaction], cycle: &[(usize, Dependency)]) -> String {
    let lines = cycle.iter().filter_map(|(at, why)| {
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

    /// Valid histories, each named after the case it covers.
    #[test]
    fn valid_histories_are_accepted() {
        let t = transaction;
        for (name, history) in [
            ("empty", vec![]),
            ("sequential", vec![t((0, 1), &[], &[(0, 1)]), t((2, 3), &[(0, &[1])], &[])]),
            ("overlapping", vec![t((0, 5), &[], &[(0, 1)]), t((1, 2), &[(0, &[])], &[])]),
            (
                "an unknown transaction that was applied later",
                vec![
                    unknown(t((0, 1), &[], &[(0, 1), (1, 2)])),
                    t((2, 3), &[(0, &[]), (1, &[])], &[]),
                    t((4, 5), &[(0, &[1]), (1, &[2])], &[]),
                ],
            ),
            (
                "an unknown transaction that was not applied",
                vec![unknown(t((0, 1), &[], &[(0, 1)])), t((2, 3), &[(0, &[])], &[])],
            ),
            (
                "a read excludes the transaction's own append",
                vec![t((0, 1), &[(0, &[])], &[(0, 1)]), t((2, 3), &[(0, &[1])], &[(0, 2)])],
            ),
        ] {
            assert_eq!(check(&history), Ok(()), "{name}");
        }
    }

    /// Invalid histories, each with a fragment of the expected error.
    #[test]
    fn invalid_histories_are_rejected() {
        let t = transaction;
        for (name, history, fragment) in [
            ("lost", vec![t((0, 1), &[], &[(0, 1)]), t((2, 3), &[(0, &[])], &[])], "missed"),
            ("never written", vec![t((0, 1), &[(0, &[9])], &[])], "never appended"),
            ("twice", vec![t((0, 1), &[], &[(0, 1)]), t((2, 3), &[(0, &[1, 1])], &[])], "twice"),
            (
                "an element that disappeared",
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
                "write skew",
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
            assert!(found.contains(fragment), "{name}: {found}");
        }
    }

    /// An anomaly injected into one transaction of a history.
    #[derive(Clone, Copy, Debug, PartialEq)]
    enum Mistake {
        Half,
        Lost,
        Stale,
        Twice,
    }

    /// Generates the history of a serial store, with `mistake` injected into one transaction.
    fn generate(seed: u64, mistake: Option<Mistake>) -> Vec<Transaction> {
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
            // Overlap with a few other transactions, and leave some outcomes unknown.
            let start = at - rng.u64(..20);
            let end = at + rng.u64(1..20);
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
            assert_eq!(check(&generate(seed, None)), Ok(()), "seed {seed}");
            for mistake in [Mistake::Half, Mistake::Lost, Mistake::Stale, Mistake::Twice] {
                assert!(check(&generate(seed, Some(mistake))).is_err(), "seed {seed}: {mistake:?}");
            }
        }
    }
}
