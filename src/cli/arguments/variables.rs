//! Refuses a `ZMESH_` variable that has whitespace around its value.
//!
//! `clap` takes a variable as it is. It would accept the carriage return of a file saved on Windows
//! as part of a name, and its errors name only the flag.

use std::env;

use crate::cli::output::failure::{Exit, Failure};

/// Fails if a variable has whitespace around its value or a list item.
pub(crate) fn check(command: &clap::Command) -> Result<(), Failure> {
    for arg in command.get_arguments() {
        let Some(name) = arg.get_env() else { continue };
        let Some(value) = env::var_os(name) else { continue };
        let is_delimiter = |character: char| Some(character) == arg.get_value_delimiter();
        if value.to_string_lossy().split(is_delimiter).any(|item| item != item.trim()) {
            // The value is not shown, because it may be a secret.
            let message = format!("{} has whitespace around a value", name.display());
            return Err(Failure::new(Exit::Usage, message)
                .next("remove it; a file of variables must not have Windows line endings"));
        }
    }
    command.get_subcommands().try_for_each(check)
}

#[cfg(test)]
mod tests {
    /// `clap` detects errors in the definition only at run time.
    #[test]
    fn command_line_definition_is_valid() {
        crate::cli::command().debug_assert();
    }
}
