//! The allow-list: which keys may connect, under which names and in which roles.
//!
//! Pure: the wall-clock time is passed in.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;
use std::time::SystemTime;

use zmesh_base::{SmallMap, SmallSet, internals};

use super::PublicKey;
use crate::id::NodeId;

/// Maximum size of an allow-list file.
pub const ALLOW_LIST_BYTES_MAX: usize = zmesh_base::limit::ALLOW_LIST_BYTES;

/// What the owner of a key may do. Each role includes the permissions of the preceding ones.
#[derive(
    Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd, serde::Deserialize, serde::Serialize,
)]
#[cfg_attr(feature = "clap", derive(clap::ValueEnum))]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// No access: the key is revoked, regardless of other lines.
    Revoked,
    /// Requests and ticks, and reading and writing keys and logs.
    Client,
    /// Everything, including membership changes.
    Admin,
    /// A node of the mesh, which can be dialed and can replicate.
    Peer,
}

impl Role {
    const ALL: [Self; 4] = [Self::Revoked, Self::Client, Self::Admin, Self::Peer];

    const fn name(self) -> &'static str {
        match self {
            Self::Revoked => "revoked",
            Self::Client => "client",
            Self::Admin => "admin",
            Self::Peer => "peer",
        }
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

/// The keyword of a line that allows a node to relay messages from other nodes.
const SPEAKS_FOR: &str = "speaks-for";

/// One line of an [`AllowList`].
#[derive(Clone, Debug, Eq, PartialEq, serde::Serialize)]
pub struct Allowed {
    /// The key's owner. A peer may join only under this name. For other roles, several processes
    /// may share the key, under this name or any name that is not on the list.
    pub node: NodeId,
    /// What the key's owner may do.
    pub role: Role,
    /// When the key expires; `None` if it never does.
    #[serde(serialize_with = "as_text")]
    pub until: Option<SystemTime>,
}

impl Allowed {
    /// Formats the allow-list line for `key`.
    pub(super) fn line(&self, key: &PublicKey) -> String {
        let Self { node, role, until } = self;
        match until {
            Some(until) => {
                format!("{node} {role} {key} {}", humantime::format_rfc3339_seconds(*until))
            }
            None => format!("{node} {role} {key}"),
        }
    }
}

/// The keys that may connect. A node may have several, such as an old and a new one.
///
/// In the text format, each line is `NAME ROLE KEY [UNTIL]`, such as
/// `b peer 8f…  2027-01-31T00:00:00Z`. Empty lines and comments starting with `#` are ignored. A
/// key may appear on several lines if they agree.
///
/// A line `NAME speaks-for NAMES` allows the node `NAME`, typically a site node or a
/// hub, to relay messages from the nodes in `NAMES`, which this node does not see directly. The
/// names are separated by spaces, and a trailing `*` is a wildcard.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct AllowList {
    keys: BTreeMap<PublicKey, Allowed>,
    /// For each relaying node, the names it may relay for; a trailing `*` makes a name a prefix.
    speakers: SmallMap<NodeId, SmallSet<Box<str>>>,
    /// The keys that are listed only because an address or a join token names them.
    implied: BTreeSet<PublicKey>,
    /// The keys that are dialed and gossiped although they lack the peer role.
    discoverable: BTreeSet<PublicKey>,
    /// The keys of join tokens. They have no role, and may only present their token.
    applicants: BTreeSet<PublicKey>,
}

#[internals]
impl AllowList {
    /// Adds `key`, or replaces its entry.
    pub fn insert(&mut self, key: PublicKey, allowed: Allowed) {
        self.implied.remove(&key);
        self.keys.insert(key, allowed);
    }

    /// Adds a key that an address or a join token names, unless it has an entry. The access policy
    /// overrides such a key, unlike an inserted one.
    #[internal]
    pub(crate) fn imply(&mut self, key: PublicKey, allowed: Allowed) {
        if let Entry::Vacant(free) = self.keys.entry(key) {
            free.insert(allowed);
            self.implied.insert(key);
        }
    }

    /// [Implies](Self::imply) every key of `other`.
    #[internal]
    pub(crate) fn imply_all(&mut self, other: &Self) {
        other.iter().for_each(|(key, allowed)| self.imply(*key, allowed.clone()));
    }

    /// Whether `key` has an entry that is not merely [implied](Self::imply).
    #[internal]
    pub(crate) fn is_explicit(&self, key: &PublicKey) -> bool {
        self.keys.contains_key(key) && !self.implied.contains(key)
    }

    /// Lets nodes dial `key` and gossip its address, as long as it has a role.
    #[internal]
    pub(crate) fn make_discoverable(&mut self, key: PublicKey) {
        self.discoverable.insert(key);
    }

    /// Whether nodes dial `key`: it is a peer's, or [discoverable](Self::make_discoverable).
    #[internal]
    pub(crate) fn is_dialed(&self, key: &PublicKey) -> bool {
        match self.role(key) {
            Role::Peer => true,
            Role::Admin | Role::Client => self.discoverable.contains(key),
            Role::Revoked => false,
        }
    }

    /// Lets the key of a join token connect in order to present the token.
    #[internal]
    pub(crate) fn add_applicant(&mut self, key: PublicKey) {
        self.applicants.insert(key);
    }

    /// Whether `key` belongs to a join token. An entry for the key, even a revocation, wins.
    #[internal]
    pub(crate) fn is_applicant(&self, key: &PublicKey) -> bool {
        self.applicants.contains(key) && !self.keys.contains_key(key)
    }

    /// Whether a listener completes the handshake with the owner of `key`.
    pub(crate) fn admits(&self, key: &PublicKey) -> bool {
        self.role(key) > Role::Revoked || self.is_applicant(key)
    }

    /// The entry for `key`.
    pub fn get(&self, key: &PublicKey) -> Option<&Allowed> {
        self.keys.get(key)
    }

    /// The role of `key`; [`Role::Revoked`] if it is not on the list.
    pub fn role(&self, key: &PublicKey) -> Role {
        self.get(key).map_or(Role::Revoked, |allowed| allowed.role)
    }

    /// Whether the owner of `key` may use the name `node`.
    pub fn may_be(&self, key: &PublicKey, node: &NodeId) -> bool {
        let Some(allowed) = self.get(key) else { return false };
        match allowed.role {
            Role::Revoked => false,
            Role::Peer => allowed.node == *node,
            Role::Client | Role::Admin => {
                allowed.node == *node || !self.keys.values().any(|other| other.node == *node)
            }
        }
    }

    /// Allows `node` to relay messages from the nodes that match `names`: either one exact name, or
    /// a prefix followed by `*`.
    ///
    /// # Errors
    ///
    /// A description of why `names` is not a valid name or prefix.
    pub fn allow_to_speak_for(&mut self, node: NodeId, names: &str) -> Result<(), String> {
        let prefix = names.strip_suffix('*').unwrap_or(names);
        if !prefix.is_empty() {
            NodeId::new(prefix).map_err(|error| format!("name {names:?}: {error}"))?;
        }
        if names.is_empty() {
            return Err("a name is missing".to_owned());
        }
        self.speakers.entry(node).or_default().insert(names.into());
        Ok(())
    }

    /// Whether `speaker` may relay messages from `node`.
    pub fn speaks_for(&self, speaker: &NodeId, node: &NodeId) -> bool {
        let is_meant = |names: &str| match names.strip_suffix('*') {
            Some(prefix) => node.as_str().starts_with(prefix),
            None => node.as_str() == names,
        };
        speaker == node
            || self.speakers.get(speaker).is_some_and(|all| all.iter().any(|names| is_meant(names)))
    }

    /// The list without the keys that have expired at `now`.
    #[must_use]
    pub fn at(&self, now: SystemTime) -> Self {
        let good = |allowed: &Allowed| allowed.until.is_none_or(|until| now < until);
        let mut current = self.clone();
        current.keys.retain(|_, allowed| good(allowed));
        current
    }

    /// Parses a list that may contain invalid lines. Returns the list and an error for each invalid
    /// line.
    ///
    /// Valid lines take effect. A key that appears on an invalid line is revoked regardless of
    /// other lines, because that line may have been meant to revoke it. A key with two conflicting
    /// lines is also revoked.
    #[expect(clippy::missing_panics_doc, reason = "the literal is a valid name")]
    pub fn read_sound(text: &str) -> (Self, Vec<InvalidAllowList>) {
        let mut list = Self::default();
        let mut wrong = Vec::new();
        let mut revoked = Vec::new();
        for (number, line) in text.lines().enumerate() {
            let content = line.split_once('#').map_or(line, |(content, _)| content);
            let words: Vec<&str> =
                content.split(is_blank).filter(|word| !word.is_empty()).collect();
            if words.is_empty() {
                continue;
            }
            if let [speaker, verb, names @ ..] = &words[..]
                && verb.eq_ignore_ascii_case(SPEAKS_FOR)
            {
                if let Err(reason) = list.read_speaker(speaker, names) {
                    wrong.push(InvalidAllowList { line: number + 1, reason });
                }
                continue;
            }
            let reason = match entry(&words) {
                Ok((key, allowed)) => match list.keys.entry(key) {
                    Entry::Occupied(known) if *known.get() != allowed => {
                        format!("key {key} is listed twice")
                    }
                    Entry::Occupied(_) => continue,
                    Entry::Vacant(free) => {
                        free.insert(allowed);
                        continue;
                    }
                },
                Err(reason) => reason,
            };
            wrong.push(InvalidAllowList { line: number + 1, reason });
            let digits = content.split(|character: char| !character.is_ascii_hexdigit());
            revoked.extend(digits.filter_map(|digits| digits.parse::<PublicKey>().ok()));
        }
        for key in revoked {
            let unknown = || NodeId::new("unknown").expect("a valid name");
            let node = list.get(&key).map_or_else(unknown, |allowed| allowed.node.clone());
            list.insert(key, Allowed { node, role: Role::Revoked, until: None });
        }
        (list, wrong)
    }

    fn read_speaker(&mut self, speaker: &str, names: &[&str]) -> Result<(), String> {
        let node = NodeId::new(speaker).map_err(|error| format!("name {speaker:?}: {error}"))?;
        if names.is_empty() {
            return Err(format!("the names that {speaker} speaks for are missing"));
        }
        names.iter().try_for_each(|names| self.allow_to_speak_for(node.clone(), names))
    }

    /// Every key, in order.
    pub fn iter(&self) -> impl Iterator<Item = (&PublicKey, &Allowed)> {
        self.keys.iter()
    }
}

impl fmt::Display for AllowList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.keys.iter().try_for_each(|(key, allowed)| writeln!(f, "{}", allowed.line(key)))?;
        self.speakers.iter().try_for_each(|(node, names)| {
            let names: Vec<&str> = names.iter().map(|names| &**names).collect();
            writeln!(f, "{node} {SPEAKS_FOR} {}", names.join(" "))
        })
    }
}

impl FromStr for AllowList {
    type Err = InvalidAllowList;

    fn from_str(text: &str) -> Result<Self, InvalidAllowList> {
        let (list, wrong) = Self::read_sound(text);
        wrong.into_iter().next().map_or(Ok(list), Err)
    }
}

/// Whitespace, including invisible characters that are copied along with pasted text.
fn is_blank(character: char) -> bool {
    character.is_whitespace() || matches!(character, '\0' | '\u{200b}' | '\u{feff}')
}

fn entry(words: &[&str]) -> Result<(PublicKey, Allowed), String> {
    let (node, role, key, until) = match words {
        [node, role, key] => (node, role, key, None),
        [node, role, key, until] => (node, role, key, Some(until)),
        _ => return Err("expected NAME ROLE KEY [UNTIL]".to_owned()),
    };
    let node = NodeId::new(node).map_err(|error| format!("name {node:?}: {error}"))?;
    let role = Role::ALL.into_iter().find(|known| known.name().eq_ignore_ascii_case(role));
    let role = role.ok_or("the role must be peer, admin, client or revoked")?;
    let key = key.parse().map_err(|error| format!("key {key:?}: {error}"))?;
    let until = until.map(|until| humantime::parse_rfc3339_weak(until)).transpose();
    let until = until.map_err(|error| format!("until: {error}; such as 2027-01-31T00:00:00Z"))?;
    Ok((key, Allowed { node, role, until }))
}

/// An error in one line of an allow-list.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[error("line {line}: {reason}")]
pub struct InvalidAllowList {
    /// The line number, starting at 1.
    pub line: usize,
    /// A human-readable reason.
    pub reason: String,
}

#[expect(clippy::ref_option, reason = "the signature that serde requires")]
fn as_text<S: serde::Serializer>(until: &Option<SystemTime>, to: S) -> Result<S::Ok, S::Error> {
    match until {
        Some(until) => to.collect_str(&humantime::format_rfc3339_seconds(*until)),
        None => to.serialize_none(),
    }
}
