//! An SVG bar chart of the throughput ratios, with a logarithmic column for each setup.

use super::cases::Setup;
use super::report::Row;

const LABEL_WIDTH: f64 = 290.0;
const COLUMN_WIDTH: f64 = 330.0;
const ROW_HEIGHT: usize = 22;
const TOP: usize = 52;

/// Bars to the right of a column's axis mean that zmesh is faster.
pub(crate) fn svg(rows: &[Row], setups: &[Setup]) -> String {
    let ratio = |row: &Row, column: usize| Some(row.cells[column].as_ref()?.ratio?[0]);
    let has_ratio = |row: &&Row| (0..setups.len()).any(|column| ratio(row, column).is_some());
    let rows: Vec<_> = rows.iter().filter(has_ratio).zip((TOP..).step_by(ROW_HEIGHT)).collect();
    let bottom = TOP + ROW_HEIGHT * rows.len();
    let mut lines = vec![
        format!(
            "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {} {}\" \
             font-family=\"sans-serif\" font-size=\"12\">\n<style>text{{fill:#57606a}}\
             .more{{fill:#1a7f37}}.less{{fill:#cf222e}}.axis{{stroke:#8c959f}}\
             @media(prefers-color-scheme:dark){{text{{fill:#adbac7}}}}</style>",
            LABEL_WIDTH + COLUMN_WIDTH * setups.len() as f64,
            bottom + 8
        ),
        text(8.0, 4, "throughput of zmesh relative to the other system: left of a line is slower"),
    ];
    for (row, y) in &rows {
        lines.push(text(8.0, *y, &format!("{} / {}", row.case.name, row.peer.name())));
    }
    for (column, setup) in setups.iter().enumerate() {
        let axis = LABEL_WIDTH + COLUMN_WIDTH * column as f64 + 110.0;
        lines.push(text(axis - 26.0, TOP - ROW_HEIGHT, setup.name()));
        for (row, y) in &rows {
            let Some(ratio) = ratio(row, column) else { continue };
            let end = axis + ratio.clamp(0.08, 50.0).log10() * 100.0;
            let class = if ratio >= 1.0 { "more" } else { "less" };
            lines.push(format!(
                "<rect class=\"{class}\" x=\"{:.1}\" y=\"{y}\" width=\"{:.1}\" height=\"16\"/>",
                end.min(axis),
                (end - axis).abs()
            ));
            lines.push(text(end.max(axis) + 6.0, *y, &format!("{ratio:.2}")));
        }
        lines.push(format!("<path class=\"axis\" d=\"M{axis} {}V{bottom}\"/>", TOP - 4));
    }
    lines.join("\n") + "\n</svg>\n"
}

fn text(x: f64, top: usize, text: &str) -> String {
    format!("<text x=\"{x:.1}\" y=\"{}\">{text}</text>", top + 12)
}
