//! Configures a node from the `ZMESH_*` environment variables.
//!
//! The variables and their values are those of `zmesh serve`, so one deployment file configures
//! both. An empty variable counts as unset, and an unset one leaves the [`Builder`]'s default.
//!
//! | concern | variables, after `ZMESH_` |
//! |---|---|
//! | identity | `ID`, `CLUSTER`, `ZONE`, `LABELS` |
//! | addresses | `LISTEN`, `BIND`, `ADVERTISE`, `PEERS`, `CONNECT`, `UPLINKS` |
//! | security | `JOIN_TOKEN`, `JOIN_TOKEN_FILE`, `KEY_FILE`, `ALLOW_LIST`, `INSECURE` |
//! | transport | `TRANSPORT`, which every [`Builder`] reads when it starts |
//! | timing | `PRESET`, `PING_INTERVAL`, `HEALTH_CHECK_INTERVAL`, `GHOST_TIMEOUT`, `HANDSHAKE_TIMEOUT`, `REQUEST_TIMEOUT`, `BUSY_POLL` |
//! | limits | `PAYLOAD_MAX`, `MEMORY_MAX` |
//!
//! A [join token](Builder::join_token) is all that a program needs to reach a secure cluster.
//! Its file is [reread](Builder::join_token_file) when the members refuse the node.
//! The key file and the allow-list are read once; [`allow`](crate::Mesh::allow) replaces the list later. A node
//! that listens or has an allow-list keeps its copy of the access policy beside the key file.

// Shell: reads the environment, the key file and the allow-list.

use std::ffi::OsString;
use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::time::Duration;

use zmesh_base::NODE_ID_BYTES_MAX;
use zmesh_mesh::message::peer_choice::ZONE_LABEL;
use zmesh_transport::internals::*;

use crate::join::Token;
use crate::keys::{self, AllowList};
use crate::values::{Label, PeerAddress, Period, Preset, Size};
use crate::{Address, Builder, Heartbeat, Node, NodeId};

/// The allow-list's default file name, next to the key file.
pub(crate) const ALLOW_LIST: &str = "node.allow";
/// The length of the random part of a default node name.
const SUFFIX_BYTES: usize = 8;

/// Returns a builder for one instance of `service`, configured from the environment.
///
/// The node's name is `ZMESH_ID`, or else `service` with a random suffix, so that instances do not
/// collide. Later calls on the builder take precedence.
///
/// # Errors
///
/// [`InvalidVariable`]: a value cannot be parsed, or names a file that cannot be read.
///
/// # Examples
///
/// ```no_run
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let node = zmesh::env::builder("orders")?.label("version", "2").start()?;
/// # Ok(()) }
/// ```
pub fn builder(service: &str) -> Result<Builder, InvalidVariable> {
    builder_from(service, |name| std::env::var_os(name))
}

/// Like [`builder`], but gets each variable from `lookup`.
///
/// # Errors
///
/// As [`builder`].
pub fn builder_from(
    service: &str,
    lookup: impl Fn(&str) -> Option<OsString>,
) -> Result<Builder, InvalidVariable> {
    let env = Variables(&lookup);
    let id = env.get("ZMESH_ID", NodeId::new)?;
    let mut builder = Node::builder(id.map_or_else(|| instance(service), |id| id.to_string()));
    builder = env.join_token(builder)?;
    builder = set(builder, env.get("ZMESH_CLUSTER", str::parse::<String>)?, Builder::cluster);
    let zone = env.get("ZMESH_ZONE", str::parse::<String>)?;
    builder = set(builder, zone, |builder, zone| builder.label(ZONE_LABEL, zone));
    let labels = env.list::<Label>("ZMESH_LABELS")?;
    builder = set(builder, labels, |builder, label| builder.label(label.name, label.value));

    builder = set(builder, env.get("ZMESH_LISTEN", boolean)?, Builder::listen);
    builder = set(builder, env.get("ZMESH_BIND", str::parse::<Address>)?, Builder::bind);
    builder = set(builder, env.get("ZMESH_ADVERTISE", str::parse::<Address>)?, Builder::advertise);
    builder = set(builder, env.list::<Address>("ZMESH_UPLINKS")?, Builder::uplink);
    let mut peers = env.list::<PeerAddress>("ZMESH_PEERS")?;
    peers.extend(env.list("ZMESH_CONNECT")?);
    builder = set(builder, &peers, |builder, peer| builder.connect(&peer.address));

    builder = set(builder, env.size("ZMESH_PAYLOAD_MAX")?, Builder::payload_bytes_max);
    builder = set(builder, env.size("ZMESH_MEMORY_MAX")?, Builder::memory_max);
    env.timing(env.security(builder, &peers)?)
}

/// Reads a join token from a file. The error never contains a token, even if the path is one.
///
/// # Errors
///
/// The file cannot be read, or has no token.
pub fn read_join_token(file: &Path) -> Result<Token, String> {
    zmesh_mesh::rights::credentials::read_token_file(file)
}

/// An environment variable with an unusable value.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[error("invalid {name}: {reason}")]
#[non_exhaustive]
pub struct InvalidVariable {
    /// The name of the variable.
    pub name: &'static str,
    /// What is wrong with its value.
    pub reason: String,
}

impl InvalidVariable {
    fn new(name: &'static str, reason: impl Display) -> Self {
        Self { name, reason: reason.to_string() }
    }
}

/// The failure detection that the environment selects.
pub(crate) fn heartbeat() -> Result<Heartbeat, InvalidVariable> {
    Variables(&|name| std::env::var_os(name)).heartbeat()
}

struct Variables<'a>(&'a dyn Fn(&str) -> Option<OsString>);

impl Variables<'_> {
    /// Unlike other errors, these do not quote the value.
    fn join_token(&self, builder: Builder) -> Result<Builder, InvalidVariable> {
        if let Some(text) = self.get("ZMESH_JOIN_TOKEN", str::parse::<String>)? {
            let token =
                text.parse::<Token>().map_err(|it| InvalidVariable::new("ZMESH_JOIN_TOKEN", it));
            return Ok(builder.join_token(token?));
        }
        let file = self.get("ZMESH_JOIN_TOKEN_FILE", str::parse::<PathBuf>)?;
        let Some(file) = file else { return Ok(builder) };
        builder
            .join_token_file(file)
            .map_err(|it| InvalidVariable::new("ZMESH_JOIN_TOKEN_FILE", it))
    }

    fn security(
        &self,
        builder: Builder,
        peers: &[PeerAddress],
    ) -> Result<Builder, InvalidVariable> {
        let builder = set(builder, self.get("ZMESH_INSECURE", boolean)?, Builder::insecure);
        let named = self.get("ZMESH_ALLOW_LIST", str::parse::<PathBuf>)?;
        let Some(file) = self.get("ZMESH_KEY_FILE", str::parse::<PathBuf>)? else {
            let reason = "has no effect on a node without keys: also set ZMESH_KEY_FILE";
            return named
                .map_or(Ok(builder), |_| Err(InvalidVariable::new("ZMESH_ALLOW_LIST", reason)));
        };
        let pair = keys::read_key_pair(&file);
        let pair = pair.map_err(|error| InvalidVariable::new("ZMESH_KEY_FILE", error))?;
        let listed = listed(named.as_deref(), &file)?;
        // Without a list, a node that only dials trusts the addresses that it learns from its peers.
        let listens = self.get("ZMESH_LISTEN", boolean)? == Some(true)
            || self.get("ZMESH_BIND", str::parse::<String>)?.is_some();
        if listed.is_none() && !listens {
            return Ok(builder.keys(pair));
        }
        let mut allowed = listed.unwrap_or_default();
        allowed.imply_all(&PeerAddress::allow_list(peers));
        let builder = builder.policy_file(file.with_extension("policy"));
        #[expect(clippy::disallowed_methods, reason = "keys expire at a wall-clock time")]
        Ok(builder.keys(pair).allow(allowed.at(std::time::SystemTime::now())))
    }

    fn heartbeat(&self) -> Result<Heartbeat, InvalidVariable> {
        let mut heartbeat =
            self.get("ZMESH_PRESET", preset)?.unwrap_or(Preset::Balanced).heartbeat();
        for (name, field) in [
            ("ZMESH_PING_INTERVAL", &mut heartbeat.ping_interval),
            ("ZMESH_HEALTH_CHECK_INTERVAL", &mut heartbeat.health_check_interval),
            ("ZMESH_GHOST_TIMEOUT", &mut heartbeat.ghost_timeout),
            ("ZMESH_HANDSHAKE_TIMEOUT", &mut heartbeat.handshake_timeout),
        ] {
            *field = self.duration(name)?.unwrap_or(*field);
        }
        Ok(heartbeat)
    }

    fn timing(&self, builder: Builder) -> Result<Builder, InvalidVariable> {
        let heartbeat = self.heartbeat()?;
        let builder =
            set(builder, self.duration("ZMESH_REQUEST_TIMEOUT")?, Builder::request_timeout);
        Ok(set(builder, self.duration("ZMESH_BUSY_POLL")?, Builder::busy_poll).heartbeat(heartbeat))
    }

    fn get<T, E: Display>(
        &self,
        name: &'static str,
        parse: impl FnOnce(&str) -> Result<T, E>,
    ) -> Result<Option<T>, InvalidVariable> {
        let value = self.0(name).unwrap_or_default();
        let text = value.to_str().ok_or_else(|| InvalidVariable::new(name, "not UTF-8"))?.trim();
        let parsed = (!text.is_empty()).then(|| parse(text)).transpose();
        parsed.map_err(|error| InvalidVariable::new(name, format!("{text:?}: {error}")))
    }

    fn list<T: std::str::FromStr<Err: Display>>(
        &self,
        name: &'static str,
    ) -> Result<Vec<T>, InvalidVariable> {
        let each = |text: &str| {
            text.split(',').map(str::trim).filter(|it| !it.is_empty()).map(T::from_str).collect()
        };
        self.get::<Vec<T>, T::Err>(name, each).map(Option::unwrap_or_default)
    }

    fn duration(&self, name: &'static str) -> Result<Option<Duration>, InvalidVariable> {
        Ok(self.get(name, Period::read)?.map(|period| period.0))
    }

    fn size(&self, name: &'static str) -> Result<Option<usize>, InvalidVariable> {
        let size = self.get(name, str::parse::<Size>)?;
        Ok(size.map(|size| usize::try_from(size.0).unwrap_or(usize::MAX)))
    }
}

/// Reads the named allow-list, or the default one if it exists.
fn listed(named: Option<&Path>, key_file: &Path) -> Result<Option<AllowList>, InvalidVariable> {
    let default = key_file.with_file_name(ALLOW_LIST);
    match keys::read_allow_list(named.unwrap_or(&default)) {
        Ok(list) => Ok(Some(list)),
        Err(error) if error.is_missing() && named.is_none() => Ok(None),
        Err(error) => Err(InvalidVariable::new("ZMESH_ALLOW_LIST", error)),
    }
}

/// Applies `with` once for each of the values.
fn set<T>(
    builder: Builder,
    values: impl IntoIterator<Item = T>,
    with: impl FnMut(Builder, T) -> Builder,
) -> Builder {
    values.into_iter().fold(builder, with)
}

fn instance(service: &str) -> String {
    let random = uuid::Uuid::new_v4().simple().to_string();
    format!("{service:.*}-{random:.SUFFIX_BYTES$}", NODE_ID_BYTES_MAX - SUFFIX_BYTES - 1)
}

fn boolean(text: &str) -> Result<bool, &'static str> {
    match text.to_ascii_lowercase().as_str() {
        "true" | "yes" | "on" | "1" => Ok(true),
        "false" | "no" | "off" | "0" => Ok(false),
        _ => Err("expected `true` or `false`"),
    }
}

fn preset(text: &str) -> Result<Preset, &'static str> {
    let mut all = [Preset::LowLatency, Preset::Balanced, Preset::Efficient].into_iter();
    let found = all.find(|preset| preset.name().eq_ignore_ascii_case(text));
    found.ok_or("expected `low-latency`, `balanced` or `efficient`")
}
