//! Enforces the rate quotas on one node.
//!
//! Pure: time enters as `now`. Invariant: a denied operation takes no token from any bucket, so a
//! client that exceeds its own quota does not use up that of a prefix.

use std::collections::BTreeMap;
use std::num::NonZeroU32;
use std::sync::Arc;

use super::denied::{Cause, Denied};
use super::rights::Rights;
use super::rule::{Object, Verb};
use crate::id::NodeId;
use crate::link::rate::Rate;
use crate::time::Time;

/// More buckets than a policy can have identities or quotas. Those beyond are leftovers.
const BUCKETS_MAX: usize = 1 << 16;

/// The token buckets of identities and prefixes. They outlast changes of the policy.
#[derive(Debug, Default)]
pub struct Meter {
    identities: BTreeMap<NodeId, Rate>,
    prefixes: BTreeMap<Arc<str>, Rate>,
}

impl Meter {
    /// Counts one operation.
    ///
    /// # Errors
    ///
    /// [`Denied`]: a quota is exhausted. Nothing was counted.
    pub fn charge(
        &mut self,
        now: Time,
        rights: &Rights,
        verb: Verb,
        name: &[u8],
    ) -> Result<(), Denied> {
        if self.identities.len() + self.prefixes.len() > BUCKETS_MAX {
            *self = Self::default();
        }
        let is_key = verb.object() == Object::Key;
        let quotas = rights.grants().next().filter(|_| is_key).map(|it| &it.of_prefixes.rates);
        let of_prefixes = || quotas.into_iter().flat_map(move |rates| rates.of(name));
        let of_identities = || rights.all().filter_map(|it| Some((it, it.grants()?.rate?)));
        let is_empty = |bucket: Option<&Rate>, rate: NonZeroU32| {
            !bucket.copied().unwrap_or_default().take(now, rate)
        };
        let mut exhausted = of_identities()
            .find(|(it, rate)| is_empty(self.identities.get(it.identity.name()), *rate))
            .map(|(limited, _)| limited);
        if of_prefixes().any(|(prefix, rate)| is_empty(self.prefixes.get(prefix), *rate)) {
            exhausted = rights.all().next();
        }
        if let Some(limited) = exhausted {
            return Err(limited.deny(verb, name, Cause::Rate));
        }
        for (limited, rate) in of_identities() {
            self.identities.entry(limited.identity.name().clone()).or_default().take(now, rate);
        }
        for (prefix, rate) in of_prefixes() {
            self.prefixes.entry(Arc::clone(prefix)).or_default().take(now, *rate);
        }
        Ok(())
    }
}
