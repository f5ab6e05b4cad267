//! Plots of benchmark results, as SVG that is readable on light and dark backgrounds.
//!
//! Pure. Each result has one row: latencies up to the 99.99th percentile on the left, and
//! throughput over time on the right, where a failover shows as a gap.

use std::fmt::Write as _;

use zmesh::report::chart::{BOTTOM, LEFT, RIGHT, Scale, TOP, frame, svg, text, unit};

use super::recorder::Row;

/// The quantiles of the latency chart.
pub(super) const QUANTILES: [f64; 9] = [0.1, 0.25, 0.5, 0.75, 0.9, 0.95, 0.99, 0.999, 0.9999];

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
    svg(panels.iter().map(|panel| |out: &mut String| panel.draw(out)))
}

impl Panel {
    fn draw(&self, out: &mut String) {
        frame(out, &self.title);
        self.draw_latencies(out);
        self.draw_time(out);
    }

    /// Draws latency by quantile on a logarithmic scale.
    fn draw_latencies(&self, out: &mut String) {
        let scale = Scale::of(self.latencies.iter().copied());
        let y = |us: f64| BOTTOM - scale.share(us) * (BOTTOM - TOP);
        let step = (LEFT.1 - LEFT.0) / (QUANTILES.len() - 1) as f64;
        let points = self.latencies.iter().enumerate();
        let points =
            points.map(|(at, us)| format!("{:.1},{:.1}", LEFT.0 + at as f64 * step, y(*us)));
        let points = points.collect::<Vec<_>>().join(" ");
        let _infallible = writeln!(out, "<polyline class=\"line\" points=\"{points}\"/>");
        for (at, quantile) in QUANTILES.iter().enumerate() {
            let name = format!("p{}", (quantile * 1e4).round() / 100.0);
            text(out, (LEFT.0 + at as f64 * step - 12.0, BOTTOM + 16.0), "", &name);
        }
        scale.label(out, 8.0, unit);
    }

    /// Draws the operations in each tenth of a second, in red where some failed.
    fn draw_time(&self, out: &mut String) {
        let most = self.rows.iter().map(|row| row.done).max().unwrap_or(0).max(1);
        let width = (RIGHT.1 - RIGHT.0) / self.rows.len().max(1) as f64;
        for (at, row) in self.rows.iter().enumerate() {
            let height = row.done as f64 / most as f64 * (BOTTOM - TOP);
            let class = if row.errors > 0 { "bad" } else { "bar" };
            let x = RIGHT.0 + at as f64 * width;
            // An interval with errors and no successes is a thin line at the bottom.
            let height = if row.errors > 0 { height.max(2.0) } else { height };
            let _infallible = writeln!(
                out,
                "<rect class=\"{class}\" x=\"{x:.2}\" y=\"{:.2}\" width=\"{:.2}\" \
                 height=\"{height:.2}\"/>",
                BOTTOM - height,
                (width * 0.9).max(0.2)
            );
        }
        let per_second = format!("{} per second", most * 10);
        text(out, (RIGHT.0, TOP - 6.0), "", &per_second);
        let seconds = self.rows.len() as f64 / 10.0;
        text(out, (RIGHT.1 - 30.0, BOTTOM + 16.0), "", &format!("{seconds:.1} s"));
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use zmesh::report::chart::{Chart, Curve, curves};

    use super::*;

    /// A single NaN makes an SVG viewer render nothing.
    #[test]
    fn svg_has_only_finite_numbers() {
        let row = Row { done: 5, longest: Duration::from_millis(3), errors: 1 };
        let full = Panel {
            title: "set <64> & more".to_owned(),
            latencies: vec![100.0; QUANTILES.len()],
            rows: vec![row, Row::default()],
        };
        let empty = Panel { title: String::new(), latencies: vec![0.0; 9], rows: Vec::new() };
        let chart = |lines| Chart { legend: "p50 & p99".to_owned(), unit, lines };
        let curve = |lines: Vec<Vec<(f64, f64)>>| Curve {
            title: "set".to_owned(),
            name: "clients".to_owned(),
            left: chart(lines.clone()),
            right: chart(lines),
        };
        let full_curve = curve(vec![vec![(1.0, 100.0), (64.0, 0.0)], vec![(1.0, 900.0)]]);
        let none = curve(Vec::new());
        let svg = results(&[full, empty]) + &curves(&[full_curve, none]);
        assert!(svg.contains("set &lt;64&gt; &amp; more"));
        assert!(!svg.contains("NaN") && !svg.contains("inf"), "{svg}");
        for tag in ["g", "text", "svg", "style"] {
            let opened = format!("<{tag}");
            let closed = format!("</{tag}>");
            let opened = svg.matches(&format!("{opened} ")).count()
                + svg.matches(&format!("{opened}>")).count();
            assert_eq!(opened, svg.matches(&closed).count(), "{tag}");
        }
        assert_eq!(svg.matches("class=\"bad\"").count(), 1);
    }
}
