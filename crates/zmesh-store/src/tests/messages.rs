//! The row with the messages of a transaction.

use super::timed::Timed;
use crate::redis::batch::{Outcome, RedisBatch};
use crate::redis::messages::{ChannelMessage, CommittedMessages};
use crate::rows::layout::MESSAGES;

fn transaction(world: &Timed, text: &str) -> RedisBatch {
    RedisBatch { watched: Some(Vec::new()), commits_messages: true, ..world.batch(text) }
}

#[test]
fn messages_are_committed_with_the_writes_and_leave_nothing_behind() {
    let mut world = Timed::new();
    let outcome = world.outcome(&transaction(&world, "del k; _publish a 1; _spublish b 2"));
    assert_eq!((outcome.messages_revision, outcome.published.len()), (world.index, 0));
    let row = world.machine.store.get(MESSAGES).unwrap().value().to_vec();
    let message = |is_shard, channel: &'static str, payload: &'static str| ChannelMessage {
        is_shard,
        channel: channel.into(),
        payload: payload.into(),
    };
    let messages = vec![message(false, "a", "1"), message(true, "b", "2")];
    let expected = CommittedMessages { publishers: Vec::new(), messages };
    assert_eq!(CommittedMessages::decode(row.into()), Ok(expected));
    world.pass(10_000);
    assert_eq!((world.settle(), world.machine.store.bytes()), (1, 0));
}

#[test]
fn aborted_transaction_has_no_messages_and_level_5_refuses_them() {
    let mut world = Timed::new();
    world.redis("set k 1");
    let stale =
        RedisBatch { watched: Some(vec![(0, "k".into())]), ..transaction(&world, "_publish a 1") };
    assert_eq!(world.outcome(&stale).messages_revision, 0);
    world.level = 5;
    assert!(Outcome::decode(world.apply(&transaction(&world, "_publish a 1").encode())).is_err());
    assert!(world.machine.store.get(MESSAGES).is_none());
}
