//! Reads and validates the lines of a dump.
//!
//! Pure. It holds one line in memory, and the names of one collection's elements.

use std::collections::VecDeque;
use std::io::{self, BufRead, Read};
use std::time::Duration;

use bytes::Bytes;
use zmesh_log::payloads;
use zmesh_node::access::AUDIT_TOPIC;
use zmesh_protocol::access::ledger::StoredPolicy;
use zmesh_protocol::headers::Headers;

use super::details::detail_of;
use super::elements::{CollectionBuilder, kind_named};
use super::group::DumpedGroup;
use super::line::{
    Blob, CollectionLine, End, Line, LineTally, Pair, RecordLine, TopicLine, TopicPlace, checksum,
};
use super::piece::Piece;
use super::selection::DumpSelection;
use super::subjects::DumpedIndex;
use super::{
    Counts, DumpError, Header, INDEXED_VERSION, Item, PLACES_VERSION, QUEUES_VERSION,
    TYPED_VERSION, VERSION_MAX, WRITERS_VERSION, outbox,
};
use crate::kv::InvalidCommand;
use crate::kv::command::{ValueWriter, is_internal};
use crate::kv::layout::mixed;
use crate::log::schedule::NUMBER_MAX;
use crate::log::{Batch, Compaction, Record, Stored, TopicOptions};

/// The maximum line length when reading: an 8 MiB value with every byte escaped to six, plus a key
/// and a margin.
const LINE_BYTES_MAX: u64 = 64 << 20;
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

/// Reads a dump. The dump is only known to be intact once [`next`](Self::next) has returned `None`.
#[derive(Debug)]
pub struct Reader<R> {
    input: R,
    header: Header,
    /// The access policy, once the second line has been read.
    policy: Option<StoredPolicy>,
    line: u64,
    bytes: u64,
    tally: LineTally,
    checksum: u32,
    headers: Headers,
    /// The collection whose elements are being read.
    collection: Option<CollectionBuilder>,
    /// What was read but not returned yet.
    pieces: VecDeque<Piece>,
    items: VecDeque<Item>,
    /// The id in the rows of the current collection.
    rows_id: Option<u64>,
    /// The id of the current topic's last scheduled record, or 0.
    scheduled: u64,
    /// The lowest offset of the next record, if the current topic has a subject index.
    offset_min: Option<u64>,
    /// If it has a place instead: the offset and the time of a record that states none.
    implied: Option<(u64, u64)>,
    /// The name of the current topic in the dump.
    topic: String,
    selection: Option<DumpSelection>,
    /// Whether the current collection is not selected.
    is_skipping: bool,
    /// Whether a line of the outbox was read, which ends the last topic.
    has_outbox: bool,
    has_ended: bool,
    /// Whether the current topic is the audit topic, and the number of audit records so far.
    is_audit: bool,
    audit_records: u64,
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
            policy: None,
            line: 0,
            bytes: 0,
            tally: LineTally::default(),
            checksum: 0,
            headers: Headers::new(),
            collection: None,
            pieces: VecDeque::new(),
            items: VecDeque::new(),
            rows_id: None,
            scheduled: 0,
            offset_min: None,
            implied: None,
            topic: String::new(),
            selection: None,
            is_skipping: false,
            has_outbox: false,
            has_ended: false,
            is_audit: false,
            audit_records: 0,
        };
        let (line, _) = reader.line()?.ok_or(DumpError::Cut)?;
        let Line::Zmesh(header) = line else {
            return Err(reader.wrong("the first line must be the `zmesh` header"));
        };
        if header.version > VERSION_MAX {
            return Err(DumpError::Newer { version: header.version });
        }
        reader.header = header;
        Ok(reader)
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
        self.tally.counts
    }

    /// Returns how many of the records read so far are of the cluster's own audit topic.
    pub(crate) fn audit_records(&self) -> u64 {
        self.audit_records
    }

    /// Returns the checksum of the lines read so far.
    pub(super) fn checksum(&self) -> u32 {
        self.checksum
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
        while self.piece()?.is_some() {
            progress(self.bytes);
        }
        Ok(self.tally.counts)
    }

    /// Returns the next item, or `None` once the end has been reached and verified. A collection or
    /// a key that expires is returned as [several items](Item::Key).
    ///
    /// # Errors
    ///
    /// Returns a [`DumpError`] if the dump is unreadable, invalid, truncated or modified, or has a
    /// scheduled record or a subject index, which no [`Item`] can represent.
    #[expect(clippy::should_implement_trait, reason = "an iterator would continue after an error")]
    pub fn next(&mut self) -> Result<Option<Item>, DumpError> {
        while self.items.is_empty() {
            let Some(piece) = self.piece()? else { break };
            if matches!(piece, Piece::Scheduled(_)) {
                return Err(self.wrong("a scheduled record is no `Item`: use `Import`"));
            }
            if matches!(piece, Piece::Topic { index: Some(_), .. }) {
                return Err(self.wrong("a topic with a subject index is no `Item`: use `Import`"));
            }
            // The checksum makes it unlikely that two dumps use the same id.
            let seed = u64::from(self.checksum) << 32 ^ self.line;
            let id = *self.rows_id.get_or_insert_with(|| mixed(seed));
            if !matches!(piece, Piece::Element(_)) {
                self.rows_id = None;
            }
            self.items.extend(piece.into_items(id));
        }
        Ok(self.items.pop_front())
    }

    /// Like [`next`](Self::next), without converting keys to rows.
    pub(super) fn piece(&mut self) -> Result<Option<Piece>, DumpError> {
        while self.pieces.is_empty() && !self.has_ended {
            self.advance()?;
        }
        Ok(self.pieces.pop_front())
    }

    /// Limits the pieces to a selection. The whole dump is still validated.
    pub(super) fn select(mut self, selection: Option<&DumpSelection>) -> Self {
        self.selection = selection.cloned();
        self
    }

    /// The name in the cluster of a key of the dump, unless it is not selected.
    pub(super) fn selected(&self, key: Bytes) -> Result<Option<Bytes>, DumpError> {
        let Some(selection) = &self.selection else { return Ok(Some(key)) };
        let Some(key) = selection.key(&key) else { return Ok(None) };
        if is_internal(&key) {
            return Err(self.wrong(&InvalidCommand::Reserved.to_string()));
        }
        let checked = Item::Key { key: key.clone(), value: Bytes::new() }.check();
        checked
            .map(|()| Some(key))
            .map_err(|reason| self.wrong(&format!("with the new prefix, {reason}")))
    }

    /// Returns the access policy, if the dump has one.
    pub(super) fn take_policy(&mut self) -> Result<Option<StoredPolicy>, DumpError> {
        if self.line == 1 {
            self.advance()?;
        }
        Ok(self.policy.take())
    }

    /// Reads one line after the first.
    fn advance(&mut self) -> Result<(), DumpError> {
        let (line, before) = self.line()?.ok_or(DumpError::Cut)?;
        let Line::End(end) = &line else {
            return self.accept(line).map_err(|reason| self.wrong(&reason));
        };
        self.end(end, before)?;
        self.close_collection();
        Ok(())
    }

    /// Queues the pieces of a line between the first and the last.
    fn accept(&mut self, line: Line) -> Result<(), String> {
        self.check_place(&line)?;
        let piece = match line {
            Line::Collection(line) => return self.open_collection(line),
            Line::Consumer { .. }
            | Line::Entry { .. }
            | Line::Field { .. }
            | Line::Group { .. }
            | Line::Ids { .. }
            | Line::Item { .. }
            | Line::Member { .. }
            | Line::Pending { .. } => {
                let collection =
                    self.collection.as_mut().ok_or("an element without a collection")?;
                self.pieces.extend(collection.add(line)?.into_iter().filter(|_| !self.is_skipping));
                return Ok(());
            }
            Line::End(_) | Line::Zmesh(_) => return Err("a second dump starts here".to_owned()),
            Line::ConsumerGroup(mut group) => {
                self.rename(&mut group.topic);
                Piece::Outbox(outbox::OutboxPart::Group(DumpedGroup::of_line(*group)?.into()))
            }
            Line::Cursor(_) | Line::Periodic(_) if self.header.version < INDEXED_VERSION => {
                return Err(format!("cursors and periodic jobs need version {INDEXED_VERSION}"));
            }
            Line::Jobs(_) if self.header.version < PLACES_VERSION => {
                return Err(format!("the states of jobs need version {PLACES_VERSION}"));
            }
            Line::Jobs(mut line) => {
                self.rename(&mut line.topic);
                Piece::Outbox(outbox::OutboxPart::Jobs(line.checked()?))
            }
            Line::Cursor(mut cursor) => {
                self.rename(&mut cursor.topic);
                Piece::Outbox(outbox::OutboxPart::of_cursor(cursor)?)
            }
            Line::Queue(mut queue) => {
                self.rename(&mut queue.topic);
                Piece::Outbox(outbox::OutboxPart::of_queue(queue)?)
            }
            Line::Periodic(line) => Piece::Outbox(outbox::OutboxPart::of_periodic(*line)?),
            Line::Feed(feed) => Piece::Outbox(outbox::OutboxPart::of_feed(feed)?),
            Line::Outbox(pending) => {
                self.tally.counts.records += pending.records.len() as u64;
                Piece::Outbox(outbox::OutboxPart::of_pending(pending)?)
            }
            Line::Key(pair) => self.string(pair)?,
            Line::Access(policy) => return self.set_policy(*policy, QUEUES_VERSION),
            Line::Policy(definition) => {
                let policy = StoredPolicy { definition: *definition, ..StoredPolicy::default() };
                return self.set_policy(policy, TYPED_VERSION);
            }
            Line::Detail(line) => Piece::Detail(detail_of(line)?),
            Line::Indexed { offset, time, record } => self.indexed(offset, time, record)?,
            Line::Record(record) => self.placed(record)?,
            Line::Scheduled { id, due, record } => self.scheduled(id, due, record)?,
            Line::Topic(topic) => self.topic(topic)?,
        };
        self.close_collection();
        self.pieces.extend(self.of_selected_topic(piece));
        Ok(())
    }

    fn string(&mut self, pair: Pair) -> Result<Piece, String> {
        let Pair { key, value, writer, expires_at } = pair;
        let key = key.bytes()?;
        let value = value.bytes()?;
        Item::Key { key: key.clone(), value: value.clone() }.check()?;
        let key = if expires_at.is_some() { self.typed_key(key)? } else { key };
        let writer = match writer {
            _ if self.header.version >= WRITERS_VERSION => writer.unwrap_or(ValueWriter::Native),
            Some(_) => return Err(format!("the writer of a key needs version {WRITERS_VERSION}")),
            None => ValueWriter::Unknown,
        };
        self.tally.add_key(&key, &value);
        Ok(Piece::String { key, value, writer, expires_at })
    }

    fn open_collection(&mut self, line: CollectionLine) -> Result<(), String> {
        let CollectionLine { key, r#type, expires_at } = line;
        let key = self.typed_key(key.bytes()?)?;
        self.tally.counts.keys += 1;
        self.close_collection();
        let selected = self.selected(key.clone()).map_err(|it| it.to_string())?;
        self.is_skipping = selected.is_none();
        let key = selected.unwrap_or(key);
        self.collection = Some(CollectionBuilder::new(key, kind_named(&r#type)?, expires_at));
        Ok(())
    }

    /// Strings pass, because they may be the rows of a collection. See `WholeKeys`.
    fn of_selected_topic(&self, piece: Piece) -> Option<Piece> {
        let Some(selection) = self.selection.as_ref().filter(|_| piece.key().is_none()) else {
            return Some(piece);
        };
        let topic = if let Piece::Outbox(part) = &piece { part.topic()? } else { &self.topic };
        let name = topic.to_owned();
        selection.of_topic(&name, piece)
    }

    fn set_policy(&mut self, policy: StoredPolicy, version: u32) -> Result<(), String> {
        if self.line != 2 || self.header.version < version {
            return Err(format!("a policy must be the second line, in version {version}"));
        }
        self.policy = Some(policy);
        Ok(())
    }

    /// Checks that a record suits its topic, and that the lines about jobs come last, and in a version
    /// that has them.
    fn check_place(&mut self, line: &Line) -> Result<(), String> {
        if matches!(line, Line::Indexed { .. } | Line::Record(_)) && self.scheduled > 0 {
            return Err("a record after the scheduled records of its topic".to_owned());
        }
        if matches!(line, Line::Record(_)) && self.offset_min.is_some() {
            return Err("a topic with a subject index needs `indexed` records".to_owned());
        }
        if matches!(line, Line::Detail(_)) && self.offset_min.is_none() {
            return Err("a `detail` needs a topic with a subject index".to_owned());
        }
        let is_of_outbox = matches!(
            line,
            Line::ConsumerGroup(_)
                | Line::Cursor(_)
                | Line::Feed(_)
                | Line::Jobs(_)
                | Line::Outbox(_)
                | Line::Periodic(_)
                | Line::Queue(_)
        );
        if std::mem::replace(&mut self.has_outbox, is_of_outbox) && !is_of_outbox {
            return Err("consumer groups, feeds and pending records must come last".to_owned());
        }
        if is_of_outbox && self.header.version < TYPED_VERSION {
            return Err(format!(
                "consumer groups, feeds and pending records need version {TYPED_VERSION}"
            ));
        }
        Ok(())
    }

    /// Checks and counts a topic.
    fn topic(&mut self, mut topic: TopicLine) -> Result<Piece, String> {
        self.is_audit = topic.name == AUDIT_TOPIC;
        self.rename(&mut topic.name);
        self.tally.counts.topics += 1;
        self.scheduled = 0;
        let options = TopicOptions {
            age: topic.age_seconds.map(Duration::from_secs),
            bytes: topic.bytes,
            records: topic.records,
            record_bytes_max: topic.record_bytes_max,
            compaction: topic.compaction.map(Compaction::from),
        };
        Item::Topic { name: topic.name.clone(), options }.check()?;
        let index = topic.subjects.map(|line| DumpedIndex::of_line(*line)).transpose()?;
        if index.is_some() && self.header.version < INDEXED_VERSION {
            return Err(format!("a subject index needs version {INDEXED_VERSION}"));
        }
        self.offset_min = index.as_ref().map(|index| index.first);
        let place = topic.place;
        let is_valid = |it: &TopicPlace| {
            !it.ancestry.is_empty() && (it.first..NUMBER_MAX).contains(&it.next())
        };
        if place.as_ref().is_some_and(|it| self.header.version < PLACES_VERSION || !is_valid(it)) {
            return Err(format!(
                "a place needs version {PLACES_VERSION}, and an ancestry that ends from `first` to 2^60"
            ));
        }
        self.implied = place.as_ref().map(|it| (it.first, 0));
        self.topic.clone_from(&topic.name);
        Ok(Piece::Topic { name: topic.name, options, index: index.map(Box::new), place })
    }

    /// Gives a record its offset and its time, if its topic has a place.
    fn placed(&mut self, record: RecordLine) -> Result<Piece, String> {
        let Some((least, last_time)) = self.implied else {
            return self.record(record).map(Piece::Record);
        };
        let offset = record.offset.unwrap_or(least);
        let timestamp = record.time.unwrap_or(last_time);
        if offset < least || offset >= NUMBER_MAX {
            return Err("offsets must ascend from `first`, and be below 2^60".to_owned());
        }
        self.implied = Some((offset + 1, timestamp));
        Ok(Piece::Indexed(Stored { offset, timestamp, record: self.record(record)? }))
    }

    /// Renames the dump's audit topic. Every cluster has an audit topic of its own, so the dumped
    /// one is restored beside it.
    fn rename(&self, topic: &mut String) {
        if *topic == AUDIT_TOPIC {
            *topic = format!("{AUDIT_TOPIC}.restored-{}", self.header.revision);
        }
    }

    /// Checks and counts a record, and keeps its headers.
    fn record(
        &mut self,
        RecordLine { key, value, headers, .. }: RecordLine,
    ) -> Result<Record, String> {
        if self.tally.counts.topics == 0 {
            return Err("a record before the first topic".to_owned());
        }
        self.tally.counts.records += 1;
        self.audit_records += u64::from(self.is_audit);
        self.headers = headers;
        let key = key.map(Blob::bytes).transpose()?;
        let value = value.bytes()?;
        Item::Record { key: key.clone(), value: value.clone() }.check()?;
        Ok(Record { key, value })
    }

    fn indexed(&mut self, offset: u64, time: u64, record: RecordLine) -> Result<Piece, String> {
        let least =
            self.offset_min.ok_or("an `indexed` record needs a topic with a subject index")?;
        if offset < least || offset.max(time) >= NUMBER_MAX {
            return Err(
                "offsets must ascend from `first`, and they and times be below 2^60".to_owned()
            );
        }
        self.offset_min = Some(offset + 1);
        Ok(Piece::Indexed(Stored { offset, timestamp: time, record: self.record(record)? }))
    }

    fn scheduled(&mut self, id: u64, due: u64, record: RecordLine) -> Result<Piece, String> {
        if self.header.version < TYPED_VERSION {
            return Err(format!("scheduled records need version {TYPED_VERSION}"));
        }
        if id <= self.scheduled || id.max(due) >= NUMBER_MAX {
            return Err("ids must ascend from 1, and ids and due times be below 2^60".to_owned());
        }
        self.scheduled = id;
        let record = self.record(record)?.with_headers(self.headers.clone());
        let records = payloads::delivered(record, id).map_err(|refusal| refusal.to_string())?;
        Ok(Piece::Scheduled(Batch { base: id, timestamp: due, count: 1, records }))
    }

    fn close_collection(&mut self) {
        let collection = self.collection.take().filter(|_| !self.is_skipping);
        self.pieces.extend(collection.into_iter().flat_map(CollectionBuilder::finish));
    }

    /// Checks the name of a collection or of a key that expires.
    fn typed_key(&self, key: Bytes) -> Result<Bytes, String> {
        if self.header.version < TYPED_VERSION {
            return Err(format!("collections and expiry times need version {TYPED_VERSION}"));
        }
        if is_internal(&key) {
            return Err(InvalidCommand::Reserved.to_string());
        }
        Item::Key { key: key.clone(), value: Bytes::new() }.check().map(|()| key)
    }

    fn end(&mut self, end: &End, before: u32) -> Result<(), DumpError> {
        let damaged = |reason: String| Err(DumpError::Damaged { reason });
        self.tally.counts.leased = end.counts.leased;
        let found = self.tally.of_lines();
        if end.counts != found {
            return damaged(format!("found {found:?}, expected {:?}", end.counts));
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

    fn wrong(&self, reason: &str) -> DumpError {
        DumpError::Line { line: self.line, reason: reason.to_owned() }
    }
}
