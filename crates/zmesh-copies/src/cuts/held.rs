//! Shell: A cut that the members hold for a dump.
//!
//! Every connected member pins the same cut, so the dump survives the failure of a member.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use uuid::Uuid;
use zmesh_base::backoff::ExponentialBackoff;
use zmesh_base::erased;
use zmesh_base::future::boxed;
use zmesh_client::cut_clients::{CutSource, cut_clients};
use zmesh_mesh::internals::*;
use zmesh_mesh::{HandlerError, Mesh};
use zmesh_node::__private::copy_request;

use super::wire::{CopyRequest, CutInfo, SessionInfo};
use crate::codec::Wire;
use crate::error::ErrorCode;
use crate::id::NodeId;
use crate::kv::Kv;
use crate::log::Log;

/// The timeout for taking a cut, and the timeout for a request that involves no other member.
const TAKE_TIMEOUT: Duration = Duration::from_secs(20);
const BRIEF_TIMEOUT: Duration = Duration::from_secs(1);
/// How many times a lagging member of 0.4.0 is asked whether it has reached the cut. Later ones answer
/// when they have.
const ASKS_MAX: u32 = 10;
const ASKS: ExponentialBackoff = ExponentialBackoff::from_millis(1, 200);
/// The interval of the requests that keep a session from being idle.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(5);

/// A cut whose sessions are renewed in the background. Dropping it releases the cut, also in the
/// background.
#[derive(Debug)]
pub(crate) struct HeldCut {
    holders: Arc<CutHolders>,
    stop: oneshot::Sender<()>,
    renewal: JoinHandle<()>,
}

#[derive(Debug)]
struct CutHolders {
    node: Mesh,
    cut: CutInfo,
    /// Each member with its session. Queries go to the first member, which moves to the back if it
    /// fails.
    sessions: Mutex<VecDeque<(NodeId, u64)>>,
}

impl HeldCut {
    /// Has one of the connected members take a cut. A member that lags cannot, so each gets a turn.
    pub(crate) async fn take(node: &Mesh) -> Result<Self, HandlerError> {
        let mut members = copy_request::members(node, BRIEF_TIMEOUT).await;
        let mut error = HandlerError::new(ErrorCode::NoHandler, "no member runs the log");
        let mut turn = 0;
        while turn < members.len() {
            members.rotate_left(turn);
            error = match CutHolders::take(node, &members).await {
                Ok(holders) => return Ok(Self::renewing(Arc::new(holders))),
                Err(error) => error,
            };
            // Further members may have connected.
            members = copy_request::members(node, BRIEF_TIMEOUT).await;
            turn += 1;
        }
        Err(error)
    }

    fn renewing(holders: Arc<CutHolders>) -> Self {
        let (stop, mut stopped) = oneshot::channel();
        let own = Arc::clone(&holders);
        let renewal = holders.node.spawn(boxed(async move {
            while tokio::time::timeout(RENEWAL_INTERVAL, &mut stopped).await.is_err() {
                own.tell_all(|session| CopyRequest::Renew { session }).await;
            }
            own.tell_all(|session| CopyRequest::Close { session }).await;
        }));
        Self { holders, stop, renewal }
    }

    /// Clients that read the cut.
    pub(crate) fn clients(&self) -> (Kv, Log) {
        cut_clients(&self.holders.node, &(Arc::clone(&self.holders) as _))
    }

    pub(crate) async fn release(self) {
        drop(self.stop);
        drop(self.renewal.await);
    }
}

impl CutHolders {
    async fn take(node: &Mesh, members: &[NodeId]) -> Result<Self, HandlerError> {
        let name = node.unique_id();
        let expect = |member| send(node, member, CopyRequest::Expect { name }, BRIEF_TIMEOUT);
        // A member pins only the cuts that it expects, so all are notified before one takes the
        // cut.
        let answers = join_all(members.iter().map(expect)).await;
        let mut ready = members.iter().zip(&answers).filter(|it| it.1.is_ok()).map(|it| it.0);
        let taker = ready.next().unwrap_or(&members[0]);
        let first = open(node, taker, CopyRequest::Take { name }, TAKE_TIMEOUT).await?;
        let others = join_all(ready.map(|member| join(node, member, first.cut.id))).await;
        let sessions =
            [(taker.clone(), first.session)].into_iter().chain(others.into_iter().flatten());
        Ok(Self { node: node.clone(), sessions: Mutex::new(sessions.collect()), cut: first.cut })
    }

    async fn tell_all(&self, request: impl Fn(u64) -> CopyRequest) {
        let sessions = self.sessions.lock().clone();
        let tell = |(member, session)| {
            let request = request(session);
            async move { send(&self.node, &member, request, BRIEF_TIMEOUT).await }
        };
        join_all(sessions.into_iter().map(tell)).await;
    }

    async fn ask(
        &self,
        group: u16,
        query: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, HandlerError> {
        let sessions = self.sessions.lock().clone();
        let mut failure = None;
        let timeout = timeout / u32::try_from(sessions.len()).unwrap_or(u32::MAX);
        for (member, session) in sessions {
            let request = CopyRequest::Query { session, group, query: query.clone() };
            let error = match send(&self.node, &member, request, timeout).await {
                Ok(response) => return Ok(response),
                Err(error) => error,
            };
            let mut sessions = self.sessions.lock();
            if sessions[0].1 == session {
                sessions.rotate_left(1);
            }
            // `NotFound` is final, so prefer any other error: that member may still have the cut,
            // and answer the next attempt.
            failure = failure.filter(|_| error.code == ErrorCode::NotFound).or(Some(error));
        }
        let HandlerError { code, message } =
            failure.expect("the member that took the cut has a session");
        Err(if code == ErrorCode::NotFound {
            HandlerError::new(
                code,
                "the members have restarted, or the dump has paused for too long",
            )
        } else if matches!(code, ErrorCode::NoSpace | ErrorCode::Refused) {
            HandlerError::new(code, message)
        } else {
            // The client retries this error until its timeout, so the links have time to recover.
            HandlerError::new(ErrorCode::NoReplica, message)
        })
    }
}

impl CutSource for CutHolders {
    fn groups(&self) -> Vec<(Uuid, u64)> {
        self.cut.groups.iter().map(|group| (Uuid::from_u128(group.cluster), group.index)).collect()
    }

    fn query(
        &self,
        group: u16,
        query: Bytes,
        timeout: Duration,
    ) -> Pin<Box<dyn Future<Output = Result<Bytes, HandlerError>> + Send + '_>> {
        Box::pin(self.ask(group, query, timeout))
    }
}

/// Opens a session for a cut that another member has taken. `member` expects the cut, but may not
/// have applied it yet.
async fn join(node: &Mesh, member: &NodeId, cut: u64) -> Option<(NodeId, u64)> {
    for asked in 0..ASKS_MAX {
        let request = CopyRequest::Hold { cut: Some(cut), wants_digests: false };
        match open(node, member, request, BRIEF_TIMEOUT).await {
            Ok(info) => return Some((member.clone(), info.session)),
            Err(error) if error.code == ErrorCode::NotFound => {
                tokio::time::sleep(ASKS.without_jitter(asked)).await;
            }
            Err(_) => break,
        }
    }
    None
}

async fn open(
    node: &Mesh,
    member: &NodeId,
    request: CopyRequest,
    timeout: Duration,
) -> Result<SessionInfo, HandlerError> {
    SessionInfo::from_bytes(send(node, member, request, timeout).await?)
        .map_err(|_| super::reader::malformed())
}

#[erased]
async fn send(
    node: &Mesh,
    member: &NodeId,
    request: CopyRequest,
    timeout: Duration,
) -> Result<Bytes, HandlerError> {
    copy_request::send(node, member, request.to_bytes(), timeout).await
}
