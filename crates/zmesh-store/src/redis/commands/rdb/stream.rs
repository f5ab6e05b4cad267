//! A stream in an RDB payload. Its entries are in nodes, each a base id and a listpack:
//!
//! ```text
//! node    live count | deleted count | field count | the node's fields | 0 | entries
//! entry   flags | id minus base id (2 items) | field count, fields with values | item count
//! ```
//!
//! An entry that has the node's fields stores only its values. Times are wall-clock milliseconds.
//!
//! Pure.

use std::collections::BTreeMap;

use bytes::{BufMut, Bytes};

use super::super::super::args::Args;
use super::super::super::reply::{Answer, require};
use super::super::groups::PendingEntry;
use super::super::stream_id::Id;
use super::super::stream_progress::StreamExtent;
use super::packed::{Listpack, listpack};
use super::scalars::{BAD, Output, RdbInput};

const DELETED: i64 = 1;
const HAS_NODE_FIELDS: i64 = 2;
const NODE_ENTRIES_MAX: usize = 100;
/// The value of a time or a count that Redis does not know.
const UNKNOWN: u64 = u64::MAX;

/// An id, and its fields alternating with their values.
type Entry = (Id, Vec<Bytes>);

#[derive(Debug, PartialEq)]
pub(in super::super) struct RdbStream {
    pub(in super::super) entries: Vec<Entry>,
    pub(in super::super) last: Id,
    pub(in super::super) last_deleted: Id,
    pub(in super::super) added: u64,
    pub(in super::super) groups: Vec<RdbGroup>,
}

#[derive(Debug, PartialEq)]
pub(in super::super) struct RdbGroup {
    pub(in super::super) name: Bytes,
    pub(in super::super) last: Id,
    /// The number of entries read, if it is known.
    pub(in super::super) read: Option<u64>,
    pub(in super::super) consumers: Vec<RdbConsumer>,
    pub(in super::super) pending: Vec<PendingEntry>,
}

#[derive(Debug, PartialEq)]
pub(in super::super) struct RdbConsumer {
    pub(in super::super) name: Bytes,
    pub(in super::super) seen: u64,
    pub(in super::super) active: Option<u64>,
}

impl RdbStream {
    /// Reads revision 1 to 5 of the format. Each adds to the one before.
    pub(super) fn read(input: &mut RdbInput<'_>, revision: u8) -> Answer<Self> {
        let entries: Vec<Entry> = input.list(read_node)?.into_iter().flatten().collect();
        let length = input.number()?;
        let last = read_id(input)?;
        require(length == entries.len() as u64, BAD)?;
        let (_first, last_deleted, added) = match revision {
            1 => (Id::MIN, Id::MIN, length),
            _ => (read_id(input)?, read_id(input)?, input.number()?),
        };
        let mut groups = input.list(|input| RdbGroup::read(input, revision))?;
        if revision == 1 {
            let first = entries.first().map_or(Id::MIN, |(id, _)| *id);
            let extent = StreamExtent { first, last, last_deleted, length, added };
            groups.iter_mut().for_each(|group| group.read = extent.position(group.last));
        }
        if revision >= 4 {
            skip_producers(input)?;
        }
        Ok(Self { entries, last, last_deleted, added, groups })
    }

    pub(super) fn is_valid(&self) -> bool {
        self.entries.is_sorted_by(|(earlier, _), (later, _)| earlier < later)
            && self.entries.last().is_none_or(|(id, _)| *id <= self.last)
    }

    /// Writes revision 3.
    pub(super) fn write(&self, out: &mut Vec<u8>) {
        let nodes: Vec<_> = self.entries.chunks(NODE_ENTRIES_MAX).collect();
        out.put_counted(&nodes, |out, entries| write_node(out, entries));
        out.put_number(self.entries.len() as u64);
        let first = self.entries.first().map_or(Id::MIN, |(id, _)| *id);
        [self.last, first, self.last_deleted].into_iter().for_each(|id| write_id(out, id));
        out.put_number(self.added);
        out.put_counted(&self.groups, |out, group| group.write(out));
    }
}

impl RdbGroup {
    fn read(input: &mut RdbInput<'_>, revision: u8) -> Answer<Self> {
        let time = |input: &mut RdbInput<'_>| input.array().map(u64::from_le_bytes);
        let raw_id = |input: &mut RdbInput<'_>| input.take(16).map(|id| Id::decode(&id));
        let name = input.string()?;
        let last = read_id(input)?;
        let read = (revision >= 2).then(|| input.number()).transpose()?;
        let read = read.filter(|read| i64::try_from(*read).is_ok());
        let unowned = input.list(|input| Ok((raw_id(input)?, (time(input)?, input.number()?))))?;
        let mut unowned = BTreeMap::from_iter(unowned);
        let mut pending = Vec::new();
        let mut assign = |input: &mut RdbInput<'_>, consumer: &Bytes| -> Answer<()> {
            for id in input.list(raw_id)? {
                let (time, deliveries) = unowned.remove(&id).ok_or(BAD)?;
                pending.push(PendingEntry { id, time, deliveries, consumer: consumer.clone() });
            }
            Ok(())
        };
        let mut consumers = input.list(|input| {
            let name = input.string()?;
            let seen = time(input)?;
            let active = Some(if revision >= 3 { time(input)? } else { seen });
            assign(input, &name)?;
            Ok(RdbConsumer { name, seen, active: active.filter(|time| *time != UNKNOWN) })
        })?;
        // Entries that `XNACK` released have no consumer, so they get one with an empty name.
        if revision >= 5 {
            assign(input, &Bytes::new())?;
        }
        let is_unnamed = |name: &Bytes| name.is_empty();
        if pending.iter().any(|it| is_unnamed(&it.consumer))
            && !consumers.iter().any(|it| is_unnamed(&it.name))
        {
            consumers.push(RdbConsumer { name: Bytes::new(), seen: 0, active: None });
        }
        require(unowned.is_empty(), BAD).map(|()| Self { name, last, read, consumers, pending })
    }

    fn write(&self, out: &mut Vec<u8>) {
        out.put_string(&self.name);
        write_id(out, self.last);
        out.put_number(self.read.unwrap_or(UNKNOWN));
        let mut owned = BTreeMap::<_, Vec<_>>::new();
        out.put_counted(&self.pending, |out, pending| {
            out.put_slice(&pending.id.encode());
            out.put_u64_le(pending.time);
            out.put_number(pending.deliveries);
            owned.entry(pending.consumer.clone()).or_default().push(pending.id);
        });
        out.put_counted(&self.consumers, |out, consumer| {
            out.put_string(&consumer.name);
            out.put_u64_le(consumer.seen);
            out.put_u64_le(consumer.active.unwrap_or(UNKNOWN));
            let ids = owned.remove(&consumer.name).unwrap_or_default();
            out.put_counted(&ids, |out, id| out.put_slice(&id.encode()));
        });
    }
}

fn read_id(input: &mut RdbInput<'_>) -> Answer<Id> {
    Ok(Id { time: input.number()?, sequence: input.number()? })
}

fn write_id(out: &mut Vec<u8>, id: Id) {
    out.put_number(id.time);
    out.put_number(id.sequence);
}

/// Skips the state of idempotent producers, which `XADD` does not support.
fn skip_producers(input: &mut RdbInput<'_>) -> Answer<()> {
    let _limits = (input.number()?, input.number()?);
    input.list(|input| {
        let _producer = input.string()?;
        input.list(|input| input.string().and_then(|_| read_id(input)).map(drop)).map(drop)
    })?;
    let _counters = (input.number()?, input.number()?);
    Ok(())
}

fn read_node(input: &mut RdbInput<'_>) -> Answer<Vec<Entry>> {
    let base = input.string()?;
    let items = listpack(input)?;
    require(base.len() == 16, BAD)?;
    // `Args` skips the first item, which is the live count.
    read_entries(input, Id::decode(&base), &mut Args::new(&items)).map_err(|_| BAD)
}

fn read_entries(input: &RdbInput<'_>, base: Id, items: &mut Args<'_>) -> Answer<Vec<Entry>> {
    let _deleted = items.word()?;
    let count = items.count()?;
    let names = items.words(count)?;
    let _zero = items.word()?;
    let mut entries = Vec::new();
    while !items.is_empty() {
        let flags = items.integer()?;
        let time = base.time.wrapping_add_signed(items.integer()?);
        let id = Id { time, sequence: base.sequence.wrapping_add_signed(items.integer()?) };
        let fields: Vec<Bytes> = if flags & HAS_NODE_FIELDS == 0 {
            items.count().and_then(|count| items.words(count.saturating_mul(2)))?.to_vec()
        } else {
            // Each entry is stored with its own copy of the names.
            input.count_item(names.iter().map(Bytes::len).sum())?;
            let values = items.words(names.len())?;
            names.iter().zip(values).flat_map(|(name, it)| [name.clone(), it.clone()]).collect()
        };
        let _item_count = items.word()?;
        require(!fields.is_empty(), BAD)?;
        if flags & DELETED == 0 {
            entries.push((id, fields));
        }
    }
    Ok(entries)
}

fn write_node(out: &mut Vec<u8>, entries: &[Entry]) {
    let count = |count: usize| i64::try_from(count).unwrap_or(i64::MAX);
    let base = entries.first().map_or(Id::MIN, |(id, _)| *id);
    let mut node = Listpack::default();
    [count(entries.len()), 0, 0, 0].into_iter().for_each(|number| node.put_integer(number));
    for (id, fields) in entries {
        let time = id.time.wrapping_sub(base.time).cast_signed();
        let sequence = id.sequence.wrapping_sub(base.sequence).cast_signed();
        let header = [0, time, sequence, count(fields.len() / 2)];
        header.into_iter().for_each(|number| node.put_integer(number));
        fields.iter().for_each(|field| node.put_string(field));
        node.put_integer(count(header.len() + fields.len()));
    }
    out.put_string(&base.encode());
    out.put_string(&node.finish());
}
