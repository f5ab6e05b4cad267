//! Revisions that jump ahead to continue another store's history. Earlier changes keep their
//! revisions.

use super::*;
use crate::kv::table::GetEntry;
use crate::replica::Sessions;
use zmesh_protocol::replica::submission::{Outcome, Submission};

/// The state machine before its first stamp, wrapped in the session layer as it is on a replica.
struct World {
    sessions: Sessions<KvMachine>,
    index: u64,
}

impl World {
    fn new() -> Self {
        Self { sessions: Sessions::new(KvMachine::new()), index: 1 }
    }

    fn submit(&mut self, submission: &Submission) -> Bytes {
        self.index += 1;
        let mut effects = Effects::at_level(LEVEL_MAX);
        let outcome = self.sessions.apply(self.index, &submission.encode(), &mut effects);
        match Outcome::decode(&outcome) {
            Some(Outcome::Done { response, .. }) => response,
            other => panic!("{other:?}"),
        }
    }

    fn apply(
        &mut self,
        command: &impl Row<Table = StoreCommand, Error = InvalidCommand>,
    ) -> Response {
        let command = command.request().unwrap();
        Response::decode(&self.submit(&Submission::Once { command })).unwrap()
    }

    /// Sets a key, and returns the revision.
    fn set(&mut self, key: &'static str) -> u64 {
        let key = Bytes::from_static(key.as_bytes());
        let value = Bytes::new();
        let response = self.apply(&SetKey { key, value });
        let Response::Done { revision } = response else { panic!("{response:?}") };
        revision
    }

    fn poll(
        &self,
        query: &impl Row<Table = StoreQuery, Error = InvalidCommand>,
    ) -> Option<Response> {
        let answer = self.sessions.poll_query(&query.request().unwrap(), &NoAppliedLog)?;
        Some(Response::decode(&answer).unwrap())
    }

    fn may_answer(
        &self,
        query: &impl Row<Table = StoreQuery, Error = InvalidCommand>,
        since: u64,
    ) -> bool {
        is_selected(self.sessions.inner(), &query.request().unwrap(), since)
    }
}

fn events(from: u64) -> GetEvents {
    let range = KeyRange::all();
    let from = Position { revision: from, ordinal: 0 };
    GetEvents {
        query: EventQuery { range, from, limit: 10, bytes_max: 1_000, wants_previous: false },
    }
}

/// Watches, reads and waiting queries continue across the jump without missing changes.
#[test]
fn history_continues_across_a_jump() {
    let mut world = World::new();
    let first = world.set("a");
    let waits = events(first + 1);
    let since = first;
    assert_eq!(world.poll(&waits), None);
    world.submit(&Submission::Above { number: 1_000_000 });
    assert!(!world.may_answer(&waits, since), "nothing has changed");
    let second = world.set("a");
    assert!(second > 1_000_000, "{second}");
    assert!(world.may_answer(&waits, since), "across the jump");
    assert!(world.may_answer(&waits, second - 1));
    assert!(!world.may_answer(&waits, second), "already seen changes count as new");
    let Some(Response::Events(found)) = world.poll(&waits) else { panic!("no events") };
    assert_eq!(found.events.len(), 1);
    let read = |world: &World, revision| {
        let entry = GetEntry { key: Bytes::from_static(b"a"), revision };
        let query = AtLeast { revision, query: entry.request().unwrap() };
        let response = world.poll(&query)?;
        let Response::Entry { entry, .. } = response else { panic!("{response:?}") };
        Some((entry.revision, entry.created, entry.version))
    };
    assert_eq!(read(&world, first), Some((first, first, 1)));
    assert_eq!(read(&world, second), Some((second, first, 2)));
    assert_eq!(read(&world, second + 1), None, "the revision is not reached yet");

    let bytes = image_bytes(world.sessions.snapshot());
    let mut other = World::new();
    other.sessions.restore(&mut &bytes[..]).unwrap();
    assert_eq!(other.sessions, world.sessions);
    other.index = world.index;
    assert_eq!(other.set("b"), second + 1);
    assert!(other.may_answer(&events(second + 1), second));
}

/// An expiry command names the last renewal, whose number may be from before or after the jump.
#[test]
fn leases_survive_a_jump() {
    let mut world = World::new();
    let grant = GrantLease { ttl: Duration::from_secs(3) };
    let Response::Leases { leases, .. } = world.apply(&grant) else { panic!("no lease") };
    let lease = leases[0].id;
    let early = world.sessions.inner().alarms()[0].command.clone();
    world.submit(&Submission::Above { number: 1_000_000 });
    world.apply(&KeepLease { lease });
    world.submit(&Submission::Once { command: early });
    assert_eq!(world.sessions.inner().alarms().len(), 1, "the lease expired despite its renewal");
    let late = world.sessions.inner().alarms()[0].command.clone();
    world.submit(&Submission::Once { command: late });
    assert!(world.sessions.inner().alarms().is_empty());
    let Response::Leases { leases, .. } = world.apply(&grant) else { panic!("no lease") };
    assert!(leases[0].id > 1_000_000);
}
