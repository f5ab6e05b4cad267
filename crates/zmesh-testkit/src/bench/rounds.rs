//! Statistics for operations that are measured in interleaved rounds.

#![expect(clippy::print_stdout, reason = "a benchmark prints its results")]

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::time::Instant;

use hdrhistogram::Histogram;
use serde_json::{Value, json};

/// The measurements of one operation in one round.
#[derive(Clone, Copy, Debug)]
pub struct Sample {
    /// The median latency in microseconds.
    pub p50_us: f64,
    /// The 99th percentile of the latency in microseconds.
    pub p99_us: f64,
    /// The throughput.
    pub per_second: f64,
}

impl Sample {
    /// Summarizes `count` operations completed since `began`.
    pub fn new(latencies: &Histogram<u64>, count: u64, began: Instant) -> Self {
        let elapsed = began.elapsed().as_secs_f64();
        let microseconds = |quantile| latencies.value_at_quantile(quantile) as f64 / 1e3;
        Self {
            p50_us: microseconds(0.5),
            p99_us: microseconds(0.99),
            per_second: count as f64 / elapsed,
        }
    }

    /// The median of each field, computed independently.
    pub fn median(samples: &[Self]) -> Self {
        let of = |figure: fn(&Self) -> f64| super::median(samples.iter().map(figure).collect());
        Self {
            p50_us: of(|sample| sample.p50_us),
            p99_us: of(|sample| sample.p99_us),
            per_second: of(|sample| sample.per_second),
        }
    }
}

/// The median sample of each key.
pub fn medians<K: Ord>(samples: BTreeMap<K, Vec<Sample>>) -> BTreeMap<K, Sample> {
    samples.into_iter().map(|(key, all)| (key, Sample::median(&all))).collect()
}

/// Prints a table with one row per operation and number of concurrent clients.
pub fn print_table(medians: &BTreeMap<(impl Debug, usize), Sample>) {
    println!("{:<8}{:>8}{:>12}{:>12}{:>12}", "", "clients", "p50 us", "p99 us", "per second");
    for ((operation, clients), sample) in medians {
        let Sample { p50_us, p99_us, per_second } = sample;
        let name = format!("{operation:?}").to_lowercase();
        println!("{name:<8}{clients:>8}{p50_us:>12.0}{p99_us:>12.0}{per_second:>12.0}");
    }
}

/// The rows of [`print_table`] as JSON.
pub fn to_json(medians: &BTreeMap<(impl Debug, usize), Sample>) -> Vec<Value> {
    let figures = medians.iter().map(|((operation, clients), sample)| {
        json!({
            "operation": format!("{operation:?}").to_lowercase(),
            "clients": clients,
            "p50_us": sample.p50_us,
            "p99_us": sample.p99_us,
            "per_second": sample.per_second,
        })
    });
    figures.collect()
}
