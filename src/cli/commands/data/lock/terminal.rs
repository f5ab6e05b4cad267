//! The controlling terminal. Only its foreground process group can read from it and receives the
//! signals for Ctrl-C and Ctrl-Z.

use std::fs::File;

use rustix::process::{Pid, getpid};
use rustix::termios::{tcgetpgrp, tcsetpgrp};

use crate::cli::process;

/// The terminal of this process.
#[derive(Debug)]
pub(super) struct Terminal {
    device: File,
    /// The process group of this process.
    pub(super) group: Pid,
}

impl Terminal {
    /// Opens the controlling terminal. Returns `None` if there is none, as under cron and systemd.
    pub(super) fn open() -> Option<Self> {
        let group = process::find(getpid())?.group?;
        let device = File::options().read(true).write(true).open("/dev/tty").ok()?;
        Some(Self { device, group })
    }

    /// Whether a process group is in the foreground.
    pub(super) fn is_foreground(&self, group: Pid) -> bool {
        tcgetpgrp(&self.device).is_ok_and(|it| it == group)
    }

    /// Moves a process group to the foreground. Only a member of the current foreground group may
    /// do so; the system stops any other process that tries.
    pub(super) fn give(&self, group: Pid) {
        // The terminal may have just been closed, which is harmless.
        let _ignored = tcsetpgrp(&self.device, group);
    }
}
