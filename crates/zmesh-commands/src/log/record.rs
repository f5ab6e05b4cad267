//! Records and their encoding in batches.
//!
//! ```text
//! record    key bytes u16 | value bytes u32 | key | value       no key: 0 bytes
//! headers   bytes u16 | header...                               follows the value if bit 15 of key bytes is set
//! ```
//!
//! [Headers](zmesh_protocol::headers) are encoded as in envelopes. Below feature
//! level 3, bit 15 is read as part of the key length, so a record
//! with headers is rejected for its key size.
//!
//! Numbers are little endian. Records are proposed, logged and returned to readers exactly as the
//! producer encoded them. Pure; decoding never panics and copies nothing.

use std::borrow::Borrow;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use zmesh_base::feature::{Feature, LEVEL_MAX};
use zmesh_base::internals;
use zmesh_protocol::headers::Headers;
use zmesh_protocol::internals::*;

/// Maximum key size in bytes. A key, if present, must not be empty.
pub const KEY_BYTES_MAX: usize = zmesh_base::limit::RECORD_KEY_BYTES;
/// Maximum record size in bytes, including key and headers: 8 MiB minus 1 KiB, which leaves space
/// for framing in an 8 MiB payload. A node with a lower payload limit accepts less.
pub const RECORD_BYTES_MAX: usize = zmesh_base::limit::RECORD_BYTES;
/// Maximum encoded size of the records of one batch, including their headers.
pub const BATCH_BYTES_MAX: usize = RECORD_BYTES_MAX + RECORD_HEADER_BYTES;
/// Maximum records per batch. The minimum is 1.
pub const BATCH_RECORDS_MAX: usize = zmesh_base::limit::BATCH_RECORDS;
/// The size of the length fields that precede a record's key.
const RECORD_HEADER_BYTES: usize = 6;
/// The size of the length field that precedes a record's headers.
const HEADERS_LENGTH_BYTES: usize = 2;
/// The bit in the key length that indicates headers.
const HAS_HEADERS: u16 = 1 << 15;

/// A record: an opaque value and an optional key.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Record {
    /// An optional key of up to 4,096 bytes, such as an order id. A consumer group can
    /// [order](super::groups::GroupPolicy) its deliveries by it.
    pub key: Option<Bytes>,
    /// The payload.
    pub value: Bytes,
}

/// A record with headers, accepted by `Topic::append` and the other append methods.
///
/// Readers get the headers from `Tail::headers`, `Topic::read_with_headers` and
/// `Delivery::headers`. They are not part of [`Record`], because some identify one append, such as
/// the id of a job's result: a record that is read and appended again must not inherit those.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct WithHeaders {
    /// The record.
    pub record: Record,
    /// Text metadata, such as `traceparent`.
    pub headers: Headers,
}

impl From<Record> for WithHeaders {
    fn from(record: Record) -> Self {
        Self { record, headers: Headers::new() }
    }
}

/// Why a record or a batch is invalid.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidRecord {
    /// A batch has no records, or too many.
    #[error("a batch must have 1 to {BATCH_RECORDS_MAX} records")]
    Count,
    /// The encoded records are malformed.
    #[error("malformed record batch")]
    Damaged,
    /// The key is empty or too long.
    #[error("a key must be 1 to {KEY_BYTES_MAX} bytes")]
    Key,
    /// The record is too large for any topic, or the records are too large for one batch.
    #[error("a batch is limited to {BATCH_BYTES_MAX} bytes")]
    TooLarge,
}

impl Record {
    /// A record without a key.
    pub fn new(value: impl Into<Bytes>) -> Self {
        Self { key: None, value: value.into() }
    }

    /// A record with a key.
    pub fn with_key(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        Self { key: Some(key.into()), value: value.into() }
    }

    /// Adds headers.
    ///
    /// ```
    /// # mod zmesh { pub use {zmesh_commands::log, zmesh_protocol::headers::Headers}; }
    /// use zmesh::{Headers, log::Record};
    /// let headers = Headers::from_pairs([("tenant", "a")])?;
    /// let order = Record::new("two apples").with_headers(headers);
    /// assert_eq!(order.headers.get("tenant"), Some("a"));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn with_headers(self, headers: Headers) -> WithHeaders {
        WithHeaders { record: self, headers }
    }

    /// The size of the key and value, in bytes.
    pub fn bytes(&self) -> usize {
        self.key.as_ref().map_or(0, Bytes::len) + self.value.len()
    }
}

#[internals]
impl WithHeaders {
    /// The size of the key, value and headers, in bytes.
    #[inline]
    pub fn bytes(&self) -> usize {
        let headers = match self.headers.as_bytes().len() {
            0 => 0,
            bytes => HEADERS_LENGTH_BYTES + bytes,
        };
        self.record.bytes() + headers
    }

    /// The encoded size of the record in a batch.
    #[internal]
    #[inline]
    pub(crate) fn encoded_bytes(&self) -> usize {
        RECORD_HEADER_BYTES + self.bytes()
    }

    fn put(&self, out: &mut BytesMut) {
        let Record { key, value } = &self.record;
        let key = key.as_deref().unwrap_or_default();
        let headers = self.headers.as_bytes();
        let has_headers = if headers.is_empty() { 0 } else { HAS_HEADERS };
        out.put_u16_le(u16::try_from(key.len()).expect("the key was checked") | has_headers);
        out.put_u32_le(u32::try_from(value.len()).expect("the value was checked"));
        out.put_slice(key);
        out.put_slice(value);
        if !headers.is_empty() {
            out.put_u16_le(u16::try_from(headers.len()).expect("header size is bounded"));
            out.put_slice(headers);
        }
    }

    fn take(input: &mut Bytes, level: u32) -> Result<Self, InvalidRecord> {
        let short = |_| InvalidRecord::Damaged;
        let (key_bytes, has_headers) = key_bytes(input.try_get_u16_le().map_err(short)?, level);
        let value_bytes = input.try_get_u32_le().map_err(short)?;
        let value_bytes = usize::try_from(value_bytes).map_err(|_| InvalidRecord::Damaged)?;
        if key_bytes + value_bytes > input.remaining() {
            return Err(InvalidRecord::Damaged);
        }
        let key = input.split_to(key_bytes);
        let key = (!key.is_empty()).then_some(key);
        let record = Record { key, value: input.split_to(value_bytes) };
        let mut headers = Headers::new();
        if has_headers {
            let bytes = usize::from(input.try_get_u16_le().map_err(short)?);
            let encoded = input.get(..bytes).ok_or(InvalidRecord::Damaged)?;
            headers = Headers::decode(encoded).map_err(|_| InvalidRecord::Damaged)?;
            input.advance(bytes);
        }
        let record = Self { record, headers };
        check(&record)?;
        Ok(record)
    }
}

/// Checks the limits of a record's key and size.
///
/// # Errors
///
/// [`InvalidRecord`]: the record exceeds one.
#[inline]
pub fn check(record: &WithHeaders) -> Result<(), InvalidRecord> {
    let key_bytes = record.record.key.as_ref().map(Bytes::len);
    if key_bytes.is_some_and(|bytes| bytes == 0 || bytes > KEY_BYTES_MAX) {
        return Err(InvalidRecord::Key);
    }
    if record.bytes() > RECORD_BYTES_MAX { Err(InvalidRecord::TooLarge) } else { Ok(()) }
}

/// The length of the key, and whether headers follow the value.
fn key_bytes(field: u16, level: u32) -> (usize, bool) {
    let has_headers = Feature::RecordHeaders.is_enabled_at(level) && field & HAS_HEADERS != 0;
    let key_bytes = if has_headers { field & !HAS_HEADERS } else { field };
    (usize::from(key_bytes), has_headers)
}

/// Encodes the records of a batch.
///
/// # Errors
///
/// [`InvalidRecord`]: a record or the whole batch exceeds its limits.
pub fn encode(records: &[WithHeaders]) -> Result<Bytes, InvalidRecord> {
    encode_borrowed(records)
}

pub(super) fn encode_borrowed(
    records: &[impl Borrow<WithHeaders>],
) -> Result<Bytes, InvalidRecord> {
    if records.is_empty() || records.len() > BATCH_RECORDS_MAX {
        return Err(InvalidRecord::Count);
    }
    let mut bytes = 0;
    for record in records.iter().map(Borrow::borrow) {
        check(record)?;
        bytes += record.encoded_bytes();
    }
    if bytes > BATCH_BYTES_MAX {
        return Err(InvalidRecord::TooLarge);
    }
    let mut out = BytesMut::with_capacity(bytes);
    for record in records.iter().map(Borrow::borrow) {
        record.put(&mut out);
    }
    Ok(out.freeze())
}

/// Decodes a batch of `count` records. Keys and values are slices of `bytes`.
///
/// # Errors
///
/// [`InvalidRecord`]: the input is malformed.
pub fn decode(bytes: &Bytes, count: u32) -> Result<Vec<WithHeaders>, InvalidRecord> {
    let mut records = Vec::with_capacity(bytes.len().min(count as usize * 64) / 64);
    walk(bytes, count, LEVEL_MAX, |record| records.push(record))?;
    Ok(records)
}

/// Decodes the record at the start of `bytes`.
///
/// # Errors
///
/// [`InvalidRecord`]: the input is malformed.
pub fn first(bytes: &Bytes) -> Result<WithHeaders, InvalidRecord> {
    WithHeaders::take(&mut bytes.clone(), LEVEL_MAX)
}

/// The encoded size of the first `count` records and whether any has headers, or `None` if the
/// input is too short. Contents are not validated.
pub(super) fn length(bytes: &[u8], count: u32, level: u32) -> Option<(usize, bool)> {
    skim(bytes, count, level, |_| ())
}

/// Like `length`, and calls `visit` with the key of each record, which is empty if it has none.
pub fn skim(
    bytes: &[u8],
    count: u32,
    level: u32,
    mut visit: impl FnMut(&[u8]),
) -> Option<(usize, bool)> {
    let mut rest = bytes;
    let mut any_has_headers = false;
    for _ in 0..count {
        let (mut header, remainder) = rest.split_at_checked(RECORD_HEADER_BYTES)?;
        let (key_bytes, has_headers) = key_bytes(header.get_u16_le(), level);
        let value_bytes = usize::try_from(header.get_u32_le()).ok()?;
        rest = remainder.get(key_bytes.checked_add(value_bytes)?..)?;
        visit(&remainder[..key_bytes]);
        if has_headers {
            let (mut length, remainder) = rest.split_at_checked(HEADERS_LENGTH_BYTES)?;
            rest = remainder.get(usize::from(length.get_u16_le())..)?;
        }
        any_has_headers |= has_headers;
    }
    Some((bytes.len() - rest.len(), any_has_headers))
}

/// Decodes a batch at feature level `level` and calls `visit` for each record.
///
/// # Errors
///
/// [`InvalidRecord`]: the input is malformed.
pub fn walk(
    bytes: &Bytes,
    count: u32,
    level: u32,
    mut visit: impl FnMut(WithHeaders),
) -> Result<(), InvalidRecord> {
    if count == 0 || count as usize > BATCH_RECORDS_MAX {
        return Err(InvalidRecord::Count);
    }
    if bytes.len() > BATCH_BYTES_MAX {
        return Err(InvalidRecord::TooLarge);
    }
    let mut input = bytes.clone();
    for _ in 0..count {
        visit(WithHeaders::take(&mut input, level)?);
    }
    if input.is_empty() { Ok(()) } else { Err(InvalidRecord::Damaged) }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn some_record() -> impl Strategy<Value = WithHeaders> {
        let bytes = |least| prop::collection::vec(any::<u8>(), least..9).prop_map(Bytes::from);
        let headers = prop::collection::vec(("[a-c]", "[a-z]{0,3}"), 0..3);
        (prop::option::of(bytes(1)), bytes(0), headers).prop_map(|(key, value, headers)| {
            Record { key, value }.with_headers(Headers::from_pairs(headers).unwrap())
        })
    }

    fn plain(record: Record) -> WithHeaders {
        record.into()
    }

    /// Checks both sides of each limit, because accepted records persist in the log.
    #[test]
    fn records_are_checked_on_both_sides() {
        let key = |bytes| plain(Record::with_key(vec![0; bytes], "v"));
        assert_eq!(check(&key(0)), Err(InvalidRecord::Key));
        assert_eq!(check(&key(KEY_BYTES_MAX)), Ok(()));
        assert_eq!(check(&key(KEY_BYTES_MAX + 1)), Err(InvalidRecord::Key));
        let value = |bytes| encode(&[plain(Record::new(vec![0; bytes]))]).map(|it| it.len());
        assert_eq!(value(RECORD_BYTES_MAX), Ok(BATCH_BYTES_MAX));
        assert_eq!(value(RECORD_BYTES_MAX + 1), Err(InvalidRecord::TooLarge));
        let two = [Record::new(vec![0; RECORD_BYTES_MAX]), Record::default()].map(plain);
        assert_eq!(encode(&two), Err(InvalidRecord::TooLarge));
        assert_eq!(encode(&[]), Err(InvalidRecord::Count));
        assert_eq!(
            encode(&vec![WithHeaders::default(); BATCH_RECORDS_MAX + 1]),
            Err(InvalidRecord::Count)
        );
    }

    /// Older releases read the header bit as part of the key length and reject the record, so all
    /// members must do the same.
    #[test]
    fn headers_are_unknown_below_their_level() {
        let headers = Headers::from_pairs([("a", "b")]).unwrap();
        let records = [plain(Record::new("v")), Record::with_key("k", "v").with_headers(headers)];
        let bytes = encode(&records).unwrap();
        assert_eq!(decode(&bytes, 2).unwrap(), records);
        assert_eq!(length(&bytes, 2, LEVEL_MAX), Some((bytes.len(), true)));
        assert_eq!(length(&bytes, 1, LEVEL_MAX), Some((7, false)));
        assert!(walk(&bytes, 2, Feature::RecordHeaders.level() - 1, |_| {}).is_err());
        assert_eq!(length(&bytes, 2, Feature::RecordHeaders.level() - 1), None);
    }

    proptest! {
        #[test]
        fn part_of_a_batch_has_the_wanted_records(
            records in prop::collection::vec(some_record(), 1..8),
            from in 8_u64..20,
            count in 0_usize..10,
        ) {
            let batch = crate::log::Batch {
                base: 10,
                timestamp: 1,
                count: records.len().try_into().unwrap(),
                records: encode(&records).unwrap(),
            };
            let part = batch.part(from, count).unwrap();
            let found = part.iter().flat_map(|it| (it.base..).zip(it.decode_with_headers().unwrap()));
            let wanted = (10..).zip(records).filter(|(offset, _)| *offset >= from).take(count);
            prop_assert_eq!(Vec::from_iter(found), Vec::from_iter(wanted));
        }

        /// A batch round-trips, and a wrong count or truncation is rejected.
        #[test]
        fn batch_round_trips(records in prop::collection::vec(some_record(), 1..9)) {
            let bytes = encode(&records).unwrap();
            let count = u32::try_from(records.len()).unwrap();
            prop_assert_eq!(decode(&bytes, count).unwrap(), records);
            prop_assert!(decode(&bytes, count - 1).is_err());
            prop_assert!(decode(&bytes, count + 1).is_err());
            for cut in 0..bytes.len() {
                prop_assert!(decode(&bytes.slice(..cut), count).is_err());
            }
        }

        /// Arbitrary client input is decoded or rejected without panicking.
        #[test]
        fn no_bytes_panic(
            bytes in prop::collection::vec(any::<u8>(), 0..80), count in any::<u32>()) {
            drop(decode(&Bytes::from(bytes), count));
        }
    }
}
