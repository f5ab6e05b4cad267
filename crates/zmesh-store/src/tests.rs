//! Checks the store against a reference model with unlimited history, and tests its limits
//! separately.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use proptest::prelude::*;
use zmesh_base::feature::{LEVEL_MAX, LEVEL_MIN};

use super::*;
use crate::codec::Row;
use crate::kv::command::{
    Condition, Entry, Event, EventQuery, KeyRange, Limits, Operation, Page, Position, Selection,
    Settled, State, StepResult, Transaction,
};
use crate::kv::table::{
    AtLeast, ClearKey, CompactHistory, ExpireLease, GetEvents, GetState, GetValue, GrantLease,
    KeepLease, ListKeys, RevokeLease, SetKey, SetLimits, Transact,
};
use crate::replica::{AppliedCommands, AppliedLogError, image_bytes};
use model::Model;
use steps::{Step, range, step};

mod archive;
mod capacity;
mod costs;
mod databases;
mod expiry;
mod flushes;
mod gaps;
mod keys;
mod large;
mod messages;
mod model;
mod notifications;
mod outbox;
mod ranks;
mod reads;
mod recorded;
mod restricted;
mod revision_jump;
mod scan;
mod scores;
mod steps;
mod timed;
#[cfg(feature = "lua")]
mod transcript;
mod watched;

/// The store keeps its own history and never reads the Raft log.
struct NoAppliedLog;

impl AppliedLog for NoAppliedLog {
    fn commands(&self, _: u64, _: u64) -> Result<AppliedCommands, AppliedLogError> {
        Err(AppliedLogError::Forgotten { first: u64::MAX })
    }
}

/// An empty store at the current feature level.
fn store() -> KvMachine {
    timed::Timed::new().machine
}

/// An empty store at the current feature level, or at the first.
fn store_unless(is_legacy: bool) -> KvMachine {
    if is_legacy { KvMachine::new() } else { store() }
}

fn effects(machine: &KvMachine) -> Effects {
    Effects::at_level(if machine.features().has(Feature::LogTime) { LEVEL_MAX } else { LEVEL_MIN })
}

fn apply(
    machine: &mut KvMachine,
    index: u64,
    command: &impl Row<Table = StoreCommand, Error = InvalidCommand>,
) -> Response {
    apply_bytes(machine, index, &command.request().unwrap())
}

fn apply_bytes(machine: &mut KvMachine, index: u64, command: &Bytes) -> Response {
    let mut effects = effects(machine);
    Response::decode(&machine.apply(index, command, &mut effects)).unwrap()
}

fn ask(
    machine: &KvMachine,
    query: &impl Row<Table = StoreQuery, Error = InvalidCommand>,
) -> Response {
    Response::decode(&machine.query(&query.request().unwrap(), &NoAppliedLog)).unwrap()
}

/// Separates failures from the other responses to valid requests.
trait Accepted: Sized {
    fn accepted(self) -> Result<Self, Failure>;
}

impl Accepted for Response {
    fn accepted(self) -> Result<Self, Failure> {
        assert!(!matches!(self, Self::Refused(_)), "{self:?}");
        if let Self::Failed { failure, .. } = self { Err(failure) } else { Ok(self) }
    }
}

/// Runs a query that may fail.
fn try_ask(
    machine: &KvMachine,
    query: &impl Row<Table = StoreQuery, Error = InvalidCommand>,
) -> Result<Response, Failure> {
    ask(machine, query).accepted()
}

fn settled(response: Response) -> Result<Settled, Failure> {
    let Response::Transaction(settled) = response.accepted()? else { panic!("no transaction") };
    Ok(settled)
}

fn set(machine: &mut KvMachine, index: u64, key: &str, value: &str) {
    let key = Bytes::from(key.to_owned());
    let value = Bytes::from(value.to_owned());
    let response = apply(machine, index, &SetKey { key, value });
    assert_eq!(response, Response::Done { revision: index });
}

fn state(machine: &KvMachine) -> State {
    let Response::State(state) = ask(machine, &GetState {}) else { panic!("no state") };
    state
}

/// Reads all pages of a listing.
fn list(machine: &KvMachine, selection: &Selection) -> Result<Vec<Entry>, Failure> {
    let mut selection = selection.clone();
    let mut all = Vec::new();
    loop {
        let page = try_ask(machine, &ListKeys { selection: selection.clone() })?;
        let Response::Page(page) = page else { panic!("no page") };
        let Page { next, entries, matched, .. } = page;
        assert_eq!(matched, entries.len() as u64);
        all.extend(entries);
        let Some(next) = next else { return Ok(all) };
        selection.range = if selection.is_reverse {
            KeyRange::between(selection.range.start, [&next[..], &[0]].concat())
        } else {
            KeyRange::between(next, selection.range.end)
        };
    }
}

/// Whether a replica polls a query that had no answer at the revision `since`.
fn is_selected(machine: &KvMachine, query: &Bytes, since: u64) -> bool {
    let Some(watch) = machine.watch_of(query) else { return machine.may_answer(query) };
    let mut has_changed = false;
    machine.changed_keys(since, &mut |key| has_changed |= key.starts_with(&watch.prefix));
    has_changed || watch.from < machine.outdated_before()
}

/// Polls such a query as a replica does.
fn poll_selectively(machine: &KvMachine, query: &Bytes, since: u64) -> Option<Bytes> {
    match machine.watch_of(query) {
        _ if !is_selected(machine, query, since) => None,
        Some(_) => machine.poll_watch(query, since, None),
        None => machine.poll_query(query, &NoAppliedLog),
    }
}

/// All events after a revision, page by page.
fn events(
    machine: &KvMachine,
    after: u64,
    range: &KeyRange,
    limit: u32,
) -> Result<Vec<Event>, Failure> {
    let mut from = Position::after(after);
    let mut all = Vec::new();
    loop {
        let range = range.clone();
        let query = EventQuery { range, from, limit, bytes_max: 1 << 20, wants_previous: true };
        let found = try_ask(machine, &GetEvents { query })?;
        let Response::Events(found) = found else { panic!("no events") };
        all.extend(found.events);
        if found.next >= Position::after(found.revision) {
            return Ok(all);
        }
        from = found.next;
    }
}

/// Restores a new state machine from a snapshot of `machine`.
fn restored(machine: &KvMachine) -> KvMachine {
    let bytes = image_bytes(machine.snapshot());
    let mut restored = KvMachine::new();
    restored.restore(&mut &bytes[..]).unwrap();
    assert_eq!(image_bytes(restored.snapshot()), bytes, "snapshots of the same state differ");
    restored
}

/// A state machine and a model that receive the same commands.
struct Pair {
    machine: KvMachine,
    model: Model,
    granted: Vec<u64>,
}

impl Pair {
    fn new(is_legacy: bool) -> Self {
        let model = Model { leaves_traces: !is_legacy, ..Model::default() };
        Self { machine: store_unless(is_legacy), model, granted: Vec::new() }
    }

    fn step(&mut self, index: u64, step: Step) {
        let lease = |number: usize| self.granted.get(number).copied().unwrap_or(1);
        let command = match step {
            Step::Do(command) => command,
            Step::Expire { lease: number, is_kept } => {
                let lease = lease(number);
                let kept = self.model.leases.get(&lease).copied().unwrap_or(1);
                StoreCommand::ExpireLease(ExpireLease { lease, kept: kept - u64::from(is_kept) })
            }
            Step::Grant => StoreCommand::GrantLease(GrantLease { ttl: Duration::from_secs(1) }),
            Step::Keep { lease: number } => {
                StoreCommand::KeepLease(KeepLease { lease: lease(number) })
            }
            Step::Attach { key, lease: number } => {
                let value = Bytes::from_static(b"lent");
                let lease = Some(lease(number));
                let set = Operation::Set { key, value, lease, wants_previous: false };
                let transaction = Transaction { then: vec![set], ..Transaction::default() };
                StoreCommand::Transact(Transact { transaction })
            }
            Step::Revoke { lease: number } => {
                StoreCommand::RevokeLease(RevokeLease { lease: lease(number) })
            }
        };
        let response = apply_bytes(&mut self.machine, index, &command.request().unwrap());
        self.follow(index, command, &response);
        assert_eq!(self.machine.revision(), self.model.revision());
    }

    /// Applies the same command to the model.
    #[expect(clippy::wildcard_enum_match_arm, reason = "the model has only the commands of `Step`")]
    fn follow(&mut self, index: u64, command: StoreCommand, response: &Response) {
        let model = &mut self.model;
        let unknown =
            |lease| Response::Failed { operation: 0, failure: Failure::LeaseUnknown { lease } };
        match command {
            StoreCommand::ClearKey(ClearKey { key }) => model.make(index, [(key, None)].into()),
            StoreCommand::CompactHistory(CompactHistory { revision }) => {
                model.first = model.first.max(revision.min(model.revision()));
            }
            StoreCommand::ExpireLease(ExpireLease { lease, kept }) => {
                if model.leases.get(&lease) == Some(&kept) {
                    model.end_lease(index, lease);
                }
            }
            StoreCommand::GrantLease(_) => {
                model.leases.insert(index, index);
                self.granted.insert(0, index);
            }
            StoreCommand::KeepLease(KeepLease { lease }) => match model.leases.get_mut(&lease) {
                Some(kept) => *kept = index,
                None => assert_eq!(*response, unknown(lease)),
            },
            StoreCommand::RevokeLease(RevokeLease { lease })
                if !model.leases.contains_key(&lease) =>
            {
                assert_eq!(*response, unknown(lease));
            }
            StoreCommand::RevokeLease(RevokeLease { lease }) => model.end_lease(index, lease),
            StoreCommand::SetKey(SetKey { key, value }) => {
                model.make(index, [(key, Some((value, 0)))].into());
            }
            StoreCommand::Transact(Transact { transaction }) => {
                let expected = model.transact(index, &transaction);
                match (expected, response) {
                    (None, Response::Failed { .. }) => {}
                    (Some((unmet, results)), Response::Transaction(settled)) => {
                        let revision = model.revision();
                        assert_eq!(*settled, Settled { revision, unmet, results });
                    }
                    (expected, found) => panic!("expected {expected:?}, found {found:?}"),
                }
            }
            other => panic!("the model lacks {other:?}"),
        }
    }

    /// Checks that every readable revision matches the model and that all others are rejected.
    fn check(&self, range: &KeyRange, limit: u32, is_reverse: bool) {
        let Self { machine, model, .. } = self;
        let revision = model.revision();
        for at in 1..=revision + 1 {
            let selection =
                Selection { revision: at, limit, is_reverse, ..Selection::of(range.clone()) };
            let found = list(machine, &selection);
            let events = events(machine, at, range, limit);
            if at < model.first {
                let compacted = Failure::Compacted { first: model.first };
                assert_eq!(found, Err(compacted));
                assert_eq!(events, Err(compacted));
                continue;
            } else if at > revision {
                assert_eq!(found, Err(Failure::Behind { revision }));
                assert_eq!(events, Ok(Vec::new()));
                continue;
            }
            let expected = model.at(at).into_values().filter(|it| range.contains(&it.key));
            let mut expected: Vec<_> = expected.collect();
            if is_reverse {
                expected.reverse();
            }
            assert_eq!(found, Ok(expected), "at {at}");
            assert_eq!(events, Ok(model.events(at, range)), "after {at}");
        }
        let leases: Vec<u64> = machine.leases.after(0, None).map(|lease| lease.id).collect();
        assert_eq!(leases, model.leases.keys().copied().collect::<Vec<_>>());
        for lease in machine.leases.after(0, None) {
            let attached = model.now().into_values().filter(|it| it.lease == Some(lease.id));
            assert_eq!(lease.keys, attached.count() as u64);
        }
    }
}

#[test]
fn key_that_one_transaction_creates_and_deletes_matches_the_model() {
    for is_legacy in [false, true] {
        let then = vec![Operation::set("a", "1"), Operation::clear("a")];
        let mut pair = Pair::new(is_legacy);
        let transaction = Transaction { then, ..Default::default() };
        pair.step(2, Step::Do(StoreCommand::Transact(Transact { transaction })));
        pair.check(&KeyRange::all(), 1, false);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(zmesh_base::tier::scale(32, 256)))]

    /// After any command sequence, every uncompacted state is readable page by page in both
    /// directions, a watch from any revision sees every later change, and a snapshot restores the
    /// same state.
    #[test]
    fn store_matches_the_model(
        before in prop::collection::vec(step(), 0..20),
        after in prop::collection::vec(step(), 0..20),
        range in range(),
        limit in 1_u32..4,
        is_reverse in any::<bool>(),
        is_legacy in any::<bool>(),
    ) {
        let mut pair = Pair::new(is_legacy);
        let mut indexes = 2..;
        for (index, step) in indexes.by_ref().zip(before) {
            pair.step(index, step);
        }
        pair.check(&range, limit, is_reverse);
        let restored = restored(&pair.machine);
        prop_assert!(restored == pair.machine);
        pair.machine = restored;
        for (index, step) in indexes.zip(after) {
            pair.step(index, step);
        }
        pair.check(&range, limit, is_reverse);
    }

    /// After a command, only some queries are polled, and a watch only for the new changes. Each
    /// must get the answer of a full poll, or it would stall or miss changes.
    #[test]
    fn selective_polls_answer_as_full_polls_do(
        steps in prop::collection::vec(step(), 1..40),
        range in range(),
        after in 0_u64..20,
        history in 1_u64..30,
        is_legacy in any::<bool>(),
    ) {
        let limits = Limits { history_changes_max: history, ..Limits::default() };
        let mut pair = Pair::new(is_legacy);
        apply(&mut pair.machine, 1, &SetLimits { limits });
        let mut since = pair.machine.last_revision();
        let from = Position::after(after);
        let events = EventQuery { range, from, limit: 9, bytes_max: 99, wants_previous: false };
        let at_least = AtLeast { revision: after, query: GetState {}.request().unwrap() };
        let mut waiting =
            vec![GetEvents { query: events }.request().unwrap(), at_least.request().unwrap()];
        waiting.retain(|query| pair.machine.poll_query(query, &NoAppliedLog).is_none());
        for (index, step) in (2..).zip(steps) {
            pair.step(index, step);
            // Several commands are applied between polls.
            if index % 3 != 0 {
                continue;
            }
            waiting.retain(|query| {
                let answer = pair.machine.poll_query(query, &NoAppliedLog);
                let selective = poll_selectively(&pair.machine, query, since);
                assert_eq!(selective.is_some(), answer.is_some(), "at {index}");
                // The changes that it skips need not be in the history any more.
                assert!(selective == answer || pair.machine.store.is_compacted(from), "at {index}");
                answer.is_none()
            });
            since = pair.machine.last_revision();
        }
    }

    /// Queries are untrusted input.
    #[test]
    fn any_query_has_an_answer(kind in 0_u8..10, rest in prop::collection::vec(any::<u8>(), 0..60)) {
        let mut machine = store();
        set(&mut machine, 2, "a", "1");
        set(&mut machine, 3, "b", "2");
        let query = Bytes::from([&[kind], &rest[..]].concat());
        prop_assert!(Response::decode(&machine.query(&query, &NoAppliedLog)).is_ok());
        let _ = machine.poll_query(&query, &NoAppliedLog);
    }

    /// Snapshots come from disk or from a peer and may be corrupt.
    #[test]
    fn damaged_snapshot_never_panics(
        place in any::<prop::sample::Index>(),
        bit in 0_u8..8,
        is_legacy in any::<bool>(),
    ) {
        let mut pair = Pair::new(is_legacy);
        for (index, value) in (2..6).zip(["1", "2", "3", "4"]) {
            let key = Bytes::from_static(b"k");
            let value = Bytes::from(value);
            pair.step(index, Step::Do(StoreCommand::SetKey(SetKey { key, value })));
        }
        pair.step(6, Step::Grant);
        pair.step(7, Step::Attach { key: Bytes::from_static(b"lent"), lease: 0 });
        let mut bytes = image_bytes(pair.machine.snapshot());
        let place = place.index(bytes.len());
        bytes[place] ^= 1_u8 << bit;
        let mut machine = store();
        if machine.restore(&mut &bytes[..]).is_ok() {
            prop_assert!(image_bytes(machine.snapshot()) == bytes, "another state was read");
        }
    }
}

/// A malformed command stays in the log and is replayed on every start.
#[test]
fn damaged_command_is_refused_and_changes_nothing() {
    let mut machine = store();
    set(&mut machine, 2, "a", "1");
    let before = machine.clone();
    let damaged = Bytes::from_static(b"\x63");
    let response = Response::decode(&machine.apply(3, &damaged, &mut effects(&before))).unwrap();
    assert!(matches!(response, Response::Refused(_)), "{response:?}");
    assert_eq!(machine, before);
}

/// A truncated snapshot must not restore as a smaller store.
#[test]
fn damaged_snapshot_is_refused_and_the_state_stays() {
    let mut machine = store();
    set(&mut machine, 2, "a", "1");
    set(&mut machine, 3, "b", "2");
    set(&mut machine, 4, "b", "3");
    let snapshot = image_bytes(machine.snapshot());
    let before = machine.clone();
    for cut in 0..snapshot.len() {
        assert!(machine.restore(&mut &snapshot[..cut]).is_err(), "cut at {cut}");
    }
    let mut long = snapshot;
    long.push(0);
    assert!(machine.restore(&mut &long[..]).is_err());
    assert_eq!(machine, before);
}

fn transact(machine: &mut KvMachine, index: u64, operation: Operation) -> Response {
    let then = vec![operation];
    apply(machine, index, &Transact { transaction: Transaction { then, ..Transaction::default() } })
}

/// A full store must still accept writes that free space.
#[test]
fn full_store_rejects_growth_and_accepts_shrinking() {
    for mut machine in [false, true].map(store_unless) {
        let limits = Limits { bytes_max: 250, ..Limits::default() };
        apply(&mut machine, 2, &SetLimits { limits });
        set(&mut machine, 3, "a", "12345678901234567890");
        set(&mut machine, 4, "b", "1");
        let quota = Response::Failed { operation: 0, failure: Failure::Quota { bytes_max: 250 } };
        let key = |key: &'static str| Bytes::from_static(key.as_bytes());
        let large = SetKey { key: key("c"), value: key("") };
        assert_eq!(apply(&mut machine, 5, &large), quota);
        assert_eq!(transact(&mut machine, 6, Operation::Add { key: key("c"), delta: 1 }), quota);
        assert_eq!(machine.len(), 2, "a rejected write was applied");
        set(&mut machine, 7, "a", "123");
        assert_eq!(
            apply(&mut machine, 8, &ClearKey { key: key("a") }),
            Response::Done { revision: 8 }
        );
        set(&mut machine, 9, "c", "1");
        assert_eq!(state(&machine).bytes, 2 * 102);
    }
}

/// The history is bounded by count and size, but always keeps the newest change so that watches
/// work.
#[test]
fn history_is_bounded_and_keeps_the_newest() {
    let mut machine = store();
    let limits = Limits { history_changes_max: 3, ..Limits::default() };
    apply(&mut machine, 2, &SetLimits { limits });
    for index in 3..10 {
        set(&mut machine, index, "a", "1");
    }
    assert_eq!((state(&machine).history_changes, state(&machine).first), (3, 6));
    let limits = Limits { history_bytes_max: 0, ..Limits::default() };
    apply(&mut machine, 10, &SetLimits { limits });
    assert_eq!((state(&machine).history_changes, state(&machine).first), (1, 8));
    assert_eq!(events(&machine, 8, &KeyRange::all(), 10).unwrap().len(), 1);
    let compacted = Failure::Compacted { first: 8 };
    assert_eq!(events(&machine, 7, &KeyRange::all(), 10), Err(compacted));
}

/// A watch on a rarely changed key must not fall behind compaction.
#[test]
fn idle_watch_gets_progress_before_compaction() {
    let mut machine = store();
    let limits = Limits { history_changes_max: 8, ..Limits::default() };
    apply(&mut machine, 2, &SetLimits { limits });
    let mut from = Position::after(2);
    let mut notifications = 0;
    for index in 3..200 {
        set(&mut machine, index, "busy", "1");
        let range = KeyRange::key("quiet");
        let query = EventQuery { range, from, limit: 10, bytes_max: 99, wants_previous: false };
        let query = GetEvents { query }.request().unwrap();
        let Some(answer) = machine.poll_query(&query, &NoAppliedLog) else { continue };
        assert_eq!(poll_selectively(&machine, &query, index - 1).as_ref(), Some(&answer));
        let Response::Events(found) = Response::decode(&answer).unwrap() else {
            panic!("the position was compacted at {index}")
        };
        assert!(found.events.is_empty() && found.next > from);
        from = found.next;
        notifications += 1;
    }
    assert!((1..100).contains(&notifications), "notified {notifications} times");
}

/// A lagging replica answers once it has caught up, or reports that it is behind on timeout.
#[test]
fn query_for_a_later_revision_waits() {
    let mut machine = store();
    set(&mut machine, 2, "a", "1");
    let get = GetValue { key: Bytes::from_static(b"a") }.request().unwrap();
    let query = AtLeast { revision: 3, query: get };
    let bytes = query.request().unwrap();
    assert_eq!(machine.poll_query(&bytes, &NoAppliedLog), None);
    let behind = Response::Failed { operation: 0, failure: Failure::Behind { revision: 2 } };
    assert_eq!(ask(&machine, &query), behind);
    set(&mut machine, 3, "b", "1");
    let answer = machine.poll_query(&bytes, &NoAppliedLog).unwrap();
    let value = Bytes::from_static(b"1");
    assert_eq!(Response::decode(&answer).unwrap(), Response::Value { revision: 2, value });
}

/// Deeply nested queries could overflow the stack.
#[test]
fn queries_do_not_nest() {
    let machine = store();
    let inner = AtLeast { revision: 0, query: GetState {}.request().unwrap() };
    assert!(matches!(ask(&machine, &inner), Response::State(_)));
    let refused = Response::Refused(InvalidCommand::Unknown);
    let outer = AtLeast { revision: 0, query: inner.request().unwrap() };
    assert_eq!(ask(&machine, &outer), refused);
    let empty = AtLeast { revision: 0, query: Bytes::new() }.request().unwrap();
    let deep = AtLeast { revision: 0, query: empty.repeat(10_000).into() };
    assert_eq!(ask(&machine, &deep), refused);
}

/// A counter must fail rather than wrap around.
#[test]
fn counter_rejects_overflow_and_non_numbers() {
    let mut machine = store();
    let key = Bytes::from_static(b"n");
    let mut add = |index, delta| {
        let done = transact(&mut machine, index, Operation::Add { key: key.clone(), delta });
        settled(done).map(|settled| settled.results)
    };
    assert_eq!(add(2, i64::MAX), Ok(vec![StepResult::Added(i64::MAX)]));
    assert_eq!(add(3, 1), Err(Failure::NotNumber));
    assert_eq!(add(4, i64::MIN), Ok(vec![StepResult::Added(-1)]));
    set(&mut machine, 5, "n", "one");
    let failure = transact(&mut machine, 6, Operation::Add { key, delta: 1 });
    assert_eq!(failure, Response::Failed { operation: 0, failure: Failure::NotNumber });
    assert_eq!(machine.value(b"n"), Some((5, &b"one"[..])));
}

/// The leader's timer proposes the expiry, but an intervening renewal overrides it.
#[test]
fn renewed_lease_does_not_expire_without_a_clock() {
    let mut machine = KvMachine::new();
    let mut effects = Effects::at_level(LEVEL_MIN);
    let grant = GrantLease { ttl: Duration::from_secs(3) }.request().unwrap();
    machine.apply(2, &grant, &mut effects);
    let [alarm] = &machine.alarms()[..] else { panic!("expected one timer") };
    assert_eq!((alarm.id, alarm.after), (2, Duration::from_secs(3)));
    let too_late = alarm.command.clone();
    let attach = Operation::Set {
        key: Bytes::from_static(b"a"),
        value: Bytes::new(),
        lease: Some(2),
        wants_previous: false,
    };
    transact(&mut machine, 3, attach);
    apply(&mut machine, 4, &KeepLease { lease: 2 });
    machine.apply(5, &too_late, &mut effects);
    assert_eq!(machine.len(), 1, "the lease expired despite its renewal");
    let in_time = machine.alarms()[0].command.clone();
    machine.apply(6, &in_time, &mut effects);
    assert_eq!((machine.len(), machine.revision()), (0, 6), "the key expires with its lease");
    assert!(machine.alarms().is_empty());
}

/// A former lock holder is rejected, whichever branch its transaction would take.
#[test]
fn transaction_with_a_stale_token_is_refused_altogether() {
    let mut machine = store();
    set(&mut machine, 2, "lock", "alpha");
    apply(&mut machine, 3, &ClearKey { key: Bytes::from_static(b"lock") });
    set(&mut machine, 4, "lock", "beta");
    let write = |token| {
        let key = Bytes::from_static(b"lock");
        let set = |key: &'static str| Operation::Set {
            key: Bytes::from_static(key.as_bytes()),
            value: Bytes::new(),
            lease: None,
            wants_previous: false,
        };
        Transact {
            transaction: Transaction {
                conditions: vec![Condition::Held { key, token }],
                then: vec![set("then")],
                otherwise: vec![set("otherwise")],
            },
        }
    };
    let fenced = Response::Failed { operation: 0, failure: Failure::Fenced };
    assert_eq!(apply(&mut machine, 5, &write(2)), fenced);
    assert_eq!(machine.len(), 1, "neither branch may run");
    assert!(matches!(apply(&mut machine, 6, &write(4)), Response::Transaction(_)));
    assert_eq!(machine.value(b"then").map(|(revision, _)| revision), Some(6));
}

/// A list operation sees the earlier writes of its transaction.
#[test]
fn list_in_a_transaction_sees_the_steps_before_it() {
    let mut machine = store();
    for (index, key) in (2..).zip(["a", "c", "e"]) {
        set(&mut machine, index, key, "old");
    }
    let key = |key: &'static str| Bytes::from_static(key.as_bytes());
    let set = |name| Operation::Set {
        key: key(name),
        value: key("new"),
        lease: None,
        wants_previous: false,
    };
    let selection = Selection { is_reverse: true, ..Selection::of(KeyRange::all()) };
    let then = vec![
        set("b"),
        set("c"),
        Operation::Clear { key: key("e"), wants_previous: true },
        Operation::List { selection },
    ];
    let transaction = Transaction { then, ..Transaction::default() };
    let Response::Transaction(settled) = apply(&mut machine, 9, &Transact { transaction }) else {
        panic!("the transaction was rejected")
    };
    let Some(StepResult::Listed(page)) = settled.results.last() else { panic!("no page") };
    let seen: BTreeMap<_, _> =
        page.entries.iter().map(|it| (it.key.clone(), it.revision)).collect();
    assert_eq!(seen, BTreeMap::from([(key("a"), 2), (key("b"), 9), (key("c"), 9)]));
    assert_eq!((page.entries[0].key.clone(), page.matched), (key("c"), 3));
}
