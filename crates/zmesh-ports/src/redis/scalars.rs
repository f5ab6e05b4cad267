//! Reads the replies to the commands that the port itself sends.
//!
//! Pure.

use bytes::Bytes;

use crate::kv::redis::args::parsed;

/// The strings and numbers in an encoded reply, in order.
pub(super) fn scalars(mut reply: Bytes) -> Vec<Bytes> {
    let mut scalars = Vec::new();
    while let Some(end) = reply.windows(2).position(|pair| pair == b"\r\n") {
        let line = reply.split_to(end + 2).slice(..end);
        match line.split_first() {
            Some((b'$', length)) => {
                if let Some(length) = parsed::<usize>(length).filter(|it| it + 2 <= reply.len()) {
                    scalars.push(reply.split_to(length + 2).slice(..length));
                }
            }
            Some((b',' | b':', _)) => scalars.push(line.slice(1..)),
            _ => {}
        }
    }
    scalars
}
