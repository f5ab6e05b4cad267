//! The reads at the end of a pipeline, which only the replica that answers runs.

use bytes::Bytes;
use zmesh_protocol::replica::submission::{CommandId, Outcome as Submitted, Submission};
use zmesh_replica::internals::*;

use super::timed::{NOON, Timed};
use crate::KvMachine;
use crate::kv::command::VALUE_BYTES_MAX;
use crate::redis::batch::{BatchEnd, Outcome, RedisBatch};
use crate::replica::{Effects, FEATURE_LEVEL, Sessions, Stamp, StateMachine, image_bytes};

/// A leader and a follower.
struct Pair {
    replicas: [Sessions<KvMachine>; 2],
    index: u64,
}

impl Pair {
    /// Two replicas with a clock, and the session 1.
    fn new() -> Self {
        let mut store = KvMachine::new();
        store.advance(Stamp { time: NOON, step: Some(0) }, &mut Effects::at_level(FEATURE_LEVEL));
        let mut pair = Self { replicas: [store.clone(), store].map(Sessions::new), index: 0 };
        pair.submit(&Submission::Open { idle: std::time::Duration::from_secs(60) });
        pair
    }

    /// Returns the response of each replica. Their states must stay equal.
    fn submit(&mut self, submission: &Submission) -> [Bytes; 2] {
        self.index += 1;
        let responses = [0, 1].map(|at| {
            let mut effects = Effects::at_level(FEATURE_LEVEL);
            effects.set_awaited(at == 0);
            let outcome = self.replicas[at].apply(self.index, &submission.encode(), &mut effects);
            let Some(Submitted::Done { response, .. }) = Submitted::decode(&outcome) else {
                panic!("the session has refused the command")
            };
            response
        });
        let [leader, follower] = self.replicas.each_ref().map(|it| image_bytes(it.snapshot()));
        assert!(leader == follower, "the replicas have diverged");
        responses
    }

    fn run_as(&mut self, id: CommandId, batch: &RedisBatch) -> [String; 2] {
        let submission = Submission::Numbered { id, lowest: 0, command: batch.encode() };
        self.submit(&submission).map(|response| {
            let replies = Outcome::decode(response).unwrap().replies.concat();
            String::from_utf8_lossy(&replies).trim().replace("\r\n", " ")
        })
    }

    fn run(&mut self, batch: &RedisBatch) -> [String; 2] {
        self.run_as(CommandId { session: 1, serial: self.index }, batch)
    }
}

fn batch(text: &str) -> RedisBatch {
    Timed::new().batch(text)
}

#[test]
fn follower_stops_after_the_last_write_and_a_retry_gets_its_response() {
    let batch = batch("get k; incr k; get k; incr k; get k; exists k");
    let all = "$-1 :1 $1 1 :2 $1 2 :1";
    let replicated = "$-1 :1 $1 1 :2";
    for id in [CommandId { session: 1, serial: 1 }, CommandId { session: 1 << 63, serial: 1 << 63 }]
    {
        let mut pair = Pair::new();
        assert_eq!(pair.run_as(id, &batch), [all, replicated]);
        assert_eq!(pair.run_as(id, &batch), [replicated, replicated]);
    }
}

#[test]
fn transaction_and_pipeline_with_select_run_in_full_on_every_replica() {
    let mut pair = Pair::new();
    let transaction = RedisBatch { watched: Some(Vec::new()), ..batch("set k 1; get k") };
    assert_eq!(pair.run(&transaction), ["+OK $1 1"; 2]);
    assert_eq!(pair.run(&batch("select 1; set k 2; get k")), ["+OK +OK $1 2"; 2]);
}

#[test]
fn replicas_without_a_clock_run_every_read() {
    let mut pair = Pair { replicas: [(); 2].map(|()| Sessions::new(KvMachine::new())), index: 0 };
    pair.submit(&Submission::Open { idle: std::time::Duration::from_secs(60) });
    assert_eq!(pair.run(&batch("set k 1; get k")), ["+OK $1 1"; 2]);
}

#[test]
fn read_of_an_expired_key_changes_nothing_on_the_leader() {
    let mut pair = Pair::new();
    pair.run(&batch("set old 1 px 5"));
    for replica in &mut pair.replicas {
        let mut store = replica.inner().clone();
        store.advance(Stamp { time: NOON + 9, step: None }, &mut Effects::at_level(FEATURE_LEVEL));
        *replica = Sessions::new(store);
    }
    let command = batch("set k 1; get old").encode();
    let [leader, _] = pair.submit(&Submission::Once { command });
    assert_eq!(Outcome::decode(leader).unwrap().replies, ["+OK\r\n", "$-1\r\n"]);
}

#[test]
fn missing_collection_does_not_show_the_elements_of_a_new_one() {
    assert_eq!(Pair::new().run(&batch("sadd s a; sismember other a"))[0], ":1 :0");
}

#[test]
fn reads_do_not_overtake_a_blocked_write() {
    let mut world = Timed::new();
    let outcome = world.outcome(&world.batch("blpop l 0; llen l"));
    assert!(matches!(outcome.end, BatchEnd::Blocked(_)) && outcome.replies.len() == 1);
}

#[test]
fn read_that_would_exceed_the_response_is_left_to_the_port() {
    let mut world = Timed::new();
    world.redis(&format!("setrange big {} x; setrange mid 99999 x", VALUE_BYTES_MAX - 1));
    assert_eq!(world.outcome(&world.batch("getdel mid; get big")).replies.len(), 1);
    assert_eq!(world.outcome(&world.batch("getdel mid; get big")).replies.len(), 2);
}
