//! Shell: Entries of the store, as the tuples from which the package builds `zmesh.Entry`.

use pyo3::prelude::*;
use zmesh::kv::{self, Attributes, Kind, Kv};
use zmesh_commands::internals::*;

use crate::data::{Data, Key};

/// The cluster; the key and the value; the revision, creation, version and lease; the type and
/// length; the TTL and the expiry time.
#[derive(IntoPyObject)]
pub(super) struct Entry(
    Option<String>,
    Key,
    Data,
    u64,
    u64,
    u64,
    u64,
    &'static str,
    u64,
    Option<f64>,
    Option<f64>,
);

impl Entry {
    pub(super) fn new(entry: kv::Entry, attributes: Attributes, cluster: Option<String>) -> Self {
        let kv::Entry { key, value, revision, created, version, lease } = entry;
        let seconds = |time: std::time::Duration| time.as_secs_f64();
        Self(
            cluster,
            Key(key),
            Data(value),
            revision,
            created,
            version,
            lease.unwrap_or(0),
            attributes.kind.name(),
            attributes.length,
            attributes.ttl.map(seconds),
            attributes.expires_at.map(std::time::Duration::from_millis).map(seconds),
        )
    }

    /// Adds the type to an entry that was current just before or just after `revision`.
    ///
    /// Events and results have no type, and a string may look like the description of a collection.
    /// Unless the store confirms that it is a string, it counts as a collection.
    pub(super) async fn typed(kv: &Kv, entry: Option<kv::Entry>, revision: u64) -> Option<Self> {
        let entry = entry?;
        let mut attributes = Attributes::default();
        if let Some(described) = described(&entry.value)
            && !is_string(kv, &entry, revision).await
        {
            (attributes.kind, attributes.length) = described;
        }
        Some(Self::new(entry, attributes, cluster_of(kv)))
    }
}

/// The cluster that the handle last used.
pub(super) fn cluster_of(kv: &Kv) -> Option<String> {
    kv.client().cluster().map(|cluster| cluster.to_string())
}

/// The type and length of the collection that `value` could be the description of.
fn described(value: &[u8]) -> Option<(Kind, u64)> {
    let text = str::from_utf8(value.strip_prefix(b"(")?.strip_suffix(b")")?).ok()?;
    let length = text.rsplit_once(' ')?.1.parse().ok()?;
    let mut collections = (1..).map_while(|number| Kind::from_number(number).ok());
    collections.find(|kind| kind.describe(length) == value).map(|kind| (kind, length))
}

async fn is_string(kv: &Kv, entry: &kv::Entry, revision: u64) -> bool {
    for at in [revision.saturating_sub(1).max(entry.revision), revision] {
        if let Ok(Some((found, attributes))) =
            kv.get(entry.key.clone()).at(at).with_attributes().await
            && found.revision == entry.revision
        {
            return attributes.kind == Kind::String;
        }
    }
    false
}
