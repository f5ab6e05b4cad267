//! Plots of benchmark results, as SVG that is readable on light and dark backgrounds.
//!
//! Pure. Each result has one row: latencies up to the 99.99th percentile on the left, and
//! throughput over time on the right, where a failover shows as a gap.

use zmesh::__private::report::chart::{self, Chart};

use super::recorder::Row;

/// The quantiles of the latency chart.
pub(super) const QUANTILES: [f64; 6] = [0.0, 0.5, 0.9, 0.99, 0.999, 0.9999];
const ROWS_PER_SECOND: f64 = 10.0;

/// The data to plot for one measurement.
#[derive(Debug)]
pub(super) struct Panel {
    pub(super) title: String,
    /// Latencies in microseconds at [`QUANTILES`].
    pub(super) latencies: Vec<f64>,
    /// The timeline, in tenths of a second.
    pub(super) rows: Vec<Row>,
}

/// Renders results as an SVG image.
pub(super) fn results(panels: &[Panel]) -> String {
    let titles = Vec::from_iter(panels.iter().map(|panel| panel.title.as_str()));
    chart::svg(&titles, &|row, left, right| {
        panels[row].latency().draw_logarithmic(left, "percentile", percentile)?;
        panels[row].throughput().draw_linear(right, "seconds")
    })
}

impl Panel {
    /// The parameter is the number of operations of which one is that slow: 100 for the 99th
    /// percentile. On a logarithmic axis, each further nine then gets the same width.
    fn latency(&self) -> Chart {
        let one_in = QUANTILES.map(|quantile| 1.0 / (1.0 - quantile));
        let line = one_in.into_iter().zip(self.latencies.iter().copied()).collect();
        Chart { legend: "latency".to_owned(), unit: chart::unit, lines: vec![line] }
    }

    fn throughput(&self) -> Chart {
        let mut done = Vec::new();
        let mut failed = Vec::new();
        for (index, row) in self.rows.iter().enumerate() {
            let second = index as f64 / ROWS_PER_SECOND;
            done.push((second, row.done as f64 * ROWS_PER_SECOND));
            failed.push((second, row.errors as f64 * ROWS_PER_SECOND));
        }
        Chart {
            legend: "operations: succeeded blue, failed red".to_owned(),
            unit: |rate| format!("{rate:.0}/s"),
            lines: vec![done, failed],
        }
    }
}

fn percentile(one_in: f64) -> String {
    let hundredths = (10_000.0 - 10_000.0 / one_in).round();
    format!("p{}", hundredths / 100.0)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use zmesh::__private::report::chart::Curve;

    use super::*;

    /// Zero has no logarithm, and an empty run has no range.
    #[test]
    fn zeros_and_empty_results_are_drawn() {
        let row = Row { done: 5, longest: Duration::from_millis(3), errors: 1 };
        let full = Panel {
            title: "set <64> & more".to_owned(),
            latencies: vec![100.0; QUANTILES.len()],
            rows: vec![row, Row::default()],
        };
        let latencies = vec![0.0; QUANTILES.len()];
        let empty = Panel { title: String::new(), latencies, rows: Vec::new() };
        let svg = results(&[full, empty]);
        for text in ["set &lt;64&gt; &amp; more", "p50", "p99.99", "100 us", "50/s"] {
            assert!(svg.lines().any(|line| line == text), "{text} is not in {svg}");
        }

        let chart = |lines| Chart { legend: String::new(), unit: chart::unit, lines };
        let sweep = Curve {
            title: "set".to_owned(),
            name: "clients".to_owned(),
            left: chart(vec![vec![(0.0, 100.0), (64.0, 0.0)], vec![(1.0, 900.0)]]),
            right: chart(Vec::new()),
        };
        let svg = chart::curves(&[sweep]);
        assert!(svg.lines().any(|line| line == "64") && svg.ends_with("</svg>\n"), "{svg}");
    }
}
