//! Decodes the operations that a NATS client sends. An operation borrows from the input.
//!
//! Pure; never panics, and never allocates.

use zmesh_base::limit::NATS_LINE_BYTES;

/// One operation of a client.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Operation<'a> {
    /// The client's options, as JSON.
    Connect(&'a [u8]),
    Ping,
    Pong,
    Publish(Message<'a>),
    Subscribe {
        pattern: &'a [u8],
        group: Option<&'a [u8]>,
        sid: &'a [u8],
    },
    /// Ends a subscription once it has had `after` messages in all.
    Unsubscribe {
        sid: &'a [u8],
        after: u64,
    },
}

/// A message. `reply` and `headers` are empty if it has none.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(super) struct Message<'a> {
    pub(super) subject: &'a [u8],
    pub(super) reply: &'a [u8],
    /// The whole header block, from `NATS/1.0` to the empty line.
    pub(super) headers: &'a [u8],
    pub(super) payload: &'a [u8],
}

/// What the start of the input holds.
#[derive(Debug, Eq, PartialEq)]
pub(super) enum NatsInput<'a> {
    /// An operation, and its size.
    Complete(Operation<'a>, usize),
    /// Part of an operation of at least this size.
    Wants(usize),
}

/// Input after which the connection closes. The texts are those of `nats-server`.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
pub(super) enum Violation {
    #[error("maximum control line exceeded")]
    LongLine,
    #[error("Parser Error")]
    Malformed,
    #[error("Maximum Payload Violation")]
    TooLarge,
    #[error("Unknown Protocol Operation")]
    Unknown,
}

/// Decodes the first operation of `input`.
pub(super) fn decode(input: &[u8], payload_max: usize) -> Result<NatsInput<'_>, Violation> {
    let Some(end) = input.iter().take(NATS_LINE_BYTES + 2).position(|byte| *byte == b'\n') else {
        let is_long = input.len() >= NATS_LINE_BYTES + 2;
        return if is_long {
            Err(Violation::LongLine)
        } else {
            Ok(NatsInput::Wants(input.len() + 1))
        };
    };
    let line = &input[..end];
    let (name, rest) = line.split_at(line.iter().position(is_space).unwrap_or(end));
    let is = |known: &[u8]| name.eq_ignore_ascii_case(known);
    let mut words = [&line[..0]; 4];
    let operation = if is(b"PUB") || is(b"HPUB") {
        return publish(split(rest, &mut words)?, name.len() == 4, input, end + 1, payload_max);
    } else if is(b"SUB") {
        match *split(rest, &mut words)? {
            [pattern, sid] => Operation::Subscribe { pattern, group: None, sid },
            [pattern, group, sid] => Operation::Subscribe { pattern, group: Some(group), sid },
            _ => return Err(Violation::Malformed),
        }
    } else if is(b"UNSUB") {
        match *split(rest, &mut words)? {
            [sid] => Operation::Unsubscribe { sid, after: 0 },
            [sid, after] => Operation::Unsubscribe { sid, after: number(after).unwrap_or(0) },
            _ => return Err(Violation::Malformed),
        }
    } else if is(b"PING") {
        Operation::Ping
    } else if is(b"PONG") {
        Operation::Pong
    } else if is(b"CONNECT") {
        Operation::Connect(rest)
    } else {
        return Err(Violation::Unknown);
    };
    Ok(NatsInput::Complete(operation, end + 1))
}

/// Decodes a message whose control line has these `words`, and whose body begins at `start`.
fn publish<'a>(
    words: &[&'a [u8]],
    has_headers: bool,
    input: &'a [u8],
    start: usize,
    payload_max: usize,
) -> Result<NatsInput<'a>, Violation> {
    let (subject, reply, header_bytes, bytes) = match (has_headers, words) {
        (false, &[subject, bytes]) => (subject, &[][..], 0, bytes),
        (false, &[subject, reply, bytes]) => (subject, reply, 0, bytes),
        (true, &[subject, headers, bytes]) => (subject, &[][..], number(headers)?, bytes),
        (true, &[subject, reply, headers, bytes]) => (subject, reply, number(headers)?, bytes),
        _ => return Err(Violation::Malformed),
    };
    let bytes = usize::try_from(number(bytes)?).ok().filter(|bytes| *bytes <= payload_max);
    let end = start.saturating_add(bytes.ok_or(Violation::TooLarge)?).saturating_add(2);
    let Some(body) = input.get(start..end) else { return Ok(NatsInput::Wants(end)) };
    let body = body.strip_suffix(b"\r\n").ok_or(Violation::Unknown)?;
    let parts = usize::try_from(header_bytes).ok().and_then(|at| body.split_at_checked(at));
    let (headers, payload) = parts.ok_or(Violation::Malformed)?;
    Ok(NatsInput::Complete(Operation::Publish(Message { subject, reply, headers, payload }), end))
}

fn split<'a, 'w>(line: &'a [u8], words: &'w mut [&'a [u8]]) -> Result<&'w [&'a [u8]], Violation> {
    let mut count = 0;
    for word in line.split(is_space).filter(|word| !word.is_empty()) {
        *words.get_mut(count).ok_or(Violation::Malformed)? = word;
        count += 1;
    }
    Ok(&words[..count])
}

fn number(word: &[u8]) -> Result<u64, Violation> {
    let push = |number: u64, digit: &u8| {
        number.checked_mul(10)?.checked_add(char::from(*digit).to_digit(10)?.into())
    };
    word.iter().try_fold(0, push).ok_or(Violation::Malformed)
}

/// Whether a byte ends a word of a control line.
pub(super) fn is_space(byte: &u8) -> bool {
    matches!(byte, b' ' | b'\t' | b'\r' | b'\n')
}

#[cfg(test)]
mod tests {
    use super::*;

    fn operation(input: &[u8]) -> Operation<'_> {
        let Ok(NatsInput::Complete(operation, size)) = decode(input, 16) else {
            panic!("{input:?}")
        };
        assert_eq!(size, input.len());
        operation
    }

    #[test]
    fn operations_are_decoded_in_any_case_and_spacing() {
        let message = Message { subject: b"a", reply: b"r", headers: b"HH", payload: b"\r\n" };
        assert_eq!(operation(b"hpub\ta  r 2 4\r\nHH\r\n\r\n"), Operation::Publish(message));
        let empty = Message { subject: b"a", ..Message::default() };
        assert_eq!(operation(b"PUB a 0\r\n\r\n"), Operation::Publish(empty));
        let member = Operation::Subscribe { pattern: b"a.*", group: Some(b"g"), sid: b"7" };
        assert_eq!(operation(b"SUB a.* g 7\n"), member);
        assert_eq!(operation(b"UNSUB 7 3\r\n"), Operation::Unsubscribe { sid: b"7", after: 3 });
        assert_eq!(operation(b"ping\r\n"), Operation::Ping);
    }

    #[test]
    fn violations_are_found_before_their_body_arrives() {
        for (input, violation) in [
            (&b"PUB a 17\r\n"[..], Violation::TooLarge),
            (b"PUB a -1\r\n", Violation::Malformed),
            (b"PUB a 99999999999999999999\r\n", Violation::Malformed),
            (b"HPUB a 2 1\r\nx\r\n", Violation::Malformed),
            (b"PUB a 1\r\nabc", Violation::Unknown),
            (b"SUB a\r\n", Violation::Malformed),
            (b"GET / HTTP/1.1\r\n", Violation::Unknown),
            (&[b'a'; NATS_LINE_BYTES + 2], Violation::LongLine),
        ] {
            assert_eq!(decode(input, 16), Err(violation));
        }
    }
}
