//! Formatting of standard output. The modules below write failures, progress, log output and spans.
//!
//! Text is printed verbatim and records as a table with aligned columns. With `--json`, everything
//! is printed as JSON, one object per line. A [terminal] gets control characters
//! escaped.

use std::io::Write;
use std::iter::{once, repeat_n};

use anstream::ColorChoice;
use anstream::adapter::strip_str;
use serde::Serialize;
use unicode_width::UnicodeWidthStr;

use failure::Failure;

pub(crate) mod failure;
pub(crate) mod logging;
pub(crate) mod otlp;
pub(crate) mod progress;
pub(crate) mod terminal;

/// Standard output of one command.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Output {
    json: bool,
    terminal: bool,
    color: ColorChoice,
}

/// A value that can be printed as a table row.
pub(crate) trait TableRow: Serialize {
    /// The column titles.
    const COLUMNS: &'static [&'static str];

    /// Returns one string per column.
    fn cells(&self) -> Vec<String>;
}

impl Output {
    /// Creates the output from the `--json` and `--color` flags.
    pub(crate) fn new(json: bool, color: ColorChoice) -> Self {
        Self { json, terminal: terminal::stdout().is_terminal(), color }
    }

    /// Whether `--json` was given.
    pub(crate) fn is_json(self) -> bool {
        self.json
    }

    /// Returns the `--color` choice.
    pub(crate) fn color(self) -> ColorChoice {
        self.color
    }

    /// Writes `text` and a newline, unless the text ends with one. Text is for people, who may read
    /// it through a pager, so a pipe gets it without escape sequences.
    pub(crate) fn text(self, text: &str) -> Result<(), Failure> {
        let newline = if text.ends_with('\n') { "" } else { "\n" };
        let line = if self.terminal {
            format!("{text}{newline}")
        } else {
            format!("{}{newline}", strip_str(text))
        };
        self.raw(line.as_bytes())
    }

    /// Writes data. On a terminal, appends a newline so that the prompt starts on its own line.
    pub(crate) fn bytes(self, bytes: &[u8]) -> Result<(), Failure> {
        self.raw(bytes)?;
        if self.terminal { self.raw(b"\n") } else { Ok(()) }
    }

    /// Writes data with no trailing newline. A file or a pipe gets the exact bytes.
    pub(crate) fn raw(self, bytes: &[u8]) -> Result<(), Failure> {
        let mut stream = terminal::stdout();
        let written = stream.write_all(bytes).and_then(|()| stream.flush());
        written.map_err(|error| failure::stdout(&error))
    }

    /// Whether standard output is a terminal.
    pub(crate) fn is_terminal(self) -> bool {
        self.terminal
    }

    /// Writes one value as one line of JSON.
    pub(crate) fn json(self, value: &impl Serialize) -> Result<(), Failure> {
        self.json_lines(std::slice::from_ref(value))
    }

    fn json_lines(self, values: &[impl Serialize]) -> Result<(), Failure> {
        let mut lines = Vec::new();
        for value in values {
            serde_json::to_writer(&mut lines, value).expect("our own records have string keys");
            lines.push(b'\n');
        }
        self.raw(&lines)
    }

    /// Writes records: a table, or JSON lines with `--json`.
    pub(crate) fn table_or_json<R: TableRow>(self, records: &[R]) -> Result<(), Failure> {
        if self.json { self.json_lines(records) } else { self.raw(table(records, true).as_bytes()) }
    }

    /// Starts a list whose records are written as they arrive.
    pub(crate) fn list<R: TableRow>(self) -> ListOutput<R> {
        ListOutput { out: self, rows: Vec::new(), has_header: false }
    }
}

/// The rows of a table that are aligned with each other.
const ALIGNED_ROWS: usize = 1_000;

/// Writes any number of records like [`Output::table_or_json`], and holds few of them.
pub(crate) struct ListOutput<R> {
    out: Output,
    rows: Vec<R>,
    has_header: bool,
}

impl<R: TableRow> ListOutput<R> {
    /// Adds the records of a page.
    pub(crate) fn extend(&mut self, records: impl IntoIterator<Item = R>) -> Result<(), Failure> {
        self.rows.extend(records);
        if self.out.json || self.rows.len() >= ALIGNED_ROWS { self.flush() } else { Ok(()) }
    }

    /// Writes the remaining records, or the header of an empty table.
    pub(crate) fn finish(mut self) -> Result<(), Failure> {
        if self.rows.is_empty() && self.has_header { Ok(()) } else { self.flush() }
    }

    fn flush(&mut self) -> Result<(), Failure> {
        let rows = std::mem::take(&mut self.rows);
        if self.has_header && !self.out.json {
            return self.out.raw(table(&rows, false).as_bytes());
        }
        self.has_header = true;
        self.out.table_or_json(&rows)
    }
}

fn table<R: TableRow>(records: &[R], with_header: bool) -> String {
    let header = Vec::from_iter(R::COLUMNS.iter().map(|title| title.to_uppercase()));
    let rows = once(header).chain(records.iter().map(R::cells));
    let rows = Vec::from_iter(rows.map(|cells| Vec::from_iter(cells.into_iter().map(Cell::new))));
    // The header counts for the width of the columns even if it is not shown.
    let mut widths = vec![0; R::COLUMNS.len()];
    for row in &rows {
        widths.iter_mut().zip(row).for_each(|(width, cell)| *width = cell.width.max(*width));
    }
    let mut text = String::new();
    for row in &rows[usize::from(!with_header)..] {
        let start = text.len();
        for (cell, width) in row.iter().zip(&widths) {
            text.push(' ');
            text.push_str(&cell.text);
            text.extend(repeat_n(' ', width - cell.width + 1));
        }
        text.truncate(start + text[start..].trim_end().len());
        text.push('\n');
    }
    text
}

/// The text of a cell on one line, and the columns that it takes.
struct Cell {
    text: String,
    width: usize,
}

impl Cell {
    fn new(text: String) -> Self {
        if text.bytes().fold(true, |all, byte| all & matches!(byte, b' '..=b'~')) {
            return Self { width: text.len(), text };
        }
        let text = terminal::one_line(&text).to_string();
        Self { width: text.width(), text }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Serialize)]
    struct Row(&'static str, u32);

    impl TableRow for Row {
        const COLUMNS: &'static [&'static str] = &["name", "count"];

        fn cells(&self) -> Vec<String> {
            vec![self.0.to_owned(), self.1.to_string()]
        }
    }

    /// Columns are aligned and lines have no trailing whitespace, so that pasted output is clean.
    #[test]
    fn table_has_aligned_columns() {
        let text = table(&[Row("a", 1), Row("long", 20)], true);
        assert_eq!(text, " NAME  COUNT\n a     1\n long  20\n");
    }

    #[test]
    fn wide_and_control_characters_keep_the_columns() {
        let text = table(&[Row("日本語", 1), Row("a\nb", 2)], false);
        assert_eq!(text, " 日本語  1\n a\\nb    2\n");
    }
}
