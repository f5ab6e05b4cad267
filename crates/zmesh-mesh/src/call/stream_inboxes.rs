//! Shell: Passes the batches of a stream to the caller that waits for them.
//!
//! A batch is a request, and its reply is the credit for the next one. It is answered when the
//! caller begins to read it, so a caller holds at most two batches of a stream.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use zmesh_base::NodeId;
use zmesh_protocol::access::{Denied, Verb};

use crate::handler::Peer;
use crate::mesh::Mesh;

/// A batch, and the credit that is sent when it is taken.
type ReplyBatch = (Bytes, oneshot::Sender<()>);

/// The open streams of one calling node, by server and stream id.
#[derive(Clone, Default)]
pub(super) struct Inboxes(Arc<Mutex<BTreeMap<Key, OpenStream>>>);

type Key = (NodeId, u64);

struct OpenStream {
    subject: Box<str>,
    batches: mpsc::Sender<ReplyBatch>,
}

/// Receives the batches of one stream, until it is dropped.
pub(super) struct StreamInbox {
    inboxes: Inboxes,
    key: Key,
    batches: mpsc::Receiver<ReplyBatch>,
}

impl Inboxes {
    pub(super) fn open(&self, node: &Mesh, server: &NodeId, subject: &str) -> StreamInbox {
        let key = (server.clone(), node.random_nonzero());
        let (sender, batches) = mpsc::channel(1);
        self.0.lock().insert(key.clone(), OpenStream { subject: subject.into(), batches: sender });
        StreamInbox { inboxes: self.clone(), key, batches }
    }

    /// Delivers a batch, and returns the receiver of its credit. Returns `None` if the stream has
    /// ended or the server had no credit, and fails if it may not serve the subject any more.
    pub(super) fn deliver(
        &self,
        server: &Peer,
        stream: u64,
        batch: Bytes,
    ) -> Result<Option<oneshot::Receiver<()>>, Denied> {
        let streams = self.0.lock();
        let Some(open) = streams.get(&(server.id().clone(), stream)) else { return Ok(None) };
        let checked = server.rights().check(Verb::Serve, &*open.subject);
        checked.inspect_err(|denied| server.mesh().guard().denied(denied))?;
        let (credit, granted) = oneshot::channel();
        Ok(open.batches.try_send((batch, credit)).is_ok().then_some(granted))
    }
}

impl StreamInbox {
    pub(super) fn id(&self) -> u64 {
        self.key.1
    }

    /// Takes the next batch, which lets the server send another.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Bytes> {
        let Some((batch, credit)) = ready!(self.batches.poll_recv(cx)) else {
            return Poll::Pending;
        };
        // If the node has stopped, the call reports that.
        let _stopped = credit.send(());
        Poll::Ready(batch)
    }
}

impl Drop for StreamInbox {
    fn drop(&mut self) {
        self.inboxes.0.lock().remove(&self.key);
    }
}
