//! The gateway's watchers: the keys that each one watches, and its pending changes.
//!
//! All watchers share one store watch, the [feed](super::feed), so more watchers do not add load on
//! the replica. A watcher that starts before the feed's position, or falls behind it, queries the
//! store to catch up.
//!
//! Pure. Invariant: a watcher's backlog holds every change to its keys after revision `from`, up to
//! the last revision that the feed delivered.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::task::Waker;

use bytes::Bytes;
use zmesh_base::limit::HTTP_WATCH_BYTES;

use super::entries::change;
use super::output::{Output, ReplyBudget};
use crate::kv::{Event, KeyRange, Revision};

/// The keys that a watcher watches.
#[derive(Clone, Debug)]
pub(super) enum WatchedKeys {
    One(Bytes),
    Prefix(Bytes),
}

/// The revision and the JSON of a change.
pub(super) type JsonChange = (u64, Arc<Output>);

/// A watcher's pending changes.
#[derive(Debug, Default)]
pub(super) struct ChangeBacklog {
    pub(super) from: u64,
    pub(super) changes: Vec<JsonChange>,
    bytes: usize,
}

#[derive(Debug)]
struct Watcher {
    keys: WatchedKeys,
    backlog: ChangeBacklog,
    has_update: bool,
    waker: Option<Waker>,
}

/// All watchers of a gateway, indexed by key.
#[derive(Debug, Default)]
pub(super) struct Watchers {
    all: HashMap<u64, Watcher>,
    /// Watcher ids by the length of their key or prefix, then by its bytes.
    index: BTreeMap<usize, HashMap<Bytes, Vec<u64>>>,
    last_id: u64,
    /// The common prefix of all watchers, including removed ones. `None` while there are no
    /// watchers.
    pub(super) prefix: Option<Bytes>,
    /// The last revision that the feed delivered. `None` until the feed has started.
    pub(super) seen: Option<Revision>,
}

impl WatchedKeys {
    fn prefix(&self) -> &Bytes {
        let (Self::One(prefix) | Self::Prefix(prefix)) = self;
        prefix
    }

    pub(super) fn range(&self) -> KeyRange {
        match self {
            Self::One(key) => KeyRange::key(key.clone()),
            Self::Prefix(prefix) => KeyRange::prefix(prefix.clone()),
        }
    }
}

impl ChangeBacklog {
    fn after(from: u64) -> Self {
        Self { from, ..Self::default() }
    }
}

impl Watcher {
    fn wake(&mut self) {
        self.has_update = true;
        self.waker.take().into_iter().for_each(Waker::wake);
    }
}

impl Watchers {
    pub(super) fn add(&mut self, keys: WatchedKeys) -> u64 {
        let own = keys.prefix();
        let common = self.prefix.get_or_insert_with(|| own.clone());
        common.truncate(common.iter().zip(own).take_while(|(one, other)| one == other).count());
        self.last_id += 1;
        self.index.entry(own.len()).or_default().entry(own.clone()).or_default().push(self.last_id);
        let backlog = ChangeBacklog::after(self.seen.map_or(0, |seen| seen.number));
        self.all.insert(
            self.last_id,
            Watcher { keys, backlog, has_update: self.seen.is_some(), waker: None },
        );
        self.last_id
    }

    pub(super) fn remove(&mut self, id: u64) {
        let Some(Watcher { keys, .. }) = self.all.remove(&id) else { return };
        let same_length = self.index.entry(keys.prefix().len()).or_default();
        let same = same_length.entry(keys.prefix().clone()).or_default();
        same.retain(|other| *other != id);
        if same.is_empty() {
            same_length.remove(keys.prefix());
        }
        self.index.retain(|_, same_length| !same_length.is_empty());
        if self.all.is_empty() {
            self.prefix = None;
            self.seen = None;
        }
    }

    /// Restarts the feed after `revision` and discards all backlogs.
    pub(super) fn begin(&mut self, revision: Revision) {
        self.seen = Some(revision);
        for watcher in self.all.values_mut() {
            watcher.backlog = ChangeBacklog::after(revision.number);
            watcher.wake();
        }
    }

    /// Distributes `events`, which must be all new changes under [`prefix`](Self::prefix) up to
    /// `seen`. Each is written once, for all its watchers.
    pub(super) fn feed(&mut self, events: &[Event], seen: Revision, replies: &ReplyBudget) {
        self.seen = Some(seen);
        for event in events {
            let mut text = None;
            let shorter = self.index.range(..=event.key.len());
            for id in shorter.filter_map(|(length, ids)| ids.get(&event.key[..*length])).flatten() {
                let Some(watcher) = self.all.get_mut(id) else { continue };
                let is_other = matches!(&watcher.keys, WatchedKeys::One(key) if *key != event.key);
                if is_other || event.revision <= watcher.backlog.from {
                    continue;
                }
                let write = || replies.write_queued(|writer| change(writer, event)).map(Arc::new);
                match text.get_or_insert_with(write) {
                    Ok(text) if watcher.backlog.bytes < HTTP_WATCH_BYTES as usize => {
                        watcher.backlog.bytes += text.bytes();
                        watcher.backlog.changes.push((event.revision, Arc::clone(text)));
                    }
                    Ok(_) | Err(_) => watcher.backlog = ChangeBacklog::after(seen.number),
                }
                watcher.wake();
            }
        }
    }

    /// Returns whether the watcher has an update, and registers `waker` for the next one.
    pub(super) fn has_update(&mut self, id: u64, waker: &Waker) -> bool {
        self.all.get_mut(&id).is_some_and(|watcher| {
            watcher.waker = Some(waker.clone());
            watcher.has_update
        })
    }

    /// Takes a watcher's backlog, with the revision up to which it is complete.
    pub(super) fn take(&mut self, id: u64) -> Option<(ChangeBacklog, Revision)> {
        let watcher = self.all.get_mut(&id)?;
        let seen = self.seen?;
        watcher.has_update = false;
        Some((std::mem::replace(&mut watcher.backlog, ChangeBacklog::after(seen.number)), seen))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cleared(revision: u64, key: &'static str) -> Event {
        Event { revision, key: key.into(), entry: None, previous: None }
    }

    fn take(watchers: &mut Watchers, id: u64) -> (u64, Vec<u64>) {
        let (backlog, _) = watchers.take(id).unwrap();
        (backlog.from, backlog.changes.iter().map(|(revision, _)| *revision).collect())
    }

    #[test]
    fn watcher_gets_its_changes_or_a_revision_to_catch_up_to() {
        let mut watchers = Watchers::default();
        let replies = ReplyBudget::new(crate::memory::Budget::new(1 << 20));
        let ids = [
            WatchedKeys::One("a/b".into()),
            WatchedKeys::Prefix("a/b".into()),
            WatchedKeys::Prefix("a/c".into()),
        ];
        let ids = ids.map(|keys| watchers.add(keys));
        assert_eq!(watchers.prefix, Some("a/".into()));
        watchers.begin(1.into());
        watchers.feed(
            &[cleared(2, "a/b"), cleared(3, "a/bb"), cleared(4, "a/")],
            5.into(),
            &replies,
        );
        let taken = ids.map(|id| take(&mut watchers, id));
        assert_eq!(taken, [(1, vec![2]), (1, vec![2, 3]), (1, vec![])]);

        let many: Vec<Event> = (6..5_000).map(|revision| cleared(revision, "a/c")).collect();
        watchers.feed(&many, 5_000.into(), &replies);
        watchers.feed(&[cleared(5_001, "a/c")], 5_001.into(), &replies);
        assert_eq!(ids.map(|id| watchers.has_update(id, Waker::noop())), [false, false, true]);
        assert_eq!(take(&mut watchers, ids[2]), (5_000, vec![5_001]));

        ids.into_iter().for_each(|id| watchers.remove(id));
        assert!(watchers.index.is_empty() && watchers.prefix.is_none());
    }
}
