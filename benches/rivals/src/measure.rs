//! Runs one round, and summarizes several.

use std::collections::VecDeque;
use std::ptr;
use std::time::{Duration, Instant};

use futures_util::future::join_all;

/// The client of a system.
pub(crate) trait System {
    /// Keeps this many requests in flight for about `length`.
    fn request(&mut self, in_flight: usize, length: Duration) -> Sample;

    /// Publishes for about `length`, and waits until all has arrived. Not every system can.
    fn publish(&mut self, length: Duration) -> Option<Sample>;
}

/// The result of one round.
pub(crate) struct Sample {
    rate: f64,
    latencies: Vec<Duration>,
}

impl Sample {
    pub(crate) fn new(count: usize, began: Instant, latencies: Vec<Duration>) -> Self {
        Self { rate: count as f64 / began.elapsed().as_secs_f64(), latencies }
    }
}

/// A round of a system with an asynchronous API.
pub(crate) async fn concurrent(
    in_flight: usize,
    length: Duration,
    request: impl AsyncFn(),
) -> Sample {
    let began = Instant::now();
    let repeat = async || {
        let mut latencies = Vec::new();
        while began.elapsed() < length {
            let sent = Instant::now();
            request().await;
            latencies.push(sent.elapsed());
        }
        latencies
    };
    let latencies = join_all((0..in_flight).map(|_| repeat())).await.concat();
    Sample::new(latencies.len(), began, latencies)
}

/// A round of a system with a blocking API, whose replies arrive in order.
pub(crate) fn pipelined(
    in_flight: usize,
    length: Duration,
    send: impl Fn(),
    receive: impl Fn(),
) -> Sample {
    let began = Instant::now();
    let mut waiting = VecDeque::new();
    let mut latencies = Vec::new();
    loop {
        while waiting.len() < in_flight && began.elapsed() < length {
            waiting.push_back(Instant::now());
            send();
        }
        let Some(sent) = waiting.pop_front() else { break };
        receive();
        latencies.push(sent.elapsed());
    }
    Sample::new(latencies.len(), began, latencies)
}

/// Returns the cells of a table's row, from the samples of the reference and of one system.
pub(crate) fn figures(rounds: &[(&Sample, &Sample)]) -> Option<String> {
    let is_reference = rounds.first().map(|(reference, own)| ptr::eq(*reference, *own))?;
    let rates = sorted(rounds.iter().map(|(_, own)| own.rate));
    let ratios = sorted(rounds.iter().map(|(reference, own)| reference.rate / own.rate));
    let latencies = rounds.iter().flat_map(|(_, own)| &own.latencies);
    let micros = sorted(latencies.map(|latency| latency.as_secs_f64() * 1e6));
    let percentile = |percent: usize| {
        micros.get(micros.len() * percent / 100).map(|it| format!("{it:.0}")).unwrap_or_default()
    };
    let middle = rounds.len() / 2;
    let last = rounds.len() - 1;
    let ratio = if is_reference {
        String::new()
    } else {
        format!("{:.2} ({:.2} to {:.2})", ratios[middle], ratios[0], ratios[last])
    };
    Some(format!("{:.0} | {} | {} | {ratio}", rates[middle], percentile(50), percentile(99)))
}

fn sorted(values: impl Iterator<Item = f64>) -> Vec<f64> {
    let mut values = Vec::from_iter(values);
    values.sort_by(f64::total_cmp);
    values
}
