//! The work that a turn of the core gives to its own replica, in the only safe order.
//!
//! [`settle`] does all of it at once, for drivers that write on their own thread. The [driver](super::driver)
//! takes it piece by piece, and leaves disk work to another thread.

use bytes::Bytes;

use super::core::transfer::FileWork;
use super::core::{Core, Done};
use super::disk::StoreError;
use super::disk::snapshot::SnapshotError;
use super::disk::store::Store;
use super::disk::writer::Writer;
use super::machine::Machine;
use crate::consensus::Persist;
use crate::wal::{Point, WalError};

/// Does the work that a turn of the core has left, in the only safe order: sends, writes, and what follows
/// from the writes, until nothing is left. Returns the answers in order.
///
/// If the disk is full, the core refuses proposals from then on, and the unwritten rest is written by a later
/// call. After any other failure the core stops.
pub fn settle<M: Machine, T>(
    core: &mut Core<M, T>,
    store: &mut Store,
    unwritten: &mut Option<Persist>,
    mut send: impl FnMut(u64, Bytes),
) -> Vec<Done<T>> {
    let mut work = Work::default();
    loop {
        core.take_frames().into_iter().for_each(|(to, frame)| send(to, frame));
        match work.next(core, store, unwritten) {
            Next::Done => return core.take_done(),
            Next::More => {}
            Next::OnDisk(task) => {
                let done = task.run(&store.writer());
                work.done(core, store, unwritten, done);
            }
        }
    }
}

/// The work that a turn of the core has left for its own replica.
#[derive(Debug, Default)]
pub(super) struct Work {
    /// Whether the work on snapshot files is done; once per turn is enough.
    is_filed: bool,
    /// Whether the disk had no room for a write. It is tried again in the next turn.
    is_full: bool,
    /// Whether it was checked if there is more room.
    has_looked: bool,
    /// Whether a write is in progress. Nothing else is done in the directory meanwhile.
    is_writing: bool,
    /// Whether work on files comes before the next write.
    files_first: bool,
    /// What a follower calls between many entries that it applies.
    pub(super) pause: Option<fn()>,
}

/// The most bytes of commands in one write, if there is a choice.
const WRITE_BYTES: usize = 4 * 1024 * 1024;

/// The next step.
#[derive(Debug)]
#[expect(
    clippy::large_enum_variant,
    reason = "there is one at a time, and it is taken apart at once"
)]
pub(super) enum Next {
    /// There is nothing to do.
    Done,
    /// A step was done, and there may be more.
    More,
    /// Run this task in any thread, and pass the result to [`Work::done`].
    OnDisk(Task),
}

/// Work that uses the disk.
#[derive(Debug)]
pub(super) enum Task {
    File(FileWork),
    FindRoom,
    Write(Persist),
}

/// The result of a [`Task`].
#[derive(Debug)]
pub(super) enum TaskDone {
    Filed(Filed),
    Looked(Result<bool, StoreError>),
    Written(Persist, Result<(), StoreError>),
}

/// The result of [`FileWork`].
#[derive(Debug)]
pub(super) enum Filed {
    /// There is nothing to report.
    Done,
    /// The log cannot be written any more.
    Failed(StoreError),
    /// A requested part of a snapshot; none if the file does not have it as it was.
    Part { to: u64, point: Point, offset: u64, data: Option<Bytes> },
    /// The snapshot that is being received cannot be written.
    Refused(SnapshotError),
}

impl Task {
    pub(super) fn run(self, writer: &Writer) -> TaskDone {
        match self {
            Self::File(work) => TaskDone::Filed(file(writer, work)),
            Self::FindRoom => TaskDone::Looked(writer.find_room()),
            Self::Write(persist) => {
                let result = writer.persist(&persist, || {});
                TaskDone::Written(persist, result)
            }
        }
    }
}

impl Work {
    /// Does the next step, unless it uses the disk. Frames and answers of the core should be sent before each
    /// call, and at the end.
    ///
    /// A leader applies before it writes: clients wait for that, and its followers write meanwhile. A
    /// follower writes first, since the leader waits for that.
    pub(super) fn next<M: Machine, T>(
        &mut self,
        core: &mut Core<M, T>,
        store: &mut Store,
        unwritten: &mut Option<Persist>,
    ) -> Next {
        if core.is_leader() && core.apply() {
            return Next::More;
        }
        let may_write = !self.is_full && !self.is_writing && !self.files_first;
        let write = || unwritten.take().or_else(|| core.take_persist());
        if let Some(mut persist) = may_write.then(write).flatten() {
            while persist.bytes() < WRITE_BYTES
                && let Some(next) = core.take_persist()
            {
                persist.absorb(next);
            }
            return Next::OnDisk(Task::Write(persist));
        }
        if !core.is_leader() && core.apply_with(self.pause.unwrap_or(|| {})) {
            return Next::More;
        }
        if self.is_writing {
            return Next::Done;
        }
        if let Some(next) = self.see_to_files(core, store) {
            return next;
        }
        core.set_room(store.has_room() && unwritten.is_none());
        match std::mem::take(&mut self.files_first) {
            true => Next::More,
            false => Next::Done,
        }
    }

    /// The work of a turn, which may begin while a write is in progress.
    pub(super) fn beside(is_writing: bool) -> Self {
        Self { is_writing, ..Self::default() }
    }

    /// A write is in progress from here on.
    pub(super) fn writing(&mut self) {
        self.is_writing = true;
    }

    /// Work on files comes before the next write.
    pub(super) fn files_first(&mut self) {
        self.files_first = true;
    }

    /// Does the work on snapshot files, and checks for room.
    fn see_to_files<M: Machine, T>(
        &mut self,
        core: &mut Core<M, T>,
        store: &mut Store,
    ) -> Option<Next> {
        if !self.is_filed {
            if let Some(work) = core.take_file_work() {
                return Some(Next::OnDisk(Task::File(work)));
            }
            self.is_filed = true;
            if install(core, store) {
                return Some(Next::More);
            }
        }
        if !std::mem::replace(&mut self.has_looked, true) {
            // There must always be room for a snapshot, after which the log can be cut.
            store.leave_free(core.next_snapshot_bytes_max());
            if store.needs_room() {
                return Some(Next::OnDisk(Task::FindRoom));
            }
        }
        None
    }

    /// Takes the result of a task.
    pub(super) fn done<M: Machine, T>(
        &mut self,
        core: &mut Core<M, T>,
        store: &Store,
        unwritten: &mut Option<Persist>,
        done: TaskDone,
    ) {
        match done {
            TaskDone::Filed(filed) => tell(core, filed),
            TaskDone::Looked(Ok(_)) => {}
            TaskDone::Written(persist, Ok(())) => core.persisted(persist.number),
            TaskDone::Written(persist, Err(error)) if error.is_retryable() => {
                // Term and vote are written first, and usually have room.
                if store.has_promised(&persist) {
                    core.promised(persist.number);
                }
                (*unwritten, self.is_full) = (Some(persist), true);
            }
            TaskDone::Looked(Err(error)) | TaskDone::Written(_, Err(error)) => {
                core.fail(error.to_string());
            }
        }
    }
}

/// Does all pending work on snapshot files, and installs a snapshot that is ready. Returns whether there was
/// anything to do. A separate driver calls this when everything is written.
pub fn do_file_work<M: Machine, T>(core: &mut Core<M, T>, store: &mut Store) -> bool {
    let mut any = false;
    while let Some(work) = core.take_file_work() {
        any = true;
        let filed = file(&store.writer(), work);
        tell(core, filed);
    }
    install(core, store) || any
}

fn file(writer: &Writer, work: FileWork) -> Filed {
    let refused =
        |result: Result<(), SnapshotError>| result.err().map_or(Filed::Done, Filed::Refused);
    let files = &writer.files;
    match work {
        FileWork::Begin => refused(files.begin_incoming()),
        FileWork::Compact { index } => match writer.compact(index) {
            Err(error @ StoreError::Wal(WalError::Poisoned { .. })) => Filed::Failed(error),
            // This is tried again after the next snapshot, or when the log is opened.
            Err(error) => {
                tracing::warn!(%error, "the log could not be compacted");
                Filed::Done
            }
            Ok(()) => Filed::Done,
        },
        FileWork::Discard => {
            files.discard_incoming();
            Filed::Done
        }
        FileWork::Prune { keep } => {
            if let Err(error) = files.prune(&keep) {
                tracing::warn!(%error, "a snapshot that is not needed could not be deleted");
            }
            Filed::Done
        }
        FileWork::Read { to, snapshot, offset, bytes } => {
            let read = files.read_part(&snapshot, offset, bytes);
            if let Err(error) = &read {
                tracing::warn!(%error, "a snapshot cannot be sent");
            }
            Filed::Part { to, point: snapshot.point, offset, data: read.ok() }
        }
        FileWork::Write { offset, data } => refused(files.write_part(offset, &data)),
    }
}

fn tell<M: Machine, T>(core: &mut Core<M, T>, filed: Filed) {
    match filed {
        Filed::Done => {}
        Filed::Failed(error) => core.fail(error.to_string()),
        Filed::Part { to, point, offset, data } => core.part_read(to, point, offset, data),
        Filed::Refused(error) => core.receive_failed(&error),
    }
}

fn install<M: Machine, T>(core: &mut Core<M, T>, store: &mut Store) -> bool {
    let Some(snapshot) = core.installable() else { return false };
    let (point, level) = (snapshot.point, snapshot.membership.level());
    match store.prepare_to_begin_after(point) {
        Ok(()) => {}
        // It has to wait until there is room.
        Err(error) if error.is_retryable() => return false,
        Err(error) => {
            core.fail(error.to_string());
            return true;
        }
    }
    match store.files().open(point) {
        Ok(mut body) => core.install(&mut body, |point, hard_state| {
            let begun = store.agree(level).and_then(|()| store.begin_after(point, hard_state));
            begun.map_err(|error| error.to_string())
        }),
        Err(error) => core.receive_failed(&error),
    }
    true
}
