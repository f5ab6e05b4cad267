//! Waiting for a disk that is busy with what others wrote, such as a build of this program.
//!
//! Each sync of a node would wait for that as well: no member could lead, and figures would tell of the build.

use std::io::{self, Write};
use std::path::Path;
use std::time::Duration;

use tokio::sync::oneshot;

/// Time after which the user is told what is waited for.
const QUIET: Duration = Duration::from_secs(1);
/// Time after which the nodes are started all the same.
const WAIT_MAX: Duration = Duration::from_secs(120);

/// Waits until the disk of `dir` has written what was left to it.
pub(in crate::cli) async fn flush_disk(dir: &Path) {
    let (done, mut flushed) = oneshot::channel();
    let dir = dir.to_owned();
    // A thread that nobody waits for: a disk that hangs does not keep the program from ending.
    std::thread::spawn(move || {
        zmesh_base::platform::fs::sync_file_system(&dir);
        let _gone = done.send(());
    });
    if tokio::time::timeout(QUIET, &mut flushed).await.is_err() {
        // Nobody misses it if it cannot be said.
        drop(writeln!(io::stderr().lock(), "waiting for the disk, which is busy ..."));
        let _late = tokio::time::timeout(WAIT_MAX, flushed).await;
    }
}
