//! Logical keys: collections as native readers see them, trims, loading and pins.

use super::timed::{Timed, numbers};
use super::*;
use crate::kv::command::Kind;
use crate::kv::command::edit::{CollectionShape, Step};
use crate::kv::table::{GetEntry, GetHistory, PinState, UnpinState};
use crate::rows::layout::{Pack, member_part};

#[test]
fn native_readers_see_one_key_for_a_collection() {
    let mut world = Timed::new();
    world.redis("hset b f 1 g 2; set a v px 900; rpush c x");
    world.command(&SetKey { key: Bytes::from_static(b"\xffz"), value: "last".into() });
    let all = "a=v, b=(hash of length 2), c=(list of length 1), \\xffz=last";
    assert_eq!((world.list_at(0).as_str(), world.usage().state.keys), (all, 4));
    let reversed = Selection { is_reverse: true, limit: 3, ..Selection::of(KeyRange::all()) };
    let found = world.ask(&ListKeys { selection: reversed });
    let kinds: Vec<_> = found.annotations.attributes(3, || 0).iter().map(|it| it.kind).collect();
    assert_eq!(kinds, [Kind::String, Kind::List, Kind::Hash]);
    let then = world.machine.revision();
    let range = KeyRange::between("a", "c");
    let cleared = settled(world.edit([Step::Operation(Operation::ClearRange { range })])).unwrap();
    assert_eq!(cleared.results, [StepResult::ClearedRange { cleared: 2, has_more: false }]);
    assert_eq!((world.list_at(then).as_str(), world.machine.len()), (all, 3));
}

/// Sets `count` keys with the prefix `k/`, every third a collection and every third expiring.
fn fill(world: &mut Timed, count: usize) {
    let commands = (0..count).map(|number| match number % 3 {
        0 => format!("set k/{number} v"),
        1 => format!("set k/{number} v ex 900"),
        _ => format!("hset k/{number} f v"),
    });
    world.redis(&Vec::from_iter(commands).join(";"));
}

#[test]
fn range_of_any_size_is_deleted_by_one_entry() {
    for (history_changes_max, is_flush) in [(9, true), (9, false), (99_999, true), (99_999, false)]
    {
        let mut world = Timed::new();
        world.command(&SetLimits { limits: Limits { history_changes_max, ..Limits::default() } });
        world.command(&SetKey { key: "_lock/a/1".into(), value: "held".into() });
        fill(&mut world, 4_200);
        let before = world.machine.revision();
        let index = world.index;
        if is_flush {
            assert_eq!(world.redis("set k/last v; flushall"), "+OK +OK");
        } else {
            let cleared = settled(world.edit([Step::ClearAll { range: KeyRange::prefix("k/") }]));
            let all = [StepResult::ClearedRange { cleared: 4_200, has_more: false }];
            assert_eq!(cleared.unwrap().results, all);
        }
        assert_eq!((world.index, world.list_at(0).as_str()), (index + 1, "_lock/a/1=held"));
        if history_changes_max > 9 {
            assert_eq!(world.events(before).len(), 4_200);
        }
        world.restore();
        world.settle();
        assert_eq!((world.machine.len(), world.usage().expiring), (1, 0));
    }
}

fn clear_range(prefix: &'static str) -> Step {
    Step::Operation(Operation::ClearRange { range: KeyRange::prefix(prefix) })
}

#[test]
fn range_is_cleared_whole_or_not_at_all() {
    let set = Step::Operation(Operation::set("done", ""));
    for (history_changes_max, others) in [(9, 0), (9, 1), (99_999, 0), (99_999, 1)] {
        let mut world = Timed::new();
        world.command(&SetLimits { limits: Limits { history_changes_max, ..Limits::default() } });
        fill(&mut world, 4_200);
        let steps = [clear_range("k/"), set.clone()].into_iter().take(1 + others);
        let response = world.edit(Vec::from_iter(steps));
        if (history_changes_max, others) == (9, 1) {
            assert_eq!(response.accepted(), Err(Failure::RangeTooLarge { keys_max: 4_096 }));
            assert_eq!(world.usage().state.keys, 4_200);
        } else {
            let all = StepResult::ClearedRange { cleared: 4_200, has_more: false };
            assert_eq!(settled(response).unwrap().results[0], all);
            assert_eq!(world.usage().state.keys, others as u64);
        }
    }
}

/// The WAL of an earlier level must replay as it ran.
#[test]
fn range_is_cleared_in_steps_below_level_8() {
    let mut world = Timed { level: 7, ..Timed::new() };
    fill(&mut world, 4_200);
    for (cleared, has_more) in [(4_096, true), (104, false)] {
        let results = settled(world.edit([clear_range("k/")])).unwrap().results;
        assert_eq!(results, [StepResult::ClearedRange { cleared, has_more }]);
    }
}

#[test]
fn list_in_a_transaction_fails_instead_of_omitting_keys() {
    let mut world = Timed::new();
    for key in ["a", "b", "c"] {
        world.command(&SetKey { key: key.into(), value: vec![0; 400_000].into() });
    }
    let mut list = |selection| world.edit([Step::Operation(Operation::List { selection })]);
    let all = Selection::of(KeyRange::all());
    assert_eq!(list(all.clone()).accepted(), Err(Failure::ResultsTooLarge));
    list(Selection { limit: 2, ..all }).accepted().unwrap();
    list(Selection::first_page(KeyRange::all())).accepted().unwrap();
}

#[test]
fn purge_aborts_transactions_and_spares_mirrors() {
    let mut world = Timed::new();
    world.command(&SetLimits { limits: Limits { history_changes_max: 9, ..Limits::default() } });
    world.redis("set k v; set m/a v");
    fill(&mut world, 4_200);
    world.command(&SetKey { key: "_mirror/keys/m/".into(), value: "mark".into() });
    let refused = world.edit([Step::ClearAll { range: KeyRange::between("k", "n") }]).accepted();
    assert_eq!(refused, Err(Failure::Mirrored));
    assert_eq!(world.usage().state.keys, 4_203);
    assert!(!world.commits(|world| drop(world.redis("flushall"))));
    assert_eq!(world.list_at(0), "_mirror/keys/m/=mark, m/a=v");
}

#[test]
fn name_has_one_type() {
    let mut world = Timed::new();
    world.redis("hset k f 1");
    let refused = world.edit([Step::Operation(Operation::add("k", 1))]).accepted();
    assert_eq!(refused, Err(Failure::NotNumber));
    world.command(&SetKey { key: "k".into(), value: "v".into() });
    assert_eq!((world.redis("type k").as_str(), world.machine.len()), ("+string", 1));
    world.redis("del k; sadd k m");
    world.command(&ClearKey { key: "k".into() });
    let value = |entry: Option<Entry>| entry.map(|it| String::from_utf8(it.value.into()).unwrap());
    let values = [Some("(hash of length 1)"), Some("v"), Some("(set of length 1)"), None];
    let values = values.map(|it| it.map(str::to_owned));
    let events = world.events(0);
    assert_eq!(Vec::from_iter(events.iter().map(|it| value(it.entry.clone()))), values);
    assert_eq!(
        Vec::from_iter(events[1..].iter().map(|it| value(it.previous.clone()))),
        values[..3]
    );
    let history = world.ask(&GetHistory { key: "k".into(), after: 0, limit: 9 }).response;
    let Response::Events(history) = history else { panic!() };
    assert_eq!(Vec::from_iter(history.events.into_iter().map(|it| value(it.entry))), values);
}

/// No native reader, dump or mirror could name it.
#[test]
fn collection_needs_a_name() {
    let mut world = Timed::new();
    let mut batch = world.batch("hset k f v");
    batch.commands[0][1].clear();
    assert!(world.outcome(&batch).replies[0].starts_with(b"-ERR a key has 1 to"));
}

/// Feature level 3 let a native write leave a string beneath a collection.
#[test]
fn upgrade_renames_a_string_beneath_a_collection() {
    let mut world = Timed::without_clock();
    world.redis("hset k f 1");
    world.command(&SetKey { key: "k".into(), value: "v".into() });
    assert_eq!(world.machine.next_timer(0), Some(1), "the first stamp must be a tick");
    world.stamp(1, Some(0));
    world.machine.tick(world.index + 1, &mut Effects::at_level(LEVEL_MAX));
    world.index += 1;
    assert_eq!(world.list_at(0), "_shadowed/k=v, k=(hash of length 1)");
    assert_eq!(world.redis("hdel k f; get k"), ":1 $-1");
}

#[test]
fn shrinking_changes_few_rows_at_any_size() {
    let mut world = Timed::new();
    let pairs: Vec<_> = (0..3_000).map(|number| format!("{number} m{number}")).collect();
    let adds: Vec<_> = (1..=3_000).map(|number| format!("xadd x {number} f v")).collect();
    world.redis(&format!(
        "rpush l {}; zadd z {};{}",
        numbers(0..3_000),
        pairs.join(" "),
        adds.join(";")
    ));
    let changes = world.usage().state.history_changes;
    let replies = world.redis("ltrim l 1500 1501; zremrangebyscore z 1 2998; xtrim x maxlen 1");
    assert_eq!(replies, "+OK :2998 :2999");
    assert!(world.usage().state.history_changes - changes < 10);
    let read = "lrange l 0 -1; zrange z 0 -1; zscore z m7; xrange x - +";
    let left = "*2 $4 1500 $4 1501 *2 $2 m0 $5 m2999 $-1 *1 *2 $6 3000-0 *2 $1 f $1 v";
    assert_eq!(world.redis(read), left);
    world.settle();
    assert_eq!((world.redis(read).as_str(), world.machine.len()), (left, 3 + 3 + 3));
    assert_eq!(world.machine.store.scores.entries.len(), 2);
}

#[test]
fn delete_of_many_collections_has_no_work_limit() {
    let mut world = Timed::new();
    let members = numbers(0..120);
    world.redis(&Vec::from_iter((0..800).map(|key| format!("sadd {key} {members}"))).join(";"));
    assert_eq!(world.redis(&format!("del {}; dbsize", numbers(0..800))), ":800 :0");
    world.settle();
    assert!(world.machine.is_empty());
}

/// A command that grows, trims, reads or copies a list, a sorted set or a stream.
fn any_command(rng: &mut fastrand::Rng) -> String {
    let low = rng.usize(..700);
    let count = rng.usize(1..700);
    let member = rng.usize(..1_400);
    let high = low + count;
    let side = if rng.bool() { "l" } else { "r" };
    let scored = (low..high).map(|it| format!("{} m{it}", it + member % 2 * 300));
    match rng.u8(..14) {
        0 | 1 => format!("{side}push l {}", numbers(low..high)),
        2 => format!("ltrim l {low} {high}"),
        3 => format!("{side}pop l 3; linsert l before {member} new; lrem l 1 {low}"),
        4 | 5 => format!("zadd z {}", scored.collect::<Vec<_>>().join(" ")),
        6 => format!("zremrangebyscore z {low} {high}"),
        7 => format!("zremrangebyrank z {low} {high}"),
        8 => format!("zincrby z {low} m{member}; zrem z m{high}; zpopmax z; zrank z m{low}"),
        9 => "copy z y replace; zunion 1 y withscores; zcard y".to_owned(),
        10 => vec!["xadd x * f v"; count].join(";"),
        11 => format!("xtrim x maxlen {low}; xrange x - + count 2"),
        12 => "zunion 1 z withscores; zrevrange z 0 -1; zcard z".to_owned(),
        _ => "lrange l 0 -1; llen l".to_owned(),
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(zmesh_base::tier::scale(3, 200)))]

    /// A store without a clock deletes every element immediately, and so is the reference.
    #[test]
    fn trims_are_invisible(seed: u64) {
        let mut world = Timed::new();
        let mut reference = Timed::without_clock();
        let mut rng = fastrand::Rng::with_seed(seed);
        for _ in 0..50 {
            let command = any_command(&mut rng);
            prop_assert!(world.redis(&command) == reference.redis(&command), "{:.40}", command);
            if rng.u8(..4) == 0 {
                world.tick();
            }
        }
        world.restore();
        world.settle();
        while reference.redis("_sweep") == ":1" {}
        let rows = world.machine.store.rows(&KeyRange::all(), false).map(|(row, value)| {
            let pack = Pack::id_of(row).and_then(|_| Pack::decode(value));
            pack.map_or(1, |pack| pack.elements(0).len())
        });
        prop_assert_eq!(rows.sum::<usize>(), reference.machine.len());
    }
}

fn stage(id: u64, is_first: bool, member: &str) -> Step {
    Step::Stage {
        id,
        is_first,
        elements: vec![(member_part(member.as_bytes()).into(), Bytes::new())],
    }
}

#[test]
fn staged_collection_replaces_a_key_in_one_change() {
    let mut world = Timed::new();
    world.redis("hset k f 1; pexpire k 900");
    world.edit([stage(7, true, "a")]);
    world.edit([stage(7, false, "b")]);
    assert_eq!(
        (world.list_at(0).as_str(), world.redis("dbsize; keys *").as_str()),
        ("k=(hash of length 1)", ":1 *1 $1 k")
    );
    let shape = CollectionShape { kind: Kind::Set, length: 2, head: 0 };
    world.edit([Step::Publish { key: "k".into(), shape, id: 7 }]);
    assert_eq!(
        (world.redis("smembers k; ttl k").as_str(), world.machine.len()),
        ("*2 $1 a $1 b :-1", 3)
    );
    let in_use = world.edit([stage(7, true, "c")]).accepted();
    assert_eq!(in_use, Err(Failure::NoCollection { step: 0 }));
}

#[test]
fn abandoned_staging_is_reclaimed() {
    let mut world = Timed::new();
    world.edit([stage(7, true, "a")]);
    world.pass(300_001);
    world.settle();
    assert!(world.machine.is_empty() && world.edit([stage(7, false, "b")]).accepted().is_err());
}

#[test]
fn mirrored_collection_is_read_only_and_expires() {
    let mut world = Timed::new();
    world.redis("xadd app:x 1 f v; xgroup create app:x g 0; hset app:h f 1; set app:s v px 5");
    world.command(&SetKey { key: "_mirror/keys/app:".into(), value: Bytes::new() });
    for command in
        ["hset app:h f 2", "del app:h", "xreadgroup group g c streams app:x >", "persist app:s"]
    {
        assert!(world.redis(command).starts_with("-READONLY"), "{command}");
    }
    world.pass(6);
    assert_eq!(world.redis("mget app:s; hset other f 1"), "*1 $-1 :1");
}

#[test]
fn pinned_revision_outlasts_the_history() {
    let mut world = Timed::new();
    world.redis("set k old");
    let pinned = PinState::response(&world.apply(&PinState { id: 1 }.request().unwrap())).unwrap();
    world.redis("set k new");
    world.command(&CompactHistory { revision: u64::MAX });
    assert_eq!(world.list_at(pinned.revision), "k=old");
    world.apply(&UnpinState { id: 1 }.request().unwrap());
    let read = GetEntry { key: "k".into(), revision: pinned.revision };
    assert!(try_ask(&world.machine, &read).is_err());
}

#[test]
fn key_is_bare_only_while_it_has_no_header() {
    let mut world = Timed::new();
    let set = SetKey { key: "k".into(), value: "v".into() };
    let is_bare = |world: &Timed| world.machine.store.live.get(&b"k"[..]).unwrap().is_bare;
    let has_header = |world: &Timed| world.machine.store.rows_of(b"k").header.is_some();
    world.redis("hset other f 1");
    world.edit([Step::Operation(Operation::set("k", "v"))]);
    assert!(is_bare(&world));
    for attach in ["pexpire k 900", "set k w px 900", "del k; set k w px 900"] {
        world.command(&set);
        assert!(!has_header(&world));
        world.command(&set);
        assert!(is_bare(&world));
        world.restore();
        assert!(is_bare(&world));
        world.redis(attach);
        assert!(has_header(&world), "{attach}");
        world.restore();
        assert!(has_header(&world), "{attach}");
    }
}
