//! The open format in which everything that a cluster stores can be exported and imported.
//!
//! A dump is text, with one JSON object per line; [docs/reference/dump.md](../docs/reference/dump.md) describes it. The last line
//! has counts and a checksum, so a dump that was cut or changed is noticed before any of it is used.
//! [`Export`] writes a dump of a cluster, and [`Import`] restores one into another cluster.
//!
//! Pure: it writes to and reads from what it is given. Memory: one line.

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

/// The version that is written, and the newest that is read.
pub const VERSION: u32 = 1;

/// Bytes of a line that is read: a value of 8 MiB of which each byte is escaped to six, with a key and
/// room to spare.
const LINE_BYTES_MAX: u64 = 64 << 20;
/// Bytes that a text has at most in a line that is written. More of them go as base64, which needs less:
/// other readers of version 1 take lines of up to 16 MiB.
const TEXT_BYTES_MAX: usize = 12 << 20;
/// Bytes behind the last line that are looked at.
const REST_BYTES_MAX: u64 = 1 << 10;

/// What editors of some systems put before a text in UTF-8.
const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";
/// How a dump begins that was packed into something else: what that is, and what unpacks it.
const PACKED: &[(&[u8], &str, &str)] = &[
    (b"\x1f\x8b", "compressed by gzip", "zcat"),
    (b"\x28\xb5\x2f\xfd", "compressed by zstd", "zstdcat"),
    (b"\xfd7zXZ", "compressed by xz", "xzcat"),
    (b"BZh", "compressed by bzip2", "bzcat"),
    (b"\xff\xfe", "in UTF-16", "iconv -f UTF-16 -t UTF-8"),
    (b"\xfe\xff", "in UTF-16", "iconv -f UTF-16 -t UTF-8"),
];

/// The first line.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(deny_unknown_fields)]
pub struct Header {
    /// The version of the format.
    pub version: u32,
    /// The name of the mesh it comes from.
    pub cluster: String,
    /// The revision of the key-value store that it shows.
    pub revision: u64,
}

/// One thing that is stored.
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
        /// How it keeps its records.
        options: TopicOptions,
    },
    /// A record of the last topic.
    Record {
        /// What it is about.
        key: Option<Bytes>,
        /// Its content.
        value: Bytes,
    },
}

impl Item {
    /// Whether a cluster takes it.
    fn check(&self) -> Result<(), String> {
        match self {
            Self::Key { key, .. } if key.is_empty() || key.len() > KEY_BYTES_MAX => {
                Err(format!("a key has 1 to {KEY_BYTES_MAX} bytes"))
            }
            Self::Key { value, .. } if value.len() > VALUE_BYTES_MAX => {
                Err(format!("a value has at most {VALUE_BYTES_MAX} bytes"))
            }
            Self::Record { key: Some(key), .. }
                if key.is_empty() || key.len() > log::KEY_BYTES_MAX =>
            {
                Err(format!("the key of a record has 1 to {} bytes", log::KEY_BYTES_MAX))
            }
            Self::Record { key, value }
                if key.as_ref().map_or(0, Bytes::len) + value.len() > RECORD_BYTES_MAX =>
            {
                Err(format!("a record has at most {RECORD_BYTES_MAX} bytes"))
            }
            Self::Topic { name, .. } if !log::is_name(name.as_bytes()) => {
                Err("the name of the topic is none".to_owned())
            }
            Self::Topic { options, .. } => options.check().map_err(|error| error.to_string()),
            Self::Key { .. } | Self::Record { .. } => Ok(()),
        }
    }
}

/// What is in a dump.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(deny_unknown_fields)]
pub struct Counts {
    /// Keys.
    pub keys: u64,
    /// Keys that were left out, since they go with a lease.
    pub leased: u64,
    /// Topics.
    pub topics: u64,
    /// Records of all topics.
    pub records: u64,
}

/// Why a text is no dump, or cannot be read.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DumpError {
    /// The text ends before the last line of a dump: it was cut.
    #[error("the dump was cut: it has no last line")]
    Cut,
    /// What is in the lines is not what was written.
    #[error("the dump was changed: {reason}")]
    Damaged {
        /// What does not fit.
        reason: String,
    },
    /// The system refused.
    #[error("cannot read the dump: {0}")]
    Io(#[from] io::Error),
    /// A line that no dump has there.
    #[error("line {line} is none of a dump: {reason}")]
    Line {
        /// Its number, from 1.
        line: u64,
        /// What is wrong with it.
        reason: String,
    },
    /// A newer zmesh wrote it.
    #[error("the dump has version {version}, and this zmesh reads up to {VERSION}")]
    Newer {
        /// Its version.
        version: u32,
    },
    /// It is no text yet, and may well be a whole dump.
    #[error("the dump is {form}, where plain text is read")]
    Packed {
        /// What was done to it.
        form: &'static str,
        /// The command that makes a text of it.
        unpack: &'static str,
    },
}

/// One line.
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

/// Bytes: a text if they are one, else base64.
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

/// Bytes that a text has in JSON.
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
    /// Writes the first line.
    ///
    /// # Errors
    ///
    /// What `out` says.
    pub fn new(out: W, header: &Header) -> io::Result<Self> {
        let mut writer = Self { out, counts: Counts::default(), checksum: 0 };
        writer.line(&Line::Zmesh(header.clone()))?;
        Ok(writer)
    }

    /// Writes one item.
    ///
    /// # Errors
    ///
    /// What `out` says.
    pub fn write(&mut self, item: &Item) -> io::Result<()> {
        self.write_with(item, &Headers::new())
    }

    /// As [`write`](Self::write), with the headers of a record. Nothing else has any.
    ///
    /// # Errors
    ///
    /// As [`write`](Self::write).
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

    /// Counts a key that is left out.
    pub fn leave_out(&mut self) {
        self.counts.leased += 1;
    }

    /// What was written so far.
    pub fn counts(&self) -> Counts {
        self.counts
    }

    /// Writes the last line, without which nobody takes it for a dump.
    ///
    /// # Errors
    ///
    /// What `out` says.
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

/// Reads a dump. Only when [`next`](Self::next) has returned its end is it known to be whole.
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
    /// Reads the first line.
    ///
    /// # Errors
    ///
    /// [`DumpError`].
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
                Err(reader.wrong("the first line of a dump says `zmesh`"))
            }
        }
    }

    /// The first line.
    pub fn header(&self) -> &Header {
        &self.header
    }

    /// The headers of the record that was returned last.
    pub fn headers(&self) -> &Headers {
        &self.headers
    }

    /// What was read so far.
    pub fn counts(&self) -> Counts {
        self.counts
    }

    /// Bytes that were read so far.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Lines that were read so far: an error is about the last of them, or what is missing after it.
    pub fn lines(&self) -> u64 {
        self.line
    }

    /// Reads up to the end, and says what is in the dump if everything is right. `progress` is told how
    /// many bytes were read.
    ///
    /// # Errors
    ///
    /// [`DumpError`]; [`lines`](Self::lines) tells where.
    pub fn check(&mut self, progress: &mut dyn FnMut(u64)) -> Result<Counts, DumpError> {
        while self.next()?.is_some() {
            progress(self.bytes);
        }
        Ok(self.counts)
    }

    /// The next item; none at the end, when everything was found to be right.
    ///
    /// # Errors
    ///
    /// [`DumpError`].
    #[expect(clippy::should_implement_trait, reason = "an iterator would go on after an error")]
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
            Line::Zmesh(_) => return Err(self.wrong("a second dump begins")),
        };
        item.check().map_err(|reason| self.wrong(&reason))?;
        Ok(Some(item))
    }

    fn end(&mut self, end: &End, before: u32) -> Result<(), DumpError> {
        let damaged = |reason: String| Err(DumpError::Damaged { reason });
        self.counts.leased = end.counts.leased;
        if end.counts != self.counts {
            return damaged(format!("{:?} are there, {:?} were written", self.counts, end.counts));
        }
        let expected = checksum(before, end.counts).map_err(io::Error::from)?;
        if end.crc32c != format!("{expected:08x}") {
            return damaged("the checksum does not match".to_owned());
        }
        let mut rest = Vec::new();
        (&mut self.input).take(REST_BYTES_MAX).read_to_end(&mut rest)?;
        // An empty line is what an editor adds.
        if !rest.trim_ascii().is_empty() || rest.len() as u64 == REST_BYTES_MAX {
            return damaged("something follows after its end".to_owned());
        }
        self.has_ended = true;
        Ok(())
    }

    /// The next line, and the checksum of everything before it; none at the end of the text. The
    /// checksum is that of the text as it was written, also where lines end as Windows has them.
    fn line(&mut self) -> Result<Option<(Line, u32)>, DumpError> {
        let mut bytes = Vec::new();
        (&mut self.input).take(LINE_BYTES_MAX).read_until(b'\n', &mut bytes)?;
        if bytes.is_empty() {
            return Ok(None);
        }
        self.line += 1;
        self.bytes += bytes.len() as u64;
        if bytes.len() as u64 == LINE_BYTES_MAX {
            return Err(self.wrong("it is too long"));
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
            // Only the last line may lack its end.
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

/// The checksum in the last line, `before` being that of the lines before it.
fn checksum(before: u32, counts: Counts) -> serde_json::Result<u32> {
    let sum = crc32c::crc32c_append(before, br#"{"end":{"counts":"#);
    Ok(crc32c::crc32c_append(sum, &serde_json::to_vec(&counts)?))
}

#[cfg(test)]
mod tests;
