//! Writes the lines of a dump, with their counts and checksum.
//!
//! Pure.

use std::io::{self, Write};

use zmesh_protocol::headers::Headers;

use super::line::{
    Blob, CollectionLine, CompactionLine, End, Line, LineTally, Pair, RecordLine, TopicLine,
    TopicPlace, checksum,
};
use super::subjects::DumpedIndex;
use super::{Counts, Header, Item, WRITERS_VERSION};
use crate::kv::Kind;
use crate::kv::command::ValueWriter;
use crate::log::{Record, Stored, TopicOptions, WithHeaders};

/// Writes a dump.
#[derive(Debug)]
pub struct Writer<W> {
    out: W,
    version: u32,
    pub(super) tally: LineTally,
    checksum: u32,
    /// Whether the current topic has a subject index.
    is_indexed: bool,
    /// If it has a place: the offset and the time that its next record need not state.
    implied: Option<(u64, u64)>,
}

impl<W: Write> Writer<W> {
    /// Creates a writer and writes the header line.
    ///
    /// # Errors
    ///
    /// Returns any error from `out`.
    pub fn new(out: W, header: &Header) -> io::Result<Self> {
        let mut writer = Self {
            out,
            version: header.version,
            tally: LineTally::default(),
            checksum: 0,
            is_indexed: false,
            implied: None,
        };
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
                return self.write_string(key, value, ValueWriter::Unknown, None);
            }
            Item::Record { key, value } => {
                self.tally.counts.records += 1;
                Line::Record(RecordLine::of(
                    &Record { key: key.clone(), value: value.clone() },
                    headers,
                ))
            }
            Item::Topic { name, options } => return self.start_topic(name, options, None, None),
        };
        self.line(&line)
    }

    /// Counts a leased key that is omitted.
    pub fn leave_out(&mut self) {
        self.tally.counts.leased += 1;
    }

    /// Returns the counts written so far.
    pub fn counts(&self) -> Counts {
        self.tally.counts
    }

    /// Writes the last line, without which the dump is invalid.
    ///
    /// # Errors
    ///
    /// Returns any error from the underlying writer.
    pub fn end(mut self) -> io::Result<(W, Counts)> {
        let counts = self.tally.of_lines();
        let crc32c = format!("{:08x}", checksum(self.checksum, counts)?);
        self.line(&Line::End(End { counts, crc32c }))?;
        self.out.flush()?;
        Ok((self.out, self.tally.counts))
    }

    /// Writes a string. An expiry needs version 2.
    pub(super) fn write_string(
        &mut self,
        key: &[u8],
        value: &[u8],
        writer: ValueWriter,
        expires_at: Option<u64>,
    ) -> io::Result<()> {
        self.tally.add_key(key, value);
        let is_stated = self.version >= WRITERS_VERSION && writer != ValueWriter::Native;
        let writer = is_stated.then_some(writer);
        self.line(&Line::Key(Pair {
            key: Blob::of(key),
            value: Blob::of(value),
            writer,
            expires_at,
        }))
    }

    /// Starts a collection, whose elements are the following [lines](Self::line). It needs
    /// version 2.
    pub(super) fn start_collection(
        &mut self,
        key: &[u8],
        kind: Kind,
        expires_at: Option<u64>,
    ) -> io::Result<()> {
        self.tally.counts.keys += 1;
        let key = Blob::of(key);
        let r#type = kind.name().to_owned();
        self.line(&Line::Collection(CollectionLine { key, r#type, expires_at }))
    }

    /// Starts a topic. A subject index needs version 4, and a place version 5.
    pub(super) fn start_topic(
        &mut self,
        name: &str,
        options: &TopicOptions,
        index: Option<&DumpedIndex>,
        place: Option<TopicPlace>,
    ) -> io::Result<()> {
        self.tally.counts.topics += 1;
        self.is_indexed = index.is_some();
        self.implied = place.as_ref().map(|it| (it.first, 0));
        // The limits of such a topic only repeat those of its index.
        let unlimited = TopicOptions { age: None, bytes: None, records: None, ..*options };
        let options = if self.is_indexed { &unlimited } else { options };
        self.line(&Line::Topic(TopicLine {
            name: name.to_owned(),
            age_seconds: options.age.map(|age| age.as_secs()),
            bytes: options.bytes,
            records: options.records,
            record_bytes_max: options.record_bytes_max,
            compaction: options.compaction.map(CompactionLine::from),
            subjects: index.map(|index| index.line().into()),
            place,
        }))
    }

    /// Writes a record of the current topic, with its offset and time if the topic has a subject
    /// index or a place.
    pub(super) fn write_stored(&mut self, stored: &Stored, headers: &Headers) -> io::Result<()> {
        self.tally.counts.records += 1;
        let Stored { offset, timestamp: time, .. } = *stored;
        let mut record = RecordLine::of(&stored.record, headers);
        if self.is_indexed {
            return self.line(&Line::Indexed { offset, time, record });
        }
        if let Some(implied) = &mut self.implied {
            record.offset = Some(offset).filter(|it| *it != implied.0);
            record.time = Some(time).filter(|it| *it != implied.1);
            *implied = (offset + 1, time);
        }
        self.line(&Line::Record(record))
    }

    /// Writes a record that a mirror holds for an offset of the current topic.
    pub(super) fn write_held(&mut self, offset: u64, held: &WithHeaders) -> io::Result<()> {
        let timestamp = self.implied.map_or(0, |(_, time)| time);
        self.write_stored(&Stored { offset, timestamp, record: held.record.clone() }, &held.headers)
    }

    /// Writes a pending scheduled record of the current topic. It needs version 2.
    pub(super) fn write_scheduled(
        &mut self,
        id: u64,
        due: u64,
        record: &WithHeaders,
    ) -> io::Result<()> {
        self.tally.counts.records += 1;
        let record = RecordLine::of(&record.record, &record.headers);
        self.line(&Line::Scheduled { id, due, record })
    }

    pub(super) fn line(&mut self, line: &Line) -> io::Result<()> {
        let mut bytes = serde_json::to_vec(line)?;
        bytes.push(b'\n');
        self.checksum = crc32c::crc32c_append(self.checksum, &bytes);
        self.out.write_all(&bytes)
    }
}
