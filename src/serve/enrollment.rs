//! Shell: How a node gets into its cluster without allow-lists: as its founder, by a join token, or
//! by a secret that all members share. Each way supplies defaults for the node's settings.
//!
//! A node that has founded or joined a cluster keeps a [`ClusterRecord`] of it, and reads no token
//! again.

use std::net::{IpAddr, UdpSocket};
use std::path::{Path, PathBuf};
use std::time::Duration;

use zmesh_node::join::{Applicant, ApplyError};
use zmesh_protocol::join::Contact;
use zmesh_transport::keys::Secret;

use super::error::{Error, ErrorKind};
use super::files::{ADMIN_TOKEN_FILE, DEFAULT_DATA_DIR, RECORD_FILE, read_or_generate_keys};
use crate::config::{Config, PeerAddress, Settings};
use crate::env::read_join_token;
use crate::join::{InvalidToken, Token};
use crate::keys::{KeyFileError, KeyPair, Role};
use crate::{Address, NodeId};

mod keeper;
mod record;

pub(super) use keeper::RecordKeeper;
use record::ClusterRecord;
use zmesh_protocol::internals::*;

/// The identity of the administrator's token.
const OPERATOR: &str = "operator";
/// The port on which a node listens by default.
const DEFAULT_PORT: u16 = 7700;
/// The timeout of one application, after which the node warns and applies again.
const APPLY_TIMEOUT: Duration = Duration::from_secs(5);
/// The minimum length of a cluster secret, in characters.
const SECRET_LENGTH_MIN: usize = 32;

/// What a node was given to get in. It has no `Debug`, which would show the secrets.
#[derive(Default)]
pub(super) struct Entitlement {
    pub(super) token: Option<TokenSource>,
    secret: Option<Secret>,
    is_secret_short: bool,
    pub(super) is_founder: bool,
}

/// A join token that has not been read yet.
pub(super) enum TokenSource {
    File(PathBuf),
    Text(String),
}

/// How one node gets in.
#[derive(Debug)]
pub(super) struct Enrollment {
    way: Way,
    /// The path of the node's [`ClusterRecord`].
    file: PathBuf,
}

#[derive(Debug)]
enum Way {
    /// It has yet to present this token.
    Applying(Token),
    /// Its key and those of the other members derive from this secret.
    Derived(Secret),
    /// It creates the cluster.
    Founding,
    /// It has founded or joined the cluster earlier.
    Joined(Box<ClusterRecord>),
}

impl Entitlement {
    pub(super) fn set_secret(&mut self, text: &str) {
        self.secret = Some(Secret::from_text(text.trim()));
        self.is_secret_short = text.trim().chars().count() < SECRET_LENGTH_MIN;
    }

    /// Finds the node's way in, and completes `settings` for it. Returns `None` if the node relies
    /// on allow-lists.
    pub(super) fn complete(&self, settings: &mut Settings) -> Result<Option<Enrollment>, Error> {
        if self.is_secret_short {
            let message =
                format!("the cluster secret has fewer than {SECRET_LENGTH_MIN} characters");
            let hint = "generate one: head -c 32 /dev/urandom | base64";
            return Err(Error::new(ErrorKind::Credentials, message).with_hint(hint));
        }
        let secret = self.secret.clone();
        let is_founder = self.is_founder;
        let is_asked = is_founder || secret.is_some() || self.token.is_some();
        let data_dir = &mut settings.replica.data_dir;
        let key_file = &settings.node.key_file;
        if is_founder || secret.is_some() || is_asked && key_file.is_none() {
            data_dir.get_or_insert_with(|| DEFAULT_DATA_DIR.into());
        }
        let file = match (&*data_dir, key_file) {
            (Some(dir), _) => dir.join(RECORD_FILE),
            (None, Some(key_file)) => key_file.with_extension("cluster"),
            (None, None) => return Ok(None),
        };
        let way = match (secret, ClusterRecord::read(&file)?) {
            (Some(_), record) if is_founder || record.is_some() || key_file.is_some() => {
                let message = "a cluster secret determines the node's key, so it excludes `zmesh \
                               init`, --key-file, and a data directory that has joined by token";
                return Err(Error::new(ErrorKind::Settings, message));
            }
            (Some(secret), _) => Way::Derived(secret),
            (None, Some(record)) => Way::Joined(Box::new(record)),
            (None, None) if is_founder => Way::Founding,
            (None, None) => match &self.token {
                Some(token) => Way::Applying(token.read()?),
                None => return Ok(None),
            },
        };
        settings.node.key_file.get_or_insert_with(|| way.key_file(&file));
        match &way {
            Way::Applying(token) => complete_newcomer(settings, token)?,
            Way::Derived(secret) => complete_derived(settings, secret)?,
            Way::Founding => default_to_host_name(settings)?,
            Way::Joined(record) => record.complete(settings)?,
        }
        Ok(Some(Enrollment { way, file }))
    }
}

impl TokenSource {
    fn read(&self) -> Result<Token, Error> {
        let token = match self {
            Self::File(file) => read_join_token(file),
            Self::Text(text) => text.parse().map_err(|it: InvalidToken| it.to_string()),
        };
        token.map_err(|message| Error::new(ErrorKind::Credentials, message))
    }
}

impl Way {
    fn key_file(&self, record_file: &Path) -> PathBuf {
        let recorded = if let Self::Joined(record) = self { record.key_file.clone() } else { None };
        recorded.unwrap_or_else(|| record::default_key_file(record_file))
    }
}

impl Enrollment {
    /// Whether the node creates the cluster in this run.
    pub(super) const fn is_founding(&self) -> bool {
        matches!(self.way, Way::Founding)
    }

    /// Presents the token, if the node has yet to. Returns whether it did, which changes the
    /// configuration. It waits for as long as the cluster is unreachable.
    pub(super) async fn apply(&self, config: &Config) -> Result<bool, Error> {
        let (Way::Applying(token), Some(keys)) = (&self.way, &config.node.keys) else {
            return Ok(false);
        };
        let keys = read_or_generate_keys(&keys.file)?;
        let peer = config.node.id.as_ref().filter(|_| token.role() == Role::Peer);
        let applicant = Applicant { token, keys: &keys, peer, is_temporary: false };
        let others: Vec<_> = config.node.peers.iter().map(|peer| peer.address.clone()).collect();
        let admission = loop {
            match applicant.apply(&others, APPLY_TIMEOUT).await {
                Err(error @ ApplyError::Unanswered(_)) => tracing::warn!("{error}; trying again"),
                decided => break decided?,
            }
        };
        tracing::info!(identity = %admission.name, role = %admission.role, "joined the cluster");
        let mut record = ClusterRecord::of(config, &self.file, admission.role, admission.members);
        record.log_groups = record.log_groups.map(|_| admission.log_groups);
        record.write(&self.file)?;
        Ok(true)
    }

    /// The node's keys, unless they are simply read from its key file.
    pub(super) fn keys(&self, config: &Config) -> Result<Option<KeyPair>, Error> {
        Ok(match (&self.way, &config.node.keys, &config.node.id) {
            (Way::Derived(secret), _, Some(id)) => Some(member_keys(secret, id)),
            (Way::Founding, Some(keys), _) => Some(read_or_generate_keys(&keys.file)?),
            (Way::Applying(_) | Way::Derived(_) | Way::Founding | Way::Joined(_), ..) => None,
        })
    }

    /// Prepares the upkeep of the node's files and identities.
    pub(super) fn keeper(&self, config: &Config) -> Result<RecordKeeper, Error> {
        let name = || NodeId::new(OPERATOR).expect("a valid name");
        let administrator = |secret| Token::of_administrator(secret, &config.node.cluster, name());
        let file = self.file.with_file_name(ADMIN_TOKEN_FILE);
        let token = match &self.way {
            Way::Derived(secret) => Some(administrator(secret.derive(OPERATOR))),
            _ if config.replica.is_some() && file.exists() => {
                Some(TokenSource::File(file.clone()).read()?)
            }
            Way::Founding => Some(administrator(Secret::generate().map_err(KeyFileError::New)?)),
            Way::Applying(_) | Way::Joined(_) => None,
        };
        let (role, members) = match &self.way {
            Way::Derived(_) => (Role::Peer, config.node.peers.iter().flat_map(contact).collect()),
            Way::Joined(record) => (record.role, record.members.clone()),
            Way::Applying(_) | Way::Founding => (Role::Peer, Vec::new()),
        };
        let derived = |it: &Contact| {
            let Way::Derived(secret) = &self.way else { return None };
            it.address.key().filter(|key| *key == member_keys(secret, &it.node).public())
        };
        let derived = members.iter().filter_map(derived).collect();
        let record = ClusterRecord::of(config, &self.file, role, members);
        let record_file = (!matches!(self.way, Way::Derived(_))).then(|| self.file.clone());
        Ok(RecordKeeper::new(record, record_file, token.map(|token| (file, token)), derived))
    }
}

fn complete_newcomer(settings: &mut Settings, token: &Token) -> Result<(), Error> {
    if !token.is_redeemable() {
        let message = "this is an administrator's token, which admits no nodes";
        let hint = "create a join token with it: zmesh token create --role peer";
        return Err(Error::new(ErrorKind::Credentials, message).with_hint(hint));
    }
    settings.node.cluster.get_or_insert_with(|| token.cluster().to_owned());
    if token.role() == Role::Peer {
        settings.node.id = settings.node.id.take().or_else(|| token.name().cloned());
        default_to_host_name(settings)?;
    }
    let is_member = token.role() == Role::Peer && settings.replica.data_dir.is_some();
    record::complete_membership(settings, is_member, token.members());
    // This makes `--members` an error, with which the newcomer could form a second cluster.
    settings.replica.join = is_member.then_some(true).or(settings.replica.join);
    let node = &mut settings.node;
    if let Some(Address::Tcp { port, .. }) = &node.advertise {
        let every_interface = Address::tcp("*", *port);
        node.bind.get_or_insert(every_interface);
    }
    if node.bind.is_none() {
        let found = token.members().iter().find_map(|member| interface_towards(&member.address));
        let message = "no route leads to the members that the join token names";
        let hint = "check the network, or choose this node's address with --bind";
        let ip =
            found.ok_or_else(|| Error::new(ErrorKind::Unreachable, message).with_hint(hint))?;
        node.bind = Some(Address::tcp(ip.to_string(), DEFAULT_PORT));
    }
    Ok(())
}

/// The local address from which packets to `address` would leave. None is sent.
fn interface_towards(address: &Address) -> Option<IpAddr> {
    let Address::Tcp { host, port, .. } = address else { return None };
    ["0.0.0.0:0", "[::]:0"].into_iter().find_map(|any| {
        let socket = UdpSocket::bind(any).ok()?;
        socket.connect((host.as_str(), *port)).ok()?;
        Some(socket.local_addr().ok()?.ip())
    })
}

fn complete_derived(settings: &mut Settings, secret: &Secret) -> Result<(), Error> {
    default_to_host_name(settings)?;
    let node = &mut settings.node;
    let mut names = Vec::new();
    let mut own = None;
    for PeerAddress { node: name, address } in node.peers.iter_mut().flatten() {
        // A peer with a key is not one of those who share the secret.
        let Some(name) = name.as_ref().filter(|_| address.key().is_none()) else { continue };
        if node.id.as_ref() == Some(name) {
            own = Some(address.clone());
        }
        *address = address.clone().with_key(Some(member_keys(secret, name).public()));
        names.push(name.clone());
    }
    let Some(own @ Address::Tcp { port, .. }) = own else {
        let id = node.id.as_ref().map_or("", NodeId::as_str);
        let message = format!("with a cluster secret, --peer must list this node, {id}");
        let hint = "list every member as --peer NAME@tcp://HOST:PORT, and check --id";
        return Err(Error::new(ErrorKind::Settings, message).with_hint(hint));
    };
    node.bind
        .get_or_insert_with(|| if own.is_local() { own.clone() } else { Address::tcp("*", port) });
    node.advertise.get_or_insert(own);
    if !settings.replica.join() {
        settings.replica.members.get_or_insert(names);
    }
    Ok(())
}

fn member_keys(secret: &Secret, name: &NodeId) -> KeyPair {
    secret.key_pair(&format!("member {name}"))
}

fn contact(peer: &PeerAddress) -> Option<Contact> {
    Some(Contact { node: peer.node.clone()?, address: peer.address.clone() })
}

fn default_to_host_name(settings: &mut Settings) -> Result<(), Error> {
    if settings.node.id.is_none() {
        let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
        let id = NodeId::new(host.split('.').next().unwrap_or_default()).map_err(|error| {
            Error::new(
                ErrorKind::Settings,
                format!("the host name {host:?} is no node name: {error}"),
            )
            .with_hint("name the node with --id")
        })?;
        settings.node.id = Some(id);
    }
    Ok(())
}
