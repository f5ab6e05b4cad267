//! Tests holders against the store's real state machine, with the test controlling all delivery
//! between them.

use serde_json::json;
use zmesh::kv::KvMachine;
use zmesh::replica::Effects;
use zmesh_commands::kv::table::{GetEvents, ListKeys, Transact};
use zmesh_commands::kv::{
    EventQuery, InvalidCommand, Operation, PAGE_BYTES_MAX, PAGE_LIMIT_MAX, Position, Response,
    Selection, StepResult,
};
use zmesh_protocol::codec::Row;
use zmesh_protocol::replica::stamp::Stamp;
use zmesh_replica::{FEATURE_LEVEL, NoAppliedLog, StateMachine};

use super::*;
use crate::document::patch::read;

#[derive(Default)]
struct Store {
    machine: KvMachine,
    index: u64,
}

impl Store {
    fn apply(&mut self, transaction: Transaction) -> zmesh_commands::kv::Settled {
        self.index += 1;
        let command = Transact { transaction }.request().unwrap();
        let effects = &mut Effects::at_level(FEATURE_LEVEL);
        self.machine.advance(Stamp { time: 1, step: None }, effects);
        let response = self.machine.apply(self.index, &command, effects);
        let Response::Transaction(settled) = Response::decode(&response).unwrap() else {
            panic!("refused")
        };
        settled
    }

    fn run_query(&self, query: &impl Row<Error = InvalidCommand>) -> Response {
        let answer = self.machine.query(&query.request().unwrap(), &NoAppliedLog);
        Response::decode(&answer).unwrap()
    }

    fn entries(&self) -> Page {
        let selection = Selection::of(record::changes("plan"));
        let Response::Page(page) = self.run_query(&ListKeys { selection }) else {
            panic!("no page")
        };
        assert_eq!(page.next, None);
        page
    }

    fn load(&self, holder: &mut Holder) {
        let page = self.entries();
        holder.load(page.revision, &page.entries);
    }

    /// Delivers pending watch events for at most `revisions` revisions.
    fn deliver(&self, holder: &mut Holder, revisions: usize) -> Result<(), Gap> {
        let query = EventQuery {
            range: record::changes("plan"),
            from: Position::after(holder.seen()),
            limit: PAGE_LIMIT_MAX,
            bytes_max: PAGE_BYTES_MAX,
            wants_previous: false,
        };
        let Response::Events(found) = self.run_query(&GetEvents { query }) else {
            panic!("no events")
        };
        let mut revisions = found.events.chunk_by(|a, b| a.revision == b.revision).take(revisions);
        revisions.try_for_each(|events| events.iter().try_for_each(|event| holder.follow(event)))
    }

    /// Writes a draft as a client would. Returns false if another writer won.
    fn write(&mut self, holder: &mut Holder, draft: DraftChange) -> bool {
        let on = draft.on;
        let settled = self.apply(draft.transaction.clone());
        if settled.unmet.is_none() {
            holder.apply_committed(draft, settled.revision).unwrap();
            return true;
        }
        let Some(StepResult::Listed(later)) = settled.results.first() else { panic!("no list") };
        if holder.apply_rejection(on, settled.revision, later) == Err(Gap) {
            self.load(holder);
        }
        false
    }

    fn change(&mut self, holder: &mut Holder, patch: Value, on: Option<u64>) -> Result<u64, Error> {
        let patch = read(&patch).unwrap();
        while let Some(draft) = holder.draft(&patch, on)? {
            if self.write(holder, draft) {
                break;
            }
        }
        Ok(holder.version())
    }
}

fn holders() -> [Holder; 2] {
    [Holder::new("plan", "ada", 1), Holder::new("plan", "bob", 2)]
}

fn set(path: &str, value: impl Into<Value>) -> Value {
    json!([{ "op": "add", "path": path, "value": value.into() }])
}

fn value(holder: &Holder) -> Value {
    Value::clone(&holder.view().unwrap().value)
}

#[test]
fn change_is_delivered_to_others_but_not_to_its_author() {
    let mut store = Store::default();
    let [mut ada, mut bob] = holders();
    assert_eq!(store.change(&mut ada, set("", json!({})), None).unwrap(), 1);
    store.change(&mut ada, set("/a", 1), None).unwrap();
    store.deliver(&mut ada, usize::MAX).unwrap();
    store.deliver(&mut bob, usize::MAX).unwrap();
    assert_eq!((value(&ada), ada.view()), (json!({ "a": 1 }), bob.view()));
    assert_eq!(ada.next_after(&mut 0, false), None);
    let mut number = 0;
    let made = |version, patch| Some(Ok(Change { version, from: "ada".to_owned(), patch }));
    assert_eq!(bob.next_after(&mut number, false), made(1, set("", json!({}))));
    assert_eq!(bob.next_after(&mut number, false), made(2, set("/a", 1)));
    assert_eq!(bob.next_after(&mut number, false), None);
    assert_eq!(ada.next_after(&mut 1, true), made(2, set("/a", 1)));
}

/// Undoing a mirror's replacement brings back a change that another cluster made at this version.
#[test]
fn change_that_is_replaced_at_the_same_version_is_noticed() {
    let mut east = Store::default();
    let mut west = Store::default();
    let [mut ada, mut bob] = holders();
    let create = ada.draft(&read(&set("", json!({}))).unwrap(), None).unwrap().unwrap();
    west.apply(create.transaction.clone());
    assert!(east.write(&mut ada, create));
    west.load(&mut bob);
    east.change(&mut ada, set("/east", 1), None).unwrap();
    west.change(&mut bob, set("/west", 1), None).unwrap();
    let Entry { key, value: change, .. } = west.entries().entries.pop().unwrap();
    east.apply(Transaction { then: vec![Operation::set(key, change)], ..Transaction::default() });
    assert_eq!(east.deliver(&mut ada, usize::MAX), Err(Gap));
    east.load(&mut ada);
    assert_eq!(value(&ada), json!({ "west": 1 }));
}

/// The second writer gets a conflict, unless it touches a different part.
#[test]
fn second_write_to_the_same_part_conflicts() {
    let mut store = Store::default();
    let [mut ada, mut bob] = holders();
    let on = store.change(&mut ada, set("", json!({ "a": 1, "b": 1, "list": [] })), None).unwrap();
    store.load(&mut bob);
    let theirs = store.change(&mut ada, set("/a", 2), Some(on)).unwrap();
    assert_eq!(store.change(&mut bob, set("/b", 2), Some(on)), Ok(theirs + 1));
    let lost = store.change(&mut bob, set("/a", 3), Some(on)).unwrap_err();
    assert_eq!(lost.effect(), zmesh_base::Effect::None);
    let path = "/a".to_owned();
    let from = "ada".to_owned();
    let conflict = Conflict { path, from, version: theirs, patch: set("/a", 2) };
    assert_eq!(lost, Error::Conflict(Box::new(conflict)));
    for holder in [&mut ada, &mut bob] {
        store.change(holder, set("/list/-", 0), Some(on)).unwrap();
    }
    assert_eq!(value(&bob), json!({ "a": 2, "b": 2, "list": [0, 0] }));
    let unknown = store.change(&mut bob, set("/a", 3), Some(99)).unwrap_err();
    assert_eq!(unknown, Error::VersionUnknown { asked: 99, present: bob.version() });
    // Version 0 is a valid base: it means that the document did not exist.
    let exists = store.change(&mut bob, set("", 1), Some(0)).unwrap_err();
    assert!(matches!(exists, Error::Conflict(_)), "{exists}");
}

/// The store and the copies keep a bounded history, which is enough for late joiners.
#[test]
fn old_changes_are_dropped_and_late_joiners_catch_up() {
    let mut store = Store::default();
    let [mut ada, mut slow] = holders();
    store.change(&mut ada, set("", json!({ "list": [] })), None).unwrap();
    store.load(&mut slow);
    let mut number = slow.last();
    for change in 0..zmesh_base::tier::scale(200, 500) {
        let on = store.change(&mut ada, set("/list/-", change), None).unwrap();
        assert!(store.entries().entries.len() <= 2 * SNAPSHOT_INTERVAL + 1);
        let mut late = Holder::new("plan", "late", 3);
        store.load(&mut late);
        assert_eq!(late.view(), ada.view());
        // At least the changes since the second-to-last snapshot are available for conflict checks.
        let earlier = on.saturating_sub(SNAPSHOT_INTERVAL as u64).max(1);
        assert!(late.compare(earlier, &Places::default()).is_ok(), "{earlier} of {on}");
    }
    while store.deliver(&mut slow, 7).is_ok() && slow.version() != ada.version() {}
    assert_eq!(slow.view(), ada.view());
    let whole = slow.next_after(&mut number, false).unwrap().unwrap();
    assert_eq!(whole.patch, set("", value(&ada)), "it was too slow for single changes");
    assert_eq!(slow.next_after(&mut number, false), None);
}

#[test]
fn versions_are_not_reused_after_deletion() {
    let mut store = Store::default();
    let [mut ada, mut bob] = holders();
    let first = store.change(&mut ada, set("", 1), None).unwrap();
    store.load(&mut bob);
    store.apply(record::delete("plan"));
    store.deliver(&mut bob, 1).unwrap();
    assert_eq!(bob.view().unwrap(), View { version: 0, value: Arc::default() });
    assert_eq!(store.entries().entries, []);
    let second = store.change(&mut bob, set("", 2), None).unwrap();
    assert!(second > first, "{second}");
    // A holder that missed the deletion finds out when it writes.
    assert!(store.change(&mut ada, set("", 3), Some(first)).is_err());
    assert_eq!((value(&ada), ada.version()), (json!(2), second));
}

/// After an invalid write, holders report damage instead of guessing, until the document is
/// recreated.
#[test]
fn damage_is_reported_until_the_document_is_recreated() {
    let mut store = Store::default();
    let [mut ada, mut bob] = holders();
    store.change(&mut ada, set("", json!({})), None).unwrap();
    store.load(&mut bob);
    let mut number = bob.last();
    for (version, bad) in [
        (
            2,
            r#"{"from":"x","origin":"y","life":"0000000000000001-1","patch":[{"op":"remove","path":"/a"}]}"#,
        ),
        (3, "?"),
    ] {
        let then = vec![
            Operation::set("_document/plan", record::head(version, "0000000000000001-1")),
            Operation::set(format!("_document.changes/plan/{version:016x}"), bad),
        ];
        store.apply(Transaction { then, ..Transaction::default() });
    }
    store.deliver(&mut bob, usize::MAX).unwrap();
    store.load(&mut ada);
    for holder in [&mut ada, &mut bob] {
        assert!(matches!(holder.view(), Err(Error::Damaged { .. })));
        let patched = store.change(holder, set("/a", 1), None);
        assert!(matches!(patched, Err(Error::Damaged { .. })), "{patched:?}");
    }
    assert!(matches!(bob.next_after(&mut number, false), Some(Err(Error::Damaged { .. }))));
    assert_eq!(bob.next_after(&mut number, false), None, "damage is reported once");
    store.apply(record::delete("plan"));
    store.deliver(&mut ada, usize::MAX).unwrap();
    store.change(&mut ada, set("", json!({ "new": 1 })), None).unwrap();
    store.deliver(&mut bob, usize::MAX).unwrap();
    assert_eq!((bob.view(), value(&bob)), (ada.view(), json!({ "new": 1 })));
    assert!(bob.next_after(&mut number, false).is_some_and(|it| it.is_ok()));
}

/// Holders converge, whatever the delivery order and whichever writer wins.
#[test]
fn holders_converge_despite_delayed_delivery() {
    for seed in 0..zmesh_base::tier::scale(20, 200) {
        let mut rng = fastrand::Rng::with_seed(seed);
        let mut store = Store::default();
        let mut all: Vec<_> = (0..4).map(|it| Holder::new("plan", "h", it)).collect();
        let mut made = 0;
        for step in 0..300 {
            let holder = &mut all[rng.usize(..4)];
            match rng.u8(..10) {
                0..4 => {
                    if store.deliver(holder, rng.usize(1..5)) == Err(Gap) {
                        store.load(holder);
                    }
                }
                4 => store.load(holder),
                5 if rng.u8(..10) == 0 => {
                    store.apply(record::delete("plan"));
                    made = 0;
                }
                5 => {
                    *holder = Holder::new("plan", "h", rng.u64(..));
                    store.load(holder);
                }
                _ => {
                    let present = value(holder);
                    let patch = if present["list"].is_array() {
                        set("/list/-", step)
                    } else {
                        set("", json!({ "list": [step] }))
                    };
                    let on = Some(holder.version()).filter(|_| rng.bool() || !present.is_object());
                    made += u64::from(store.change(holder, patch, on).is_ok());
                }
            }
        }
        for holder in &mut all {
            store.load(holder);
        }
        assert!(all.iter().all(|it| it.view() == all[0].view()), "seed {seed}");
        let list = value(&all[0])["list"].as_array().map_or(0, Vec::len);
        assert_eq!(list as u64, made, "seed {seed}");
    }
}
