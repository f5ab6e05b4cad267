//! Redis data at real sizes: long members, packs, strings in chunks, and the spool.

use bytes::Bytes;
use zmesh_base::limit::SPOOL_TTL;

use super::timed::{Timed, numbers};
use crate::codec::Row;
use crate::kv::Limits;
use crate::kv::table::{DropSpooled, ReadSpooled, RunSpooled, SetLimits, SpoolPart};
use crate::redis::batch::{BatchEnd, Outcome, PART_BYTES, RedisBatch, SpooledOutcome};
use crate::replica::{NoAppliedLog, StateMachine};

#[test]
fn member_or_field_may_be_as_large_as_a_value() {
    let mut world = Timed::new();
    for bytes in [4_001, 65_534, 65_535, 70_000, 3 << 20] {
        let first = "j".repeat(bytes);
        let second = "j".repeat(bytes - 1) + "k";
        let added = format!("zadd z 1 {second} 1 {first}; sadd s {first}; hset h {first} v");
        assert_eq!(world.redis(&added), ":2 :1 :1");
        world.restore();
        let found = format!("zrank z {second}; sismember s {second}; hget h {first}");
        assert_eq!(world.redis(&found), ":1 :0 $1 v");
        assert!(world.redis("zpopmin z") == format!("*2 ${bytes} {first} $1 1"));
        assert_eq!(world.redis("del z s h"), ":3");
    }
    world.settle();
    assert!(world.machine.is_empty());
}

#[test]
fn small_hash_takes_two_rows_and_outgrows_them() {
    let mut world = Timed::new();
    world.redis(&format!("hset h {}", numbers(0..20)));
    assert_eq!(world.machine.len(), 2);
    assert!(world.usage().state.bytes < 500);
    assert_eq!(world.redis(&format!("hset h {}; hget h 18", numbers(20..400))), ":190 $2 19");
    assert_eq!(world.machine.len(), 201);
}

#[test]
fn edit_of_a_large_string_costs_what_it_changes() {
    let mut world = Timed::new();
    world.redis("setbit bits 9999999 1; pexpire bits 9000");
    let before = world.usage().state.history_bytes;
    (0..100).for_each(|at| drop(world.redis(&format!("setbit bits {} 1", at * 99_991))));
    assert!(world.usage().state.history_bytes - before < 100 * 3_000);
    world.restore();
    let replies = world.redis("bitcount bits; append bits x; getrange bits -1 -1; pttl bits");
    assert_eq!(replies, ":101 :1250001 $1 x :9000");
    assert_eq!(world.redis("set bits small; get bits"), "+OK $5 small");
    world.settle();
    assert_eq!(world.machine.len(), 1);
}

#[test]
fn native_readers_see_the_whole_value_of_each_revision() {
    let mut world = Timed::new();
    let zeros = "\\x00".repeat(40_000);
    world.redis("setrange k 40000 a");
    let first = world.machine.revision();
    world.redis("append k b");
    assert!(world.list_at(first) == format!("k={zeros}a"));
    assert!(world.list_at(0) == format!("k={zeros}ab"));
    let events = world.events(first);
    let lengths = events
        .iter()
        .map(|it| [&it.previous, &it.entry].map(|it| it.as_ref().unwrap().value.len()));
    assert_eq!(Vec::from_iter(lengths), [[40_001, 40_002]]);
}

#[test]
fn work_limit_is_a_setting_and_counts_its_refusals() {
    let mut world = Timed::new();
    let many = format!("sadd s {}", numbers(0..150_000));
    assert_eq!(world.redis("_work.set 1"), "+OK");
    assert!(world.redis(&many).contains("CONFIG SET work-limit"));
    assert_eq!(world.machine.limited.load(std::sync::atomic::Ordering::Relaxed), 1);
    assert_eq!(world.redis(&format!("_work.set 50; {many}")), "+OK :150000");
}

#[test]
fn large_pop_is_a_trim() {
    let mut world = Timed::new();
    world.redis(&format!("rpush l {0}; zadd z {0}", numbers(0..2_000)));
    let before = world.usage().state.history_changes;
    assert!(world.redis("rpop l 1500").starts_with("*1500 $4 1999 $4 1998 "));
    assert!(world.redis("zpopmin z 700").starts_with("*1400 $1 1 $1 0 $1 3 $1 2 "));
    assert!(world.usage().state.history_changes - before < 10);
    let rest = world.redis("rpush l x; lrange l -2 -1; zadd z 0 1; zrange z 0 1");
    assert_eq!(rest, ":501 *2 $3 499 $1 x :1 *2 $1 1 $4 1401");
    assert!(world.redis("lpop l 9999").ends_with("$3 499 $1 x"));
    assert!(world.redis("zpopmax z 9999").ends_with("$1 1 $1 0"));
    world.settle();
    assert!(world.machine.is_empty());
}

#[test]
fn pop_of_no_element_is_no_write() {
    let mut world = Timed::new();
    world.redis("rpush k x");
    assert!(world.commits(|world| assert_eq!(world.redis("lpop k 0"), "*0")));
}

#[test]
fn copy_continues_behind_each_step() {
    let mut world = Timed::new();
    world.redis(&format!("zadd z {}; zremrangebyrank z 300 699", numbers(0..3_000)));
    assert_eq!(world.redis("copy z y; zscore y 2999; zcard y"), ":1 $4 2998 :1100");
    assert_eq!(world.redis("zrange y 0 -1 withscores"), world.redis("zrange z 0 -1 withscores"));
}

/// A store with a limit of 80 MiB, and this many MiB in the list `l`.
fn with_list(mebibytes: usize) -> Timed {
    let mut world = Timed::new();
    let push = format!("rpush l {}", "j".repeat(1 << 20));
    world.command(&SetLimits { limits: Limits { bytes_max: 80 << 20, ..Limits::default() } });
    let push = world.batch(&push);
    (0..mebibytes).for_each(|_| drop(world.outcome(&push)));
    world
}

#[test]
fn memory_limits_every_command_but_leaves_a_way_out() {
    let mut world = with_list(78);
    assert_eq!(world.redis("lpush l x; rpush l x"), ":79 :80");
    for command in ["lrange l 0 -1", "copy l m", "lrem l 0 x"] {
        assert!(world.redis(command).contains("the members' memory"), "{command}");
    }
    assert_eq!(world.redis("lrem l 1 x; ltrim l 77 -1; llen l; del l"), ":1 +OK :2 :1");
}

#[test]
fn large_read_runs_as_a_command_and_waits_for_space_in_the_spool() {
    let mut world = with_list(19);
    let read = RedisBatch { allows_spooling: true, ..world.batch("lrange l 0 -1") };
    let asked = Outcome::decode(world.machine.query(&read.encode(), &NoAppliedLog)).unwrap();
    assert_eq!((asked.end, asked.replies.len()), (BatchEnd::Writes, 0));
    let [first, _] =
        [(); 2].map(|()| SpooledOutcome::decode(&world.apply(&read.encode())).unwrap());

    let pop = RedisBatch { allows_spooling: true, ..world.batch("lpop l 19") };
    for batch in [pop.clone(), RedisBatch { watched: Some(Vec::new()), ..pop.clone() }] {
        let outcome = world.outcome(&batch);
        assert_eq!((outcome.end, outcome.replies.len()), (BatchEnd::Again, 0));
    }
    assert_eq!(world.redis("llen l"), ":19");
    assert_eq!(world.machine.limited.load(std::sync::atomic::Ordering::Relaxed), 0);
    world.apply(&DropSpooled { id: first.id }.request().unwrap());
    assert!(SpooledOutcome::decode(&world.apply(&pop.encode())).unwrap().bytes > 19 << 20);
    assert_eq!(world.redis("llen l"), ":0");
}

#[test]
fn large_pop_waits_until_earlier_replies_are_delivered() {
    let mut world = with_list(22);
    let pop = RedisBatch { allows_spooling: true, ..world.batch("lpop l") };
    let kept = std::iter::from_fn(|| SpooledOutcome::decode(&world.apply(&pop.encode())));
    let kept = Vec::from_iter(kept);
    assert!(kept.len() == 10 && kept.iter().all(|it| it.whole.len() as u64 == it.bytes));
    world.restore();
    assert_eq!(world.outcome(&pop).end, BatchEnd::Again);
    let small = RedisBatch { allows_spooling: true, ..world.batch("rpush l x; rpop l; llen l") };
    assert_eq!(world.outcome(&small).replies.concat(), b":13\r\n$1\r\nx\r\n:12\r\n");
    world.apply(&DropSpooled { id: kept[0].id }.request().unwrap());
    assert!(SpooledOutcome::decode(&world.apply(&pop.encode())).is_some());

    // Their port has died. That holds up the others only briefly, but the sum stays limited.
    for expected in [10, 0] {
        world.pass(2_000);
        let more = std::iter::from_fn(|| SpooledOutcome::decode(&world.apply(&pop.encode())));
        assert_eq!(more.count(), expected);
    }
    assert_eq!(world.redis("llen l"), ":1");
}

#[test]
fn abandoned_replies_leave_space_for_smaller_ones() {
    let Timed { mut machine, .. } = with_list(0);
    let mut ids = 0..;
    let counts = [1 << 20, 50_000, 5_000, 200].map(|bytes| {
        let mut count = 0;
        while machine.spool.outcome_bytes_max(machine.spool_size(), 0) >= bytes {
            machine.spool.keep_outcome(ids.next().unwrap(), 0, vec![0; bytes].into(), 0);
            count += 1;
        }
        count
    });
    assert_eq!(counts, [10, 21, 175, 857]);
}

fn spool(world: &mut Timed, id: u64, batch: &Bytes) {
    for (offset, part) in (0..).step_by(PART_BYTES).zip(batch.chunks(PART_BYTES)) {
        world.apply(&SpoolPart { id, offset, bytes: batch.slice_ref(part) }.request().unwrap());
    }
}

#[test]
fn batch_and_outcome_larger_than_a_message_survive_a_restart_and_expire() {
    let mut world = Timed::new();
    let job = "j".repeat(5 << 20);
    let batch = world.batch(&format!("rpush l {job} {job}; lpop l 2"));
    let batch = RedisBatch { watched: Some(Vec::new()), allows_spooling: true, ..batch }.encode();
    spool(&mut world, 7, &batch);
    world.restore();
    let response = world.apply(&RunSpooled { id: 7, seed: 1 }.request().unwrap());
    let SpooledOutcome { id, bytes, .. } = SpooledOutcome::decode(&response).unwrap();
    let mut whole = Vec::new();
    // The next leader is elected an hour later.
    world.stamp(world.machine.time.now + 3_600_000, Some(0));
    assert!(!world.machine.spool.is_empty());
    world.restore();
    while (whole.len() as u64) < bytes {
        let query = ReadSpooled { id, offset: whole.len() as u64 }.request().unwrap();
        whole.extend(ReadSpooled::response(&world.machine.query(&query, &NoAppliedLog)).unwrap());
    }
    let replies = Outcome::decode(whole.into()).unwrap().replies;
    assert!(replies[0] == ":2\r\n" && replies[1].len() > 10 << 20);

    spool(&mut world, 8, &batch);
    world.pass(SPOOL_TTL.as_secs() * 1_000 + 1);
    world.settle();
    assert!(world.machine.spool.is_empty());
    let late = Outcome::decode(world.apply(&RunSpooled { id: 8, seed: 1 }.request().unwrap()));
    assert!(matches!(late.unwrap().end, BatchEnd::Failed(it) if it.text().starts_with("TRYAGAIN")));
}

#[test]
fn stream_read_returns_every_entry() {
    let mut world = Timed::new();
    let add = format!("xadd s * body {}", "x".repeat(10_000));
    world.redis(&[add.as_str(); 300].join(";"));
    world.redis("xgroup create s g 0");
    for read in ["xread streams s 0", "xreadgroup group g c streams s >"] {
        assert_eq!(world.redis(read).matches("body").count(), 300, "{read}");
    }
}
