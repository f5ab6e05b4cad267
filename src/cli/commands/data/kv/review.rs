//! The last step before a command destroys data: says what will be lost, and asks at a terminal.
//!
//! Elsewhere nobody can answer, so the command fails unless it has `--yes`.

use std::io::{self, IsTerminal, Write};

use serde_json::json;

use crate::cli::Context;
use crate::cli::output::failure::{Exit, Failure};
use crate::cli::output::terminal;

/// Flags of the commands that destroy data.
#[derive(Debug, clap::Args)]
pub(super) struct Review {
    /// Print what would be deleted, and change nothing.
    #[arg(long)]
    pub(super) dry_run: bool,
    /// Do not ask. Without a terminal, a command that would ask fails unless this is given.
    #[arg(long)]
    pub(super) yes: bool,
}

impl Review {
    /// Announces a loss that the user may not intend, and fails unless the user accepts it.
    pub(super) fn confirm(&self, loss: &str) -> Result<(), Failure> {
        if self.yes { Ok(()) } else { confirm(loss) }
    }
}

/// Whether a user can be prompted.
pub(crate) fn is_interactive() -> bool {
    io::stdin().is_terminal() && terminal::stderr().is_terminal()
}

/// Like [`Review::confirm`], for a command with its own flags.
pub(crate) fn confirm(loss: &str) -> Result<(), Failure> {
    if !is_interactive() {
        let message = format!("this {loss}; nothing was done");
        return Err(Failure::new(Exit::Usage, message).next("use --yes if that is intended"));
    }
    let mut answer = String::new();
    let asked = write!(terminal::stderr(), "This {loss}. Continue? [y/N] ");
    let answered = asked.and_then(|()| io::stdin().read_line(&mut answer));
    if answered.is_ok() && ["y", "yes"].contains(&answer.trim().to_lowercase().as_str()) {
        Ok(())
    } else {
        Err(Failure::new(Exit::Usage, "not confirmed; nothing was done")
            .next("use --yes to skip the prompt"))
    }
}

/// Prints the result of `--dry-run`. `effect` starts with a verb, and `facts` is a JSON object.
pub(super) fn preview(
    effect: &str,
    mut facts: serde_json::Value,
    context: &Context,
) -> Result<(), Failure> {
    if !context.out.is_json() {
        return context.out.text(&format!("dry run: this {effect}"));
    }
    facts["dry_run"] = json!(true);
    facts["effect"] = json!(effect);
    context.out.json(&facts)
}
