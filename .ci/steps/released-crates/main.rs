//! An empty program that makes Cargo build this package's dependencies for `.ci/steps/released`.

fn main() {}
