//! The public form of a [`TopicBacklog`].
//!
//! It is a type of its own because the released `Backlog::local` takes a `Replica`, which
//! `zmesh-commands` cannot name. The release implements `Wire` for it too.

use crate::codec::{Key, Name, NonDefault, Wire};
use crate::kv::command::outbox::{BacklogList, TopicBacklog};

/// What the outbox holds for one topic.
#[derive(Clone, Debug, Default, Eq, PartialEq, serde::Serialize, Wire)]
#[non_exhaustive]
pub struct Backlog {
    /// The topic.
    #[wire(with = Name)]
    pub topic: String,
    /// The number of records that wait to be appended.
    pub records: u64,
    /// The number of acknowledgements that wait to reach the topic's consumer groups.
    pub acks: u64,
    /// The size of both, as counted against the store's limit.
    pub bytes: u64,
    /// When the oldest of them was committed, in milliseconds since the Unix epoch, or 0.
    pub oldest_ms: u64,
    /// Whether a feed is still copying its initial keys to the topic.
    pub is_copying: bool,
    /// Why the log does not accept the oldest record or acknowledgement, if it has refused it.
    #[wire(with = NonDefault<Key>)]
    pub blocked: Option<String>,
}

impl Backlog {
    /// Reads the backlogs from a replica of the store, so that they are also known without a quorum.
    #[cfg(feature = "replica")]
    #[doc(hidden)]
    pub async fn local(store: &crate::replica::Replica) -> Vec<Self> {
        use crate::codec::Row;
        use crate::kv::table::ListBacklogs;

        let Ok(query) = (ListBacklogs { after: 0 }).request() else { return Vec::new() };
        let applied = store.read_stale(query).await.ok();
        let found = applied.and_then(|applied| ListBacklogs::response(&applied.response));
        found.map(Self::all).unwrap_or_default()
    }

    pub(super) fn all(list: BacklogList) -> Vec<Self> {
        list.backlogs.into_iter().map(Self::of).collect()
    }

    fn of(backlog: TopicBacklog) -> Self {
        let TopicBacklog { topic, records, acks, bytes, oldest_ms, is_copying, blocked } = backlog;
        Self { topic, records, acks, bytes, oldest_ms, is_copying, blocked }
    }
}
