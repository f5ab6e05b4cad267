//! Shell: Runs slow commands and slow reads on other threads.

use std::time::Duration;

use tokio::task::JoinHandle;

use super::ReplicaDriver;
use super::mesh::NodeAccess;
use crate::core::SlowCommand;
use crate::disk::writer::spawn_background;
use crate::machine::Machine;

impl<M: Machine + Send + 'static, N: NodeAccess> ReplicaDriver<'_, M, N> {
    pub(super) fn begin_slow_work(&mut self) {
        if let Some(command) = self.core.take_slow_command() {
            self.slow_command = Some(self.timed(move || command.run()));
        }
        if let Some(read) = self.core.take_slow_read() {
            self.slow_read = Some(self.timed(move || read.run()));
        }
    }

    pub(super) fn switch_to_fork(&mut self, done: (SlowCommand<M>, Duration)) {
        let former = self.core.slow_command_done(done.0, done.1);
        // It holds the last reference to whatever the command has deleted.
        drop(self.timed(move || drop(former)));
    }

    fn timed<R: Send + 'static>(
        &self,
        work: impl FnOnce() -> R + Send + 'static,
    ) -> JoinHandle<(R, Duration)> {
        let clock = self.shared.clock;
        spawn_background(self.store.files().blocks(), move || {
            let began = clock.now();
            (work(), clock.now() - began)
        })
    }
}
