//! A definition, compiled for decisions at one point in time.
//!
//! Pure. The rules of a name are compiled when it is first asked about, so a large policy costs a
//! node only what its own peers need.

use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::{SystemTime, UNIX_EPOCH};

use zmesh_base::{NodeId, SmallMap, internals};
use zmesh_transport::keys::{PublicKey, Role};

use super::definition::{Definition, JoinToken, has_expired};
use super::denied::{Cause, Denied};
use super::identity::{Identity, Who};
use super::prefixes::Prefixes;
use super::quota::{ByteQuota, Quota, Scope};
use super::ranges::Span;
use super::rights::{Grants, Limit, PrefixQuotas, Rights};
use super::rule::{Rule, Verb};
use super::token::TokenHash;

/// The policy that a node applies. The default is that of a mesh without one: it allows everything.
#[derive(Debug)]
pub struct Policy {
    definition: Arc<Definition>,
    is_pending: bool,
    /// The time at which expiry was evaluated.
    pub(super) now: SystemTime,
    keys: SmallMap<PublicKey, Identity>,
    tokens: SmallMap<TokenHash, Identity>,
    /// The names and the prefixes that rules or quotas mention. An identity has the grants of the
    /// most specific one that matches it.
    names: SmallMap<String, OnceLock<Arc<Grants>>>,
    prefixes: Prefixes<(Who, OnceLock<Arc<Grants>>)>,
    quotas: Arc<PrefixQuotas>,
}

/// Why an operation is allowed or not.
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub enum Decision {
    /// It is allowed, because the identity is an administrator or a peer.
    Administrator,
    /// It is not allowed.
    Denied(Denied),
    /// This rule allows it.
    Granted(Rule),
    /// No rule allows it, but the policy is not enforced.
    NotEnforced,
}

#[internals]
impl Policy {
    /// Compiles a definition. It must be compiled again at its [next expiry](Self::next_expiry).
    pub fn new(definition: impl Into<Arc<Definition>>, now: SystemTime) -> Self {
        let definition: Arc<Definition> = definition.into();
        let mut keys = Vec::new();
        let mut tokens = Vec::new();
        for (name, account) in &definition.identities {
            let identity = Identity::new(name.clone(), account.role_at(now));
            keys.extend(account.keys.iter().map(|key| (*key, identity.clone())));
            for (hash, token) in &account.tokens {
                if identity.role() != Role::Revoked && !has_expired(token.until, now) {
                    tokens.push((*hash, identity.clone()));
                }
            }
        }
        let mut names = Vec::new();
        let mut prefixes = Prefixes::default();
        let mut mention = |who: &Who| match who.prefix() {
            Some(prefix) => prefixes.insert(prefix, (who.clone(), OnceLock::new())),
            None => names.push((who.as_str().to_owned(), OnceLock::new())),
        };
        definition.rules.iter().for_each(|rule| mention(rule.who()));
        let mut quotas = PrefixQuotas::default();
        for quota in &definition.quotas {
            match &quota.scope {
                Scope::Identity(who) => mention(who),
                Scope::Prefix(prefix) => add_quota(&mut quotas, prefix, quota),
            }
        }
        Self {
            definition,
            is_pending: false,
            now,
            keys: keys.into_iter().collect(),
            tokens: tokens.into_iter().collect(),
            names: names.into_iter().collect(),
            prefixes,
            quotas: Arc::new(quotas),
        }
    }

    /// Stands in for a policy that exists, but has not arrived. It allows clients nothing.
    pub fn pending() -> Self {
        Self { is_pending: true, ..Self::default() }
    }

    /// The definition.
    pub const fn definition(&self) -> &Arc<Definition> {
        &self.definition
    }

    /// The definition's revision; 0 without a policy, and while it is pending.
    pub fn revision(&self) -> u64 {
        self.definition.revision
    }

    /// Whether clients are limited. They are while the policy is pending.
    pub fn is_enforced(&self) -> bool {
        self.is_pending || self.definition.enforced
    }

    /// Whether the node is still waiting for its first copy of the policy.
    pub const fn is_pending(&self) -> bool {
        self.is_pending
    }

    /// When the next identity or token expires.
    pub fn next_expiry(&self) -> Option<SystemTime> {
        self.expiries().filter(|until| *until > self.now).min()
    }

    /// When each identity and token expires, or has expired.
    pub(super) fn expiries(&self) -> impl Iterator<Item = SystemTime> {
        let accounts = self.definition.identities.values();
        let times = accounts.flat_map(|it| it.tokens.values().map(|it| it.until).chain([it.until]));
        times.chain(self.definition.join_tokens.iter().map(|token| token.until)).flatten()
    }

    /// The identity with this name. Its role is [`Role::Revoked`] if it has expired.
    pub fn identity(&self, name: &str) -> Option<Identity> {
        let (name, account) = self.definition.identities.get_key_value(name)?;
        Some(Identity::new(name.clone(), account.role_at(self.now)))
    }

    /// The owner of a key. Its role is [`Role::Revoked`] if the key is revoked or has expired.
    pub fn identify_key(&self, key: &PublicKey) -> Option<Identity> {
        let revoked = || self.definition.revoked_keys.contains(key).then(revoked_identity);
        self.keys.get(key).cloned().or_else(revoked)
    }

    /// The owner of a bearer token, if the token is valid.
    pub fn identify_token(&self, token: &[u8]) -> Option<Identity> {
        self.identify_hash(&TokenHash::of(token))
    }

    /// Like [`identify_token`](Self::identify_token), for a token that the caller has hashed.
    pub fn identify_hash(&self, hash: &TokenHash) -> Option<Identity> {
        self.tokens.get(hash).cloned()
    }

    /// Whether the key belongs to a [discoverable](super::Account::discoverable) identity.
    pub fn is_discoverable(&self, key: &PublicKey) -> bool {
        let identity = self.keys.get(key).filter(|identity| identity.role() != Role::Revoked);
        let account = identity.and_then(|it| self.definition.identities.get(it.name()));
        account.is_some_and(|account| account.discoverable)
    }

    /// Every key with its owner, including those that are revoked or have expired.
    pub fn keys(&self) -> impl Iterator<Item = (PublicKey, Identity)> {
        let revoked = revoked_identity();
        let revoked = self.definition.revoked_keys.iter().map(move |key| (*key, revoked.clone()));
        self.keys.iter().map(|(key, identity)| (*key, identity.clone())).chain(revoked)
    }

    /// The identities that may forward messages, each with a pattern of the nodes it speaks for.
    pub fn speakers(&self) -> impl Iterator<Item = (&NodeId, &Who)> {
        let identities = self.definition.identities.iter();
        identities.flat_map(|(name, it)| it.speaks_for.iter().map(move |names| (name, names)))
    }

    /// The join tokens that have not expired or been revoked.
    pub fn join_tokens(&self) -> impl Iterator<Item = &JoinToken> {
        self.definition.join_tokens.iter().filter(|token| !token.has_expired(self.now))
    }

    /// The [guest keys](JoinToken::guest) of those tokens, with the identities that they act as.
    pub fn guests(&self) -> impl Iterator<Item = (PublicKey, Identity)> {
        self.join_tokens().filter_map(|token| {
            let (name, role) = token.program();
            let account = self.definition.identities.get(&name);
            let is_open = account.is_none_or(|account| account.is_open_to(role, self.now));
            Some((token.guest.filter(|_| is_open)?, Identity::new(name, role)))
        })
    }

    /// What an identity may do. This does not allocate, except for the first time for its rules.
    pub fn rights(&self, identity: &Identity) -> Rights {
        let limit = match identity.role() {
            Role::Admin | Role::Peer => return Rights::UNRESTRICTED,
            Role::Revoked => Limit::Nothing(Cause::Revoked),
            Role::Client if self.is_pending => Limit::Nothing(Cause::Pending),
            Role::Client if self.definition.enforced => self.limit(identity.name().as_str()),
            Role::Client if self.revision() > 0 => Limit::Audit,
            Role::Client => return Rights::UNRESTRICTED,
        };
        Rights::limited(identity, limit)
    }

    /// Explains the result of [`Rights::check`].
    #[internal]
    pub(crate) fn explain(&self, identity: &Identity, verb: Verb, name: &[u8]) -> Decision {
        if let Err(denied) = self.rights(identity).check(verb, name) {
            return Decision::Denied(denied);
        }
        if identity.is_admin() {
            return Decision::Administrator;
        }
        let mut rules = self.rules_of(identity.name().as_str());
        let rule = rules.find(|rule| Grants::new(std::iter::once(*rule)).allows(verb, name));
        rule.cloned().map_or(Decision::NotEnforced, Decision::Granted)
    }

    fn limit(&self, name: &str) -> Limit {
        let exact = self.names.get(name).map(|grants| (name, grants));
        let by_prefix =
            || self.prefixes.of(name.as_bytes()).next().map(|it| (it.0.as_str(), &it.1));
        match exact.or_else(by_prefix) {
            Some((who, grants)) => {
                Limit::Rules(Arc::clone(grants.get_or_init(|| self.compile(who))))
            }
            None => Limit::Nothing(Cause::NoRule),
        }
    }

    /// Compiles the rules and quotas of a name, or those that all names of a pattern share.
    fn compile(&self, who: &str) -> Arc<Grants> {
        let mut grants = Grants::new(self.rules_of(who));
        grants.of_prefixes = Arc::clone(&self.quotas);
        let mut quotas: Vec<(usize, &Quota)> = Vec::new();
        for quota in &self.definition.quotas {
            if let Scope::Identity(names) = &quota.scope
                && names.matches(who)
            {
                quotas.push((names.prefix().map_or(usize::MAX, str::len), quota));
            }
        }
        quotas.sort_by_key(|(specificity, _)| *specificity);
        for (_, quota) in quotas {
            grants.rate = quota.rate.or(grants.rate);
            if let Some(bytes_max) = quota.bytes {
                let spans = grants.ranges[Verb::Write as usize].spans().to_vec();
                grants.bytes = Some(ByteQuota { scope: quota.scope.clone(), spans, bytes_max });
            }
        }
        Arc::new(grants)
    }

    fn rules_of<'a>(&'a self, who: &'a str) -> impl Iterator<Item = &'a Rule> {
        self.definition.rules.iter().filter(move |rule| rule.who().matches(who))
    }
}

impl Default for Policy {
    fn default() -> Self {
        Self::new(Definition::default(), UNIX_EPOCH)
    }
}

impl fmt::Display for Decision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Administrator => f.write_str("allowed: rules do not limit admins and peers"),
            Self::Denied(denied) => write!(f, "denied: {denied}"),
            Self::Granted(rule) => write!(f, "allowed by the rule `{rule}`"),
            Self::NotEnforced => f.write_str("allowed only because the policy is not enforced"),
        }
    }
}

fn add_quota(quotas: &mut PrefixQuotas, prefix: &str, quota: &Quota) {
    if let Some(bytes_max) = quota.bytes {
        let scope = quota.scope.clone();
        let spans = vec![Span::prefix(prefix)];
        quotas.bytes.insert(prefix, ByteQuota { scope, spans, bytes_max });
    }
    if let Some(rate) = quota.rate {
        quotas.rates.insert(prefix, (prefix.into(), rate));
    }
}

fn revoked_identity() -> Identity {
    Identity::new(NodeId::new("revoked").expect("a valid name"), Role::Revoked)
}
