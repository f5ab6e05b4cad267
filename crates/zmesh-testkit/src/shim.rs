//! Controls the disk and clock faults that `shim.cc` injects into one process.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::Duration;

use crate::preload::{self, Variables};

/// The kind of journal record that marks its file as synced.
const SYNC: u8 = b'S';

/// The control handle for one process's shim.
pub struct Shim {
    folder: PathBuf,
}

impl Shim {
    /// Creates a shim with all faults disabled.
    pub fn new(folder: PathBuf) -> Self {
        fs::create_dir_all(&folder).unwrap();
        fs::write(folder.join("control"), [0; 48]).unwrap();
        Self { folder }
    }

    /// The environment variables that load the shim into a process.
    pub fn environment(&self) -> Variables {
        static LIBRARY: LazyLock<Variables> = LazyLock::new(|| preload::compile("shim"));
        [&LIBRARY[..], &[("ZMESH_SHIM", self.folder.clone().into())]].concat()
    }

    /// Sets the latency of subsequent syncs.
    pub fn slow_syncs(&self, time: Duration) {
        self.control(0, i64::try_from(time.as_millis()).unwrap());
    }

    /// Sets the offset of the wall clock.
    pub fn step_clock(&self, seconds: i64) {
        self.control(8, seconds);
    }

    /// Starts journaling the writes that a power failure could lose.
    pub fn begin_journal(&self) {
        self.control(16, 1);
    }

    /// Enables or disables the signal storm, which interrupts the blocking calls of each thread in
    /// turn.
    pub fn storm(&self, enabled: bool) {
        self.control(24, i64::from(enabled));
    }

    /// The numbers of handled signals and interrupted calls so far.
    pub fn interruptions(&self) -> (u64, u64) {
        let control = fs::read(self.folder.join("control")).unwrap();
        let number = |at: usize| u64::from_le_bytes(control[at..at + 8].try_into().unwrap());
        (number(32), number(40))
    }

    fn control(&self, offset: u64, value: i64) {
        let control = fs::File::options().write(true).open(self.folder.join("control")).unwrap();
        control.write_all_at(&value.to_le_bytes(), offset).unwrap();
    }

    /// Rolls back every write since the last sync of its file, and returns the number of writes
    /// lost. The process must have exited.
    pub fn lose_unsynced(&self) -> usize {
        let journal = self.folder.join("journal");
        let bytes = fs::read(&journal).unwrap();
        let mut records = records(&bytes);
        let mut lost = 0;
        // Undo in reverse order, so that each record sees the state that its write produced.
        while let Some(record) = records.pop() {
            if record.kind == SYNC {
                records.retain(|earlier| earlier.path != record.path);
            } else {
                record.undo();
                lost += 1;
            }
        }
        fs::write(&journal, []).unwrap();
        lost
    }
}

struct Record<'a> {
    kind: u8,
    path: &'a Path,
    offset: u64,
    length: u64,
    old: &'a [u8],
}

impl Record<'_> {
    fn undo(&self) {
        // The file may have been removed since, or may not be a regular file.
        let Ok(file) = fs::File::options().write(true).open(self.path) else { return };
        if file.write_all_at(self.old, self.offset).is_ok() {
            drop(file.set_len(self.length));
        }
    }
}

/// Parses all complete records. The last one may be torn.
fn records(mut bytes: &[u8]) -> Vec<Record<'_>> {
    let mut records = Vec::new();
    while let Some((head, rest)) = bytes.split_at_checked(25) {
        let number = |at: usize, count: usize| {
            let mut wide = [0; 8];
            wide[..count].copy_from_slice(&head[at..at + count]);
            u64::from_le_bytes(wide)
        };
        let path_bytes = number(1, 4);
        let old_bytes = number(21, 4);
        let (Ok(path_bytes), Ok(old_bytes)) = (path_bytes.try_into(), old_bytes.try_into()) else {
            break;
        };
        let Some((path, rest)) = rest.split_at_checked(path_bytes) else { break };
        let Some((old, rest)) = rest.split_at_checked(old_bytes) else { break };
        let path = Path::new(std::str::from_utf8(path).unwrap());
        records.push(Record {
            kind: head[0],
            path,
            offset: number(5, 8),
            length: number(13, 8),
            old,
        });
        bytes = rest;
    }
    records
}
