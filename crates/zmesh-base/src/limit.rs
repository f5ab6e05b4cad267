//! All limits: each with its reason, what happens at it, and the way out.
//!
//! `docs/reference/limits.md` is generated from this table. A limit follows from a resource or from
//! a format, or it has a setting. A row defines the constants that the code uses. A row without
//! any describes a derived number, or one that is defined where it is used.
//!
//! Pure.

mod messaging;
mod ports;
mod state;

use std::time::Duration;

pub use messaging::*;
pub use ports::*;
pub use state::*;

const KIB: usize = 1 << 10;
const MIB: usize = 1 << 20;
const MINUTE: Duration = Duration::from_secs(60);
const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// One row of the table.
#[derive(Clone, Copy, Debug)]
pub struct LimitRow {
    /// The heading under which it is listed.
    pub area: &'static str,
    /// What is limited.
    pub what: &'static str,
    /// The text of the value, in which each `{}` stands for one of the constants.
    pub value: &'static str,
    /// The constants.
    pub constants: &'static [LimitValue],
    /// The resource, format or setting from which it follows. It may be empty.
    pub reason: &'static str,
    /// What happens at the limit, and the way out. It may be empty.
    pub outcome: &'static str,
}

/// The value of a constant, with its unit.
#[derive(Clone, Copy, Debug)]
pub enum LimitValue {
    /// A size in bytes.
    Bytes(u64),
    /// A number of things.
    Count(u64),
    /// A duration.
    Time(Duration),
}

/// All limits, by area.
pub const TABLE: &[LimitRow] = &{
    let parts = [STATE_ROWS, MESSAGING_ROWS, PORTS_ROWS];
    let mut table = [parts[0][0]; STATE_ROWS.len() + MESSAGING_ROWS.len() + PORTS_ROWS.len()];
    let mut filled = 0;
    let mut part = 0;
    while part < parts.len() {
        let mut row = 0;
        while row < parts[part].len() {
            table[filled + row] = parts[part][row];
            row += 1;
        }
        filled += row;
        part += 1;
    }
    table
};

/// Defines a named part of the table, and the constants of its rows.
///
/// A row is `"what": "value" ("reason"), CONSTANTS => "outcome";`, where all after the value is
/// optional.
macro_rules! limits {
    ($rows:ident: $($area:literal {
        $($what:literal: $value:literal $(($reason:literal))?
            $(, $(#[$doc:meta])* $name:ident: $type:ty = $unit:ident($number:expr))*
            $(=> $outcome:literal)?;)*
    })*) => {
        $($($(
            #[doc = concat!(" A limit on: ", $what, ".")]
            ///
            $(#[$doc])*
            pub const $name: $type = $number;
        )*)*)*

        pub(super) const $rows: &[LimitRow] = &[$($(LimitRow {
            area: $area,
            what: $what,
            value: $value,
            constants: &[$(limits!(@value $unit $name),)*],
            reason: concat!($($reason)?),
            outcome: concat!($($outcome)?),
        },)*)*];
    };
    (@value Time $name:ident) => { LimitValue::Time($name) };
    (@value $unit:ident $name:ident) => { LimitValue::$unit($name as u64) };
}
use limits;
