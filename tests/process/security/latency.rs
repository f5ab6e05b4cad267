//! How long a request takes while nothing else happens, and while somebody makes trouble.
//!
//! Other programs disturb both figures, so they are taken in turns, and the turn that was least
//! disturbed counts: what a node really does to its peers is there in each of them.

use std::time::Duration;

use tokio::time::Instant;
use zmesh::Node;

/// Requests of one figure; the hundredth part of them is slower than its p99.
const REQUESTS: usize = 400;
/// Turns, after which trouble is to blame and not the neighbours.
const TURNS_MAX: usize = 8;

/// How many times more is let pass on a machine that others use as well. `ZMESH_ALONE=1` says that
/// nobody does.
const OTHERS: u32 = 3;

/// Time between two requests: as long as a node is asked without a pause, it does not sleep.
const PAUSE: Duration = Duration::from_millis(1);

/// Of some requests, one after the other.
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

/// Asserts that `trouble`, which never ends by itself, makes requests take at most `factor` times as
/// long: the median of them, since the p99 of a busy machine says more about the machine. Where others
/// use it too, [`OTHERS`] times as much is let pass.
pub(crate) async fn assert_within<F: Future<Output = ()> + Send + 'static>(
    factor: u32,
    (client, to, subject): (&Node, &str, &str),
    trouble: impl Fn() -> F,
) {
    let factor = if std::env::var_os("ZMESH_ALONE").is_some() { factor } else { factor * OTHERS };
    for turn in 1.. {
        let before = latency(client, to, subject).await;
        let trouble = tokio::spawn(trouble());
        let during = latency(client, to, subject).await;
        assert!(!trouble.is_finished(), "there was no trouble to the end");
        trouble.abort();
        drop(trouble.await);
        let ratios = [(before.median, during.median), (before.p99, during.p99)]
            .map(|(before, during)| during.as_secs_f64() / before.as_secs_f64());
        eprintln!("before {before:?}, during {during:?}: {ratios:.1?} times as long");
        if during.median <= before.median * factor {
            return;
        }
        assert!(turn < TURNS_MAX, "more than {factor} times as long in each of {turn} turns");
    }
}
