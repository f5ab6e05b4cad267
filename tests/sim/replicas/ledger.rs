//! An instrumented key-value state machine. It tracks how often each command was applied, and which
//! recent commands the log must retain.

use std::collections::BTreeMap;
use std::io::Read;

use bytes::Bytes;
use zmesh::kv::{KvMachine, Limits};
use zmesh::replica::{AppliedLog, Effects, Image, InvalidSnapshot};
use zmesh_replica::{SessionLimits, Sessions, StateMachine, image_bytes};
use zmesh_testkit::journal::{CLEAR, Journal};

/// The query that checks that the log has every entry the state machine refers to.
pub(crate) const READ_JOURNAL: &[u8] = b"journal";
/// About one command in this many releases all earlier entries.
const CLEARS: u32 = 50;

/// A key-value state machine that counts its commands. The counts are part of its state.
#[derive(Default)]
pub(crate) struct Ledger {
    /// Whether counting is enabled. The counts make snapshots large, and therefore rare.
    counts_commands: bool,
    kv: KvMachine,
    counts: BTreeMap<Bytes, u32>,
    twice: Option<Bytes>,
    /// Whether it occasionally diverges from the other replicas.
    is_divergent: bool,
    /// The log entries that it refers to, if enabled.
    journal: Option<Journal>,
    /// Whether it hides its low-water mark from the replica.
    hides_low_water_mark: bool,
}

impl Ledger {
    /// Creates a ledger. `retained` is the number of commands that the log must keep.
    pub(crate) fn new(counts_commands: bool, retained: usize, hides_low_water_mark: bool) -> Self {
        let journal = (retained > 0).then(|| Journal::new(retained));
        Self { counts_commands, journal, hides_low_water_mark, kv: store(), ..Self::default() }
    }

    /// The log entries that it refers to, if enabled.
    pub(crate) fn journal(&self) -> Option<&Journal> {
        self.journal.as_ref()
    }

    /// Makes the state machine non-deterministic.
    pub(crate) fn divergent(self) -> Self {
        Self { is_divergent: true, ..self }
    }

    /// How often a command was applied.
    pub(crate) fn count(&self, command: &Bytes) -> u32 {
        self.counts.get(command).copied().unwrap_or(0)
    }

    /// A command that was applied more than once. All commands of a run are distinct.
    pub(crate) fn twice(&self) -> Option<&Bytes> {
        self.twice.as_ref()
    }
}

/// A store with a very short history, so that every run compacts it and snapshots stay small.
pub(crate) fn store() -> KvMachine {
    KvMachine::with_limits(Limits { history_changes_max: 2, ..Limits::default() })
}

/// Wraps `machine` in a session layer whose limits are so low that every run evicts command ids.
pub(crate) fn in_sessions<M: StateMachine>(machine: M) -> Sessions<M> {
    let limits = SessionLimits { sessions: 64, result_bytes: 20, ..SessionLimits::default() };
    Sessions::with_limits(machine, limits)
}

impl StateMachine for Ledger {
    fn apply(&mut self, index: u64, command: &Bytes, effects: &mut Effects) -> Bytes {
        if self.counts_commands {
            let count = self.counts.entry(command.clone()).or_default();
            *count += 1;
            if *count > 1 {
                self.twice = Some(command.clone());
            }
        }
        if self.is_divergent && index.is_multiple_of(20) {
            self.counts.insert(Bytes::from_static(b"astray"), 1);
        }
        if let Some(journal) = &mut self.journal {
            let clears = crc32c::crc32c(command).is_multiple_of(CLEARS);
            journal.record(index, if clears { CLEAR } else { command });
        }
        self.kv.apply(index, command, effects)
    }

    fn query(&self, query: &Bytes, past: &dyn AppliedLog) -> Bytes {
        match &self.journal {
            Some(journal) if query[..] == *READ_JOURNAL => journal.query(query, past),
            _ => self.kv.query(query, past),
        }
    }

    fn log_floor(&self) -> Option<u64> {
        self.journal.as_ref().filter(|_| !self.hides_low_water_mark)?.floor()
    }

    fn snapshot(&self) -> Image {
        let counts = self.counts.clone();
        let kv = image_bytes(self.kv.snapshot());
        let journal = self.journal.clone();
        Box::new(move |out| {
            out.write_all(&(counts.len() as u64).to_le_bytes())?;
            for (command, count) in counts {
                out.write_all(&(command.len() as u64).to_le_bytes())?;
                out.write_all(&command)?;
                out.write_all(&count.to_le_bytes())?;
            }
            if let Some(journal) = journal {
                journal.write(out)?;
            }
            out.write_all(&kv)
        })
    }

    fn restore(&mut self, snapshot: &mut dyn Read) -> Result<(), InvalidSnapshot> {
        let mut number = [0; 8];
        let mut counts = BTreeMap::new();
        snapshot.read_exact(&mut number)?;
        for _ in 0..u64::from_le_bytes(number) {
            snapshot.read_exact(&mut number)?;
            let mut command = Vec::new();
            (&mut *snapshot).take(u64::from_le_bytes(number)).read_to_end(&mut command)?;
            let mut count = [0; 4];
            snapshot.read_exact(&mut count)?;
            counts.insert(Bytes::from(command), u32::from_le_bytes(count));
        }
        if let Some(journal) = &mut self.journal {
            journal.read_from(snapshot)?;
        }
        self.kv.restore(snapshot)?;
        self.twice = None;
        self.counts = counts;
        Ok(())
    }
}
