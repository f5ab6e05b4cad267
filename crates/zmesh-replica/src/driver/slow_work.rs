//! Shell: Runs slow commands, slow reads and preparations on other threads.
//!
//! Each kind always gets the same thread. glibc keeps freed memory for the thread that allocated
//! it, so on a pool, every thread would in time hold the memory of the largest job. For the same
//! reason, a prepared command is applied by the thread that has prepared it.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::mpsc;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use super::ReplicaDriver;
use super::mesh::NodeAccess;
use crate::core::SlowCommand;
use crate::disk::writer::spawn_background;
use crate::machine::StateMachine;
use crate::time::Clock;

/// The threads of one replica.
#[derive(Debug, Default)]
pub(super) struct SlowThreads {
    /// For preparations and commands.
    writes: SlowThread,
    /// For commands during a preparation, which may run until it is killed.
    spare: SlowThread,
    reads: SlowThread,
}

/// A thread that starts with its first job, and ends when this is dropped.
#[derive(Debug, Default)]
struct SlowThread(Option<mpsc::Sender<Box<dyn FnOnce() + Send>>>);

impl SlowThread {
    /// Starts a job. With a disk that never `blocks`, as in simulations, no thread is used.
    fn run<R: Send + 'static>(
        &mut self,
        blocks: bool,
        work: impl FnOnce() -> R + Send + 'static,
    ) -> JoinHandle<R> {
        if blocks && self.0.is_none() {
            let (sender, jobs) = mpsc::channel::<Box<dyn FnOnce() + Send>>();
            let thread = std::thread::Builder::new().name("zmesh-slow".to_owned());
            self.0 = thread.spawn(|| jobs.into_iter().for_each(|job| job())).ok().map(|_| sender);
        }
        let Some(jobs) = &self.0 else { return spawn_background(blocks, work) };
        let (sender, result) = oneshot::channel();
        drop(jobs.send(Box::new(move || drop(sender.send(catch_unwind(AssertUnwindSafe(work)))))));
        tokio::spawn(async {
            result.await.expect("the thread runs every job").unwrap_or_else(|it| resume_unwind(it))
        })
    }
}

impl<M: StateMachine + Send + 'static, N: NodeAccess> ReplicaDriver<'_, M, N> {
    pub(super) fn begin_slow_work(&mut self) {
        let blocks = self.store.files().blocks();
        let clock = self.shared.clock;
        if let Some(command) = self.core.take_slow_command() {
            let work = move || timed(clock, || command.run());
            self.slow_command = Some(self.command_thread().run(blocks, work));
        }
        if let Some(read) = self.core.take_slow_read() {
            let work = move || timed(clock, || read.run());
            self.slow_read = Some(self.threads.reads.run(blocks, work));
        }
    }

    /// Starts preparing the commands of a new round, if there is one.
    pub(super) fn begin_preparation(&mut self) {
        if let Some(preparation) = self.core.take_preparation() {
            let blocks = self.store.files().blocks();
            self.preparation = Some(self.threads.writes.run(blocks, || preparation.run()));
        }
    }

    pub(super) fn switch_to_fork(&mut self, done: (SlowCommand<M>, Duration)) {
        let former = self.core.slow_command_done(done.0, done.1);
        // It holds the last reference to whatever the command has deleted.
        let blocks = self.store.files().blocks();
        drop(self.command_thread().run(blocks, || drop(former)));
    }

    fn command_thread(&mut self) -> &mut SlowThread {
        if self.preparation.is_some() { &mut self.threads.spare } else { &mut self.threads.writes }
    }
}

fn timed<R>(clock: Clock, work: impl FnOnce() -> R) -> (R, Duration) {
    let began = clock.now();
    (work(), clock.now() - began)
}
