//! Renders the declared table as a page of the manual.

use super::{Data, Omission, Operation, Outcome, outcome};

const INTRODUCTION: &str = "\
# Data and operations

This table shows what each operation does to each kind of data. A test checks every cell.

- **kept**: the data reads exactly as before, with its type, elements, expiry, lease, offsets or position.
- **left out**: the data is missing, and the command reports that.
- **refused**: the write fails with an error that names the cause, and changes nothing.
- **n/a**: the operation does not cover this kind of data.
";

pub(super) fn render() -> String {
    let titles: Vec<_> = Operation::ALL.iter().map(|operation| operation.title()).collect();
    let mut lines = vec![INTRODUCTION.to_owned(), format!("| Data | {} |", titles.join(" | "))];
    lines.push(format!("|---|{}", "---|".repeat(titles.len())));
    let mut notes = Vec::new();
    for data in Data::ALL {
        let cell = |operation: &Operation| cell(outcome(*data, *operation), &mut notes);
        let cells: Vec<_> = Operation::ALL.iter().map(cell).collect();
        lines.push(format!("| {} | {} |", data.title(), cells.join(" | ")));
    }
    lines.push(String::new());
    lines.extend(notes.iter().zip(1..).map(|(note, number)| format!("{number}. {note}")));
    lines.push("\n## Operations\n\n| Operation | Meaning |\n|---|---|".to_owned());
    lines.extend(Operation::ALL.iter().map(|it| format!("| {} | {} |", it.title(), meaning(*it))));
    lines.join("\n") + "\n"
}

/// The text of a cell. Adds its note to `notes`, unless an earlier cell has the same.
fn cell(outcome: Outcome, notes: &mut Vec<&'static str>) -> String {
    let (text, note) = match outcome {
        Outcome::Kept => return "kept".to_owned(),
        Outcome::LeftOut(Omission::LeasedKey) => (
            "left out",
            "Without its lease, the key would stay forever. `zmesh dump` reports how many leased \
             keys and locks it omits.",
        ),
        Outcome::NotApplicable(reason) => ("n/a", reason),
        Outcome::Refused => return "refused".to_owned(),
    };
    if !notes.contains(&note) {
        notes.push(note);
    }
    format!("{text} ({})", notes.iter().position(|it| *it == note).unwrap() + 1)
}

fn meaning(operation: Operation) -> &'static str {
    match operation {
        Operation::Dump => "What the file of [`zmesh dump`](../operating/backup.md) holds.",
        Operation::PrefixDump => {
            "The same with `--prefix`, for data under that prefix. The prefix of documents is \
             `_document`, that of locks `_lock/`, and that of results `_result/`."
        }
        Operation::Restore => {
            "`zmesh restore` into an empty cluster. A cluster that has data refuses it."
        }
        Operation::Merge => {
            "`zmesh restore --merge` into a cluster that has other keys and documents of the same \
             names. The dump's data is kept, except that an existing periodic job is not replaced. \
             Its topics are empty, because records of their own would \
             [prevent the merge](../reference/backups.md#restore)."
        }
        Operation::Failover => {
            "A [mirror](../operating/mirrors.md) of the whole cluster catches up, the source is lost, \
             and the copy is promoted."
        }
        Operation::CatchUp => {
            "A member that was down receives a snapshot, and then becomes the leader."
        }
        Operation::Upgrade => "A [rolling upgrade](../operating/upgrade.md) from the last release.",
        Operation::Recovery => {
            "[`zmesh recover`](../operating/troubleshoot.md) creates a new cluster from the \
             directory of one member."
        }
        Operation::FullStore => {
            "New data is written to a store that is at its [limit](../operating/size.md), with \
             eviction off. Existing data of every kind is kept. Small leased keys, locks, small \
             results of jobs and the consumers of a stream use a reserve, and topics do not count \
             toward the limit."
        }
    }
}
