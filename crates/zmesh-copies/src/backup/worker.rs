//! Shell: Runs blocking work on a thread, and gives up on it once it makes no progress.
//!
//! A hung network file system blocks a thread in the kernel, where nothing can interrupt it. The
//! thread is therefore never joined, so it delays neither the timeout nor the exit of the process.
//!
//! Invariant: a worker has at most one thread that is still working.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::oneshot;

/// How often progress is checked within the timeout.
const CHECKS: u32 = 8;

/// Runs one job at a time.
#[derive(Debug)]
pub(super) struct BackupThread {
    timeout: Duration,
    /// Alive as long as the latest job runs.
    job: Weak<()>,
}

/// A job's link to its worker.
#[derive(Debug)]
pub(super) struct JobProgress(Weak<AtomicBool>);

impl BackupThread {
    pub(super) fn new(timeout: Duration) -> Self {
        Self { timeout, job: Weak::new() }
    }

    /// Runs `job`. After a timeout, or if the future is dropped, its next report of progress fails.
    pub(super) async fn run<T: Send + 'static>(
        &mut self,
        job: impl FnOnce(&JobProgress) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let timeout = humantime::format_duration(self.timeout);
        let stalled = || io::Error::other(format!("no progress for {timeout} (backup.timeout)"));
        if self.job.strong_count() > 0 {
            return Err(stalled());
        }
        let running = Arc::new(());
        let has_advanced = Arc::new(AtomicBool::new(false));
        let progress = JobProgress(Arc::downgrade(&has_advanced));
        let (sender, mut result) = oneshot::channel();
        self.job = Arc::downgrade(&running);
        std::thread::Builder::new().name("zmesh-backup".to_owned()).spawn(move || {
            let result = job(&progress);
            drop(running);
            drop(sender.send(result));
        })?;
        let mut idle_checks = 0;
        while idle_checks < CHECKS {
            if let Ok(result) = tokio::time::timeout(self.timeout / CHECKS, &mut result).await {
                return result.unwrap_or_else(|_| Err(io::Error::other("the thread panicked")));
            }
            let is_active = has_advanced.swap(false, Ordering::Relaxed);
            idle_checks = if is_active { 0 } else { idle_checks + 1 };
        }
        Err(stalled())
    }
}

impl JobProgress {
    /// Reports progress. Fails if the job should stop.
    pub(super) fn advance(&self) -> io::Result<()> {
        let has_advanced = self.0.upgrade().ok_or_else(|| io::Error::other("cancelled"))?;
        has_advanced.store(true, Ordering::Relaxed);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn hung_job_times_out_is_cancelled_and_gets_no_second_thread() {
        let mut worker = BackupThread::new(Duration::from_secs(60));
        let (release, hung) = mpsc::channel::<()>();
        let (report, cancelled) = mpsc::channel();
        let job = move |progress: &JobProgress| {
            hung.recv().unwrap();
            report.send(progress.advance().is_err()).unwrap();
            Ok(())
        };
        assert!(worker.run(job).await.unwrap_err().to_string().contains("no progress for 1m"));
        let first = worker.job.clone();
        assert!(worker.run(|_| Ok(())).await.is_err() && worker.job.ptr_eq(&first));
        release.send(()).unwrap();
        assert!(cancelled.recv().unwrap());
    }
}
