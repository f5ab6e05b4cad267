//! Prints records to standard output.

use std::time::{Duration, UNIX_EPOCH};

use zmesh::Headers;
use zmesh::log::{Bookmark, Stored};

use crate::cli::output::Output;
use crate::cli::output::failure::Failure;
use crate::cli::output::terminal::one_line;

/// Prints one line per record: its value, with a prefix on a terminal, or all fields as JSON.
pub(super) fn records(
    out: Output,
    records: &[(Stored, Headers)],
    bookmark: impl Fn(u64) -> Option<Bookmark>,
) -> Result<(), Failure> {
    let mut lines = Vec::new();
    for (stored, headers) in records {
        if out.is_json() {
            let mut record = stored.to_json_with(headers);
            if let Some(bookmark) = bookmark(stored.offset + 1) {
                record["bookmark"] = bookmark.to_string().into();
            }
            lines.extend_from_slice(record.to_string().as_bytes());
        } else if out.is_terminal() {
            lines.extend_from_slice(for_terminal(stored).as_bytes());
        } else {
            lines.extend_from_slice(stored.value());
        }
        lines.push(b'\n');
    }
    out.raw(&lines)
}

/// Returns a record as one line for a terminal: offset, time, key and value.
fn for_terminal(stored: &Stored) -> String {
    let key = stored.key().map_or_else(|| "-".into(), |key| one_line(key).to_string());
    let value = one_line(stored.value());
    let time = UNIX_EPOCH + Duration::from_millis(stored.timestamp);
    format!("{:>8}  {}  {key}  {value}", stored.offset, humantime::format_rfc3339_seconds(time))
}
