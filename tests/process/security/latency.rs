//! Compares request latency on an idle node with latency under hostile load.
//!
//! Other processes disturb both measurements, so they are taken alternately and the least disturbed
//! round counts: a real slowdown caused by the node shows in every round.

use std::time::Duration;

use tokio::time::Instant;
use zmesh::Node;

/// Requests per measurement.
const REQUESTS: usize = 400;
/// Failed rounds after which the load is to blame, and not other processes.
const ROUNDS_MAX: usize = 8;

/// Extra tolerance factor for a shared machine. `ZMESH_ALONE=1` declares the machine dedicated.
const SHARED_MACHINE_FACTOR: u32 = 3;

/// Time between two requests. Without it, the node would never go to sleep.
const PAUSE: Duration = Duration::from_millis(1);

/// Latency percentiles of a series of sequential requests.
#[derive(Clone, Copy, Debug)]
struct Latency {
    median: Duration,
    p99: Duration,
}

async fn latency(client: &Node, to: &str, subject: &str) -> Latency {
    let mut times = Vec::new();
    for _ in 0..REQUESTS {
        tokio::time::sleep(PAUSE).await;
        let begin = Instant::now();
        let reply = client.request::<_, u64>(to, subject, &7_u64).await;
        assert_eq!(reply, Ok(7));
        times.push(begin.elapsed());
    }
    times.sort_unstable();
    Latency { median: times[REQUESTS / 2], p99: times[REQUESTS * 99 / 100] }
}

/// Asserts that `load`, which runs until aborted, raises the median latency by at most `factor`.
/// The p99 of a busy machine mostly reflects the machine. On a shared machine the limit is
/// multiplied by [`SHARED_MACHINE_FACTOR`].
pub(crate) async fn assert_within<F: Future<Output = ()> + Send + 'static>(
    factor: u32,
    (client, to, subject): (&Node, &str, &str),
    load: impl Fn() -> F,
) {
    let factor = if std::env::var_os("ZMESH_ALONE").is_some() {
        factor
    } else {
        factor * SHARED_MACHINE_FACTOR
    };
    for round in 1.. {
        let before = latency(client, to, subject).await;
        let load = tokio::spawn(load());
        let during = latency(client, to, subject).await;
        assert!(!load.is_finished(), "the load ended early");
        load.abort();
        drop(load.await);
        let ratios = [(before.median, during.median), (before.p99, during.p99)]
            .map(|(before, during)| during.as_secs_f64() / before.as_secs_f64());
        eprintln!("before {before:?}, during {during:?}: {ratios:.1?} times as long");
        if during.median <= before.median * factor {
            return;
        }
        assert!(round < ROUNDS_MAX, "more than {factor} times as long in each of {round} rounds");
    }
}
