//! Renders line charts of a parameter sweep as SVG that is readable on light and dark backgrounds.
//!
//! Pure, and also used by the benchmarks in `benches`.

use std::fmt::Write as _;

const WIDTH: f64 = 960.0;
const HEIGHT: f64 = 260.0;
pub const LEFT: (f64, f64) = (70.0, 440.0);
pub const RIGHT: (f64, f64) = (540.0, 930.0);
pub const TOP: f64 = 40.0;
pub const BOTTOM: f64 = 215.0;
/// The CSS classes of a chart's lines, in order.
const CLASSES: [&str; 4] = ["line", "second", "third", "fourth"];

/// Two charts over the same parameter.
#[derive(Debug)]
pub struct Curve {
    pub title: String,
    /// The name of the swept parameter.
    pub name: String,
    pub left: Chart,
    pub right: Chart,
}

/// Lines over one parameter, with logarithmic axes.
#[derive(Debug)]
pub struct Chart {
    /// Describes the lines, which are blue, red, green and yellow in that order.
    pub legend: String,
    /// Formats the labels of the y axis.
    pub unit: fn(f64) -> String,
    /// The points of each line, as pairs of parameter and value.
    pub lines: Vec<Vec<(f64, f64)>>,
}

/// Renders curves as an SVG image.
pub fn curves(curves: &[Curve]) -> String {
    svg(curves.iter().map(|curve| |out: &mut String| curve.draw(out)))
}

/// Renders vertically stacked rows as an SVG image.
pub fn svg(rows: impl ExactSizeIterator<Item = impl FnOnce(&mut String)>) -> String {
    let height = HEIGHT * rows.len() as f64 + 10.0;
    let mut out = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH} {height}\" \
         font-family=\"sans-serif\" font-size=\"12\">\n<style>\
         text{{fill:#57606a}}.axis{{stroke:#8c959f;fill:none}}.line{{stroke:#0969da;fill:none;\
         stroke-width:2}}.second{{stroke:#cf222e;fill:none;stroke-width:2}}.third{{stroke:#1a7f37;fill:none;stroke-width:2}}.fourth{{stroke:#bf8700;\
         fill:none;stroke-width:2}}.bar{{fill:#0969da}}.bad{{fill:#cf222e}}.title{{font-weight:bold}}\
         @media(prefers-color-scheme:dark){{text{{fill:#adbac7}}}}</style>\n"
    );
    for (number, draw) in rows.enumerate() {
        let _infallible =
            writeln!(out, "<g transform=\"translate(0 {})\">", HEIGHT * number as f64);
        draw(&mut out);
        out.push_str("</g>\n");
    }
    out.push_str("</svg>\n");
    out
}

impl Curve {
    fn draw(&self, out: &mut String) {
        frame(out, &self.title);
        self.left.draw(out, LEFT.0, LEFT.1, &self.name);
        self.right.draw(out, RIGHT.0, RIGHT.1, &self.name);
    }
}

impl Chart {
    fn draw(&self, out: &mut String, from: f64, to: f64, name: &str) {
        let points = || self.lines.iter().flatten();
        let x_scale = Scale::of(points().map(|(parameter, _)| *parameter));
        let y_scale = Scale::of(points().map(|(_, value)| *value));
        let x = |parameter: f64| from + x_scale.share(parameter) * (to - from);
        let y = |value: f64| BOTTOM - y_scale.share(value) * (BOTTOM - TOP);
        for (line, class) in self.lines.iter().zip(CLASSES) {
            let place =
                |(parameter, value): &(f64, f64)| format!("{:.1},{:.1}", x(*parameter), y(*value));
            let places = line.iter().map(place).collect::<Vec<_>>().join(" ");
            let _infallible = writeln!(out, "<polyline class=\"{class}\" points=\"{places}\"/>");
        }
        for (parameter, _) in self.lines.first().into_iter().flatten() {
            text(out, (x(*parameter) - 6.0, BOTTOM + 16.0), "", &format!("{parameter}"));
        }
        y_scale.label(out, from - 62.0, self.unit);
        text(out, (from + 8.0, TOP + 4.0), "", &escape(&self.legend));
        text(out, (f64::midpoint(from, to), BOTTOM + 32.0), "", &escape(name));
    }
}

/// A logarithmic scale between two powers of ten.
#[derive(Debug)]
pub struct Scale {
    low: f64,
    high: f64,
}

impl Scale {
    pub fn of(values: impl Iterator<Item = f64>) -> Self {
        let logs = values.map(|value| value.max(1.0).log10());
        let (low, high) = logs.fold((f64::INFINITY, 0.0), |(low, high): (f64, f64), value| {
            (low.min(value), high.max(value))
        });
        let low = if low.is_finite() { low.floor() } else { 0.0 };
        Self { low, high: high.ceil().max(low + 1.0) }
    }

    /// Returns the position of a value on the scale, from 0 to 1.
    pub fn share(&self, value: f64) -> f64 {
        (value.max(1.0).log10() - self.low) / (self.high - self.low)
    }

    /// Draws the powers of ten as labels on the y axis.
    pub fn label(&self, out: &mut String, x: f64, format: impl Fn(f64) -> String) {
        let mut power = self.low;
        while power <= self.high {
            let value = 10_f64.powf(power);
            let y = BOTTOM - self.share(value) * (BOTTOM - TOP) + 4.0;
            text(out, (x, y), "", &format(value));
            power += 1.0;
        }
    }
}

/// Draws the title and axes of one row of two charts.
pub fn frame(out: &mut String, title: &str) {
    text(out, (LEFT.0, 20.0), "title", &escape(title));
    for (from, to) in [LEFT, RIGHT] {
        let _infallible = writeln!(out, "<path class=\"axis\" d=\"M{from} {TOP}V{BOTTOM}H{to}\"/>");
    }
}

pub fn text(out: &mut String, (x, y): (f64, f64), class: &str, text: &str) {
    let _infallible =
        writeln!(out, "<text class=\"{class}\" x=\"{x:.1}\" y=\"{y:.1}\">{text}</text>");
}

pub fn unit(us: f64) -> String {
    match us {
        us if us >= 1e6 => format!("{:.0} s", us / 1e6),
        us if us >= 1e3 => format!("{:.0} ms", us / 1e3),
        us => format!("{us:.0} us"),
    }
}

pub fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}
