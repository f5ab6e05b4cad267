//! Shell: Held locks and leases. The library renews them, and releases them when they are dropped.

use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use pyo3::prelude::*;
use tokio::time::{Instant, sleep, timeout};
use zmesh::kv::{self, Guard, Kv};
use zmesh::replica::ClientError;
use zmesh::{Effect, ErrorCode};
use zmesh_client::internals::*;
use zmesh_client::kv::KeptLease;

use crate::convert::Seconds;
use crate::data::Key;
use crate::engine::{Engine, Owned};
use crate::error::Failure;
use crate::feed::PAUSE;
use crate::operation::Operation;

/// A lock that was acquired.
#[pyclass(frozen, module = "zmesh._native")]
pub(super) struct Lock {
    /// `None` once it is released.
    guard: Owned<Mutex<Option<Guard>>>,
    name: String,
    #[pyo3(get)]
    key: Key,
    /// The fencing token and its cluster.
    #[pyo3(get)]
    token: (u64, Option<String>),
}

impl Lock {
    /// Waits for the lock, also through an outage. Returns `None` if it is taken after `wait`.
    pub(super) async fn acquire(
        engine: &'static Engine,
        kv: Kv,
        name: String,
        value: Bytes,
        ttl: Duration,
        wait: Duration,
    ) -> Result<Option<Self>, Failure> {
        let began = Instant::now();
        let mut left = wait;
        loop {
            match kv.elect_within(&name, value.clone(), ttl, left).await {
                Ok(None) if kv.client().replicas().is_empty() => {
                    return Err(kv::Error::from(ClientError::NoReplica).into());
                }
                Err(error) if error.is_retryable() && began.elapsed() + PAUSE < wait => {
                    left = wait.saturating_sub(began.elapsed() + PAUSE).max(PAUSE);
                    sleep(PAUSE).await;
                }
                guard => return Ok(guard?.map(|guard| Self::new(engine, guard))),
            }
        }
    }

    fn new(engine: &'static Engine, guard: Guard) -> Self {
        let name = guard.name().to_owned();
        let key = Key(guard.fence().key.clone());
        let token = (guard.token(), guard.cluster().map(|cluster| cluster.to_string()));
        Self { guard: Owned::new(engine, Mutex::new(Some(guard))), name, key, token }
    }
}

#[pymethods]
impl Lock {
    /// In seconds. A forked child holds no lock of its parent.
    fn time_left(&self) -> f64 {
        let left = self.guard.get().ok().and_then(|it| it.lock().as_ref().map(Guard::time_left));
        left.unwrap_or_default().as_secs_f64()
    }

    /// Returns whether the lock was lost or released within `wait`.
    fn ended(&self, wait: Option<Seconds>) -> PyResult<Operation> {
        self.guard.start(|guard| {
            let ended = guard.lock().as_ref().map(Guard::ended);
            async move {
                let Some(ended) = ended else { return Ok(true) };
                Ok(timeout(wait.map_or(Duration::MAX, |wait| wait.0), ended).await.is_ok())
            }
        })
    }

    /// Releases the lock, even if the operation is dropped.
    fn release(&self) -> PyResult<Operation> {
        self.guard.start(|guard| {
            let guard =
                guard.lock().take().ok_or_else(|| kv::Error::LockLost { name: self.name.clone() });
            async move { Ok(guard?.release().await?) }
        })
    }
}

/// A lease that was granted.
#[pyclass(frozen, module = "zmesh._native")]
pub(super) struct Lease {
    /// `None` once it is revoked.
    kept: Owned<Mutex<Option<KeptLease>>>,
    /// The lease id and its cluster.
    #[pyo3(get)]
    id: (u64, Option<String>),
}

impl Lease {
    pub(super) fn new(engine: &'static Engine, kept: KeptLease) -> Self {
        let id = (kept.id().number, kept.id().cluster.map(|cluster| cluster.to_string()));
        Self { kept: Owned::new(engine, Mutex::new(Some(kept))), id }
    }
}

#[pymethods]
impl Lease {
    fn is_alive(&self) -> bool {
        self.kept.get().is_ok_and(|kept| kept.lock().as_ref().is_some_and(KeptLease::is_alive))
    }

    /// Revokes the lease, even if the operation is dropped or `wait` elapses.
    fn revoke(&self, wait: Option<Seconds>) -> PyResult<Operation> {
        let gone = kv::Error::from(kv::Failure::LeaseUnknown { lease: self.id.0 });
        self.kept.start(|kept| {
            let revoked = kept.lock().take().map(KeptLease::revoke);
            async move {
                let revoked = timeout(wait.map_or(Duration::MAX, |it| it.0), revoked.ok_or(gone)?);
                let late = Failure::new(ErrorCode::RequestTimeout, "the store has not answered");
                Ok(revoked.await.map_err(|_| late.effect(Effect::Unknown))??)
            }
        })
    }
}
