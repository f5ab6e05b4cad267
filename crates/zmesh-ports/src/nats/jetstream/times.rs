//! Times and durations as JetStream writes them: RFC 3339, nanoseconds, and texts such as `1m30s`.
//! The log counts in milliseconds.
//!
//! Pure.

use std::time::Duration;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

/// In nanoseconds.
pub(super) const MILLISECOND: i64 = 1_000_000;
pub(super) const SECOND: i64 = 1_000 * MILLISECOND;

/// A time that a client has written, with its full precision.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(into = "String", try_from = "String")]
pub(super) struct ApiTime(Timestamp);

impl ApiTime {
    /// Times before 1970 become 0.
    pub(super) fn unix_ms(self) -> u64 {
        self.0.as_millisecond().try_into().unwrap_or(0)
    }
}

impl TryFrom<String> for ApiTime {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse().map(Self).map_err(|_| format!("{text:?} is not an RFC 3339 time"))
    }
}

impl From<ApiTime> for String {
    fn from(time: ApiTime) -> Self {
        time.0.to_string()
    }
}

/// Formats a time of the log, in which 0 means never. Some clients insist on a fraction.
pub(in crate::nats) fn format(unix_ms: u64) -> String {
    let time = i64::try_from(unix_ms).ok().filter(|it| *it > 0);
    let time = time.and_then(|it| Timestamp::from_millisecond(it).ok());
    time.map_or_else(|| "0001-01-01T00:00:00Z".to_owned(), |it| format!("{it:.9}"))
}

/// Rounds up to whole milliseconds. Returns `None` unless the duration is positive.
pub(super) fn duration(nanos: i64) -> Option<Duration> {
    let millis = nanos.unsigned_abs().div_ceil(MILLISECOND.unsigned_abs());
    (nanos > 0).then(|| Duration::from_millis(millis))
}

pub(super) fn nanos(duration: Duration) -> i64 {
    duration.as_nanos().try_into().unwrap_or(i64::MAX)
}

pub(super) fn millis(duration: Duration) -> u64 {
    duration.as_millis().try_into().unwrap_or(u64::MAX)
}

/// Returns the nanoseconds that a client has set, unless the native option has changed since.
pub(super) fn reconcile(noted: i64, native: Option<Duration>) -> i64 {
    if duration(noted) == native { noted } else { native.map_or(0, nanos) }
}

/// Parses a text such as `1h2.5s`.
pub(super) fn parse_duration(mut text: &str) -> Option<Duration> {
    let is_numeric = |it: char| it.is_ascii_digit() || it == '.';
    let mut total = Duration::ZERO;
    loop {
        let (number, rest) = text.split_at(text.find(|it| !is_numeric(it))?);
        let (unit, rest) = rest.split_at(rest.find(is_numeric).unwrap_or(rest.len()));
        let seconds = match unit {
            "ns" => 1e-9,
            "us" | "µs" => 1e-6,
            "ms" => 1e-3,
            "s" => 1.0,
            "m" => 60.0,
            "h" => 3_600.0,
            _ => return None,
        };
        let part = Duration::try_from_secs_f64(number.parse::<f64>().ok()? * seconds).ok()?;
        total = total.checked_add(part).filter(|it| nanos(*it) < i64::MAX)?;
        text = rest;
        if text.is_empty() {
            return Some(total);
        }
    }
}

pub(super) fn format_duration(duration: Duration) -> String {
    let minutes = duration.as_secs() / 60;
    let seconds = (duration - Duration::from_secs(minutes * 60)).as_secs_f64();
    match minutes {
        0 => format!("{duration:?}"),
        1..60 => format!("{minutes}m{seconds}s"),
        60.. => format!("{}h{}m{seconds}s", minutes / 60, minutes % 60),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_need_a_unit_and_survive_the_round_trip() {
        for text in ["250ms", "1.5s", "1m0s", "2h3m4s"] {
            assert_eq!(format_duration(parse_duration(text).unwrap()), text);
        }
        for text in ["", "1", "s", "-1s", "1d", "99999999999h"] {
            assert_eq!(parse_duration(text), None, "{text}");
        }
    }
}
