//! Shell: Keeps a local copy of a document in sync with the store. A background task does this
//! until the last handle is dropped.
//!
//! [`Holder`] makes the decisions, and this module does the I/O. The copy's state belongs to one
//! cluster, so every request is pinned to that cluster, and the document is reloaded if the cluster
//! changes.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::OwnedSemaphorePermit;
use tokio::task::AbortHandle;
use zmesh_base::error::ErrorCode;
use zmesh_base::{erased, watch};
use zmesh_commands::kv::StepResult;
use zmesh_mesh::Mesh;
use zmesh_mesh::internals::*;
use zmesh_mesh::lifecycle::Phase;

use super::error::Error;
use super::holder::{DraftChange, Gap, Holder};
use super::record;
use crate::kv::{self, Kv, Txn};
use crate::replica::ClientError;

/// The delay before retrying an unreachable store.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The delay before reloading a damaged document.
const DAMAGED_RETRY_DELAY: Duration = Duration::from_secs(10);
/// The maximum total size of a document's stored changes. Valid documents stay far below this
/// limit.
const LOADED_BYTES_MAX: usize = 16 * 1024 * 1024;

/// An open document. Dropping it aborts the background task.
#[derive(Debug)]
pub(super) struct DocumentFollower {
    shared: Arc<SharedDocument>,
    task: AbortHandle,
    _permit: OwnedSemaphorePermit,
}

#[derive(Debug)]
struct SharedDocument {
    /// A store handle that is not pinned to a cluster.
    kv: Kv,
    state: Mutex<FollowedCopy>,
    /// The sequence number of the last change.
    updates: watch::Sender<u64>,
    /// Held while a change is written, so that one program's changes do not race each other.
    write_lock: tokio::sync::Mutex<()>,
    /// Why the copy is no longer updated, if the right to read it was lost.
    denial: OnceLock<Error>,
}

#[derive(Debug)]
struct FollowedCopy {
    holder: Holder,
    /// A store handle pinned to the cluster that the holder was loaded from.
    kv: Kv,
}

impl Drop for DocumentFollower {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl DocumentFollower {
    /// Loads the document and starts watching it.
    pub(super) async fn start(
        kv: &Kv,
        name: &str,
        permit: OwnedSemaphorePermit,
    ) -> Result<Self, Error> {
        let node = kv.client().node();
        let holder = Holder::new(name, node.id().as_str(), node.random_nonzero());
        let shared = Arc::new(SharedDocument {
            kv: kv.clone(),
            state: Mutex::new(FollowedCopy { holder, kv: kv.clone() }),
            updates: watch::Sender::new(0),
            write_lock: tokio::sync::Mutex::default(),
            denial: OnceLock::new(),
        });
        shared.load().await?;
        let task = node.spawn_task(Arc::clone(&shared).follow()).abort_handle();
        Ok(Self { shared, task, _permit: permit })
    }

    /// Calls `read` with the current copy.
    pub(super) fn with_holder<T>(&self, read: impl FnOnce(&Holder) -> T) -> T {
        read(&self.shared.state.lock().holder)
    }

    pub(super) fn node(&self) -> &Mesh {
        self.shared.kv.client().node()
    }

    /// Fails once the copy is no longer updated: the node has stopped, or may not read the document.
    pub(super) fn check_running(&self) -> Result<(), Error> {
        if self.node().has_reached(Phase::Stopped) {
            return Err(Error::Stopped);
        }
        self.shared.denial.get().cloned().map_or(Ok(()), Err)
    }

    /// Returns a receiver that is notified of every later change.
    pub(super) fn updates(&self) -> watch::Receiver<u64> {
        self.shared.updates.subscribe()
    }

    /// Waits until the copy includes every change acknowledged before the call.
    pub(super) async fn catch_up(&self) -> Result<(), Error> {
        self.check_running()?;
        self.shared.catch_up().await
    }

    /// Drafts a change on the current version and writes it, redrafting whenever another writer
    /// wins. Returns the version that contains the change.
    pub(super) async fn commit(
        &self,
        mut draft: impl FnMut(&Holder) -> Result<Option<DraftChange>, Error>,
    ) -> Result<u64, Error> {
        self.check_running()?;
        let shared = &self.shared;
        let clock = self.node().clock();
        let within = shared.kv.operation_timeout();
        let busy = || Error::Busy { within };
        let deadline = clock.now() + within;
        let _guard =
            tokio::time::timeout(within, shared.write_lock.lock()).await.map_err(|_| busy())?;
        loop {
            let (drafted, version) = self.with_holder(|holder| (draft(holder), holder.version()));
            if let Ok(Some(draft)) = drafted {
                if let Some(version) = shared.write(draft).await? {
                    return Ok(version);
                }
            } else {
                // The change may be a no-op, or fail to apply, only because the copy is stale.
                shared.catch_up().await?;
                if self.with_holder(Holder::version) == version {
                    return drafted.map(|_| version);
                }
            }
            if clock.now() >= deadline {
                return Err(busy());
            }
        }
    }
}

impl SharedDocument {
    /// Updates the copy with a response from `kv`, unless `kv` is pinned to a different cluster.
    fn update(
        &self,
        kv: &Kv,
        update: impl FnOnce(&mut Holder) -> Result<(), Gap>,
    ) -> Result<(), Gap> {
        let mut state = self.state.lock();
        if state.kv.client().cluster() != kv.client().cluster() {
            return Err(Gap);
        }
        let result = update(&mut state.holder);
        self.updates.send_replace(state.holder.last());
        result
    }

    /// Loads all of the document's stored changes.
    #[erased]
    async fn load(&self) -> Result<(), Error> {
        let kv = self.kv.pinned().await?;
        let mut pages = kv.list(record::changes(self.state.lock().holder.name())).pages();
        let mut revision = 0;
        let mut entries = Vec::new();
        let mut bytes = 0;
        while let Some(page) = pages.next().await? {
            bytes += page.entries.iter().map(|entry| entry.value.len()).sum::<usize>();
            if bytes > LOADED_BYTES_MAX {
                let reason = format!("its changes exceed {LOADED_BYTES_MAX} bytes");
                return Err(Error::Damaged { reason });
            }
            revision = page.revision;
            entries.extend(page.entries);
        }
        let mut state = self.state.lock();
        if state.kv.client().cluster() != kv.client().cluster() {
            state.holder.reset();
        }
        state.kv = kv;
        state.holder.load(revision, &entries);
        self.updates.send_replace(state.holder.last());
        Ok(())
    }

    async fn catch_up(&self) -> Result<(), Error> {
        let (kv, head) = {
            let FollowedCopy { kv, holder, .. } = &*self.state.lock();
            (kv.clone(), record::head_key(holder.name()))
        };
        match kv.get(head).await {
            Ok(head) if self.state.lock().holder.is_current(head.as_ref()) => Ok(()),
            Err(error) if !is_another_cluster(&error) => Err(error.into()),
            Ok(_) | Err(_) => self.load().await,
        }
    }

    /// Writes a change. Returns the new version, or `None` if another writer won.
    async fn write(&self, draft: DraftChange) -> Result<Option<u64>, Error> {
        let kv = self.state.lock().kv.clone();
        let version = draft.version;
        let on = draft.on;
        let settled = match Txn::from((&kv, draft.transaction.clone())).await {
            Err(error) if is_another_cluster(&error) => {
                self.load().await?;
                return Ok(None);
            }
            settled => settled?,
        };
        if settled.unmet.is_none() {
            if self.update(&kv, |holder| holder.apply_committed(draft, settled.revision))
                == Err(Gap)
            {
                // The change is committed. If this load fails, the background task fetches the
                // change later.
                let _later = self.load().await;
            }
            return Ok(Some(version));
        }
        let later = settled.results.into_iter().next();
        let lost = self.update(&kv, |holder| match &later {
            Some(StepResult::Listed(later)) => holder.apply_rejection(on, settled.revision, later),
            _ => Err(Gap),
        });
        if lost == Err(Gap) {
            self.load().await?;
            if self.state.lock().holder.version() == on {
                let reason = format!("its key `_document/...` does not name the last change, {on}");
                return Err(Error::Damaged { reason });
            }
        }
        Ok(None)
    }

    /// Keeps the copy in sync.
    async fn follow(self: Arc<Self>) {
        loop {
            let mut result = self.watch().await;
            while let Err(error) = result {
                if error.code() == ErrorCode::Refused {
                    self.denial.get_or_init(|| error);
                    return self.updates.send_modify(|_| ());
                }
                tracing::debug!(%error, "reloading a document");
                let is_damaged = matches!(error, Error::Damaged { .. });
                tokio::time::sleep(if is_damaged { DAMAGED_RETRY_DELAY } else { RETRY_DELAY })
                    .await;
                result = self.load().await;
            }
        }
    }

    /// Applies watched changes until a gap forces a reload.
    async fn watch(&self) -> Result<(), Error> {
        let (kv, changes, seen) = {
            let FollowedCopy { kv, holder, .. } = &*self.state.lock();
            (kv.clone(), record::changes(holder.name()), holder.seen())
        };
        // Whatever the operation timeout is, a partitioned replica must be abandoned quickly.
        let kv = kv.with_timeout(Duration::ZERO);
        let mut watch = kv.watch(changes).after(seen).await?;
        loop {
            match watch.next_batch().await {
                Ok(events) => {
                    let mut events = events.iter();
                    let result = self
                        .update(&kv, |holder| events.try_for_each(|event| holder.follow(event)));
                    if result == Err(Gap) {
                        return self.load().await;
                    }
                }
                Err(error) if error.is_retryable() => {
                    tracing::warn!(%error, "cannot reach the store; retrying the document watch");
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                Err(error) => return Err(error.into()),
            }
        }
    }
}

/// Returns whether the copy's cluster was replaced, in which case the operation had no effect.
fn is_another_cluster(error: &kv::Error) -> bool {
    matches!(error, kv::Error::Client(ClientError::OtherCluster { .. }))
}
