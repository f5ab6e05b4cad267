//! Glob patterns for `KEYS`, `SCAN` and `PSUBSCRIBE`: `*`, `?`, `[a-z]`, `[^a]` and `\`.
//!
//! Pure. A match takes at most as many steps as the product of the two lengths.

use bytes::Bytes;

use super::reply::{Answer, require};

/// A pattern.
#[derive(Clone, Debug)]
pub struct Glob(Bytes);

impl Glob {
    pub const ALL: Self = Self(Bytes::from_static(b"*"));

    pub fn new(pattern: &[u8]) -> Answer<Self> {
        require(pattern.len() <= 4_096, "ERR a pattern has at most 4096 bytes")?;
        Ok(Self(Bytes::copy_from_slice(pattern)))
    }

    /// The literal prefix shared by all matches.
    pub fn prefix(&self) -> Bytes {
        self.0.slice(..self.0.iter().take_while(|byte| !br"*?[\".contains(byte)).count())
    }

    /// Whether `text` matches. Adds the number of steps taken to `steps`.
    pub fn matches(&self, mut text: &[u8], steps: &mut usize) -> bool {
        let mut pattern = &self.0[..];
        // Only the most recent star needs backtracking.
        let mut star: Option<(&[u8], &[u8])> = None;
        loop {
            *steps += 1;
            match (pattern, text) {
                ([b'*'], _) | ([], []) => return true,
                ([b'*', rest @ ..], _) => (pattern, star) = (rest, Some((rest, text))),
                (_, []) => return false,
                (_, [byte, others @ ..]) => {
                    let (is_match, rest) = first(pattern, *byte);
                    *steps += pattern.len() - rest.len();
                    match star {
                        _ if is_match => (pattern, text) = (rest, others),
                        Some((rest, [_, others @ ..])) => {
                            (pattern, text, star) = (rest, others, Some((rest, others)))
                        }
                        _ => return false,
                    }
                }
            }
        }
    }
}

/// Matches the pattern's first element against a byte. Returns the result and the rest of the
/// pattern.
fn first(pattern: &[u8], byte: u8) -> (bool, &[u8]) {
    match pattern {
        [] => (false, pattern),
        [b'?', rest @ ..] => (true, rest),
        [b'[', b'^', rest @ ..] => {
            let (has, rest) = class(rest, byte);
            (!has, rest)
        }
        [b'[', rest @ ..] => class(rest, byte),
        [b'\\', one, rest @ ..] | [one, rest @ ..] => (*one == byte, rest),
    }
}

fn class(mut pattern: &[u8], byte: u8) -> (bool, &[u8]) {
    let mut has = false;
    loop {
        let (from, to, rest) = match pattern {
            [] => return (has, pattern),
            [b']', rest @ ..] => return (has, rest),
            [b'\\', one, rest @ ..] => (one, one, rest),
            [from, b'-', to, rest @ ..] => (from.min(to), from.max(to), rest),
            [one, rest @ ..] => (one, one, rest),
        };
        has |= (*from..=*to).contains(&byte);
        pattern = rest;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        #[test]
        fn matches_as_the_regular_expression(pattern in r"([ab*?]|\[\^?a-b\]){0,6}", text in "[abc]{0,6}") {
            let regex = regex::Regex::new(&format!("^{}$", pattern.replace('?', ".").replace('*', ".*"))).unwrap();
            let glob = Glob::new(pattern.as_bytes()).unwrap();
            assert_eq!(glob.matches(text.as_bytes(), &mut 0), regex.is_match(&text));
        }
    }
}
