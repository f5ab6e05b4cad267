//! The `zmesh` binary: parses the command line, runs one command, and returns its exit code.

use std::process::ExitCode;

mod cli;

#[cfg(feature = "dist")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

fn main() -> ExitCode {
    cli::run(std::env::args_os().collect())
}
