//! Argument handling that several commands share, and the reference that is generated from it.

pub(crate) mod guesses;
pub(crate) mod headers;
pub(crate) mod help;
pub(crate) mod or_none;
#[cfg(test)]
mod reference;
pub(crate) mod variables;
