//! The payload of `zmesh job enqueue`: JSON, or other text as a string.

use serde_json::json;
use zmesh_protocol::json::Shape;

use crate::cli::input::standard_text;
use crate::cli::output::failure::{Exit, Failure};

/// Returns the payload that an argument gives, as JSON.
pub(super) fn read(argument: &str) -> Result<String, Failure> {
    if argument != "-" {
        let hint = r#"quote it for the shell, as in '{"to": "ada@example.com"}'"#;
        return to_json(argument).map_err(|failure| failure.next(hint));
    }
    let text = standard_text()?;
    if text.trim().is_empty() {
        let hint = "check the command that provides it; for a job without a payload, omit `-`";
        return Err(Failure::new(Exit::Usage, "standard input is empty").next(hint));
    }
    let hint = "provide one JSON value, without comments or a Markdown fence";
    to_json(text.trim_end_matches('\n')).map_err(|failure| failure.next(hint))
}

fn to_json(text: &str) -> Result<String, Failure> {
    match Shape::check(text.as_bytes()) {
        Ok(()) => Ok(text.to_owned()),
        Err(reason) if is_meant_as_json(text) => {
            Err(Failure::new(Exit::Usage, format!("the payload is invalid JSON: {reason}")))
        }
        Err(_) => Ok(json!(text).to_string()),
    }
}

/// Whether invalid JSON is a mistake rather than text: an object whose quotes the shell has taken, or
/// a value behind a comment or in a Markdown fence.
fn is_meant_as_json(text: &str) -> bool {
    let text = text.trim_start();
    let is_wrapped = ["```", "~~~", "/* "].iter().any(|start| text.starts_with(start));
    let mut lines = text.lines().map(str::trim);
    let opens = |line: &str| line.starts_with(['{', '[']);
    let is_comment =
        |line: &&str| line.is_empty() || line.starts_with('#') || line.starts_with("//");
    let mut content = lines.clone().filter(|line| !is_comment(line));
    let is_value = |line: &str| line.starts_with('"') || Shape::check(line.as_bytes()).is_ok();
    let is_one_value = content.next().is_some_and(is_value) && content.next().is_none();
    is_wrapped || text.starts_with('"') || is_one_value || lines.any(opens)
}
