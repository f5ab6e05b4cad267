//! Field encodings shared by consumer group commands, responses and snapshots.
//!
//! Pure.

use std::time::Duration;

use bytes::{BufMut, BytesMut};

use super::options::GroupOptions;
use crate::codec::{Malformed, Reader, Writer};
use crate::log::name::NAME_BYTES_MAX;

pub(super) fn read_millis(input: &mut &[u8]) -> Result<Duration, Malformed> {
    input.u64().map(Duration::from_millis)
}

pub(super) fn put_millis(out: &mut BytesMut, time: Duration) {
    out.put_u64_le(u64::try_from(time.as_millis()).unwrap_or(u64::MAX));
}

/// Writes a length-prefixed name. An overlong name is written as empty, so that the decoder rejects
/// it.
pub fn put_text(out: &mut BytesMut, text: &str) {
    let fits = text.len() <= NAME_BYTES_MAX;
    out.put_name(if fits { text.as_bytes() } else { b"" });
}

pub fn read_options(input: &mut &[u8]) -> Result<GroupOptions, Malformed> {
    Ok(GroupOptions {
        ack_timeout: read_millis(input)?,
        session_timeout: read_millis(input)?,
        tries_max: input.u32()?,
        pending_max: input.u32()?,
        member_pending_max: input.u32()?,
        dead_max: input.u32()?,
    })
}

pub fn put_options(out: &mut BytesMut, options: &GroupOptions) {
    put_millis(out, options.ack_timeout);
    put_millis(out, options.session_timeout);
    for number in
        [options.tries_max, options.pending_max, options.member_pending_max, options.dead_max]
    {
        out.put_u32_le(number);
    }
}
