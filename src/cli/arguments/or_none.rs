//! The value of a flag that sets a limit, or removes it with `none`.

use std::str::FromStr;

use zmesh::config::Period;

/// A limit, or its absence.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OrNone<T>(pub(crate) Option<T>);

impl<T> OrNone<T> {
    /// The limit after a command, which keeps the `present` one unless the flag is `given`.
    pub(crate) fn apply<U>(
        given: Option<Self>,
        present: Option<U>,
        convert: impl FnOnce(T) -> U,
    ) -> Option<U> {
        given.map_or(present, |limit| limit.0.map(convert))
    }
}

impl OrNone<Period> {
    /// Parses a duration with the error messages of [`Period::read`].
    pub(crate) fn period(text: &str) -> Result<Self, String> {
        read(text, Period::read)
    }
}

impl<T: FromStr> FromStr for OrNone<T> {
    type Err = T::Err;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        read(text, str::parse)
    }
}

fn read<T, E>(text: &str, parse: fn(&str) -> Result<T, E>) -> Result<OrNone<T>, E> {
    let limit = if text == "none" { None } else { Some(parse(text)?) };
    Ok(OrNone(limit))
}
