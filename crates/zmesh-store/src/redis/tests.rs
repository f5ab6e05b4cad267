//! Tests for what the comparison with Valkey (tests/python/redis) cannot cover: time, limits,
//! feature levels and corrupt input.

use proptest::prelude::*;
use zmesh_base::feature::LEVEL_MAX;

use super::*;
use crate::KvMachine;
use crate::codec::Row;
use crate::kv::table::SetKey;
use crate::kv::{KeyRange, Limits};
use crate::replica::{Effects, NoAppliedLog, Stamp, StateMachine, image_bytes};

struct World {
    machine: KvMachine,
    index: u64,
    now: u64,
    level: u32,
}

impl World {
    fn new() -> Self {
        let mut world = Self { now: 1, ..Self::legacy() };
        world.tick();
        world
    }

    /// A store that has Redis commands, but no clock.
    fn legacy() -> Self {
        Self { machine: KvMachine::new(), index: 0, now: 0, level: Feature::RedisBatches.level() }
    }

    /// Builds a batch from commands separated by `;`.
    fn batch(&self, text: &str) -> RedisBatch {
        let words = |line: &str| line.split_whitespace().map(|it| it.to_owned().into()).collect();
        RedisBatch {
            now: self.now,
            seed: self.index,
            commands: text.split(';').map(words).collect(),
            ..RedisBatch::default()
        }
    }

    fn apply(&mut self, command: &Bytes) -> Bytes {
        self.index += 1;
        self.machine.apply(self.index, command, &mut Effects::at_level(self.level))
    }

    /// Starts or advances the store's clock, and runs the timers.
    fn tick(&mut self) {
        self.index += 1;
        self.level = LEVEL_MAX;
        self.machine
            .advance(Stamp { time: self.now, step: None }, &mut Effects::at_level(self.level));
        self.machine.tick(self.index, &mut Effects::at_level(self.level));
    }

    fn outcome(&mut self, batch: &RedisBatch) -> Outcome {
        Outcome::decode(self.apply(&batch.encode())).unwrap()
    }

    fn run(&mut self, text: &str) -> String {
        let replies = self.outcome(&self.batch(text)).replies.concat();
        String::from_utf8_lossy(&replies).trim().replace("\r\n", " ")
    }

    fn query(&self, text: &str) -> BatchEnd {
        Outcome::decode(self.machine.query(&self.batch(text).encode(), &NoAppliedLog)).unwrap().end
    }
}

fn numbers(count: usize) -> String {
    (0..count).map(|number| number.to_string()).collect::<Vec<_>>().join(" ")
}

#[test]
fn expired_key_does_not_come_back_for_a_slower_clock() {
    let mut world = World::legacy();
    assert_eq!(world.run("set k v px 100; pttl k"), "+OK :100");
    assert_eq!((world.query("get k"), world.query("_sweep")), (BatchEnd::Done, BatchEnd::Done));
    world.now = 101;
    assert_eq!((world.query("get k"), world.run("get k")), (BatchEnd::Writes, "$-1".to_owned()));
    world.now = 50;
    assert_eq!((world.run("exists k"), world.machine.len()), (":0".to_owned(), 0));
}

#[test]
fn integers_of_any_size_are_encoded_in_decimal() {
    for number in [i64::MIN, -10, -1, 0, 9, 10, i64::MAX] {
        let mut out = BytesMut::new();
        Reply::Integer(number).write(false, &mut out);
        assert_eq!(out, format!(":{number}\r\n"));
    }
}

#[test]
fn every_command_is_found_in_any_case() {
    for command in commands::all() {
        let found = commands::named(command.name.to_ascii_uppercase().as_bytes());
        assert!(found.is_some_and(|found| found.name == command.name), "{}", command.name);
    }
    assert!(commands::named(b"").is_none() && commands::named(b"gex").is_none());
}

/// The estimate of a batch's cost must see the commands that will run.
#[test]
fn visiting_a_batch_agrees_with_decoding_it() {
    use crate::codec::Wire;
    let commands = vec![vec!["set".into(), "k".into(), "".into()], vec![], vec!["dbsize".into()]];
    let watched = Some(vec![(7, "k".into())]);
    let valid = RedisBatch { watched, commands, ..RedisBatch::default() }.to_bytes();
    for (at, bit) in (0..valid.len()).flat_map(|at| (0..8).map(move |bit| (at, bit))) {
        let mut flipped = valid.to_vec();
        flipped[at] ^= 1 << bit;
        for input in [Bytes::from(flipped), valid.slice(..=at)] {
            let mut visited = Vec::new();
            let result = RedisBatch::visit_commands(input.clone(), |_, words| {
                visited.push(Vec::from_iter(words.iter().map(Bytes::copy_from_slice)));
            });
            assert_eq!(
                result.map(|()| visited),
                RedisBatch::from_bytes(input).map(|it| it.commands)
            );
        }
    }
}

#[test]
fn alphabetic_sort_keeps_the_order_of_equal_weights() {
    let mut world = World::new();
    world.run("rpush l 3 1 2");
    for order in ["asc", "desc"] {
        assert_eq!(world.run(&format!("sort l by w_* alpha {order}")), "*3 $1 3 $1 1 $1 2");
    }
}

#[test]
fn large_collection_expires_immediately_and_is_swept_later() {
    let mut world = World::legacy();
    world.run(&format!("sadd s {}; pexpire s 5", numbers(5_000)));
    world.now = 6;
    assert_eq!(world.run("_sweep; dbsize; sadd s 1; scard s"), ":1 :0 :1 :1");
    assert!(world.machine.len() > 2_000);
    while world.run("_sweep") == ":1" {}
    assert_eq!(world.machine.len(), 2);
}

#[test]
fn flush_runs_in_steps_and_keeps_locks() {
    let mut world = World::legacy();
    world.apply(&SetKey { key: "_lock/a/1".into(), value: "ada".into() }.request().unwrap());
    assert_eq!(world.run(&format!("mset {}; dbsize", numbers(10_000))), "+OK :5000");
    assert_eq!([world.run("flushall"), world.run("flushall")], ["", "+OK"]);
    assert!(world.run("del _lock/a/1").starts_with("-ERR") && world.machine.len() == 1);
}

#[test]
fn limit_undoes_its_command_or_its_transaction_at_level_3() {
    let machine = KvMachine::with_limits(Limits { bytes_max: 1_000, ..Limits::default() });
    let mut world = World { machine, ..World::legacy() };
    let much = format!("rpush l {}", numbers(9));
    let both = world.batch(&format!("sadd s a; {much}"));
    let outcome = world.outcome(&RedisBatch { watched: Some(Vec::new()), ..both.clone() });
    assert!(matches!(outcome.end, BatchEnd::Failed(_)) && world.machine.is_empty());
    assert_eq!(world.outcome(&both).replies, [":1\r\n"]);
    assert!(world.run(&much).starts_with("-OOM"));
    assert!(world.run("srandmember s -999999999999").starts_with("-ERR too much work"));
    assert_eq!(world.run("del s l"), ":1");
}

#[test]
fn batches_are_refused_until_all_members_support_them() {
    let batch = World::legacy().batch("set k v").encode();
    let mut machine = KvMachine::new();
    let response =
        machine.apply(1, &batch, &mut Effects::at_level(Feature::RedisBatches.level() - 1));
    assert!(Outcome::decode(response).is_err() && machine.is_empty());
}

const EVERY_TYPE: &str = "set k 1 px 9; hset h a 1; rpush l a 1 a; sadd s a 1; zadd z 1 a 2 1; xadd x 1 a 1; \
                          xgroup create x a 0; xreadgroup group a a streams x >";

/// All releases must write the same keys. Changing the layout requires a new feature level.
#[test]
fn key_layout_is_stable() {
    let mut world = World::legacy();
    world.run(EVERY_TYPE);
    let all = world.machine.store.range(&KeyRange::all()).flat_map(|it| [it.key(), it.value()]);
    assert_eq!(all.fold(0, crc32c::crc32c_append), 3_161_839_286);
}

/// The numbers are Valkey's. Every platform must compute the same ones.
#[test]
fn hyperloglog_counts_as_redis_does() {
    let mut world = World::new();
    world.run(&format!("pfadd few {}; pfadd many {}", numbers(1_000), numbers(50_000)));
    assert_eq!(world.run("pfcount few; pfcount many; pfcount few many"), ":1001 :50354 :50354");
}

#[test]
fn restored_key_has_the_same_payload_and_expires() {
    let mut world = World::new();
    world.run(EVERY_TYPE);
    let dump = |world: &mut World, key| world.outcome(&world.batch(&format!("dump {key}"))).replies;
    for key in ["k", "h", "l", "s", "z", "x"] {
        let reply = dump(&mut world, key);
        let mut restore = world.batch("restore copy 5");
        let start = reply[0].iter().position(|byte| *byte == b'\n').unwrap() + 1;
        restore.commands[0].extend([reply[0].slice(start..reply[0].len() - 2), "replace".into()]);
        assert_eq!(world.outcome(&restore).replies, ["+OK\r\n"]);
        assert_eq!((dump(&mut world, "copy"), world.run("pttl copy")), (reply, ":5".to_owned()));
    }
}

/// Generates a random command with plausible arguments.
fn any_command(rng: &mut fastrand::Rng) -> String {
    const WORDS: &str = "k h l s z x a a a 0 0 1 1 1 2 -1 -1 9223372036854775807 -9223372036854775808 \
        18446744073709551615 inf -inf 1e308 - + * $ > (1 [a left min count limit rank px bit i64 incrby streams";
    let all: Vec<_> = commands::all().filter(|it| !it.name.ends_with(".set")).collect();
    let words: Vec<_> = WORDS.split_whitespace().collect();
    let command = rng.choice(all).unwrap();
    let count = command.arity.unsigned_abs() + if command.arity < 0 { rng.u8(..3) } else { 0 };
    let own = Some(&command.name[..1]).filter(|letter| "hlszx".contains(letter)).unwrap_or("k");
    let args = (1..count)
        .map(|at| if at == 1 && rng.u8(..4) > 0 { own } else { rng.choice(&words).unwrap() });
    [command.name].into_iter().chain(args).collect::<Vec<_>>().join(" ")
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(zmesh_base::tier::scale(8, 256)))]

    /// Feature level 4 gives each element a row.
    #[test]
    fn packed_collections_reply_as_rows_do(seed: u64) {
        const UNDEFINED: [&str; 6] = ["_", "dump", "memory", "rand", "scan", "spop"];
        let mut worlds = [World::new(), World::new()];
        let mut rng = fastrand::Rng::with_seed(seed);
        worlds[0].level = Feature::LargeRedis.level() - 1;
        for step in 0..300 {
            let many = numbers(rng.usize(60..70) * 2);
            let long = "v".repeat(rng.usize(250..2_100));
            let text = match rng.u8(..40) {
                _ if step % 30 == 0 => format!("del h l s z; {EVERY_TYPE}"),
                0 => format!("sadd s {many}; rpush l {many}; hset h {many} {many}; zadd z {many}"),
                1 => format!("sadd s {long}; rpush l {long}; hset h a {long}; zadd z 1 {long}"),
                _ => any_command(&mut rng),
            };
            if !UNDEFINED.iter().any(|name| text.split(' ').next().unwrap().contains(name)) {
                let [rows, packs] = worlds.each_mut().map(|world| world.run(&text));
                let is_unordered = text.starts_with('s') && !text.starts_with("sort");
                let [rows, packs] = [&rows, &packs].map(|reply| {
                    let mut words = Vec::from_iter(reply.split(' '));
                    words.sort_by_key(|word| is_unordered.then_some(*word));
                    words
                });
                let is_limited = rows.iter().any(|word| ["much", "4000"].contains(word));
                prop_assert!(rows == packs || is_limited, "{text}: {rows:?} {packs:?}");
                prop_assume!(rows == packs);
            }
        }
    }

    /// A panic would crash every replica, and again on every restart.
    #[test]
    fn any_commands_on_any_keys_leave_a_sound_store(seed: u64, is_damaged: bool, has_clock: bool) {
        let mut world = World::legacy();
        let mut rng = fastrand::Rng::with_seed(seed);
        for _ in 0..10 {
            world.now += 3;
            if has_clock {
                world.tick();
            }
            world.run(EVERY_TYPE);
            let victim = rng.choice(world.machine.store.range(&KeyRange::all()).collect::<Vec<_>>());
            if let Some(victim) = victim.filter(|_| is_damaged) {
                let value = victim.value().iter().map(|byte| *[0, 1, 0xff].get(rng.usize(..30)).unwrap_or(byte)).collect();
                let key = victim.key()[..rng.usize(1..60).min(victim.key().len())].to_vec().into();
                world.apply(&SetKey { key, value }.request().unwrap());
            }
            (0..30).for_each(|_| drop(world.run(&any_command(&mut rng))));
        }
        let mut restored = KvMachine::new();
        restored.restore(&mut &image_bytes(world.machine.snapshot())[..]).unwrap();
        prop_assert!(restored == world.machine);
        world.run("flushall; _sweep");
        if has_clock {
            (0..3).for_each(|_| world.tick());
        }
        prop_assert!(is_damaged || world.machine.is_empty(), "keys remain after the flush");
    }
}
