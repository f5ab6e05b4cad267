//! Clients with a session. Each resubmits a command to any node until it learns the outcome, even
//! while earlier submissions are in flight.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use zmesh::replica::CommandId;
use zmesh_protocol::replica::submission::{Outcome, SessionError, Submission};
use zmesh_replica::Reply;

use super::{Checked, Event, Mutant, World, check, set};

/// The number of clients.
pub(super) const CLIENTS: usize = 3;
/// The idle timeout of a session. Clients occasionally pause for longer.
const IDLE: Duration = Duration::from_secs(1);

/// The state of the clients.
#[derive(Default)]
pub(super) struct Sessions {
    clients: Vec<Client>,
    /// The client and the command of each pending submission.
    tickets: BTreeMap<u64, (usize, Submitted)>,
    /// The first response to each command.
    outcomes: BTreeMap<CommandId, Outcome>,
    /// Commands that were acknowledged to their client.
    done: Vec<Bytes>,
    pub(super) retries: u64,
    pub(super) expired: u64,
}

#[derive(Default)]
struct Client {
    session: Option<u64>,
    serial: u64,
    /// The pending command.
    command: Option<Bytes>,
}

#[derive(Clone, Copy, Eq, PartialEq)]
enum Submitted {
    Command(CommandId),
    Open,
}

impl Sessions {
    pub(super) fn new() -> Self {
        Self { clients: (0..CLIENTS).map(|_| Client::default()).collect(), ..Self::default() }
    }

    /// The acknowledged commands.
    pub(super) fn done(&self) -> &[Bytes] {
        &self.done
    }

    /// Whether `ticket` belongs to one of these clients.
    pub(super) fn has(&self, ticket: u64) -> bool {
        self.tickets.contains_key(&ticket)
    }

    /// Handles a reply. All replies to one command must have the same outcome.
    pub(super) fn answered(&mut self, ticket: u64, reply: &Reply) -> Checked {
        let Some((at, submitted)) = self.tickets.remove(&ticket) else { return Ok(()) };
        let client = &mut self.clients[at];
        let Ok(applied) = reply else { return Ok(()) };
        let outcome = Outcome::decode(&applied.response).ok_or("no outcome")?;
        let id = match submitted {
            Submitted::Command(id) => id,
            Submitted::Open => {
                if let (Outcome::Done { index, .. }, None) = (outcome, client.session) {
                    client.session = Some(index);
                    client.serial = 1;
                }
                return Ok(());
            }
        };
        let current = client.session == Some(id.session) && client.serial == id.serial;
        match outcome {
            Outcome::Done { .. } => {
                let first = self.outcomes.entry(id).or_insert_with(|| outcome.clone());
                check(*first == outcome, || format!("{id:?}: {first:?}, then {outcome:?}"))?;
                if current {
                    self.done.extend(client.command.take());
                    client.serial += 1;
                }
                Ok(())
            }
            // The outcome is unknown, and the client abandons the command.
            Outcome::Refused(SessionError::Expired) => {
                if client.session == Some(id.session) {
                    self.expired += 1;
                    *client = Client::default();
                }
                Ok(())
            }
            // A reply to a command that is no longer pending.
            Outcome::Refused(SessionError::Stale) if !current => Ok(()),
            Outcome::Refused(error) => Err(format!("{id:?} was refused: {error}")),
        }
    }
}

impl World {
    /// Makes a random client retry its pending command or submit the next one.
    pub(super) fn session_client(&mut self) -> Checked {
        let longest = if self.rng.u32(0..40) == 0 { 2_500 } else { 60 };
        self.after_ms(0..longest, Event::SessionClient);
        let at = self.rng.usize(0..CLIENTS);
        let node = self.contact();
        if self.nodes[node].paused_until > self.now || self.nodes[node].running.is_none() {
            return Ok(());
        }
        self.tickets += 1;
        let ticket = self.tickets;
        let client = &mut self.sessions.clients[at];
        let (submission, submitted) = match client.session {
            None => (Submission::Open { idle: IDLE }, Submitted::Open),
            Some(session) => {
                self.sessions.retries += u64::from(client.command.is_some());
                if client.command.is_some() && self.plan.mutant == Some(Mutant::RenumberRetries) {
                    client.serial += 1;
                }
                let key = Bytes::from(format!("session-{at}"));
                let command = client.command.get_or_insert_with(|| set(&key, ticket)).clone();
                let id = CommandId { session, serial: client.serial };
                let submission = Submission::Numbered { id, lowest: id.serial, command };
                (submission, Submitted::Command(id))
            }
        };
        self.sessions.tickets.insert(ticket, (at, submitted));
        let deadline = self.now + Duration::from_millis(self.rng.u64(30..1_500));
        if let Some(running) = &mut self.nodes[node].running {
            running.core.propose(submission.encode(), deadline, ticket);
        }
        self.wake_at(node, self.now);
        Ok(())
    }

    /// Checks that the most up-to-date replica applied every acknowledged command exactly once.
    pub(super) fn done_once(&self) -> Checked {
        let running = self.nodes.iter().filter_map(|node| node.running.as_ref());
        let newest = running.max_by_key(|running| running.core.applied());
        let ledger = newest.ok_or("no replica is running")?.core.machine().inner();
        for command in self.sessions.done().iter().chain(&self.names.done) {
            let count = ledger.count(command);
            check(count == 1, || format!("an acknowledged command was applied {count} times"))?;
        }
        Ok(())
    }
}
