//! Commands that have a name instead of a session: a client that writes once needs no other entry of the log.
//!
//! The last ones are kept with their responses, as many as there is room for. A command whose name is not
//! known was never applied, unless it may be one of those that are forgotten. Its client says when it began:
//! everything that it submitted has a higher index.
//!
//! Pure and deterministic. Invariant: a name is applied at most once.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::SessionLimits;
use crate::cow::Queue;
use crate::replica::submission::{CommandId, SessionError};

/// For each session that there may be, so many names are kept, and bytes for so many sessions: by default
/// 65,536 names and 16 MiB.
const NAMES_PER_SESSION: usize = 16;
const SESSIONS_OF_BYTES: usize = 64;
/// What a name counts besides its response.
const NAME_BYTES: usize = 100;

/// See the [module](self).
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(super) struct Names {
    /// In the order in which they were applied. Shared with images that are being written.
    kept: Queue<Named>,
    /// The log index of each.
    indexes: BTreeMap<CommandId, u64>,
    bytes: usize,
    /// The log index of the last one that is forgotten.
    forgotten: u64,
}

/// A command that was applied.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) struct Named {
    pub(super) id: CommandId,
    pub(super) index: u64,
    /// When its client began, or what the command does.
    pub(super) began: u64,
    pub(super) response: Bytes,
}

impl Names {
    /// No names that are kept, after those up to an index were forgotten.
    pub(super) fn forgotten_up_to(forgotten: u64) -> Self {
        Self { forgotten, ..Self::default() }
    }

    /// The log index of the last name that is forgotten.
    pub(super) fn forgotten(&self) -> u64 {
        self.forgotten
    }

    /// Those that are kept, in the order in which they were applied.
    pub(super) fn kept(&self) -> Queue<Named> {
        self.kept.clone()
    }

    pub(super) fn find(&self, id: CommandId) -> Option<&Named> {
        let index = self.indexes.get(&id)?;
        self.kept.get(self.kept.partition_point(|named| named.index < *index))
    }

    /// The command as it was applied before; none if it certainly was not.
    pub(super) fn recall(&self, id: CommandId, began: u64) -> Result<Option<&Named>, SessionError> {
        match self.find(id) {
            Some(named) if named.began == began => Ok(Some(named)),
            Some(_) => Err(SessionError::Mismatch),
            None if began < self.forgotten => Err(SessionError::Expired),
            None => Ok(None),
        }
    }

    /// Keeps a command that was applied, after all that are kept, and forgets others if there is no room.
    pub(super) fn keep(&mut self, named: Named, limits: &SessionLimits) {
        self.bytes += named.bytes();
        self.indexes.insert(named.id, named.index);
        self.kept.push_back(named);
        // The last one stays, however large it is.
        while self.kept.len() > 1 && self.is_over(1, limits) {
            let Some(oldest) = self.kept.pop_front() else { break };
            self.bytes -= oldest.bytes();
            self.indexes.remove(&oldest.id);
            self.forgotten = oldest.index;
        }
    }

    /// Whether a client that began at an index may soon be refused, since half of the room was used after it.
    pub(super) fn is_long_ago(&self, index: u64, limits: &SessionLimits) -> bool {
        let is_middle_later =
            || self.kept.get(self.kept.len() / 2).is_some_and(|middle| middle.index > index);
        self.is_over(2, limits) && is_middle_later()
    }

    /// Whether more is kept than a part of the limits.
    fn is_over(&self, part: usize, limits: &SessionLimits) -> bool {
        self.kept.len() > limits.sessions.saturating_mul(NAMES_PER_SESSION) / part
            || self.bytes > limits.result_bytes.saturating_mul(SESSIONS_OF_BYTES) / part
    }
}

impl Named {
    fn bytes(&self) -> usize {
        NAME_BYTES + self.response.len()
    }
}
