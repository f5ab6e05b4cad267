//! Shell: Compares the mirrored keys of two clusters, each at one revision.

use zmesh_base::erased;
use zmesh_store::rows::is_of_system;

use crate::kv::whole::{Key, KeyContent, Keys, PinnedView};
use crate::kv::{Error, KeyRange};

/// Iterates over the names that either cluster has, in order.
pub(super) struct KeyComparison {
    source: ComparedSide,
    target: ComparedSide,
}

/// The keys that the two clusters have under one name.
#[expect(clippy::large_enum_variant, reason = "only one pair exists at a time")]
pub(super) enum KeyMatch {
    /// Both have the same content and expiry. This is the source's key.
    Same(Key),
    /// At least one of the two is present.
    Different { source: Option<Key>, target: Option<Key> },
}

struct ComparedSide {
    view: PinnedView,
    keys: Keys,
    next: Option<Key>,
}

impl KeyComparison {
    pub(super) fn new(source: &PinnedView, target: &PinnedView, range: &KeyRange) -> Self {
        let side = |view: &PinnedView| ComparedSide {
            view: view.clone(),
            keys: view.keys(range),
            next: None,
        };
        Self { source: side(source), target: side(target) }
    }

    #[erased]
    pub(super) async fn next(&mut self) -> Result<Option<KeyMatch>, Error> {
        self.source.fill().await?;
        self.target.fill().await?;
        let names = self.source.next.iter().chain(&self.target.next).map(|key| &key.name);
        let Some(name) = names.min().cloned() else { return Ok(None) };
        let [source, target] =
            [&mut self.source, &mut self.target].map(|it| it.next.take_if(|key| key.name == name));
        Ok(Some(match (source, target) {
            (Some(source), Some(target)) => {
                if self.is_same(&source, &target).await? {
                    KeyMatch::Same(source)
                } else {
                    KeyMatch::Different { source: Some(source), target: Some(target) }
                }
            }
            (source, target) => KeyMatch::Different { source, target },
        }))
    }

    async fn is_same(&self, source: &Key, target: &Key) -> Result<bool, Error> {
        let is_alike = match (&source.value, &target.value) {
            (KeyContent::String(one), KeyContent::String(other)) => one == other,
            (
                KeyContent::Collection { header: one, .. },
                KeyContent::Collection { header: other, .. },
            ) => one.shape() == other.shape(),
            (KeyContent::Collection { .. } | KeyContent::String(_), _) => false,
        };
        // The target would delete a key that is attached to one of its own leases.
        if !is_alike || source.expires_at != target.expires_at || target.lease.is_some() {
            return Ok(false);
        }
        let mut wanted = self.source.view.elements(source);
        let mut present = self.target.view.elements(target);
        loop {
            match (wanted.next().await?, present.next().await?) {
                (None, None) => return Ok(true),
                (one, other) if one != other => return Ok(false),
                _ => {}
            }
        }
    }
}

impl ComparedSide {
    async fn fill(&mut self) -> Result<(), Error> {
        if self.next.is_none() {
            self.next = next_mirrored(&mut self.keys).await?;
        }
        Ok(())
    }
}

/// Returns the next key that is not a system key.
pub(super) async fn next_mirrored(keys: &mut Keys) -> Result<Option<Key>, Error> {
    loop {
        match keys.next().await? {
            Some(key) if is_of_system(&key.name) => {}
            found => return Ok(found),
        }
    }
}
