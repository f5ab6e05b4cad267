//! Parses the start position in a topic, as given to `--from`.

use std::str::FromStr;
use std::time::{SystemTime, UNIX_EPOCH};

use zmesh::__private::has_ambiguous_unit;
use zmesh::config::Period;
use zmesh::log::{Bookmark, Error, ReadLimits, Start, Topic};
use zmesh_base::erased;
use zmesh_base::timestamp::parse_timestamp;

use super::count;

/// A start position in a topic.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum StartPosition {
    /// A position that a reader saved earlier in the same topic.
    Bookmark(Bookmark),
    /// The next record to be appended.
    End,
    /// The oldest retained record.
    First,
    /// This many records before the end.
    Last(u64),
    /// The record at this offset.
    Offset(u64),
    /// The first record at or after this time, in milliseconds since the Unix epoch.
    Time(u64),
}

impl StartPosition {
    /// Resolves the position against a topic.
    #[erased]
    pub(super) async fn resolve(self, topic: &Topic) -> Result<Start, Error> {
        match self {
            Self::Bookmark(bookmark) => {
                // This read binds the handle to the bookmark's incarnation of the topic.
                topic
                    .read_at(&bookmark, ReadLimits { records: 1, ..ReadLimits::default() })
                    .await?;
                Ok(Start::Offset(bookmark.offset()))
            }
            Self::End => Ok(Start::End),
            Self::First => Ok(Start::First),
            Self::Last(0) => Ok(Start::End),
            Self::Last(records) => Ok(Start::Offset(count::last(topic, records).await?)),
            Self::Offset(offset) => Ok(Start::Offset(offset)),
            Self::Time(time) => Ok(Start::Offset(topic.offset_at(time).await?)),
        }
    }
}

impl FromStr for StartPosition {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let since_1970 = |time: SystemTime| {
            let since = time.duration_since(UNIX_EPOCH).unwrap_or_default();
            Self::Time(u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
        };
        let text = text.trim();
        if text.eq_ignore_ascii_case("end") {
            return Ok(Self::End);
        }
        if text.eq_ignore_ascii_case("first") {
            return Ok(Self::First);
        }
        if let Some(last) = text.strip_prefix('-').and_then(|number| number.parse().ok()) {
            return Ok(Self::Last(last));
        }
        if let Ok(offset) = text.parse() {
            return Ok(Self::Offset(offset));
        }
        if let Ok(bookmark) = text.parse() {
            return Ok(Self::Bookmark(bookmark));
        }
        if let Some(time) = parse_timestamp(text) {
            return Ok(since_1970(time));
        }
        match Period::read(text) {
            Ok(Period(ago)) => {
                #[expect(
                    clippy::disallowed_methods,
                    reason = "an age is relative to the local clock"
                )]
                let now = SystemTime::now();
                Ok(since_1970(now.checked_sub(ago).unwrap_or(UNIX_EPOCH)))
            }
            Err(error) if has_ambiguous_unit(text) => Err(error),
            Err(_) => {
                Err("expected an offset, `first`, `end`, `-10` for the last ten, a time such \
                           as `2026-01-31T12:00:00Z`, or an age such as `10min`"
                    .to_owned())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A plain number is an offset; a number with a unit is an age.
    #[test]
    fn start_positions_are_parsed() {
        assert_eq!("first".parse(), Ok(StartPosition::First));
        assert_eq!("end".parse(), Ok(StartPosition::End));
        assert_eq!("17".parse(), Ok(StartPosition::Offset(17)));
        assert_eq!("1970-01-01T00:00:01Z".parse(), Ok(StartPosition::Time(1_000)));
        assert_eq!("1970-01-01 00:00:02".parse(), Ok(StartPosition::Time(2_000)));
        assert_eq!("-10".parse(), Ok(StartPosition::Last(10)));
        let bookmark = "42@17.0b5e7a52-5a7c-4d0c-9b0e-6d1f2c3a4b5c";
        assert_eq!(bookmark.parse(), Ok(StartPosition::Bookmark(bookmark.parse().unwrap())));
        for hour in [
            "1970-01-02",
            "1970-01-02T02:00:00+02:00",
            "1970-01-01 19:00:00-0500",
            "1970-01-02T00:00:00.000Z",
        ] {
            assert_eq!(hour.parse(), Ok(StartPosition::Time(24 * 3_600_000)), "{hour}");
        }
        assert!(matches!("10m".parse(), Ok(StartPosition::Time(1..))));
        assert!("10M".parse::<StartPosition>().unwrap_err().contains("`10min`"));
        for bad in ["", "-", "-1h", "last", "1.5", "2026-13-01T00:00:00Z", "2026-02-30"] {
            assert!(bad.parse::<StartPosition>().is_err(), "{bad}");
        }
    }
}
