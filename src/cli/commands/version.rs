//! `zmesh version`: the version and commit of this binary, and the libraries that it links.

use serde::Serialize;
use zmesh_transport::transport::libzmq;

use crate::cli::Context;
use crate::cli::output::failure::Failure;

#[derive(Debug, Serialize)]
struct BuildVersion {
    zmesh: &'static str,
    libzmq: String,
    /// Whether libsodium is linked. Its version cannot be queried from safe code.
    libsodium: &'static str,
    curve: bool,
    /// The Git commit, or `None` if it was unknown at build time.
    commit: Option<&'static str>,
}

/// `zmesh version` has no arguments.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {}

/// Prints the versions.
pub(crate) fn run(context: &Context) -> Result<(), Failure> {
    let version = version();
    if context.out.is_json() {
        return context.out.json(&version);
    }
    context.out.text(&format!(
        "zmesh     {}\nlibzmq    {}\nlibsodium {}\ncurve     {}\ncommit    {}",
        version.zmesh,
        version.libzmq,
        version.libsodium,
        if version.curve { "yes" } else { "no" },
        version.commit.unwrap_or("unknown"),
    ))
}

/// Describes this build.
fn version() -> BuildVersion {
    let (libzmq, curve) = libzmq::version();
    BuildVersion {
        zmesh: env!("CARGO_PKG_VERSION"),
        libzmq,
        libsodium: if curve { "linked" } else { "not linked" },
        curve,
        commit: option_env!("ZMESH_COMMIT"),
    }
}
