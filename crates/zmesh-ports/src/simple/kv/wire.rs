//! The wire format of the key-value protocol.
//!
//! ```text
//! request   header u8 | command u16 or u32 | key                   0 GET, 2 CLEAR; 3 PING, with any text
//!                                          | key | value           1 SET
//! response  header u8 | status u8 | text                           status: success or error
//! key, value, text                                                 length u32 | bytes
//! ```
//!
//! Integers are big-endian. The header byte is ignored in requests, and is 0 in responses.
//!
//! The protocol comes from a blog post and has two variants. The post's text reads commands as 32
//! bits (but writes some as 16 bits) and uses the statuses `'0'` and `'1'`. Its published code uses
//! 16-bit commands and the statuses 0 and 1. The command width is detected from the first bytes.
//! The response style cannot be detected and must be configured.
//!
//! Pure.

use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::kv::{KEY_BYTES_MAX, VALUE_BYTES_MAX};
use crate::simple::wire::{Decode, Decoded, Malformed, four_bytes};

const GET: u32 = 0;
const SET: u32 = 1;
const CLEAR: u32 = 2;
const PING: u32 = 3;

/// A client request.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Request {
    /// Removes a key.
    Clear {
        /// The key.
        key: Bytes,
    },
    /// Reads a key.
    Get {
        /// The key.
        key: Bytes,
    },
    /// Echoes the text, or returns `PONG` if it is empty.
    Ping {
        /// The text to echo.
        text: Bytes,
    },
    /// Sets a key.
    Set {
        /// The key.
        key: Bytes,
        /// Its new value.
        value: Bytes,
    },
}

/// The response style.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, serde::Deserialize, serde::Serialize)]
#[cfg_attr(feature = "clap", derive(clap::ValueEnum))]
#[serde(rename_all = "lowercase")]
pub enum Replies {
    /// As in the blog's text: status `'0'` or `'1'`, and `OK` for commands without a result.
    #[default]
    Blog,
    /// As in the blog's published code: status 0 or 1. SET returns the key, CLEAR the previous
    /// value.
    Code,
}

/// Decodes the requests of one connection. The first request determines the command width.
#[derive(Clone, Debug, Default)]
pub struct Decoder {
    command_bytes: Option<usize>,
}

impl Decode for Decoder {
    type Request = Request;

    fn decode(&mut self, input: &mut BytesMut) -> Result<Decoded<Request>, Malformed> {
        self.command_bytes = self.command_bytes.or_else(|| command_bytes(input));
        let Some(command_bytes) = self.command_bytes else {
            return Ok(Decoded::Wants(input.len() + 1));
        };
        let key_at = 1 + command_bytes;
        let Some(command) = input.get(1..key_at) else { return Ok(Decoded::Wants(key_at)) };
        let command = command.iter().fold(0, |number, byte| number << 8 | u32::from(*byte));
        if command > PING {
            return Err(Malformed(format!("Unknown command number {command}")));
        }
        let Some(key_bytes) = four_bytes(input, key_at) else {
            return Ok(Decoded::Wants(key_at + 4));
        };
        let key_end = key_at + 4 + length(key_bytes, "a key", KEY_BYTES_MAX)?;
        let mut end = key_end;
        if command == SET {
            let Some(bytes) = four_bytes(input, key_end) else {
                return Ok(Decoded::Wants(key_end + 4));
            };
            end += 4 + length(bytes, "a value", VALUE_BYTES_MAX)?;
        }
        if input.len() < end {
            return Ok(Decoded::Wants(end));
        }
        let mut request = input.split_to(end).freeze();
        let value = request.split_off(key_end);
        request.advance(key_at + 4);
        Ok(Decoded::Request(match command {
            GET => Request::Get { key: request },
            SET => Request::Set { key: request, value: value.slice(4..) },
            CLEAR => Request::Clear { key: request },
            _ => Request::Ping { text: request },
        }))
    }
}

/// Detects the command width of the first request. Returns `None` if more input is needed.
///
/// Command numbers are below 4 and keys are 1 to 4,096 bytes long, so the positions of the zero
/// bytes distinguish the 16-bit form from the 32-bit form.
fn command_bytes(input: &[u8]) -> Option<usize> {
    let is_zero = |at: usize| Some(*input.get(at..at + 2)? == [0, 0]);
    // header | 0 n ...                 2 bytes, not GET
    // header | 0 0 0 n ...             4 bytes, not GET
    // header | 0 0 | 0 0 n n           2 bytes, GET, and the length of the key
    // header | 0 0 0 0 | 0 0 n n       4 bytes, GET, likewise
    Some(match (is_zero(1)?, is_zero(3), is_zero(5)) {
        (false, _, _) => 2,
        (true, Some(false), _) => 4,
        (true, Some(true), Some(false)) => 2,
        (true, Some(true), Some(true)) => 4,
        (true, _, _) => return None,
    })
}

/// Decodes a length prefix. An oversized length is rejected without waiting for the data.
fn length(bytes: [u8; 4], what: &str, bytes_max: usize) -> Result<usize, Malformed> {
    let bytes = u32::from_be_bytes(bytes);
    let fitting = usize::try_from(bytes).ok().filter(|bytes| *bytes <= bytes_max);
    fitting
        .ok_or_else(|| Malformed(format!("{what} must be at most {bytes_max} bytes, not {bytes}")))
}

impl Replies {
    /// Writes a response: the result or the error text.
    ///
    /// # Panics
    ///
    /// Panics if the text is 4 GiB or larger.
    pub fn put(self, out: &mut BytesMut, answer: Result<&[u8], &[u8]>) {
        let (Ok(text) | Err(text)) = answer;
        out.put_slice(&self.head(answer.is_err(), text.len()));
        out.put_slice(text);
    }

    /// Returns the bytes that precede a text of this length.
    pub(super) fn head(self, is_error: bool, length: usize) -> [u8; 6] {
        let status = match self {
            Self::Blog => b'0' + u8::from(is_error),
            Self::Code => u8::from(is_error),
        };
        let [a, b, c, d] = u32::try_from(length).expect("values are limited").to_be_bytes();
        [0, status, a, b, c, d]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn text(out: &mut BytesMut, text: &[u8]) {
        out.put_u32(text.len().try_into().unwrap());
        out.put_slice(text);
    }

    /// Encodes a request as a client would.
    fn encode(request: &Request, command_bytes: usize) -> BytesMut {
        let (command, texts) = match request {
            Request::Clear { key } => (CLEAR, vec![key]),
            Request::Get { key } => (GET, vec![key]),
            Request::Ping { text } => (PING, vec![text]),
            Request::Set { key, value } => (SET, vec![key, value]),
        };
        let mut out = BytesMut::from(&[0][..]);
        out.put_slice(&command.to_be_bytes()[4 - command_bytes..]);
        texts.into_iter().for_each(|part| text(&mut out, part));
        out
    }

    fn some_request() -> impl Strategy<Value = Request> {
        let bytes = |least| prop::collection::vec(any::<u8>(), least..9).prop_map(Bytes::from);
        let long = Just(Bytes::from(vec![7; KEY_BYTES_MAX]));
        let key = || prop_oneof![9 => bytes(1), 1 => long.clone()];
        prop_oneof![
            key().prop_map(|key| Request::Clear { key }),
            key().prop_map(|key| Request::Get { key }),
            bytes(0).prop_map(|text| Request::Ping { text }),
            (key(), bytes(0)).prop_map(|(key, value)| Request::Set { key, value }),
        ]
    }

    proptest! {
        /// Input can be split anywhere, and both command widths are detected.
        #[test]
        fn requests_decode_across_any_split(
            requests in prop::collection::vec(some_request(), 1..6),
            piece in prop_oneof![Just(1_usize), 1..40_usize],
            is_long: bool,
        ) {
            let command_bytes = if is_long { 4 } else { 2 };
            let bytes: Vec<u8> =
                requests.iter().flat_map(|request| encode(request, command_bytes)).collect();
            let mut decoder = Decoder::default();
            let mut input = BytesMut::new();
            let mut found = vec![];
            for piece in bytes.chunks(piece) {
                input.extend_from_slice(piece);
                loop {
                    match decoder.decode(&mut input).unwrap() {
                        Decoded::Request(request) => found.push(request),
                        Decoded::Wants(bytes) => {
                            prop_assert!(bytes > input.len(), "it would wait forever");
                            break;
                        }
                    }
                }
            }
            prop_assert_eq!(found, requests);
            prop_assert!(input.is_empty());
        }

        /// Arbitrary input is decoded, rejected, or waits for at most the maximum request size.
        #[test]
        fn arbitrary_input_does_not_panic(bytes in prop::collection::vec(prop_oneof![Just(0), any::<u8>()], 0..60)) {
            let mut decoder = Decoder::default();
            let mut input = BytesMut::from(&bytes[..]);
            loop {
                match decoder.decode(&mut input) {
                    Ok(Decoded::Request(_)) => {}
                    Ok(Decoded::Wants(bytes)) => {
                        prop_assert!(bytes > input.len());
                        prop_assert!(bytes < VALUE_BYTES_MAX + KEY_BYTES_MAX + 20);
                        break;
                    }
                    Err(_) => break,
                }
            }
        }
    }

    #[test]
    fn oversized_request_is_rejected_before_it_arrives() {
        let decode = |bytes: &[u8]| Decoder::default().decode(&mut BytesMut::from(bytes));
        let message = |bytes: &[u8]| decode(bytes).unwrap_err().to_string();
        assert_eq!(message(&[0, 0, 4, 0, 0]), "Unknown command number 4");
        assert_eq!(message(&[0, 0, 0, 0, 9]), "Unknown command number 9");
        assert_eq!(message(b"GET / HTTP/1.1"), "Unknown command number 17748");
        let long = message(&[0, 0, 2, 0, 1, 0, 0]);
        assert_eq!(long, "a key must be at most 4096 bytes, not 65536");
        let long = message(&[0, 0, 1, 0, 0, 0, 1, b'k', 0, 128, 0, 1]);
        assert_eq!(long, "a value must be at most 8388608 bytes, not 8388609");
        let largest = decode(&[0, 0, 1, 0, 0, 0, 1, b'k', 0, 128, 0, 0]);
        assert_eq!(largest, Ok(Decoded::Wants(12 + VALUE_BYTES_MAX)));
    }
}
