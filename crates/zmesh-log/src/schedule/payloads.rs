//! Reads scheduled records from the Raft log.
//!
//! Pure, except that the [`AppliedLog`] may read from disk. A query blocks the replica, so it reads
//! a limited amount, however scattered the records are.

use std::collections::BTreeMap;

use bytes::Bytes;
use zmesh_protocol::headers::Headers;

use super::pending::ScheduleEntry;
use crate::log::SCHEDULED_HEADER;
use crate::log::batch::Batch;
use crate::log::command::refusal::Refusal;
use crate::log::record::{self, WithHeaders};
use crate::replica::{AppliedLog, AppliedLogError};

/// A query reads no further entry once it has read this many bytes.
const READ_BYTES_MAX: usize = 4 << 20;
/// The least that reading an entry counts for.
const ENTRY_BYTES_MIN: usize = 4 << 10;

/// The entries that one query has read.
pub(crate) struct ScheduledPayloads<'a> {
    past: &'a dyn AppliedLog,
    commands: BTreeMap<u64, Bytes>,
    read_bytes: usize,
    /// How far log time is ahead of the wall clocks.
    ahead: u64,
}

impl<'a> ScheduledPayloads<'a> {
    pub(crate) fn new(past: &'a dyn AppliedLog, ahead: u64) -> Self {
        Self { past, commands: BTreeMap::new(), read_bytes: 0, ahead }
    }

    /// Reads records in order, up to `bytes_max` bytes or the read limit. The first record is
    /// returned regardless of its size.
    pub(crate) fn read(
        &mut self,
        records: impl Iterator<Item = (u64, ScheduleEntry)>,
        bytes_max: usize,
    ) -> Result<Vec<Batch>, Refusal> {
        let mut items = Vec::new();
        let mut bytes = 0;
        for (id, pending) in records {
            bytes += pending.bytes as usize;
            let may_read = self.read_bytes < READ_BYTES_MAX;
            if !(may_read || self.commands.contains_key(&pending.index))
                || (bytes > bytes_max && !items.is_empty())
            {
                break;
            }
            let command = self.command(pending.index)?;
            let start = command.len().checked_sub(pending.from_end as usize);
            let record = start.and_then(|start| record::first(&command.slice(start..)).ok());
            let record = record.and_then(|record| delivered(record, id).ok());
            let records = record.filter(|record| pending.is(record)).ok_or(Refusal::Damaged)?;
            items.push(Batch { records, ..item(id, &pending, self.ahead) });
        }
        Ok(items)
    }

    fn command(&mut self, index: u64) -> Result<Bytes, Refusal> {
        if let Some(command) = self.commands.get(&index) {
            return Ok(command.clone());
        }
        self.read_bytes += ENTRY_BYTES_MIN;
        let read = self.past.commands(index, 1).map_err(|error| match error {
            AppliedLogError::Forgotten { first } => Refusal::Behind { first },
            AppliedLogError::Unreadable { .. } => Refusal::Damaged,
        })?;
        let found = read.commands.into_iter().find(|(at, _)| *at == index);
        let (_, command) = found.ok_or(Refusal::Damaged)?;
        self.read_bytes += command.len().saturating_sub(ENTRY_BYTES_MIN);
        self.commands.insert(index, command.clone());
        Ok(command)
    }
}

/// Describes a pending record, without its payload.
pub(crate) fn item(id: u64, pending: &ScheduleEntry, ahead: u64) -> Batch {
    let timestamp = pending.due.saturating_sub(ahead);
    Batch { base: id, timestamp, count: 1, records: Bytes::new() }
}

/// Encodes a record as it is delivered: with its id in a header. From that header, a mirror or a
/// dump knows exactly which pending record has become which record of the topic.
pub fn delivered(record: WithHeaders, id: u64) -> Result<Bytes, Refusal> {
    Ok(record::encode(&[with_id(record, id)?])?)
}

pub(crate) fn with_id(mut record: WithHeaders, id: u64) -> Result<WithHeaders, Refusal> {
    record.headers.insert(SCHEDULED_HEADER, &id.to_string()).map_err(|_| Refusal::HeadersFull)?;
    Ok(record)
}

/// The id that a record had while it was scheduled.
pub fn id_in(headers: &Headers) -> Option<u64> {
    headers.get(SCHEDULED_HEADER)?.parse().ok()
}
