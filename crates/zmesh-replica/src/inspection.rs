//! Checks the commands and queries of a caller against its rights, before the replica sees them.
//!
//! A state machine never reads the policy, because replicas receive it at different times. What a
//! check cannot decide without the state, it attaches to the operation, which is then the same on
//! every replica.

use std::fmt::Debug;

use bytes::Bytes;
use zmesh_protocol::access::{Denied, Rights, TokenHash, Verb};

/// The result of a check: `None` to run the operation as it is, or what to run instead.
pub type Checked = Result<Option<Bytes>, Denied>;

/// Knows which rights the operations of a state machine need. It must deny those that it does not
/// know.
pub trait Inspector: Debug + Sync {
    /// Checks a command. A policy exists, but it may not be enforced.
    ///
    /// # Errors
    ///
    /// The caller may not submit the command.
    fn command(&self, inspection: &mut Inspection<'_>, command: &Bytes) -> Checked;

    /// Checks a query of a caller whose rights are restricted.
    ///
    /// # Errors
    ///
    /// The caller may not run the query.
    fn query(&self, inspection: &mut Inspection<'_>, query: &Bytes) -> Checked;

    /// What a command changes, if no client may submit it even without a policy.
    fn reserved(&self, _command: &[u8]) -> Option<&'static str> {
        None
    }

    /// Reports the denials in the response to a command that the check has replaced. An error
    /// replaces the response, and means that the command has changed nothing.
    ///
    /// # Errors
    ///
    /// [`Denied`]: the caller lacks a right that the command needed.
    fn review(&self, _inspection: &Inspection<'_>, _response: &Bytes) -> Result<(), Denied> {
        Ok(())
    }
}

/// Where an [`Inspection`] counts operations and denials.
pub trait Enforcer: Debug + Sync {
    /// Counts one operation against the rate quotas.
    ///
    /// # Errors
    ///
    /// [`Denied`]: a quota is used up. The denial is recorded.
    fn charge(&self, rights: &Rights, uses: &[(Verb, Bytes)]) -> Result<(), Denied>;

    /// Records a denial.
    fn denied(&self, denied: &Denied);
}

/// The check of one request.
#[derive(Debug)]
pub struct Inspection<'a> {
    rights: &'a Rights,
    enforcer: &'a dyn Enforcer,
    /// Whether operations count against rate quotas here, and there are such quotas.
    is_metered: bool,
    /// The rights that the current operation has used, if it is metered.
    uses: Vec<(Verb, Bytes)>,
}

/// Starts a check. If it `charges`, operations count against the rate quotas.
pub fn inspection<'a>(
    rights: &'a Rights,
    enforcer: &'a dyn Enforcer,
    charges: bool,
) -> Inspection<'a> {
    let is_metered = charges && rights.has_rate_quota();
    Inspection { rights, enforcer, is_metered, uses: Vec::new() }
}

/// Shows a denied range as in a rule, if it consists of one key or of the keys with a prefix.
fn as_pattern(denied: Denied, start: &[u8], end: &[u8]) -> Denied {
    let is_prefix = match start.split_last().zip(end.split_last()) {
        Some(((last, rest), (next, same))) => rest == same && last.checked_add(1) == Some(*next),
        None => start.is_empty() && end.is_empty(),
    };
    let is_key = end.strip_suffix(&[0]) == Some(start);
    if !is_prefix && !is_key {
        return denied;
    }
    let what = [start, if is_prefix { &b"*"[..] } else { &[] }].concat();
    Denied::new(denied.who, denied.verb, &what, denied.cause)
}

#[expect(clippy::missing_errors_doc, reason = "each check fails with its denial")]
impl<'a> Inspection<'a> {
    /// Requires a right to one key, topic or subject.
    pub fn require(&mut self, verb: Verb, name: &[u8]) -> Result<(), Denied> {
        self.rights.check(verb, name).map(|()| self.note(verb, name))
    }

    /// Requires a right to all keys from `start` to `end`.
    pub fn require_all(&mut self, verb: Verb, start: &[u8], end: &[u8]) -> Result<(), Denied> {
        let checked = self.rights.check_range(verb, start, end);
        checked.map(|()| self.note(verb, start)).map_err(|it| as_pattern(it, start, end))
    }

    /// Requires a right to some key from `start` to `end`.
    pub fn require_some(&mut self, verb: Verb, start: &[u8], end: &[u8]) -> Result<(), Denied> {
        if !self.rights.overlaps_range(verb, start, end) {
            self.require_all(verb, start, end)?;
        }
        self.note(verb, start);
        Ok(())
    }

    /// Requires what no rule can grant.
    pub fn require_administrator(&self, verb: Verb, what: &str) -> Result<(), Denied> {
        self.rights.check_unrestricted(verb, what)
    }

    /// Counts one operation against the rate quotas, if it has used a right. The replica does this
    /// at the end of a request.
    pub fn charge(&mut self) -> Result<(), Denied> {
        let uses = std::mem::take(&mut self.uses);
        if uses.is_empty() { Ok(()) } else { self.enforcer.charge(self.rights, &uses) }
    }

    /// Forgets an operation that is not run.
    pub fn discard(&mut self) {
        self.uses.clear();
    }

    /// Records a denial that does not fail the request.
    pub fn report(&self, denied: &Denied) {
        self.enforcer.denied(denied);
    }

    /// The rights of the caller.
    pub fn rights(&self) -> &'a Rights {
        self.rights
    }

    /// The number that marks the caller's sessions and leases. It is 0 exactly if the caller's
    /// rights are not restricted.
    pub fn owner(&self) -> u64 {
        let hashes = self.rights.identities().map(|it| digest(it.name().as_str().as_bytes()));
        hashes.reduce(u64::wrapping_add).map_or(0, |owner| owner.max(1))
    }

    /// Derives a random seed from one that the caller has chosen. The caller can neither steer the
    /// result, nor get that of another caller.
    pub fn scramble(&self, seed: u64) -> u64 {
        digest([self.owner(), seed].map(u64::to_le_bytes).as_flattened())
    }

    fn note(&mut self, verb: Verb, name: &[u8]) {
        if self.is_metered {
            self.uses.push((verb, Bytes::copy_from_slice(name)));
        }
    }
}

/// The first 64 bits of a SHA-256 hash.
fn digest(bytes: &[u8]) -> u64 {
    let [a, b, c, d, e, f, g, h, ..] = *TokenHash::of(bytes).as_bytes();
    u64::from_le_bytes([a, b, c, d, e, f, g, h])
}
