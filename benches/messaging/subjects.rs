//! The subjects that the echo server handles.

/// The subject of echo requests.
pub(crate) const ECHO: &str = "bench.echo";
/// The subject of ticks that are counted.
pub(crate) const TICK: &str = "bench.tick";
/// The subject of requests for the number of ticks.
pub(crate) const COUNT: &str = "bench.count";

/// How many subjects of each kind the server handles.
pub(crate) const SUBJECTS_MAX: usize = 16;

/// [`ECHO`] or [`TICK`], followed by its numbered variants.
pub(crate) fn subjects(first: &str, count: usize) -> Vec<String> {
    let others = (1..count).map(|number| format!("{first}{number}"));
    std::iter::once(first.to_owned()).chain(others).collect()
}
