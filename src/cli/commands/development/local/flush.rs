//! Waits for a disk that is busy with other programs' writes, such as a build of this binary.
//!
//! Otherwise every sync of a node would wait for those writes: leaders would time out, and
//! benchmarks would measure the other programs' I/O.

use std::io::Write;
use std::path::Path;
use std::time::Duration;

use tokio::sync::oneshot;

use crate::cli::output::terminal;

/// Delay before the user is notified of the wait.
const NOTICE_DELAY: Duration = Duration::from_secs(1);
/// Time after which the nodes are started regardless.
const WAIT_MAX: Duration = Duration::from_secs(120);

/// Waits until the file system of `dir` has flushed its pending writes.
pub(crate) async fn flush_disk(dir: &Path) {
    let (done, mut flushed) = oneshot::channel();
    let dir = dir.to_owned();
    // Use a detached thread, so that a hung disk does not keep the process from exiting.
    std::thread::spawn(move || {
        zmesh_base::platform::fs::sync_file_system(&dir);
        let _gone = done.send(());
    });
    if tokio::time::timeout(NOTICE_DELAY, &mut flushed).await.is_err() {
        // Progress output is best effort.
        drop(writeln!(terminal::stderr(), "waiting for the disk, which is busy ..."));
        let _late = tokio::time::timeout(WAIT_MAX, flushed).await;
    }
}
