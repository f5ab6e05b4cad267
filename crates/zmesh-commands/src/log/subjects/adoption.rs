//! What a new subject index must be told about the records that its topic has already.
//!
//! Pure.
#![allow(missing_docs, reason = "not exported by `zmesh`")]

use bytes::Bytes;

use crate::codec::{Value, Wire};
use crate::log::{InvalidRecord, WithHeaders, record};

/// The most bytes of outlines. One command has them all, and is applied in one turn.
pub const OUTLINES_BYTES_MAX: usize = 2 << 20;

/// All records of the topic with this id, which start at `first`.
#[derive(Clone, Debug, Eq, PartialEq, Wire)]
pub struct TopicOutline {
    pub id: u64,
    pub first: u64,
    pub records: Vec<RecordOutline>,
}

#[derive(Clone, Debug, Eq, PartialEq, Wire)]
pub struct RecordOutline {
    pub time: u64,
    pub value_bytes: u32,
    /// The encoded record, with an empty value.
    #[wire(with = Value)]
    pub record: Bytes,
}

impl RecordOutline {
    /// # Errors
    ///
    /// The record cannot be encoded.
    pub fn new(mut whole: WithHeaders, time: u64) -> Result<Self, InvalidRecord> {
        let value_bytes =
            std::mem::take(&mut whole.record.value).len().try_into().unwrap_or(u32::MAX);
        Ok(Self { time, value_bytes, record: record::encode(&[whole])? })
    }
}
