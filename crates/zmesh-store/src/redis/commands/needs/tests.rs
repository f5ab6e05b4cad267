//! Checks the needs of the commands against what they do.

use zmesh_base::feature::LEVEL_MAX;

use super::super::all;
use super::*;
use crate::KvMachine;
use crate::clock::ClockReading;
use crate::redis::BatchMode;
use crate::redis::batch::RedisBatch;
use crate::redis::scripts::Scripting;
use crate::replica::{Effects, Stamp, StateMachine};
use crate::rows::layout::Row;

const WORDS: &str = "secret secret secret list set zset text sec* 0 1 1 2 -1 + - > AND BY COUNT \
                     GET GROUP LEFT MIN STORE STREAM STREAMS USAGE";

fn batch(commands: Vec<Vec<Bytes>>) -> Bytes {
    // The seed of the store's own batch would give a missing key the id of an existing one.
    RedisBatch { seed: commands.len() as u64, commands, ..RedisBatch::default() }.encode()
}

fn store(secret: &str) -> KvMachine {
    let mut machine = KvMachine::new();
    let mut effects = Effects::at_level(LEVEL_MAX);
    machine.advance(Stamp { time: 1_000, step: None }, &mut effects);
    let text = format!("rpush list ret;sadd set a;zadd zset 1 a;set text 1;{secret}");
    let words = |line: &str| line.split(' ').map(|it| it.to_owned().into()).collect();
    machine.apply(1, &batch(text.split(';').map(words).collect()), &mut effects);
    machine
}

#[test]
fn only_the_commands_that_concern_everybody_are_for_administrators() {
    let is_reserved = |name: &'static str, arity: i8| {
        let mut words = vec![Bytes::from("1"); usize::from(arity.unsigned_abs())];
        words[0] = name.into();
        needs(&words).contains(&Need::Administrator)
    };
    let reserved = all().filter(|it| is_reserved(it.name, it.arity)).map(|it| it.name);
    assert_eq!(
        Vec::from_iter(reserved),
        ["_flush.keep", "_notify.set", "_work.set", "script", "_record"]
    );
}

/// Without a need for a key, the reply does not depend on it, and it is not changed.
#[test]
fn no_command_uses_a_key_that_it_does_not_declare() {
    let stores = ["set secret 7", "hset secret a 1"].map(store);
    let pool = Vec::from_iter(WORDS.split(' '));
    let mut rng = fastrand::Rng::with_seed(1);
    for command in all().flat_map(|command| std::iter::repeat_n(command, 150)) {
        let more = if command.arity < 0 { rng.usize(..4) } else { 0 };
        let count = usize::from(command.arity.unsigned_abs()) - 1 + more;
        let args = std::iter::repeat_with(|| pool[rng.usize(..pool.len())]).take(count);
        let words = Vec::from_iter([command.name].into_iter().chain(args).map(Bytes::from));
        let declared = needs(&words);
        let declares = |verbs: &[Verb]| {
            declared.iter().any(|need| match need {
                Need::Key(verb, key) => verbs.contains(verb) && *key == b"secret",
                Need::Prefix(verb, prefix) => verbs.contains(verb) && b"secret".starts_with(prefix),
                Need::Administrator | Need::Listing | Need::Script(_) => true,
            })
        };
        let [(drafted, one), (_, other)] = stores.each_ref().map(|store| {
            let mut batch = RedisBatch::decode(batch(vec![words.clone()])).unwrap();
            let reading = ClockReading::new(store.time, None);
            let mode = BatchMode::Command { pinned_bytes_max: 0, spool: &store.spool };
            store.run_batch(&mut batch, None, &reading, mode, &mut Scripting::default())
        });
        let is_written = drafted.changes.rows().any(|it| Row::of(it).key() == Some(&b"secret"[..]));
        assert!(declares(&[Verb::Write]) || !is_written, "{words:?} writes");
        assert!(declares(&[Verb::Read, Verb::Write]) || one == other, "{words:?} reads");
    }
}
