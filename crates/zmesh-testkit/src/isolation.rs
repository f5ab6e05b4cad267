//! Isolation for tests that use resources of the whole process or the whole machine.

use std::fs::File;
use std::process::Command;

/// Set in the child process of [`rerun_in_own_process`].
const CHILD: &str = "ZMESH_TEST_CHILD";

/// Exclusive use of the default ports among tests, until it is dropped.
#[derive(Debug)]
#[must_use = "the ports are released when the guard is dropped"]
pub struct DefaultPorts {
    _lock: File,
}

/// Blocks until no other test on this machine uses fixed ports, such as 7700 to 7704 or 7780.
///
/// The lock is not reentrant. Take it once, first in the test, so that it is dropped last.
pub fn default_ports() -> DefaultPorts {
    let path = std::env::temp_dir().join("zmesh-default-ports.lock");
    // Read access is enough for locking, and the file may belong to another user.
    let lock = File::open(&path).or_else(|_| File::create(&path)).unwrap();
    lock.lock().unwrap();
    DefaultPorts { _lock: lock }
}

/// Runs the calling test again as the only test of a child process, and panics if it fails there.
///
/// Use it in tests that measure or change process-wide state, such as memory, threads, resource
/// limits or tracing callsites. It returns `true` in the parent and `false` in the child:
///
/// ```text
/// if rerun_in_own_process() {
///     return;
/// }
/// ```
#[must_use = "the parent must return from the test"]
pub fn rerun_in_own_process() -> bool {
    if std::env::var_os(CHILD).is_some() {
        return false;
    }
    // The test harness names each thread after its test.
    let thread = std::thread::current();
    let test = thread.name().expect("the thread of a test");
    let mut child = Command::new(std::env::current_exe().unwrap());
    child.args([test, "--exact", "--include-ignored", "--nocapture", "--color", "never"]);
    let output = child.env(CHILD, "1").output().unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout);
    eprint!("{stdout}{}", String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success(), "{test} failed in its own process: {}", output.status);
    // A filter that matches no test also exits with success.
    assert!(stdout.contains("ok. 1 passed"), "{test} did not run in its own process");
    true
}
