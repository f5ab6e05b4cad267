//! Reports the outcome of a command to a client that lost the response.
//!
//! An inquiry is a linearizable read, so it sees everything committed before it was issued. A
//! command that it does not find may still be in progress: queued or proposed by this leader, but
//! undecided.
//!
//! Pure.

use bytes::Bytes;

use super::Core;
use crate::consensus::Log;
use crate::machine::Machine;
use crate::submission::CommandId;
use crate::time::Time;

impl<M: Machine, T, L: Log> Core<M, T, L> {
    /// Accepts or rejects an inquiry about a command. It behaves like [`Self::read`], with the
    /// response from [`Machine::inquire`].
    pub fn inquire(&mut self, id: CommandId, deadline: Time, ticket: T) {
        self.inquire_as((id, Bytes::new()), deadline, ticket);
    }

    /// Like [`inquire`](Self::inquire), with the encoded [owner](crate::owner) if any.
    pub(crate) fn inquire_as(
        &mut self,
        (id, owner): (CommandId, Bytes),
        deadline: Time,
        ticket: T,
    ) {
        self.read_as(Some(id), owner, deadline, ticket);
    }

    /// Whether the command is queued or proposed here, and undecided. A linear scan suffices, since
    /// inquiries are rare.
    pub(super) fn is_in_flight(&self, id: CommandId) -> bool {
        let mut waiting =
            self.queued.iter().chain(self.proposed.values()).chain(self.preparing.iter());
        waiting.any(|operation| operation.id == Some(id))
    }
}
