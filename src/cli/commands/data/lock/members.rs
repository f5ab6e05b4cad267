//! Finds the running processes of a command: its process group, and any process groups that a shell
//! inside it has created for jobs.
//!
//! A process that has started its own session (`setsid`, a daemon) has detached itself and is not
//! signalled: a deployment that loses its lock must not take down the server that it has restarted.
//!
//! An orphaned process is no longer a descendant of the command. While `zmesh lock` runs, it adopts
//! such orphans. If `zmesh lock` has exited, orphans are identified by an environment variable
//! inherited from the command.

use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use zmesh_base::SmallSet;

use crate::cli::process::{self, ProcessEntry};

/// The variable that marks the command and its descendants. Its value is unique to each run.
pub(super) const MARK: &str = "ZMESH_LOCK_JOB";

/// Selects the processes that belong to the command.
#[derive(Clone, Debug)]
pub(super) struct JobProcesses {
    /// The command's process group.
    pub(super) group: Pid,
    pub(super) session: Option<Pid>,
    /// Processes whose descendants also belong to the command.
    pub(super) ancestors: Vec<Pid>,
    /// The value of [`MARK`], if some of the command's processes may not descend from `ancestors`.
    pub(super) mark: Option<String>,
    /// The PIDs of `zmesh lock` and its watchdog, which never count as part of the command.
    pub(super) supervisors: Vec<Pid>,
}

impl JobProcesses {
    /// Returns the running processes.
    pub(super) fn running(&self) -> Vec<ProcessEntry> {
        let mark = self.mark.as_deref();
        let is_marked = |pid| mark.is_some_and(|mark| process::has_variable(pid, MARK, mark));
        self.among(&process::all(), is_marked)
    }

    fn among(&self, all: &[ProcessEntry], is_marked: impl Fn(Pid) -> bool) -> Vec<ProcessEntry> {
        let is_known = |it: &&ProcessEntry| {
            it.group == Some(self.group) || (it.session == self.session && is_marked(it.pid))
        };
        let known = all.iter().filter(is_known).map(|it| it.pid);
        let mut family: SmallSet<_> =
            known.chain(self.ancestors.iter().copied()).map(Pid::as_raw_pid).collect();
        loop {
            let is_new = |it: &&ProcessEntry| {
                let is_child = it.parent.is_some_and(|it| family.contains(&it.as_raw_pid()));
                is_child && !family.contains(&it.pid.as_raw_pid())
            };
            let children: Vec<_> =
                all.iter().filter(is_new).map(|it| it.pid.as_raw_pid()).collect();
            if children.is_empty() {
                break;
            }
            family.extend(children);
        }
        let belongs = |it: &&ProcessEntry| {
            let is_related = it.session == self.session && family.contains(&it.pid.as_raw_pid());
            is_related && !self.supervisors.contains(&it.pid)
        };
        all.iter().filter(belongs).copied().collect()
    }

    /// Suspends all processes with SIGSTOP, so that none can spawn a child that misses the next
    /// signal.
    pub(super) fn stop(&self) {
        let mut stopped = SmallSet::new();
        loop {
            let mut new = self.running();
            new.retain(|it| stopped.insert(it.pid.as_raw_pid()));
            if new.is_empty() {
                return;
            }
            for member in new {
                let _ignored = kill_process(member.pid, Signal::STOP);
            }
        }
    }

    /// Sends each process a signal once. Processes may already have exited.
    pub(super) fn signal(&self, signal: Signal) {
        let others = self.running().into_iter().filter(|it| it.group != Some(self.group));
        let others: Vec<_> = others.collect();
        // Signal the whole group, so that a process being spawned right now cannot escape.
        let _ignored = kill_process_group(self.group, signal);
        for other in others {
            let _ignored = kill_process(other.pid, signal);
        }
    }

    /// Kills the remaining processes. Must be repeated until none is left, because they may spawn
    /// others meanwhile.
    pub(super) fn kill(&self) {
        for member in self.running() {
            let _ignored = kill_process(member.pid, Signal::KILL);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A missed process would keep running without the lock, and an unrelated one would be killed
    /// needlessly.
    #[test]
    fn group_and_descendants_belong_to_the_command_and_daemons_do_not() {
        let pid = |number| Pid::from_raw(number).unwrap();
        let listed = |number, parent, group, session| ProcessEntry {
            pid: pid(number),
            parent: Pid::from_raw(parent),
            group: Some(pid(group)),
            session: Some(pid(session)),
        };
        let members = JobProcesses {
            group: pid(20),
            session: Some(pid(5)),
            ancestors: vec![pid(10)],
            mark: None,
            supervisors: vec![pid(10), pid(20)],
        };
        let all = [
            listed(5, 1, 5, 5),
            listed(10, 5, 10, 5),
            listed(11, 5, 10, 5),
            listed(20, 10, 20, 5),
            listed(21, 10, 20, 5),
            // A job of an interactive shell, and its child.
            listed(30, 21, 30, 5),
            listed(31, 30, 30, 5),
            // In the group, although its parent has exited.
            listed(22, 1, 20, 5),
            // A job of that process.
            listed(23, 22, 23, 5),
            // A daemon.
            listed(40, 10, 40, 40),
            // A marked job whose shell has exited, and its unmarked child.
            listed(50, 1, 50, 5),
            listed(51, 50, 50, 5),
        ];
        let found = members.among(&all, |it| [pid(40), pid(50)].contains(&it));
        let found: Vec<_> = found.iter().map(|it| it.pid.as_raw_pid()).collect();
        assert_eq!(found, [21, 30, 31, 22, 23, 50, 51]);
    }
}
