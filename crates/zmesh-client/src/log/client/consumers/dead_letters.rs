//! Dead letters: listing them, reading their records, and requeuing or discarding them.
//!
//! A dead letter is only an offset, so its record is subject to the topic's retention.

use std::collections::BTreeMap;

use zmesh_base::{Effect, erased};
use zmesh_commands::log::consumers::table::{
    ConsumerCommand, DropDead, ListDead, ListFailures, RequeueDead,
};
use zmesh_commands::log::consumers::{BATCH_MAX, DeadLetter, Outcome};
use zmesh_commands::log::groups::JobFailure;
use zmesh_protocol::codec::{Malformed, Row};
use zmesh_protocol::headers::Headers;
use zmesh_protocol::internals::*;

use super::error::GroupError;
use super::group::Group;
use crate::log::bookmark::TopicOrigin;
use crate::log::{self, Error, ReadLimits, Stored};
use crate::paged::{ListPart, PagedList, page_size};
use crate::replica::ClientError;

/// The size of records at which a page ends.
const PAGE_BYTES_MAX: usize = 1 << 20;
/// The number of consecutive offsets that one read of records covers at most.
const READ_OFFSETS: u32 = 256;

/// A dead letter with its record.
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct DeadRecord {
    /// The offset of the record.
    pub offset: u64,
    /// The number of delivery attempts.
    pub tries: u32,
    /// The record, or `None` if compaction or retention has removed it.
    pub stored: Option<Stored>,
    /// The headers of the record.
    pub headers: Headers,
    /// Its last attempt, if the log has recorded that.
    pub failure: Option<JobFailure>,
}

impl Group {
    /// Lists the dead letters from offset `from` on, in offset order. The records themselves remain
    /// in the topic.
    pub fn dead_letters(&self, from: u64) -> PagedList<DeadLetter, GroupError> {
        PagedList::new(DeadReader { group: self.clone(), from }, DeadReader::letters)
    }

    /// The same as [`dead_letters(0)`](Self::dead_letters).
    pub fn all_dead_letters(&self) -> PagedList<DeadLetter, GroupError> {
        self.dead_letters(0)
    }

    /// Lists the dead letters from offset `from` on with their records: all of them, or the first
    /// `limit`.
    pub fn dead_records(
        &self,
        from: u64,
        limit: impl Into<Option<usize>>,
    ) -> PagedList<DeadRecord, GroupError> {
        PagedList::new(DeadReader { group: self.clone(), from }, DeadReader::records).limit(limit)
    }

    /// Returns the dead letter at `offset` with its record, or `None` if it is not a dead letter.
    ///
    /// # Errors
    ///
    /// [`GroupError`]; [`GroupError::Removed`] if retention has removed the record. The call has no
    /// side effects.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    pub async fn dead_record(&self, offset: u64) -> Result<Option<DeadRecord>, GroupError> {
        let (origin, view) = self.topic().lookup(self.topic().clock().now()).await?;
        match self.dead_page(offset, 1).await?.first() {
            Some(letter) if letter.offset == offset => {
                let mut failures = self.failures(offset, 1).await?;
                Ok(self.read_dead(origin, &[*letter], &mut failures).await?.pop())
            }
            _ if offset < view.first => Err(GroupError::Removed { offset, first: view.first }),
            _ => Ok(None),
        }
    }

    /// Requeues (redrives) dead letters for delivery and resets their attempt counts. Returns one
    /// outcome per offset.
    ///
    /// # Errors
    ///
    /// [`GroupError`]. More than [`BATCH_MAX`] offsets take several steps, so that with
    /// [`Effect::Unknown`] any part of them may have been requeued.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, any part of the operation may still take effect.
    #[erased]
    pub async fn requeue(&self, offsets: &[u64]) -> Result<Vec<Outcome>, GroupError> {
        self.in_batches(offsets, |group, offsets| RequeueDead { group, offsets }).await
    }

    /// Requeues the current dead letters, each at most once. Returns their offsets and outcomes.
    ///
    /// # Errors
    ///
    /// As [`requeue`](Self::requeue).
    ///
    /// # Cancel safety
    ///
    /// As [`requeue`](Self::requeue).
    pub async fn requeue_all(&self) -> Result<Vec<(u64, Outcome)>, GroupError> {
        let offsets = self.dead_offsets().await?;
        let outcomes = self.requeue(&offsets).await?;
        Ok(offsets.into_iter().zip(outcomes).collect())
    }

    /// Discards dead letters; the records remain in the topic. Returns one outcome per offset.
    ///
    /// # Errors
    ///
    /// As [`requeue`](Self::requeue).
    ///
    /// # Cancel safety
    ///
    /// As [`requeue`](Self::requeue).
    #[erased]
    pub async fn drop_dead(&self, offsets: &[u64]) -> Result<Vec<Outcome>, GroupError> {
        self.in_batches(offsets, |group, offsets| DropDead { group, offsets }).await
    }

    /// Discards the current dead letters. Returns their offsets and outcomes.
    ///
    /// # Errors
    ///
    /// As [`requeue`](Self::requeue).
    ///
    /// # Cancel safety
    ///
    /// As [`requeue`](Self::requeue).
    pub async fn drop_all_dead(&self) -> Result<Vec<(u64, Outcome)>, GroupError> {
        let offsets = self.dead_offsets().await?;
        let outcomes = self.drop_dead(&offsets).await?;
        Ok(offsets.into_iter().zip(outcomes).collect())
    }

    async fn dead_offsets(&self) -> Result<Vec<u64>, GroupError> {
        Ok(self.dead_letters(0).await?.iter().map(|letter| letter.offset).collect())
    }

    async fn dead_page(&self, from: u64, max: usize) -> Result<Vec<DeadLetter>, GroupError> {
        let group = self.name().to_owned();
        let max = u32::try_from(max).unwrap_or(u32::MAX);
        self.topic().query_groups(ListDead { group, from, max }).await
    }

    /// Reads the records of the first letter and of those that closely follow it.
    async fn read_dead(
        &self,
        of: TopicOrigin,
        letters: &[DeadLetter],
        failures: &mut BTreeMap<u64, JobFailure>,
    ) -> Result<Vec<DeadRecord>, GroupError> {
        let Some(first) = letters.first() else { return Ok(Vec::new()) };
        let distances = letters.iter().map_while(|it| u32::try_from(it.offset - first.offset).ok());
        let records = 1 + distances.take_while(|it| *it < READ_OFFSETS).last().unwrap_or(0);
        let limits = ReadLimits { records, ..ReadLimits::PAGE };
        let mut found = BTreeMap::new();
        match self.topic().read_of(Some(of), first.offset, limits).await {
            Ok((_, page, headers)) => {
                found.extend(page.records.into_iter().zip(headers).map(|it| (it.0.offset, it)));
            }
            Err(Error::Refused(log::Refusal::OffsetTooOld { .. })) => {}
            Err(error) => return Err(error.into()),
        }
        let read_to = found.last_key_value().map_or(first.offset, |(offset, _)| *offset);
        let letters = &letters[..letters.partition_point(|letter| letter.offset <= read_to)];
        let dead = letters.iter().map(|&DeadLetter { offset, tries }| {
            let (stored, headers) = found.remove(&offset).unzip();
            let failure = failures.remove(&offset);
            DeadRecord { offset, tries, stored, headers: headers.unwrap_or_default(), failure }
        });
        Ok(dead.collect())
    }

    /// Returns the last failures of the dead letters from offset `from` on: all of them, or the
    /// first `limit`. Dead letters whose failure was not recorded are left out.
    ///
    /// # Errors
    ///
    /// [`GroupError`]; the call has no side effects.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    pub async fn failures(
        &self,
        from: u64,
        limit: impl Into<Option<usize>>,
    ) -> Result<BTreeMap<u64, JobFailure>, GroupError> {
        let failures =
            PagedList::new(DeadReader { group: self.clone(), from }, DeadReader::failures);
        let failures = failures.limit(limit);
        Ok(failures.await?.into_iter().collect())
    }

    /// Sends one command per batch of offsets. No offsets still take one, so that a missing
    /// consumer group is reported.
    async fn in_batches<R>(
        &self,
        offsets: &[u64],
        command: fn(String, Vec<u64>) -> R,
    ) -> Result<Vec<Outcome>, GroupError>
    where
        R: Row<Table = ConsumerCommand, Error = Malformed, Response = Vec<Outcome>>,
    {
        let mut outcomes = Vec::new();
        for start in (0..offsets.len().max(1)).step_by(BATCH_MAX) {
            let batch = offsets[start..].iter().take(BATCH_MAX).copied().collect();
            match self.command(command(self.name().to_owned(), batch)).await {
                Ok(settled) => outcomes.extend(settled),
                Err(error) if start == 0 || error.effect() == Effect::Unknown => return Err(error),
                Err(error) => {
                    let message = format!("{error}, after the first {start} dead letters");
                    let error = ClientError::Unknown { code: error.code(), message, command: None };
                    return Err(Error::from(error).into());
                }
            }
        }
        Ok(outcomes)
    }
}

/// The position of a read in the dead letters of a consumer group.
#[derive(Clone, Debug)]
struct DeadReader {
    group: Group,
    from: u64,
}

impl DeadReader {
    async fn letters(self, wanted: usize) -> Result<ListPart<DeadLetter, Self>, GroupError> {
        let max = wanted.min(BATCH_MAX);
        let letters = self.group.dead_page(self.from, max).await?;
        let last = letters.last().filter(|_| letters.len() == max);
        let rest = last.map(|last| self.after(last.offset));
        Ok((letters, rest))
    }

    async fn failures(
        self,
        wanted: usize,
    ) -> Result<ListPart<(u64, JobFailure), Self>, GroupError> {
        let topic = self.group.topic();
        let max = wanted.min(BATCH_MAX);
        let group = self.group.name().to_owned();
        let query = ListFailures { group, from: self.from, max: page_size(max, u32::MAX) };
        let failures = topic.query_groups(query).await?;
        let last = failures.last().filter(|_| failures.len() == max);
        let rest = last.map(|(offset, _)| self.after(*offset));
        Ok((failures, rest))
    }

    async fn records(self, wanted: usize) -> Result<ListPart<DeadRecord, Self>, GroupError> {
        let topic = self.group.topic();
        let (origin, _) = topic.lookup(topic.clock().now()).await?;
        let (letters, rest) = self.clone().letters(wanted).await?;
        let mut failures = self.group.failures(self.from, letters.len()).await?;
        let mut page = Vec::<DeadRecord>::new();
        let mut bytes = 0;
        while page.len() < letters.len() && bytes < PAGE_BYTES_MAX {
            for dead in self.group.read_dead(origin, &letters[page.len()..], &mut failures).await? {
                bytes += dead.stored.as_ref().map_or(0, |stored| stored.record.bytes());
                bytes += dead.headers.as_bytes().len();
                page.push(dead);
            }
        }
        let last = page.last().filter(|_| page.len() < letters.len());
        let rest = last.map(|last| self.after(last.offset)).or(rest);
        Ok((page, rest))
    }

    fn after(&self, offset: u64) -> Self {
        Self { group: self.group.clone(), from: offset + 1 }
    }
}
