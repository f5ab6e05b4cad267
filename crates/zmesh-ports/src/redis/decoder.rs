//! Decodes Redis commands: RESP arrays and inline commands.
//!
//! Pure. No memory is reserved on the basis of a declared length, and no argument is parsed twice.

use bytes::{Buf, Bytes, BytesMut};

use crate::kv::VALUE_BYTES_MAX;
use crate::kv::redis::args::{integer, parsed};
use crate::kv::redis::reply::{Answer, Error, shown};

/// The maximum size of a command or transaction, as [counted in a batch](batch::size). It fits the
/// largest value and its key.
pub(super) const COMMAND_BYTES_MAX: usize = VALUE_BYTES_MAX + 6_000;
const WORDS_MAX: i64 = 1 << 18;
const LINE_BYTES_MAX: usize = 16 << 10;

/// The state of a partially received command.
#[derive(Debug, Default)]
pub(super) struct Decoder {
    words: Vec<Bytes>,
    missing: i64,
    bytes: usize,
}

impl Decoder {
    /// Returns the memory held by the partial command, or 0 if there is none.
    pub(super) fn bytes(&self) -> usize {
        self.bytes + self.words.len() * size_of::<Bytes>()
    }

    /// Decodes the next command, which has at least one word. After an error, the connection must
    /// be closed.
    pub(super) fn decode(&mut self, input: &mut BytesMut) -> Answer<Option<Vec<Bytes>>> {
        while self.missing > 0 || self.words.is_empty() {
            let Some(end) = input.iter().take(LINE_BYTES_MAX).position(|byte| *byte == b'\n')
            else {
                return if input.len() < LINE_BYTES_MAX {
                    Ok(None)
                } else {
                    Err(protocol_error("too big inline request"))
                };
            };
            match (input[..end].trim_ascii_end(), self.missing) {
                ([b'*', count @ ..], 0) => {
                    let count = integer(count).ok().filter(|count| *count <= WORDS_MAX);
                    self.missing =
                        count.ok_or_else(|| protocol_error("invalid multibulk length"))?.max(0);
                }
                (line, 0) => {
                    self.words = inline(line)
                        .ok_or_else(|| protocol_error("unbalanced quotes in request"))?
                }
                ([b'$', length @ ..], _) => {
                    let length = parsed(length)
                        .filter(|it| *it < COMMAND_BYTES_MAX.saturating_sub(self.bytes));
                    let length: usize = length.ok_or_else(|| {
                        protocol_error("invalid bulk length: a command has at most 8 MiB")
                    })?;
                    match input.get(end + 1 + length..end + 3 + length) {
                        None => return Ok(None),
                        Some(b"\r\n") => input.advance(end + 1),
                        Some(_) => return Err(protocol_error("invalid CRLF in request")),
                    }
                    self.words.push(input.split_to(length).freeze());
                    (self.missing, self.bytes) =
                        (self.missing - 1, self.bytes + length + size_of::<u32>());
                    input.advance(2);
                    continue;
                }
                _ => {
                    return Err(protocol_error(&format!(
                        "expected '$', got '{}'",
                        shown(&input[..1])
                    )));
                }
            }
            input.advance(end + 1);
        }
        let Self { words, .. } = std::mem::take(self);
        // Reject HTTP, because any web page can make a browser send a POST request to a loopback
        // port.
        match [&b"POST"[..], b"Host:"].iter().any(|name| words[0].eq_ignore_ascii_case(name)) {
            true => Err(protocol_error("this port is for Redis, not for HTTP")),
            false => Ok(Some(words)),
        }
    }
}

fn protocol_error(what: &str) -> Error {
    format!("ERR Protocol error: {what}").into()
}

/// Splits an inline command into words, which may be quoted.
fn inline(mut line: &[u8]) -> Option<Vec<Bytes>> {
    let (mut words, mut word, mut quote) = (Vec::new(), None::<Vec<u8>>, None);
    while let Some(&byte) = line.split_off_first() {
        match (byte, quote) {
            (b' ' | b'\t', None) => words.extend(word.take()),
            (b'"' | b'\'', None) => (quote, word) = (Some(byte), Some(word.unwrap_or_default())),
            _ if Some(byte) == quote => quote = None,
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
        let (mut decoder, mut input, mut all) = (Decoder::default(), BytesMut::new(), Vec::new());
        for piece in bytes.chunks(piece) {
            input.extend_from_slice(piece);
            while let Some(words) = decoder.decode(&mut input)? {
                all.push(words);
            }
        }
        Ok(all)
    }

    #[test]
    fn arrays_and_lines_are_commands() {
        let found =
            decode(b"*0\r\n\r\n*2\r\n$1\r\na\r\n$2\r\n\r\n\r\n set  \"b \\x41\\n\" ''\n", 1);
        assert_eq!(found.unwrap(), [vec!["a", "\r\n"], vec!["set", "b A\n", ""]]);
        for wrong in
            ["*1\r\n$9999999\r\n", "*999999\r\n", "*1\r\n$1\r\nabc", "'a\n", "POST / HTTP/1.1\r\n"]
        {
            assert!(decode(wrong.as_bytes(), 99).is_err(), "{wrong}");
        }
    }

    proptest! {
        #[test]
        fn splitting_the_input_does_not_change_the_result(text in r#"([*$]-?[0-2]\r\n|[a"'\\x ]{0,2}\r\n|.){0,12}"#, piece in 1..9_usize) {
            prop_assert_eq!(decode(text.as_bytes(), piece), decode(text.as_bytes(), 999));
        }
    }
}
