//! The last hour of every figure, for graphs and for warnings about trends.
//!
//! Pure. Invariant: there are at most [`CONSOLE_SERIES`] series of [`POINTS`] points: 12 MB.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use zmesh_base::SmallMap;
use zmesh_base::limit::CONSOLE_SERIES;

use crate::time::Time;

/// The time between two points.
pub(in crate::http) const STEP: Duration = Duration::from_secs(10);
/// The number of points in a series.
const POINTS: usize = 360;

/// Rates, gauges and latencies by name. Rates are per second, and latencies in seconds.
pub(super) type NamedFigures = SmallMap<String, f64>;

/// What a series describes.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(in crate::http) enum SeriesSubject {
    Mesh,
    Node(String),
    Topic(String),
    Group { topic: String, group: String },
}

/// The points of each figure, oldest first. All series end at the current step; a gap is NaN.
#[derive(Debug, Default)]
pub(in crate::http) struct FigureHistory {
    series: BTreeMap<SeriesSubject, SmallMap<String, VecDeque<f32>>>,
    count: usize,
    step: u64,
}

/// The known points of a recent period: seconds before the current step (negative), and value.
#[derive(Debug)]
pub(super) struct RecentPoints(Vec<(f64, f64)>);

impl FigureHistory {
    /// Returns when the step after that of `now` begins.
    pub(super) fn next_step(now: Time) -> Time {
        Time::from_start(Duration::from_secs((step_of(now) + 1) * STEP.as_secs()))
    }

    /// Moves to the step of `now`, and forgets the series that have no point left.
    pub(super) fn advance(&mut self, now: Time) {
        let steps = usize::try_from(step_of(now).saturating_sub(self.step)).unwrap_or(POINTS);
        self.step = step_of(now);
        for series in self.series.values_mut() {
            series.retain(|_, points| {
                points.drain(..(points.len() + steps.min(POINTS)).saturating_sub(POINTS));
                points.extend(std::iter::repeat_n(f32::NAN, steps.min(POINTS)));
                points.iter().any(|point| !point.is_nan())
            });
        }
        self.series.retain(|_, series| !series.is_empty());
        self.count = self.series.values().map(|series| series.len()).sum();
    }

    /// Sets the points of the current step.
    pub(super) fn record(&mut self, subject: &SeriesSubject, figures: &NamedFigures) {
        for (name, value) in figures {
            let known = self.series.get_mut(subject).and_then(|series| series.get_mut(name));
            #[expect(clippy::cast_possible_truncation, reason = "a graph needs few digits")]
            let value = *value as f32;
            if let Some(last) = known.and_then(VecDeque::back_mut) {
                *last = value;
            } else if self.count < CONSOLE_SERIES {
                let mut points = VecDeque::with_capacity(POINTS);
                points.push_back(value);
                self.series.entry(subject.clone()).or_default().insert(name.clone(), points);
                self.count += 1;
            }
        }
    }

    /// Returns the series of a subject by name.
    pub(in crate::http) fn of(
        &self,
        subject: &SeriesSubject,
    ) -> Option<&SmallMap<String, VecDeque<f32>>> {
        self.series.get(subject)
    }

    /// Returns when the current step began.
    pub(in crate::http) fn end(&self) -> Time {
        Time::from_start(Duration::from_secs(self.step * STEP.as_secs()))
    }

    /// Returns the last `minutes` of a series.
    pub(super) fn window(&self, subject: &SeriesSubject, name: &str, minutes: u32) -> RecentPoints {
        let points = self.of(subject).and_then(|series| series.get(name)).into_iter().flatten();
        let ages = (0_u32..).map(|steps| f64::from(steps) * STEP.as_secs_f64());
        let recent = ages.zip(points.rev()).take_while(|(age, _)| *age <= f64::from(minutes * 60));
        let known = recent.filter(|(_, point)| !point.is_nan());
        RecentPoints(known.map(|(age, point)| (-age, f64::from(*point))).collect())
    }
}

impl RecentPoints {
    pub(super) fn oldest(&self) -> Option<f64> {
        self.0.last().map(|(_, value)| *value)
    }

    /// The seconds since the oldest point.
    pub(super) fn seconds(&self) -> f64 {
        self.0.last().map_or(0.0, |(time, _)| -time)
    }

    /// The mean of the points; 0 if there are none.
    pub(super) fn mean(&self) -> f64 {
        self.0.iter().map(|(_, value)| value).sum::<f64>() / self.0.len().max(1) as f64
    }

    /// The change per second, by linear regression as in Prometheus; 0 without two points.
    pub(super) fn slope(&self) -> f64 {
        let Some(base) = self.oldest().filter(|_| self.0.len() > 1) else { return 0.0 };
        let middle = self.0.iter().map(|(time, _)| time).sum::<f64>() / self.0.len() as f64;
        // Relative to `base`, a constant series has no rounding errors.
        let covariance: f64 = self.0.iter().map(|(x, y)| (x - middle) * (y - base)).sum();
        covariance / self.0.iter().map(|(x, _)| (x - middle).powi(2)).sum::<f64>()
    }
}

fn step_of(time: Time) -> u64 {
    time.since_start().as_secs() / STEP.as_secs()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(history: &mut FigureHistory, step: u32, value: f64) {
        history.advance(Time::from_start(STEP * step));
        history.record(&SeriesSubject::Mesh, &[("lag".to_owned(), value)].into());
    }

    #[test]
    fn an_hour_is_kept_with_its_gaps_and_then_forgotten() {
        let mut history = FigureHistory::default();
        for step in (0..1_000).filter(|step| *step != 998) {
            record(&mut history, step, step.into());
        }
        let points = &history.of(&SeriesSubject::Mesh).unwrap()[&"lag".to_owned()];
        assert_eq!((points.len(), points[0], points[359]), (POINTS, 640.0, 999.0));
        assert!(points[358].is_nan());
        let window = history.window(&SeriesSubject::Mesh, "lag", 1);
        assert_eq!((window.oldest(), window.seconds()), (Some(993.0), 60.0));
        assert!((window.slope() - 0.1).abs() < 1e-9);
        history.advance(Time::from_start(STEP * 5_000));
        assert!(history.series.is_empty() && history.count == 0);
    }

    #[test]
    fn a_full_history_continues_its_series_and_accepts_no_others() {
        let mut history = FigureHistory::default();
        record(&mut history, 0, 1.0);
        let many = (0..2 * CONSOLE_SERIES).map(|it| (it.to_string(), 0.0)).collect();
        history.record(&SeriesSubject::Node("a".to_owned()), &many);
        record(&mut history, 1, 2.0);
        assert_eq!(history.count, CONSOLE_SERIES);
        assert_eq!(history.of(&SeriesSubject::Mesh).unwrap()[&"lag".to_owned()], [1.0, 2.0]);
    }
}
