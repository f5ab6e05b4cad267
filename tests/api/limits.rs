//! The page of limits, which is generated from their table.

#[cfg(feature = "server")]
mod numbers;

use std::fmt::Write;

use zmesh_base::limit::{LimitRow, LimitValue, TABLE};
use zmesh_testkit::generated::assert_current;

const INTRODUCTION: &str = "# Limits

[Common limits](common-limits.md) has the twenty that users meet, as numbers for three sizes of member. This page has the
rules for all stored data.

Each limit follows from a resource or from a format, or has a setting. At most limits, new work is refused or waits.
Others drop something, such as history, responses kept for retries or snapshots, and their rows say so.
[Resources](resources.md) explains how memory and disk are divided. For messages, consumer groups and the ports,
see [Protocol limits](protocol-limits.md).
";

#[test]
fn limits_reference_is_current() {
    let mut page = INTRODUCTION.to_owned();
    for rows in TABLE.chunk_by(|one, next| one.area == next.area) {
        let head = "| limit | value | follows from | at the limit |\n|---|---|---|---|";
        writeln!(page, "\n## {}\n\n{head}", rows[0].area).unwrap();
        for LimitRow { what, value, constants, reason, outcome, .. } in rows {
            let fill =
                |text: String, constant: &LimitValue| text.replacen("{}", &shown(*constant), 1);
            assert_eq!(value.matches("{}").count(), constants.len(), "{what}");
            let value = constants.iter().fold((*value).to_owned(), fill);
            writeln!(page, "| {what} | {value} | {reason} | {outcome} |").unwrap();
        }
    }
    assert_current("docs/reference/limits.md", &page);
}

fn shown(constant: LimitValue) -> String {
    let in_units = |number: u64, units: &[(u64, &str)]| {
        let (size, unit) = units.iter().find(|(size, _)| number.is_multiple_of(*size)).unwrap();
        format!("{} {unit}", grouped(number / size))
    };
    match constant {
        LimitValue::Bytes(bytes) => {
            in_units(bytes, &[(1 << 30, "GiB"), (1 << 20, "MiB"), (1 << 10, "KiB"), (1, "bytes")])
        }
        LimitValue::Count(count) => grouped(count),
        LimitValue::Time(time) => {
            let millis = time.as_millis().try_into().unwrap();
            let units = [
                (86_400_000, "days"),
                (3_600_000, "hours"),
                (60_000, "minutes"),
                (1_000, "s"),
                (1, "ms"),
            ];
            in_units(millis, &Vec::from_iter(units.into_iter().filter(|(size, _)| *size < millis)))
        }
    }
}

fn grouped(number: u64) -> String {
    if number < 1_000 {
        number.to_string()
    } else {
        format!("{},{:03}", grouped(number / 1_000), number % 1_000)
    }
}
