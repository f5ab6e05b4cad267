//! Validation rules for single values, used after `where` in `settings/`.
//!
//! A rule returns the reason why it rejects a value.

use std::fmt::Display;
use std::ops::RangeInclusive;
use std::time::Duration;

use zmesh_commands::log::{NAME_BYTES_MAX, is_name};

use super::Period;

pub(super) const ZERO: Period = Period(Duration::ZERO);
pub(super) const DAY: Period = Period(Duration::from_secs(24 * 60 * 60));

/// Validates an interval or a timeout. A value over one day is assumed to have the wrong unit.
pub(super) fn interval(value: &Period) -> Result<(), String> {
    match *value {
        ZERO => Err("must be longer than 0".to_owned()),
        value if value > DAY => Err(format!("{value} is longer than {DAY}")),
        _ => Ok(()),
    }
}

pub(super) fn not_zero<T: Default + PartialEq>(value: &T) -> Result<(), String> {
    if *value == T::default() { Err("must not be 0".to_owned()) } else { Ok(()) }
}

pub(super) fn at_least<T: Display + PartialOrd>(min: T) -> impl Fn(&T) -> Result<(), String> {
    move |value| {
        if *value >= min { Ok(()) } else { Err(format!("must be at least {min}, not {value}")) }
    }
}

pub(super) fn within<T: Display + PartialOrd>(
    range: RangeInclusive<T>,
) -> impl Fn(&T) -> Result<(), String> {
    move |value| {
        if range.contains(value) {
            Ok(())
        } else {
            Err(format!("must be {} to {}, not {value}", range.start(), range.end()))
        }
    }
}

pub(super) fn one_of(names: &'static [&'static str]) -> impl Fn(&String) -> Result<(), String> {
    move |value| {
        if names.iter().any(|name| name.eq_ignore_ascii_case(value)) {
            Ok(())
        } else {
            Err(format!("must be {}, not {value:?}", names.join(" or ")))
        }
    }
}

pub(super) fn topic_name() -> impl Fn(&String) -> Result<(), String> {
    |value| {
        if is_name(value.as_bytes()) {
            Ok(())
        } else {
            Err(format!(
                "must be 1 to {NAME_BYTES_MAX} ASCII letters, digits, dots, underscores or hyphens, \
             not {value:?}"
            ))
        }
    }
}
