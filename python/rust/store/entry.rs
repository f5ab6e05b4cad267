//! Shell: Entries of the store, as `zmesh.Entry`.

use std::time::Duration;

use parking_lot::Mutex;
use pyo3::IntoPyObjectExt;
use pyo3::prelude::*;
use pyo3::types::PyString;
use uuid::Uuid;
use zmesh::kv::{self, Attributes, Kind, Kv};
use zmesh_commands::internals::*;

use crate::convert::seconds;
use crate::data::{Data, Key};
use crate::dataclass::dataclass;

/// A `zmesh.Entry`.
pub(super) struct Entry {
    entry: kv::Entry,
    attributes: Attributes,
    cluster: Cluster,
}

impl<'py> IntoPyObject<'py> for Entry {
    type Target = PyAny;
    type Output = Bound<'py, PyAny>;
    type Error = PyErr;

    fn into_pyobject(self, py: Python<'py>) -> PyResult<Self::Output> {
        let Self { entry, attributes, cluster } = self;
        Ok(dataclass!(
            py,
            "zmesh._entries",
            Entry {
                key: Key(entry.key),
                value: Data(entry.value),
                version: entry.version,
                lease: entry.lease.unwrap_or(0),
                kind: KIND.get(py, attributes.kind, || attributes.kind.name().to_owned()),
                length: attributes.length,
                ttl: attributes.ttl.as_ref().map(Duration::as_secs_f64),
                expires_at: attributes.expires_at.map(seconds),
                _revisions: (cluster, entry.revision, entry.created),
            }
        ))
    }
}

impl Entry {
    pub(super) fn new(entry: kv::Entry, attributes: Attributes, cluster: Cluster) -> Self {
        Self { entry, attributes, cluster }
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

/// The id of a cluster, which Python receives as text.
#[derive(Clone, Copy)]
pub(super) struct Cluster(Option<Uuid>);

/// The cluster that the handle last used.
pub(super) fn cluster_of(kv: &Kv) -> Cluster {
    Cluster(kv.client().cluster())
}

impl<'py> IntoPyObject<'py> for Cluster {
    type Target = PyAny;
    type Output = Bound<'py, PyAny>;
    type Error = PyErr;

    fn into_pyobject(self, py: Python<'py>) -> PyResult<Self::Output> {
        self.0.map(|id| CLUSTER.get(py, id, || id.to_string())).into_bound_py_any(py)
    }
}

static CLUSTER: LastText<Uuid> = LastText(Mutex::new(None));
static KIND: LastText<Kind> = LastText(Mutex::new(None));

/// The text of the value that was converted last, which the next entry is likely to share.
struct LastText<T>(Mutex<Option<(T, Py<PyString>)>>);

impl<T: PartialEq> LastText<T> {
    fn get(&self, py: Python<'_>, value: T, text: impl FnOnce() -> String) -> Py<PyString> {
        let mut last = self.0.lock();
        last.take_if(|(known, _)| *known != value);
        last.get_or_insert_with(|| (value, PyString::new(py, &text()).unbind())).1.clone_ref(py)
    }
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
