//! Parses the points in time that users write.
//!
//! Pure.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Smaller numbers are times before 1974, and so almost certainly seconds.
const MILLIS_MIN: u64 = 100_000_000_000;

/// Parses a due time: a timestamp, or milliseconds since the Unix epoch.
///
/// # Errors
///
/// Returns what was expected.
pub fn parse_due(text: &str) -> Result<SystemTime, &'static str> {
    let time = match text.trim().parse() {
        Ok(..MILLIS_MIN) => return Err("expected milliseconds since the Unix epoch, not seconds"),
        Ok(millis) => UNIX_EPOCH.checked_add(Duration::from_millis(millis)),
        Err(_) => parse_timestamp(text.trim()),
    };
    time.ok_or("expected a time such as 2030-01-31T12:00:00Z, or milliseconds since the Unix epoch")
}

/// Parses a timestamp, in UTC unless it has a zone offset. A date without a time means midnight.
pub fn parse_timestamp(text: &str) -> Option<SystemTime> {
    const DAY: usize = "2026-01-31".len();
    if text.len() == DAY {
        return humantime::parse_rfc3339_weak(&format!("{text}T00:00:00")).ok();
    }
    let zone = text.get(DAY..)?.rfind(['+', '-']).map(|at| at + DAY);
    let Some(zone) = zone else { return humantime::parse_rfc3339_weak(text).ok() };
    let (time, offset) = text.split_at(zone);
    let (hours, minutes) = match offset[1..].split_once(':') {
        Some(parts) => parts,
        None => offset[1..].split_at_checked(2)?,
    };
    let hours: u8 = hours.parse().ok()?;
    let minutes: u8 = minutes.parse().ok()?;
    let offset_by = Duration::from_secs((u64::from(hours) * 60 + u64::from(minutes)) * 60);
    let time = humantime::parse_rfc3339_weak(time.trim_end()).ok()?;
    if offset.starts_with('+') { time.checked_sub(offset_by) } else { time.checked_add(offset_by) }
}
