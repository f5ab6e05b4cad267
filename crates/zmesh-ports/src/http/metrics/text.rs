//! Renders metrics in the Prometheus text format, or as OpenMetrics if the client requests it.
//!
//! The formats differ in counter names and in the terminator. No metrics crate is used, because
//! those crates must own the counters that they render, whereas these values are counted elsewhere.
//!
//! Pure.

use std::fmt::Write;

use hyper::HeaderMap;

use crate::http::request::preferred;
use crate::time::histogram::{self, Durations};

/// An exposition format.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(in crate::http) enum Format {
    OpenMetrics,
    Prometheus,
}

impl Format {
    /// Selects the format from an `Accept` header.
    pub(in crate::http) fn accepted(headers: &HeaderMap) -> Self {
        match preferred(headers, &["application/openmetrics-text", "text/plain"]) {
            Some("text/plain") | None => Self::Prometheus,
            Some(_) => Self::OpenMetrics,
        }
    }

    /// Returns the media type.
    pub(in crate::http) const fn kind(self) -> &'static str {
        match self {
            Self::OpenMetrics => "application/openmetrics-text; version=1.0.0; charset=utf-8",
            Self::Prometheus => "text/plain; version=0.0.4; charset=utf-8",
        }
    }
}

/// The label names and values of a sample.
pub(super) type SampleLabels<'a> = &'a [(&'a str, &'a str)];

/// The output being rendered.
#[derive(Debug)]
pub(super) struct MetricsText {
    format: Format,
    text: String,
}

/// A writer for the samples of one metric.
#[derive(Debug)]
pub(super) struct Metric<'a> {
    text: &'a mut String,
    name: &'static str,
}

impl MetricsText {
    pub(super) fn new(format: Format) -> Self {
        Self { format, text: String::new() }
    }

    /// Starts a counter, which only increases and resets on restart. Its name ends with `_total`.
    pub(super) fn counter(&mut self, name: &'static str, help: &str) -> Metric<'_> {
        let family = match self.format {
            Format::OpenMetrics => name.trim_end_matches("_total"),
            Format::Prometheus => name,
        };
        self.begin(name, family, "counter", help)
    }

    /// Starts a gauge.
    pub(super) fn gauge(&mut self, name: &'static str, help: &str) -> Metric<'_> {
        self.begin(name, name, "gauge", help)
    }

    /// Starts a histogram.
    pub(super) fn histogram(&mut self, name: &'static str, help: &str) -> Metric<'_> {
        self.begin(name, name, "histogram", help)
    }

    /// Returns the rendered text.
    pub(super) fn finish(mut self) -> String {
        if self.format == Format::OpenMetrics {
            self.text.push_str("# EOF\n");
        }
        self.text
    }

    fn begin(&mut self, name: &'static str, family: &str, kind: &str, help: &str) -> Metric<'_> {
        let _infallible = writeln!(self.text, "# HELP {family} {help}\n# TYPE {family} {kind}");
        Metric { text: &mut self.text, name }
    }
}

impl Metric<'_> {
    /// Writes a sample without labels.
    pub(super) fn value(&mut self, value: impl Into<Number>) {
        self.with(&[], value);
    }

    /// Writes a sample with labels.
    pub(super) fn with(&mut self, labels: SampleLabels<'_>, value: impl Into<Number>) {
        self.write("", labels, None, value.into());
    }

    /// Writes one histogram. `limits` holds the buckets' upper bounds in seconds, and `counts` the
    /// count per bucket followed by the overflow count.
    fn buckets(&mut self, labels: SampleLabels<'_>, limits: &[f64], counts: &[u64], sum: f64) {
        let mut all = 0;
        let limits = limits.iter().map(|limit| format!("{limit:?}")).chain(["+Inf".to_owned()]);
        for (limit, count) in limits.zip(counts) {
            all += count;
            self.write("_bucket", labels, Some(&limit), all.into());
        }
        self.write("_sum", labels, None, sum.into());
        self.write("_count", labels, None, all.into());
    }

    /// Writes one histogram of recorded durations.
    pub(super) fn durations(&mut self, labels: SampleLabels<'_>, found: &Durations) {
        self.buckets(labels, &histogram::LIMITS, &found.counts, found.sum);
    }

    fn write(
        &mut self,
        ending: &str,
        labels: SampleLabels<'_>,
        limit: Option<&str>,
        value: Number,
    ) {
        self.text.push_str(self.name);
        self.text.push_str(ending);
        let labels = labels.iter().copied().chain(limit.map(|limit| ("le", limit)));
        for (at, (name, value)) in labels.clone().enumerate() {
            self.text.push(if at == 0 { '{' } else { ',' });
            let value = value.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
            let _infallible = write!(self.text, "{name}=\"{value}\"");
        }
        self.text.push_str(if labels.count() == 0 { " " } else { "} " });
        let _infallible = match value {
            Number::Whole(value) => writeln!(self.text, "{value}"),
            Number::Real(f64::INFINITY) => writeln!(self.text, "+Inf"),
            Number::Real(value) => writeln!(self.text, "{value:?}"),
        };
    }
}

/// The value of a sample.
#[derive(Clone, Copy, Debug)]
pub(super) enum Number {
    Real(f64),
    Whole(u64),
}

impl From<bool> for Number {
    fn from(value: bool) -> Self {
        Self::Whole(u64::from(value))
    }
}

impl From<f64> for Number {
    fn from(value: f64) -> Self {
        Self::Real(value)
    }
}

impl From<u64> for Number {
    fn from(value: u64) -> Self {
        Self::Whole(value)
    }
}

impl From<usize> for Number {
    fn from(value: usize) -> Self {
        Self::Whole(value as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(format: Format) -> String {
        let mut text = MetricsText::new(format);
        text.counter("a_drops_total", "Dropped.").with(&[("cause", "a\"b\\c\nd")], 7_u64);
        text.gauge("a_full", "Whether it is full.").value(true);
        let mut time = text.histogram("a_seconds", "Time.");
        time.buckets(&[("route", "x")], &[0.5, 1.0], &[1, 0, 2], 7.25);
        text.finish()
    }

    #[test]
    fn both_formats_are_as_their_readers_expect() {
        let text = "\
            # HELP a_drops_total Dropped.\n# TYPE a_drops_total counter\n\
            a_drops_total{cause=\"a\\\"b\\\\c\\nd\"} 7\n\
            # HELP a_full Whether it is full.\n# TYPE a_full gauge\na_full 1\n\
            # HELP a_seconds Time.\n# TYPE a_seconds histogram\n\
            a_seconds_bucket{route=\"x\",le=\"0.5\"} 1\n\
            a_seconds_bucket{route=\"x\",le=\"1.0\"} 1\n\
            a_seconds_bucket{route=\"x\",le=\"+Inf\"} 3\n\
            a_seconds_sum{route=\"x\"} 7.25\na_seconds_count{route=\"x\"} 3\n";
        assert_eq!(sample(Format::Prometheus), text);
        let open = text
            .replace("HELP a_drops_total", "HELP a_drops")
            .replace("TYPE a_drops_total", "TYPE a_drops");
        assert_eq!(sample(Format::OpenMetrics), open + "# EOF\n");
    }

    #[test]
    fn format_is_the_one_that_is_accepted() {
        let prometheus =
            "application/openmetrics-text;version=1.0.0,text/plain;version=0.0.4;q=0.5";
        let accepted = |accept: &str| {
            Format::accepted(
                &[(hyper::header::ACCEPT, accept.parse().unwrap())].into_iter().collect(),
            )
        };
        assert_eq!(accepted(prometheus), Format::OpenMetrics);
        assert_eq!(accepted("*/*"), Format::Prometheus);
        assert_eq!(accepted("application/openmetrics-text;q=0"), Format::Prometheus);
        assert_eq!(Format::accepted(&HeaderMap::new()), Format::Prometheus);
    }
}
