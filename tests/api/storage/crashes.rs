//! Random histories on the in-memory disk, checked against a model of what must survive.
//!
//! The model tracks the synced log and each entry written since. After a crash the WAL must hold
//! the synced log with a prefix of those entries applied: everything acknowledged, nothing
//! spurious, no gap. An operation that failed may or may not have taken effect.

use proptest::prelude::*;
use zmesh_storage::wal::{Fault, HardState, Keep, Operation, Point};
use zmesh_testkit::scale;

use super::*;

/// One step of a history.
#[derive(Clone, Debug)]
pub(super) enum Step {
    /// Append `count` entries, overwriting the last `back`.
    Append {
        back: u64,
        count: u64,
    },
    Sync,
    /// Store the hard state with the commit this far below the last index.
    Store {
        below: u64,
    },
    /// Compact this far below the last index.
    Compact {
        below: u64,
    },
    /// Reset to this far above the last index.
    Reset {
        above: u64,
    },
    /// A bit of an index file flips.
    DamageIndex {
        seed: u64,
    },
    /// The process crashes and a new one opens the WAL.
    Restart,
    /// The machine loses power.
    Crash {
        keep: Keep,
        seed: u64,
    },
}

/// The entries after a compaction point.
#[derive(Clone, Debug, PartialEq)]
struct Log {
    base: Point,
    entries: Vec<Entry>,
}

impl Log {
    fn last(&self) -> Point {
        let last = self.entries.last();
        last.map_or(self.base, |entry| Point { index: entry.index, term: entry.term })
    }

    fn put(&mut self, entry: &Entry) {
        let kept = usize::try_from(entry.index - self.base.index - 1).unwrap();
        self.entries.truncate(kept);
        self.entries.push(entry.clone());
    }

    fn compacted(&self, index: u64) -> Self {
        let gone = usize::try_from(index.saturating_sub(self.base.index)).unwrap();
        let Some(at) = gone.checked_sub(1).map(|at| &self.entries[at]) else {
            return self.clone();
        };
        let base = Point { index, term: at.term };
        Self { base, entries: self.entries[gone..].to_vec() }
    }
}

/// A WAL, its disk, and the model of its expected state.
pub(super) struct History {
    pub(super) wal_dir: WalDir,
    wal: Option<Wal>,
    synced: Log,
    unsynced: Vec<Entry>,
    hard_state: HardState,
    /// Other states that recovery may find, because an operation leading to them failed.
    also_logs: Vec<Log>,
    also_hard_states: Vec<HardState>,
    /// Compactions that failed for lack of space. The WAL continues without them, but they may be
    /// on disk.
    also_compactions: Vec<u64>,
    term: u64,
}

impl History {
    pub(super) fn start() -> Self {
        let synced = Log { base: Point::default(), entries: Vec::new() };
        Self {
            wal_dir: WalDir::memory(),
            wal: None,
            synced,
            unsynced: Vec::new(),
            hard_state: HardState::default(),
            also_logs: Vec::new(),
            also_hard_states: Vec::new(),
            also_compactions: Vec::new(),
            term: 1,
        }
    }

    fn memory(&self) -> &MemoryDisk {
        self.wal_dir.memory.as_ref().unwrap()
    }

    /// Returns every log that recovery may find.
    fn possible(&self) -> Vec<Log> {
        let mut log = self.synced.clone();
        let mut possible = vec![log.clone()];
        for entry in &self.unsynced {
            log.put(entry);
            possible.push(log.clone());
        }
        for index in &self.also_compactions {
            let compacted: Vec<Log> = possible.iter().map(|log| log.compacted(*index)).collect();
            possible.extend(compacted);
        }
        possible.extend(self.also_logs.iter().cloned());
        possible
    }

    fn written(&self) -> Log {
        let mut log = self.synced.clone();
        self.unsynced.iter().for_each(|entry| log.put(entry));
        log
    }

    /// Opens the WAL and checks that it is in one of the possible states.
    pub(super) fn open(&mut self) -> Result<(), WalError> {
        assert!(self.wal.is_none());
        let (wal, found) = self.wal_dir.open()?;
        let base = wal.compaction();
        let log = Log { base, entries: contents(&wal) };
        let possible = self.possible();
        assert!(
            possible.contains(&log),
            "found {} ..= {:?}, expected one of {:?}",
            log.base.index + 1,
            log.last(),
            possible.iter().map(|log| (log.base.index + 1, log.last())).collect::<Vec<_>>()
        );
        assert_eq!((found.last_index, found.last_term), (log.last().index, log.last().term));
        assert_eq!(found.first_index, base.index + 1);
        let mut hard_states = self.also_hard_states.clone();
        hard_states.push(self.hard_state);
        assert!(hard_states.contains(&found.hard_state), "{found:?} not in {hard_states:?}");
        self.synced = log;
        self.hard_state = found.hard_state;
        self.unsynced.clear();
        self.forget_failures();
        self.wal = Some(wal);
        Ok(())
    }

    /// Called after a metadata write, when earlier failed operations can no longer take effect.
    fn forget_failures(&mut self) {
        self.also_logs.clear();
        self.also_hard_states.clear();
        self.also_compactions.clear();
    }

    /// Executes one step. On an error, the model records the possible outcomes.
    pub(super) fn step(&mut self, step: &Step) -> Result<(), WalError> {
        if self.wal.is_none() {
            self.open()?;
        }
        match *step {
            Step::Append { back, count } => self.append(back, count),
            Step::Sync => {
                self.wal().sync()?;
                self.settle();
                Ok(())
            }
            Step::Store { below } => self.store(below),
            Step::Compact { below } => self.compact(below),
            Step::Reset { above } => self.reset(above),
            Step::DamageIndex { seed } => {
                let mut rng = fastrand::Rng::with_seed(seed);
                if let Some(index) = rng.choice(self.wal_dir.indexes())
                    && let bytes @ 1.. = self.wal_dir.read(&index).len()
                {
                    self.memory().flip_bit(&index, rng.usize(..bytes * 8));
                }
                Ok(())
            }
            Step::Restart => {
                self.wal = None;
                self.open()
            }
            Step::Crash { keep, seed } => {
                self.wal = None;
                self.memory().crash(&mut fastrand::Rng::with_seed(seed), keep);
                self.open()
            }
        }
    }

    fn wal(&mut self) -> &mut Wal {
        self.wal.as_mut().unwrap()
    }

    /// Marks all written entries as synced.
    fn settle(&mut self) {
        self.synced = self.written();
        self.unsynced.clear();
    }

    fn append(&mut self, back: u64, count: u64) -> Result<(), WalError> {
        let written = self.written();
        let commits = self.also_hard_states.iter().map(|state| state.commit);
        let committed = commits.fold(self.hard_state.commit.max(written.base.index), u64::max);
        let first = (written.last().index + 1).saturating_sub(back).max(committed + 1);
        self.term += u64::from(back > 0);
        let batch = entries(first..=first + count - 1, self.term);
        let before = self.unsynced.len();
        self.unsynced.extend(batch.iter().cloned());
        let result = self.wal().append(&batch);
        if let Err(WalError::NoSpace { .. }) = result {
            self.unsynced.truncate(before);
        }
        result
    }

    fn store(&mut self, below: u64) -> Result<(), WalError> {
        let commit = self.written().last().index.saturating_sub(below);
        let synced = self.wal().synced_index();
        let stored = self.hard_state.commit;
        let requested = HardState { term: self.term, vote: 7, commit };
        let stored = HardState { commit: commit.min(synced).max(stored), ..requested };
        self.also_hard_states.push(stored);
        self.wal().store_hard_state(requested)?;
        // A hard state that is unchanged is not written.
        if std::mem::replace(&mut self.hard_state, stored) != stored {
            self.forget_failures();
        }
        Ok(())
    }

    fn compact(&mut self, below: u64) -> Result<(), WalError> {
        self.wal().sync()?;
        self.settle();
        let index = self.synced.last().index.saturating_sub(below).max(self.synced.base.index);
        if index == self.synced.base.index {
            return self.wal().compact(index);
        }
        let log = self.synced.compacted(index);
        let hard_state = HardState { commit: self.hard_state.commit.max(index), ..self.hard_state };
        let result = self.replaced(log, hard_state, |wal| wal.compact(index));
        if let Err(WalError::NoSpace { .. }) = result {
            self.also_compactions.push(index);
            self.also_hard_states.push(hard_state);
        }
        result
    }

    fn reset(&mut self, above: u64) -> Result<(), WalError> {
        let index = self.written().last().index + above;
        let base = Point { index, term: self.term };
        let hard_state = HardState { commit: index, ..self.hard_state };
        let log = Log { base, entries: Vec::new() };
        self.replaced(log, hard_state, |wal| wal.reset_to(base))
    }

    /// Runs an operation that either results in `log` or changes nothing.
    fn replaced(
        &mut self,
        log: Log,
        hard_state: HardState,
        operation: impl FnOnce(&mut Wal) -> Result<(), WalError>,
    ) -> Result<(), WalError> {
        self.also_logs.push(log.clone());
        self.also_hard_states.push(hard_state);
        let result = operation(self.wal());
        match &result {
            // A segment that could not be deleted does not change the log.
            Ok(()) | Err(WalError::Io { .. }) => {
                self.synced = log;
                self.unsynced.clear();
                self.hard_state = hard_state;
                self.forget_failures();
            }
            Err(WalError::NoSpace { .. }) => {
                self.also_logs.pop();
                self.also_hard_states.pop();
            }
            Err(_) => {}
        }
        result
    }

    /// Checks that the WAL returns exactly the entries that were written.
    pub(super) fn check(&mut self) {
        let written = self.written();
        if let Some(wal) = &mut self.wal {
            assert_eq!(wal.last_index(), written.last().index);
            assert_eq!(contents(wal), written.entries);
        }
    }

    /// Checks that the WAL refuses all writes after a failed write or sync.
    pub(super) fn assert_poisoned(&mut self) {
        let next = entry(self.written().last().index + 1, self.term);
        if let Some(wal) = &mut self.wal {
            for error in [
                wal.append(&[next]).unwrap_err(),
                wal.sync().unwrap_err(),
                wal.store_hard_state(HardState { term: 99, ..HardState::default() }).unwrap_err(),
                wal.find_room().unwrap_err(),
            ] {
                assert!(matches!(error, WalError::Poisoned { .. }), "{error}");
            }
        }
    }

    /// Simulates a process crash, and also a power loss if `crash` is `Some`.
    pub(super) fn die(&mut self, crash: Option<(Keep, u64)>) {
        self.wal = None;
        self.memory().heal();
        if let Some((keep, seed)) = crash {
            self.memory().crash(&mut fastrand::Rng::with_seed(seed), keep);
        }
    }
}

pub(super) fn keep() -> impl Strategy<Value = Keep> {
    prop_oneof![1 => Just(Keep::Nothing), 1 => Just(Keep::All), 4 => Just(Keep::Torn)]
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        8 => (prop_oneof![3 => Just(0), 1 => 0_u64..30], 1_u64..12)
            .prop_map(|(back, count)| Step::Append { back, count }),
        4 => Just(Step::Sync),
        2 => (0_u64..20).prop_map(|below| Step::Store { below }),
        1 => (0_u64..40).prop_map(|below| Step::Compact { below }),
        1 => (0_u64..5).prop_map(|above| Step::Reset { above }),
        1 => any::<u64>().prop_map(|seed| Step::DamageIndex { seed }),
        1 => Just(Step::Restart),
        2 => (keep(), any::<u64>()).prop_map(|(keep, seed)| Step::Crash { keep, seed }),
    ]
}

/// Takes the number of histories from `PROPTEST_CASES`, or else from the test tier.
fn config() -> ProptestConfig {
    let cases = std::env::var("PROPTEST_CASES").ok().and_then(|cases| cases.parse().ok());
    ProptestConfig {
        failure_persistence: None,
        ..ProptestConfig::with_cases(cases.unwrap_or_else(|| scale(20, 400)))
    }
}

fn operation() -> impl Strategy<Value = Operation> {
    prop_oneof![
        Just(Operation::Write),
        Just(Operation::Sync),
        Just(Operation::Allocate),
        Just(Operation::Open),
        Just(Operation::Remove),
        Just(Operation::SyncDir),
    ]
}

proptest! {
    #![proptest_config(config())]

    /// No sequence of operations and crashes loses synced entries or prevents opening.
    #[test]
    fn synced_entries_survive_any_history(steps in proptest::collection::vec(step(), 1..60)) {
        let mut history = History::start();
        for step in &steps {
            history.step(step).unwrap();
            history.check();
        }
    }

    /// The same with failing operations: the WAL is either poisoned or unchanged, and the next open
    /// finds all synced entries, with or without a crash in between.
    #[test]
    fn synced_entries_survive_failing_disks(
        steps in proptest::collection::vec(step(), 1..80),
        faults in proptest::collection::vec((operation(), 0_u64..30, any::<bool>()), 1..6),
        crashes in proptest::collection::vec(proptest::option::of((keep(), any::<u64>())), 80),
    ) {
        survive_failures(&steps, faults, crashes);
    }
}

/// Runs the steps, and after each failure the next crash.
fn survive_failures(
    steps: &[Step],
    faults: Vec<(Operation, u64, bool)>,
    crashes: Vec<Option<(Keep, u64)>>,
) {
    let mut history = History::start();
    let mut faults = faults.into_iter();
    for (step, crash) in steps.iter().zip(crashes) {
        match history.step(step) {
            Ok(()) => history.check(),
            Err(WalError::NoSpace { .. }) => history.check(),
            Err(WalError::Io { .. } | WalError::Poisoned { .. }) => {
                history.die(crash);
                if let Some((operation, before, full)) = faults.next() {
                    let fault = if full { Fault::Full } else { Fault::Broken };
                    history.memory().fail(operation, before, fault);
                }
            }
            Err(other) => panic!("{step:?}: {other}"),
        }
        if history.memory().count(Operation::Write).is_multiple_of(7)
            && let Some((operation, before, full)) = faults.next()
        {
            let fault = if full { Fault::Full } else { Fault::Broken };
            history.memory().fail(operation, before, fault);
        }
    }
    history.die(Some((Keep::Torn, 1)));
    history.open().unwrap();
}

/// If the directory could not be synced, a crash brings back a deleted segment whose creation had
/// failed. The log may have left its sequence number behind by then.
#[test]
fn unfinished_segment_that_returns_after_a_compaction_is_ignored() {
    let appends = |count| std::iter::repeat_n(Step::Append { back: 0, count: 1 }, count);
    let mut steps = vec![Step::Append { back: 0, count: 2 }, Step::Store { below: 0 }];
    steps.extend([Step::Restart, Step::Reset { above: 1 }]);
    for count in [3, 5] {
        steps.extend(appends(count).chain([Step::Reset { above: 0 }]));
    }
    let faults = [(Operation::Allocate, 1), (Operation::SyncDir, 0), (Operation::Write, 7)];
    let mut crashes = vec![None; steps.len()];
    crashes[3] = Some((Keep::All, 0));
    survive_failures(&steps, faults.map(|(it, before)| (it, before, false)).into(), crashes);
}

/// Long logs have a checkpoint, which a crash may tear, and whose entries may be replaced later.
#[test]
fn synced_entries_survive_histories_with_checkpoints() {
    for seed in 0..scale(4, 60) {
        let mut history = History::start();
        let mut rng = fastrand::Rng::with_seed(seed);
        for _ in 0..120 {
            let step = match rng.u8(..12) {
                0 => Step::Crash { keep: Keep::Torn, seed },
                1 => Step::Restart,
                2 => Step::Compact { below: rng.u64(200..600) },
                3 => Step::DamageIndex { seed: rng.u64(..) },
                4 => Step::Append { back: rng.u64(..60), count: 15 },
                _ => Step::Append { back: 0, count: 15 },
            };
            history.step(&step).unwrap();
            history.check();
        }
    }
}

/// Runs steps that may fail. A failure crashes the process, and also the machine if `crash` is
/// `Some`.
fn run_steps(history: &mut History, steps: &[Step], crash: Option<(Keep, u64)>) {
    for step in steps {
        match history.step(step) {
            Ok(()) => history.check(),
            Err(WalError::Io { .. } | WalError::Poisoned { .. }) => history.die(crash),
            Err(other) => panic!("{step:?}: {other}"),
        }
    }
}

/// If the sync after truncating a torn tail fails, the zeros exist only in the page cache. The torn
/// bytes must not reappear after records written later.
#[test]
fn torn_tail_stays_truncated_after_a_failed_sync() {
    let append = |count| Step::Append { back: 0, count };
    let seeds = scale(40, 400);
    let mut cuts = 0;
    for seed in 0..seeds {
        for syncs in 0..2 {
            let mut history = History::start();
            run_steps(&mut history, &[append(3), Step::Sync, append(9)], None);
            history.die(Some((Keep::Torn, seed)));
            history.memory().fail(Operation::Sync, syncs, Fault::Broken);
            run_steps(&mut history, &[append(1)], None);
            cuts += u64::from(history.wal.is_none());
            history.memory().heal();
            run_steps(&mut history, &[append(2)], None);
            history.die(Some((Keep::Torn, seed)));
            history.open().unwrap_or_else(|error| panic!("seed {seed}, {syncs} syncs: {error}"));
        }
    }
    assert!(cuts > seeds / 4, "{cuts} failures are too few to prove anything");
}

/// A deleted, partially created segment reappears after a crash if the directory sync failed,
/// although another segment has replaced it.
#[test]
fn deleted_leftover_that_reappears_is_ignored() {
    let append = |count| Step::Append { back: 0, count };
    let mut history = History::start();
    run_steps(&mut history, &[append(10)], None);
    // The next segment's directory entry is written, but its header is not.
    history.memory().fail(Operation::Write, 1, Fault::Broken);
    run_steps(&mut history, &[Step::Sync, append(1), append(30)], Some((Keep::All, 0)));
    history.memory().fail(Operation::SyncDir, 0, Fault::Broken);
    run_steps(&mut history, &[append(1)], None);
    assert!(history.wal.is_none(), "the deletion was not synced");
    run_steps(&mut history, &[Step::Reset { above: 1 }], None);
    history.die(Some((Keep::Torn, 1)));
    history.open().unwrap();
}
