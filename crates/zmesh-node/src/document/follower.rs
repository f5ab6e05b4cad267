//! Shell: A copy of a document that follows the store, in a task that ends with the last handle to it.
//!
//! [`Holder`] decides; this asks the store. What the copy knows belongs to one cluster, so every question goes
//! to that one, and everything is read again when there is another.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, watch};
use tokio::task::AbortHandle;
use tokio::time::Instant;

use super::error::Error;
use super::holder::{Draft, Gap, Holder};
use super::record;
use crate::kv::{self, Kv, StepResult, Txn};
use crate::replica::ClientError;

/// Pause before the store is asked again that could not be reached.
const PAUSE: Duration = Duration::from_millis(100);
/// Pause before what is damaged is read again.
const PAUSE_DAMAGED: Duration = Duration::from_secs(10);
/// What all changes of a document in the store may have: much more than they should.
const LOADED_BYTES_MAX: usize = 16 * 1024 * 1024;

/// A document that is held. Dropping it ends the task.
#[derive(Debug)]
pub(super) struct Follower {
    copy: Arc<Copy>,
    task: AbortHandle,
    _room: OwnedSemaphorePermit,
}

#[derive(Debug)]
struct Copy {
    /// For whatever cluster there is.
    kv: Kv,
    state: Mutex<State>,
    /// The number of the last change; also says that the node has stopped.
    news: watch::Sender<u64>,
    /// Held while a change is written, so that those of one program do not stand in each other's way.
    turn: tokio::sync::Mutex<()>,
}

#[derive(Debug)]
struct State {
    holder: Holder,
    /// The store in the cluster that the holder knows.
    kv: Kv,
    has_stopped: bool,
}

impl Drop for Follower {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Follower {
    /// Reads the document, and follows it from there.
    pub(super) async fn start(
        kv: &Kv,
        name: &str,
        room: OwnedSemaphorePermit,
    ) -> Result<Self, Error> {
        let node = kv.client().node();
        let holder = Holder::new(name, node.id().as_str(), node.random_nonzero());
        let copy = Arc::new(Copy {
            kv: kv.clone(),
            state: Mutex::new(State { holder, kv: kv.clone(), has_stopped: false }),
            news: watch::Sender::new(0),
            turn: tokio::sync::Mutex::default(),
        });
        copy.load().await?;
        let task = tokio::spawn(Arc::clone(&copy).follow()).abort_handle();
        Ok(Self { copy, task, _room: room })
    }

    /// Looks at the copy as it is now.
    pub(super) fn see<T>(&self, look: impl FnOnce(&Holder) -> T) -> T {
        look(&self.copy.state.lock().holder)
    }

    pub(super) fn has_stopped(&self) -> bool {
        self.copy.state.lock().has_stopped
    }

    /// Tells of every change from now on.
    pub(super) fn news(&self) -> watch::Receiver<u64> {
        self.copy.news.subscribe()
    }

    /// Waits until the copy has everything that was acknowledged before.
    pub(super) async fn catch_up(&self) -> Result<(), Error> {
        self.copy.catch_up().await
    }

    /// Makes a change: drafts it on the present version, again whenever others were faster. Returns the version
    /// that has it.
    pub(super) async fn make(
        &self,
        mut draft: impl FnMut(&Holder) -> Result<Option<Draft>, Error>,
    ) -> Result<u64, Error> {
        let copy = &self.copy;
        let within = copy.kv.operation_timeout();
        let busy = || Error::Busy { within };
        let deadline = Instant::now() + within;
        let _turn =
            tokio::time::timeout_at(deadline, copy.turn.lock()).await.map_err(|_| busy())?;
        loop {
            let (drafted, version) = self.see(|holder| (draft(holder), holder.version()));
            if let Ok(Some(draft)) = drafted {
                if let Some(made) = copy.write(draft).await? {
                    return Ok(made);
                }
            } else {
                // What changes nothing, or does not fit, may only do so because the copy is behind.
                copy.catch_up().await?;
                if self.see(Holder::version) == version {
                    return drafted.map(|_| version);
                }
            }
            if Instant::now() >= deadline {
                return Err(busy());
            }
        }
    }
}

impl Copy {
    /// Changes the copy by what the store has said, unless that was the store of another cluster.
    fn take(&self, kv: &Kv, take: impl FnOnce(&mut Holder) -> Result<(), Gap>) -> Result<(), Gap> {
        let mut state = self.state.lock();
        if state.kv.client().cluster() != kv.client().cluster() {
            return Err(Gap);
        }
        let taken = take(&mut state.holder);
        self.news.send_replace(state.holder.last());
        taken
    }

    /// Reads everything that the store has of the document.
    async fn load(&self) -> Result<(), Error> {
        let kv = self.kv.pinned().await?;
        let mut pages = kv.list(record::changes(self.state.lock().holder.name())).pages();
        let (mut revision, mut entries, mut bytes) = (0, Vec::new(), 0);
        while let Some(page) = pages.next().await? {
            bytes += page.entries.iter().map(|entry| entry.value.len()).sum::<usize>();
            if bytes > LOADED_BYTES_MAX {
                let reason = format!("its changes have more than {LOADED_BYTES_MAX} bytes");
                return Err(Error::Damaged { reason });
            }
            revision = page.revision;
            entries.extend(page.entries);
        }
        let mut state = self.state.lock();
        if state.kv.client().cluster() != kv.client().cluster() {
            state.holder.forget();
        }
        state.kv = kv;
        state.holder.load(revision, &entries);
        self.news.send_replace(state.holder.last());
        Ok(())
    }

    async fn catch_up(&self) -> Result<(), Error> {
        let (kv, head) = {
            let State { kv, holder, .. } = &*self.state.lock();
            (kv.clone(), record::head_key(holder.name()))
        };
        match kv.get(head).await {
            Ok(head) if self.state.lock().holder.has(head.as_ref()) => Ok(()),
            Err(error) if !is_another_cluster(&error) => Err(error.into()),
            Ok(_) | Err(_) => self.load().await,
        }
    }

    /// Writes a change, if nobody was faster. Returns the version that it made.
    async fn write(&self, draft: Draft) -> Result<Option<u64>, Error> {
        let (kv, version, on) = (self.state.lock().kv.clone(), draft.version, draft.on);
        let settled = match Txn::from((&kv, draft.transaction.clone())).await {
            Err(error) if is_another_cluster(&error) => {
                self.load().await?;
                return Ok(None);
            }
            settled => settled?,
        };
        if settled.unmet.is_none() {
            if self.take(&kv, |holder| holder.settle(draft, settled.revision)) == Err(Gap) {
                // The change is made; the task reads it if this fails.
                let _later = self.load().await;
            }
            return Ok(Some(version));
        }
        let later = settled.results.into_iter().next();
        let lost = self.take(&kv, |holder| match &later {
            Some(StepResult::Listed(later)) => holder.lose(on, settled.revision, later),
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

    /// Follows the document until the node stops.
    async fn follow(self: Arc<Self>) {
        loop {
            let mut result = self.watch().await;
            while let Err(error) = result {
                if self.kv.client().node().is_stopped() {
                    self.state.lock().has_stopped = true;
                    self.news.send_modify(|_| {});
                    return;
                }
                tracing::debug!(%error, "a document is read again");
                let is_damaged = matches!(error, Error::Damaged { .. });
                tokio::time::sleep(if is_damaged { PAUSE_DAMAGED } else { PAUSE }).await;
                result = self.load().await;
            }
        }
    }

    /// Takes every change, until some are missing.
    async fn watch(&self) -> Result<(), Error> {
        let (kv, changes, seen) = {
            let State { kv, holder, .. } = &*self.state.lock();
            (kv.clone(), record::changes(holder.name()), holder.seen())
        };
        // However long an operation may take: a replica that is cut off has to be left soon.
        let kv = kv.with_timeout(Duration::ZERO);
        let mut watch = kv.watch(changes).after(seen).await?;
        loop {
            match watch.next_batch().await {
                Ok(events) => {
                    let mut events = events.iter();
                    let taken =
                        self.take(&kv, |holder| events.try_for_each(|event| holder.follow(event)));
                    if taken == Err(Gap) {
                        return self.load().await;
                    }
                }
                Err(error) if error.is_retryable() && !kv.client().node().is_stopped() => {
                    tracing::warn!(%error, "cannot reach the store; the document goes on when it can");
                    tokio::time::sleep(PAUSE).await;
                }
                Err(error) => return Err(error.into()),
            }
        }
    }
}

/// The cluster of the copy was replaced, and nothing was done.
fn is_another_cluster(error: &kv::Error) -> bool {
    matches!(error, kv::Error::Client(ClientError::OtherCluster { .. }))
}
