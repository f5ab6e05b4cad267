//! The join token as its holder has it.
//!
//! The text is `zmj_` and unpadded URL-safe base64 of the secret, its terms in MessagePack and a
//! CRC-32C. The checksum only detects typing errors: the cluster enforces its own record of the
//! role and the expiry. Terms with a key of the cluster are a map instead of an array, so that
//! earlier releases skip that key.
//!
//! Pure. Invariant: only [`Token::reveal`] discloses the secret.

use std::str::FromStr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;
use zmesh_base::limit::JOIN_TOKEN_MEMBERS;
use zmesh_base::{NodeId, internals};
use zmesh_transport::keys::{KEY_BYTES, KeyPair, PublicKey, Role, Secret};

use super::Contact;
use crate::access::JoinToken;
use crate::payload;

const PREFIX: &str = "zmj_";

/// What a node needs to join a cluster: the members' addresses and keys, and a secret.
///
/// Parse it from the text that `zmesh init` or `zmesh token create` prints. `Debug` omits the
/// secret.
#[derive(Clone, Debug)]
pub struct Token {
    secret: Secret,
    terms: Terms,
}

#[derive(Clone, Debug, Deserialize, Serialize)]
struct Terms {
    cluster: String,
    members: Vec<Contact>,
    role: Role,
    name: Option<NodeId>,
    /// Seconds since 1970.
    until: Option<u64>,
    kind: Kind,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    cluster_key: Option<PublicKey>,
}

#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
enum Kind {
    /// The guest key is the key of an identity, so there is nothing to redeem.
    Identity,
    Once,
    Reusable,
}

#[internals]
impl Token {
    /// Creates a token, and the record by which the cluster recognizes it. The keys in `record` are
    /// replaced by those of the secret.
    #[internal]
    pub(crate) fn issue(secret: Secret, cluster: &str, mut record: JoinToken) -> (Self, JoinToken) {
        let seconds = |time: SystemTime| time.duration_since(UNIX_EPOCH).unwrap_or_default();
        let terms = Terms {
            cluster: cluster.to_owned(),
            members: Vec::new(),
            role: record.role,
            name: record.name.clone(),
            until: record.until.map(|until| seconds(until).as_secs()),
            kind: if record.single_use { Kind::Once } else { Kind::Reusable },
            cluster_key: None,
        };
        let token = Self { secret, terms };
        record.key = token.applicant().public();
        record.guest = token.guest().map(|keys| keys.public());
        (token, record)
    }

    /// A token whose [guest key](Self::guest) is the key of the administrator `name`.
    #[internal]
    pub(crate) fn of_administrator(secret: Secret, cluster: &str, name: NodeId) -> Self {
        let cluster = cluster.to_owned();
        let name = Some(name);
        let kind = Kind::Identity;
        let members = Vec::new();
        let role = Role::Admin;
        let until = None;
        Self {
            secret,
            terms: Terms { cluster, members, role, name, until, kind, cluster_key: None },
        }
    }

    /// The same token with other members.
    #[internal]
    #[must_use]
    pub(crate) fn with_members(mut self, members: &[Contact]) -> Self {
        self.terms.members = members.iter().take(JOIN_TOKEN_MEMBERS).cloned().collect();
        self
    }

    /// The same token with another [key of the cluster](Self::cluster_key).
    #[must_use]
    pub fn with_cluster_key(mut self, key: Option<PublicKey>) -> Self {
        self.terms.cluster_key = key;
        self
    }

    /// The key with which the token recognizes members that have replaced those which it names.
    /// Tokens from below feature level 5 have none.
    pub const fn cluster_key(&self) -> Option<PublicKey> {
        self.terms.cluster_key
    }

    /// The name of the mesh.
    pub fn cluster(&self) -> &str {
        &self.terms.cluster
    }

    /// The highest role that the token grants.
    pub const fn role(&self) -> Role {
        self.terms.role
    }

    /// The name to which the token is bound, if any.
    pub const fn name(&self) -> Option<&NodeId> {
        self.terms.name.as_ref()
    }

    /// When the token expires; `None` if it never does.
    pub fn until(&self) -> Option<SystemTime> {
        UNIX_EPOCH.checked_add(Duration::from_secs(self.terms.until?))
    }

    /// The text of the token. Anyone who has it can join.
    #[expect(clippy::missing_panics_doc, reason = "names and numbers always encode")]
    pub fn reveal(&self) -> String {
        let terms = match self.terms.cluster_key {
            Some(_) => rmp_serde::to_vec_named(&self.terms),
            None => rmp_serde::to_vec(&self.terms),
        };
        let terms = terms.expect("names and numbers always encode");
        let checksum = checksum(self.secret.as_bytes(), &terms);
        let bytes = Zeroizing::new([&self.secret.as_bytes()[..], &terms, &checksum].concat());
        format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(&bytes[..]))
    }

    /// The members that the token names.
    #[internal]
    pub(crate) fn members(&self) -> &[Contact] {
        &self.terms.members
    }

    /// The keys with which the token is presented.
    #[internal]
    pub(crate) fn applicant(&self) -> KeyPair {
        self.secret.key_pair("applicant")
    }

    /// The keys with which a command connects without a key of its own; `None` for a single-use
    /// token.
    #[internal]
    pub(crate) fn guest(&self) -> Option<KeyPair> {
        (self.terms.kind != Kind::Once).then(|| self.secret.key_pair("guest"))
    }

    /// Whether the token admits keys, unlike [an administrator's](Self::of_administrator).
    #[internal]
    pub(crate) fn is_redeemable(&self) -> bool {
        self.terms.kind != Kind::Identity
    }
}

impl FromStr for Token {
    type Err = InvalidToken;

    fn from_str(text: &str) -> Result<Self, InvalidToken> {
        let encoded = text.trim().strip_prefix(PREFIX).ok_or(InvalidToken::Prefix)?;
        let bytes = URL_SAFE_NO_PAD.decode(encoded).map_err(|_| InvalidToken::Damaged)?;
        let bytes = Zeroizing::new(bytes);
        let (secret, rest) = bytes.split_first_chunk::<KEY_BYTES>().ok_or(InvalidToken::Damaged)?;
        let (terms, found) = rest.split_last_chunk::<4>().ok_or(InvalidToken::Damaged)?;
        if *found != checksum(secret, terms) {
            return Err(InvalidToken::Damaged);
        }
        let terms = payload::decode(terms).map_err(|_| InvalidToken::Format)?;
        let token = Self { secret: Secret::from_bytes(secret), terms };
        if token.members().iter().all(|member| member.address.key().is_some()) {
            Ok(token)
        } else {
            Err(InvalidToken::Format)
        }
    }
}

fn checksum(secret: &[u8], terms: &[u8]) -> [u8; 4] {
    crc32c::crc32c_append(crc32c::crc32c(secret), terms).to_le_bytes()
}

/// Why a text is not a join token. It never contains the text.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidToken {
    /// The checksum does not match.
    #[error("the join token is incomplete or mistyped: copy it again")]
    Damaged,
    /// The content is intact, but unknown to this release.
    #[error("the join token is from another release of zmesh")]
    Format,
    /// The text does not start like a join token.
    #[error("a join token starts with `{PREFIX}`: create one with `zmesh token create`")]
    Prefix,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token(single_use: bool) -> (Token, JoinToken) {
        let key = KeyPair::generate().unwrap().public();
        let address = format!("tcp://a.example:7700#{key}").parse().unwrap();
        let until = Some(UNIX_EPOCH + Duration::from_secs(1 << 31));
        let record = JoinToken { until, single_use, ..JoinToken::new(key, Role::Peer) };
        let (token, record) = Token::issue(Secret::generate().unwrap(), "shop", record);
        (token.with_members(&[Contact { node: "a".parse().unwrap(), address }]), record)
    }

    #[test]
    fn text_carries_everything_and_debug_no_secret() {
        let (token, record) = token(false);
        let read: Token = format!(" {}\r\n", token.reveal()).parse().unwrap();
        assert_eq!((read.cluster(), read.role(), read.until()), ("shop", Role::Peer, record.until));
        assert_eq!(read.members(), token.members());
        assert_eq!(read.applicant().public(), record.key);
        assert_eq!(read.guest().map(|keys| keys.public()), record.guest);
        assert!(format!("{read:?}").contains("secret: Secret(..)"));
    }

    /// A guest could use the token any number of times.
    #[test]
    fn single_use_token_has_no_guest_key() {
        assert_eq!(token(true).1.guest, None);
    }

    #[test]
    fn truncated_or_mistyped_token_is_rejected() {
        let text = token(false).0.reveal();
        for at in 0..text.len() {
            assert!(text[..at].parse::<Token>().is_err(), "cut at {at}");
            let other = if &text[at..=at] == "A" { "B" } else { "A" };
            let mistyped = format!("{}{other}{}", &text[..at], &text[at + 1..]);
            assert!(mistyped.parse::<Token>().is_err(), "changed at {at}");
        }
    }
}
