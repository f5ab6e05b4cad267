//! A state machine that keeps its messages in the Raft log, as topics do. Its own state holds only
//! the index and checksum of each retained message.

use std::collections::VecDeque;
use std::io::{self, Read, Write};

use bytes::Bytes;
use zmesh::replica::{AppliedLog, Effects, Image, InvalidSnapshot};
use zmesh_replica::{AppliedLogError, StateMachine};

/// The command that releases all messages. Every other command is a message.
pub const CLEAR: &[u8] = b"clear";

/// A state machine that refers to its most recent commands in the log.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Journal {
    /// The retention limit, beyond which the oldest message is released. It must be equal on all
    /// replicas.
    retained_max: usize,
    /// The index and checksum of each retained message.
    retained: VecDeque<(u64, u32)>,
}

impl Journal {
    /// Creates an empty journal that retains up to `retained_max` messages.
    pub fn new(retained_max: usize) -> Self {
        Self { retained_max, retained: VecDeque::new() }
    }

    /// Applies the command at `index`.
    pub fn record(&mut self, index: u64, command: &[u8]) {
        if command == CLEAR {
            return self.retained.clear();
        }
        self.retained.push_back((index, crc32(command)));
        while self.retained.len() > self.retained_max {
            self.retained.pop_front();
        }
    }

    /// The low-water mark: the index of the oldest retained message.
    pub fn floor(&self) -> Option<u64> {
        self.retained.front().map(|(index, _)| *index)
    }

    /// Reads and verifies all retained messages from the log in small batches. Returns their
    /// number.
    pub fn read(&self, past: &dyn AppliedLog) -> Result<usize, String> {
        let mut wanted = self.retained.iter().peekable();
        let mut next = self.floor().unwrap_or(u64::MAX);
        while wanted.peek().is_some() {
            let part = past.commands(next, 500).map_err(|error| match error {
                AppliedLogError::Forgotten { first } => format!("{next} is forgotten: {first}"),
                AppliedLogError::Unreadable { reason } => reason,
            })?;
            if part.next == next {
                return Err(format!("the log ends with {next}"));
            }
            for (index, command) in part.commands {
                if wanted
                    .next_if(|(wanted, _)| *wanted == index)
                    .is_some_and(|(_, checksum)| *checksum != crc32(&command))
                {
                    return Err(format!("{index} is another command"));
                }
            }
            if wanted.peek().is_some_and(|(index, _)| *index < part.next) {
                return Err(format!("a message before {} is gone", part.next));
            }
            next = part.next;
        }
        Ok(self.retained.len())
    }

    /// Writes the state for a snapshot.
    pub fn write(&self, out: &mut dyn Write) -> io::Result<()> {
        out.write_all(&(self.retained.len() as u64).to_le_bytes())?;
        for (index, checksum) in &self.retained {
            out.write_all(&index.to_le_bytes())?;
            out.write_all(&checksum.to_le_bytes())?;
        }
        Ok(())
    }

    /// Restores the state from a snapshot.
    pub fn read_from(&mut self, snapshot: &mut dyn Read) -> io::Result<()> {
        let mut retained = VecDeque::new();
        let mut number = [0; 8];
        let mut checksum = [0; 4];
        snapshot.read_exact(&mut number)?;
        for _ in 0..u64::from_le_bytes(number) {
            snapshot.read_exact(&mut number)?;
            snapshot.read_exact(&mut checksum)?;
            retained.push_back((u64::from_le_bytes(number), u32::from_le_bytes(checksum)));
        }
        self.retained = retained;
        Ok(())
    }
}

impl StateMachine for Journal {
    fn apply(&mut self, index: u64, command: &Bytes, _: &mut Effects) -> Bytes {
        self.record(index, command);
        Bytes::new()
    }

    /// Returns the number of messages read, or the reason why one could not be read.
    fn query(&self, _: &Bytes, past: &dyn AppliedLog) -> Bytes {
        match self.read(past) {
            Ok(count) => Bytes::from(count.to_string()),
            Err(reason) => Bytes::from(reason),
        }
    }

    fn log_floor(&self) -> Option<u64> {
        self.floor()
    }

    fn snapshot(&self) -> Image {
        let journal = self.clone();
        Box::new(move |out| journal.write(out))
    }

    fn restore(&mut self, snapshot: &mut dyn Read) -> Result<(), InvalidSnapshot> {
        Ok(self.read_from(snapshot)?)
    }
}

fn crc32(bytes: &[u8]) -> u32 {
    crc32c::crc32c(bytes)
}
