//! `zmesh init`: creates a secure cluster with one member, and prints a join token for the others.
//! It runs the node as `zmesh serve` does, with one more step.

use super::serve;
use super::serve::Founding;
use crate::cli::Context;
use crate::cli::output::failure::Failure;

/// Arguments of `zmesh init`.
#[derive(Debug, clap::Args)]
#[command(mut_args(hide_joining))]
#[group(skip)]
pub(crate) struct Args {
    #[command(flatten)]
    founding: Founding,
    #[command(flatten)]
    node: serve::Args,
}

/// A founder joins no cluster.
fn hide_joining(arg: clap::Arg) -> clap::Arg {
    let is_for_joining = arg.get_help_heading() == Some("Joining");
    if is_for_joining { arg.hide(true) } else { arg }
}

/// Runs `zmesh init`.
pub(crate) async fn run(args: &Args, context: &Context) -> Result<(), Failure> {
    serve::run(&args.node, Some(&args.founding), context).await
}
