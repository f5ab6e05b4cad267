//! `zmesh completions`: generates a shell completion script from the command-line definition.

use clap_complete::Shell;

use super::failure::Failure;
use super::{Context, command};

/// Arguments of `zmesh completions`.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// Shell to generate the script for.
    shell: Shell,
}

/// Prints the script.
pub(super) fn run(args: &Args, context: &Context) -> Result<(), Failure> {
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut command(), "zmesh", &mut script);
    context.out.text(&String::from_utf8_lossy(&script))
}
