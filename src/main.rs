//! The `zmesh` binary: reads the command line, runs one command, ends with its exit code.

use std::process::ExitCode;

mod cli;

#[cfg(feature = "dist")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

fn main() -> ExitCode {
    cli::run(std::env::args_os().collect())
}
