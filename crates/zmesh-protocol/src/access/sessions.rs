//! The temporary keys of running programs, and the patches in which nodes pass them on.
//!
//! Programs start far more often than an administrator edits the policy, so a start must not cost
//! every node the whole of it.
//!
//! Pure.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use zmesh_base::{NodeId, SmallSet};
use zmesh_transport::keys::PublicKey;

use super::definition::{Account, Definition};

/// The sessions that have begun and ended between two definitions.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(deny_unknown_fields)]
pub struct SessionPatch {
    begun: Vec<(NodeId, PublicKey)>,
    ended: BTreeSet<PublicKey>,
}

impl SessionPatch {
    /// The patch from `before` to `after`; `None` if they differ in more than sessions.
    pub fn between(before: &Definition, after: &Definition) -> Option<Self> {
        if before.revision != after.revision
            || before.without_sessions(|_| true) != after.without_sessions(|_| true)
        {
            return None;
        }
        let mut patch = Self::default();
        for ((name, new), old) in after.identities.iter().zip(before.identities.values()) {
            let begun = new.temporary_keys.iter().filter(|key| !old.keys.contains(*key));
            patch.begun.extend(begun.map(|key| (name.clone(), *key)));
            patch.ended.extend(old.keys.difference(&new.keys));
        }
        Some(patch)
    }

    /// Applies the patch. Repeating it changes nothing.
    pub fn apply(&self, definition: &mut Definition) {
        for account in definition.identities.values_mut().filter(|_| !self.ended.is_empty()) {
            account.end_sessions(|key| self.ended.contains(key));
        }
        for (name, key) in &self.begun {
            if let Some(account) = definition.identities.get_mut(name)
                && account.keys.insert(*key)
            {
                account.temporary_keys.push(*key);
            }
        }
    }
}

/// What a node that does not listen needs of a definition: it meets no other program, unless that
/// is discoverable.
pub fn for_dialers(definition: &Definition) -> Definition {
    definition.without_sessions(|account| !account.discoverable)
}

impl Definition {
    /// The definition without the temporary keys of the accounts that are `selected`.
    pub(super) fn without_sessions(&self, selected: impl Fn(&Account) -> bool) -> Self {
        let mut rest = self.clone();
        for account in rest.identities.values_mut().filter(|account| selected(account)) {
            account.end_sessions(|_| true);
        }
        rest
    }
}

impl Account {
    /// Removes the temporary keys that have `ended`.
    pub(super) fn end_sessions(&mut self, ended: impl Fn(&PublicKey) -> bool) {
        for key in self.temporary_keys.extract_if(.., |key| ended(key)) {
            self.keys.remove(&key);
        }
    }

    /// The keys that are not temporary.
    pub(super) fn lasting_keys(&self) -> impl Iterator<Item = PublicKey> {
        let temporary = SmallSet::from_iter(&self.temporary_keys);
        self.keys.iter().filter(move |key| !temporary.contains(key)).copied()
    }
}
