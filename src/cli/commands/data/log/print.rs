//! Prints records to standard output.

use std::time::{Duration, UNIX_EPOCH};

use zmesh::Headers;
use zmesh::jobs::QueueSummary;
use zmesh::log::{Bookmark, Record, Stored};
use zmesh_client::jobs::readable;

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
    let value = readable(stored.value());
    let value = one_line(&value);
    format!("{:>8}  {}  {key}  {value}", stored.offset, time(stored.timestamp))
}

/// Formats milliseconds since the Unix epoch.
pub(crate) fn time(unix_ms: u64) -> String {
    // RFC 3339 ends with the year 9999.
    let time = UNIX_EPOCH + Duration::from_millis(unix_ms.min(253_402_300_799_000));
    humantime::format_rfc3339_seconds(time).to_string()
}

/// Returns a line for the key, each header and the value of a record.
pub(super) fn fields(record: &Record, headers: &Headers) -> Vec<String> {
    let key = record.key.iter().map(|key| format!("key     {}", one_line(key)));
    let headers = headers.iter().map(|(name, it)| format!("header  {name}: {}", one_line(it)));
    key.chain(headers).chain([format!("value   {}", one_line(&readable(&record.value)))]).collect()
}

/// A warning for each cause that keeps a queue from working.
pub(in crate::cli::commands::data) fn stop_remarks(
    queue: &QueueSummary,
) -> impl Iterator<Item = String> {
    queue.stops.iter().map(|stop| format!("warning: queue {} has stopped: {stop}", queue.queue))
}
