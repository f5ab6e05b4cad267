//! Shell: The changes of a document, one after the other.

use std::future::poll_fn;
#[cfg(feature = "stream")]
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use tokio::sync::watch;

use super::error::Error;
use super::follower::Follower;
use super::holder::{Change, Holder};
use crate::pending::Pending;

/// The changes that others make to a document, made by [`Document::changes`](super::Document::changes).
///
/// With the feature `stream` it is a `Stream` of the same items as those of [`next`](Self::next); it ends when
/// the node has stopped.
#[derive(Clone, Debug)]
pub struct Changes {
    follower: Arc<Follower>,
    news: watch::Receiver<u64>,
    /// The number of the last change that was returned.
    number: u64,
    with_own: bool,
    waiting: Pending<()>,
}

impl Changes {
    pub(super) fn new(follower: &Arc<Follower>) -> Self {
        let (news, number) = (follower.news(), follower.see(Holder::last));
        let waiting = Pending::default();
        Self { follower: Arc::clone(follower), news, number, with_own: false, waiting }
    }

    /// Begins with the whole document, if there is one.
    pub fn from_start(self) -> Self {
        Self { number: 0, ..self }
    }

    /// Also returns the changes that were made through this [`Document`](super::Document) and its clones, for
    /// who keeps a copy of his own and nothing else.
    pub fn with_own(self) -> Self {
        Self { with_own: true, ..self }
    }

    /// The next change. Waits until there is one, however long the store cannot be reached.
    ///
    /// Changes come in their order, each once. Whoever applies all patches
    /// [with his own](Self::with_own) has the document. A reader that is slower than
    /// [`CHANGES_KEPT`](super::CHANGES_KEPT) changes gets the whole document in place of those that it missed.
    ///
    /// # Errors
    ///
    /// [`Error::Damaged`]: what lies in the store is no document; the next call waits until that has changed.
    /// [`Error::Stopped`]: the node has stopped.
    ///
    /// # Cancel safety
    ///
    /// No change is lost if the future is dropped.
    pub async fn next(&mut self) -> Result<Change, Error> {
        poll_fn(|cx| self.poll_change(cx)).await
    }

    fn poll_change(&mut self, cx: &mut Context<'_>) -> Poll<Result<Change, Error>> {
        loop {
            // What comes from here on wakes us, so nothing is overlooked.
            self.news.mark_unchanged();
            let (number, with_own) = (&mut self.number, self.with_own);
            if let Some(change) = self.follower.see(|holder| holder.next_after(number, with_own)) {
                return Poll::Ready(change);
            }
            if self.follower.has_stopped() {
                return Poll::Ready(Err(Error::Stopped));
            }
            let mut news = self.news.clone();
            ready!(self.waiting.poll(cx, || async move { drop(news.changed().await) }));
        }
    }
}

#[cfg(feature = "stream")]
impl futures_core::Stream for Changes {
    type Item = Result<Change, Error>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let change = ready!(self.poll_change(cx));
        Poll::Ready(Some(change).filter(|change| *change != Err(Error::Stopped)))
    }
}
