//! Acknowledgements: the reply subject of a delivery, and what a client sends to it.
//!
//! ```text
//! $JS.ACK.stream.consumer.attempt.sequence.delivery.nanoseconds.pending
//! ```
//!
//! The subject has all that any port needs. Every client parses this form, but it has no word for
//! the consumer's id, without which a late acknowledgement could finish a message of a new consumer
//! with the same name. The log's times are whole milliseconds, so the last six digits of the time
//! carry a [`tag`] of the id.
//!
//! Pure.

use std::time::Duration;

use super::times;
use crate::log::subjects::{OffsetVerdict, TakenRecord};

const TAGS: u64 = 1_000_000;

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct AckSubject<'a> {
    pub(super) stream: &'a str,
    pub(super) consumer: &'a str,
    pub(super) delivery: AckedDelivery,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct AckedDelivery {
    pub(super) offset: u64,
    pub(super) number: u64,
    pub(super) tries: u64,
    tag: u64,
}

impl<'a> AckSubject<'a> {
    /// Parses the words after `$JS.ACK.`.
    pub(super) fn parse(words: &'a str) -> Option<Self> {
        let mut words = words.split('.');
        let stream = words.next()?;
        let consumer = words.next()?;
        let mut next = || words.next()?.parse::<u64>().ok();
        let tries = next()?;
        let sequence = next()?;
        let number = next()?;
        let time = next()?;
        let _pending = next()?;
        let delivery =
            AckedDelivery { offset: sequence.checked_sub(1)?, number, tries, tag: time % TAGS };
        words.next().is_none().then_some(Self { stream, consumer, delivery })
    }
}

impl AckedDelivery {
    /// Whether it came from the consumer group with this id. A subject without a tag fits any.
    pub(super) fn is_of(&self, id: u64) -> bool {
        self.tag == 0 || self.tag == tag(id)
    }
}

/// Returns the reply subject of a delivery.
pub(super) fn subject(stream: &str, consumer: &str, id: u64, taken: &TakenRecord) -> String {
    let TakenRecord { offset, time, delivery, tries, waiting } = *taken;
    let sequence = offset.saturating_add(1);
    let tag = tag(id);
    format!("$JS.ACK.{stream}.{consumer}.{tries}.{sequence}.{delivery}.{time}{tag:06}.{waiting}")
}

/// Parses the payload of an acknowledgement.
pub(super) fn verdict(payload: &[u8]) -> Option<OffsetVerdict> {
    match payload {
        b"" | b"+ACK" | b"+OK" => Some(OffsetVerdict::Ack),
        b"+WPI" => Some(OffsetVerdict::Extend),
        _ if next_request(payload).is_some() => Some(OffsetVerdict::Ack),
        _ if reason(payload).is_some() => Some(OffsetVerdict::GiveUp),
        _ => {
            let delay = delay(payload.strip_prefix(b"-NAK")?.trim_ascii());
            Some(OffsetVerdict::Retry(delay.unwrap_or_default()))
        }
    }
}

/// Returns the pull request that an acknowledgement includes.
pub(super) fn next_request(payload: &[u8]) -> Option<&[u8]> {
    payload.strip_prefix(b"+NXT")
}

/// Returns why a client gives a message up, if it does.
pub(super) fn reason(payload: &[u8]) -> Option<&[u8]> {
    payload.strip_prefix(b"+TERM").map(<[u8]>::trim_ascii)
}

fn delay(text: &[u8]) -> Option<Duration> {
    #[derive(serde::Deserialize)]
    struct NakOptions {
        #[serde(alias = "Delay")]
        delay: i64,
    }
    times::duration(match serde_json::from_slice(text) {
        Ok(NakOptions { delay }) => delay,
        Err(_) => times::nanos(times::parse_duration(str::from_utf8(text).ok()?)?),
    })
}

fn tag(id: u64) -> u64 {
    id % (TAGS - 1) + 1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rejection_keeps_its_whole_delay() {
        let week = Some(OffsetVerdict::Retry(Duration::from_secs(7 * 86_400)));
        assert_eq!(verdict(br#"-NAK {"delay": 604800000000000}"#), week);
        assert_eq!(verdict(b"-NAK 168h"), week);
    }

    #[test]
    fn an_acknowledgement_does_not_fit_a_recreated_consumer() {
        let taken = TakenRecord { offset: 4, time: 1_700, delivery: 2, tries: 1, waiting: 0 };
        let subject = subject("s", "c", 7, &taken);
        let acked = AckSubject::parse(subject.strip_prefix("$JS.ACK.").unwrap()).unwrap().delivery;
        assert_eq!((acked.offset, acked.is_of(7), acked.is_of(8)), (4, true, false));
    }
}
