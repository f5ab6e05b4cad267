//! Bookmarks: offsets bound to one incarnation of a topic.
//!
//! An incarnation lasts from the creation of a topic to its deletion. A bare offset changes meaning
//! when its topic is deleted and recreated, or when the cluster is replaced. The client therefore
//! tracks which incarnation an offset came from, and later operations on that offset are rejected
//! if the incarnation has changed.
//!
//! Pure.

use std::fmt;
use std::str::FromStr;

use uuid::Uuid;
use zmesh_base::internals;

/// One incarnation of a topic.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub(super) struct TopicOrigin {
    /// The id of the topic's cluster.
    pub(super) cluster: Uuid,
    /// The topic's [id](super::TopicView::id) within that cluster.
    pub(super) id: u64,
}

/// An offset bound to its topic, for applications that store their own position.
/// [`Topic::tail_at`](super::Topic::tail_at) and [`read_at`](super::Topic::read_at) resume from it,
/// and fail if the topic was deleted and recreated or belongs to another cluster. A restored topic
/// accepts the bookmarks of its source, up to the end that it had in the dump.
///
/// The text form is `OFFSET@TOPIC.CLUSTER`, using the topic id and cluster id. It contains no
/// spaces.
///
/// # Examples
///
/// ```
/// use zmesh::log::Bookmark;
///
/// let stored = "42@17.0b5e7a52-5a7c-4d0c-9b0e-6d1f2c3a4b5c";
/// let bookmark: Bookmark = stored.parse()?;
/// assert_eq!((bookmark.offset(), bookmark.to_string().as_str()), (42, stored));
/// # Ok::<(), zmesh::log::InvalidBookmark>(())
/// ```
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub struct Bookmark {
    pub(super) origin: TopicOrigin,
    pub(super) offset: u64,
}

/// The text is not a valid bookmark.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[error("invalid bookmark: expected OFFSET@TOPIC.CLUSTER, with the topic id and cluster id")]
pub struct InvalidBookmark;

#[internals]
impl Bookmark {
    /// Returns a bookmark for another offset in the same topic.
    #[internal]
    pub(crate) fn at(self, offset: u64) -> Self {
        Self { offset, ..self }
    }

    pub(crate) fn cluster(self) -> Uuid {
        self.origin.cluster
    }

    /// The offset of the next record to read.
    pub fn offset(&self) -> u64 {
        self.offset
    }
}

impl fmt::Display for Bookmark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { origin: TopicOrigin { cluster, id }, offset } = self;
        write!(f, "{offset}@{id}.{cluster}")
    }
}

impl FromStr for Bookmark {
    type Err = InvalidBookmark;

    fn from_str(text: &str) -> Result<Self, InvalidBookmark> {
        let parts = text.split_once('@').and_then(|(offset, topic)| {
            let (id, cluster) = topic.split_once('.')?;
            Some((offset.parse().ok()?, id.parse().ok()?, cluster.parse().ok()?))
        });
        let (offset, id, cluster) = parts.ok_or(InvalidBookmark)?;
        Ok(Self { origin: TopicOrigin { cluster, id }, offset })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// A stored bookmark must parse back to the same value.
        #[test]
        fn bookmarks_round_trip(offset: u64, id: u64, cluster: u128) {
            let origin = TopicOrigin { cluster: Uuid::from_u128(cluster), id };
            let bookmark = Bookmark { origin, offset };
            prop_assert_eq!(bookmark.to_string().parse(), Ok(bookmark));
        }

        /// Bookmarks are read from external storage, which may contain anything.
        #[test]
        fn arbitrary_text_is_rejected_or_round_trips(text in "[0-9a-f@.-]{0,50}") {
            if let Ok(bookmark) = text.parse::<Bookmark>() {
                prop_assert_eq!(bookmark.to_string().parse(), Ok(bookmark));
            }
        }
    }
}
