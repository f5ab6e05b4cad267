//! Reads records from standard input: lines, delimited data, or JSON as written by
//! `zmesh log read --json`.
//!
//! Each line is one record, without its `\n` or `\r\n`. It need not be text. A byte order mark is
//! removed, and input that it declares as UTF-16 is converted to UTF-8.

use std::io::{self, BufRead, Cursor, Read};
use std::str::FromStr;

use serde::Deserialize;
use serde::de::IgnoredAny;
use zmesh::Headers;
use zmesh::log::{Record, WithHeaders};
use zmesh_base::text;
use zmesh_commands::log::{KEY_BYTES_MAX, RECORD_BYTES_MAX};
use zmesh_protocol::json::Coding;

use crate::cli::output::failure::{Exit, Failure};

/// Maximum JSON characters per record byte, as in `\u0000`.
const JSON_BYTES_PER_BYTE: usize = 6;
/// Allowance for the JSON around a record, in bytes.
const JSON_OVERHEAD_BYTES: usize = 64 * 1024;

/// How standard input is split into records.
#[derive(Clone, Debug, Default, clap::Args)]
#[command(next_help_heading = "Standard input")]
pub(super) struct InputFormat {
    /// Record separator to use instead of a newline; accepts `\0` (for `find -print0`), `\t`, `\n`,
    /// `\r` and `\xFF`. All other bytes are preserved.
    #[arg(long, value_name = "TEXT", conflicts_with = "json_lines")]
    delimiter: Option<Delimiter>,
    /// Separator between the key and the value of each record.
    #[arg(long, value_name = "TEXT", conflicts_with_all = ["json_lines", "key"])]
    key_delimiter: Option<Delimiter>,
    /// Read one JSON object per line, as printed by `zmesh log read --json`: `value`, optionally
    /// `key` and `headers`, and `encoding` or `key_encoding` for base64. Records get new offsets
    /// and timestamps.
    #[arg(long, conflicts_with = "key")]
    json_lines: bool,
    /// Preserve all bytes of each line. By default, a byte order mark and the carriage return of
    /// a Windows line ending are removed, and UTF-16 is converted to UTF-8.
    #[arg(long, conflicts_with = "json_lines")]
    raw: bool,
}

impl InputFormat {
    /// Whether any of these options is set, which implies reading from standard input.
    pub(super) fn is_given(&self) -> bool {
        self.delimiter.is_some() || self.key_delimiter.is_some() || self.json_lines || self.raw
    }
}

/// A byte sequence that separates records, or keys from values.
#[derive(Clone, Debug, Eq, PartialEq)]
struct Delimiter(Vec<u8>);

impl FromStr for Delimiter {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut bytes = Vec::new();
        let mut rest = text;
        while let Some((before, after)) = rest.split_once('\\') {
            bytes.extend_from_slice(before.as_bytes());
            let unknown =
                || format!("`\\{after}` is not one of \\0, \\t, \\n, \\r, \\\\ and \\xFF");
            let (byte, length) = match after.as_bytes() {
                [b'0', ..] => (0, 1),
                [b't', ..] => (b'\t', 1),
                [b'n', ..] => (b'\n', 1),
                [b'r', ..] => (b'\r', 1),
                [b'\\', ..] => (b'\\', 1),
                [b'x', ..] => {
                    let digits = after.get(1..3).ok_or_else(unknown)?;
                    (u8::from_str_radix(digits, 16).map_err(|_| unknown())?, 3)
                }
                _ => return Err(unknown()),
            };
            bytes.push(byte);
            rest = &after[length..];
        }
        bytes.extend_from_slice(rest.as_bytes());
        if bytes.is_empty() { Err("must not be empty".to_owned()) } else { Ok(Self(bytes)) }
    }
}

/// A record and its position in the input.
#[derive(Clone, Debug)]
pub(super) struct InputRecord {
    /// The line number, starting at 1.
    pub(super) line: u64,
    pub(super) record: WithHeaders,
}

/// Reads records sequentially.
pub(super) struct InputReader {
    input: Box<dyn BufRead>,
    format: InputFormat,
    /// The key of all records.
    key: Option<String>,
    /// The headers for records that have none.
    headers: Headers,
    /// The record terminator.
    end: Vec<u8>,
    line: u64,
}

impl InputReader {
    pub(super) fn new(
        input: impl BufRead + 'static,
        format: InputFormat,
        key: Option<String>,
        headers: Headers,
    ) -> Self {
        let end = format.delimiter.clone().map_or_else(|| vec![b'\n'], |Delimiter(end)| end);
        Self { input: Box::new(input), format, key, headers, end, line: 0 }
    }

    /// Returns the next record, or `None` at the end of the input.
    pub(super) fn read(&mut self) -> Result<Option<InputRecord>, Failure> {
        loop {
            self.line += 1;
            let Some(bytes) = self.piece()? else { return Ok(None) };
            if self.format.json_lines && bytes.trim_ascii().is_empty() {
                continue;
            }
            let mut record = self.record(bytes)?;
            if record.headers.is_empty() {
                record.headers = self.headers.clone();
            }
            return Ok(Some(InputRecord { line: self.line, record }));
        }
    }

    fn record(&self, bytes: Vec<u8>) -> Result<WithHeaders, Failure> {
        if self.format.json_lines {
            return from_json(&bytes).map_err(|reason| self.line_error(&reason));
        }
        if let Some(Delimiter(delimiter)) = &self.format.key_delimiter {
            let at = bytes.windows(delimiter.len()).position(|window| window == delimiter);
            let Some(at) = at else {
                return Err(self.line_error("it has no key: the key delimiter is missing"));
            };
            let key = bytes[..at].to_vec();
            let value = bytes[at + delimiter.len()..].to_vec();
            return Ok(Record::with_key(key, value).into());
        }
        Ok(match &self.key {
            Some(key) => Record::with_key(key.clone(), bytes).into(),
            None => Record::new(bytes).into(),
        })
    }

    /// Reads the bytes up to the next delimiter.
    fn piece(&mut self) -> Result<Option<Vec<u8>>, Failure> {
        let is_text = self.format.delimiter.is_none() && !self.format.raw;
        let mut piece = self.through_delimiter()?;
        if is_text && self.line == 1 {
            piece = self.without_byte_order_mark(piece)?;
        }
        if piece.is_empty() {
            return Ok(None);
        }
        let end: &[u8] = if is_text && piece.ends_with(b"\r\n") { b"\r\n" } else { &self.end };
        if piece.ends_with(end) {
            piece.truncate(piece.len() - end.len());
        }
        Ok(Some(piece))
    }

    /// Applies the byte order mark of the first line, if it has one, and returns that line.
    fn without_byte_order_mark(&mut self, mut first: Vec<u8>) -> Result<Vec<u8>, Failure> {
        if !text::is_utf16(&first) {
            let mark = text::BYTE_ORDER_MARK.as_bytes();
            return Ok(first.strip_prefix(mark).unwrap_or(&first).to_vec());
        }
        // Only UTF-8 can be split into lines before it is decoded.
        self.input.read_to_end(&mut first).map_err(unreadable)?;
        let decoded = text::decode(&first).map_err(|error| {
            Failure::new(Exit::Usage, format!("standard input is {error}"))
                .next("pass --raw if it is binary")
        })?;
        self.input = Box::new(Cursor::new(decoded));
        self.through_delimiter()
    }

    /// Reads to the end of a record, with its delimiter, or to the end of the input.
    fn through_delimiter(&mut self) -> Result<Vec<u8>, Failure> {
        let mut bytes_max = RECORD_BYTES_MAX + KEY_BYTES_MAX + self.end.len();
        if self.format.json_lines {
            bytes_max = bytes_max * JSON_BYTES_PER_BYTE + JSON_OVERHEAD_BYTES;
        }
        let last = self.end.last().copied().unwrap_or(b'\n');
        let mut piece = Vec::new();
        while !piece.ends_with(&self.end) {
            let remaining = bytes_max.saturating_sub(piece.len()) as u64;
            if remaining == 0 {
                return Err(self.line_error(&format!("it is longer than {RECORD_BYTES_MAX} bytes")));
            }
            let mut limited = Read::take(&mut self.input, remaining);
            if limited.read_until(last, &mut piece).map_err(unreadable)? == 0 {
                break;
            }
        }
        Ok(piece)
    }

    fn line_error(&self, reason: &str) -> Failure {
        Failure::new(Exit::Usage, format!("line {} of standard input: {reason}", self.line))
    }
}

fn unreadable(error: io::Error) -> Failure {
    Failure::new(Exit::Usage, format!("cannot read standard input: {error}"))
}

/// A record as [`Stored::to_json`](zmesh::log::Stored::to_json) writes it.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Line {
    value: String,
    #[serde(default)]
    encoding: Coding,
    key: Option<String>,
    #[serde(default)]
    key_encoding: Coding,
    #[serde(default)]
    headers: Headers,
    #[serde(default, rename = "offset")]
    _offset: IgnoredAny,
    #[serde(default, rename = "timestamp")]
    _timestamp: IgnoredAny,
    #[serde(default, rename = "bookmark")]
    _bookmark: IgnoredAny,
}

fn from_json(line: &[u8]) -> Result<WithHeaders, String> {
    let line: Line = serde_json::from_slice(line).map_err(|error| {
        let text = error.to_string();
        // The parser sees one line at a time, so its line number is always 1.
        let reason = text.rsplit_once(" at line ").map_or(text.as_str(), |(reason, _)| reason);
        format!("column {}: {reason}", error.column())
    })?;
    let value = line.encoding.decode(&line.value).map_err(|reason| format!("value: {reason}"))?;
    let record = match line.key {
        Some(key) => {
            let key = line.key_encoding.decode(&key).map_err(|reason| format!("key: {reason}"))?;
            Record::with_key(key, value)
        }
        None => Record::new(value),
    };
    Ok(record.with_headers(line.headers))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn all(input: &[u8], format: &InputFormat) -> Result<Vec<Record>, Failure> {
        let input = Cursor::new(input.to_vec());
        let mut reader = InputReader::new(input, format.clone(), None, Headers::new());
        let found = std::iter::from_fn(|| reader.read().transpose());
        found.map(|found| Ok(found?.record.record)).collect()
    }

    fn values(input: &[u8]) -> Vec<Vec<u8>> {
        let records = all(input, &InputFormat::default()).unwrap();
        records.into_iter().map(|record| record.value.to_vec()).collect()
    }

    /// A record is a line without its terminator; an empty line is an empty record.
    #[test]
    fn lines_are_records_without_terminators() {
        assert_eq!(values(b"one\n\n\xfftwo"), [&b"one"[..], b"", b"\xfftwo"]);
        assert_eq!(values(b""), [&b""[..]; 0]);
        assert_eq!(values(&vec![b'x'; RECORD_BYTES_MAX])[0].len(), RECORD_BYTES_MAX);
        let too_long = vec![b'x'; RECORD_BYTES_MAX + KEY_BYTES_MAX + 1];
        assert_eq!(all(&too_long, &InputFormat::default()).unwrap_err().exit(), Exit::Usage);
    }

    /// Files saved by Notepad and PowerShell yield the same records.
    #[test]
    fn windows_text_yields_the_same_records() {
        let clean = values("gr\u{fc}n\n\ntwo\u{a0a}\u{a00}\nlast".as_bytes());
        let windows = "gr\u{fc}n\r\n\r\ntwo\u{a0a}\u{a00}\r\nlast";
        let marked = format!("\u{feff}{windows}");
        let units = |bytes: fn(u16) -> [u8; 2]| marked.encode_utf16().flat_map(bytes).collect();
        let little: Vec<u8> = units(u16::to_le_bytes);
        let big: Vec<u8> = units(u16::to_be_bytes);
        for saved in [windows.as_bytes(), marked.as_bytes(), &little, &big] {
            assert_eq!(values(saved), clean, "{saved:?}");
        }
    }

    /// Bytes that only resemble line endings are preserved.
    #[test]
    fn other_bytes_are_kept() {
        assert_eq!(values(b"\x01\ra\nb\r"), [b"\x01\ra", &b"b\r"[..]]);
        let raw = InputFormat { raw: true, ..InputFormat::default() };
        let kept = all(b"\xef\xbb\xbfa\r\n", &raw).unwrap();
        assert_eq!(kept, [Record::new(&b"\xef\xbb\xbfa\r"[..])]);
    }

    #[test]
    fn delimiters_cut_records_and_keys() {
        let format = |end: &str, key: Option<&str>| InputFormat {
            delimiter: Some(end.parse().unwrap()),
            key_delimiter: key.map(|key| key.parse().unwrap()),
            ..InputFormat::default()
        };
        let pairs = all(b"a=1\n\0b==\r\0c=", &format("\\0", Some("="))).unwrap();
        let pair = |key: &'static str, value: &'static str| Record::with_key(key, value);
        assert_eq!(pairs, [pair("a", "1\n"), pair("b", "=\r"), pair("c", "")]);
        let long = all(b"a--b-\n---c", &format("--", None)).unwrap();
        assert_eq!(long, ["a", "b-\n", "-c"].map(Record::new));
        let keyless = all(b"a=1\0b", &format("\\x00", Some("="))).unwrap_err();
        assert!(format!("{keyless:?}").contains("line 2 "), "{keyless:?}");
        for bad in ["", "\\", "\\q", "\\x0"] {
            assert!(bad.parse::<Delimiter>().is_err(), "{bad}");
        }
    }

    /// JSON errors report their line number.
    #[test]
    fn lines_of_json_are_records_or_refused() {
        let json = InputFormat { json_lines: true, ..InputFormat::default() };
        let text = "\u{feff}{\"offset\":7,\"value\":\"a\\nb\"}\r\n\r\n\
            {\"key\":\"/w==\",\"key_encoding\":\"base64\",\"value\":\"gA==\",\"encoding\":\"base64\"}\n";
        let records = all(text.as_bytes(), &json).unwrap();
        assert_eq!(records, [Record::new("a\nb"), Record::with_key(&b"\xff"[..], &b"\x80"[..])]);
        for (bad, reason) in [
            ("{\"vlaue\":\"a\"}", "unknown field `vlaue`"),
            ("{\"value\":5}", "expected a string"),
            ("{\"key\":\"a\"}", "missing field `value`"),
            ("{\"value\":\"?\",\"encoding\":\"base64\"}", "value: invalid base64"),
        ] {
            let error = all(format!("{{\"value\":\"\"}}\n{bad}").as_bytes(), &json).unwrap_err();
            let error = format!("{error:?}");
            assert!(error.contains("line 2 ") && error.contains(reason), "{error}");
        }
    }
}
