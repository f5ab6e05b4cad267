//! The cost of restarts and snapshots, and their effect on concurrent clients.
//!
//! `log`: the time and peak memory to open a WAL of a given size in a child process, with many
//! small or few large entries. The baseline reads and checksums the same files. They are in the
//! page cache, as after a process crash. After a power failure, disk read time comes on top.
//!
//! `member`: three processes with keys and a topic of a given size. One is killed and restarted, to
//! measure its memory and the times until it is ready and until it has applied everything. Then it
//! is killed again while the same amount is written once more, to measure its catch-up speed and
//! the effect on concurrent writers.
//!
//! `topic`: one process and a topic of 128-byte entries, which are written directly into its WAL.
//! The directory grows to each size in turn. Measures the time from the start until the member
//! serves its last record, and its peak memory after reads from all over the topic. The files are
//! in the page cache as far as they fit.
//!
//! `snapshot`: three processes and a store with a million keys. It compares SET latency with and
//! without a snapshot in progress, in the same run.
//!
//! ```text
//! cargo bench --bench restart                                  a few minutes
//! cargo bench --bench restart -- log --sizes 1MiB,256MiB,4GiB  other sizes; one part only
//! cargo bench --bench restart -- log --plot log.svg            as a chart
//! cargo bench --bench restart -- topic --sizes 2GiB,20GiB      needs 21 GiB in `TMPDIR`
//! cargo bench --bench restart -- --test                        small sizes, as a smoke test
//! ```
//!
//! Everything runs on one machine with one disk. Not measured: networks, a separate disk per
//! member.

#![expect(clippy::print_stdout, reason = "a benchmark prints its results")]
#![expect(clippy::disallowed_methods, reason = "a benchmark reads the clock")]
#![expect(clippy::unwrap_used, reason = "a failing benchmark should panic")]

mod log;
mod member;
mod snapshot;
mod topic;

use std::path::PathBuf;

use zmesh::__private::report::chart;
use zmesh::config::Size;
use zmesh_testkit::bench;

const MIB: u64 = 1 << 20;

fn main() {
    if let Some(dir) = bench::flag_value("--open") {
        return log::open_here(&PathBuf::from(dir));
    }
    let is_test = bench::is_test();
    let sizes: Vec<u64> = match bench::flag_value("--sizes") {
        Some(sizes) => sizes.split(',').map(|size| size.parse::<Size>().unwrap().0).collect(),
        None if is_test => vec![MIB],
        None => vec![MIB, 16 * MIB, 256 * MIB, 1_024 * MIB],
    };
    let parts = ["log", "member", "snapshot", "topic"];
    let is_named = |part: &&str| bench::has_flag(part);
    let one = parts.iter().copied().find(is_named);
    let runs = |part: &str| one.is_none_or(|one| one == part);
    let runtime = bench::runtime();
    if runs("log") {
        let lines = log::run(&sizes, if is_test { 1 } else { 3 });
        if let Some(file) = bench::flag_value("--plot") {
            std::fs::write(file, chart::curves(&[log::curve(lines)])).unwrap();
        }
    }
    if runs("member") {
        runtime.block_on(member::run(&sizes));
    }
    if runs("topic") {
        runtime.block_on(topic::run(&sizes, if is_test { 1 } else { 5 }));
    }
    if runs("snapshot") {
        runtime.block_on(snapshot::run(if is_test { 2_000 } else { 1_000_000 }));
    }
}
