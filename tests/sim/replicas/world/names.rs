//! Clients without a session, as `zmesh kv set` is one: each command has a name, and is submitted again and
//! again, to anybody, until its client hears what became of it.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use zmesh::replica::session::{NUMBER_MAX, Outcome, SessionError, Submission};
use zmesh::replica::{CommandId, FEATURE_LEVEL, Reply};

use super::{Checked, Event, Mutant, Running, World, check, set};

const CLIENTS: usize = 3;
/// The bit by which a name is known.
const NAME: u64 = 1 << 63;

/// What the clients know.
#[derive(Default)]
pub(super) struct Names {
    clients: [Option<Named>; CLIENTS],
    /// Which command each submission is of.
    tickets: BTreeMap<u64, CommandId>,
    /// The first answer to each command.
    outcomes: BTreeMap<CommandId, Outcome>,
    /// Commands of which a client was told that they are done.
    pub(super) done: Vec<Bytes>,
    /// Commands of which nobody knows any more what became of them.
    pub(super) forgotten: u64,
}

/// A command whose client waits for its outcome.
#[derive(Clone)]
struct Named {
    id: CommandId,
    began: u64,
    command: Bytes,
}

impl Names {
    /// Whether the answer to this submission is for one of these clients.
    pub(super) fn has(&self, ticket: u64) -> bool {
        self.tickets.contains_key(&ticket)
    }

    /// A replica answers. One command has one outcome, whoever tells it and however often.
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
    /// Some client submits what it waits for, once more, or begins something.
    pub(super) fn named_client(&mut self) -> Checked {
        self.after_ms(0..60, Event::NamedClient);
        let (at, node) = (self.rng.usize(0..CLIENTS), self.asked());
        if self.nodes[node].paused_until > self.now {
            return Ok(());
        }
        let Some(running) = &mut self.nodes[node].running else { return Ok(()) };
        self.tickets += 1;
        let ticket = self.tickets;
        let any_time = self.plan.mutant == Some(Mutant::BeganAnyTime);
        let named = self.names.clients[at].get_or_insert_with(|| Named {
            id: CommandId { session: NAME | self.rng.u64(..), serial: NAME | self.rng.u64(..) },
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

    /// The members agree on what clients without a session need.
    pub(super) fn raise_level(&self, running: &mut Running) {
        if self.plan.sessions && running.core.may_raise_level() {
            let levels = self.nodes.iter().map(|node| (node.raft_id, FEATURE_LEVEL)).collect();
            running.core.announced(&levels);
        }
    }
}
