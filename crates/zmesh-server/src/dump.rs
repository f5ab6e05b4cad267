//! The open format for exporting and importing everything that a cluster stores.
//!
//! A dump is text with one JSON object per line; see
//! [docs/reference/dump.md](../../../docs/reference/dump.md). The last line holds counts and a
//! checksum, so a truncated or modified dump is detected before any of it is used. [`Export`]
//! writes a dump of a cluster, and [`Import`] restores one into another cluster.
//!
//! Pure: it uses only the reader or writer that it is given, and holds one line in memory.

use std::io::{self, BufRead, Read, Write};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::kv::{KEY_BYTES_MAX, VALUE_BYTES_MAX};
use crate::log::{self, Compaction, RECORD_BYTES_MAX, TopicOptions};
use crate::protocol::headers::Headers;

mod export;
mod import;

pub use export::{Export, ExportError, Progress};
pub use import::{Import, ImportError};

/// The format version that is written, and the newest that can be read.
pub const VERSION: u32 = 1;

/// The maximum line length when reading: an 8 MiB value with every byte escaped to six, plus a key
/// and a margin.
const LINE_BYTES_MAX: u64 = 64 << 20;
/// The maximum size of a string after JSON escaping. A larger string is written as base64, which is
/// more compact, because other readers of version 1 accept lines of only up to 16 MiB.
const TEXT_BYTES_MAX: usize = 12 << 20;
/// The number of bytes inspected after the last line.
const REST_BYTES_MAX: u64 = 1 << 10;

/// The UTF-8 byte order mark, which some editors prepend.
const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";
/// The magic bytes of compressed or re-encoded dumps, each with a description and the command that
/// decodes it.
const PACKED: &[(&[u8], &str, &str)] = &[
    (b"\x1f\x8b", "compressed by gzip", "zcat"),
    (b"\x28\xb5\x2f\xfd", "compressed by zstd", "zstdcat"),
    (b"\xfd7zXZ", "compressed by xz", "xzcat"),
    (b"BZh", "compressed by bzip2", "bzcat"),
    (b"\xff\xfe", "in UTF-16", "iconv -f UTF-16 -t UTF-8"),
    (b"\xfe\xff", "in UTF-16", "iconv -f UTF-16 -t UTF-8"),
];

/// The first line of a dump.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(deny_unknown_fields)]
pub struct Header {
    /// The format version.
    pub version: u32,
    /// The name of the source mesh.
    pub cluster: String,
    /// The revision of the key-value store that the dump captures.
    pub revision: u64,
}

/// One item of a dump.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Item {
    /// A key with its value.
    Key {
        /// The key.
        key: Bytes,
        /// Its value.
        value: Bytes,
    },
    /// A topic, whose records follow.
    Topic {
        /// Its name.
        name: String,
        /// Its retention options.
        options: TopicOptions,
    },
    /// A record of the preceding topic.
    Record {
        /// The record's key.
        key: Option<Bytes>,
        /// The record's value.
        value: Bytes,
    },
}

impl Item {
    /// Checks that a cluster would accept the item.
    fn check(&self) -> Result<(), String> {
        match self {
            Self::Key { key, .. } if key.is_empty() || key.len() > KEY_BYTES_MAX => {
                Err(format!("a key must be 1 to {KEY_BYTES_MAX} bytes"))
            }
            Self::Key { value, .. } if value.len() > VALUE_BYTES_MAX => {
                Err(format!("a value must be at most {VALUE_BYTES_MAX} bytes"))
            }
            Self::Record { key: Some(key), .. }
                if key.is_empty() || key.len() > log::KEY_BYTES_MAX =>
            {
                Err(format!("a record key must be 1 to {} bytes", log::KEY_BYTES_MAX))
            }
            Self::Record { key, value }
                if key.as_ref().map_or(0, Bytes::len) + value.len() > RECORD_BYTES_MAX =>
            {
                Err(format!("a record must be at most {RECORD_BYTES_MAX} bytes"))
            }
            Self::Topic { name, .. } if !log::is_name(name.as_bytes()) => {
                Err("the topic name is invalid".to_owned())
            }
            Self::Topic { options, .. } => options.check().map_err(|error| error.to_string()),
            Self::Key { .. } | Self::Record { .. } => Ok(()),
        }
    }
}

/// The number of items in a dump.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(deny_unknown_fields)]
pub struct Counts {
    /// Keys.
    pub keys: u64,
    /// Keys that were omitted because they are attached to a lease.
    pub leased: u64,
    /// Topics.
    pub topics: u64,
    /// Records of all topics.
    pub records: u64,
}

/// An error reading a dump.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DumpError {
    /// The dump is truncated: its last line is missing.
    #[error("the dump is truncated: its last line is missing")]
    Cut,
    /// The content differs from what was written.
    #[error("the dump was modified: {reason}")]
    Damaged {
        /// The mismatch.
        reason: String,
    },
    /// Reading the input failed.
    #[error("cannot read the dump: {0}")]
    Io(#[from] io::Error),
    /// A line is invalid or out of place.
    #[error("line {line} of the dump is invalid: {reason}")]
    Line {
        /// The line number, starting at 1.
        line: u64,
        /// Why the line is invalid.
        reason: String,
    },
    /// The dump was written by a newer zmesh.
    #[error("the dump has version {version}, and this zmesh reads up to {VERSION}")]
    Newer {
        /// The dump's format version.
        version: u32,
    },
    /// The dump is compressed or re-encoded, and may well be intact.
    #[error("the dump is {form}; expected plain text")]
    Packed {
        /// The detected compression or encoding.
        form: &'static str,
        /// The command that converts it to plain text.
        unpack: &'static str,
    },
}

/// One line of a dump.
#[derive(Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields, rename_all = "lowercase")]
enum Line {
    Zmesh(Header),
    Key(Pair),
    Topic(TopicLine),
    Record(RecordLine),
    End(End),
}

#[derive(Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct Pair {
    key: Blob,
    value: Blob,
}

#[derive(Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct TopicLine {
    name: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    age_seconds: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    bytes: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    records: Option<u64>,
    record_bytes_max: u32,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    compaction: Option<CompactionLine>,
}

#[derive(Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct CompactionLine {
    after_seconds: u64,
    tombstones_for_seconds: u64,
    dirty_percent: u8,
}

impl From<Compaction> for CompactionLine {
    fn from(compaction: Compaction) -> Self {
        let Compaction { after, tombstones_for, dirty_percent } = compaction;
        let [after_seconds, tombstones_for_seconds] =
            [after, tombstones_for].map(|time| time.as_secs());
        Self { after_seconds, tombstones_for_seconds, dirty_percent }
    }
}

impl From<CompactionLine> for Compaction {
    fn from(line: CompactionLine) -> Self {
        let CompactionLine { after_seconds, tombstones_for_seconds, dirty_percent } = line;
        let [after, tombstones_for] =
            [after_seconds, tombstones_for_seconds].map(Duration::from_secs);
        Self { after, tombstones_for, dirty_percent }
    }
}

#[derive(Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct RecordLine {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    key: Option<Blob>,
    value: Blob,
    #[serde(default, skip_serializing_if = "Headers::is_empty")]
    headers: Headers,
}

#[derive(Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct End {
    counts: Counts,
    /// CRC32C of everything before `,"crc32c"`, 8 hex digits.
    crc32c: String,
}

/// Bytes, as a string if they are UTF-8, otherwise as base64.
#[derive(Debug, Deserialize, Serialize)]
#[serde(untagged)]
enum Blob {
    Text(String),
    Binary { base64: String },
}

impl Blob {
    fn of(bytes: &Bytes) -> Self {
        match std::str::from_utf8(bytes) {
            Ok(text) if escaped_bytes(bytes) <= TEXT_BYTES_MAX => Self::Text(text.to_owned()),
            Ok(_) | Err(_) => Self::Binary { base64: STANDARD.encode(bytes) },
        }
    }

    fn bytes(self) -> Result<Bytes, String> {
        match self {
            Self::Text(text) => Ok(text.into()),
            Self::Binary { base64 } => {
                STANDARD.decode(base64).map(Bytes::from).map_err(|error| error.to_string())
            }
        }
    }
}

/// Returns the size of `text` after JSON escaping.
fn escaped_bytes(text: &[u8]) -> usize {
    let escaped = |byte: &u8| match byte {
        b'"' | b'\\' | b'\n' | b'\r' | b'\t' | 0x08 | 0x0c => 2,
        0..b' ' => 6,
        b' '.. => 1,
    };
    text.iter().map(escaped).sum()
}

/// Writes a dump.
#[derive(Debug)]
pub struct Writer<W> {
    out: W,
    counts: Counts,
    checksum: u32,
}

impl<W: Write> Writer<W> {
    /// Creates a writer and writes the header line.
    ///
    /// # Errors
    ///
    /// Returns any error from `out`.
    pub fn new(out: W, header: &Header) -> io::Result<Self> {
        let mut writer = Self { out, counts: Counts::default(), checksum: 0 };
        writer.line(&Line::Zmesh(header.clone()))?;
        Ok(writer)
    }

    /// Writes one item.
    ///
    /// # Errors
    ///
    /// Returns any error from the underlying writer.
    pub fn write(&mut self, item: &Item) -> io::Result<()> {
        self.write_with(item, &Headers::new())
    }

    /// Like [`write`](Self::write), with a record's headers. They are ignored for other items.
    ///
    /// # Errors
    ///
    /// Returns any error from the underlying writer.
    pub fn write_with(&mut self, item: &Item, headers: &Headers) -> io::Result<()> {
        let line = match item {
            Item::Key { key, value } => {
                self.counts.keys += 1;
                Line::Key(Pair { key: Blob::of(key), value: Blob::of(value) })
            }
            Item::Record { key, value } => {
                self.counts.records += 1;
                Line::Record(RecordLine {
                    key: key.as_ref().map(Blob::of),
                    value: Blob::of(value),
                    headers: headers.clone(),
                })
            }
            Item::Topic { name, options } => {
                self.counts.topics += 1;
                Line::Topic(TopicLine {
                    name: name.clone(),
                    age_seconds: options.age.map(|age| age.as_secs()),
                    bytes: options.bytes,
                    records: options.records,
                    record_bytes_max: options.record_bytes_max,
                    compaction: options.compaction.map(CompactionLine::from),
                })
            }
        };
        self.line(&line)
    }

    /// Counts a leased key that is omitted.
    pub fn leave_out(&mut self) {
        self.counts.leased += 1;
    }

    /// Returns the counts written so far.
    pub fn counts(&self) -> Counts {
        self.counts
    }

    /// Writes the last line, without which the dump is invalid.
    ///
    /// # Errors
    ///
    /// Returns any error from the underlying writer.
    pub fn end(mut self) -> io::Result<(W, Counts)> {
        let counts = self.counts;
        let crc32c = format!("{:08x}", checksum(self.checksum, counts)?);
        self.line(&Line::End(End { counts, crc32c }))?;
        self.out.flush()?;
        Ok((self.out, counts))
    }

    fn line(&mut self, line: &Line) -> io::Result<()> {
        let mut bytes = serde_json::to_vec(line)?;
        bytes.push(b'\n');
        self.checksum = crc32c::crc32c_append(self.checksum, &bytes);
        self.out.write_all(&bytes)
    }
}

/// Reads a dump. The dump is only known to be intact once [`next`](Self::next) has returned `None`.
#[derive(Debug)]
pub struct Reader<R> {
    input: R,
    header: Header,
    line: u64,
    bytes: u64,
    counts: Counts,
    checksum: u32,
    headers: Headers,
    has_ended: bool,
}

impl<R: BufRead> Reader<R> {
    /// Creates a reader and reads the header line.
    ///
    /// # Errors
    ///
    /// Returns a [`DumpError`] if the header is unreadable, invalid or of a newer version.
    pub fn new(input: R) -> Result<Self, DumpError> {
        let mut reader = Self {
            input,
            header: Header { version: 0, cluster: String::new(), revision: 0 },
            line: 0,
            bytes: 0,
            counts: Counts::default(),
            checksum: 0,
            headers: Headers::new(),
            has_ended: false,
        };
        let (line, _) = reader.line()?.ok_or(DumpError::Cut)?;
        match line {
            Line::Zmesh(header) if header.version > VERSION => {
                Err(DumpError::Newer { version: header.version })
            }
            Line::Zmesh(header) => {
                reader.header = header;
                Ok(reader)
            }
            Line::End(_) | Line::Key(_) | Line::Record(_) | Line::Topic(_) => {
                Err(reader.wrong("the first line must be the `zmesh` header"))
            }
        }
    }

    /// Returns the dump's header.
    pub fn header(&self) -> &Header {
        &self.header
    }

    /// Returns the headers of the most recently returned record.
    pub fn headers(&self) -> &Headers {
        &self.headers
    }

    /// Returns the counts read so far.
    pub fn counts(&self) -> Counts {
        self.counts
    }

    /// Returns the number of bytes read so far.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the number of lines read so far. After an error, the last line read is the invalid
    /// one, or the last one before the dump was truncated.
    pub fn lines(&self) -> u64 {
        self.line
    }

    /// Reads and validates the rest of the dump, and returns its counts. Calls `progress` with the
    /// number of bytes read.
    ///
    /// # Errors
    ///
    /// Returns a [`DumpError`]; [`lines`](Self::lines) gives its position.
    pub fn check(&mut self, progress: &mut dyn FnMut(u64)) -> Result<Counts, DumpError> {
        while self.next()?.is_some() {
            progress(self.bytes);
        }
        Ok(self.counts)
    }

    /// Returns the next item, or `None` once the end has been reached and verified.
    ///
    /// # Errors
    ///
    /// Returns a [`DumpError`] if the dump is unreadable, invalid, truncated or modified.
    #[expect(clippy::should_implement_trait, reason = "an iterator would continue after an error")]
    pub fn next(&mut self) -> Result<Option<Item>, DumpError> {
        if self.has_ended {
            return Ok(None);
        }
        let (line, before) = self.line()?.ok_or(DumpError::Cut)?;
        let item = match line {
            Line::End(end) => {
                self.end(&end, before)?;
                return Ok(None);
            }
            Line::Key(Pair { key, value }) => {
                self.counts.keys += 1;
                Item::Key { key: self.blob(key)?, value: self.blob(value)? }
            }
            Line::Record(_) if self.counts.topics == 0 => {
                return Err(self.wrong("a record before the first topic"));
            }
            Line::Record(RecordLine { key, value, headers }) => {
                self.counts.records += 1;
                self.headers = headers;
                let key = key.map(|key| self.blob(key)).transpose()?;
                Item::Record { key, value: self.blob(value)? }
            }
            Line::Topic(topic) => {
                self.counts.topics += 1;
                let options = TopicOptions {
                    age: topic.age_seconds.map(Duration::from_secs),
                    bytes: topic.bytes,
                    records: topic.records,
                    record_bytes_max: topic.record_bytes_max,
                    compaction: topic.compaction.map(Compaction::from),
                };
                Item::Topic { name: topic.name, options }
            }
            Line::Zmesh(_) => return Err(self.wrong("a second dump starts here")),
        };
        item.check().map_err(|reason| self.wrong(&reason))?;
        Ok(Some(item))
    }

    fn end(&mut self, end: &End, before: u32) -> Result<(), DumpError> {
        let damaged = |reason: String| Err(DumpError::Damaged { reason });
        self.counts.leased = end.counts.leased;
        if end.counts != self.counts {
            return damaged(format!("found {:?}, expected {:?}", self.counts, end.counts));
        }
        let expected = checksum(before, end.counts).map_err(io::Error::from)?;
        if end.crc32c != format!("{expected:08x}") {
            return damaged("the checksum does not match".to_owned());
        }
        let mut rest = Vec::new();
        (&mut self.input).take(REST_BYTES_MAX).read_to_end(&mut rest)?;
        // Editors may append an empty line.
        if !rest.trim_ascii().is_empty() || rest.len() as u64 == REST_BYTES_MAX {
            return damaged("data follows its last line".to_owned());
        }
        self.has_ended = true;
        Ok(())
    }

    /// Returns the next line and the checksum of everything before it, or `None` at the end of the
    /// input. CRLF line endings are converted back to LF, so the checksum covers the text as
    /// originally written.
    fn line(&mut self) -> Result<Option<(Line, u32)>, DumpError> {
        let mut bytes = Vec::new();
        (&mut self.input).take(LINE_BYTES_MAX).read_until(b'\n', &mut bytes)?;
        if bytes.is_empty() {
            return Ok(None);
        }
        self.line += 1;
        self.bytes += bytes.len() as u64;
        if bytes.len() as u64 == LINE_BYTES_MAX {
            return Err(self.wrong("the line is too long"));
        }
        let mut text = bytes.as_slice();
        if self.line == 1 {
            text = text.strip_prefix(BYTE_ORDER_MARK).unwrap_or(text);
            let packed = PACKED.iter().find(|(start, ..)| text.starts_with(start));
            if let Some((_, form, unpack)) = packed {
                return Err(DumpError::Packed { form, unpack });
            }
        }
        let has_ended = text.ends_with(b"\n");
        let text = text.strip_suffix(b"\n").unwrap_or(text);
        let text = text.strip_suffix(b"\r").unwrap_or(text);
        let before = self.checksum;
        self.checksum = crc32c::crc32c_append(crc32c::crc32c_append(before, text), b"\n");
        match serde_json::from_slice(text) {
            Ok(line @ Line::End(_)) => Ok(Some((line, before))),
            // Only the last line may lack its newline.
            Ok(_) | Err(_) if !has_ended => Err(DumpError::Cut),
            Ok(line) => Ok(Some((line, before))),
            Err(error) => Err(self.wrong(&error.to_string())),
        }
    }

    fn blob(&self, blob: Blob) -> Result<Bytes, DumpError> {
        blob.bytes().map_err(|reason| self.wrong(&reason))
    }

    fn wrong(&self, reason: &str) -> DumpError {
        DumpError::Line { line: self.line, reason: reason.to_owned() }
    }
}

/// Computes the last line's checksum from `before`, the checksum of the preceding lines.
fn checksum(before: u32, counts: Counts) -> serde_json::Result<u32> {
    let sum = crc32c::crc32c_append(before, br#"{"end":{"counts":"#);
    Ok(crc32c::crc32c_append(sum, &serde_json::to_vec(&counts)?))
}

#[cfg(test)]
mod tests;
