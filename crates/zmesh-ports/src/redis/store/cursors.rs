//! The `SCAN` cursors of a cluster below feature level 4, whose members resume a scan from a key.
//!
//! Pure.

use std::collections::VecDeque;

use bytes::Bytes;
use parking_lot::Mutex;

use crate::kv::redis::args::parsed;

/// The maximum number of cursors kept. The oldest is evicted first.
const CURSORS_MAX: usize = 4_096;

/// The latest cursors, each with the key at which its scan resumes.
#[derive(Default)]
pub(in crate::redis) struct Cursors(Mutex<VecDeque<(u64, Bytes)>>);

impl Cursors {
    pub(in crate::redis) fn remember(&self, new: &[(u64, Bytes)]) {
        for (cursor, key) in new {
            let mut cursors = self.0.lock();
            cursors.push_front((*cursor, Bytes::copy_from_slice(key)));
            cursors.truncate(CURSORS_MAX);
        }
    }

    /// The key at which a scan resumes, or `None` if the store interprets the cursor itself. A scan
    /// that began before an upgrade continues by key.
    pub(in crate::redis) fn key_of(&self, cursor: &[u8], is_extended: bool) -> Option<Bytes> {
        match parsed(cursor)? {
            0_u64 => (!is_extended).then(Bytes::new),
            cursor => self.0.lock().iter().find(|it| it.0 == cursor).map(|it| it.1.clone()),
        }
    }
}
