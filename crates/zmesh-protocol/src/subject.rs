//! Subjects: the names that requests and ticks are addressed to.
//!
//! The syntax is strict, so that a subject can be a metric label, a log field or part of a pattern
//! without escaping.
//!
//! Pure. Invariant: a subject is empty or has passed [`Subject::check`].

use std::fmt;

use smol_str::SmolStr;

/// Maximum subject length, which must fit one byte of the header.
pub const SUBJECT_BYTES_MAX: usize = zmesh_base::limit::SUBJECT_BYTES;

/// A subject: up to 255 bytes of dotted words, such as `math.sum`.
///
/// A word is one or more printable ASCII characters other than the space, `.`, `*` and `>`. Cheap
/// to clone. The default is the empty subject of envelopes that have none.
///
/// # Examples
///
/// ```
/// # use zmesh_protocol as zmesh;
/// use zmesh_protocol::subject::Subject;
/// assert_eq!(Subject::new("math.sum")?.as_str(), "math.sum");
/// assert!(Subject::new("math..sum").is_err());
/// assert!(Subject::new("_zmesh.log")?.is_system());
/// # Ok::<(), zmesh_protocol::subject::InvalidSubject>(())
/// ```
#[derive(Clone, Debug, Default, Eq, Hash, PartialEq)]
pub struct Subject(SmolStr);

impl Subject {
    /// Validates `text` and creates a subject from it.
    ///
    /// # Errors
    ///
    /// [`InvalidSubject`] describes the problem.
    #[inline]
    pub fn new(text: &str) -> Result<Self, InvalidSubject> {
        Self::check(text.as_bytes())?;
        Ok(Self(SmolStr::new(text)))
    }

    /// Validates `text` without allocating.
    ///
    /// # Errors
    ///
    /// [`InvalidSubject`] describes the problem.
    pub fn check(text: &[u8]) -> Result<(), InvalidSubject> {
        if text.is_empty() || text.len() > SUBJECT_BYTES_MAX {
            return Err(InvalidSubject::Length { bytes: text.len() });
        }
        let mut previous = b'.';
        for &byte in text {
            match byte {
                b'?'..=b'~' => previous = byte,
                b'.' if previous == b'.' => return Err(InvalidSubject::EmptyWord),
                b'*' | b'>' => return Err(InvalidSubject::Character { byte }),
                _ if !byte.is_ascii_graphic() => return Err(InvalidSubject::Character { byte }),
                _ => previous = byte,
            }
        }
        if previous == b'.' { Err(InvalidSubject::EmptyWord) } else { Ok(()) }
    }

    /// The subject as text.
    #[inline]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// The subject's text, as bytes.
    #[inline]
    pub fn as_bytes(&self) -> &[u8] {
        self.0.as_bytes()
    }

    /// Whether this is the empty subject of an envelope that has none.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether this is a system subject, which starts with `_`.
    #[inline]
    pub fn is_system(&self) -> bool {
        self.0.starts_with('_')
    }

    /// The words that follow `words`, which must end with a dot; `None` if it starts with others.
    #[inline]
    pub fn after(&self, words: &str) -> Option<Self> {
        debug_assert!(words.ends_with('.'), "a part of a word would leave an invalid subject");
        self.0.strip_prefix(words).map(|rest| Self(SmolStr::new(rest)))
    }

    /// Validates the subject bytes of a received frame.
    ///
    /// # Errors
    ///
    /// [`InvalidSubject`]: the bytes are no subject.
    #[inline]
    pub fn from_wire(bytes: &[u8]) -> Result<Self, InvalidSubject> {
        match str::from_utf8(bytes) {
            Ok(text) => Self::new(text),
            Err(error) => Err(InvalidSubject::Character { byte: bytes[error.valid_up_to()] }),
        }
    }
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// Why a string is not a valid subject.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidSubject {
    /// The subject contains a space, a control character, a non-ASCII character, `*` or `>`.
    #[error("a subject may not contain the byte {byte:#04x}")]
    Character {
        /// The first byte that is not allowed.
        byte: u8,
    },
    /// The subject starts or ends with a dot, or has two in a row.
    #[error("a subject may not have an empty word")]
    EmptyWord,
    /// The subject is empty or too long.
    #[error("a subject must have 1 to {SUBJECT_BYTES_MAX} bytes, not {bytes}")]
    Length {
        /// The length of the subject.
        bytes: usize,
    },
}
