//! Shell: The key-value store.

use std::future::Future;
use std::sync::Arc;

use pyo3::prelude::*;
use tokio::sync::Mutex;
use zmesh::ErrorCode;
use zmesh::kv::{self, KeyRange, Kv, Revision};
use zmesh::replica::Acks;

use crate::convert::{Once, Seconds};
use crate::data::{Data, Unsigned};
use crate::engine::Owned;
use crate::error::Failure;
use crate::feed::Feed;
use crate::node::Node;
use crate::operation::Operation;

mod entry;
mod lock;
mod outbox;
mod transaction;
mod watch;

use entry::{Entry, cluster_of};
use lock::{Lease, Lock};
use zmesh_client::internals::*;

/// The most keys that one request of a listing returns.
const PAGE_KEYS: u32 = 1_000;
/// Stands for the latest revision in a read.
const CURRENT: Revision = Revision { cluster: None, number: 0 };

/// A node's client of the store.
#[pyclass(frozen, module = "zmesh._native")]
pub(crate) struct Store {
    pub(crate) kv: Owned<Kv>,
}

impl Store {
    fn run<F, T>(&self, timeout: Option<Seconds>, call: impl FnOnce(Kv) -> F) -> PyResult<Operation>
    where
        F: Future<Output = Result<T, Failure>> + Send + 'static,
        T: for<'py> IntoPyObject<'py> + Send + 'static,
    {
        self.kv.start(|kv| {
            let node = kv.client().node().clone();
            let result = call(within(kv, timeout));
            async move { result.await.map_err(|failure| failure.explained(&node)) }
        })
    }
}

#[pymethods]
impl Store {
    #[new]
    fn new(node: &Node, timeout: Seconds, copies: Option<Unsigned<u8>>) -> PyResult<Self> {
        let acks = copies.map_or(Acks::Quorum, |copies| Acks::All { min_insync: copies.0 });
        let kv = node.inner.with(|node| Kv::new(node).with_timeout(timeout.0).with_acks(acks))?;
        Ok(Self { kv: Owned::new(node.inner.engine(), kv) })
    }

    /// Returns a client for one idempotent write.
    fn once(&self, key: Once) -> PyResult<Self> {
        Ok(Self { kv: Owned::new(self.kv.engine(), self.kv.get()?.once(key.0)) })
    }

    fn get(&self, key: Data, timeout: Option<Seconds>) -> PyResult<Operation> {
        self.run(timeout, |kv| async move { Ok(kv.get(key.0).await?.map(|it| Data(it.value))) })
    }

    fn describe(&self, key: Data, at: Option<At>, timeout: Option<Seconds>) -> PyResult<Operation> {
        self.run(timeout, |kv| async move {
            let found = kv.get(key.0).at(at.map_or(CURRENT, |at| at.0)).with_attributes().await?;
            Ok(found.map(|(entry, attributes)| Entry::new(entry, attributes, cluster_of(&kv))))
        })
    }

    /// Writes without a condition, a lease or a TTL. Returns the revision and its cluster.
    fn set(&self, key: Data, value: Data, timeout: Option<Seconds>) -> PyResult<Operation> {
        self.run(timeout, |kv| async move {
            Ok((kv.set(key.0, value.0).await?.revision, cluster_of(&kv)))
        })
    }

    fn get_many(
        &self,
        keys: Vec<Data>,
        at: Option<At>,
        timeout: Option<Seconds>,
    ) -> PyResult<Operation> {
        self.run(timeout, |kv| async move {
            let found = read_many(&kv, keys, at).await?;
            Ok(Vec::from_iter(found.into_iter().map(|entry| entry.map(|it| Data(it.value)))))
        })
    }

    fn describe_many(
        &self,
        keys: Vec<Data>,
        at: Option<At>,
        timeout: Option<Seconds>,
    ) -> PyResult<Operation> {
        self.run(timeout, |kv| async move {
            let found = read_many(&kv, keys, at).with_attributes().await?;
            let cluster = cluster_of(&kv);
            let entry = |(entry, attributes)| Entry::new(entry, attributes, cluster);
            Ok(Vec::from_iter(found.into_iter().map(|found| found.map(entry))))
        })
    }

    /// Returns the revision and its cluster. For `bound`, see [`transact`](Self::transact).
    fn set_many(
        &self,
        pairs: Vec<(Data, Data)>,
        ttl: Option<Seconds>,
        lease: Option<Unsigned>,
        held: Option<transaction::Condition>,
        bound: Option<At>,
        timeout: Option<Seconds>,
    ) -> PyResult<Operation> {
        self.run(timeout, |kv| async move {
            let kv = bound_to(kv, bound);
            let write = kv.set_many(pairs.into_iter().map(|(key, value)| (key.0, value.0)));
            let write = ttl.into_iter().fold(write, |write, ttl| write.ttl(ttl.0));
            let write = lease.into_iter().fold(write, |write, lease| write.lease(lease.0));
            let write = held.into_iter().fold(write, |write, held| write.when(held.0));
            Ok((write.await?.revision, cluster_of(&kv)))
        })
    }

    fn clear_many(
        &self,
        keys: Vec<Data>,
        held: Option<transaction::Condition>,
        bound: Option<At>,
        timeout: Option<Seconds>,
    ) -> PyResult<Operation> {
        self.run(timeout, |kv| async move {
            let write = bound_to(kv, bound).clear_many(keys.into_iter().map(|key| key.0));
            let write = held.into_iter().fold(write, |write, held| write.when(held.0));
            Ok(write.await?)
        })
    }

    /// `bound` is a revision of the cluster that the conditions and operations refer to.
    fn transact(
        &self,
        log: &crate::log::Log,
        when: Vec<transaction::Condition>,
        then: Vec<transaction::Operation>,
        otherwise: Vec<transaction::Operation>,
        bound: Option<At>,
        timeout: Seconds,
    ) -> PyResult<Operation> {
        let engine = self.kv.engine();
        let log = log.log.get()?.within(timeout.0);
        self.run(Some(timeout), |kv| {
            let run = transaction::run(engine, (bound_to(kv, bound), log), when, then, otherwise);
            transaction::within(timeout.0, run)
        })
    }

    fn list(
        &self,
        prefix: Data,
        limit: Option<Unsigned>,
        reverse: bool,
        keys_only: bool,
        at: Option<At>,
        timeout: Option<Seconds>,
    ) -> PyResult<Pages> {
        let limit = limit.map_or(u64::MAX, |limit| limit.0);
        let listing = self.kv.with(|kv| {
            let kv = within(kv, timeout);
            let list = kv.list(KeyRange::prefix(prefix.0)).limit(PAGE_KEYS);
            let list = list.at(at.map_or(CURRENT, |at| at.0));
            let list = if reverse { list.reverse() } else { list };
            let list = if keys_only { list.keys_only() } else { list };
            (kv, Arc::new(Mutex::new(list.pages().up_to(limit))))
        })?;
        Ok(Pages(Owned::new(self.kv.engine(), listing)))
    }

    fn count(&self, prefix: Data, timeout: Option<Seconds>) -> PyResult<Operation> {
        self.run(timeout, |kv| async move { Ok(kv.count(KeyRange::prefix(prefix.0)).await?) })
    }

    /// Watches `key`, or else the keys with `prefix`.
    fn watch(
        &self,
        prefix: Data,
        key: Option<Data>,
        after: Option<At>,
        previous: bool,
    ) -> PyResult<Operation> {
        let range = key.map_or_else(|| KeyRange::prefix(prefix.0), |key| KeyRange::key(key.0));
        let engine = self.kv.engine();
        self.run(None, |kv| async move {
            let after = after.map(|after| after.0);
            Ok(watch::Watch::start(kv, range, after, previous).await?.into_source(engine))
        })
    }

    fn lease(&self, ttl: Seconds, timeout: Option<Seconds>) -> PyResult<Operation> {
        let engine = self.kv.engine();
        self.run(timeout, |kv| async move { Ok(Lease::new(engine, kv.grant_kept(ttl.0).await?)) })
    }

    /// Returns the lock, or `None` if it is still taken after `wait`.
    fn lock(&self, name: String, value: Data, ttl: Seconds, wait: Seconds) -> PyResult<Operation> {
        let engine = self.kv.engine();
        self.run(None, |kv| Lock::acquire(engine, kv, name, value.0, ttl.0, wait.0))
    }

    fn elected(&self, name: String, timeout: Option<Seconds>) -> PyResult<Operation> {
        self.run(timeout, |kv| async move {
            let entry = kv.elected(&name).await?;
            Ok(entry.map(|entry| Entry::new(entry, kv::Attributes::default(), cluster_of(&kv))))
        })
    }
}

/// The pages of a listing.
#[pyclass(frozen, module = "zmesh._native")]
pub(crate) struct Pages(Owned<(Kv, Arc<Mutex<kv::Pages>>)>);

#[pymethods]
impl Pages {
    /// Returns the entries of the next page, which may be empty, or `None` after the last.
    fn next(&self) -> PyResult<Operation> {
        self.0.start(|(kv, pages)| {
            let kv = kv.clone();
            let pages = Arc::clone(pages);
            async move {
                let page = pages.lock().await.next_with_attributes().await?;
                let cluster = cluster_of(&kv);
                let entry = |(entry, attributes)| Entry::new(entry, attributes, cluster);
                let entries = |(page, all): (kv::Page, Vec<_>)| page.entries.into_iter().zip(all);
                Ok(page.map(|page| entries(page).map(entry).collect::<Vec<_>>()))
            }
        })
    }
}

/// A `zmesh.Revision` or a bare number.
struct At(Revision);

impl<'py> FromPyObject<'_, 'py> for At {
    type Error = PyErr;

    fn extract(object: Borrowed<'_, 'py, PyAny>) -> PyResult<Self> {
        let Unsigned::<u64>(number) = object.extract()?;
        let cluster = object.getattr_opt("cluster")?.map(|it| it.extract::<Option<String>>());
        let Some(cluster) = cluster.transpose()?.flatten() else { return Ok(Self(number.into())) };
        let unknown = |_| Failure::new(ErrorCode::OtherCluster, format!("no cluster is {cluster}"));
        Ok(Self(Revision { cluster: Some(cluster.parse().map_err(unknown)?), number }))
    }
}

impl From<kv::Error> for Failure {
    fn from(error: kv::Error) -> Self {
        let failure = Self::of_replicas(error.code(), &error);
        let failure = failure.effect(error.effect()).retry(error.is_retryable());
        let kv::Error::Failed(failed) = error else { return failure };
        if let kv::Failure::Behind { revision: detail }
        | kv::Failure::Compacted { first: detail }
        | kv::Failure::LeaseUnknown { lease: detail }
        | kv::Failure::Quota { bytes_max: detail } = failed
        {
            failure.detail(detail)
        } else if failed == kv::Failure::LeaseFull {
            failure.next_step("end unused leases, and give expiring keys a `ttl` instead")
        } else if failed == kv::Failure::Mirrored {
            failure.next_step("write the key in the source cluster")
        } else {
            failure
        }
    }
}

fn within(kv: &Kv, timeout: Option<Seconds>) -> Kv {
    timeout.map_or_else(|| kv.clone(), |timeout| kv.clone().with_timeout(timeout.0))
}

/// Pins the handle to the cluster of a revision.
fn bound_to(kv: Kv, bound: Option<At>) -> Kv {
    bound.map(|bound| kv.of_revision(bound.0)).unwrap_or(kv)
}

fn read_many(kv: &Kv, keys: Vec<Data>, at: Option<At>) -> kv::GetMany {
    kv.get_many(keys.into_iter().map(|key| key.0)).at(at.map_or(CURRENT, |at| at.0))
}

/// Adds the classes of the store to the module.
pub(crate) fn register(module: &Bound<'_, PyModule>) -> PyResult<()> {
    module.add_class::<Lease>()?;
    module.add_class::<Lock>()?;
    module.add_class::<outbox::Committed>()?;
    module.add_class::<outbox::Outbox>()?;
    module.add_class::<Pages>()?;
    module.add_class::<Store>()
}
