//! The page of limits, which is generated from their table.

#[cfg(feature = "server")]
mod numbers;

use std::fmt::Write;

use zmesh_base::limit::{LimitRow, LimitValue, TABLE};
use zmesh_testkit::generated::assert_current;

const INTRODUCTION: &str = "# Limits

This page has all limits but those that are [settings](configuration.md) of a node. [Common limits](common-limits.md) has the twenty that users meet, for three sizes of member.

Parentheses after a value name the resource, format or setting from which it follows. A value with a setting is a default.
\"Time per turn\" means that the work is done in one piece, during which its Raft group does nothing else.
At most limits, new work is refused or waits; rows say where something is dropped.
";

/// The paragraphs that precede the tables of some areas.
const NOTES: [(&str, &str); 6] = [
    (
        "Memory",
        "[Size](../operating/size.md#memory) explains how `--memory-max` is divided. Percentages \
         are of the memory for messages.\nWithout `Builder::memory_max`, a program has only a budget of 1 GiB for its ports.",
    ),
    ("Consumer groups", "The settings are fields of `GroupOptions` and `Backoff`."),
    (
        "Messaging",
        "[Configuration](configuration.md) has the limits on payloads, send and handler queues, requests, peers and \
         timeouts;\n`Builder` sets them in a program. The [wire protocol](../internals/wire.md#limits) limits names, \
         labels and nesting.\n`zmesh status` counts messages dropped at full queues.",
    ),
    (
        "All ports",
        "The limits of the [store](#store) and the [log](#log) apply too. Whatever a port buffers must also fit into \
         its [budgets](#memory).",
    ),
    (
        "Stopping",
        "A port that stops accepts no connections, and closes idle ones. Work in flight may continue this long.",
    ),
    (
        "Redis",
        "A command or transaction that exceeds a limit changes nothing. `DEL`, `LTRIM`, \
         `ZREMRANGEBY*` and `XTRIM` are atomic,\nand free the space in the background. `LREM` \
         searches the list, and renumbers at most 256 elements or leaves a gap.",
    ),
];

#[test]
fn limits_reference_is_current() {
    assert_current("docs/reference/limits.md", &page());
}

fn page() -> String {
    for (area, _) in NOTES {
        assert!(TABLE.iter().any(|row| row.area == area), "a note has no area: {area}");
    }
    let mut page = INTRODUCTION.to_owned();
    for rows in TABLE.chunk_by(|one, next| one.area == next.area) {
        let area = rows[0].area;
        writeln!(page, "\n## {area}\n").unwrap();
        if let Some((_, note)) = NOTES.iter().find(|(it, _)| *it == area) {
            writeln!(page, "{note}\n").unwrap();
        }
        let has_outcomes = rows.iter().any(|row| !row.outcome.is_empty());
        page += if has_outcomes {
            "| limit | value | at the limit |\n|---|---|---|\n"
        } else {
            "| limit | value |\n|---|---|\n"
        };
        for row in rows {
            write!(page, "| {} | {} |", row.what, value_cell(row)).unwrap();
            match row.outcome {
                "" if has_outcomes => page += " |\n",
                "" => page += "\n",
                outcome => writeln!(page, " {outcome} |").unwrap(),
            }
        }
    }
    page
}

/// The value with its constants filled in, and its reason.
fn value_cell(row: &LimitRow) -> String {
    assert_eq!(row.value.matches("{}").count(), row.constants.len(), "{}", row.what);
    let fill = |text: String, constant: &LimitValue| text.replacen("{}", &shown(*constant), 1);
    let value = row.constants.iter().fold(row.value.to_owned(), fill);
    if row.reason.is_empty() { value } else { format!("{value} ({})", row.reason) }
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
            // The larger units are plural, so one minute is shown as 60 s.
            let fits = |(size, _): &(u64, &str)| *size < millis || *size <= 1_000;
            in_units(millis, &Vec::from_iter(units.into_iter().filter(fits)))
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
