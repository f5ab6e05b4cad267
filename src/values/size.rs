//! Human-readable byte sizes: `512`, `64KiB`, `10M`, `1.5 GB`.
//!
//! A printed size must parse back to exactly the same number, so formatting crates that round
//! cannot be used. `KiB`, `MiB`, `GiB`, `TiB` and `K`, `M`, `G`, `T` are powers of 1,024; `kB`,
//! `MB`, `GB`, `TB` are powers of 1,000.

use std::fmt;
use std::str::FromStr;

use serde::de::{Deserialize, Deserializer, Visitor};

/// A number of bytes.
///
/// # Examples
///
/// ```
/// use zmesh::config::Size;
/// assert_eq!("64MiB".parse(), Ok(Size(64 * 1024 * 1024)));
/// assert_eq!(Size(1_536).to_string(), "1536");
/// ```
#[derive(Clone, Copy, Debug, Default, Eq, Ord, PartialEq, PartialOrd)]
pub struct Size(pub u64);

/// The units in which sizes are printed, the largest first.
const PRINTED: [(&str, u64); 3] = [("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)];

/// The accepted format, worded to follow "expected" in error messages.
const EXPECTED: &str = "a size such as `64MiB` (units B, kB, MB, GB, KiB, MiB, GiB)";

/// Returns the bytes per unit, ignoring case. A single letter is a power of 1,024, as in `dd`,
/// `head` and systemd, and so is the `Mi` of Kubernetes.
fn factor(unit: &str) -> Option<u64> {
    Some(match unit.to_ascii_lowercase().as_str() {
        "" | "b" | "byte" | "bytes" => 1,
        "kb" => 1_000,
        "mb" => 1_000_000,
        "gb" => 1_000_000_000,
        "tb" => 1_000_000_000_000,
        "k" | "ki" | "kib" => 1 << 10,
        "m" | "mi" | "mib" => 1 << 20,
        "g" | "gi" | "gib" => 1 << 30,
        "t" | "ti" | "tib" => 1 << 40,
        _ => return None,
    })
}

impl FromStr for Size {
    type Err = InvalidSize;

    fn from_str(text: &str) -> Result<Self, InvalidSize> {
        let text = text.trim();
        let end = text.find(|character: char| character.is_alphabetic()).unwrap_or(text.len());
        let number = text[..end].trim_end();
        let unit = &text[end..];
        let (whole, part) = number.split_once('.').unwrap_or((number, "0"));
        let digits =
            |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
        let bytes = || {
            let factor = u128::from(factor(unit)?);
            let whole = whole.parse::<u64>().ok()?;
            let tenths = part.parse::<u64>().ok()?;
            let one = 10_u128.checked_pow(u32::try_from(part.len()).ok()?)?;
            let part = u128::from(tenths) * factor;
            // Reject fractions of a byte.
            let part = part.is_multiple_of(one).then_some(part / one)?;
            u64::try_from(u128::from(whole) * factor + part).ok()
        };
        let is_number = digits(whole) && digits(part);
        is_number.then(bytes).flatten().map(Self).ok_or(InvalidSize)
    }
}

impl fmt::Display for Size {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match PRINTED.iter().find(|(_, factor)| self.0 != 0 && self.0.is_multiple_of(*factor)) {
            Some((unit, factor)) => write!(f, "{}{unit}", self.0 / factor),
            None => write!(f, "{}", self.0),
        }
    }
}

/// Also accepts a plain integer number of bytes.
impl<'de> Deserialize<'de> for Size {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        struct Bytes;
        impl Visitor<'_> for Bytes {
            type Value = Size;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(EXPECTED)
            }

            fn visit_i64<E: serde::de::Error>(self, bytes: i64) -> Result<Size, E> {
                u64::try_from(bytes).map(Size).map_err(|_| E::custom("a size must not be negative"))
            }

            fn visit_str<E: serde::de::Error>(self, text: &str) -> Result<Size, E> {
                text.parse().map_err(E::custom)
            }
        }
        from.deserialize_any(Bytes)
    }
}

/// The text is not a valid size.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[error("expected {EXPECTED}")]
pub struct InvalidSize;

#[cfg(test)]
mod tests {
    use super::*;

    /// Powers of 1,000 and of 1,024 must not be mixed up, and nothing may wrap around.
    #[test]
    fn sizes_are_exact_or_refused() {
        for (text, bytes) in [
            ("0", 0),
            ("7B", 7),
            ("1kB", 1_000),
            ("1 KiB", 1_024),
            ("64MiB", 64 << 20),
            ("512Mi", 512 << 20),
            ("2GB", 2_000_000_000),
            ("10mb", 10_000_000),
            ("10M", 10 << 20),
            ("64k", 64 << 10),
            ("1 mib", 1 << 20),
            ("1TB", 1_000_000_000_000),
            ("2TiB", 2 << 40),
            ("1.5GiB", 3 << 29),
            (" 512 bytes\r", 512),
            ("18446744073709551615", u64::MAX),
        ] {
            assert_eq!(text.parse(), Ok(Size(bytes)), "{text}");
        }
        for bad in
            ["", "MiB", "-1", "+1", "1.", ".5M", "1,5MB", "0.5B", "1 2", "99999999999GiB", "1PiB"]
        {
            assert_eq!(bad.parse::<Size>(), Err(InvalidSize), "{bad}");
        }
    }

    /// `config print` writes sizes that `--config` reads.
    #[test]
    fn printed_sizes_read_back() {
        for bytes in [0, 1, 1_023, 1_024, 1_025, 3 << 20, (1 << 30) + 1, u64::MAX] {
            assert_eq!(Size(bytes).to_string().parse(), Ok(Size(bytes)));
        }
    }
}
