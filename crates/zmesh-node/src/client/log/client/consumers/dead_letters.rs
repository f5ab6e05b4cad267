//! Dead letters: listing them, reading their records, and requeuing or discarding them.
//!
//! A dead letter is only an offset, so its record is subject to the topic's retention.

use std::collections::BTreeMap;

use zmesh_base::erased;

use super::error::GroupError;
use super::group::Group;
use crate::codec::{Malformed, Row};
use crate::error::Effect;
use crate::log::bookmark::TopicOrigin;
use crate::log::consumers::failure::JobFailure;
use crate::log::consumers::table::{
    ConsumerCommand, DropDead, ListDead, ListFailures, RequeueDead,
};
use crate::log::consumers::{BATCH_MAX, DeadLetter, Outcome};
use crate::log::{self, Error, ReadLimits, Stored};
use crate::protocol::headers::Headers;
use crate::replica::ClientError;

/// The size of records at which a page ends.
const PAGE_BYTES_MAX: usize = 1 << 20;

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
    /// Its last attempt, unless that was below feature level 6.
    pub failure: Option<JobFailure>,
}

impl Group {
    /// Lists up to [`BATCH_MAX`] dead letters, starting at offset `from`. The records themselves
    /// remain in the topic.
    ///
    /// # Errors
    ///
    /// [`GroupError`]; the call has no side effects.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    pub async fn dead_letters(&self, from: u64) -> Result<Vec<DeadLetter>, GroupError> {
        self.dead_page(from, BATCH_MAX).await
    }

    /// Lists all dead letters, in offset order.
    ///
    /// # Errors
    ///
    /// [`GroupError`]; the call has no side effects.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    pub async fn all_dead_letters(&self) -> Result<Vec<DeadLetter>, GroupError> {
        let mut all: Vec<DeadLetter> = Vec::new();
        loop {
            let page = self.dead_letters(all.last().map_or(0, |last| last.offset + 1)).await?;
            if page.is_empty() {
                return Ok(all);
            }
            all.extend(page);
        }
    }

    /// Lists dead letters with their records, starting at offset `from`. A page ends after `max`
    /// records, at most [`BATCH_MAX`], or about 1 MiB. An empty page is the last.
    ///
    /// # Errors
    ///
    /// [`GroupError`]; the call has no side effects.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    #[erased]
    pub async fn dead_records(&self, from: u64, max: usize) -> Result<Vec<DeadRecord>, GroupError> {
        let (origin, _) = self.topic().lookup(self.topic().clock().now()).await?;
        let mut page = Vec::new();
        let mut bytes = 0;
        let letters = self.dead_page(from, max).await?;
        let mut failures = self.failures(from, max).await?;
        for letter in letters {
            let dead = self.read_dead(origin, letter, failures.remove(&letter.offset)).await?;
            bytes += dead.stored.as_ref().map_or(0, |stored| stored.record.bytes());
            bytes += dead.headers.as_bytes().len();
            page.push(dead);
            if bytes >= PAGE_BYTES_MAX {
                break;
            }
        }
        Ok(page)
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
                let failure = self.failures(offset, 1).await?.remove(&offset);
                self.read_dead(origin, *letter, failure).await.map(Some)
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
        Ok(self.all_dead_letters().await?.iter().map(|letter| letter.offset).collect())
    }

    async fn dead_page(&self, from: u64, max: usize) -> Result<Vec<DeadLetter>, GroupError> {
        let group = self.name().to_owned();
        let max = u32::try_from(max).unwrap_or(u32::MAX);
        self.topic().query_groups(ListDead { group, from, max }).await
    }

    async fn read_dead(
        &self,
        of: TopicOrigin,
        letter: DeadLetter,
        failure: Option<JobFailure>,
    ) -> Result<DeadRecord, GroupError> {
        let DeadLetter { offset, tries } = letter;
        let limits = ReadLimits { records: 1, ..ReadLimits::default() };
        let found = match self.topic().read_of(Some(of), offset, limits).await {
            Ok((_, page, headers)) => {
                page.records.into_iter().zip(headers).find(|(stored, _)| stored.offset == offset)
            }
            Err(Error::Refused(log::Refusal::OffsetTooOld { .. })) => None,
            Err(error) => return Err(error.into()),
        };
        let (stored, headers) = found.unzip();
        Ok(DeadRecord { offset, tries, stored, headers: headers.unwrap_or_default(), failure })
    }

    /// Returns the last failures of up to `max` dead letters from offset `from` on, and of at most
    /// [`BATCH_MAX`]. A record that became a dead letter below feature level 6 has none.
    ///
    /// # Errors
    ///
    /// As [`dead_letters`](Self::dead_letters).
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    #[erased]
    pub async fn failures(
        &self,
        from: u64,
        max: usize,
    ) -> Result<BTreeMap<u64, JobFailure>, GroupError> {
        if !self.topic().has_job_control().await? {
            return Ok(BTreeMap::new());
        }
        let group = self.name().to_owned();
        let max = u32::try_from(max).unwrap_or(u32::MAX);
        Ok(self
            .topic()
            .query_groups(ListFailures { group, from, max })
            .await?
            .into_iter()
            .collect())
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
