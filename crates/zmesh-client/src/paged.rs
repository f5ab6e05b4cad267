//! Shell: Lists that take several requests.
//!
//! A replica answers with one page, so that no read holds it up. [`PagedList`] requests pages until the
//! list or the caller's limit ends. Each kind of list only says how one page is read.

use std::fmt;
use std::pin::Pin;

type ListTask<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// Some items, and the position of the rest, if there may be any.
pub(crate) type ListPart<T, P> = (Vec<T>, Option<P>);

/// A list of any length. Await it for all items, or call [`next_page`](Self::next_page) to hold few
/// of them at a time.
///
/// An item that exists throughout the read is returned exactly once. One that is added or removed
/// meanwhile may or may not be. Each page has the full timeout.
///
/// # Errors
///
/// The error of the first page that fails. A read has no side effects.
///
/// # Examples
///
/// ```
/// # async fn example(log: zmesh::log::Log) -> Result<(), zmesh::log::Error> {
/// let all = log.topics("orders.", "", None).await?;
///
/// let mut topics = log.topics("orders.", "", None);
/// while let Some(page) = topics.next_page().await? {
///     println!("{} of {} topics", page.len(), all.len());
/// }
/// # Ok(()) }
/// ```
#[must_use = "nothing is read unless it is awaited"]
pub struct PagedList<T, E> {
    /// `None` after the last page.
    rest: Option<ListRest<T, E>>,
    /// The number of items that the caller still wants.
    wanted: usize,
}

/// Reads the next page, given the number of items that are wanted.
struct ListRest<T, E>(Box<dyn Fn(usize) -> PageTask<T, E> + Send + Sync>);

type PageTask<T, E> = ListTask<Result<ListPart<T, ListRest<T, E>>, E>>;

impl<T: Send + 'static, E: Send + 'static> PagedList<T, E> {
    /// `read` returns the page at a position. It may return fewer items than wanted, or more.
    pub(crate) fn new<P, F>(start: P, read: fn(P, usize) -> F) -> Self
    where
        P: Clone + Send + Sync + 'static,
        F: Future<Output = Result<ListPart<T, P>, E>> + Send + 'static,
    {
        Self { rest: Some(ListRest::at(start, read)), wanted: usize::MAX }
    }

    /// Ends the list after this many items. `None` sets no limit.
    pub fn limit(self, items: impl Into<Option<usize>>) -> Self {
        Self { wanted: items.into().unwrap_or(usize::MAX), ..self }
    }

    /// Reads the next items, of which there is at least one. Returns `None` after the last.
    ///
    /// # Errors
    ///
    /// As [`PagedList`]. The next call repeats the page.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future does not skip a page.
    pub async fn next_page(&mut self) -> Result<Option<Vec<T>>, E> {
        while self.wanted > 0
            && let Some(ListRest(read)) = &self.rest
        {
            let (mut items, rest) = read(self.wanted).await?;
            items.truncate(self.wanted);
            self.wanted -= items.len();
            self.rest = rest;
            if !items.is_empty() {
                return Ok(Some(items));
            }
        }
        Ok(None)
    }
}

impl<T: Send + 'static, E: Send + 'static> IntoFuture for PagedList<T, E> {
    type Output = Result<Vec<T>, E>;
    type IntoFuture = ListTask<Self::Output>;

    fn into_future(mut self) -> Self::IntoFuture {
        Box::pin(async move {
            let mut all = Vec::new();
            while let Some(page) = self.next_page().await? {
                all.extend(page);
            }
            Ok(all)
        })
    }
}

impl<T, E> fmt::Debug for PagedList<T, E> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("PagedList").field("wanted", &self.wanted).finish_non_exhaustive()
    }
}

impl<T: Send + 'static, E: Send + 'static> ListRest<T, E> {
    fn at<P, F>(position: P, read: fn(P, usize) -> F) -> Self
    where
        P: Clone + Send + Sync + 'static,
        F: Future<Output = Result<ListPart<T, P>, E>> + Send + 'static,
    {
        Self(Box::new(move |wanted| -> PageTask<T, E> {
            let page = read(position.clone(), wanted);
            Box::pin(async move {
                let (items, next) = page.await?;
                Ok((items, next.map(|next| Self::at(next, read))))
            })
        }))
    }
}

/// The number of items to request: those that are wanted, up to the size of a page.
pub(crate) fn page_size<N: Copy + Ord + TryFrom<usize>>(wanted: usize, page: N) -> N {
    N::try_from(wanted).map_or(page, |wanted| wanted.min(page))
}
