//! The fuzz target for everything that a socket sends.
//!
//! Pure.

use bytes::BytesMut;
use zmesh_base::limit::ZEROMQ_MESSAGE_BYTES;

use super::assignments::{parse_reply, parse_subjects, split_reply};
use super::decoder::{Decoder, ZmtpInput, size};
use super::prefixes::pattern;
use super::request::{Request, envelope_frames, error_frames, publication};
use super::role::SocketRole;
use crate::transport::zmtp::Codec;

/// Decodes an unencrypted connection, and parses each message for every role. The first byte
/// selects how the input is split.
///
/// # Panics
///
/// If the result depends on the split, or a limit is exceeded.
pub fn fuzz(data: &[u8]) {
    let Some((chunk, data)) = data.split_first() else { return };
    let all = decode(data, usize::from(*chunk).max(1));
    assert_eq!(all, decode(data, data.len().max(1)));
    for decoded in all {
        match decoded {
            ZmtpInput::Answer(_) => {}
            ZmtpInput::Message(frames) => {
                assert!(size(&frames) <= ZEROMQ_MESSAGE_BYTES);
                let request = Request::parse(&frames[envelope_frames(&frames)..]);
                let answer = split_reply(&frames).and_then(|(_, reply)| parse_reply(b"a", reply));
                let subjects = answer.and_then(|answer| parse_subjects(&answer).map(drop));
                let problems = [request.err(), publication(&frames).err(), subjects.err()];
                for problem in problems.iter().flatten() {
                    assert!(size(&error_frames(problem)) < 8 << 10, "{problem}");
                }
            }
            ZmtpInput::Metadata(metadata) => {
                let _any = SocketRole::of(&metadata);
            }
            ZmtpInput::Subscription { prefix, .. } => {
                assert!(
                    pattern(&prefix).is_none_or(|pattern| pattern.0.len() <= 3 * prefix.len() + 1)
                );
            }
        }
    }
}

/// Returns what `data` contains before its first error.
fn decode(data: &[u8], chunk: usize) -> Vec<ZmtpInput> {
    let codec = Codec::server(None, ZEROMQ_MESSAGE_BYTES);
    let mut decoder = Decoder::new(codec.expect("only CURVE can fail"));
    let mut input = BytesMut::new();
    let mut all = Vec::new();
    for chunk in data.chunks(chunk) {
        input.extend_from_slice(chunk);
        loop {
            match decoder.decode(&mut input) {
                Ok(Some(decoded)) => all.push(decoded),
                Ok(None) => break,
                Err(_) => return all,
            }
        }
        assert!((input.len() + 1..=ZEROMQ_MESSAGE_BYTES + 9).contains(&decoder.codec.wanted()));
    }
    all
}
