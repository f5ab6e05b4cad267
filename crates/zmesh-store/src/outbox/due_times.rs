//! Shell: The due times of a periodic job, in milliseconds since the Unix epoch.
//!
//! Members of different releases may have different rules for a time zone. So only queries and the
//! leader use this, and commands carry its results.

use croner::Cron;
use croner::parser::{CronParser, FixedTimeRule, Year};
use jiff::Timestamp;
use jiff::tz::{TimeZone, TimeZoneDatabase};

use crate::kv::command::schedules::Timing;

/// From about the time that a run takes to commit, to ten years.
const INTERVALS: std::ops::RangeInclusive<u64> = 100..=3_660 * 86_400_000;
/// Enough to list every value of every field.
const TEXT_BYTES_MAX: usize = 1_024;
const FIELDS: [&str; 6] =
    ["second", "minute", "hour", "day of the month", "month", "day of the week"];
/// A clock that is this far behind the last due time has been corrected, and is not waited for.
const CORRECTION_MS: u64 = 60_000;

#[derive(Debug)]
pub enum DueTimes {
    Cron(Box<Cron>, TimeZone),
    Every(u64),
}

impl DueTimes {
    /// Parses a timing. The error says where its mistake is.
    pub fn new(timing: &Timing) -> Result<Self, String> {
        match timing {
            Timing::Cron { expression, zone }
                if expression.len() + zone.len() <= TEXT_BYTES_MAX =>
            {
                let cron = parse(expression).map_err(|error| locate(expression, &error))?;
                let unknown = || {
                    format!("unknown time zone {zone:?}: use a name such as Europe/Berlin or UTC")
                };
                Ok(Self::Cron(cron.into(), time_zone(zone).ok_or_else(unknown)?))
            }
            Timing::Every { millis } if INTERVALS.contains(millis) => Ok(Self::Every(*millis)),
            Timing::Every { .. } => Err("an interval is from 100 ms to ten years".to_owned()),
            Timing::Cron { .. } | _ => {
                Err(format!("a cron expression has at most {TEXT_BYTES_MAX} bytes"))
            }
        }
    }

    /// Says what is wrong with a timing that is declared `now`.
    pub fn mistake(timing: &Timing, now: u64) -> Option<String> {
        Self::new(timing)
            .and_then(|it| it.after(now).ok_or_else(|| format!("{timing} is never due")))
            .err()
    }

    /// The due time after `time`, which for an interval is a due time itself.
    pub fn after(&self, time: u64) -> Option<u64> {
        let (cron, zone) = match self {
            Self::Cron(cron, zone) => (cron, zone),
            Self::Every(millis) => return time.checked_add(*millis),
        };
        let second = Timestamp::from_millisecond((time - time % 1_000).try_into().ok()?).ok()?;
        let next =
            cron.find_next_occurrence(&second.to_zoned_datetime(zone.clone()), false).ok()?;
        next.timestamp().as_millisecond().try_into().ok().filter(|next| *next > time)
    }

    /// The next due time of a schedule that has handled all up to `through`.
    pub fn next(&self, through: u64, now: u64) -> Option<u64> {
        self.after(self.corrected(through, now))
    }

    /// Moves `through` back to `now` if the clock was set back past several due times.
    pub fn corrected(&self, through: u64, now: u64) -> u64 {
        let is_corrected = through.saturating_sub(now) > CORRECTION_MS
            && self.after(now).is_some_and(|it| it < through);
        if is_corrected { now } else { through }
    }
}

/// Looks up a zone in the bundled rules, which all members of a release share. The files of the
/// machine serve only for its own names, such as `localtime`, which a stored schedule may have.
pub fn time_zone(name: &str) -> Option<TimeZone> {
    TimeZoneDatabase::bundled().get(name).or_else(|_| TimeZone::get(name)).ok()
}

/// As in Vixie cron, a job at fixed times runs once on a day that skips or repeats them.
fn parse(expression: &str) -> Result<Cron, String> {
    let parser = CronParser::builder().year(Year::Disallowed).sloppy_ranges(true);
    parser
        .fixed_time_rule(FixedTimeRule::NoWildcard)
        .build()
        .parse(expression)
        .map_err(|it| it.to_string())
}

/// The parser does not name the field, so each is tried among wildcards.
fn locate(expression: &str, error: &str) -> String {
    let fields = Vec::from_iter(expression.split_whitespace());
    let in_field = |(at, field): (usize, &&str)| {
        let mut alone = vec!["*"; fields.len()];
        alone[at] = field;
        let error = parse(&alone.join(" ")).err()?;
        let name = FIELDS[at + FIELDS.len() - fields.len()];
        Some(format!("{field:?} in field {} ({name}): {error}", at + 1))
    };
    let mistake = match fields.len() {
        5 | 6 => fields.iter().enumerate().find_map(in_field).unwrap_or_else(|| error.to_owned()),
        count => format!(
            "it needs 5 fields ({}), or 6 with the second first, but has {count}",
            FIELDS[1..].join(", ")
        ),
    };
    format!("invalid cron expression {expression:?}: {}", mistake.trim_end_matches('.'))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn millis(time: &str) -> u64 {
        time.parse::<Timestamp>().unwrap().as_millisecond().try_into().unwrap()
    }

    fn times(expression: &str, zone: &str, from: u64, count: usize) -> Vec<u64> {
        let times = DueTimes::new(&Timing::cron(expression, zone)).unwrap();
        std::iter::successors(times.after(from), |it| times.after(*it)).take(count).collect()
    }

    #[test]
    fn fixed_time_runs_once_when_it_is_skipped_or_repeated() {
        for (from, expected) in [
            ("2027-03-27T12:00Z", ["2027-03-28T01:00Z", "2027-03-29T00:30Z"]),
            ("2027-10-30T12:00Z", ["2027-10-31T00:30Z", "2027-11-01T01:30Z"]),
        ] {
            assert_eq!(times("30 2 * * *", "Europe/Berlin", millis(from), 2), expected.map(millis));
        }
    }

    #[test]
    fn due_times_equal_those_of_croniter() {
        for line in include_str!("due_times/croniter.txt").lines() {
            let [expression, zone, seconds] = Vec::from_iter(line.split('|'))[..] else { panic!() };
            let all =
                Vec::from_iter(seconds.split(' ').map(|it| it.parse::<u64>().unwrap() * 1_000));
            assert_eq!(times(expression, zone, all[0], all.len() - 1), all[1..], "{line}");
        }
    }

    #[test]
    fn mistake_is_located() {
        for (expression, zone, expected) in [
            ("0 25 * * *", "UTC", "\"25\" in field 2 (hour)"),
            ("0 0 0 * foo *", "UTC", "\"foo\" in field 5 (month)"),
            ("* * *", "UTC", "but has 3"),
            ("0 0 30 2 *", "UTC", "is never due"),
            ("@daily", "Berlin", "unknown time zone"),
        ] {
            let mistake = DueTimes::mistake(&Timing::cron(expression, zone), 0).unwrap();
            assert!(mistake.contains(expected), "{mistake}");
        }
    }

    #[test]
    fn corrected_clock_neither_stalls_a_schedule_nor_repeats_its_last_run() {
        let daily = DueTimes::new(&Timing::cron("0 2 * * *", "UTC")).unwrap();
        let next = |through| daily.next(millis(through), millis("2027-01-01T01:50Z"));
        assert_eq!(next("2027-01-01T02:00Z"), Some(millis("2027-01-02T02:00Z")));
        assert_eq!(next("2030-01-01T02:00Z"), Some(millis("2027-01-01T02:00Z")));
    }
}
