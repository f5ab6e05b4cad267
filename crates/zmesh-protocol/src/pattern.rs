//! Patterns of subjects: an exact subject, a NATS-style wildcard pattern, or a regular expression.
//!
//! System subjects (starting with `_`) match only patterns whose first word is literal, so that a
//! handler for `>` does not receive them by accident.
//!
//! Pure.

use std::cmp::Ordering;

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
    pub fn compare_specificity(&self, other: &Self) -> Ordering {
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
    let mut rest = subject.as_bytes().split(|byte| *byte == b'.');
    for word in words {
        let matches = match (word, rest.next()) {
            (_, None) => false,
            (Word::AllThatFollow, Some(_)) => return true,
            (Word::AnyOne, Some(_)) => true,
            (Word::Exactly(word), Some(actual)) => word.as_bytes() == actual,
        };
        if !matches {
            return false;
        }
    }
    rest.next().is_none()
}

#[cfg(test)]
mod tests;
