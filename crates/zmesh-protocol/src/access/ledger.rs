//! What the store remembers about credentials beside the [`Definition`].
//!
//! Nodes of every release read the definition, and reject fields that they do not know. They need
//! nothing of the ledger, which only decides how the definition may change.
//!
//! Pure. Invariant: it contains no secret in clear text.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde::{Deserialize, Serialize};
use zmesh_base::SmallSet;
use zmesh_base::limit::{PROCESS_KEY_IDLE, PROCESS_KEY_IDLE_MAX};
use zmesh_transport::__private::SealedKey;
use zmesh_transport::keys::{InvalidKey, KeyPair, PublicKey, Role};

use super::definition::{Definition, JoinToken, POLICY_BYTES_MAX};
use super::text::TIME_MAX;

/// The policy with its ledger.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(deny_unknown_fields)]
pub struct StoredPolicy {
    /// What the nodes apply.
    pub definition: Definition,
    /// The rest. It is empty below feature level 5.
    #[serde(default)]
    pub ledger: CredentialLedger,
}

/// The history and the plans of a cluster's credentials. Times are milliseconds since 1970.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct CredentialLedger {
    /// The number of changes that have not raised the revision, such as the starts of programs.
    pub session_changes: u64,
    /// The join token that has [admitted](super::admissions) each key, or else the key itself.
    #[serde(rename = "sessions")]
    pub(super) origins: BTreeMap<PublicKey, CredentialId>,
    /// The revoked tokens, each until it would have expired.
    pub(super) revoked: BTreeMap<CredentialId, u64>,
    /// The entries of [`Definition::revoked_keys`] that the nodes need only until a time.
    pub(super) announced: BTreeMap<PublicKey, u64>,
    /// The keys and tokens that were replaced, and when their overlap ends.
    pub(super) retiring: BTreeMap<CredentialId, u64>,
    /// The keys that members derive from a cluster secret and their name.
    pub(super) derived: BTreeSet<PublicKey>,
    /// Oldest first.
    pub cluster_keys: Vec<ClusterKey>,
}

/// A key pair of the cluster, with which tokens recognize members that they do not name.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(deny_unknown_fields)]
pub struct ClusterKey {
    /// The half that tokens contain.
    pub public: PublicKey,
    /// The secret half, for each of the [holders](key_holders).
    pub sealed: BTreeMap<PublicKey, SealedKey>,
    /// The join tokens that contain it.
    pub tokens: BTreeSet<CredentialId>,
    /// Whether a holder has lost its access, so that new tokens must not trust the key.
    pub is_retired: bool,
}

/// The first 64 bits of a key, or of the hash of a bearer token.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
#[serde(into = "String", try_from = "String")]
pub struct CredentialId(u64);

impl StoredPolicy {
    /// The part that a dump or a mirror copies: all but what belongs to running processes.
    #[must_use]
    pub fn portable(self) -> Self {
        let (session_changes, derived) = Default::default();
        let mut ledger = CredentialLedger { session_changes, derived, ..self.ledger };
        let sessions = self.definition.identities.values().flat_map(|it| &it.temporary_keys);
        for key in sessions {
            ledger.origins.remove(key);
        }
        Self { definition: self.definition.without_sessions(|_| true), ledger }
    }

    /// The join token that has admitted a temporary key, or else the key itself.
    pub fn credential_of(&self, key: &PublicKey) -> CredentialId {
        let mut accounts = self.definition.identities.values();
        let is_temporary = accounts.any(|it| it.temporary_keys.contains(key));
        let token = self.ledger.origins.get(key).filter(|_| is_temporary);
        token.copied().unwrap_or_else(|| key.into())
    }

    /// Each temporary key, and how long it may be unused. That is short if its program could get it
    /// admitted again, or if the policy is filling up.
    pub fn idle_limits(&self, now: SystemTime) -> Vec<(PublicKey, Duration)> {
        let Self { definition, ledger } = self;
        let is_crowded = self.is_crowded();
        let valid = || definition.join_tokens.iter().filter(|it| !it.has_expired(now));
        let ids = SmallSet::from_iter(valid().map(|it| CredentialId::from(&it.key)));
        let names = SmallSet::from_iter(valid().map(|it| it.program().0));
        let mut all = Vec::new();
        for (name, account) in &definition.identities {
            all.extend(account.temporary_keys.iter().map(|key| {
                // Earlier releases have not recorded the token.
                let token = ledger.origins.get(key);
                let can_return = token.map_or_else(|| names.contains(name), |it| ids.contains(it));
                (
                    *key,
                    if can_return || is_crowded { PROCESS_KEY_IDLE } else { PROCESS_KEY_IDLE_MAX },
                )
            }));
        }
        all
    }

    /// Whether the definition has half of its maximum size.
    pub(super) fn is_crowded(&self) -> bool {
        self.definition.encode().len() > POLICY_BYTES_MAX / 2
    }
}

impl CredentialLedger {
    /// Whether it has nothing.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Forgets that a key was replaced or revoked.
    pub fn spare(&mut self, credential: CredentialId) {
        self.retiring.remove(&credential);
        self.revoked.remove(&credential);
    }

    /// When the next overlap ends.
    pub fn next_retirement(&self) -> Option<SystemTime> {
        self.retiring.values().min().map(|at| time_of(*at))
    }

    /// The key that new tokens get.
    pub fn current_key(&self) -> Option<&ClusterKey> {
        self.cluster_keys.iter().rfind(|key| !key.is_retired)
    }

    /// Whether a join token contains a key of this cluster.
    pub fn outlives_members(&self, token: &JoinToken) -> bool {
        self.cluster_keys.iter().any(|key| key.tokens.contains(&(&token.key).into()))
    }
}

impl ClusterKey {
    /// The record of a key, without holders or tokens.
    pub const fn new(public: PublicKey) -> Self {
        Self { public, sealed: BTreeMap::new(), tokens: BTreeSet::new(), is_retired: false }
    }

    /// The record of `keys`, sealed for these holders.
    ///
    /// # Errors
    ///
    /// [`InvalidKey::NoRandomness`]: the generator is unavailable.
    pub fn sealed_for(
        keys: &KeyPair,
        holders: impl IntoIterator<Item = PublicKey>,
    ) -> Result<Self, InvalidKey> {
        let sealed = holders.into_iter().map(|holder| Ok((holder, SealedKey::new(keys, &holder)?)));
        Ok(Self { sealed: sealed.collect::<Result<_, InvalidKey>>()?, ..Self::new(keys.public()) })
    }

    /// The key pair, if it is sealed for `holder`.
    pub fn open(&self, holder: &KeyPair) -> Option<KeyPair> {
        self.sealed.get(&holder.public())?.open(holder).filter(|it| it.public() == self.public)
    }
}

/// The keys for which the [cluster's keys](ClusterKey) are sealed: those of peers, which answer with
/// them, and those of administrators, who can pass them on to a restored cluster.
pub fn key_holders(definition: &Definition) -> BTreeSet<PublicKey> {
    let accounts = definition.identities.values().filter(|it| it.role >= Role::Admin);
    let tokens = definition.join_tokens.iter().filter(|it| it.role == Role::Admin);
    accounts.flat_map(|it| it.lasting_keys()).chain(tokens.filter_map(|it| it.guest)).collect()
}

impl From<&PublicKey> for CredentialId {
    fn from(key: &PublicKey) -> Self {
        Self(u64::from_be_bytes(std::array::from_fn(|at| key.as_bytes()[at])))
    }
}

impl From<CredentialId> for String {
    fn from(id: CredentialId) -> Self {
        format!("{:016x}", id.0)
    }
}

impl TryFrom<String> for CredentialId {
    type Error = std::num::ParseIntError;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        u64::from_str_radix(&text, 16).map(Self)
    }
}

pub(super) fn millis(time: SystemTime) -> u64 {
    let since = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

/// A snapshot cannot hold a later time than [`TIME_MAX`], and a restored replica must not differ.
pub(super) fn time_of(millis: u64) -> SystemTime {
    UNIX_EPOCH + Duration::from_millis(millis).min(TIME_MAX)
}
