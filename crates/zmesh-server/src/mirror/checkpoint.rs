//! The checkpoint that a mirror stores in the target cluster.
//!
//! ```text
//! _mirror/keys/PREFIX     {"position": "812@CLUSTER", "end": 815, "told": 1767225600000}
//! _mirror/topics/NAME     {"position": "42@TOPIC.CLUSTER", "end": 42, "told": 1767225600000}
//! ```
//!
//! The first key also marks the prefix as writable only by the mirror.
//!
//! Pure.

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{Status, What};
use crate::kv::mirror::MARKS;

/// The prefix of all checkpoint keys.
pub(super) const PREFIX: &str = "_mirror/";
const TOPICS: &str = "_mirror/topics/";

/// The stored progress of a mirror.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub(super) struct Checkpoint {
    /// The source position up to which data was copied, as text. `None` until the initial copy is
    /// complete.
    pub(super) position: Option<String>,
    /// The source's last revision or next offset.
    pub(super) end: u64,
    /// When `end` was read, in milliseconds since the Unix epoch.
    pub(super) told: u64,
    /// Whether the target has whole keys as of `position`. Earlier releases omit the field.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_whole: bool,
}

/// Returns the key of a mirror's checkpoint.
pub(super) fn key(what: &What) -> Bytes {
    match what {
        What::Keys(prefix) => [MARKS, prefix.as_bytes()].concat().into(),
        What::Topic(name) => format!("{TOPICS}{name}").into(),
    }
}

/// Returns the name of the lock that the active mirror process holds.
pub(super) fn lock_name(what: &What) -> String {
    match what {
        What::Keys(prefix) => format!("mirror/keys/{prefix}"),
        What::Topic(name) => format!("mirror/topics/{name}"),
    }
}

impl Checkpoint {
    pub(super) fn to_bytes(&self) -> Bytes {
        serde_json::to_vec(self).unwrap_or_default().into()
    }

    /// Parses a checkpoint. An invalid value yields one without a position.
    pub(super) fn of(value: &[u8]) -> Self {
        serde_json::from_slice(value).unwrap_or_default()
    }

    /// Returns the status in a key-value pair, or `None` if it is not a checkpoint.
    pub(super) fn status(key: &[u8], value: &[u8], now: u64) -> Option<Status> {
        let text = |name: &[u8]| String::from_utf8_lossy(name).into_owned();
        let what = match (key.strip_prefix(MARKS), key.strip_prefix(TOPICS.as_bytes())) {
            (Some(prefix), _) => What::Keys(text(prefix)),
            (None, Some(name)) => What::Topic(text(name)),
            (None, None) => return None,
        };
        let Self { position, end, told, .. } = Self::of(value);
        let number = |position: &String| position.split('@').next()?.parse().ok();
        let copied: u64 = position.as_ref().and_then(number).unwrap_or(0);
        let silent = Duration::from_millis(now.saturating_sub(told));
        Some(Status { what, lag: end.saturating_sub(copied), position, silent })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_reflects_the_checkpoint() {
        let topic = What::Topic("orders".to_owned());
        let position = Some("42@7.0b5e7a52-5a7c-4d0c-9b0e-6d1f2c3a4b5c".to_owned());
        let checkpoint =
            Checkpoint { position: position.clone(), end: 45, told: 9, is_whole: false };
        let silent = Duration::from_millis(3);
        let status = Status { what: topic.clone(), position, lag: 3, silent };
        assert_eq!(Checkpoint::status(&key(&topic), &checkpoint.to_bytes(), 12), Some(status));
        let keys = What::Keys(String::new());
        let status = Status { what: keys.clone(), position: None, lag: 0, silent: Duration::ZERO };
        assert_eq!(Checkpoint::status(&key(&keys), b"written by hand", 0), Some(status));
        assert_eq!(Checkpoint::status(b"_mirror/other", b"", 0), None);
    }
}
