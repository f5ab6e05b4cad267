//! The allow-list: which keys may connect, under which names and in which roles.
//!
//! Pure: time enters as the time of day.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;
use std::time::SystemTime;

use super::PublicKey;
use crate::id::NodeId;

/// The most bytes that an allow-list may have as text.
pub const ALLOW_LIST_BYTES_MAX: usize = 8 << 20;

/// What the owner of a key may do; each role may do what the ones before it may.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd, serde::Serialize)]
#[cfg_attr(feature = "clap", derive(clap::ValueEnum))]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// Nothing: the key was revoked, whatever other lines say.
    Revoked,
    /// Requests and ticks, and reading and writing keys and logs.
    Client,
    /// Everything, including changes of members.
    Admin,
    /// A node of the mesh: is dialed, and replicates.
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

/// The word of a line that allows a node to hand on messages of others.
const SPEAKS_FOR: &str = "speaks-for";

/// One line of an [`AllowList`].
#[derive(Clone, Debug, Eq, PartialEq, serde::Serialize)]
pub struct Allowed {
    /// Whose key it is. A peer joins under this name only; of the others, several processes may
    /// share the key, under this name and under any that the list does not have.
    pub node: NodeId,
    /// What its owner may do.
    pub role: Role,
    /// The end of the time in which the key is good; none for no end.
    #[serde(serialize_with = "as_text")]
    pub until: Option<SystemTime>,
}

impl Allowed {
    /// The line of a list for `key`.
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

/// The keys that may come in. A node may have several, such as an old and a new one.
///
/// As text, each line is `NAME ROLE KEY [UNTIL]`, such as `b peer 8f…  2027-01-31T00:00:00Z`;
/// empty lines and what follows a `#` mean nothing. A key may stand in several lines that say the same.
///
/// A line `NAME speaks-for NAMES` allows a node to hand on messages of others, which it has seen and this one has not:
/// that of a [site](crate::site) or a hub. The names are separated by spaces; `*` at the end of one stands for anything.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct AllowList {
    keys: BTreeMap<PublicKey, Allowed>,
    /// Who may speak for whom: names, or beginnings of names with a `*` behind them.
    speakers: BTreeMap<NodeId, BTreeSet<Box<str>>>,
}

impl AllowList {
    /// Adds `key`, or replaces its entry.
    pub fn insert(&mut self, key: PublicKey, allowed: Allowed) {
        self.keys.insert(key, allowed);
    }

    /// The entry for `key`.
    pub fn get(&self, key: &PublicKey) -> Option<&Allowed> {
        self.keys.get(key)
    }

    /// What the owner of `key` may do; nothing if the list does not have it.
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

    /// Allows `node` to hand on messages of nodes with this name, or with this beginning if a `*` follows.
    ///
    /// # Errors
    ///
    /// Why `names` is neither.
    pub fn allow_to_speak_for(&mut self, node: NodeId, names: &str) -> Result<(), String> {
        let begin = names.strip_suffix('*').unwrap_or(names);
        if !begin.is_empty() {
            NodeId::new(begin).map_err(|error| format!("name {names:?}: {error}"))?;
        }
        if names.is_empty() {
            return Err("a name is missing".to_owned());
        }
        self.speakers.entry(node).or_default().insert(names.into());
        Ok(())
    }

    /// Whether `speaker` may hand on messages of `node`.
    pub fn speaks_for(&self, speaker: &NodeId, node: &NodeId) -> bool {
        let is_meant = |names: &str| match names.strip_suffix('*') {
            Some(begin) => node.as_str().starts_with(begin),
            None => node.as_str() == names,
        };
        speaker == node
            || self.speakers.get(speaker).is_some_and(|all| all.iter().any(|names| is_meant(names)))
    }

    /// The list as it is at `now`: without the keys whose time is over.
    #[must_use]
    pub fn at(&self, now: SystemTime) -> Self {
        let good = |allowed: &Allowed| allowed.until.is_none_or(|until| now < until);
        let keys = self.keys.iter().filter(|(_, allowed)| good(allowed));
        let keys = keys.map(|(key, allowed)| (*key, allowed.clone())).collect();
        Self { keys, speakers: self.speakers.clone() }
    }

    /// Reads a list of which some lines may be wrong, and says which they are.
    ///
    /// The other lines count. But a key that stands in a wrong line is revoked, whatever else is said of it:
    /// the line may be there to revoke it. So is one of which two lines say different things.
    #[expect(clippy::missing_panics_doc, reason = "the name is one")]
    pub fn read_sound(text: &str) -> (Self, Vec<InvalidAllowList>) {
        let (mut list, mut wrong, mut revoked) = (Self::default(), Vec::new(), Vec::new());
        for (number, line) in text.lines().enumerate() {
            let said = line.split_once('#').map_or(line, |(said, _)| said);
            let words: Vec<&str> = said.split(is_blank).filter(|word| !word.is_empty()).collect();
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
                        format!("key {key} is there twice")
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
            let digits = said.split(|character: char| !character.is_ascii_hexdigit());
            revoked.extend(digits.filter_map(|digits| digits.parse::<PublicKey>().ok()));
        }
        for key in revoked {
            let unknown = || NodeId::new("unknown").expect("a name");
            let node = list.get(&key).map_or_else(unknown, |allowed| allowed.node.clone());
            list.insert(key, Allowed { node, role: Role::Revoked, until: None });
        }
        (list, wrong)
    }

    fn read_speaker(&mut self, speaker: &str, names: &[&str]) -> Result<(), String> {
        let node = NodeId::new(speaker).map_err(|error| format!("name {speaker:?}: {error}"))?;
        if names.is_empty() {
            return Err(format!("whom {speaker} speaks for is missing"));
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

/// Also what nobody sees: blanks of a web page, and marks that come with a text that was pasted.
fn is_blank(character: char) -> bool {
    character.is_whitespace() || matches!(character, '\0' | '\u{200b}' | '\u{feff}')
}

fn entry(words: &[&str]) -> Result<(PublicKey, Allowed), String> {
    let (node, role, key, until) = match words {
        [node, role, key] => (node, role, key, None),
        [node, role, key, until] => (node, role, key, Some(until)),
        _ => return Err("a line is NAME ROLE KEY [UNTIL]".to_owned()),
    };
    let node = NodeId::new(node).map_err(|error| format!("name {node:?}: {error}"))?;
    let role = Role::ALL.into_iter().find(|known| known.name().eq_ignore_ascii_case(role));
    let role = role.ok_or("the role must be peer, admin, client or revoked")?;
    let key = key.parse().map_err(|error| format!("key {key:?}: {error}"))?;
    let until = until.map(|until| humantime::parse_rfc3339_weak(until)).transpose();
    let until = until.map_err(|error| format!("until: {error}; such as 2027-01-31T00:00:00Z"))?;
    Ok((key, Allowed { node, role, until }))
}

/// What is wrong with a line of an allow-list.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[error("line {line}: {reason}")]
pub struct InvalidAllowList {
    /// Counted from 1.
    pub line: usize,
    /// For people.
    pub reason: String,
}

#[expect(clippy::ref_option, reason = "the signature that serde asks for")]
fn as_text<S: serde::Serializer>(until: &Option<SystemTime>, to: S) -> Result<S::Ok, S::Error> {
    match until {
        Some(until) => to.collect_str(&humantime::format_rfc3339_seconds(*until)),
        None => to.serialize_none(),
    }
}
