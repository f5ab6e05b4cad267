//! The topics and consumer groups as the last survey has found them, with their rates.
//!
//! Pure.

use std::collections::BTreeMap;

use serde::Serialize;
use zmesh_commands::log::jobs::QueueStop;

use super::history::{NamedFigures, SeriesSubject};
use crate::http::consumers::Consumers;
use crate::log::groups::GroupStatus;
use crate::time::Time;

/// All topics by name.
#[derive(Debug, Default)]
pub(in crate::http) struct Lags {
    topics: BTreeMap<String, TopicLags>,
    /// See [`Consumers::unattended`].
    pub(super) unattended: Vec<(String, String, u64)>,
    /// See [`Consumers::ages`].
    pub(super) ages: Vec<(String, String, [Option<u64>; 2])>,
    /// See [`Consumers::stops`].
    pub(super) stops: Vec<(String, QueueStop)>,
    /// Whether some topics or consumer groups are omitted.
    pub(in crate::http) is_cut: bool,
    /// When a survey last had the confirmation of a quorum.
    pub(in crate::http) confirmed: Option<Time>,
    /// The records appended to each topic, and acknowledged by each consumer group.
    counts: LagCounts,
    /// The counts of the last two steps, older first. Rates are measured from the oldest count.
    earlier: [LagCounts; 2],
}

type LagCounts = BTreeMap<SeriesSubject, (Time, u64)>;

/// A topic with its consumer groups.
#[derive(Debug, Serialize)]
pub(in crate::http) struct TopicLags {
    pub(in crate::http) topic: String,
    first: u64,
    end: u64,
    bytes: u64,
    scheduled: u64,
    figures: NamedFigures,
    pub(super) groups: Vec<GroupLag>,
}

/// A consumer group.
#[derive(Debug, Serialize)]
pub(super) struct GroupLag {
    #[serde(flatten)]
    pub(super) status: GroupStatus,
    pub(super) figures: NamedFigures,
}

impl Lags {
    /// Applies the result of a survey.
    pub(super) fn update(&mut self, now: Time, found: Consumers) {
        self.is_cut = found.is_cut;
        self.unattended = found.unattended;
        self.ages = found.ages;
        self.stops = found.stops;
        self.counts.clear();
        self.topics.clear();
        for (name, view) in found.topics {
            self.counts.insert(SeriesSubject::Topic(name.clone()), (now, view.next));
            let topic = TopicLags {
                topic: name.clone(),
                first: view.first,
                end: view.next,
                bytes: view.bytes,
                scheduled: found.scheduled.get(&name).copied().unwrap_or(0),
                figures: NamedFigures::new(),
                groups: Vec::new(),
            };
            self.topics.insert(name, topic);
        }
        for (name, status) in found.groups {
            let Some(topic) = self.topics.get_mut(&name) else { continue };
            let skipped =
                found.lost.get(&(name.clone(), status.name.clone())).map(|it| ("skipped", *it));
            let gauges = [("dead", status.dead), ("lag", status.lag)].into_iter().chain(skipped);
            let figures = gauges.map(|(name, value)| (name.to_owned(), value as f64)).collect();
            let group = GroupLag { status, figures };
            self.counts.insert(group.subject(&name), (now, group.status.counts.acked));
            topic.groups.push(group);
        }
        self.measure();
    }

    /// Ends a step of the history. The rates then cover the time since the previous one.
    pub(super) fn step(&mut self) {
        self.earlier.swap(0, 1);
        self.earlier[1].clone_from(&self.counts);
        self.measure();
    }

    pub(in crate::http) fn topics(&self) -> impl Iterator<Item = &TopicLags> {
        self.topics.values()
    }

    /// Each consumer group with the name of its topic.
    pub(super) fn groups(&self) -> impl Iterator<Item = (&str, &GroupLag)> {
        self.topics().flat_map(|it| it.groups.iter().map(|group| (it.topic.as_str(), group)))
    }

    /// The figures of each consumer group, and then of each topic.
    pub(super) fn figures(&self) -> impl Iterator<Item = (SeriesSubject, &NamedFigures)> {
        let groups = self.groups().map(|(topic, group)| (group.subject(topic), &group.figures));
        groups.chain(self.topics().map(|it| (SeriesSubject::Topic(it.topic.clone()), &it.figures)))
    }

    /// The sums of those figures.
    pub(super) fn totals(&self) -> NamedFigures {
        let mut totals = NamedFigures::new();
        for (name, value) in self.figures().flat_map(|(_, figures)| figures) {
            *totals.entry(name.clone()).or_default() += value;
        }
        totals
    }

    fn measure(&mut self) {
        let rate = |name: &str, subject: &SeriesSubject| {
            let (now, count) = self.counts.get(subject)?;
            let (then, before) = self.earlier.iter().find_map(|counts| counts.get(subject))?;
            let seconds = Some((*now - *then).as_secs_f64()).filter(|seconds| *seconds > 0.0)?;
            Some((name.to_owned(), count.saturating_sub(*before) as f64 / seconds))
        };
        for (name, topic) in &mut self.topics {
            topic.figures.extend(rate("appended", &SeriesSubject::Topic(name.clone())));
            for group in &mut topic.groups {
                let acked = rate("acked", &group.subject(name));
                group.figures.extend(acked);
            }
        }
    }
}

impl GroupLag {
    pub(super) fn subject(&self, topic: &str) -> SeriesSubject {
        SeriesSubject::Group { topic: topic.to_owned(), group: self.status.name.clone() }
    }
}
