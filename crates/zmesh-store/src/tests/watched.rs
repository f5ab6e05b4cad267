//! Tests that traffic on other keys does not end a watch.

use super::timed::Timed;
use super::*;
use crate::kv::command::edit::Step as EditStep;
use crate::kv::table::{GetEvents, Logical};

/// A watch that polls as a client does.
struct Poller(EventQuery);

impl Poller {
    fn of(prefix: impl Into<Bytes>, world: &Timed) -> Self {
        let range = KeyRange::prefix(prefix.into());
        let from = Position::after(world.machine.revision());
        let query =
            EventQuery { range, from, limit: 999, bytes_max: 1 << 20, wants_previous: false };
        let mut poller = Self(query);
        assert_eq!(poller.poll(world), Ok(Vec::new()));
        poller
    }

    /// The keys of the changes up to now.
    fn poll(&mut self, world: &Timed) -> Result<Vec<Bytes>, Failure> {
        let mut keys = Vec::new();
        loop {
            let query = GetEvents { query: self.0.clone() }.request().unwrap();
            let query = Logical { as_of: 0, query }.request().unwrap();
            let Some(bytes) = world.machine.poll_query(&query, &NoAppliedLog) else {
                return Ok(keys);
            };
            let Response::Events(found) = Response::decode(&bytes).unwrap().accepted()? else {
                panic!("no events")
            };
            keys.extend(found.events.into_iter().map(|event| event.key));
            self.0.from = found.next;
        }
    }
}

fn small_history() -> Timed {
    let mut world = Timed::new();
    world.command(&SetLimits { limits: Limits { history_bytes_max: 50_000, ..Limits::default() } });
    world
}

fn put(world: &mut Timed, key: &'static str, bytes: usize) {
    world.command(&SetKey { key: key.into(), value: vec![0; bytes].into() });
}

#[test]
fn large_values_of_other_keys_displace_no_change_of_a_watch() {
    let mut world = small_history();
    let mut quiet = Poller::of("quiet/", &world);
    let mut busy = Poller::of("busy/", &world);
    for _ in 0..5 {
        put(&mut world, "busy/a", 10);
        (0..4).for_each(|_| put(&mut world, "large", 100_000));
        world.command(&ClearKey { key: "busy/a".into() });
        (0..4).for_each(|_| put(&mut world, "large", 100_000));
        assert_eq!(quiet.poll(&world), Ok(Vec::new()));
        assert_eq!(busy.poll(&world).unwrap(), ["busy/a", "busy/a"]);
    }
}

#[test]
fn thousands_of_watches_keep_their_changes_beside_others_that_overflow() {
    let mut world = small_history();
    let key = |number: u32| Bytes::from(format!("small/{number}/"));
    let _behind = Vec::from_iter((0..30).map(|it| Poller::of(format!("large/{it}/"), &world)));
    let mut watches = Vec::from_iter((0..20_000).map(|number| Poller::of(key(number), &world)));
    for number in 0..300 {
        let key = format!("large/{}/", number % 30).into();
        world.command(&SetKey { key, value: vec![0; 60_000].into() });
    }
    let changed = 19_000..20_000;
    for number in changed.clone() {
        world.command(&SetKey { key: key(number), value: Bytes::new() });
    }
    (0..2).for_each(|_| put(&mut world, "other", 100_000));
    for (number, watch) in (0..).zip(&mut watches) {
        let expected = Vec::from_iter(changed.contains(&number).then(|| key(number)));
        assert_eq!(watch.poll(&world), Ok(expected), "{number}");
    }
}

#[test]
fn watch_that_falls_behind_its_own_keys_ends() {
    let mut world = small_history();
    let mut watch = Poller::of("large", &world);
    (0..30).for_each(|_| put(&mut world, "large", 100_000));
    assert!(matches!(watch.poll(&world), Err(Failure::Compacted { .. })));
}

#[test]
fn purge_ends_only_the_watches_of_its_keys() {
    let mut world = Timed::new();
    world.command(&SetLimits { limits: Limits { history_changes_max: 100, ..Limits::default() } });
    for number in 0..5_000 {
        world.command(&SetKey { key: format!("old/{number}").into(), value: "x".into() });
    }
    let mut other = Poller::of("other/", &world);
    let mut purged = Poller::of("old/", &world);
    put(&mut world, "other/a", 10);
    world.edit([EditStep::ClearAll { range: KeyRange::prefix("old/") }]);
    put(&mut world, "other/b", 10);
    assert_eq!(other.poll(&world).unwrap(), ["other/a", "other/b"]);
    assert!(matches!(purged.poll(&world), Err(Failure::Compacted { .. })));
}
