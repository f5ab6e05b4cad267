//! The time and memory needed to open a WAL.

use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use zmesh::__private::report::chart::{self, Chart, Curve};
use zmesh_storage::wal::{Disk, Entry, EntryKind, Identity, Options, RealDisk, Wal};
use zmesh_testkit::bench::usage::memory;

use super::MIB;

/// The entry sizes in bytes.
const ENTRIES: [usize; 2] = [128, 64 << 10];

/// One result: the WAL size in MiB, the time to open it in milliseconds, and the peak memory in
/// MiB.
type Point = (f64, f64, f64);

/// Measures and prints the results. Returns one series per entry size.
pub(super) fn run(sizes: &[u64], rounds: usize) -> [Vec<Point>; 2] {
    println!(
        "opening a WAL; medians of {rounds} starts, against the fastest of as many plain reads"
    );
    println!(
        "{:>8} {:>8} {:>10} {:>8} {:>10} {:>14} {:>10}",
        "MiB", "entry", "ms", "MiB/s", "to read", "peak MiB", "MiB after"
    );
    let mut lines = [const { Vec::new() }; 2];
    let sizes = sizes.iter().flat_map(|size| [0, 1].map(|line| (*size, line)));
    for (size, line) in sizes {
        let dir = tempfile::tempdir().unwrap();
        let entry = ENTRIES[line];
        write(dir.path(), size, entry);
        let mut opened = Vec::new();
        let mut plain = Vec::new();
        for _ in 0..rounds {
            plain.push(read(dir.path()));
            opened.push(open_in_child(dir.path()));
        }
        opened.sort_by(|one, other| one.0.total_cmp(&other.0));
        let (ms, peak, after) = opened[opened.len() / 2];
        let least = plain.into_iter().min().unwrap().as_secs_f64() * 1e3;
        let mib = size as f64 / MIB as f64;
        println!(
            "{mib:>8.0} {entry:>8} {ms:>10.1} {:>8.0} {:>10.2} {peak:>14.1} {after:>10.1}",
            mib / ms * 1e3,
            ms / least
        );
        lines[line].push((mib, ms, peak));
    }
    lines
}

pub(super) fn curve(lines: [Vec<Point>; 2]) -> Curve {
    let chart = |legend: &str, unit, of: fn(&Point) -> f64| {
        let line = |points: &Vec<Point>| points.iter().map(|it| (it.0, of(it))).collect();
        let legend = format!("{legend}: entries of 128 B blue, of 64 KiB red");
        Chart { legend, unit, lines: lines.iter().map(line).collect() }
    };
    Curve {
        title: "opening a WAL".to_owned(),
        name: "MiB".to_owned(),
        left: chart("time", chart::unit, |(_, ms, _)| ms * 1e3),
        right: chart("peak memory", |mib| format!("{mib:.0} MiB"), |(_, _, peak)| *peak),
    }
}

fn wal(dir: &Path) -> Wal {
    let identity =
        Identity { cluster: uuid::Uuid::from_u128(1), node: "n".parse().unwrap(), raft_id: 1 };
    let options = Options { reserve_bytes: 0, ..Options::default() };
    Wal::open(Arc::new(RealDisk) as Arc<dyn Disk>, dir, options, identity).unwrap().0
}

fn write(dir: &Path, size: u64, entry: usize) {
    let mut wal = wal(dir);
    let data = Bytes::from(vec![0xAB; entry]);
    let count = size / entry as u64;
    let batch = (MIB / entry as u64).max(1);
    for first in (1..=count).step_by(usize::try_from(batch).unwrap()) {
        let entry = |index| Entry { term: 1, index, kind: EntryKind::Normal, data: data.clone() };
        let batch: Vec<_> = (first..(first + batch).min(count + 1)).map(entry).collect();
        wal.append(&batch).unwrap();
    }
    wal.sync().unwrap();
}

/// Reads every file and computes its checksum.
fn read(dir: &Path) -> Duration {
    let began = Instant::now();
    let mut sum = 0;
    for file in std::fs::read_dir(dir).unwrap() {
        let mut file = std::fs::File::open(file.unwrap().path()).unwrap();
        let mut chunk = vec![0; 256 << 10];
        loop {
            let bytes = std::io::Read::read(&mut file, &mut chunk).unwrap();
            if bytes == 0 {
                break;
            }
            sum = crc32c::crc32c_append(sum, &chunk[..bytes]);
        }
    }
    std::hint::black_box(sum);
    began.elapsed()
}

/// Opens the WAL in a child process. Returns the milliseconds, the peak memory, and the memory
/// afterwards.
fn open_in_child(dir: &Path) -> (f64, f64, f64) {
    let mut command = Command::new(std::env::current_exe().unwrap());
    let output = command.arg("--open").arg(dir).output().unwrap();
    let printed = String::from_utf8(output.stdout).unwrap();
    let figures: Vec<f64> =
        printed.split_whitespace().map(|figure| figure.parse().unwrap()).collect();
    (figures[0], figures[1], figures[2])
}

/// The child process of [`open_in_child`].
pub(super) fn open_here(dir: &Path) {
    let began = Instant::now();
    let wal = wal(dir);
    let ms = began.elapsed().as_secs_f64() * 1e3;
    let process = std::process::id();
    println!("{ms} {} {}", memory(process, "VmHWM").unwrap(), memory(process, "VmRSS").unwrap());
    drop(wal);
}
