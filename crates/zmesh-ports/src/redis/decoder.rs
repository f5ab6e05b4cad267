//! Decodes Redis commands: RESP arrays and inline commands.
//!
//! A command stays in the input until it is complete. Scanning it allocates nothing and checks each
//! count as it arrives, so the caller knows what the words will cost before they exist.
//!
//! Pure.

use bytes::{Buf, Bytes, BytesMut};
use zmesh_base::limit::{REDIS_COMMAND_BYTES, REDIS_INLINE_BYTES};

use crate::kv::redis::args::{integer, parsed};
use crate::kv::redis::reply::{Answer, Error, shown};

const WORDS_MAX: i64 = REDIS_COMMAND_BYTES as i64 / 4;
/// The maximum size of a line with a count or a length.
const HEADER_BYTES_MAX: usize = 32;

/// The progress through the command at the front of the input. It is public for the fuzzer.
#[derive(Debug, Default)]
pub struct Decoder {
    /// The number of bytes that are scanned.
    at: usize,
    /// The number of words in an array, and how many of them are not scanned yet.
    words: usize,
    missing: usize,
    /// The size of the scanned words in a batch.
    bytes: usize,
}

/// The state of the command at the front of the input.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Scanned {
    /// It is complete.
    Command {
        /// The bytes to reserve for its decoded form, in addition to the input.
        memory: usize,
    },
    /// It needs at least this many bytes in total.
    Wants(usize),
}

impl Decoder {
    /// Scans the input that has arrived since the last call.
    ///
    /// # Errors
    ///
    /// Returns the reply to a protocol error. The connection must then be closed.
    pub fn scan(&mut self, input: &[u8]) -> Answer<Scanned> {
        if input.first() != Some(&b'*') {
            return self.scan_inline(input);
        }
        let more = Ok(Scanned::Wants(input.len() + 1));
        if self.at == 0 {
            let invalid = || protocol_error("invalid multibulk length");
            (self.words, self.at) = if let Some(found) = plain_header(input, 0) {
                found
            } else {
                let Some((count, end)) = header(input, 0, invalid)? else { return more };
                let count = integer(count).ok().filter(|count| *count <= WORDS_MAX);
                (count.ok_or_else(invalid)?.try_into().unwrap_or(0), end)
            };
            self.missing = self.words;
        }
        while self.missing > 0 {
            if let Some(other) = input.get(self.at).filter(|byte| **byte != b'$') {
                return Err(protocol_error(&format!("expected '$', got '{}'", shown(&[*other]))));
            }
            let Some((start, end)) = bulk(input, self.at, self.bytes)? else { return more };
            match input.get(end..end + 2) {
                None => return Ok(Scanned::Wants(end + 2)),
                Some(b"\r\n") => self.at = end + 2,
                Some(_) => return Err(protocol_error("invalid CRLF in request")),
            }
            self.missing -= 1;
            self.bytes += size_of::<u32>() + end - start;
        }
        Ok(Scanned::Command { memory: memory(self.words) })
    }

    /// Removes the command that [`scan`](Self::scan) found complete, and returns its words. An
    /// empty command has none.
    ///
    /// # Errors
    ///
    /// Returns the reply to a protocol error. The connection must then be closed.
    pub fn take(&mut self, input: &mut BytesMut) -> Answer<Vec<Bytes>> {
        let Self { at, words: count, .. } = std::mem::take(self);
        let mut words = Vec::with_capacity(count);
        if input.first() == Some(&b'*') {
            let mut command = input.split_to(at).freeze();
            let mut next = command.iter().position(|byte| *byte == b'$').unwrap_or(at);
            while next < at
                && let Some((start, end)) = bulk(&command, next, 0)?
            {
                next = end + 2;
                let mut word =
                    if next < at { command.clone() } else { std::mem::take(&mut command) };
                word.truncate(end);
                word.advance(start);
                words.push(word);
            }
        } else {
            words = inline(input[..at].trim_ascii_end())
                .ok_or_else(|| protocol_error("unbalanced quotes in request"))?;
            input.advance(at + 1);
        }
        // Reject HTTP, because any web page can make a browser send a POST request to a loopback
        // port.
        let is_http = |word: &Bytes| {
            word.eq_ignore_ascii_case(b"POST") || word.eq_ignore_ascii_case(b"Host:")
        };
        if words.first().is_some_and(is_http) {
            Err(protocol_error("this port is for Redis, not for HTTP"))
        } else {
            Ok(words)
        }
    }

    fn scan_inline(&mut self, input: &[u8]) -> Answer<Scanned> {
        let rest = &input[self.at..input.len().min(REDIS_INLINE_BYTES)];
        self.at += rest.iter().position(|byte| *byte == b'\n').unwrap_or(rest.len());
        if self.at == REDIS_INLINE_BYTES {
            return Err(protocol_error("too big inline request"));
        }
        if self.at == input.len() {
            return Ok(Scanned::Wants(input.len() + 1));
        }
        let words = input[..self.at].split(|byte| matches!(byte, b' ' | b'\t')).count();
        Ok(Scanned::Command { memory: memory(words) + 2 * self.at })
    }
}

/// Returns the bytes to reserve for a command, in addition to the text of its words.
pub(super) fn memory(words: usize) -> usize {
    128 + words * 2 * size_of::<Bytes>()
}

/// Returns the number in the header line at `at` and the position after it, if the line is complete
/// and as clients write it for a small command.
#[inline]
fn plain_header(input: &[u8], at: usize) -> Option<(usize, usize)> {
    let digit = |byte: &u8| usize::from(byte - b'0');
    match input.get(at + 1..)? {
        [ones @ b'0'..=b'9', b'\r', b'\n', ..] => Some((digit(ones), at + 4)),
        [tens @ b'1'..=b'9', ones @ b'0'..=b'9', b'\r', b'\n', ..] => {
            Some((10 * digit(tens) + digit(ones), at + 5))
        }
        [hundreds @ b'1'..=b'9', tens @ b'0'..=b'9', ones @ b'0'..=b'9', b'\r', b'\n', ..] => {
            Some((100 * digit(hundreds) + 10 * digit(tens) + digit(ones), at + 6))
        }
        _ => None,
    }
}

/// Returns the text of the header line at `at` and the position after it, if it is complete.
fn header(input: &[u8], at: usize, invalid: impl Fn() -> Error) -> Answer<Option<(&[u8], usize)>> {
    let rest = input.get(at + 1..).unwrap_or_default();
    match rest.iter().take(HEADER_BYTES_MAX).position(|byte| *byte == b'\n') {
        Some(end) => Ok(Some((rest[..end].trim_ascii_end(), at + end + 2))),
        None if rest.len() < HEADER_BYTES_MAX => Ok(None),
        None => Err(invalid()),
    }
}

/// Returns the start and end of the word whose header is at `at`, if that is complete. The earlier
/// words of its command have `bytes` bytes.
#[inline(always)]
fn bulk(input: &[u8], at: usize, bytes: usize) -> Answer<Option<(usize, usize)>> {
    match plain_header(input, at) {
        Some((length, start)) if bytes + length < REDIS_COMMAND_BYTES => {
            Ok(Some((start, start + length)))
        }
        Some(_) | None => any_bulk(input, at, bytes),
    }
}

#[cold]
fn any_bulk(input: &[u8], at: usize, bytes: usize) -> Answer<Option<(usize, usize)>> {
    let invalid = || protocol_error("invalid bulk length: a command has at most 512 MiB");
    let Some((length, start)) = header(input, at, invalid)? else { return Ok(None) };
    let length =
        parsed::<usize>(length).filter(|it| *it < REDIS_COMMAND_BYTES.saturating_sub(bytes));
    Ok(Some((start, start + length.ok_or_else(invalid)?)))
}

fn protocol_error(what: &str) -> Error {
    format!("ERR Protocol error: {what}").into()
}

/// Splits an inline command into words, which may be quoted.
fn inline(mut line: &[u8]) -> Option<Vec<Bytes>> {
    let mut words = Vec::new();
    let mut word = None::<Vec<u8>>;
    let mut quote = None;
    while let Some(&byte) = line.split_off_first() {
        match (byte, quote) {
            (b' ' | b'\t', None) => words.extend(word.take()),
            (b'"' | b'\'', None) => (quote, word) = (Some(byte), Some(word.unwrap_or_default())),
            _ if Some(byte) == quote => quote = None,
            (b'\\', Some(b'\'')) if line.starts_with(b"'") => {
                word.get_or_insert_default().push(*line.split_off_first()?)
            }
            (b'\\', Some(b'"')) => {
                word.get_or_insert_default().push(match line.split_off_first()? {
                    b'n' => b'\n',
                    b'r' => b'\r',
                    b't' => b'\t',
                    b'x' => {
                        u8::from_str_radix(str::from_utf8(line.split_off(..2)?).ok()?, 16).ok()?
                    }
                    other => *other,
                })
            }
            _ => word.get_or_insert_default().push(byte),
        }
    }
    quote.is_none().then(|| words.into_iter().chain(word).map(Bytes::from).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn decode(bytes: &[u8], piece: usize) -> Answer<Vec<Vec<Bytes>>> {
        let mut decoder = Decoder::default();
        let mut input = BytesMut::new();
        let mut all = Vec::new();
        for piece in bytes.chunks(piece) {
            input.extend_from_slice(piece);
            while let Scanned::Command { .. } = decoder.scan(&input)? {
                all.extend(Some(decoder.take(&mut input)?).filter(|words| !words.is_empty()));
            }
        }
        Ok(all)
    }

    #[test]
    fn arrays_and_lines_are_commands() {
        let found =
            decode(b"*0\r\n\r\n*2\r\n$1\r\na\r\n$2\r\n\r\n\r\n set  \"b \\x41\\n\" ''\n", 1);
        assert_eq!(found.unwrap(), [vec!["a", "\r\n"], vec!["set", "b A\n", ""]]);
        for wrong in [
            "*1\r\n$999999999\r\n",
            "*999999999\r\n",
            "*1\r\n$1\r\nabc",
            "'a\n",
            "POST / HTTP/1.1\r\n",
        ] {
            assert!(decode(wrong.as_bytes(), 99).is_err(), "{wrong}");
        }
    }

    #[test]
    fn inline_commands_are_read_as_by_redis() {
        assert_eq!(decode(b"echo 'it\\'s \\n'\n", 1).unwrap(), [vec!["echo", r"it's \n"]]);
        let line = |bytes| decode(format!("{}\n", "a".repeat(bytes)).as_bytes(), 1_000);
        assert!(line(REDIS_INLINE_BYTES - 1).is_ok() && line(REDIS_INLINE_BYTES).is_err());
    }

    /// Padding would let a command of few and short words take any amount of memory.
    #[test]
    fn limits_are_checked_before_the_command_is_complete() {
        let padded = format!("*2\r\n$1{}", " ".repeat(HEADER_BYTES_MAX));
        for wrong in [&padded, "*134217729\r\n", "*2\r\n$540000000\r\n", "*1\r\n*"] {
            assert!(Decoder::default().scan(wrong.as_bytes()).is_err(), "{wrong}");
        }
        let scanned = Decoder::default().scan(b"*9\r\n$8000000\r\n");
        assert_eq!(scanned, Ok(Scanned::Wants(8_000_016)));
    }

    proptest! {
        #[test]
        fn splitting_the_input_does_not_change_the_result(text in r#"([*$]-?[0-2]\r\n|[a"'\\x ]{0,2}\r\n|.){0,12}"#, piece in 1..9_usize) {
            prop_assert_eq!(decode(text.as_bytes(), piece), decode(text.as_bytes(), 999));
        }
    }
}
