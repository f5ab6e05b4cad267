//! The leader tasks of a replica that keep failing, for its status and its log output.
//!
//! Pure: time enters as `now`.

use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use zmesh_base::{SmallMap, Time};

/// The shortest time between two warnings about one task.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The latest of a task's consecutive failures.
#[derive(Debug)]
pub struct TaskFailure {
    /// The name of the task.
    pub task: &'static str,
    /// How often it has failed in a row.
    pub failures: u32,
    /// Its latest error.
    pub error: String,
}

/// The latest failure under each task name. Subtasks share a name, so their number adds neither
/// entries nor warnings.
#[derive(Debug, Default)]
pub(crate) struct TaskFailures(Mutex<SmallMap<&'static str, TaskRecord>>);

#[derive(Debug, Default)]
struct TaskRecord {
    /// The task owns its failure, which therefore ends with a success and with a cancellation.
    latest: Weak<TaskFailure>,
    may_warn_at: Time,
}

impl TaskFailures {
    /// Lists a failure until the result is dropped, and logs a warning if one is due.
    pub(crate) fn report(
        &self,
        service: &str,
        now: Time,
        failure: TaskFailure,
    ) -> Arc<TaskFailure> {
        let failure = Arc::new(failure);
        if self.record(now, &failure) {
            let TaskFailure { task, failures, error } = &*failure;
            tracing::warn!(service, task, failures, error, "a leader task is failing; retrying");
        }
        failure
    }

    /// The current failures, in the order of the tasks' names.
    pub(crate) fn current(&self) -> Vec<Arc<TaskFailure>> {
        self.0.lock().values().filter_map(|record| record.latest.upgrade()).collect()
    }

    /// Returns whether a warning is due.
    fn record(&self, now: Time, failure: &Arc<TaskFailure>) -> bool {
        let mut all = self.0.lock();
        let record = all.entry(failure.task).or_default();
        record.latest = Arc::downgrade(failure);
        let is_due = now >= record.may_warn_at;
        if is_due {
            record.may_warn_at = now + WARNING_INTERVAL;
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each failure here is dropped immediately, as if the task succeeded in between.
    #[test]
    fn each_task_warns_once_a_minute_even_if_it_flaps() {
        let all = TaskFailures::default();
        let warns = |task, second| {
            let failure = Arc::new(TaskFailure { task, failures: 5, error: String::new() });
            all.record(Time::from_start(Duration::from_secs(second)), &failure)
        };
        assert_eq!(Vec::from_iter((0..150).filter(|second| warns("a", *second))), [0, 60, 120]);
        assert!(warns("b", 150));
        assert!(all.current().is_empty());
    }
}
