//! Baselines: the cost of the underlying operation on the same machine without zmesh.
//!
//! Durable writes are compared with one file append and sync in the cluster's data directory.
//! Operations that only use the network are compared with a TCP round trip of the same size between
//! two threads. Both are measured right before and right after the run, because machine performance
//! drifts.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;

use serde::Serialize;
use zmesh::__private::report::usage;
use zmesh_base::Clock;

/// Number of round trips from which the median is taken.
const ROUND_TRIPS: usize = 400;

/// The kind of baseline.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Baseline {
    DiskSync,
    TcpRoundTrip,
}

impl Baseline {
    /// Returns the median in microseconds, or `None` if it cannot be measured.
    pub(super) fn measure(self, dir: &Path, payload: usize) -> Option<f64> {
        match self {
            Self::DiskSync => usage::disk_sync_us(dir),
            Self::TcpRoundTrip => round_trip_us(payload.max(1)).ok(),
        }
    }
}

fn round_trip_us(bytes: usize) -> std::io::Result<f64> {
    let listener = TcpListener::bind(("127.0.0.1", 0))?;
    let address = listener.local_addr()?;
    let echo = std::thread::spawn(move || -> std::io::Result<()> {
        let (mut stream, _) = listener.accept()?;
        stream.set_nodelay(true)?;
        let mut buffer = vec![0; bytes];
        for _ in 0..ROUND_TRIPS {
            stream.read_exact(&mut buffer)?;
            stream.write_all(&buffer)?;
        }
        Ok(())
    });
    let mut stream = TcpStream::connect(address)?;
    stream.set_nodelay(true)?;
    let clock = Clock::start();
    let mut buffer = vec![0; bytes];
    let mut times = Vec::with_capacity(ROUND_TRIPS);
    for _ in 0..ROUND_TRIPS {
        let began = clock.now();
        stream.write_all(&buffer)?;
        stream.read_exact(&mut buffer)?;
        times.push((clock.now() - began).as_secs_f64() * 1e6);
    }
    // The echo thread has answered every round trip.
    drop(echo.join());
    times.sort_by(f64::total_cmp);
    Ok(times[ROUND_TRIPS / 2])
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Both baselines yield plausible times.
    #[test]
    fn baselines_are_measured() {
        let dir = tempfile::tempdir().unwrap();
        for baseline in [Baseline::DiskSync, Baseline::TcpRoundTrip] {
            let us = baseline.measure(dir.path(), 64).unwrap();
            assert!(us > 0.1, "{baseline:?}: {us}");
        }
        assert_eq!(Baseline::DiskSync.measure(Path::new("/nowhere"), 1), None);
    }
}
