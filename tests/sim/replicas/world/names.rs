//! Sessionless clients, like `zmesh kv set`. Each command has a random id, and is resubmitted to
//! any node until the client learns its outcome.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use zmesh::replica::CommandId;
use zmesh_protocol::replica::submission::{NUMBER_MAX, Outcome, SessionError, Submission};
use zmesh_replica::{FEATURE_LEVEL, Reply};

use super::{Checked, Event, Mutant, Running, World, check, set};

const CLIENTS: usize = 3;
/// The bit that marks a command id as sessionless.
const SESSIONLESS_BIT: u64 = 1 << 63;

/// The state of the clients.
#[derive(Default)]
pub(super) struct Names {
    clients: [Option<Named>; CLIENTS],
    /// The command of each pending submission.
    tickets: BTreeMap<u64, CommandId>,
    /// The first response to each command.
    outcomes: BTreeMap<CommandId, Outcome>,
    /// Commands that were acknowledged to their client.
    pub(super) done: Vec<Bytes>,
    /// The number of commands whose outcome is unknown because their id was evicted.
    pub(super) forgotten: u64,
}

/// A pending command.
#[derive(Clone)]
struct Named {
    id: CommandId,
    began: u64,
    command: Bytes,
}

impl Names {
    /// Whether `ticket` belongs to one of these clients.
    pub(super) fn has(&self, ticket: u64) -> bool {
        self.tickets.contains_key(&ticket)
    }

    /// Handles a reply. All replies to one command must have the same outcome.
    pub(super) fn answered(&mut self, ticket: u64, reply: &Reply) -> Checked {
        let Some(id) = self.tickets.remove(&ticket) else { return Ok(()) };
        let Ok(applied) = reply else { return Ok(()) };
        let outcome = Outcome::decode(&applied.response).ok_or("no outcome")?;
        let waiting = self.clients.iter_mut().find(|it| it.as_ref().is_some_and(|it| it.id == id));
        match outcome {
            Outcome::Done { .. } => {
                let first = self.outcomes.entry(id).or_insert_with(|| outcome.clone());
                check(*first == outcome, || format!("{id:?}: {first:?}, then {outcome:?}"))?;
                self.done.extend(waiting.and_then(Option::take).map(|named| named.command));
            }
            Outcome::Refused(SessionError::Expired) => {
                self.forgotten += u64::from(waiting.and_then(Option::take).is_some());
            }
            Outcome::Refused(error) => return Err(format!("{id:?} was refused: {error}")),
        }
        Ok(())
    }
}

impl World {
    /// Makes a random client retry its pending command or submit a new one.
    pub(super) fn named_client(&mut self) -> Checked {
        self.after_ms(0..60, Event::NamedClient);
        let at = self.rng.usize(0..CLIENTS);
        let node = self.contact();
        if self.nodes[node].paused_until > self.now {
            return Ok(());
        }
        let Some(running) = &mut self.nodes[node].running else { return Ok(()) };
        self.tickets += 1;
        let ticket = self.tickets;
        let any_time = self.plan.mutant == Some(Mutant::OmitStartIndex);
        let named = self.names.clients[at].get_or_insert_with(|| Named {
            id: CommandId {
                session: SESSIONLESS_BIT | self.rng.u64(..),
                serial: SESSIONLESS_BIT | self.rng.u64(..),
            },
            began: if any_time { NUMBER_MAX } else { running.core.applied() },
            command: set(&Bytes::from(format!("named-{at}")), ticket),
        });
        let Named { id, began: lowest, command } = named.clone();
        self.names.tickets.insert(ticket, id);
        let deadline = self.now + Duration::from_millis(self.rng.u64(30..1_500));
        let submission = Submission::Numbered { id, lowest, command };
        running.core.propose(submission.encode(), deadline, ticket);
        self.wake_at(node, self.now);
        Ok(())
    }

    /// Raises the feature level to the current one, as the driver does.
    pub(super) fn raise_level(&self, running: &mut Running) {
        if running.core.may_raise_level() {
            let levels = self.nodes.iter().map(|node| (node.raft_id, FEATURE_LEVEL)).collect();
            running.core.announced(&levels);
        }
    }
}
