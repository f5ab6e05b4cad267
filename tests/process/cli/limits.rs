//! Commands at their limits: an output that nobody reads, and the longest durations.

use std::io::Read;
use std::process::Stdio;

use rustix::process::{Pid, Signal, kill_process};
use tokio::process::Command;
use zmesh_testkit::waiting::DEADLINE;

use super::nodes::Served;

/// `Duration::MAX`.
const MAX: &str = "18446744073709551615s 999999999ns";

#[tokio::test]
async fn signal_ends_a_command_whose_output_is_full() {
    let served = Served::start(&["--data-dir", "data"]);
    // Every command prints more than a pipe holds.
    std::fs::write(served.dir().join("large"), "x".repeat(900 << 10)).unwrap();
    for write in [&["kv", "set", "k", "-"][..], &["publish", "news", "-", "--keep", "t"]] {
        let large = std::fs::File::open(served.dir().join("large")).unwrap();
        let run = super::finish(served.command(write).stdin(large));
        assert_eq!(run.exit, 0, "{run:?}");
    }
    let commands: [(&[&str], _); 4] = [
        (&["subscribe", "news", "--topic", "t"], Signal::INT),
        (&["log", "tail", "t", "--from", "first"], Signal::TERM),
        (&["log", "consume", "t", "g"], Signal::TERM),
        (&["kv", "watch", "k", "--after", "0"], Signal::INT),
    ];
    let interrupted = commands.map(|(args, signal)| {
        let (mut reader, writer) = std::io::pipe().unwrap();
        let mut command = Command::from(served.command(args));
        let child =
            command.stdout(writer).stderr(Stdio::null()).kill_on_drop(true).spawn().unwrap();
        drop(command);
        reader.read_exact(&mut [0; 1_024]).unwrap_or_else(|error| panic!("{args:?}: {error}"));
        let pid = Pid::from_raw(child.id().unwrap().try_into().unwrap()).unwrap();
        kill_process(pid, signal).unwrap();
        (args, signal, child, reader)
    });
    for (args, signal, mut child, _reader) in interrupted {
        let status = tokio::time::timeout(DEADLINE, child.wait()).await.unwrap().unwrap();
        assert_eq!(status.code(), Some(128 + signal.as_raw()), "{args:?}");
    }
}

#[test]
fn longest_duration_is_no_limit_or_is_refused() {
    let served = Served::start(&["--data-dir", "data"]);
    for (exit, args) in [
        (0, &["kv", "set", "k", "v", "--ttl", MAX][..]),
        (0, &["kv", "expire", "k", MAX]),
        (2, &["kv", "lease", "grant", MAX]),
        (0, &["log", "append", "t", "record"]),
        (0, &["log", "read", "t", "--from", MAX]),
        (2, &["log", "configure", "t", "--age", MAX]),
        (2, &["log", "groups", "create", "t", "g", "--ack-timeout", MAX]),
        (0, &["member", "promote", "a"]),
        (1, &["member", "remove", "nobody"]),
        (0, &["request", "zmesh.echo", "--all", ""]),
        (0, &["dump", "dump"]),
    ] {
        let run = served.run_within(MAX, args);
        assert_eq!(run.exit, exit, "{args:?}: {run:?}");
    }
}
