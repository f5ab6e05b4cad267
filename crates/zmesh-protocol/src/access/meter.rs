//! Enforces the rate quotas on one node.
//!
//! Pure: time enters as `now`. Invariant: a denied operation takes no token from any bucket, so a
//! client that exceeds its own quota does not use up that of a prefix.

use std::collections::BTreeMap;
use std::num::NonZeroU32;
use std::sync::Arc;

use zmesh_base::{NodeId, Time};

use super::denied::{Cause, Denied};
use super::rights::Rights;
use super::rule::{RuleObject, Verb};
use crate::rate::Rate;

/// More buckets than a policy can have identities or quotas. Those beyond are leftovers.
const BUCKETS_MAX: usize = 1 << 16;

/// The token buckets of identities and prefixes. They outlast changes of the policy.
#[derive(Debug, Default)]
pub struct Meter {
    identities: BTreeMap<NodeId, Rate>,
    prefixes: BTreeMap<Arc<str>, Rate>,
}

impl Meter {
    /// Counts one operation, which uses these names: once for each identity, and once for each
    /// prefix that any of its keys has.
    ///
    /// # Errors
    ///
    /// [`Denied`]: a quota is exhausted. Nothing was counted.
    pub fn charge(
        &mut self,
        now: Time,
        rights: &Rights,
        uses: &[(Verb, impl AsRef<[u8]>)],
    ) -> Result<(), Denied> {
        if self.identities.len() + self.prefixes.len() > BUCKETS_MAX {
            *self = Self::default();
        }
        let uses = uses.iter().map(|(verb, name)| (*verb, name.as_ref()));
        // A denial names the first write, if there is one.
        let main = uses.clone().min_by_key(|(verb, _)| *verb != Verb::Write);
        let (Some(caller), Some((verb, name))) = (rights.all().next(), main) else { return Ok(()) };
        let is_empty = |bucket: Option<&Rate>, rate: NonZeroU32| {
            !bucket.copied().unwrap_or_default().take(now, rate)
        };
        let mut prefixes = BTreeMap::new();
        if let Some(grants) = rights.grants().next() {
            for (verb, key) in uses.filter(|(verb, _)| verb.object() == RuleObject::Key) {
                for (prefix, rate) in grants.of_prefixes.rates.of(key) {
                    if is_empty(self.prefixes.get(prefix), *rate) {
                        return Err(caller.deny(verb, key, Cause::Rate));
                    }
                    prefixes.insert(prefix, *rate);
                }
            }
        }
        let identities = || rights.all().filter_map(|it| Some((it, it.grants()?.rate?)));
        let exhausted = identities()
            .find(|(it, rate)| is_empty(self.identities.get(it.identity.name()), *rate));
        if let Some((limited, _)) = exhausted {
            return Err(limited.deny(verb, name, Cause::Rate));
        }
        for (limited, rate) in identities() {
            self.identities.entry(limited.identity.name().clone()).or_default().take(now, rate);
        }
        for (prefix, rate) in prefixes {
            self.prefixes.entry(Arc::clone(prefix)).or_default().take(now, rate);
        }
        Ok(())
    }
}
