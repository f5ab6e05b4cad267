//! The `--header` flag, which attaches metadata to a message or a record.

use std::str::FromStr;

use zmesh::Headers;

use crate::cli::output::failure::{Exit, Failure};

/// The headers to attach to a message or a record.
#[derive(Clone, Debug, Default, clap::Args)]
pub(crate) struct HeaderArgs {
    /// Header to attach, such as tenant=a; may be repeated.
    #[arg(long = "header", value_name = "NAME=VALUE")]
    pairs: Vec<HeaderArg>,
}

impl HeaderArgs {
    pub(crate) fn headers(&self) -> Result<Headers, Failure> {
        let pairs = self.pairs.iter().map(|HeaderArg(name, value)| (name, value));
        let headers = Headers::from_pairs(pairs);
        headers.map_err(|error| Failure::new(Exit::Usage, error.to_string()))
    }
}

/// One header, as `name=value` or in curl's form `name: value`.
#[derive(Clone, Debug, Eq, PartialEq)]
struct HeaderArg(String, String);

impl FromStr for HeaderArg {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (name, value) = text.split_once(['=', ':']).ok_or("must be NAME=VALUE")?;
        let name = name.trim();
        let value = value.trim();
        Headers::from_pairs([(name, value)]).map_err(|error| error.to_string())?;
        Ok(Self(name.to_owned(), value.to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_is_a_name_and_a_value() {
        for text in ["a=b=c", "a: b=c", " a = b=c "] {
            assert_eq!(text.parse(), Ok(HeaderArg("a".to_owned(), "b=c".to_owned())), "{text}");
        }
        for text in ["a", "=b", "a b=c", "a=\u{1}"] {
            text.parse::<HeaderArg>().unwrap_err();
        }
    }
}
