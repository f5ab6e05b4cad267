//! The results, and their output as text, Markdown or JSON.

use serde_json::json;
use zmesh::__private::report::usage::Machine;
use zmesh::transport::Kind;
use zmesh_testkit::bench::rounds::Sample;

use super::cases::{Case, Peer, Setup};

/// The results of one case on one system.
pub(crate) struct Row {
    pub(crate) case: Case,
    pub(crate) peer: Peer,
    /// One cell per setup; `None` if the system did not run in it.
    pub(crate) cells: Vec<Option<Cell>>,
}

pub(crate) struct Cell {
    /// The medians over the rounds.
    sample: Sample,
    /// The per-round ratios of zmesh's throughput to this system's: median, minimum and maximum.
    pub(crate) ratio: Option<[f64; 3]>,
}

impl Row {
    /// The rows of a case, given the samples of each system in each setup.
    pub(crate) fn of(case: &Case, setups: &[Vec<(Peer, Vec<Sample>)>]) -> Vec<Self> {
        let cell = |peer: Peer, systems: &[(Peer, Vec<Sample>)]| {
            let of = |peer| systems.iter().find(|(it, _)| *it == peer).map(|(_, samples)| samples);
            let ours = of(case.peers[0]).filter(|_| peer != case.peers[0]);
            let theirs = of(peer)?;
            Some(Cell { sample: Sample::median(theirs), ratio: ours.map(|it| ratio(it, theirs)) })
        };
        let rows = case.peers.iter().map(|&peer| Self {
            case: *case,
            peer,
            cells: setups.iter().map(|systems| cell(peer, systems)).collect(),
        });
        rows.filter(|row| row.cells.iter().any(Option::is_some)).collect()
    }
}

fn ratio(ours: &[Sample], theirs: &[Sample]) -> [f64; 3] {
    let ratios = ours.iter().zip(theirs).map(|(ours, theirs)| ours.per_second / theirs.per_second);
    let mut ratios: Vec<f64> = ratios.collect();
    ratios.sort_by(f64::total_cmp);
    [ratios[ratios.len() / 2], ratios[0], ratios[ratios.len() - 1]]
}

#[derive(Clone, Copy, Eq, PartialEq)]
pub(crate) enum Format {
    Json,
    Markdown,
    Text,
}

/// Prints rows as they are measured.
pub(crate) struct Report<'a> {
    pub(crate) format: Format,
    pub(crate) setups: &'a [Setup],
    pub(crate) transport: Kind,
}

impl Report<'_> {
    pub(crate) fn print_header(&self, description: &str) {
        let machine = Machine::describe(Some(&std::env::temp_dir()));
        if self.format == Format::Json {
            return eprintln!("{description}\non {machine}");
        }
        println!("{description}\non {machine}");
        println!("A ratio is the throughput of a case's first row to that of the row.\n");
        let titles = |setup: &Setup| {
            let ratio = format!("{}: ratio", setup.name());
            [ratio.as_str(), "ops/s", "p50 us", "p99 us"].map(str::to_owned)
        };
        self.print_line("case", "system", self.setups.iter().map(titles));
        if self.format == Format::Markdown {
            println!("|---|---|{}", "---:|".repeat(4 * self.setups.len()));
        }
    }

    pub(crate) fn print(&self, row: &Row) {
        if self.format == Format::Json {
            return self.print_json(row);
        }
        let figures = |cell: &Cell| {
            let ratio = cell.ratio.map_or_else(String::new, |[median, least, most]| {
                let bold = if self.format == Format::Markdown && median < 1.0 { "**" } else { "" };
                format!("{bold}{median:.2}{bold} ({least:.2} to {most:.2})")
            });
            let Sample { p50_us, p99_us, per_second } = cell.sample;
            [ratio, format!("{per_second:.0}"), format!("{p50_us:.0}"), format!("{p99_us:.0}")]
        };
        let cells = row.cells.iter().map(|cell| cell.as_ref().map(figures).unwrap_or_default());
        self.print_line(row.case.name, row.peer.name(), cells);
    }

    fn print_line(&self, case: &str, system: &str, setups: impl Iterator<Item = [String; 4]>) {
        let mut cells = vec![format!("{case:<24}"), format!("{system:<18}")];
        for [ratio, rate, p50, p99] in setups {
            cells.extend([format!("{ratio:>22}"), format!("{rate:>7}")]);
            cells.extend([format!("{p50:>6}"), format!("{p99:>6}")]);
        }
        if self.format == Format::Markdown {
            println!("| {} |", cells.join(" | "))
        } else {
            println!("{}", cells.join(" ").trim_end())
        }
    }

    fn print_json(&self, row: &Row) {
        let Case { name, in_flight, .. } = row.case;
        let mut line = json!({
            "scenario": name, "peer": row.peer.name(), "in_flight": in_flight,
            "transport": self.transport,
        });
        for (setup, cell) in self.setups.iter().zip(&row.cells) {
            line[setup.name()] = json!(cell.as_ref().map(|Cell { sample, ratio }| json!({
                "p50_us": sample.p50_us, "p99_us": sample.p99_us, "per_second": sample.per_second,
                "ratio": ratio.map(|it| it[0]), "ratio_least": ratio.map(|it| it[1]),
                "ratio_most": ratio.map(|it| it[2]),
            })));
        }
        println!("{line}");
    }
}
