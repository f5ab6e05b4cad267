//! Benchmarks of the key-value store: the state machine in isolation, and each operation against
//! three processes.
//!
//! `machine`: no disk, network or replication. Each result is given for 1,000 and for 1,000,000
//! keys of 16 bytes with 128-byte values, to show what scales with the size of the store. It also
//! reports the memory per key, the effect of a snapshot on concurrent writes, and the time to load
//! a snapshot.
//!
//! `cluster`: three member processes and one client process on one machine, with every write synced
//! on a quorum. Operations are measured in rounds. It also reports the time from a write until the
//! last of many watchers receives it. Not measured: networks, several machines, large values.
//!
//! `expiry`: the same processes, while a million keys expire at the same moment.
//!
//! `cargo bench --bench kv`, with `-- --test` for a quick run, or `-- PART` for one part.

#![expect(clippy::print_stdout, reason = "a benchmark prints its results")]
#![expect(clippy::disallowed_methods, reason = "a benchmark reads the clock")]
#![expect(clippy::unwrap_used, reason = "a failing benchmark should panic")]

use zmesh_testkit::bench;

mod cluster;
mod expiry;
mod machine;

/// The size of a run.
#[derive(Clone, Copy, Debug)]
struct Scale {
    /// The number of keys in the small and the large store.
    keys: [u64; 2],
    rounds: usize,
    /// How long one operation is measured in one round.
    period: std::time::Duration,
    watchers: usize,
}

fn main() {
    let is_test = bench::is_test();
    let scale = if is_test {
        Scale {
            keys: [100, 10_000],
            rounds: 1,
            period: std::time::Duration::from_millis(50),
            watchers: 20,
        }
    } else {
        Scale {
            keys: [1_000, 1_000_000],
            rounds: 5,
            period: std::time::Duration::from_secs(1),
            watchers: 1_000,
        }
    };
    let part = std::env::args().skip(1).find(|argument| !argument.starts_with('-'));
    let is_wanted = |name| part.as_deref().is_none_or(|part| part == name);
    if is_wanted("machine") {
        machine::run(scale);
    }
    let runtime = bench::runtime();
    if is_wanted("cluster") {
        runtime.block_on(cluster::run(scale));
    }
    if is_wanted("expiry") {
        runtime.block_on(expiry::run(scale));
    }
}
