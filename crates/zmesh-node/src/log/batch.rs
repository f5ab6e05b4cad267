//! Records that were appended together, as they lie in the log and travel in answers.
//!
//! ```text
//! batch     base u64 | timestamp ms u64 | count u32 | bytes u32 | record...
//! ```
//!
//! Pure; decoding never panics and copies nothing.

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::record::{self, HEADERS_LEVEL, InvalidRecord, Record, WithHeaders};
use crate::codec::{Malformed, Reader};

/// Records that were appended together, as their writer encoded them.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Batch {
    /// Offset of the first of them; the others follow without a gap.
    pub base: u64,
    /// When the writer appended them by its own account, in milliseconds since 1970.
    pub timestamp: u64,
    /// How many there are.
    pub count: u32,
    /// The records.
    pub records: Bytes,
}

impl Batch {
    /// Bytes that it has in an answer.
    #[doc(hidden)]
    pub fn encoded_bytes(&self) -> usize {
        24 + self.records.len()
    }

    /// The offset behind its last record; none if there can be no such offset.
    pub fn end(&self) -> Option<u64> {
        self.base.checked_add(u64::from(self.count))
    }

    /// The records; keys and values are slices of the answer.
    ///
    /// # Errors
    ///
    /// [`InvalidRecord`]: the replica has sent something else.
    pub fn decode(&self) -> Result<Vec<Record>, InvalidRecord> {
        Ok(self.decode_with_headers()?.into_iter().map(|found| found.record).collect())
    }

    /// As [`decode`](Self::decode), with the headers of the records.
    ///
    /// # Errors
    ///
    /// As [`decode`](Self::decode).
    pub fn decode_with_headers(&self) -> Result<Vec<WithHeaders>, InvalidRecord> {
        record::decode(&self.records, self.count)
    }

    /// The same batch for a reader that does not understand headers.
    #[doc(hidden)]
    pub fn without_headers(self) -> Self {
        match record::length(&self.records, self.count, HEADERS_LEVEL) {
            Some((_, true)) => {}
            Some((_, false)) | None => return self,
        }
        let records = self.decode().map(|records| records.into_iter().map(WithHeaders::from));
        let records = records.and_then(|records| record::encode(&records.collect::<Vec<_>>()));
        // If they are damaged, the reader finds out.
        Self { records: records.unwrap_or_else(|_| self.records.clone()), ..self }
    }

    #[doc(hidden)]
    pub fn put(&self, out: &mut BytesMut) {
        out.put_u64_le(self.base);
        out.put_u64_le(self.timestamp);
        out.put_u32_le(self.count);
        out.put_u32_le(u32::try_from(self.records.len()).expect("a batch is limited"));
        out.put_slice(&self.records);
    }

    /// Reads batches until nothing is left. There may be gaps between them.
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

    /// The next batch and the bytes after it, if there is one.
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
