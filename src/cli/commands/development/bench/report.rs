//! Benchmark output: a table, JSON lines and plots.

use serde::Serialize;
use zmesh::__private::report::chart::{self, Chart, Curve};
use zmesh::__private::report::usage::Machine;
use zmesh::transport::Kind;
use zmesh_base::SmallMap;

use super::baseline::Baseline;
use super::plot::{self, Panel};
use super::recorder::Figures;
use super::{Args, OWN_PROCESS, ParameterSweep, Scenario};
use crate::cli::Context;
use crate::cli::output::TableRow;
use crate::cli::output::failure::{Exit, Failure};

/// The result of one measurement.
#[derive(Debug, Serialize)]
pub(super) struct BenchReport {
    pub(super) scenario: Scenario,
    pub(super) peer: &'static str,
    pub(super) clients: u16,
    pub(super) outstanding: u16,
    pub(super) payload: usize,
    pub(super) keys: u64,
    /// The target operations per second; `None` for a closed loop.
    pub(super) rate: Option<u32>,
    pub(super) transport: Kind,
    /// Number of members; `None` for an external cluster.
    pub(super) nodes: Option<u16>,
    #[serde(flatten)]
    pub(super) figures: Figures,
    /// The p50 latency divided by the baseline.
    pub(super) ratio: Option<f64>,
    pub(super) baseline: Option<Baseline>,
    pub(super) baseline_us: Option<f64>,
    /// CPU seconds per million operations, by process.
    pub(super) cpu_s_per_million: SmallMap<String, f64>,
    /// Resident memory at the end, by process.
    pub(super) resident_bytes: SmallMap<String, u64>,
    /// The longest time without a successful operation.
    pub(super) longest_gap_ms: f64,
    /// Acknowledged writes that could not be read back; failover only.
    pub(super) lost: Option<u64>,
    pub(super) machine: Machine,
}

impl TableRow for BenchReport {
    const COLUMNS: &'static [&'static str] = &[
        "scenario",
        "at once",
        "rate",
        "payload",
        "per second",
        "p50 us",
        "p90",
        "p99",
        "p99.9",
        "max",
        "ratio",
        "errors",
        "cpu s/M",
    ];

    fn cells(&self) -> Vec<String> {
        let Figures { per_second, p50_us, p90_us, p99_us, p999_us, max_us, errors, .. } =
            &self.figures;
        let whole = |figure: &f64| format!("{figure:.0}");
        let concurrency = u32::from(self.clients) * u32::from(self.outstanding);
        vec![
            self.scenario.name(),
            concurrency.to_string(),
            self.rate.map_or_else(|| "-".to_owned(), |rate| rate.to_string()),
            self.payload.to_string(),
            whole(per_second),
            whole(p50_us),
            whole(p90_us),
            whole(p99_us),
            whole(p999_us),
            whole(max_us),
            self.ratio.map_or_else(|| "-".to_owned(), |ratio| format!("{ratio:.2}")),
            errors.values().sum::<u64>().to_string(),
            format!("{:.1}", self.cpu_s_per_million.values().sum::<f64>()),
        ]
    }
}

/// Fails if writing the plot to `file` would overwrite anything but an SVG image.
pub(super) fn check_plot(file: &std::path::Path) -> Result<(), Failure> {
    use std::io::Read;

    /// An SVG image has its root element within this many bytes.
    const HEAD_BYTES: u64 = 1_024;
    // Devices and pipes have no content to lose.
    if !file.is_file() {
        return Ok(());
    }
    let mut head = Vec::new();
    let read = std::fs::File::open(file).and_then(|it| it.take(HEAD_BYTES).read_to_end(&mut head));
    let head = String::from_utf8_lossy(&head);
    let is_svg = head.trim_start().starts_with('<') && head.contains("<svg");
    if read.is_ok() && (head.is_empty() || is_svg) {
        return Ok(());
    }
    let message = format!("{} exists and is not an SVG image; nothing was run", file.display());
    Err(Failure::new(Exit::Usage, message).next("choose another file with --plot"))
}

/// Prints and plots all results. Fails if a write was lost.
pub(super) fn finish(
    args: &Args,
    context: &Context,
    reports: &[BenchReport],
    panels: &[Panel],
) -> Result<(), Failure> {
    if let Some(file) = &args.plot {
        let svg = match &args.sweep {
            Some(sweep) => chart::curves(&curves(args, sweep, reports)),
            None => plot::results(panels),
        };
        std::fs::write(file, svg).map_err(|error| {
            Failure::new(Exit::Refused, format!("cannot write {}: {error}", file.display()))
        })?;
    }
    if !context.out.is_json() {
        context.out.table_or_json(reports)?;
        if args.sweep.is_none() {
            reports.iter().try_for_each(|report| context.out.text(&details(report)))?;
        }
        if let Some(report) = reports.last() {
            context.out.text(&format!("on {}", report.machine))?;
        }
    }
    match reports.iter().filter_map(|report| report.lost).sum::<u64>() {
        0 => Ok(()),
        lost => {
            let message = format!("{lost} acknowledged writes were lost");
            Err(Failure::coded(Exit::Corrupt, zmesh::ErrorCode::Corrupt, message)
                .next("this must never happen: run again with --dir and keep the directory"))
        }
    }
}

/// Returns one curve per scenario over the swept parameter.
fn curves(args: &Args, sweep: &ParameterSweep, reports: &[BenchReport]) -> Vec<Curve> {
    let curve = |scenario: &Scenario| {
        let of = reports.iter().filter(|report| report.scenario == *scenario);
        let points: Vec<_> = sweep.values.iter().zip(of).collect();
        let line = |of: fn(&Figures) -> f64| {
            let point =
                |(value, report): &(&u64, &BenchReport)| (**value as f64, of(&report.figures));
            points.iter().map(point).collect()
        };
        Curve {
            title: scenario.name(),
            name: format!("{:?}", sweep.name).to_lowercase(),
            left: Chart {
                legend: "latency: p50 blue, p99 red".to_owned(),
                unit: chart::unit,
                lines: vec![line(|it| it.p50_us), line(|it| it.p99_us)],
            },
            right: Chart {
                legend: "throughput".to_owned(),
                unit: |rate| format!("{rate:.0}/s"),
                lines: vec![line(|it| it.per_second)],
            },
        }
    };
    args.scenarios.iter().map(curve).collect()
}

/// Describes the results that have no table column.
fn details(report: &BenchReport) -> String {
    let mut words = vec![format!("{}:", report.scenario.name())];
    if let (Some(baseline), Some(us)) = (report.baseline, report.baseline_us) {
        let of = match baseline {
            Baseline::DiskSync => "a disk write and sync",
            Baseline::TcpRoundTrip => "a TCP round trip",
        };
        words.push(format!("the ratio is p50 divided by {of}, {us:.0} us;"));
    }
    let members = report.cpu_s_per_million.iter().filter(|(name, _)| *name != OWN_PROCESS);
    if let Some(us) = members.map(|(_, us)| *us).reduce(|sum, us| sum + us) {
        words.push(format!("the members spend {us:.1} us of CPU time per operation;"));
    }
    let memory = report.resident_bytes.iter();
    let memory = memory.map(|(name, bytes)| format!("{name} {:.0} MiB", *bytes as f64 / 1048576.0));
    words.push(format!("memory {}", memory.collect::<Vec<_>>().join(", ")));
    if report.scenario == Scenario::Failover {
        let lost = report.lost.unwrap_or(0);
        words.push(format!("; longest gap {:.0} ms, lost {lost}", report.longest_gap_ms));
    }
    for (code, count) in &report.figures.errors {
        words.push(format!("; {count} x {code}"));
    }
    words.join(" ").replace(" ;", ";")
}
