//! Offsets that remember which topic they belong to.
//!
//! An offset is a bare number, and means something else once its topic was deleted and created again, or its
//! cluster replaced by a new one. So a client remembers of which topic it was told an offset, and what it
//! does with that later is refused if the topic is another one by then.
//!
//! Pure.

use std::fmt;
use std::str::FromStr;

use uuid::Uuid;

/// One incarnation of a topic.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub(super) struct Origin {
    /// The cluster that has it.
    pub(super) cluster: Uuid,
    /// The [id](super::TopicView::id) of the topic there.
    pub(super) id: u64,
}

/// An offset together with its topic, for programs that store their position themselves.
/// [`Topic::tail_at`](super::Topic::tail_at) and [`read_at`](super::Topic::read_at) continue there, and
/// refuse if the topic was deleted and created again, or is in another cluster.
///
/// As text it is `OFFSET@TOPIC.CLUSTER`, with the ids of both, and has no spaces.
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
    pub(super) origin: Origin,
    pub(super) offset: u64,
}

/// The text is not a bookmark.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[error("a bookmark is OFFSET@TOPIC.CLUSTER, with the ids of the topic and of its cluster")]
pub struct InvalidBookmark;

impl Bookmark {
    /// The same topic, at another offset.
    #[cfg(feature = "replica")]
    #[doc(hidden)]
    pub fn at(self, offset: u64) -> Self {
        Self { offset, ..self }
    }

    /// The offset of the next record to read.
    pub fn offset(&self) -> u64 {
        self.offset
    }
}

impl fmt::Display for Bookmark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { origin: Origin { cluster, id }, offset } = self;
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
        Ok(Self { origin: Origin { cluster, id }, offset })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        /// What a program has stored is what it was given.
        #[test]
        fn bookmarks_round_trip(offset: u64, id: u64, cluster: u128) {
            let origin = Origin { cluster: Uuid::from_u128(cluster), id };
            let bookmark = Bookmark { origin, offset };
            prop_assert_eq!(bookmark.to_string().parse(), Ok(bookmark));
        }

        /// Anybody may have written to where it was stored.
        #[test]
        fn other_text_is_none(text in "[0-9a-f@.-]{0,50}") {
            if let Ok(bookmark) = text.parse::<Bookmark>() {
                prop_assert_eq!(bookmark.to_string().parse(), Ok(bookmark));
            }
        }
    }
}
