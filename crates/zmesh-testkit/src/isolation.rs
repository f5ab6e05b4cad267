//! Isolation of tests from each other, and from the developer's settings and servers.

use std::ffi::OsStr;
use std::process::Command;

use tokio::net::TcpSocket;

/// Set in the child process of [`rerun_in_own_process`].
const CHILD: &str = "ZMESH_TEST_CHILD";

/// A command without the developer's settings, which could lead it to the developer's servers.
///
/// It does not run in the checkout, which may have a development cluster.
pub fn command(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy().to_uppercase();
        let is_setting = ["AWS_", "OTEL_", "ZMESH_"].iter().any(|prefix| text.starts_with(prefix));
        if is_setting || text.ends_with("_PROXY") || ["BASH_ENV", "NOTIFY_SOCKET"].contains(&&*text)
        {
            command.env_remove(name);
        }
    }
    command.current_dir("/");
    command
}

/// Like [`command`], for tokio.
pub fn async_command(program: impl AsRef<OsStr>) -> tokio::process::Command {
    command(program).into()
}

/// A free port on 127.0.0.1 that the system assigns to nobody else, even while its server is down.
#[derive(Debug)]
pub(crate) struct ReservedPort {
    pub(crate) number: u16,
    _socket: Option<TcpSocket>,
}

impl ReservedPort {
    pub(crate) fn new() -> Self {
        let socket = TcpSocket::new_v4().unwrap();
        socket.set_reuseaddr(true).unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        // Only Linux lets a server share its address with a socket that does not listen.
        let number = socket.local_addr().unwrap().port();
        Self { number, _socket: cfg!(target_os = "linux").then_some(socket) }
    }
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
