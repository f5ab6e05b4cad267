//! The fuzz target of the NATS port.
//!
//! Pure.

use super::decoder::{NatsInput, Operation, decode};
use super::{frame, headers, jetstream, websocket};

/// Decodes arbitrary input, for fuzzers.
///
/// # Panics
///
/// If the result depends on how the input is split, or a message changes on its way between nodes.
pub fn fuzz(mut input: &[u8]) {
    const PAYLOAD_MAX: usize = 1 << 10;
    websocket::fuzz(input);
    while let Ok(NatsInput::Complete(operation, size)) = decode(input, PAYLOAD_MAX) {
        for cut in [size / 2, size - 1] {
            let part = decode(&input[..cut], PAYLOAD_MAX);
            assert!(matches!(part, Ok(NatsInput::Wants(it)) if cut < it && it <= size), "{part:?}");
        }
        if let Operation::Publish(message) = operation {
            jetstream::fuzz(&message);
            let encoded = frame::publication(&message);
            // A normalized control line may be longer than the limit.
            if let Ok(decoded) = decode(&encoded, PAYLOAD_MAX) {
                assert_eq!(decoded, NatsInput::Complete(operation, encoded.len()));
            }
            if let Ok(carried) = headers::of_publication(&message) {
                assert_eq!(headers::reply(&carried), message.reply);
                assert_eq!(headers::block(&carried), message.headers);
            }
        }
        input = &input[size..];
    }
}
