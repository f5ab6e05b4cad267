//! Tests of preparing and applying scripts. tests/python/redis compares their replies with Valkey's.
#![expect(clippy::unwrap_used, reason = "`allow-unwrap-in-tests` does not cover helper functions")]

use zmesh_protocol::replica::submission::{CommandId, Outcome as Submitted, Submission};

use super::*;
use crate::KvMachine;
use crate::codec::Row;
use crate::kv::Limits;
use crate::kv::table::{CancelScript, FindScript, KillFoundScript, SetLimits};
use crate::redis::batch::RedisBatch;
use crate::replica::{
    Attempt, Effects, FEATURE_LEVEL, NoAppliedLog, Sessions, Stamp, StateMachine, image_bytes,
};

const COUNT: &str =
    "local n = (redis.call('get', 'n') or 0) + 1 redis.call('set', 'n', n) return n";

/// A leader's state machine, at the log time `now`.
struct World {
    machine: Sessions<KvMachine>,
    index: u64,
    now: u64,
}

impl World {
    fn new() -> Self {
        let mut world = Self { machine: Sessions::new(KvMachine::new()), index: 0, now: 1_000 };
        world.apply(&Bytes::new());
        world
    }

    fn apply(&mut self, submission: &Bytes) -> Bytes {
        self.index += 1;
        let entry = Stamp { time: self.now, step: None }.attach(submission);
        let response =
            self.machine.apply(self.index, &entry, &mut Effects::at_level(FEATURE_LEVEL));
        let Some(Submitted::Done { response, .. }) = Submitted::decode(&response) else { panic!() };
        response
    }

    fn prepare(&self, submission: &Bytes) -> Bytes {
        let attempt = self.machine.preparer(self.now, 8 << 20)(submission, false);
        let Some(Attempt::Prepared(prepared)) = attempt else { panic!("{attempt:?}") };
        prepared
    }

    fn limit(&mut self, bytes_max: u64) {
        let limits = SetLimits { limits: Limits { bytes_max, ..Limits::default() } };
        self.apply(&Submission::Once { command: limits.request().unwrap() }.encode());
    }

    fn reply(&mut self, prepared: &Bytes) -> String {
        let replies = Outcome::decode(self.apply(prepared)).unwrap().replies.concat();
        String::from_utf8_lossy(&replies).trim().replace("\r\n", " ")
    }

    fn run(&mut self, words: &[&str]) -> String {
        let prepared = self.prepare(&Submission::Once { command: scripted(words) }.encode());
        self.reply(&prepared)
    }

    fn eval(&mut self, script: &str) -> String {
        self.run(&["eval", script, "0"])
    }

    fn ask<R: Row>(&self, query: &R) -> R::Response {
        R::response(&self.machine.query(&query.request().ok().unwrap(), &NoAppliedLog)).unwrap()
    }

    /// Prepares an endless script on another thread, and calls `end` once it runs.
    fn prepare_endless(&self, seed: u64, end: impl FnOnce(u64)) -> Bytes {
        let mut preparer = self.machine.preparer(self.now, 8 << 20);
        let running = std::thread::spawn(move || preparer(&endless(seed), false));
        let found = std::iter::repeat_with(|| self.ask(&FindScript {}));
        end(found.take_while(|_| !running.is_finished()).flatten().next().unwrap());
        let Some(Attempt::Prepared(prepared)) = running.join().unwrap() else { panic!() };
        prepared
    }
}

fn scripted(words: &[&str]) -> Bytes {
    let commands = vec![words.iter().map(|word| Bytes::from(word.to_string())).collect()];
    RedisBatch { commands, ..RedisBatch::default() }.encode_scripted()
}

fn endless(seed: u64) -> Bytes {
    let commands = vec![vec!["eval".into(), "while true do end".into(), "0".into()]];
    let command = RedisBatch { seed, commands, ..RedisBatch::default() }.encode_scripted();
    Submission::Once { command }.encode()
}

#[test]
fn killed_script_fails_at_every_later_leader() {
    let [mut first, mut second, mut third] = [(); 3].map(|()| World::new());
    let mut kill = KillFoundScript { script: 0 };
    let _lost_with_its_leader = first.prepare_endless(1, |script| {
        kill.script = script;
        assert_eq!(first.ask(&kill), None);
    });
    assert_eq!((first.ask(&FindScript {}), first.ask(&kill)), (None, Some(true)));
    let command = CancelScript { script: kill.script }.request().unwrap();
    second.apply(&Submission::Once { command }.encode());
    third.machine.restore(&mut &image_bytes(second.machine.snapshot())[..]).unwrap();
    let prepared = second.prepare(&endless(1));
    assert_eq!(third.prepare(&endless(1)), prepared, "it has only the snapshot");
    for world in [&mut first, &mut second, &mut third] {
        assert!(world.reply(&prepared).contains("killed by user"));
        assert_eq!([world.ask(&kill), world.ask(&kill)], [Some(true); 2]);
    }
}

#[test]
fn kill_ends_no_other_script_and_reports_one_that_was_not_killed() {
    let mut leader = World::new();
    let mut found = 0;
    leader.prepare_endless(1, |script| {
        found = script;
        leader.machine.interrupt_preparer();
    });
    assert_eq!(leader.ask(&KillFoundScript { script: found }), None);
    assert_eq!(leader.eval(COUNT), ":1");
    // Another leader has run the same batch to its end.
    let commands = vec![vec!["eval".into(), "return 7".into(), "0".into()]];
    let command = RedisBatch { seed: 1, commands, ..RedisBatch::default() }.encode_scripted();
    let prepared = World::new().prepare(&Submission::Once { command }.encode());
    assert_eq!(leader.reply(&prepared), ":7");
    assert_eq!(leader.ask(&KillFoundScript { script: found }), Some(false));
}

#[test]
fn stale_script_changes_nothing_and_its_retry_applies_once() {
    let mut world = World::new();
    world.apply(&Submission::Open { idle: std::time::Duration::from_secs(60) }.encode());
    let id = CommandId { session: world.index, serial: 1 };
    let command = scripted(&["eval", COUNT, "0"]);
    let submission = Submission::Numbered { id, lowest: 1, command }.encode();
    let stale = world.prepare(&submission);
    world.run(&["set", "n", "10"]);
    let before = image_bytes(world.machine.inner().snapshot());
    world.apply(&stale);
    assert_eq!(image_bytes(world.machine.inner().snapshot()), before);
    for _ in 0..2 {
        let prepared = world.prepare(&submission);
        assert_eq!(world.reply(&prepared), ":11");
    }
    assert_eq!(world.machine.stage(&submission), Stage::Plain);
    assert_eq!(world.reply(&submission), ":11");
    assert_eq!(world.run(&["get", "n"]), "$2 11");
}

/// Strings with equal hashes take quadratic time to intern, and always have the same order in a table.
#[test]
fn strings_that_differ_in_one_byte_have_different_hashes() {
    let mut world = World::new();
    let [one, other] = [0, 100].map(|first| {
        world.eval(&format!(
            "local jobs, order = {{}}, {{}}
             for n = 1, 50 do jobs[string.char({first} + n) .. string.rep('x', 1000)] = n end
             for _, n in pairs(jobs) do order[#order + 1] = n end
             return order"
        ))
    });
    assert!(one.starts_with("*50") && one != other, "{one}");
}

#[test]
fn script_is_slow_if_its_calls_are() {
    let mut world = World::new();
    let is_slow = |world: &World, script| {
        let submission = Submission::Once { command: scripted(&["eval", script, "0"]) }.encode();
        let entry = Stamp { time: world.now, step: None }.attach(&world.prepare(&submission));
        world.machine.is_slow(&entry)
    };
    let fill = "for n = 1, 9000 do redis.call('sadd', 'large', n) end";
    assert!(is_slow(&world, fill));
    world.eval(fill);
    assert!(is_slow(&world, "return redis.call('sunionstore', 'copy', 'large')"));
    assert!(!is_slow(&world, "return redis.call('sunionstore', 'copy', 'small')"));
    assert!(!is_slow(&world, COUNT));
}

#[test]
fn script_is_not_stale_because_time_has_passed_unless_its_key_has_expired() {
    let mut world = World::new();
    world.run(&["set", "k", "v", "px", "100"]);
    let script = "redis.call('xadd', 's', '*', 't', redis.call('time')[2]) \
        return redis.call('pttl', 'k')";
    let submission = Submission::Once { command: scripted(&["eval", script, "0"]) }.encode();
    let prepared = world.prepare(&submission);
    world.now += 50;
    assert_eq!(world.reply(&prepared), ":100");
    let prepared = world.prepare(&submission);
    world.now += 51;
    world.apply(&prepared);
    assert_eq!(world.run(&["xlen", "s"]), ":1");
}

#[test]
fn leader_without_lua_runs_nothing_of_a_pipeline_with_a_script() {
    let mut world = World::new();
    let commands = [&["set", "k", "v"][..], &["eval", COUNT, "0"], &["set", "k", "w"]];
    let commands = commands.map(|words| words.iter().copied().map(Bytes::from).collect()).into();
    let command = RedisBatch { commands, ..RedisBatch::default() }.encode_scripted();
    let outcome = Outcome::decode(world.apply(&Submission::Once { command }.encode())).unwrap();
    assert_eq!((outcome.end, outcome.replies), (BatchEnd::Failed(NO_LUA), vec![]));
    assert_eq!(world.run(&["exists", "k"]), ":0");
}

#[test]
fn ordinary_error_keeps_earlier_writes() {
    let mut world = World::new();
    let reply = world.eval("redis.call('set', 'k', 1)\nerror('oops')");
    assert!(reply.starts_with("-ERR user_script:2: oops") && reply.ends_with("@user_script:2."));
    assert_eq!(world.run(&["get", "k"]), "$1 1");
}

/// Runs each script after a write, in a loop that tries to catch its error.
fn assert_undone(scripts: &[&str], error: &str) {
    for script in scripts {
        let mut world = World::new();
        world.limit(128 << 20);
        world.run(&["_work.set", "10"]);
        let reply = world.eval(&format!(
            "redis.call('set', 'k', 1) local function f() {script} end \
             while true do xpcall(coroutine.wrap(function() pcall(f) end), f) end"
        ));
        assert!(reply.starts_with('-') && reply.contains(error), "{script}: {reply}");
        assert_eq!(
            (world.run(&["exists", "k"]), world.eval("return 1")),
            (":0".into(), ":1".into())
        );
    }
}

#[test]
fn script_that_exceeds_its_memory_changes_nothing() {
    let doubling = "local t = {('x'):rep(2^20)} for i = 1, 9 do t = {t, t} end";
    assert_undone(
        &[
            "return ('x'):rep(2^30)",
            "local t = {} for i = 1, 100 do t[i] = ('x'):rep(2^10):rep(2^10) .. i end",
            &format!("{doubling} cmsgpack.pack(t)"),
        ],
        "memory limit",
    );
}

#[test]
fn script_that_reaches_a_limit_of_the_store_changes_nothing() {
    assert_undone(&["redis.pcall('set', '_lock/a', 1)"], "belong to zmesh");
    assert_undone(&["redis.pcall('get', '\\255redis/s')"], "belong to zmesh");
    let mut world = World::new();
    world.limit(10_000);
    let fill = "for i = 1, 100 do redis.pcall('set', i, ('x'):rep(1000)) end";
    assert!(world.eval(fill).starts_with("-OOM"));
    assert_eq!(world.run(&["dbsize"]), ":0");
}

#[test]
#[ignore = "full tier: each script runs for its time limit"]
fn script_that_exceeds_its_time_changes_nothing() {
    assert_undone(
        &[
            "while true do end",
            "('a'):rep(40):find(('a*'):rep(30) .. 'b')",
            "('a'):rep(2^22):find(('a'):rep(2^21) .. 'b', 1, true)",
            "local t, s = {}, ('a'):rep(2^22) for i = 1, 1e5 do t[i] = s end table.sort(t)",
        ],
        "time limit",
    );
}

#[test]
fn deep_nesting_and_huge_ranges_are_errors() {
    let mut world = World::new();
    for script in [
        "local function f() return 1 + f() end return f()",
        "local function f() return (('a'):gsub('a', f)) end return f()",
        "local function f() table.sort({1, 2}, f) end return f()",
        "return cjson.decode(('['):rep(1e5))",
        "local t = {} t[1] = t return cjson.encode(t)",
        "return cmsgpack.unpack(('\\145'):rep(1e5))",
        "return cmsgpack.unpack(('\\160'):rep(1e5))",
        "return ('a'):rep(1e4):find(('a?'):rep(1e4))",
        "return unpack({}, -2^31, 2^31 - 1)",
        "table.insert({}, -2^31, 1)",
    ] {
        assert!(world.eval(script).starts_with("-ERR"), "{script}");
    }
    assert_eq!(world.eval("return (''):rep(2^31 - 1)"), "$0");
}

#[test]
fn scripts_can_neither_leave_the_sandbox_nor_leave_state_behind() {
    let mut world = World::new();
    for script in [
        "return io",
        "return getfenv",
        "return debug",
        "return loadstring(string.dump(function() end))()",
        "return loadstring('return dofile')()",
        "rawset(_G, 'x', 1)",
        "table.insert(math, 1)",
        "getmetatable('').__index.len = nil",
        "select(2, pairs(string)).len = nil",
        "setmetatable(redis, {})",
        "return redis.call('_record', '')",
    ] {
        assert!(world.eval(script).starts_with("-ERR"), "{script}");
    }
    world.eval("redis.setresp(3) cjson.encode_max_depth(1)");
    assert_eq!(
        world.eval("return {cjson.encode({{1}}), redis.call('get', 'k')}"),
        "*2 $5 [[1]] $-1"
    );
}

#[test]
fn cache_evicts_evaluated_scripts_before_loaded_ones() {
    let mut world = World::new();
    let name = |source: &str| crate::redis::script_cache::name_of(source.as_bytes());
    let large = |number: usize| format!("return {number} --{}", " ".repeat(3 << 20));
    world.run(&["script", "load", "return 1"]);
    (0..6).for_each(|number| assert_eq!(world.eval(&large(number)), format!(":{number}")));
    let names = [name("return 1"), name(&large(0)), name(&large(1))];
    assert_eq!(world.run(&["script", "exists", &names[0], &names[1], &names[2]]), "*3 :1 :0 :1");
    assert_eq!(world.run(&["dbsize"]), ":0");
}

#[test]
fn cache_is_small_takes_no_space_from_keys_and_works_in_a_full_store() {
    let mut world = World::new();
    world.limit(10_000);
    let loaded = world.run(&["script", "load", "return 7"]);
    for number in 0..30 {
        assert_eq!(world.eval(&format!("return 1 --{number}{}", " ".repeat(20_000))), ":1");
    }
    assert_eq!(world.machine.inner().store.bytes(), 0);
    assert!(world.run(&["_scripts"]).contains(" 13 "));
    assert_eq!(world.run(&["set", "k", &"x".repeat(9_800)]), "+OK");
    world.limit(1_000);
    let large = format!("return 2 --{}", " ".repeat(256 << 10));
    assert_eq!(world.eval(&large), ":2");
    assert!(world.run(&["script", "load", &large]).contains("larger than the script cache"));
    let release = world.run(&["script", "load", "return redis.call('del', 'k')"]);
    for (name, reply) in [(loaded, ":7"), (release, ":1")] {
        assert_eq!(world.run(&["evalsha", &name["$40 ".len()..], "0"]), reply);
    }
}

#[test]
fn slow_script_on_trial_is_interrupted_even_under_pcall() {
    let endless = "while true do pcall(function() while true do end end) end";
    let submission = Submission::Once { command: scripted(&["eval", endless, "0"]) }.encode();
    let attempt = World::new().machine.preparer(1_000, 8 << 20)(&submission, true);
    assert_eq!(attempt, Some(Attempt::Interrupted));
}

#[test]
fn libraries_return_the_values_of_redis() {
    let mut world = World::new();
    for (script, reply) in [
        ("math.randomseed(42) return {math.random(1000), math.random(1000)}", "*2 :745 :343"),
        ("return cmsgpack.pack(2^63) == '\\202\\95\\0\\0\\0'", ":1"),
        ("return cjson.new().encode({cjson._VERSION})", "$9 [\"2.1.0\"]"),
    ] {
        assert_eq!(world.eval(script), reply);
    }
    let reply = world.run(&["eval_ro", "return redis.call('publish', 'a', 1)", "0"]);
    assert!(reply.contains("read-only scripts"), "{reply}");
}

#[test]
fn stream_cannot_get_the_name_of_a_topic() {
    let mut world = World::new();
    world.run(&["xadd", "s", "*", "a", "1"]);
    for call in [
        "'rename', 's', 'zmesh:t'",
        "'renamenx', 's', 'zmesh:t'",
        "'copy', 's', 'zmesh:t', 'db', 1",
        "'restore', 'zmesh:t', 0, redis.call('dump', 's')",
    ] {
        assert!(world.eval(&format!("redis.call({call})")).contains("is the topic"), "{call}");
    }
    world.run(&["set", "k", "v"]);
    assert_eq!(world.run(&["rename", "k", "zmesh:t"]), "+OK");
}

#[test]
fn script_takes_its_memory_from_the_budget_and_returns_it() {
    use zmesh_base::memory::{Budget, Priority};
    const GROW: &str = "local t = {} for i = 1, 300000 do t[i] = i end return #t";
    let budget = Budget::new(64 << 20);
    let mut world =
        World { machine: Sessions::new(KvMachine::within(&budget, None)), ..World::new() };
    world.apply(&Bytes::new());
    let all = || budget.try_reserve(budget.largest(Priority::Reply), Priority::Reply).unwrap();
    let taken = all();
    assert_eq!(world.eval(COUNT), ":1");
    assert!(world.eval(GROW).starts_with("-BUSY"));

    // A port that allows it runs the script again, and sends the commands before it only once.
    let [count, grow] = [COUNT, GROW].map(|it| Vec::from(["eval", it, "0"].map(Bytes::from)));
    for (commands, watched, replies, end) in [
        (vec![grow.clone(), count.clone()], None, "", BatchEnd::Again),
        (vec![count.clone(), grow.clone()], Some(Vec::new()), "", BatchEnd::Again),
        (vec![count.clone(), grow, count], None, ":2\r\n", BatchEnd::Done),
    ] {
        let batch =
            RedisBatch { commands, watched, allows_spooling: true, ..RedisBatch::default() };
        let prepared =
            world.prepare(&Submission::Once { command: batch.encode_scripted() }.encode());
        let outcome = Outcome::decode(world.apply(&prepared)).unwrap();
        assert_eq!((outcome.replies.concat(), outcome.end), (replies.into(), end));
    }
    drop(taken);
    assert_eq!(world.eval(GROW), ":300000");
    drop(all());
}

#[test]
fn script_fits_into_the_member_before_the_store_has_its_ceiling() {
    const FILL: &str = "for i = 1, 20 do redis.call('set', 'k', string.rep('x', 5e5)) end return 1";
    let budget = zmesh_base::memory::Budget::new(256 << 20);
    let commands = vec![Vec::from(["eval", FILL, "0"].map(Bytes::from))];
    let batch = RedisBatch { commands, allows_spooling: true, ..RedisBatch::default() };
    for (planned, expected) in [(None, ":1"), (Some(20 << 20), "-ERR the script's commands")] {
        let machine = Sessions::new(KvMachine::within(&budget, planned));
        let mut world = World { machine, ..World::new() };
        world.apply(&Bytes::new());
        let submission = Submission::Once { command: batch.encode_scripted() }.encode();
        let reply = world.reply(&world.prepare(&submission));
        assert!(reply.starts_with(expected), "{reply}");
    }
}
