//! Where join tokens and cluster secrets come from: a variable or a file.
//!
//! Every user of the machine can see a command line, so no flag takes them. They are no settings
//! either, so that `zmesh config` cannot print them.

use std::env::{self, VarError};
use std::fmt;
use std::path::PathBuf;

use clap::ArgMatches;
use clap::parser::ValueSource;
use zmesh::env::read_join_token;
use zmesh::join::{InvalidToken, Token};
use zmesh::keys::KeyFileError;
use zmesh::serve::ServerBuilder;
use zmesh_transport::keys::read_secret_text;

use crate::cli::input::standard_text;
use crate::cli::output::failure::{Exit, Failure};

pub(crate) const JOIN_TOKEN: &str = "ZMESH_JOIN_TOKEN";
pub(crate) const CLUSTER_SECRET: &str = "ZMESH_CLUSTER_SECRET";

/// Text that `Debug` does not show.
#[derive(Clone)]
pub(crate) struct Hidden(String);

impl Hidden {
    /// The text without surrounding whitespace. For `-`, it comes from standard input.
    pub(crate) fn read(&self) -> Result<String, Failure> {
        if self.0 != "-" {
            return Ok(self.0.trim().to_owned());
        }
        Ok(standard_text()?.trim().to_owned())
    }
}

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
    /// File with a join token; ZMESH_JOIN_TOKEN can hold the token itself.
    #[arg(long, env = "ZMESH_JOIN_TOKEN_FILE", value_name = "FILE")]
    join_token_file: Option<PathBuf>,
}

impl TokenArgs {
    /// Reads the token.
    pub(crate) fn read(&self, matches: &ArgMatches) -> Result<Option<Token>, String> {
        match (token_text(matches), &self.join_token_file) {
            (Some(text), _) => text.parse().map(Some).map_err(|it: InvalidToken| it.to_string()),
            (None, file) => file.as_deref().map(read_join_token).transpose(),
        }
    }

    /// The file from which [`read`](Self::read) takes the token, if any.
    pub(crate) fn file(&self, matches: &ArgMatches) -> Option<PathBuf> {
        self.join_token_file.clone().filter(|_| token_text(matches).is_none())
    }

    /// Passes the token on unread, because a server that has joined does not need it.
    pub(crate) fn add_to(&self, server: ServerBuilder, matches: &ArgMatches) -> ServerBuilder {
        match (token_text(matches), &self.join_token_file) {
            (Some(text), _) => server.join_token(&text),
            (None, Some(file)) => server.join_token_file(file),
            (None, None) => server,
        }
    }
}

/// The token in the variable, unless the flag of the file overrides it.
fn token_text(matches: &ArgMatches) -> Option<String> {
    if matches.value_source("join_token_file") == Some(ValueSource::CommandLine) {
        return None;
    }
    let text = env::var_os(JOIN_TOKEN)?.to_string_lossy().trim().to_owned();
    (!text.is_empty()).then_some(text)
}

#[derive(Debug, clap::Args)]
pub(crate) struct SecretArgs {
    /// File with the secret from which the members that --peer names derive their keys;
    /// ZMESH_CLUSTER_SECRET can hold the secret itself.
    ///
    /// It is random text of at least 32 characters, the same on all members. List every member,
    /// including this one, as --peer NAME@ADDRESS without a key. They form a cluster without
    /// `zmesh init`, and one that has lost its disk rejoins by itself.
    #[arg(long, env = "ZMESH_CLUSTER_SECRET_FILE", value_name = "FILE")]
    cluster_secret_file: Option<PathBuf>,
}

impl SecretArgs {
    /// Reads the secret, if there is one, and passes it on.
    pub(crate) fn add_to(&self, server: ServerBuilder) -> Result<ServerBuilder, Failure> {
        let refuse = |reason| Err(Failure::new(Exit::Usage, format!("{CLUSTER_SECRET} {reason}")));
        match (env::var(CLUSTER_SECRET), &self.cluster_secret_file) {
            (Ok(text), None) => Ok(server.cluster_secret(text.trim())),
            (Ok(_), Some(_)) => refuse("cannot be used with --cluster-secret-file"),
            (Err(VarError::NotPresent), Some(file)) => {
                let secret = read_secret_text(file).map_err(unreadable)?;
                Ok(server.cluster_secret(&secret))
            }
            (Err(VarError::NotPresent), None) => Ok(server),
            (Err(VarError::NotUnicode(_)), _) => refuse("is not valid UTF-8"),
        }
    }
}

/// The path is not shown, because it may be the secret itself, passed to the wrong flag.
fn unreadable(error: KeyFileError) -> Failure {
    if let KeyFileError::Key { reason, .. } = error {
        return Failure::new(Exit::Usage, format!("the file of --cluster-secret-file is {reason}"))
            .next("save it as UTF-8");
    }
    Failure::new(Exit::Usage, "the file of --cluster-secret-file cannot be read")
        .next("check that it exists, that this user may read it, and that it has only the secret")
}
