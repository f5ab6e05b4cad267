//! Which handlers get a message, by its subject.
//!
//! A request goes to the handler with the most specific [`Pattern`]; a tick goes to every matching
//! handler, in registration order. Most subjects are exact and take one lookup, without hashing or
//! allocation; patterns are tried sequentially.
//!
//! Pure. Invariant: `patterns` is sorted in matching order: by specificity for requests, by
//! registration for ticks.

use std::collections::BTreeMap;

use zmesh_protocol::pattern::{Pattern, Verb};

/// Identifies a registered handler. Ids increase in registration order and are never reused.
#[derive(Clone, Copy, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub struct HandlerId(u64);

/// A registry of handlers by verb and subject. `H` is the caller's handler type.
#[derive(Debug)]
pub struct Handlers<H> {
    requests: VerbTable<H>,
    ticks: VerbTable<H>,
    next_id: u64,
}

impl<H> Handlers<H> {
    /// A registry without handlers.
    pub fn new() -> Self {
        Self { requests: VerbTable::new(), ticks: VerbTable::new(), next_id: 1 }
    }

    /// Registers a handler.
    ///
    /// # Errors
    ///
    /// [`AlreadyRegistered`]: a request handler with the same pattern exists. Ticks allow any number of handlers.
    pub fn insert(
        &mut self,
        verb: Verb,
        pattern: Pattern,
        handler: H,
    ) -> Result<HandlerId, AlreadyRegistered> {
        let id = HandlerId(self.next_id);
        match verb {
            Verb::Request if self.requests.contains(&pattern) => {
                return Err(AlreadyRegistered { pattern: pattern.as_str().to_owned() });
            }
            Verb::Request => {
                let earlier =
                    |entry: &Entry<H>| entry.pattern.compare_specificity(&pattern).is_le();
                let position = self.requests.patterns.partition_point(earlier);
                self.requests.insert(position, Entry { id, pattern, handler });
            }
            Verb::Tick => {
                let position = self.ticks.patterns.len();
                self.ticks.insert(position, Entry { id, pattern, handler });
            }
        }
        self.next_id += 1;
        Ok(id)
    }

    /// Removes a handler. Returns `None` if it was already removed.
    ///
    /// Takes time linear in the number of handlers.
    pub fn remove(&mut self, id: HandlerId) -> Option<H> {
        self.requests.remove(id).or_else(|| self.ticks.remove(id))
    }

    /// The request handler for `subject`. An exact match wins, then the most specific wildcard
    /// pattern (the first difference from the left decides: a literal, then `*`, then `>`), then
    /// the earliest registered regular expression.
    pub fn request_handler(&self, subject: &str) -> Option<(HandlerId, &H)> {
        let exact = self.requests.exact(subject).first();
        let entry = exact.or_else(|| self.requests.matching(subject).next())?;
        Some((entry.id, &entry.handler))
    }

    /// All tick handlers for `subject`, in registration order.
    pub fn tick_handlers(&self, subject: &str) -> impl Iterator<Item = (HandlerId, &H)> {
        let mut exact = self.ticks.exact(subject);
        let mut patterns = &self.ticks.patterns[..];
        std::iter::from_fn(move || {
            loop {
                let is_earlier =
                    |pattern: &Entry<H>| exact.first().is_none_or(|it| pattern.id < it.id);
                if !patterns.first().is_some_and(is_earlier) {
                    return exact.split_off_first().map(|entry| (entry.id, &entry.handler));
                }
                let entry = patterns.split_off_first()?;
                if entry.pattern.matches(subject) {
                    return Some((entry.id, &entry.handler));
                }
            }
        })
    }

    /// Calls `each` with the handlers that get a message, in their order.
    #[inline]
    pub fn for_each_match(&self, verb: Verb, subject: &str, mut each: impl FnMut(HandlerId, &H)) {
        let each = |(id, handler)| each(id, handler);
        match verb {
            Verb::Request => self.request_handler(subject).into_iter().for_each(each),
            Verb::Tick => self.tick_handlers(subject).for_each(each),
        }
    }
}

impl<H> Default for Handlers<H> {
    fn default() -> Self {
        Self::new()
    }
}

/// Another request handler has the same pattern. Nothing was registered.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[error("a request handler for {pattern:?} is already registered")]
pub struct AlreadyRegistered {
    /// The pattern.
    pub pattern: String,
}

/// The handlers of one verb.
#[derive(Debug)]
struct VerbTable<H> {
    exact: BTreeMap<Box<str>, Vec<Entry<H>>>,
    patterns: Vec<Entry<H>>,
}

impl<H> VerbTable<H> {
    fn new() -> Self {
        Self { exact: BTreeMap::new(), patterns: Vec::new() }
    }

    /// Adds an entry. A wildcard or regex entry is inserted at `position` in `patterns`; an exact
    /// entry ignores `position`.
    fn insert(&mut self, position: usize, entry: Entry<H>) {
        if entry.pattern.is_exact() {
            self.exact.entry(entry.pattern.as_str().into()).or_default().push(entry)
        } else {
            self.patterns.insert(position, entry)
        }
    }

    fn remove(&mut self, id: HandlerId) -> Option<H> {
        if let Some(at) = self.patterns.iter().position(|entry| entry.id == id) {
            return Some(self.patterns.remove(at).handler);
        }
        let holds = |entries: &Vec<Entry<H>>| entries.iter().position(|entry| entry.id == id);
        let (entries, at) =
            self.exact.values_mut().find_map(|entries| holds(entries).map(|at| (entries, at)))?;
        let entry = entries.remove(at);
        if entries.is_empty() {
            self.exact.remove(entry.pattern.as_str());
        }
        Some(entry.handler)
    }

    fn contains(&self, pattern: &Pattern) -> bool {
        if pattern.is_exact() {
            self.exact.contains_key(pattern.as_str())
        } else {
            self.patterns.iter().any(|entry| entry.pattern == *pattern)
        }
    }

    fn exact(&self, subject: &str) -> &[Entry<H>] {
        self.exact.get(subject).map_or(&[], Vec::as_slice)
    }

    fn matching(&self, subject: &str) -> impl Iterator<Item = &Entry<H>> {
        self.patterns.iter().filter(move |entry| entry.pattern.matches(subject))
    }
}

#[derive(Debug)]
struct Entry<H> {
    id: HandlerId,
    pattern: Pattern,
    handler: H,
}

#[cfg(test)]
mod tests;
