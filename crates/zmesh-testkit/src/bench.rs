//! Setup code shared by the benches.

use tokio::runtime::{Builder, Runtime};

pub mod rounds;
pub mod usage;

/// Whether the command line contains `flag`.
pub fn has_flag(flag: &str) -> bool {
    std::env::args().any(|argument| argument == flag)
}

/// The argument that follows `flag` on the command line.
pub fn flag_value(flag: &str) -> Option<String> {
    std::env::args().skip_while(|argument| argument != flag).nth(1)
}

/// Whether `--test` selects a short run that only checks that the bench works.
pub fn is_test() -> bool {
    has_flag("--test")
}

/// A single-threaded runtime with I/O and timers.
pub fn runtime() -> Runtime {
    Builder::new_current_thread().enable_all().build().unwrap()
}

/// The median. For an even number of values, the upper of the middle two.
pub fn median(mut figures: Vec<f64>) -> f64 {
    figures.sort_by(f64::total_cmp);
    figures[figures.len() / 2]
}
