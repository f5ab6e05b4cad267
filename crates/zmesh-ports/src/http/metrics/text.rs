//! The samples of one scrape. `prometheus-client` renders them in the Prometheus text format, or as
//! OpenMetrics if the client requests it.
//!
//! Pure.

use std::fmt;

use hyper::HeaderMap;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{self, DescriptorEncoder, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Registry;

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
            Self::Prometheus => encoding::prometheus_text::CONTENT_TYPE,
        }
    }
}

/// The label names and values of a sample.
pub(super) type SampleLabels<'a> = &'a [(&'a str, &'a str)];

/// The metrics of one scrape, in the order in which they were added.
#[derive(Debug)]
pub(super) struct MetricsText {
    format: Format,
    families: Vec<MetricFamily>,
}

/// One metric, and its samples with their labels.
#[derive(Debug)]
struct MetricFamily {
    name: &'static str,
    help: &'static str,
    kind: MetricType,
    samples: Vec<(Vec<(String, String)>, MetricSample)>,
}

/// Adds the samples of one metric.
#[derive(Debug)]
pub(super) struct Metric<'a>(&'a mut MetricFamily);

#[derive(Debug)]
enum MetricSample {
    Durations(Box<Durations>),
    Number(Number),
}

impl MetricsText {
    pub(super) const fn new(format: Format) -> Self {
        Self { format, families: Vec::new() }
    }

    /// Adds a counter, which only increases and resets on restart. Its name ends with `_total`.
    pub(super) fn counter(&mut self, name: &'static str, help: &'static str) -> Metric<'_> {
        // The encoder appends the suffix where its format wants it.
        self.add(name.trim_end_matches("_total"), help, MetricType::Counter)
    }

    pub(super) fn gauge(&mut self, name: &'static str, help: &'static str) -> Metric<'_> {
        self.add(name, help, MetricType::Gauge)
    }

    pub(super) fn histogram(&mut self, name: &'static str, help: &'static str) -> Metric<'_> {
        self.add(name, help, MetricType::Histogram)
    }

    /// Returns the rendered text.
    pub(super) fn finish(self) -> String {
        let format = self.format;
        let mut registry = Registry::default();
        registry.register_collector(Box::new(self));
        let mut text = String::new();
        let written = match format {
            Format::OpenMetrics => encoding::text::encode(&mut text, &registry),
            Format::Prometheus => encoding::prometheus_text::encode(&mut text, &registry),
        };
        written.expect("a string accepts every write");
        text
    }

    fn add(&mut self, name: &'static str, help: &'static str, kind: MetricType) -> Metric<'_> {
        self.families.push(MetricFamily { name, help, kind, samples: Vec::new() });
        Metric(self.families.last_mut().expect("it was just added"))
    }
}

impl Collector for MetricsText {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        for MetricFamily { name, help, kind, samples } in &self.families {
            let mut metric = encoder.encode_descriptor(name, help, None, *kind)?;
            for (labels, sample) in samples {
                sample.encode(*kind, metric.encode_family(labels)?)?;
            }
        }
        Ok(())
    }
}

impl Metric<'_> {
    /// Adds a sample without labels.
    pub(super) fn value(&mut self, value: impl Into<Number>) {
        self.with(&[], value);
    }

    /// Adds a sample with labels.
    pub(super) fn with(&mut self, labels: SampleLabels<'_>, value: impl Into<Number>) {
        self.add(labels, MetricSample::Number(value.into()));
    }

    /// Adds one histogram of recorded durations.
    pub(super) fn durations(&mut self, labels: SampleLabels<'_>, found: &Durations) {
        self.add(labels, MetricSample::Durations(Box::new(*found)));
    }

    fn add(&mut self, labels: SampleLabels<'_>, sample: MetricSample) {
        let labels = labels.iter().map(|&(name, value)| (name.to_owned(), value.to_owned()));
        self.0.samples.push((labels.collect(), sample));
    }
}

impl MetricSample {
    fn encode(&self, kind: MetricType, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        let is_counter = kind == MetricType::Counter;
        match self {
            Self::Durations(found) => {
                let limits = histogram::LIMITS.into_iter().chain([f64::INFINITY]);
                let buckets = Vec::from_iter(limits.zip(found.counts));
                let count = found.counts.iter().sum();
                encoder.encode_histogram::<NoLabelSet>(found.sum, count, &buckets, None)
            }
            Self::Number(Number::Real(value)) if is_counter => {
                encoder.encode_counter::<NoLabelSet, _, f64>(value, None)
            }
            Self::Number(Number::Whole(value)) if is_counter => {
                encoder.encode_counter::<NoLabelSet, _, f64>(value, None)
            }
            Self::Number(Number::Real(value)) => encoder.encode_gauge(value),
            Self::Number(Number::Whole(value)) => encoder.encode_gauge(value),
        }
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

    /// Alert rules and dashboards name these series.
    #[test]
    fn series_have_their_names_and_labels_in_both_formats() {
        for format in [Format::OpenMetrics, Format::Prometheus] {
            let mut found = Durations { sum: 30.0, ..Durations::default() };
            found.counts[0] = 1;
            found.counts[histogram::LIMITS.len()] = 2;
            let mut text = MetricsText::new(format);
            text.counter("a_drops_total", "Dropped.").with(&[("cause", "a\"b")], 7_u64);
            text.gauge("a_full", "Whether it is full.").value(true);
            text.histogram("a_seconds", "Time.").durations(&[], &found);
            let text = text.finish();
            for series in [
                r#"a_drops_total{cause="a\"b"} 7"#,
                "a_full 1",
                r#"a_seconds_bucket{le="0.25"} 1"#,
                r#"a_seconds_bucket{le="+Inf"} 3"#,
                "a_seconds_count 3",
            ] {
                assert!(text.lines().any(|line| line == series), "{series} is not in {text}");
            }
        }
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
