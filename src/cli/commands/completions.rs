//! `zmesh completions`: generates a shell completion script from the command-line definition.

use clap_complete::Shell;

use crate::cli::output::failure::Failure;
use crate::cli::{Context, command};

/// Arguments of `zmesh completions`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Shell to generate the script for.
    shell: Shell,
}

/// Prints the script.
pub(crate) fn run(args: &Args, context: &Context) -> Result<(), Failure> {
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut command(), "zmesh", &mut script);
    context.out.text(&String::from_utf8_lossy(&script))
}
