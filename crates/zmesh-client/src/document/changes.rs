//! Shell: The ordered stream of a document's changes.

use std::future::poll_fn;
#[cfg(feature = "stream")]
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use zmesh_base::pending::Pending;
use zmesh_base::watch;
use zmesh_mesh::internals::*;
use zmesh_mesh::lifecycle::Phase;

use super::error::Error;
use super::follower::DocumentFollower;
use super::holder::{Change, Holder};

/// The changes that others make to a document. Created by
/// [`Document::changes`](super::Document::changes).
///
/// With the `stream` feature, it is a `Stream` of the items that [`next`](Self::next) returns. The
/// stream ends when the node stops, or after it has reported that the document may not be read.
#[derive(Clone, Debug)]
pub struct Changes {
    follower: Arc<DocumentFollower>,
    updates: watch::Receiver<u64>,
    /// The sequence number of the last change returned.
    number: u64,
    with_own: bool,
    waiting: Pending<Option<()>>,
    #[cfg(feature = "stream")]
    has_ended: bool,
}

impl Changes {
    pub(super) fn new(follower: &Arc<DocumentFollower>) -> Self {
        let updates = follower.updates();
        let number = follower.with_holder(Holder::last);
        let waiting = Pending::default();
        Self {
            follower: Arc::clone(follower),
            updates,
            number,
            with_own: false,
            waiting,
            #[cfg(feature = "stream")]
            has_ended: false,
        }
    }

    /// Makes the stream start with the whole document, if the document exists.
    pub fn from_start(self) -> Self {
        Self { number: 0, ..self }
    }

    /// Also returns the changes made through this [`Document`](super::Document) and its clones, for
    /// a reader that maintains its own copy from the changes alone.
    pub fn with_own(self) -> Self {
        Self { with_own: true, ..self }
    }

    /// Returns the next change. Waits until there is one, even while the store is unreachable.
    ///
    /// Changes arrive in order, each once. Applying all patches, [including the reader's
    /// own](Self::with_own), reproduces the document. A reader that lags by more than
    /// [`CHANGES_KEPT`](super::CHANGES_KEPT) changes gets the whole document instead of the missed
    /// changes.
    ///
    /// # Errors
    ///
    /// - [`Error::Damaged`]: the stored data is not a valid document. The next call waits until the
    ///   stored data changes.
    /// - [`Error::Stopped`]: the node has stopped.
    /// - The code `REFUSED`: the right to read the document was lost. Open it again.
    ///
    /// # Cancel safety
    ///
    /// No change is lost if the future is dropped.
    pub async fn next(&mut self) -> Result<Change, Error> {
        poll_fn(|cx| self.poll_change(cx)).await
    }

    fn poll_change(&mut self, cx: &mut Context<'_>) -> Poll<Result<Change, Error>> {
        loop {
            // Any later update wakes this task, so none is missed.
            self.updates.mark_unchanged();
            let number = &mut self.number;
            let with_own = self.with_own;
            if let Some(change) =
                self.follower.with_holder(|holder| holder.next_after(number, with_own))
            {
                return Poll::Ready(change);
            }
            self.follower.check_running()?;
            let mut updates = self.updates.clone();
            let node = self.follower.node();
            let changed = async move { drop(updates.changed().await) };
            ready!(self.waiting.poll(cx, || node.until(Phase::Stopped, changed)));
        }
    }
}

#[cfg(feature = "stream")]
impl futures_core::Stream for Changes {
    type Item = Result<Change, Error>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.has_ended {
            return Poll::Ready(None);
        }
        let change = ready!(self.poll_change(cx));
        self.has_ended = change
            .as_ref()
            .is_err_and(|error| error.code() == zmesh_base::error::ErrorCode::Refused);
        Poll::Ready(Some(change).filter(|change| *change != Err(Error::Stopped)))
    }
}
