//! A label as it is written in the configuration: `role=math`.

use std::str::FromStr;

/// A name-value pair that a node announces to its peers.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Label {
    /// The name, such as `role`.
    pub name: String,
    /// The value, such as `math`.
    pub value: String,
}

impl FromStr for Label {
    type Err = InvalidLabel;

    fn from_str(text: &str) -> Result<Self, InvalidLabel> {
        match text.trim().split_once('=') {
            Some((name, value)) if !name.is_empty() => {
                Ok(Self { name: name.to_owned(), value: value.to_owned() })
            }
            Some(_) | None => Err(InvalidLabel),
        }
    }
}

/// The text is not a valid label.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[error("expected a label such as `role=math`")]
pub struct InvalidLabel;
