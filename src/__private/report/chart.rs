//! Renders line charts of a parameter sweep as SVG that is readable on light and dark backgrounds.
//!
//! Pure, and also used by the benchmarks in `benches`.

use std::io;
use std::ops::Range;

use plotters::coord::Shift;
use plotters::coord::ranged1d::{AsRangedCoord, ValueFormatter};
use plotters::prelude::{
    BindKeyPoints, ChartBuilder, Color, DrawingArea, DrawingAreaErrorKind, FontStyle,
    IntoDrawingArea, IntoFont, IntoLogRange, LineSeries, RGBColor, SVGBackend,
};

const WIDTH: u32 = 960;
const ROW_HEIGHT: u32 = 280;
const GREY: RGBColor = RGBColor(0x76, 0x80, 0x8a);
/// The colours of a chart's lines, in order.
const COLOURS: [RGBColor; 4] = [
    RGBColor(0x09, 0x69, 0xda),
    RGBColor(0xcf, 0x22, 0x2e),
    RGBColor(0x1a, 0x7f, 0x37),
    RGBColor(0xbf, 0x87, 0x00),
];

/// A part of the image.
pub type ChartArea<'a> = DrawingArea<SVGBackend<'a>, Shift>;
/// The result of drawing.
pub type Drawn = Result<(), DrawingAreaErrorKind<io::Error>>;

/// Two charts over the same parameter.
#[derive(Debug)]
pub struct Curve {
    pub title: String,
    /// The name of the swept parameter.
    pub name: String,
    pub left: Chart,
    pub right: Chart,
}

/// Lines over one parameter.
#[derive(Debug)]
pub struct Chart {
    /// Describes the lines, which are blue, red, green and yellow in that order.
    pub legend: String,
    /// Formats the labels of the y axis.
    pub unit: fn(f64) -> String,
    /// The points of each line, as pairs of parameter and value.
    pub lines: Vec<Vec<(f64, f64)>>,
}

/// Renders curves as an SVG image, with logarithmic axes.
pub fn curves(curves: &[Curve]) -> String {
    let titles = Vec::from_iter(curves.iter().map(|curve| curve.title.as_str()));
    svg(&titles, &|row, left, right| {
        let curve = &curves[row];
        curve.left.draw_logarithmic(left, &curve.name, |parameter| parameter.to_string())?;
        curve.right.draw_logarithmic(right, &curve.name, |parameter| parameter.to_string())
    })
}

/// Renders an SVG image with one row for each title. `draw` fills the two halves of a row.
///
/// # Panics
///
/// If `draw` fails, which drawing into memory does not.
pub fn svg(
    titles: &[&str],
    draw: &dyn Fn(usize, &ChartArea<'_>, &ChartArea<'_>) -> Drawn,
) -> String {
    let mut text = String::new();
    let mut render = || -> Drawn {
        let height = titles.iter().map(|_| ROW_HEIGHT).sum();
        let image = SVGBackend::with_string(&mut text, (WIDTH, height)).into_drawing_area();
        let bold = ("sans-serif", 18).into_font().style(FontStyle::Bold).color(&GREY);
        for (row, area) in image.split_evenly((titles.len(), 1)).iter().enumerate() {
            let (left, right) =
                area.titled(titles[row], bold.clone())?.split_horizontally(WIDTH / 2);
            draw(row, &left, &right)?;
        }
        image.present()
    };
    render().expect("a string accepts every write");
    text
}

impl Chart {
    /// Draws with logarithmic axes, and labels the parameters of the first line with `label`.
    ///
    /// # Errors
    ///
    /// Those of the area.
    pub fn draw_logarithmic(
        &self,
        area: &ChartArea<'_>,
        name: &str,
        label: fn(f64) -> String,
    ) -> Drawn {
        // Zero has no logarithm.
        let visible = |&(parameter, value): &(f64, f64)| (parameter.max(1.0), value.max(1.0));
        let lines = self.lines.iter().map(|line| line.iter().map(visible).collect()).collect();
        let chart = Self { legend: self.legend.clone(), unit: self.unit, lines };

        let labelled = chart.lines.first().into_iter().flatten().map(|point| point.0).collect();
        let parameters = chart.extent(|point| point.0);
        let x_axis = parameters.start..parameters.end.max(parameters.start * 2.0);
        let x_axis = x_axis.log_scale().with_key_points(labelled);

        // Only powers of ten get a label, so the axis spans at least two of them.
        let values = chart.extent(|point| point.1);
        let bottom = 10_f64.powf(values.start.log10().floor());
        let top = 10_f64.powf(values.end.log10().floor() + 1.0);
        chart.draw(area, x_axis, (bottom..top).log_scale(), name, label)
    }

    /// Draws with linear axes that start at zero.
    ///
    /// # Errors
    ///
    /// Those of the area.
    pub fn draw_linear(&self, area: &ChartArea<'_>, name: &str) -> Drawn {
        let x_axis = 0.0..self.extent(|point| point.0).end;
        let y_axis = 0.0..self.extent(|point| point.1).end;
        self.draw(area, x_axis, y_axis, name, |parameter| format!("{parameter:.1}"))
    }

    fn draw<X, Y>(
        &self,
        area: &ChartArea<'_>,
        x_axis: X,
        y_axis: Y,
        name: &str,
        label: fn(f64) -> String,
    ) -> Drawn
    where
        X: AsRangedCoord<Value = f64, CoordDescType: ValueFormatter<f64>>,
        Y: AsRangedCoord<Value = f64, CoordDescType: ValueFormatter<f64>>,
    {
        let font = ("sans-serif", 15).into_font().color(&GREY);
        let mut chart = ChartBuilder::on(area)
            .caption(&self.legend, font.clone())
            .margin(10)
            .margin_right(25)
            .x_label_area_size(35)
            .y_label_area_size(75)
            .build_cartesian_2d(x_axis, y_axis)?;
        chart
            .configure_mesh()
            .disable_mesh()
            .axis_style(GREY)
            .label_style(font)
            .x_desc(name)
            .x_label_formatter(&|parameter| label(*parameter))
            .y_labels(6)
            .y_label_formatter(&|value| (self.unit)(*value))
            .draw()?;
        for (line, colour) in self.lines.iter().zip(COLOURS) {
            chart.draw_series(LineSeries::new(line.iter().copied(), colour.stroke_width(2)))?;
        }
        Ok(())
    }

    /// Returns the lowest and the highest coordinate of all points. The highest is at least 1.
    fn extent(&self, coordinate: fn(&(f64, f64)) -> f64) -> Range<f64> {
        let coordinates = self.lines.iter().flatten().map(coordinate);
        let highest = coordinates.clone().fold(1.0, f64::max);
        coordinates.fold(highest, f64::min)..highest
    }
}

pub fn unit(us: f64) -> String {
    match us {
        us if us >= 1e6 => format!("{:.0} s", us / 1e6),
        us if us >= 1e3 => format!("{:.0} ms", us / 1e3),
        us => format!("{us:.0} us"),
    }
}
