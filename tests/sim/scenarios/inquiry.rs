//! Inquiries about the outcome of a command, on a single member.

use zmesh::replica::session::Inquiry;
use zmesh_protocol::replica::submission::{Outcome, Submission};
use zmesh_replica::Sessions;

use super::*;

/// A single-member cluster.
struct Single {
    core: Core<Sessions<KvMachine>, u32>,
    store: Store,
    now: Time,
}

impl Single {
    fn elected() -> Self {
        let member = Member { raft_id: 1, node: "a".parse().unwrap(), voter: true };
        let name = member.node.clone();
        let bootstrap = Bootstrap::new(vec![member]).unwrap();
        let disk = Arc::new(MemoryDisk::new());
        let dir = Path::new("/data");
        let options =
            wal::Options { segment_bytes: 1 << 20, reserve_bytes: 0, ..Default::default() };
        let store = Store::create(disk, dir, options, name, 1, &bootstrap).unwrap();
        let core = Core::new(Setup {
            raft_id: 1,
            incarnation: Incarnation(1),
            bootstrap,
            snapshot: None,
            older_snapshots: Vec::new(),
            hard_state: store.hard_state(),
            log: store.log(),
            machine: Sessions::new(KvMachine::new()),
            options: Options::default(),
            rng: fastrand::Rng::with_seed(1),
            now: Time::ZERO,
        });
        let mut single = Self { core: core.unwrap(), store, now: Time::ZERO };
        for _ in 0..40 {
            single.now = single.now + Duration::from_millis(50);
            single.core.turn(single.now);
            single.settle();
        }
        single
    }

    /// Persists pending writes and returns the responses.
    fn settle(&mut self) -> Vec<(u32, Bytes)> {
        let done = settle(&mut self.core, &mut self.store, &mut None, |_, _| ());
        done.into_iter().map(|done| (done.ticket, done.result.unwrap().response)).collect()
    }

    fn deadline(&self) -> Time {
        self.now + Duration::from_secs(5)
    }

    fn propose(&mut self, submission: &Submission, ticket: u32) {
        let deadline = self.deadline();
        self.core.propose(submission.encode(), deadline, ticket);
    }

    /// Runs an inquiry without persisting pending writes.
    fn inquire(&mut self, id: CommandId) -> Inquiry {
        let deadline = self.deadline();
        self.core.inquire(id, deadline, 99);
        self.core.turn(self.now);
        let done = self.core.take_done();
        let answer = done.into_iter().find(|done| done.ticket == 99).expect("an answer");
        Inquiry::decode(&answer.result.unwrap().response).unwrap()
    }
}

/// Between its proposal and its commit, a command must be reported as in progress, not as "not
/// seen".
#[test]
fn proposed_command_is_in_progress_until_it_is_applied() {
    let mut single = Single::elected();
    single.propose(&Submission::Open { idle: Duration::from_secs(60) }, 1);
    single.core.turn(single.now);
    let opened = single.settle();
    let Some(Outcome::Done { index, .. }) = Outcome::decode(&opened[0].1) else { panic!() };
    let id = CommandId { session: index, serial: 1 };
    assert_eq!(single.inquire(id), Inquiry::NotSeen);

    let set = SetKey { key: "k".into(), value: "v".into() }.request().unwrap();
    single.propose(&Submission::Numbered { id, lowest: 1, command: set }, 2);
    assert_eq!(single.inquire(id), Inquiry::InProgress);
    assert_eq!(single.inquire(CommandId { serial: 2, ..id }), Inquiry::NotSeen);
    assert_eq!(single.settle().len(), 1);
    assert!(matches!(single.inquire(id), Inquiry::Done { index: at, .. } if at > index));
}
