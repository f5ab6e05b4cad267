//! Routes subjects to handlers.
//!
//! Handlers are registered by [`Pattern`]: an exact subject, a NATS-style wildcard pattern, or a
//! regular expression. A request goes to the most specific handler; a tick goes to every matching
//! handler, in registration order. Most subjects are exact and take one lookup, without hashing or
//! allocation; patterns are tried sequentially.
//!
//! System subjects (starting with `_`) match only patterns whose first word is literal, so that a
//! handler for `>` does not receive them by accident.
//!
//! Pure. Invariant: `patterns` is sorted in matching order: by specificity for requests, by
//! registration for ticks.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use regex::{Regex, RegexBuilder};

use crate::subject::{InvalidSubject, SUBJECT_BYTES_MAX, Subject};

/// Maximum length of a regular expression.
pub const REGEX_BYTES_MAX: usize = 1_024;
/// Maximum size of a compiled regular expression.
const REGEX_COMPILED_BYTES_MAX: usize = 1 << 20;
/// Maximum nesting depth of a regular expression.
const REGEX_NEST_MAX: u32 = 50;

/// The set of subjects that a handler receives.
///
/// - `math.sum` matches only that subject.
/// - `*` as a word matches any one word: `math.*` matches `math.sum`, not `math.sum.fast`.
/// - `>` as the last word matches one or more words: `math.>` matches both.
/// - [`Pattern::regex`] matches anywhere in the subject unless anchored with `^` and `$`.
///
/// # Examples
///
/// ```
/// use zmesh_protocol::pattern::Pattern;
///
/// let pattern = Pattern::new("metrics.*.cpu")?;
/// assert!(pattern.matches("metrics.alpha.cpu"));
/// assert!(!pattern.matches("metrics.cpu"));
/// # Ok::<(), zmesh_protocol::pattern::InvalidPattern>(())
/// ```
#[derive(Clone, Debug)]
pub struct Pattern {
    text: Box<str>,
    matcher: Matcher,
}

impl Pattern {
    /// An exact subject, or a pattern with `*` and `>`.
    ///
    /// # Errors
    ///
    /// [`InvalidPattern`] describes the problem.
    pub fn new(text: &str) -> Result<Self, InvalidPattern> {
        if text.len() > SUBJECT_BYTES_MAX {
            return Err(InvalidSubject::Length { bytes: text.len() }.into());
        }
        let count = text.split('.').count();
        let words: Vec<Word> = text
            .split('.')
            .enumerate()
            .map(|(index, word)| Word::parse(word, index + 1 == count))
            .collect::<Result<_, _>>()?;
        let is_exact = words.iter().all(|word| matches!(word, Word::Exactly(_)));
        let matcher = if is_exact { Matcher::Exact } else { Matcher::Words(words) };
        Ok(Self { text: text.into(), matcher })
    }

    /// A regular expression in the syntax of the `regex` crate, which matches in linear time.
    ///
    /// # Errors
    ///
    /// [`InvalidPattern::Regex`] when it cannot be parsed or is too large.
    pub fn regex(expression: &str) -> Result<Self, InvalidPattern> {
        if expression.len() > REGEX_BYTES_MAX {
            return Err(InvalidPattern::RegexLength { bytes: expression.len() });
        }
        let regex = RegexBuilder::new(expression)
            .size_limit(REGEX_COMPILED_BYTES_MAX)
            .dfa_size_limit(REGEX_COMPILED_BYTES_MAX)
            .nest_limit(REGEX_NEST_MAX)
            .build()?;
        Ok(Self { text: expression.into(), matcher: Matcher::Regex(regex) })
    }

    /// The pattern as it was written.
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// Whether the pattern matches exactly one subject.
    pub const fn is_exact(&self) -> bool {
        matches!(self.matcher, Matcher::Exact)
    }

    /// Whether `subject` matches.
    pub fn matches(&self, subject: &str) -> bool {
        match &self.matcher {
            Matcher::Exact => *self.text == *subject,
            Matcher::Regex(regex) => !subject.starts_with('_') && regex.is_match(subject),
            Matcher::Words(words) => words_match(words, subject),
        }
    }

    /// Orders by specificity, most specific first: exact subjects, then wildcard patterns, then
    /// regular expressions. Wildcard patterns compare word by word from the left: a literal, then
    /// `*`, then `>`. Two different wildcard patterns that match the same subject never tie.
    fn compare_specificity(&self, other: &Self) -> Ordering {
        match (&self.matcher, &other.matcher) {
            (Matcher::Words(a), Matcher::Words(b)) => {
                a.iter().map(Word::rank).cmp(b.iter().map(Word::rank))
            }
            (a, b) => a.rank().cmp(&b.rank()),
        }
    }
}

/// Two patterns are equal if they have the same text and the same syntax.
impl PartialEq for Pattern {
    fn eq(&self, other: &Self) -> bool {
        self.text == other.text && self.matcher.rank() == other.matcher.rank()
    }
}

impl Eq for Pattern {}

/// Why a string is not a valid pattern.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidPattern {
    /// The expression cannot be parsed, or is too large when compiled.
    #[error("invalid regular expression: {0}")]
    Regex(#[from] regex::Error),
    /// The expression is too long.
    #[error("a regular expression of {bytes} bytes is over the limit of {REGEX_BYTES_MAX}")]
    RegexLength {
        /// The length of the expression.
        bytes: usize,
    },
    /// A literal part of the pattern is not valid in a subject.
    #[error(transparent)]
    Subject(#[from] InvalidSubject),
    /// `*` or `>` is part of a word, or `>` is not the last word.
    #[error("a wildcard must be a whole word, and '>' the last one, not {word:?}")]
    Wildcard {
        /// The word with the wildcard.
        word: String,
    },
}

/// What a handler is registered for.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub enum Verb {
    /// Requests, which expect a reply.
    Request,
    /// Ticks, which are one-way.
    Tick,
}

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
                return Err(AlreadyRegistered { pattern: pattern.text.into() });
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
        let mut exact = self.ticks.exact(subject).iter().peekable();
        let mut matching = self.ticks.matching(subject).peekable();
        std::iter::from_fn(move || {
            let entry = match (exact.peek(), matching.peek()) {
                (Some(a), Some(b)) if a.id < b.id => exact.next(),
                (Some(_), None) => exact.next(),
                (Some(_) | None, Some(_)) => matching.next(),
                (None, None) => None,
            };
            entry.map(|entry| (entry.id, &entry.handler))
        })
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
            self.exact.entry(entry.pattern.text.clone()).or_default().push(entry)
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
            self.exact.remove(&entry.pattern.text);
        }
        Some(entry.handler)
    }

    fn contains(&self, pattern: &Pattern) -> bool {
        if pattern.is_exact() {
            self.exact.contains_key(&pattern.text)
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

#[derive(Clone, Debug)]
enum Matcher {
    Exact,
    Words(Vec<Word>),
    Regex(Regex),
}

impl Matcher {
    const fn rank(&self) -> u8 {
        match self {
            Self::Exact => 0,
            Self::Words(_) => 1,
            Self::Regex(_) => 2,
        }
    }
}

#[derive(Clone, Debug)]
enum Word {
    Exactly(Box<str>),
    /// `*`
    AnyOne,
    /// `>`
    AllThatFollow,
}

impl Word {
    fn parse(word: &str, is_last: bool) -> Result<Self, InvalidPattern> {
        match word {
            "*" => Ok(Self::AnyOne),
            ">" if is_last => Ok(Self::AllThatFollow),
            "" => Err(InvalidSubject::EmptyWord.into()),
            _ if word.contains(['*', '>']) => Err(InvalidPattern::Wildcard { word: word.into() }),
            _ => {
                Subject::check(word.as_bytes())?;
                Ok(Self::Exactly(word.into()))
            }
        }
    }

    const fn rank(&self) -> u8 {
        match self {
            Self::Exactly(_) => 0,
            Self::AnyOne => 1,
            Self::AllThatFollow => 2,
        }
    }
}

fn words_match(words: &[Word], subject: &str) -> bool {
    if subject.starts_with('_') && !matches!(words.first(), Some(Word::Exactly(_))) {
        return false;
    }
    let mut rest = subject.split('.');
    for word in words {
        let matches = match (word, rest.next()) {
            (_, None) => false,
            (Word::AllThatFollow, Some(_)) => return true,
            (Word::AnyOne, Some(_)) => true,
            (Word::Exactly(word), Some(actual)) => **word == *actual,
        };
        if !matches {
            return false;
        }
    }
    rest.next().is_none()
}

#[cfg(test)]
mod tests;
