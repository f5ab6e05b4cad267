//! What a state machine tells a replica about its watches, so that a write concerns only the
//! watches of its own keys.

use bytes::Bytes;

/// A state machine whose blocking queries can wait for changes of keys.
pub trait Watchable {
    /// What a query waits for, if it is a watch.
    fn watch_of(&self, query: &Bytes) -> Option<Watch>;

    /// The revision that all later changes exceed.
    fn last_revision(&self) -> u64;

    /// Calls `see` with each key that has changed after a [revision](Self::last_revision).
    fn changed_keys(&self, since: u64, see: &mut dyn FnMut(&[u8]));

    /// A watch that [starts](Watch::from) before this revision may have a response although none of
    /// its keys has changed.
    fn outdated_before(&self) -> u64;

    /// Like [`poll_query`](super::StateMachine::poll_query) at the log time `now`, for a watch that
    /// is known to match no change up to the revision `since`.
    fn poll_watch(&self, query: &Bytes, since: u64, now: Option<u64>) -> Option<Bytes>;
}

/// What a watch waits for.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Watch {
    /// What all of its keys start with.
    pub prefix: Bytes,
    /// The first revision that it asks for.
    pub from: u64,
}
