//! Shell: The sessions in which a member serves the readers of its whole cluster.
//!
//! Invariant: a cut is dropped once its session has ended, failed or been idle, so a reader that
//! has gone holds neither memory nor disk space.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinSet};
use zmesh_base::feature::LEVEL_FLOOR;
use zmesh_base::future::boxed;
use zmesh_base::limit;
use zmesh_member::Replica;
use zmesh_mesh::internals::*;
use zmesh_mesh::{HandlerError, Mesh, RegisterError};
use zmesh_node::__private::copy_request;

use super::changes::ChangeStream;
use super::cut::{ClusterCut, Cutter, failed};
use super::digests;
use super::pages::PageWriter;
use super::wire::{CopyRequest, SessionInfo, SessionPage};
use crate::codec::Wire;
use crate::error::ErrorCode;
use crate::log::changes::TopicPosition;
use crate::service::Service;

/// The most sessions of a member. As the store changes, each pinned cut can come to need as much
/// memory as the store.
const SESSIONS_MAX: usize = limit::COPY_SESSIONS;
/// How long a session lasts without a request, in milliseconds. A dump sends no request while its
/// output is blocked, so it gets the longer timeout, unless another dump begins.
const IDLE_MS: u64 = limit::COPY_IDLE.as_secs() * 1_000;
const DUMP_IDLE_MS: u64 = limit::DUMP_IDLE.as_secs() * 1_000;
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a request waits for a page. It is short, because a stopping member waits for the
/// request.
const PAGE_WAIT: Duration = Duration::from_secs(1);
/// How long [`CopyRequest::KeepCuts`] lasts.
const KEEP_TIME: Duration = Duration::from_secs(10);

/// The service of one member. Dropping it ends its sessions.
#[derive(Debug)]
pub struct CopyService {
    cutter: Arc<Cutter>,
    sessions: Mutex<BTreeMap<u64, (Arc<CopySession>, AbortHandle)>>,
    tasks: Mutex<JoinSet<()>>,
    /// The tasks that own the cuts which no session holds. Each ends after a fixed time.
    timers: Mutex<JoinSet<()>>,
    kept: Arc<Mutex<KeptCuts>>,
}

#[derive(Debug)]
struct CopySession {
    cut: u64,
    is_dump: bool,
    /// The pages, and the number of the next.
    pages: tokio::sync::Mutex<(mpsc::Receiver<Bytes>, u64)>,
    /// The time of the last request.
    used: AtomicU64,
    failure: OnceLock<HandlerError>,
}

/// The recent cuts that are kept for a comparison. The timers of its requests own them, so they are
/// dropped even if the comparison or the mirror has gone.
#[derive(Debug, Default)]
struct KeptCuts(Weak<Mutex<Vec<ClusterCut>>>);

impl CopyService {
    /// Serves the cuts of these replicas on `node`.
    ///
    /// # Errors
    ///
    /// [`RegisterError::Taken`]: the node already serves cuts.
    pub fn start(node: &Mesh, replicas: &[(Service, Replica)]) -> Result<Arc<Self>, RegisterError> {
        let (sessions, tasks, timers, kept) = Default::default();
        let service = Arc::new(Self {
            cutter: Arc::new(Cutter::new(node, replicas)),
            sessions,
            tasks,
            timers,
            kept,
        });
        let weak = Arc::downgrade(&service);
        copy_request::serve(node, move |payload| {
            let service = weak.upgrade();
            let stopped = || HandlerError::new(ErrorCode::NoReplica, "the replicas have stopped");
            async move { service.ok_or_else(stopped)?.answer(payload).await }
        })?;
        Ok(service)
    }

    async fn answer(&self, payload: Bytes) -> Result<Bytes, HandlerError> {
        let request = CopyRequest::from_bytes(payload)
            .map_err(|_| HandlerError::new(ErrorCode::InvalidPayload, "unknown request"))?;
        let cutter = Arc::clone(&self.cutter);
        match request {
            CopyRequest::Describe {} => Ok(cutter.take(Duration::ZERO).await?.info.to_bytes()),
            CopyRequest::Follow { level: ..LEVEL_FLOOR, .. } => Err(HandlerError::new(
                ErrorCode::Refused,
                "a member of the standby runs a release before 0.4.0: upgrade it",
            )),
            CopyRequest::Follow { level, revision, above, topics } => {
                self.follow(level, revision, above, topics).await
            }
            CopyRequest::Hold { cut, wants_digests } => {
                let cut = match cut {
                    Some(id) => {
                        cutter.reach(id).await?;
                        cutter.find(id).ok_or_else(|| gone("cut"))?
                    }
                    None => cutter.take(Duration::ZERO).await?,
                };
                self.kept.lock().end();
                self.open(cut, !wants_digests, |cut, mut out| async move {
                    if wants_digests
                        && let Err(error) = digests::send(&cutter, &cut, &mut out).await
                    {
                        return error;
                    }
                    hold(cut, out).await
                })
            }
            CopyRequest::Expect { name } => {
                // It may be unable to apply the cut, so it takes one only if no other member can.
                if cutter.lacks_space().await {
                    return Err(HandlerError::new(ErrorCode::NoSpace, "the member's disk is full"));
                }
                self.spawn_timer(cutter.expect(name));
                Ok(Bytes::new())
            }
            CopyRequest::Take { name } => {
                self.open(cutter.take_named(name, Duration::ZERO).await?, true, hold)
            }
            CopyRequest::KeepCuts {} => {
                let timer = self.kept.lock().extend();
                self.spawn_timer(timer);
                Ok(cutter.now().to_bytes())
            }
            CopyRequest::NextPage { session } => self.next_page(&*self.session(session)?).await,
            CopyRequest::Query { session, group, query } => {
                cutter.query(self.session(session)?.cut, group.into(), query).await
            }
            CopyRequest::Renew { session } => self.session(session).map(|_| Bytes::new()),
            CopyRequest::Close { session } => {
                self.sessions
                    .lock()
                    .remove(&session)
                    .into_iter()
                    .for_each(|(_, task)| task.abort());
                Ok(Bytes::new())
            }
        }
    }

    fn spawn_timer(&self, timer: impl Future<Output = ()> + Send + 'static) {
        let mut timers = self.timers.lock();
        while timers.try_join_next().is_some() {}
        timers.spawn(boxed(timer));
    }

    async fn follow(
        &self,
        level: u32,
        revision: Option<u64>,
        above: u64,
        topics: Vec<TopicPosition>,
    ) -> Result<Bytes, HandlerError> {
        let cutter = Arc::clone(&self.cutter);
        cutter.store().number_above(above).await.map_err(failed)?;
        let cut = cutter.take(Duration::ZERO).await?;
        let kept = Arc::clone(&self.kept);
        self.open(cut, false, |cut, out| async move {
            let keep = |cut: &ClusterCut| kept.lock().add(cut);
            let stream = ChangeStream::new(&cutter, out, level);
            let Err(error) = stream.run(cut, revision, topics, keep).await;
            error
        })
    }

    /// Begins a session, whose pages `write` produces until it fails.
    fn open<F>(
        &self,
        cut: ClusterCut,
        is_dump: bool,
        write: impl FnOnce(ClusterCut, PageWriter) -> F,
    ) -> Result<Bytes, HandlerError>
    where
        F: Future<Output = HandlerError> + Send + 'static,
    {
        let mut sessions = self.sessions.lock();
        let mut tasks = self.tasks.lock();
        let now = self.cutter.now();
        while tasks.try_join_next().is_some() {}
        // Removes the idle sessions that have ended. A new dump also evicts those that still run,
        // such as a dump whose output is blocked.
        sessions.retain(|_, (it, task)| {
            let is_dropped = it.is_idle(now, IDLE_MS) && (is_dump || task.is_finished());
            is_dropped.then(|| task.abort()).is_none()
        });
        if tasks.len() >= SESSIONS_MAX {
            let message = format!("{SESSIONS_MAX} mirrors and dumps are reading from this member");
            return Err(HandlerError::new(ErrorCode::Busy, message));
        }
        let info = SessionInfo { session: self.cutter.node.unique_id(), cut: cut.info.clone() };
        let (out, pages) = PageWriter::channel();
        let pages = (pages, 0).into();
        let used = now.into();
        let failure = OnceLock::new();
        let session = Arc::new(CopySession { cut: cut.info.id, is_dump, pages, used, failure });
        let writing = write(cut, out);
        let cutter = Arc::clone(&self.cutter);
        let own = Arc::clone(&session);
        let task = tasks.spawn(async move {
            let mut writing = std::pin::pin!(writing);
            let error = tokio::select! {
                biased;
                error = own.watch(&cutter) => error,
                error = &mut writing => error,
            };
            drop(own.failure.set(error));
        });
        sessions.insert(info.session, (session, task));
        Ok(info.to_bytes())
    }

    fn session(&self, id: u64) -> Result<Arc<CopySession>, HandlerError> {
        let session = self
            .sessions
            .lock()
            .get(&id)
            .map(|it| Arc::clone(&it.0))
            .ok_or_else(|| gone("session"))?;
        session.used.store(self.cutter.now(), Ordering::Relaxed);
        session.failure.get().cloned().map_or_else(|| Ok(Arc::clone(&session)), Err)
    }

    async fn next_page(&self, session: &CopySession) -> Result<Bytes, HandlerError> {
        let next = async {
            let (pages, number) = &mut *session.pages.lock().await;
            let bytes = pages.recv().await?;
            Some((Some(std::mem::replace(number, *number + 1)), bytes))
        };
        let page = tokio::time::timeout(PAGE_WAIT, next)
            .await
            .unwrap_or_else(|_| Some(Default::default()));
        let (number, bytes) =
            page.ok_or_else(|| session.failure.get().cloned().unwrap_or_else(|| gone("session")))?;
        Ok(SessionPage { number, now: self.cutter.now(), bytes }.to_bytes())
    }
}

impl CopySession {
    fn is_idle(&self, now: u64, millis: u64) -> bool {
        now > self.used.load(Ordering::Relaxed) + millis
    }

    /// Waits until the session is idle, the disk becomes full or damage is found, and returns that
    /// as its error. The reader then turns to another member.
    async fn watch(&self, cutter: &Cutter) -> HandlerError {
        let mut has_had_space = false;
        // A dump turns to another member for each query that fails.
        let ends_at_damage = !self.is_dump && !cutter.is_damaged().await;
        loop {
            if self.is_idle(cutter.now(), if self.is_dump { DUMP_IDLE_MS } else { IDLE_MS }) {
                return gone("session");
            }
            // Only a disk that becomes full ends the session, because it must remain possible to
            // copy a cluster that was already full.
            let has_space = !cutter.lacks_space().await;
            if has_had_space && !has_space {
                return HandlerError::new(ErrorCode::NoSpace, "the member's disk has become full");
            }
            has_had_space = has_space;
            if ends_at_damage && cutter.is_damaged().await {
                return HandlerError::new(ErrorCode::Corrupt, "the member's files are damaged");
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }
}

impl KeptCuts {
    /// Keeps the cuts so far, and those that are added, until the returned future ends.
    fn extend(&mut self) -> impl Future<Output = ()> + use<> {
        let cuts = self.0.upgrade().unwrap_or_default();
        self.0 = Arc::downgrade(&cuts);
        async move {
            tokio::time::sleep(KEEP_TIME).await;
            drop(cuts);
        }
    }

    fn add(&self, cut: &ClusterCut) {
        if let Some(cuts) = self.0.upgrade() {
            cuts.lock().push(cut.clone());
        }
    }

    fn end(&mut self) {
        if let Some(cuts) = std::mem::take(&mut self.0).upgrade() {
            cuts.lock().clear();
        }
    }
}

/// Keeps a cut until its session ends.
async fn hold(_cut: ClusterCut, _out: PageWriter) -> HandlerError {
    std::future::pending().await
}

fn gone(what: &str) -> HandlerError {
    HandlerError::new(ErrorCode::NotFound, format!("the member no longer has this {what}"))
}
