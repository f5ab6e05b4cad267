//! Record batches, in the format used by the Raft log and by read responses.
//!
//! Pure; decoding never panics and copies nothing.

use bytes::{Bytes, BytesMut};
use zmesh_base::feature::LEVEL_MAX;

use super::record::{self, InvalidRecord, Record, WithHeaders};
use crate::codec::{Encoding, Malformed, Plain, Repeated, Value, Wire};

/// Records that were appended together, as encoded by the producer.
#[derive(Clone, Debug, Eq, PartialEq, Wire)]
#[wire(ensure = |batch: &Self| batch.count > 0)]
pub struct Batch {
    /// Offset of the first record. The others follow consecutively.
    pub base: u64,
    /// The producer's timestamp, in milliseconds since the Unix epoch.
    pub timestamp: u64,
    /// The number of records.
    pub count: u32,
    /// The encoded records.
    #[wire(with = Value)]
    pub records: Bytes,
}

/// Batches in offset order, up to the end of the message.
#[derive(Debug)]
pub struct Batches;

impl Encoding<Vec<Batch>> for Batches {
    type Error = Malformed;

    fn size(batches: &Vec<Batch>) -> usize {
        Repeated::<Plain>::size(batches)
    }

    fn write(batches: &Vec<Batch>, out: &mut BytesMut) {
        Repeated::<Plain>::write(batches, out);
    }

    fn read(input: &mut Bytes) -> Result<Vec<Batch>, Malformed> {
        Batch::take_all(input)
    }
}

impl Batch {
    /// The encoded size of the batch in a response.
    pub fn encoded_bytes(&self) -> usize {
        24 + self.records.len()
    }

    /// The offset after the last record, or `None` on overflow.
    pub fn end(&self) -> Option<u64> {
        self.base.checked_add(u64::from(self.count))
    }

    /// Decodes the records. Keys and values are slices of the response buffer.
    ///
    /// # Errors
    ///
    /// [`InvalidRecord`]: the replica sent malformed records.
    pub fn decode(&self) -> Result<Vec<Record>, InvalidRecord> {
        Ok(self.decode_with_headers()?.into_iter().map(|found| found.record).collect())
    }

    /// Like [`decode`](Self::decode), but includes the record headers.
    ///
    /// # Errors
    ///
    /// As [`decode`](Self::decode).
    pub fn decode_with_headers(&self) -> Result<Vec<WithHeaders>, InvalidRecord> {
        record::decode(&self.records, self.count)
    }

    /// The part with at most `count` records from the offset `from`, unless that is empty.
    ///
    /// # Errors
    ///
    /// As [`decode`](Self::decode).
    pub fn part(&self, from: u64, count: usize) -> Result<Option<Self>, InvalidRecord> {
        let skipped = u32::try_from(from.saturating_sub(self.base)).unwrap_or(u32::MAX);
        let left = self.count.saturating_sub(skipped);
        let count = u32::try_from(count).unwrap_or(u32::MAX).min(left);
        if count == 0 {
            return Ok(None);
        }
        let length = |records: &[u8], count| {
            record::length(records, count, LEVEL_MAX).ok_or(InvalidRecord::Damaged)
        };
        let mut records = self.records.slice(length(&self.records, skipped)?.0..);
        if count < left {
            records.truncate(length(&records, count)?.0);
        }
        Ok(Some(Self { base: self.base + u64::from(skipped), count, records, ..*self }))
    }

    /// Strips the headers, for readers that do not support them.
    pub fn without_headers(self) -> Self {
        match record::length(&self.records, self.count, LEVEL_MAX) {
            Some((_, true)) => {}
            Some((_, false)) | None => return self,
        }
        let records = self.decode().map(|records| records.into_iter().map(WithHeaders::from));
        let records = records.and_then(|records| record::encode(&records.collect::<Vec<_>>()));
        // Corrupt records are passed through for the reader to detect.
        Self { records: records.unwrap_or_else(|_| self.records.clone()), ..self }
    }

    /// Appends the encoding to `out`.
    pub fn put(&self, out: &mut BytesMut) {
        self.write(out);
    }

    /// Decodes batches to the end of the input. Offset gaps between batches are allowed.
    ///
    /// # Errors
    ///
    /// [`Malformed`]: the input is no sequence of batches.
    pub fn take_all(input: &mut Bytes) -> Result<Vec<Self>, Malformed> {
        let mut batches = Vec::<Self>::new();
        while !input.is_empty() {
            let batch = Self::read(input)?;
            let last = batches.last().and_then(Self::end);
            let follows = last.is_none_or(|last| last <= batch.base);
            if !follows || batch.end().is_none() {
                return Err(Malformed);
            }
            batches.push(batch);
        }
        Ok(batches)
    }

    /// Returns the next batch, if any, and the remaining input.
    pub fn peek(input: &Bytes) -> Option<(Self, Bytes)> {
        let mut rest = input.clone();
        let batch = Self::read(&mut rest).ok()?;
        Some((batch, rest))
    }
}
