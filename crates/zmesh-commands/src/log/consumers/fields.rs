//! Field encodings shared by consumer group commands, responses and snapshots.
//!
//! Pure.

use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};

use crate::codec::{Encoding, Malformed, Name, Reader, Wire, Writer};
use crate::log::name::NAME_BYTES_MAX;

/// The name of a consumer group or a consumer. An overlong name is written as empty, so that the
/// state machine refuses it.
#[derive(Debug)]
pub struct GroupText;

impl Encoding<String> for GroupText {
    type Error = Malformed;

    fn size(text: &String) -> usize {
        Name::size(text)
    }

    fn write(text: &String, out: &mut BytesMut) {
        out.put_name(if text.len() <= NAME_BYTES_MAX { text.as_bytes() } else { b"" });
    }

    fn read(input: &mut Bytes) -> Result<String, Malformed> {
        Name::read(input)
    }
}

/// Milliseconds, rounded up so that a record is not redelivered early.
pub(super) struct RoundedUp;

impl Encoding<Duration> for RoundedUp {
    type Error = Malformed;

    fn size(delay: &Duration) -> usize {
        delay.size()
    }

    fn write(delay: &Duration, out: &mut BytesMut) {
        delay.saturating_add(Duration::from_nanos(999_999)).write(out);
    }

    fn read(input: &mut Bytes) -> Result<Duration, Malformed> {
        Duration::read(input)
    }
}

/// An IEEE 754 number.
pub(super) struct Float;

impl Encoding<f64> for Float {
    type Error = Malformed;

    fn size(number: &f64) -> usize {
        size_of_val(number)
    }

    fn write(number: &f64, out: &mut BytesMut) {
        out.put_f64_le(*number);
    }

    fn read(input: &mut Bytes) -> Result<f64, Malformed> {
        input.u64().map(f64::from_bits)
    }
}
