//! Shell: Lets the thread that runs the tasks do quick writes itself, while another thread stands by.
//!
//! A write that is not synced takes a few µs, and handing it to another thread takes several times as long. But any
//! write may hang, and must not hold up other tasks then. So while such writes follow each other, a second thread
//! runs the tasks and leaves the runtime for each write. The first thread waits, and runs the tasks again as soon
//! as no write has ended for a moment: because there are none, or because one hangs.

use std::cell::RefCell;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{JoinHandle, Thread};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use tokio::runtime::Runtime;
use tokio::sync::Notify;

/// How often the first thread checks that writes end. One that hangs holds up the tasks for twice as long at most.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_millis(2);
/// As much as the main thread of a process has.
const STACK_BYTES: usize = 8 << 20;

/// A write. What it returns tells the task that waits for it.
type Job = Box<dyn FnOnce() -> Report + Send>;
type Report = Box<dyn FnOnce()>;

thread_local! {
    /// Set in both threads of [`block_on`].
    static CURRENT: RefCell<Option<Arc<Shared>>> = const { RefCell::new(None) };
}

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    /// Tell of a change of the state: a thread that sleeps, and one that is in the runtime.
    wake_thread: Condvar,
    wake_future: Notify,
}

#[derive(Default)]
struct State {
    runs: Runs,
    next: Option<Job>,
    is_writing: bool,
    writes: u64,
}

/// Which thread is to run the tasks.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
enum Runs {
    #[default]
    First,
    Second,
    /// [`block_on`] has ended.
    Neither,
}

/// As [`Runtime::block_on`] of a current-thread runtime, with quicker writes for replicas that do not
/// [sync](crate::replica::SyncMode) each one. `zmesh serve` runs like this.
///
/// While such writes follow each other closely, spawned tasks run on a second thread, which also does the writes.
/// If a write hangs, the calling thread takes the tasks back; it checks every 2 ms. `future` stays on the calling thread.
///
/// # Panics
///
/// As [`Runtime::block_on`].
pub fn block_on<F: Future>(runtime: Runtime, future: F) -> F::Output {
    // Dropped in the reverse order: the runtime last.
    let runtime = Arc::new(runtime);
    let mut threads = Threads::new(&runtime);
    let mut future = pin!(future);
    loop {
        let ended = runtime.block_on(async {
            tokio::select! {
                biased;
                output = &mut future => Some(output),
                () = threads.shared.until(|state| state.next.is_some().then_some(())) => None,
            }
        });
        if let Some(output) = ended.or_else(|| threads.stand_by(future.as_mut())) {
            return output;
        }
    }
}

/// Takes a write that is expected to be quick, and calls `report` with its result. Returns both if the tasks do not
/// run in [`block_on`], or if another write has not ended.
pub(super) fn offer<T: 'static, W, R>(write: W, report: R) -> Result<(), (W, R)>
where
    W: FnOnce() -> T + Send + 'static,
    R: FnOnce(T) + Send + 'static,
{
    CURRENT.with_borrow(|shared| {
        let Some(shared) = shared else { return Err((write, report)) };
        let mut state = shared.state.lock();
        if state.is_writing || state.next.is_some() {
            return Err((write, report));
        }
        state.next = Some(Box::new(move || {
            let result = write();
            Box::new(move || report(result))
        }));
        drop(state);
        shared.wake_future.notify_waiters();
        Ok(())
    })
}

/// What the first thread has of both.
struct Threads<'a> {
    runtime: &'a Arc<Runtime>,
    shared: Arc<Shared>,
    /// Started for the first write.
    second: Option<JoinHandle<()>>,
}

impl<'a> Threads<'a> {
    fn new(runtime: &'a Arc<Runtime>) -> Self {
        let shared = Arc::default();
        CURRENT.set(Some(Arc::clone(&shared)));
        Self { runtime, shared, second: None }
    }

    /// Leaves the tasks to the second thread for as long as its writes end, or until `future` has ended.
    fn stand_by<F: Future>(&mut self, mut future: Pin<&mut F>) -> Option<F::Output> {
        if let Err(error) = self.start_second() {
            tracing::warn!(%error, "no thread can be started; writes take a little longer");
            CURRENT.set(None);
            let job = self.shared.state.lock().next.take()?;
            self.runtime.spawn_blocking(|| job()());
            return None;
        }
        let _entered = self.runtime.enter();
        let waker = Waker::from(Arc::new(Unpark(std::thread::current())));
        let (mut seen, mut due) = (self.shared.give_to(Runs::Second), now() + CHECK_INTERVAL);
        loop {
            if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
                return Some(output);
            }
            std::thread::park_timeout(due.saturating_duration_since(now()));
            if now() >= due {
                let writes = self.shared.state.lock().writes;
                if writes == seen {
                    self.shared.give_to(Runs::First);
                    return None;
                }
                (seen, due) = (writes, now() + CHECK_INTERVAL);
            }
        }
    }

    fn start_second(&mut self) -> std::io::Result<()> {
        if self.second.is_none() {
            let (runtime, shared) = (Arc::clone(self.runtime), Arc::clone(&self.shared));
            let thread = std::thread::Builder::new().name("zmesh-tasks".to_owned());
            let thread = thread.stack_size(STACK_BYTES);
            self.second = Some(thread.spawn(move || run_second(&runtime, &shared))?);
        }
        Ok(())
    }
}

impl Drop for Threads<'_> {
    /// Waits for a write that is under way, as a runtime waits for its blocking threads.
    fn drop(&mut self) {
        CURRENT.set(None);
        self.shared.give_to(Runs::Neither);
        drop(self.second.take().map(JoinHandle::join));
    }
}

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

#[expect(
    clippy::disallowed_methods,
    reason = "the runtime's timers stand still while a write hangs"
)]
fn now() -> Instant {
    Instant::now()
}

/// Runs tasks and writes by turns, whenever that is left to this thread.
fn run_second(runtime: &Runtime, shared: &Arc<Shared>) {
    CURRENT.set(Some(Arc::clone(shared)));
    while shared.wait_for_turn() {
        let mut report: Option<Report> = None;
        // Reported from within the runtime, which saves the system call that would wake it.
        while let Some(job) = runtime.block_on(shared.next_job(report.take())) {
            report = Some(job());
        }
    }
}

impl Shared {
    /// Returns how many writes have ended.
    fn give_to(&self, runs: Runs) -> u64 {
        let mut state = self.state.lock();
        state.runs = runs;
        let writes = state.writes;
        drop(state);
        self.wake_thread.notify_one();
        self.wake_future.notify_waiters();
        writes
    }

    /// Returns whether the second thread is to run the tasks, or to end.
    fn wait_for_turn(&self) -> bool {
        let mut state = self.state.lock();
        self.wake_thread.wait_while(&mut state, |state| state.runs == Runs::First);
        state.runs == Runs::Second
    }

    /// Reports the last write, and waits for the next. None if the second thread is to leave the runtime.
    async fn next_job(&self, last: Option<Report>) -> Option<Job> {
        if let Some(report) = last {
            let mut state = self.state.lock();
            (state.is_writing, state.writes) = (false, state.writes + 1);
            drop(state);
            report();
        }
        self.until(|state| {
            if state.runs != Runs::Second {
                return Some(None);
            }
            let job = state.next.take()?;
            state.is_writing = true;
            Some(Some(job))
        })
        .await
    }

    async fn until<T>(&self, mut find: impl FnMut(&mut State) -> Option<T>) -> T {
        loop {
            let changed = self.wake_future.notified();
            let found = find(&mut self.state.lock());
            match found {
                Some(found) => return found,
                None => changed.await,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::thread::{ThreadId, current};

    use tokio::sync::oneshot;

    use super::*;

    fn runtime() -> Runtime {
        tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap()
    }

    /// The result of a write, if that is taken.
    fn offered<T: Send + 'static>(
        write: impl FnOnce() -> T + Send + 'static,
    ) -> Option<oneshot::Receiver<T>> {
        let (sender, result) = oneshot::channel();
        offer(write, |written| drop(sender.send(written))).ok().map(|()| result)
    }

    /// Writes until a task finds itself in the thread that wrote, and returns that.
    async fn write_until_inline() -> ThreadId {
        for _ in 0..10_000 {
            let writer = offered(|| current().id()).unwrap().await.unwrap();
            if writer == current().id() {
                return writer;
            }
        }
        panic!("each write went to another thread");
    }

    #[test]
    fn tasks_move_to_the_thread_that_writes_and_come_back() {
        let first = current().id();
        let task = async move {
            for _ in 0..20 {
                assert_ne!(write_until_inline().await, first);
                while current().id() != first {
                    tokio::time::sleep(CHECK_INTERVAL).await;
                }
            }
        };
        block_on(runtime(), async { tokio::spawn(task).await.unwrap() });
        assert!(offered(|| ()).is_none(), "nobody would do it");
    }

    #[test]
    fn write_that_hangs_holds_up_no_task() {
        let task = async {
            write_until_inline().await;
            let (thaw, frozen) = mpsc::channel();
            let hanging = offered(move || frozen.recv_timeout(Duration::from_secs(30))).unwrap();
            tokio::time::sleep(Duration::from_millis(20)).await;
            assert!(offered(|| ()).is_none(), "it would wait for the one that hangs");
            thaw.send(7).unwrap();
            assert_eq!(hanging.await.unwrap(), Ok(7));
            write_until_inline().await;
        };
        block_on(runtime(), async { tokio::spawn(task).await.unwrap() });
    }

    /// A busy server has to hear the signal to stop.
    #[test]
    fn future_goes_on_while_writes_do() {
        block_on(runtime(), async {
            tokio::spawn(async {
                while let Some(written) = offered(|| ()) {
                    drop(written.await);
                }
            });
            tokio::time::sleep(Duration::from_millis(50)).await;
        });
    }
}
