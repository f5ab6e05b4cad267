//! Maps between a NATS header block and mesh headers.
//!
//! NATS names keep their case and may repeat, so a publication carries the block itself for NATS
//! subscribers, and a copy of each header for all others.
//!
//! Pure.

use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, percent_encode};
use zmesh_protocol::headers::{Headers, InvalidHeader};

use super::decoder::{Message, is_space};

/// The mesh headers that hold the reply subject and the header block, percent-encoded.
const REPLY: &str = "zmesh-nats-reply";
const BLOCK: &str = "zmesh-nats-headers";
const ESCAPED: &AsciiSet = &CONTROLS.add(b'%');

/// Returns the headers of the publication for a message.
pub(super) fn of_publication(message: &Message<'_>) -> Result<Headers, InvalidHeader> {
    let mut headers = Headers::new();
    for (name, value) in [(REPLY, message.reply), (BLOCK, message.headers)] {
        if !value.is_empty() {
            headers.insert(name, &percent_encode(value, ESCAPED).to_string())?;
        }
    }
    for (name, value) in pairs(message.headers) {
        let _invalid_or_full = headers.insert(name, value);
    }
    Ok(headers)
}

/// Returns the headers of a call, or of its reply. The last value of a repeated name wins.
pub(super) fn of_call(block: &[u8]) -> Result<Headers, InvalidHeader> {
    Headers::from_pairs(pairs(block))
}

/// Returns the reply subject of a publication, which is empty if it has no valid one.
pub(super) fn reply(headers: &Headers) -> Vec<u8> {
    let reply: Vec<u8> = percent_decode_str(headers.get(REPLY).unwrap_or_default()).collect();
    if reply.iter().any(is_space) { Vec::new() } else { reply }
}

/// Returns the header block for mesh headers, which is empty if there are none.
pub(super) fn block(headers: &Headers) -> Vec<u8> {
    original(headers).unwrap_or_else(|| render(headers.iter().filter(|(name, _)| *name != REPLY)))
}

/// Returns mesh headers that hold only a header block.
pub(super) fn carrying(block: &[u8]) -> Result<Headers, InvalidHeader> {
    Headers::from_pairs([(BLOCK, percent_encode(block, ESCAPED).to_string())])
}

/// Returns the header block that mesh headers hold.
pub(super) fn original(headers: &Headers) -> Option<Vec<u8>> {
    headers.get(BLOCK).map(|block| percent_decode_str(block).collect())
}

/// Encodes a header block, which is empty without headers.
pub(super) fn render<'a>(headers: impl IntoIterator<Item = (&'a str, &'a str)>) -> Vec<u8> {
    let line = |(name, value): (&str, &str)| {
        format!("{name}: {}\r\n", value.replace(char::is_control, " "))
    };
    let lines: String = headers.into_iter().map(line).collect();
    if lines.is_empty() { Vec::new() } else { format!("NATS/1.0\r\n{lines}\r\n").into_bytes() }
}

/// Returns the header block of the reply to a request that nobody received.
pub(super) fn no_responders(subject: &[u8]) -> Vec<u8> {
    [b"NATS/1.0 503\r\nNats-Subject: ", subject, b"\r\n\r\n"].concat()
}

/// Returns the status of a block with its description, such as `503`, if it has one.
pub(super) fn status(block: &[u8]) -> Option<&[u8]> {
    let line = block.split(|byte| *byte == b'\n').next()?.strip_prefix(b"NATS/1.0")?;
    Some(line.trim_ascii()).filter(|status| !status.is_empty())
}

/// Returns the names and values of a block, without the names that the port uses itself.
pub(super) fn pairs(block: &[u8]) -> impl Iterator<Item = (&str, &str)> {
    let lines = block.split(|byte| *byte == b'\n').skip(1);
    let pairs = lines.filter_map(|line| str::from_utf8(line).ok()?.split_once(':'));
    pairs
        .map(|(name, value)| (name.trim(), value.trim()))
        .filter(|(name, _)| !name.eq_ignore_ascii_case(REPLY) && !name.eq_ignore_ascii_case(BLOCK))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_publication_has_the_block_unchanged_and_a_copy_of_each_header() {
        let block =
            b"NATS/1.0 100 Idle\r\nA-B: 1\r\nA-B: 2%41\r\nZmesh-Nats-Reply: x\r\n\xff\r\n\r\n";
        let message = Message { headers: block, ..Message::default() };
        let headers = of_publication(&message).unwrap();
        assert_eq!(super::block(&headers), block);
        assert_eq!((headers.get("a-b"), headers.len()), (Some("2%41"), 2));
    }

    #[test]
    fn a_publisher_cannot_inject_a_line_through_the_reply_subject() {
        let headers = Headers::from_pairs([(REPLY, "a%0D%0APING"), ("tenant", "b")]).unwrap();
        assert_eq!(reply(&headers), b"");
        assert_eq!(block(&headers), b"NATS/1.0\r\ntenant: b\r\n\r\n");
    }
}
