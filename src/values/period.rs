//! Human-readable durations: `250ms`, `2s`, `1m 30s`.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

#[cfg(feature = "cli")]
use clap::builder::{ValueParser, ValueParserFactory};
use serde::de::{Deserialize, Deserializer, Visitor};

/// A duration. Zero is valid here; each option decides whether to accept it.
///
/// # Examples
///
/// ```
/// use std::time::Duration;
/// use zmesh::config::Period;
/// assert_eq!("250ms".parse(), Ok(Period(Duration::from_millis(250))));
/// assert_eq!(Period(Duration::from_secs(90)).to_string(), "1m 30s");
/// ```
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct Period(pub Duration);

/// The accepted format, worded to follow "expected" in error messages.
const EXPECTED: &str = "a duration such as `250ms`, `2s` or `1m 30s`";

impl Period {
    /// Parses a duration in any common notation: `90s`, `1h30m`, `1.5 h`, `7D`, `2 Weeks`.
    ///
    /// # Errors
    ///
    /// A message that shows the accepted format. `5M` is rejected because it can mean minutes or
    /// months.
    pub fn read(text: &str) -> Result<Self, String> {
        if let Some(number) = number_before_m(text) {
            return Err(format!(
                "`{number}M` may be minutes or months: use `{number}min` or `{number}months`"
            ));
        }
        let text = text.to_lowercase().replace('\u{3bc}', "\u{b5}");
        let period = humantime::parse_duration(&text).map(Self);
        period.map_err(|_| InvalidPeriod.to_string())
    }
}

/// Whether [`Period::read`] rejects the text because `M` may be minutes or months.
pub fn has_ambiguous_unit(text: &str) -> bool {
    number_before_m(text).is_some()
}

/// Returns the number in front of the unit `M`, if there is one.
fn number_before_m(text: &str) -> Option<&str> {
    let is_unit = |(at, _): &(usize, &str)| {
        let before = &text[..*at];
        let after = &text[at + 1..];
        !before.ends_with(char::is_alphabetic) && !after.starts_with(char::is_alphabetic)
    };
    let (at, _) = text.match_indices('M').find(is_unit)?;
    let is_other = |character: char| !character.is_ascii_digit() && character != '.';
    text[..at].trim_end().rsplit(is_other).next()
}

impl FromStr for Period {
    type Err = InvalidPeriod;

    fn from_str(text: &str) -> Result<Self, InvalidPeriod> {
        Self::read(text).map_err(|_| InvalidPeriod)
    }
}

/// Uses [`Period::read`], whose error messages are more specific than [`InvalidPeriod`].
#[cfg(feature = "cli")]
impl ValueParserFactory for Period {
    type Parser = ValueParser;

    fn value_parser() -> ValueParser {
        ValueParser::new(Self::read)
    }
}

/// Uses [`Period::read`], whose error messages are more specific than [`InvalidPeriod`].
impl<'de> Deserialize<'de> for Period {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        struct Text;
        impl Visitor<'_> for Text {
            type Value = Period;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(EXPECTED)
            }

            fn visit_str<E: serde::de::Error>(self, text: &str) -> Result<Period, E> {
                Period::read(text).map_err(E::custom)
            }
        }
        from.deserialize_str(Text)
    }
}

impl fmt::Display for Period {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        humantime::format_duration(self.0).fmt(f)
    }
}

/// The text is not a valid duration.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[error("expected {EXPECTED}")]
pub struct InvalidPeriod;

#[cfg(test)]
mod tests {
    use super::*;

    /// A number without a unit could mean seconds or milliseconds, so it is refused.
    #[test]
    fn periods_need_a_unit_and_a_sign_is_refused() {
        assert_eq!("0s".parse(), Ok(Period(Duration::ZERO)));
        assert_eq!("1m 30s".parse(), Ok(Period(Duration::from_secs(90))));
        for bad in ["", "5", "-1s", "1 parsec", "ms", "99999999999999999999s", "5M", "1,5h"] {
            assert_eq!(bad.parse::<Period>(), Err(InvalidPeriod), "{bad}");
        }
    }

    /// Common unit spellings are accepted in any case.
    #[test]
    fn usual_spellings_mean_the_same() {
        for (texts, seconds) in [
            (&["7D", "7d", " 7 Days ", "1W", "168H", "168hrs"][..], 7 * 24 * 3_600),
            (&["90S", "1m30s", "1.5min", "1Min 30 Sec"], 90),
            (&["2months", "2 Months"], 2 * 2_630_016),
        ] {
            for text in texts {
                assert_eq!(text.parse(), Ok(Period(Duration::from_secs(seconds))), "{text}");
            }
        }
        for micro in ["200us", "200\u{b5}s", "200\u{3bc}s", "200US", "0.2MS"] {
            assert_eq!(micro.parse(), Ok(Period(Duration::from_micros(200))), "{micro}");
        }
    }

    /// Reading months as minutes would make a topic's retention delete records far too early.
    #[test]
    fn minutes_that_may_be_months_are_refused_with_both_spellings() {
        for (text, minutes, months) in [
            ("5M", "`5min`", "`5months`"),
            ("1h 30 M", "`30min`", "`30months`"),
            ("1.5M10s", "`1.5min`", "`1.5months`"),
        ] {
            let error = Period::read(text).unwrap_err();
            assert!(error.contains(minutes) && error.contains(months), "{error}");
        }
    }
}
