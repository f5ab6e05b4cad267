//! The flags that carry join tokens and cluster secrets.
//!
//! They are no settings, so that `zmesh config` cannot print them. The argument parser accepts any
//! text for them, because its errors would quote the value.

use std::fmt;
use std::path::PathBuf;

use clap::ArgMatches;
use clap::parser::ValueSource;
use zmesh::env::read_join_token;
use zmesh::join::{InvalidToken, Token};
use zmesh::keys::read_secret_text;
use zmesh::serve::ServerBuilder;

use crate::cli::output::failure::{Exit, Failure};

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
    /// Reads the token.
    pub(crate) fn read(&self, matches: &ArgMatches) -> Result<Option<Token>, String> {
        match (self.text(matches), &self.join_token_file) {
            (Some(text), _) => text.parse().map(Some).map_err(|it: InvalidToken| it.to_string()),
            (None, file) => file.as_deref().map(read_join_token).transpose(),
        }
    }

    /// The file from which [`read`](Self::read) takes the token, if any.
    pub(crate) fn file(&self, matches: &ArgMatches) -> Option<PathBuf> {
        self.join_token_file.clone().filter(|_| self.text(matches).is_none())
    }

    /// Passes the token on unread, because a server that has joined does not need it.
    pub(crate) fn add_to(&self, server: ServerBuilder, matches: &ArgMatches) -> ServerBuilder {
        match (self.text(matches), &self.join_token_file) {
            (Some(text), _) => server.join_token(text),
            (None, Some(file)) => server.join_token_file(file),
            (None, None) => server,
        }
    }

    /// The token's text, unless the flag of the file overrides it.
    fn text(&self, matches: &ArgMatches) -> Option<&str> {
        let is_file = matches.value_source("join_token_file") == Some(ValueSource::CommandLine);
        self.join_token.as_ref().map(|it| it.0.trim()).filter(|text| !text.is_empty() && !is_file)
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
    /// Reads the secret, if there is one, and passes it on.
    pub(crate) fn add_to(&self, server: ServerBuilder) -> Result<ServerBuilder, Failure> {
        Ok(match (&self.cluster_secret, &self.cluster_secret_file) {
            (Some(text), _) => server.cluster_secret(&text.0),
            (None, Some(file)) => {
                server.cluster_secret(&read_secret_text(file).map_err(|_| unreadable())?)
            }
            (None, None) => server,
        })
    }
}

/// The path is not shown, because it may be the secret itself, passed to the wrong flag.
fn unreadable() -> Failure {
    Failure::new(Exit::Usage, "the file of --cluster-secret-file cannot be read")
        .next("check that it exists, that this user may read it, and that it has only the secret")
}
