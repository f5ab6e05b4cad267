//! The flags with which a client command finds the mesh and authenticates.
//!
//! A join token supplies whatever the flags leave out. On a member's machine, a command without
//! credentials uses the administrator's token in the data directory. Without a token, the
//! [development] cluster of the working directory supplies the defaults.

use std::path::{Path, PathBuf};

use clap::parser::ValueSource;
use clap::{ArgMatches, FromArgMatches};
use development::{Development, is_own};
use secrets::TokenArgs;
use zmesh::__private::{ADMIN_TOKEN_FILE, DEFAULT_DATA_DIR, read_or_generate_keys};
use zmesh::Address;
use zmesh::config::Period;
use zmesh::env::read_join_token;
use zmesh::join::Token;
use zmesh::keys::{KeyPair, read_key_pair};
use zmesh_node::join::Applicant;
use zmesh_protocol::internals::*;

use crate::cli::output::failure::{Exit, Failure};
use crate::cli::period_above_zero;

pub(crate) mod client;
pub(crate) mod cluster_file;
pub(crate) mod development;
pub(crate) mod secrets;

/// How a client command connects to the mesh.
#[derive(Clone, Debug)]
pub(crate) struct Connect {
    pub(crate) connect: Vec<Address>,
    pub(crate) cluster: String,
    pub(crate) timeout: Period,
    pub(crate) access: ClientAccess,
    pub(crate) development: Development,
}

/// How a client command authenticates to a mesh on other machines.
#[derive(Clone, Debug, Default)]
pub(crate) struct ClientAccess {
    pub(crate) key_file: Option<PathBuf>,
    pub(crate) insecure: bool,
    /// Whether nodes without a link to the command must be able to send it requests.
    pub(crate) needs_routes: bool,
    pub(crate) token: Option<Token>,
    /// Where a command that is refused looks for a replacement of `token`.
    pub(crate) token_file: Option<PathBuf>,
}

/// The flags of [`Connect`].
#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Connection")]
struct ConnectArgs {
    /// Address of a node; may be repeated, and the first to respond is used.
    ///
    /// A development cluster in this directory, above it or in ZMESH_CLUSTER_DIR replaces the
    /// default.
    #[arg(
        long,
        env = "ZMESH_CONNECT",
        value_name = "ADDRESS",
        value_delimiter = ',',
        default_value = "tcp://127.0.0.1:7700,tcp://127.0.0.1:7701,tcp://127.0.0.1:7702"
    )]
    connect: Vec<Address>,
    /// Name of the mesh.
    #[arg(long, env = "ZMESH_CLUSTER", value_name = "NAME", default_value = "zmesh")]
    cluster: String,
    /// Timeout for the whole command, including connecting.
    #[arg(
        long,
        env = "ZMESH_TIMEOUT",
        value_name = "DURATION",
        default_value = "5s",
        value_parser = period_above_zero
    )]
    timeout: Period,
    #[command(flatten)]
    token: TokenArgs,
    /// File with this client's secret key, for nodes that use keys (HOST:PORT#KEY).
    #[arg(long, env = "ZMESH_KEY_FILE", value_name = "FILE")]
    key_file: Option<PathBuf>,
    /// Allow unencrypted connections to other machines.
    #[arg(
        long,
        env = "ZMESH_INSECURE",
        value_name = "BOOL",
        num_args = 0..=1,
        require_equals = true,
        default_value = "false",
        default_missing_value = "true"
    )]
    insecure: bool,
    #[command(flatten)]
    _end: EndOfHeading,
}

/// Without this, the heading would also apply to a command's later arguments.
#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = None)]
struct EndOfHeading;

impl ConnectArgs {
    fn complete(self, matches: &ArgMatches) -> Result<Connect, String> {
        let Self { mut connect, mut cluster, timeout, token, key_file, insecure, .. } = self;
        let is_default = |id| matches.value_source(id) == Some(ValueSource::DefaultValue);
        let mut token_file = token.file(matches);
        let mut token = token.read(matches)?;
        let has_given_token = token.is_some();
        if token.is_none() && key_file.is_none() && !insecure {
            let is_meant = |token: &Token| {
                is_default("connect") || connect.iter().any(|it| member_at(token, it).is_some())
            };
            token_file = administrator_token_file();
            token = token_file.as_deref().map(read_join_token).transpose()?.filter(is_meant);
        }
        if let Some(token) = &token {
            // Any other address without a key is looked up, as one whose member was replaced.
            let keyed = |given: &Address| {
                let unknown =
                    || given.clone().with_key(given.key().or_else(|| token.cluster_key()));
                member_at(token, given).cloned().unwrap_or_else(unknown)
            };
            connect = if is_default("connect") {
                token.members().iter().map(|member| member.address.clone()).collect()
            } else {
                connect.iter().map(keyed).collect()
            };
            if is_default("cluster") {
                token.cluster().clone_into(&mut cluster);
            }
        }
        let mut development = match (matches.value_source("connect"), &token) {
            (Some(ValueSource::DefaultValue), None) => Development::find(&connect),
            (Some(ValueSource::DefaultValue), Some(_)) if !has_given_token => {
                Development::overridden("the token in the data directory", &connect)
            }
            (Some(ValueSource::EnvVariable), None) => {
                Development::overridden("ZMESH_CONNECT", &connect)
            }
            _ => Development::Unrelated,
        };
        match development.target() {
            Some(target) if is_default("cluster") || target.0 == cluster => {
                (cluster, connect) = target;
            }
            Some(_) => development = Development::overridden("the mesh name", &connect),
            None => {}
        }
        Ok(Connect {
            connect,
            cluster,
            timeout,
            access: ClientAccess { key_file, insecure, needs_routes: false, token, token_file },
            development,
        })
    }
}

/// The token's address, with its key, that `given` refers to.
fn member_at<'a>(token: &'a Token, given: &Address) -> Option<&'a Address> {
    let mut addresses = token.members().iter().map(|member| &member.address);
    addresses.find(|address| *address == given || (*address).clone().with_key(None) == *given)
}

fn named_data_directory() -> Option<PathBuf> {
    std::env::var_os("ZMESH_DATA_DIR").filter(|dir| !dir.is_empty()).map(PathBuf::from)
}

/// The token file in `ZMESH_DATA_DIR`, or else in the default data directory, if there is one.
fn administrator_token_file() -> Option<PathBuf> {
    let named = named_data_directory();
    let dir = named.as_deref().unwrap_or_else(|| Path::new(DEFAULT_DATA_DIR));
    let file = dir.join(ADMIN_TOKEN_FILE);
    let is_usable = if named.is_some() { file.exists() } else { is_own(&file) };
    is_usable.then_some(file)
}

impl ClientAccess {
    /// The command's keys: its own, or else those of its token.
    pub(crate) fn keys(&self) -> Result<Option<KeyPair>, Failure> {
        match (&self.key_file, &self.token) {
            (Some(file), _) => Ok(Some(read_key_pair(file)?)),
            (None, Some(token)) => token.guest().map(Some).ok_or_else(|| {
                Failure::new(Exit::Usage, "a single-use join token admits one key; it was not used")
                    .next("add --key-file FILE: the key is generated there, for later commands")
            }),
            (None, None) => Ok(None),
        }
    }

    /// The key file and the token, if the command has both and the token can admit the key.
    pub(crate) fn application(&self) -> Option<(&Path, &Token)> {
        self.key_file.as_deref().zip(self.token.as_ref().filter(|token| token.is_redeemable()))
    }
}

impl Connect {
    /// Presents the token for the key in the key file, which is generated if it is missing.
    pub(crate) async fn apply(&self) -> Result<(), Failure> {
        let Some((file, token)) = self.access.application() else { return Ok(()) };
        let keys = read_or_generate_keys(file)?;
        let applicant = Applicant { token, keys: &keys, peer: None, is_temporary: false };
        let applied = applicant.apply(&self.connect, self.timeout.0).await;
        applied.map(drop).map_err(|error| zmesh::serve::Error::from(error).into())
    }
}

impl FromArgMatches for Connect {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let invalid =
            |it: String| clap::Error::raw(clap::error::ErrorKind::InvalidValue, it + "\n");
        ConnectArgs::from_arg_matches(matches)?.complete(matches).map_err(invalid)
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        Self::from_arg_matches(matches).map(|parsed| *self = parsed)
    }
}

impl clap::Args for Connect {
    fn augment_args(command: clap::Command) -> clap::Command {
        ConnectArgs::augment_args(command)
    }

    fn augment_args_for_update(command: clap::Command) -> clap::Command {
        ConnectArgs::augment_args_for_update(command)
    }
}
