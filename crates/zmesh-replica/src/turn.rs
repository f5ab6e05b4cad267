//! Sequences the local work that a turn of the core produces, in the only safe order.
//!
//! [`settle`] does all of it in one call, for drivers that write on their own thread. The
//! [driver](super::driver) runs it step by step and offloads disk work to another thread.

use bytes::Bytes;

use super::core::snapshot_transfer::FileWork;
use super::core::{Core, Done};
use super::disk::StoreError;
use super::disk::snapshot::SnapshotError;
use super::disk::store::Store;
use super::disk::writer::Writer;
use super::machine::StateMachine;
use crate::consensus::Persist;
use crate::wal::{Point, Wal, WalError};

/// Performs the work left by a turn of the core, in the only safe order: sends, writes, and the
/// work that the writes trigger, until none is left. Returns the completed operations in order.
///
/// If the disk is full, the core starts rejecting proposals, and a later call writes the remainder.
/// Any other failure stops the core.
pub fn settle<M: StateMachine, T>(
    core: &mut Core<M, T>,
    store: &mut Store,
    unwritten: &mut Option<Persist>,
    mut send: impl FnMut(u64, Bytes),
) -> Vec<Done<T>> {
    let mut work = TurnWork::default();
    loop {
        core.take_frames().into_iter().for_each(|(to, frame)| send(to, frame));
        match work.next(core, store, unwritten) {
            NextWork::Done => return core.take_done(),
            NextWork::More => {}
            NextWork::OnDisk(task) => {
                let done = task.run(&store.writer());
                work.done(core, store, unwritten, done);
            }
        }
    }
}

/// The local work remaining after a turn of the core.
#[derive(Debug, Default)]
pub(super) struct TurnWork {
    /// Whether the work on snapshot files is done; once per turn is enough.
    is_file_work_done: bool,
    /// Whether a write failed because the disk is full. It is retried in the next turn.
    is_full: bool,
    /// Whether free space has been checked in this turn.
    has_checked_space: bool,
    /// Whether a write is in progress. Nothing else is done in the directory meanwhile.
    is_writing: bool,
    /// Whether file work runs before the next write.
    files_first: bool,
    /// A yield hook that a follower calls while applying a large batch.
    pub(super) pause: Option<fn()>,
}

/// The size up to which pending writes are merged into one, in bytes.
const WRITE_BYTES: usize = 4 * 1024 * 1024;

/// The next step.
#[derive(Debug)]
#[expect(
    clippy::large_enum_variant,
    reason = "only one exists at a time, and it is destructured immediately"
)]
pub(super) enum NextWork {
    /// There is nothing to do.
    Done,
    /// A step was done, and there may be more.
    More,
    /// Run this task in any thread, and pass the result to [`TurnWork::done`].
    OnDisk(DiskTask),
}

/// Work that uses the disk.
#[derive(Debug)]
pub(super) enum DiskTask {
    File(FileWork),
    CheckSpace,
    Write(Persist),
}

/// The result of a [`DiskTask`].
#[derive(Debug)]
pub(super) enum TaskDone {
    File(FileResult),
    SpaceChecked(Result<bool, StoreError>),
    Written(Persist, Result<(), StoreError>),
}

/// The result of [`FileWork`].
#[derive(Debug)]
pub(super) enum FileResult {
    /// There is nothing to report.
    Done,
    /// The WAL is no longer writable.
    Failed(StoreError),
    /// A requested snapshot chunk; `data` is `None` if it could not be read intact.
    Part { to: u64, point: Point, offset: u64, data: Option<Bytes> },
    /// The snapshot that is being received cannot be written.
    Refused(SnapshotError),
}

impl DiskTask {
    pub(super) fn run(self, writer: &Writer) -> TaskDone {
        match self {
            Self::File(work) => TaskDone::File(file(writer, work)),
            Self::CheckSpace => TaskDone::SpaceChecked(writer.find_room()),
            Self::Write(persist) => {
                let result = writer.persist(&persist, || {});
                TaskDone::Written(persist, result)
            }
        }
    }
}

impl TurnWork {
    /// Performs the next step, or returns it as a task if it uses the disk. The core's frames and
    /// replies should be sent before each call and at the end.
    ///
    /// A leader applies before it writes, because its clients are waiting for their results. A
    /// follower writes first, because the leader is waiting for its acknowledgement.
    pub(super) fn next<M: StateMachine, T>(
        &mut self,
        core: &mut Core<M, T>,
        store: &mut Store,
        unwritten: &mut Option<Persist>,
    ) -> NextWork {
        if core.is_leader() && core.apply() {
            return NextWork::More;
        }
        let may_write = !self.is_full && !self.is_writing && !self.files_first;
        let write = || unwritten.take().or_else(|| core.take_persist());
        if let Some(mut persist) = may_write.then(write).flatten() {
            while persist.bytes() < WRITE_BYTES
                && let Some(next) = core.take_persist()
            {
                persist.absorb(next);
            }
            if let Some(index) = core.barrier_among(&persist.entries) {
                store.wal().start_segment_at(index);
            }
            return NextWork::OnDisk(DiskTask::Write(persist));
        }
        if !core.is_leader() && core.apply_with(self.pause.unwrap_or(|| {})) {
            return NextWork::More;
        }
        if self.is_writing {
            return NextWork::Done;
        }
        if let Some(next) = self.next_file_step(core, store, unwritten.as_ref()) {
            return next;
        }
        core.set_room(store.has_room() && unwritten.is_none());
        exchange_space(core, &mut store.wal(), unwritten.is_some());
        if std::mem::take(&mut self.files_first) { NextWork::More } else { NextWork::Done }
    }

    /// Creates the work for a turn, which may start while a write is in progress.
    pub(super) fn new(is_writing: bool) -> Self {
        Self { is_writing, ..Self::default() }
    }

    /// Records that a write is now in progress.
    pub(super) fn writing(&mut self) {
        self.is_writing = true;
    }

    /// Schedules the file work before the next write.
    pub(super) fn files_first(&mut self) {
        self.files_first = true;
    }

    /// Performs the snapshot file work and checks for free space.
    fn next_file_step<M: StateMachine, T>(
        &mut self,
        core: &mut Core<M, T>,
        store: &mut Store,
        unwritten: Option<&Persist>,
    ) -> Option<NextWork> {
        if !self.is_file_work_done {
            if let Some(work) = core.take_file_work() {
                return Some(NextWork::OnDisk(DiskTask::File(work)));
            }
            self.is_file_work_done = true;
            if install(core, store) {
                return Some(NextWork::More);
            }
        }
        if !std::mem::replace(&mut self.has_checked_space, true) {
            // Always reserve space for a snapshot, which allows the log to be compacted.
            store.leave_free(core.snapshot_reserve());
            let blocked = unwritten.map(Persist::stored_bytes);
            let mut wal = store.wal();
            wal.expect_batch(blocked.unwrap_or_else(|| core.awaited_bytes()));
            wal.insist_on(core.essential_bytes(blocked));
            drop(wal);
            if store.needs_space() {
                return Some(NextWork::OnDisk(DiskTask::CheckSpace));
            }
        }
        None
    }

    /// Handles the result of a task.
    pub(super) fn done<M: StateMachine, T>(
        &mut self,
        core: &mut Core<M, T>,
        store: &Store,
        unwritten: &mut Option<Persist>,
        done: TaskDone,
    ) {
        match done {
            TaskDone::File(result) => report(core, result),
            TaskDone::SpaceChecked(Ok(_)) => {}
            TaskDone::Written(persist, Ok(())) => core.persisted(persist.number),
            TaskDone::Written(persist, Err(error)) if error.is_retryable() => {
                // Term and vote are written first, and usually fit.
                if store.has_promised(&persist) {
                    core.promised(persist.number);
                }
                *unwritten = Some(persist);
                self.is_full = true;
            }
            TaskDone::SpaceChecked(Err(error)) | TaskDone::Written(_, Err(error)) => {
                core.fail(error.to_string());
            }
        }
    }
}

/// Performs all pending snapshot file work and installs a snapshot that is ready. Returns whether
/// there was any work. A custom driver calls this once all writes are persisted.
pub fn do_file_work<M: StateMachine, T>(core: &mut Core<M, T>, store: &mut Store) -> bool {
    let mut any = false;
    while let Some(work) = core.take_file_work() {
        any = true;
        let result = file(&store.writer(), work);
        report(core, result);
    }
    install(core, store) || any
}

/// Tells the core how much space is left, and the WAL what the core needs. Nothing fits behind a
/// write that `is_blocked`.
fn exchange_space<M: StateMachine, T>(core: &mut Core<M, T>, wal: &mut Wal, is_blocked: bool) {
    let mut space = wal.space();
    if is_blocked {
        space.remainder = 0;
    }
    let (reserve, is_stale) = core.observe_space(space);
    wal.share_reserve(reserve);
    if is_stale {
        wal.expire_free_space();
    }
}

fn file(writer: &Writer, work: FileWork) -> FileResult {
    let refused = |result: Result<(), SnapshotError>| {
        result.err().map_or(FileResult::Done, FileResult::Refused)
    };
    let files = &writer.files;
    match work {
        FileWork::Begin => refused(files.begin_incoming()),
        FileWork::Compact { index } => match writer.compact(index) {
            Err(error @ StoreError::Wal(WalError::Poisoned { .. })) => FileResult::Failed(error),
            // Compaction is retried after the next snapshot, or when the WAL is opened.
            Err(error) => {
                tracing::warn!(%error, "the log could not be compacted");
                FileResult::Done
            }
            Ok(()) => FileResult::Done,
        },
        FileWork::Discard => {
            files.discard_incoming();
            FileResult::Done
        }
        FileWork::Prune { keep } => {
            if let Err(error) = files.prune(&keep) {
                tracing::warn!(%error, "failed to delete an obsolete snapshot");
            }
            FileResult::Done
        }
        FileWork::Read { to, snapshot, offset, bytes } => {
            let read = files.read_part(&snapshot, offset, bytes);
            if let Err(error) = &read {
                tracing::warn!(%error, "failed to read a snapshot for sending");
            }
            FileResult::Part { to, point: snapshot.point, offset, data: read.ok() }
        }
        FileWork::Write { offset, data } => refused(files.write_part(offset, &data)),
    }
}

fn report<M: StateMachine, T>(core: &mut Core<M, T>, result: FileResult) {
    match result {
        FileResult::Done => {}
        FileResult::Failed(error) => core.fail(error.to_string()),
        FileResult::Part { to, point, offset, data } => core.part_read(to, point, offset, data),
        FileResult::Refused(error) => core.receive_failed(&error),
    }
}

fn install<M: StateMachine, T>(core: &mut Core<M, T>, store: &mut Store) -> bool {
    let Some(snapshot) = core.installable() else { return false };
    let point = snapshot.point;
    let level = snapshot.membership.level();
    match store.prepare_to_begin_after(point) {
        Ok(()) => {}
        // The installation must wait for free space.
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
