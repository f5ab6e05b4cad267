//! The scripts that a port keeps for `EVALSHA`, while it runs them itself.
//!
//! Pure.

use std::collections::VecDeque;

use bytes::Bytes;
use parking_lot::Mutex;

use crate::kv::redis::script_cache::name_of;

const SOURCES_MAX: usize = 64;
const SOURCE_BYTES_MAX: usize = 16 << 10;

/// The scripts with their names, newest first.
#[derive(Default)]
pub(super) struct Sources(Mutex<VecDeque<(String, Bytes)>>);

impl Sources {
    pub(super) fn get(&self, name: &[u8]) -> Option<Bytes> {
        let sources = self.0.lock();
        sources.iter().find(|it| name.eq_ignore_ascii_case(it.0.as_bytes())).map(|it| it.1.clone())
    }

    /// Keeps a script and returns its name, unless it is too large.
    pub(super) fn insert(&self, source: &[u8]) -> Option<String> {
        let name = (source.len() <= SOURCE_BYTES_MAX).then(|| name_of(source))?;
        let mut sources = self.0.lock();
        sources.retain(|it| it.0 != name);
        sources.truncate(SOURCES_MAX - 1);
        sources.push_front((name.clone(), Bytes::copy_from_slice(source)));
        Some(name)
    }

    pub(super) fn clear(&self) {
        self.0.lock().clear();
    }
}
