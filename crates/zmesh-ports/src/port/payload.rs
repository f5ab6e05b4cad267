//! A payload as a port's client receives it: raw bytes unchanged, and MessagePack as JSON text.
//!
//! Pure, except that it reserves memory.

use std::io;

use bytes::Bytes;
use zmesh_protocol::json::{self, to_base64};
use zmesh_protocol::payload::Format;

use crate::memory::Priority;
use crate::port::caller::Caller;
use crate::port::charge::Charge;
use crate::port::problem::Problem;

/// Returns the bytes to send to a client. A conversion stays within the memory budget, but its
/// reservation ends here, so the port must buffer the result before it waits.
pub(crate) fn for_client(
    caller: &Caller,
    format: Format,
    payload: Bytes,
) -> Result<Bytes, Problem> {
    match format {
        Format::MessagePack => text(caller, &payload),
        Format::Raw => Ok(payload),
    }
}

/// Returns the text of [`json::to_json`], without building its tree.
fn text(caller: &Caller, payload: &[u8]) -> Result<Bytes, Problem> {
    let (bytes, charge, failure) = Default::default();
    let mut text = ReservedText {
        caller,
        bytes,
        scratch: json::writing_bytes(payload.len()),
        charge,
        failure,
    };
    text.reserve(0)?;
    match json::write(Format::MessagePack, payload, &mut text) {
        Ok(()) | Err(None) => text.failure.map_or_else(|| Ok(text.bytes.into()), Err),
        Err(Some(error)) => {
            // The base64 is held twice: as a string, and in the text.
            text.reserve(text.bytes.capacity() + 4 * payload.len())?;
            let fallback =
                serde_json::json!({ "base64": to_base64(payload), "error": error.to_string() });
            Ok(fallback.to_string().into())
        }
    }
}

/// A buffer that is reserved before it grows.
struct ReservedText<'a> {
    caller: &'a Caller,
    bytes: Vec<u8>,
    /// The memory that the conversion itself needs.
    scratch: usize,
    charge: Charge,
    failure: Option<Problem>,
}

impl ReservedText<'_> {
    fn reserve(&mut self, bytes: usize) -> Result<(), Problem> {
        self.charge.set(self.caller, Priority::Reply, self.scratch + bytes)
    }
}

impl io::Write for ReservedText<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let needed = self.bytes.len() + bytes.len();
        if needed > self.bytes.capacity() {
            let size = (needed + needed / 2).max(128);
            if let Err(problem) = self.reserve(size) {
                self.failure = Some(problem);
                return Err(io::ErrorKind::OutOfMemory.into());
            }
            self.bytes.reserve_exact(size - self.bytes.len());
        }
        self.bytes.extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
