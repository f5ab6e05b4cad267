//! What one identity may do under one policy.
//!
//! Pure. A check that succeeds does not allocate, and its cost grows with the logarithm of the
//! number of the identity's own rules.

use std::num::NonZeroU32;
use std::sync::Arc;

use bytes::Bytes;
use zmesh_base::internals;

use super::denied::{Cause, Denied};
use super::identity::Identity;
use super::prefixes::Prefixes;
use super::quota::ByteQuota;
use super::ranges::{Ranges, Span};
use super::rule::{Rule, RuleObject, Verb};
use super::subjects::Subjects;

/// The topic of denials and policy changes. Only administrators may change it or its dead letters.
pub const AUDIT_TOPIC: &str = "_zmesh.audit";

/// What an identity may do. Cheap to clone. It does not follow later changes of the policy.
#[derive(Clone, Debug)]
pub struct Rights(Option<Limited>);

#[derive(Clone, Debug)]
pub(super) struct Limited {
    pub(super) identity: Identity,
    limit: Limit,
    /// Another identity that must be allowed as well.
    and: Option<Arc<Self>>,
}

#[derive(Clone, Debug)]
pub(super) enum Limit {
    /// Everything but changing the audit topic: the policy exists, but is not enforced.
    Audit,
    Nothing(Cause),
    Rules(Arc<Grants>),
}

/// The compiled rules and quotas of an identity.
#[derive(Debug, Default)]
pub(super) struct Grants {
    subjects: [Subjects; Verb::ALL.len()],
    pub(super) ranges: [Ranges; Verb::ALL.len()],
    /// A prefix does not include the audit topic, which a rule must name.
    reads_audit: bool,
    pub(super) bytes: Option<ByteQuota>,
    pub(super) rate: Option<NonZeroU32>,
    pub(super) of_prefixes: Arc<PrefixQuotas>,
}

/// The quotas of key prefixes, which all identities share.
#[derive(Debug, Default)]
pub(super) struct PrefixQuotas {
    pub(super) bytes: Prefixes<ByteQuota>,
    pub(super) rates: Prefixes<(Arc<str>, NonZeroU32)>,
}

impl Grants {
    pub(super) fn new<'a>(rules: impl Iterator<Item = &'a Rule>) -> Self {
        let mut grants = Self::default();
        let mut spans: [Vec<Span>; Verb::ALL.len()] = Default::default();
        for rule in rules {
            let verb = rule.verb();
            match verb.object() {
                RuleObject::Key | RuleObject::Topic => spans[verb as usize].push(rule.span()),
                RuleObject::Subject => grants.subjects[verb as usize].insert(rule.what()),
            }
            grants.reads_audit |= verb == Verb::Consume && rule.what() == AUDIT_TOPIC;
        }
        Self { ranges: spans.map(Ranges::new), ..grants }
    }

    pub(super) fn allows(&self, verb: Verb, name: &[u8]) -> bool {
        match verb.object() {
            RuleObject::Topic if is_audit(name) => verb == Verb::Consume && self.reads_audit,
            RuleObject::Key | RuleObject::Topic => self.ranges[verb as usize].contains(name),
            RuleObject::Subject => self.subjects[verb as usize].covers(name),
        }
    }
}

#[internals]
impl Rights {
    /// The rights of an administrator, and of everybody in a mesh without a policy.
    pub const UNRESTRICTED: Self = Self(None);

    pub(super) fn limited(identity: &Identity, limit: Limit) -> Self {
        Self(Some(Limited { identity: identity.clone(), limit, and: None }))
    }

    /// What both allow. The quotas of both apply. It allocates only if both are limited.
    #[must_use]
    pub fn and(&self, other: &Self) -> Self {
        let add = |rest: Option<Limited>, first: &Limited| {
            Some(Limited { and: rest.map(Arc::new), ..first.clone() })
        };
        Self(self.all().fold(other.0.clone(), add))
    }

    /// Whether no rule or quota applies. The [`AUDIT_TOPIC`] may be protected nevertheless: see
    /// [`allows_every_topic`](Self::allows_every_topic).
    #[inline]
    pub fn is_unrestricted(&self) -> bool {
        self.all().all(Limited::is_unrestricted)
    }

    /// Whether every check succeeds, even for the [`AUDIT_TOPIC`].
    #[inline]
    pub const fn allows_every_topic(&self) -> bool {
        self.0.is_none()
    }

    /// The identity, unless every check succeeds.
    pub fn identity(&self) -> Option<&Identity> {
        self.0.as_ref().map(|limited| &limited.identity)
    }

    /// The identities whose rules restrict these rights.
    pub fn identities(&self) -> impl Iterator<Item = &Identity> {
        self.restricted().map(|limited| &limited.identity)
    }

    /// Whether the identity may apply `verb` to a subject, key or topic. For a subject pattern, one
    /// rule must cover all that it matches.
    #[inline]
    pub fn allows(&self, verb: Verb, name: impl AsRef<[u8]>) -> bool {
        self.all().all(|it| it.allows(verb, name.as_ref()))
    }

    /// Like [`allows`](Self::allows), with an error for the caller.
    ///
    /// # Errors
    ///
    /// [`Denied`]: the operation is not allowed.
    #[inline]
    pub fn check(&self, verb: Verb, name: impl AsRef<[u8]>) -> Result<(), Denied> {
        let denying = self.all().find(|it| !it.allows(verb, name.as_ref()));
        denying.map_or(Ok(()), |it| Err(it.deny(verb, name.as_ref(), Cause::NoRule)))
    }

    /// Checks every key from `start` to `end`, exclusive. An empty `end` means unbounded.
    ///
    /// # Errors
    ///
    /// [`Denied`]: some key in the range is not allowed.
    pub fn check_range(&self, verb: Verb, start: &[u8], end: &[u8]) -> Result<(), Denied> {
        let covers = |grants: &Grants| grants.ranges[verb as usize].covers(start, end);
        let denying = self.restricted().find(|it| !it.grants().is_some_and(covers));
        denying.map_or(Ok(()), |it| {
            Err(it.deny(verb, &[start, &b".."[..], end].concat(), Cause::NoRule))
        })
    }

    /// Checks an operation that no rule can allow, such as changing the store's limits. `verb` and
    /// `what` describe it in the error.
    ///
    /// # Errors
    ///
    /// [`Denied`]: the rights are not [unrestricted](Self::is_unrestricted).
    pub fn check_unrestricted(&self, verb: Verb, what: impl AsRef<[u8]>) -> Result<(), Denied> {
        let denying = self.restricted().next();
        denying.map_or(Ok(()), |it| Err(it.deny(verb, what.as_ref(), Cause::Reserved)))
    }

    /// The allowed parts of the keys from `start` to `end`, sorted and disjoint.
    #[internal]
    pub(crate) fn parts(&self, verb: Verb, start: &[u8], end: &[u8]) -> Vec<Span> {
        let start = Bytes::copy_from_slice(start);
        let end = Bytes::copy_from_slice(end);
        let mut parts = vec![Span { start, end }];
        for limited in self.restricted() {
            let Some(grants) = limited.grants() else { return Vec::new() };
            let ranges = &grants.ranges[verb as usize];
            parts = parts.iter().flat_map(|part| ranges.within(&part.start, &part.end)).collect();
        }
        parts
    }

    /// Whether some key from `start` to `end` is allowed. With two empty bounds, whether the
    /// identity has the verb for any key or topic.
    pub fn overlaps_range(&self, verb: Verb, start: &[u8], end: &[u8]) -> bool {
        let overlaps = |it: &Grants| it.ranges[verb as usize].within(start, end).next().is_some();
        self.restricted().all(|it| it.grants().is_some_and(overlaps))
    }

    /// Whether some subject that matches `pattern` is allowed.
    pub fn overlaps(&self, verb: Verb, pattern: impl AsRef<[u8]>) -> bool {
        let overlaps = |grants: &Grants| grants.subjects[verb as usize].overlaps(pattern.as_ref());
        self.restricted().all(|it| it.grants().is_some_and(overlaps))
    }

    /// Whether a quota of bytes applies to some writes of the identity.
    #[inline]
    pub fn has_byte_quota(&self) -> bool {
        self.grants().any(|it| it.bytes.is_some() || !it.of_prefixes.bytes.is_empty())
    }

    /// The quotas that a write to `key` must not exceed.
    pub fn byte_quotas<'a>(&'a self, key: &'a [u8]) -> impl Iterator<Item = &'a ByteQuota> {
        let of_prefixes = self.grants().take(1).flat_map(move |it| it.of_prefixes.bytes.of(key));
        self.grants().filter_map(|it| it.bytes.as_ref()).chain(of_prefixes)
    }

    /// The quotas of bytes that apply to some key, whether or not the identity may write it.
    pub fn all_byte_quotas(&self) -> impl Iterator<Item = &ByteQuota> {
        let of_prefixes = self.grants().take(1).flat_map(|it| it.of_prefixes.bytes.values());
        self.grants().filter_map(|it| it.bytes.as_ref()).chain(of_prefixes)
    }

    /// Whether a rate quota applies to some operations of the identity.
    #[inline]
    pub fn has_rate_quota(&self) -> bool {
        self.grants().any(|it| it.rate.is_some() || !it.of_prefixes.rates.is_empty())
    }

    #[inline]
    pub(super) fn all(&self) -> impl Iterator<Item = &Limited> {
        std::iter::successors(self.0.as_ref(), |limited| limited.and.as_deref())
    }

    fn restricted(&self) -> impl Iterator<Item = &Limited> {
        self.all().filter(|limited| !limited.is_unrestricted())
    }

    #[inline]
    pub(super) fn grants(&self) -> impl Iterator<Item = &Grants> {
        self.all().filter_map(Limited::grants)
    }
}

impl Limited {
    #[inline]
    const fn is_unrestricted(&self) -> bool {
        matches!(self.limit, Limit::Audit)
    }

    fn allows(&self, verb: Verb, name: &[u8]) -> bool {
        match &self.limit {
            Limit::Audit => !changes_audit(verb, name),
            Limit::Nothing(_) => false,
            Limit::Rules(grants) => grants.allows(verb, name),
        }
    }

    #[inline]
    pub(super) fn grants(&self) -> Option<&Grants> {
        match &self.limit {
            Limit::Audit | Limit::Nothing(_) => None,
            Limit::Rules(grants) => Some(grants),
        }
    }

    /// A denial for `cause`, unless there is a more fundamental one.
    #[cold]
    pub(super) fn deny(&self, verb: Verb, what: &[u8], cause: Cause) -> Denied {
        let cause = match self.limit {
            Limit::Nothing(cause) if cause != Cause::NoRule => cause,
            _ if changes_audit(verb, what) => Cause::Reserved,
            Limit::Audit | Limit::Nothing(_) | Limit::Rules(_) => cause,
        };
        Denied::new(self.identity.clone(), verb, what, cause)
    }
}

fn is_audit(topic: &[u8]) -> bool {
    topic.starts_with(AUDIT_TOPIC.as_bytes())
}

fn changes_audit(verb: Verb, topic: &[u8]) -> bool {
    matches!(verb, Verb::Append | Verb::Manage) && is_audit(topic)
}
