//! An empty program that makes Cargo build the dependencies of this package for `.ci/released`.

fn main() {}
