//! Record batches, in the format used by the Raft log and by read responses.
//!
//! ```text
//! batch     base u64 | timestamp ms u64 | count u32 | bytes u32 | record...
//! ```
//!
//! Pure; decoding never panics and copies nothing.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use zmesh_base::feature::LEVEL_MAX;

use super::record::{self, InvalidRecord, Record, WithHeaders};
use crate::codec::{Malformed, Reader};

/// Records that were appended together, as encoded by the producer.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Batch {
    /// Offset of the first record. The others follow consecutively.
    pub base: u64,
    /// The producer's timestamp, in milliseconds since the Unix epoch.
    pub timestamp: u64,
    /// The number of records.
    pub count: u32,
    /// The encoded records.
    pub records: Bytes,
}

impl Batch {
    /// The encoded size of the batch in a response.
    #[doc(hidden)]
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

    /// Strips the headers, for readers that do not support them.
    #[doc(hidden)]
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

    #[doc(hidden)]
    pub fn put(&self, out: &mut BytesMut) {
        out.put_u64_le(self.base);
        out.put_u64_le(self.timestamp);
        out.put_u32_le(self.count);
        out.put_u32_le(u32::try_from(self.records.len()).expect("batch size is bounded"));
        out.put_slice(&self.records);
    }

    /// Decodes batches to the end of the input. Offset gaps between batches are allowed.
    #[doc(hidden)]
    pub fn take_all(input: &mut Bytes) -> Result<Vec<Self>, Malformed> {
        let mut batches = Vec::<Self>::new();
        while !input.is_empty() {
            let batch = Self::take(input)?;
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
    #[doc(hidden)]
    pub fn peek(input: &Bytes) -> Option<(Self, Bytes)> {
        let mut rest = input.clone();
        let batch = Self::take(&mut rest).ok()?;
        Some((batch, rest))
    }

    fn take(input: &mut Bytes) -> Result<Self, Malformed> {
        let (base, timestamp) = (input.u64()?, input.u64()?);
        let (count, bytes) = (input.u32()?, input.u32()?);
        let bytes = usize::try_from(bytes).map_err(|_| Malformed)?;
        if count == 0 || bytes > input.remaining() {
            return Err(Malformed);
        }
        Ok(Self { base, timestamp, count, records: input.split_to(bytes) })
    }
}
