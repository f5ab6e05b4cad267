//! Tells a client that lost the answer what became of its command.
//!
//! An inquiry is a query, so it sees everything that was committed when it was made. A command that it does
//! not find may still be in progress: proposed by this leader, or about to be, and not decided.
//!
//! Pure.

use bytes::Bytes;

use super::Core;
use crate::consensus::Log;
use crate::replica::machine::Machine;
use crate::replica::submission::CommandId;
use crate::time::Time;

impl<M: Machine, T, L: Log> Core<M, T, L> {
    /// Accepts an inquiry about a command, or answers why not. Otherwise this is like [`Self::read`]; the
    /// answer comes from [`Machine::inquire`].
    pub fn inquire(&mut self, id: CommandId, deadline: Time, ticket: T) {
        self.read_as(Some(id), Bytes::new(), deadline, ticket);
    }

    /// Whether this replica has the command and it is not decided yet. All waiting operations are searched,
    /// since inquiries are rare.
    pub(super) fn is_under_way(&self, id: CommandId) -> bool {
        let mut waiting = self.queued.iter().chain(self.proposed.values());
        waiting.any(|operation| operation.id == Some(id))
    }
}
