//! The flags that carry join tokens and cluster secrets.
//!
//! They are no settings, so that `zmesh config` cannot print them. The argument parser accepts any
//! text for them, because its errors would quote the value.

use std::fmt;
use std::path::PathBuf;

use clap::ArgMatches;
use clap::parser::ValueSource;
use zmesh::ErrorCode;
use zmesh::env::read_join_token;
use zmesh::join::{ApplyError, InvalidToken, Token};
use zmesh::keys::{Secret, read_secret_text};

use crate::cli::output::failure::{Exit, Failure};

/// The data directory of a node that is created or joins without `--data-dir`.
pub(crate) const DEFAULT_DATA_DIR: &str = "zmesh-data";
/// The file in a data directory with the administrator's token.
pub(crate) const ADMIN_TOKEN_FILE: &str = "admin.token";
/// The minimum length of a cluster secret, in characters.
const SECRET_LENGTH_MIN: usize = 32;

/// Text that `Debug` does not show.
#[derive(Clone)]
pub(crate) struct Hidden(pub(crate) String);

impl From<String> for Hidden {
    fn from(text: String) -> Self {
        Self(text)
    }
}

impl fmt::Debug for Hidden {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("..")
    }
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct TokenArgs {
    /// Join token from `zmesh init` or `zmesh token create`.
    ///
    /// Other users of this machine can see a command line, so prefer the variable or a file.
    #[arg(long, env = "ZMESH_JOIN_TOKEN", value_name = "TOKEN")]
    join_token: Option<Hidden>,
    /// File with a join token.
    #[arg(long, env = "ZMESH_JOIN_TOKEN_FILE", value_name = "FILE")]
    join_token_file: Option<PathBuf>,
}

impl TokenArgs {
    /// Whether there is a token, valid or not.
    pub(crate) fn is_given(&self) -> bool {
        self.text().is_some() || self.join_token_file.is_some()
    }

    /// Reads the token. A flag overrides a variable.
    pub(crate) fn read(&self, matches: &ArgMatches) -> Result<Option<Token>, String> {
        let is_flag = matches.value_source("join_token_file") == Some(ValueSource::CommandLine);
        match (self.text().filter(|_| !is_flag), &self.join_token_file) {
            (Some(text), _) => text.parse().map(Some).map_err(|it: InvalidToken| it.to_string()),
            (None, file) => file.as_deref().map(read_join_token).transpose(),
        }
    }

    fn text(&self) -> Option<&str> {
        self.join_token.as_ref().map(|it| it.0.trim()).filter(|text| !text.is_empty())
    }
}

#[derive(Debug, clap::Args)]
pub(crate) struct SecretArgs {
    /// Secret from which the members that --peer names derive their keys; prefer the file.
    #[arg(long, env = "ZMESH_CLUSTER_SECRET", value_name = "SECRET")]
    cluster_secret: Option<Hidden>,
    /// File with that secret: random text of at least 32 characters, the same on all members.
    ///
    /// List every member, including this one, as --peer NAME@ADDRESS without a key. They form a
    /// cluster without `zmesh init`, and one that has lost its disk rejoins by itself.
    #[arg(long, env = "ZMESH_CLUSTER_SECRET_FILE", value_name = "FILE")]
    #[arg(conflicts_with = "cluster_secret")]
    cluster_secret_file: Option<PathBuf>,
}

impl SecretArgs {
    /// Reads the secret.
    pub(crate) fn read(&self) -> Result<Option<Secret>, Failure> {
        let derive = |text: &str| {
            if text.trim().chars().count() >= SECRET_LENGTH_MIN {
                Ok(Some(Secret::from_text(text.trim())))
            } else {
                let message =
                    format!("the cluster secret has fewer than {SECRET_LENGTH_MIN} characters");
                let next = "generate one: head -c 32 /dev/urandom | base64";
                Err(Failure::new(Exit::Usage, message).next(next))
            }
        };
        match (&self.cluster_secret, &self.cluster_secret_file) {
            (Some(text), _) => derive(&text.0),
            (None, Some(file)) => derive(&read_secret_text(file).map_err(|_| unreadable())?),
            (None, None) => Ok(None),
        }
    }
}

/// The path is not shown, because it may be the secret itself, passed to the wrong flag.
fn unreadable() -> Failure {
    Failure::new(Exit::Usage, "the file of --cluster-secret-file cannot be read")
        .next("check that it exists, that this user may read it, and that it has only the secret")
}

impl From<ApplyError> for Failure {
    fn from(error: ApplyError) -> Self {
        match error {
            ApplyError::Refused(reason) => Self::coded(Exit::Refused, ErrorCode::Refused, reason)
                .next("on a member, see `zmesh token list` and `zmesh access list`"),
            ApplyError::Unanswered(_) => Self::from_error(Exit::Unreachable, &error)
                .next("check that the members are up, and try again with the same key"),
        }
    }
}
