//! Topic options.
//!
//! Pure. Options are validated by the client, and again by every replica when the command is
//! applied.

use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use zmesh_base::internals;

use super::record::RECORD_BYTES_MAX;

/// The minimum retention age.
pub const AGE_MIN: Duration = Duration::from_secs(1);
/// The maximum retention age.
pub const AGE_MAX: Duration = Duration::from_secs(100 * 365 * 24 * 3600);

/// The retention policy and limits of a topic. Without limits, records are retained until the topic
/// is trimmed with `Topic::trim`.
///
/// Size and count limits are enforced on the next append, and the age limit shortly after it is
/// reached. Records are never removed early. They are removed in whole index intervals: a few KiB,
/// or one batch if that is larger. With several limits, the first one reached applies.
#[derive(Clone, Copy, Debug, Eq, PartialEq, serde::Serialize)]
pub struct TopicOptions {
    /// The minimum time to retain records [default: forever; from 1 s to 100 years, in whole
    /// seconds]. Age is counted in steps of up to 10 s, only while there is a leader, and
    /// independently of the wall clock. A record may be removed late, but never early.
    pub age: Option<Duration>,
    /// Retain at least this many bytes of the newest records [default: all; at least 1].
    pub bytes: Option<u64>,
    /// Retain exactly this many of the newest records [default: all; at least 1].
    pub records: Option<u64>,
    /// Enables key compaction [default: off], which requires every record to have a key. The other
    /// limits still apply.
    pub compaction: Option<Compaction>,
    /// The maximum size of a record's key and value [default: 1 MiB; up to 8 MiB minus 1 KiB].
    pub record_bytes_max: u32,
}

/// Options for key compaction, which drops records superseded by a later record with the same key,
/// as in Kafka's compacted topics.
///
/// The leader compacts periodically, in rounds. The latest record of each key is retained with its
/// offset and timestamp, so reading from any offset to the end yields the latest value of every key
/// written since. Dropped records leave offset gaps, which readers skip. A record with an empty
/// value is a tombstone: it marks its key as deleted and is itself dropped after a delay. The
/// newest few KiB of a topic, or the newest batch if that is larger, are not compacted.
#[derive(Clone, Copy, Debug, Eq, PartialEq, serde::Serialize)]
pub struct Compaction {
    /// The minimum age before a record is compacted [default: 0; in whole seconds, up to 100 years;
    /// measured like [`TopicOptions::age`]]. Readers that lag by less see every record.
    pub after: Duration,
    /// The minimum time to retain tombstones [default: 24 h; same range and measurement as
    /// `after`]. Readers that lag by less see the deletion; others may keep the key's last value.
    pub tombstones_for: Duration,
    /// A round starts when this percentage of the topic's bytes is uncompacted and old enough
    /// [default: 50; 1 to 100]. Each round rewrites all surviving records, so higher values rewrite
    /// less but use more space.
    pub dirty_percent: u8,
}

impl Default for Compaction {
    fn default() -> Self {
        let day = Duration::from_secs(24 * 3600);
        Self { after: Duration::ZERO, tombstones_for: day, dirty_percent: 50 }
    }
}

/// An option is out of range, or the encoded options are malformed.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[error("a topic option is out of range")]
pub struct InvalidOptions;

impl Default for TopicOptions {
    fn default() -> Self {
        Self {
            age: None,
            bytes: None,
            records: None,
            compaction: None,
            record_bytes_max: 1024 * 1024,
        }
    }
}

#[internals]
impl TopicOptions {
    /// Checks that every option is in range.
    ///
    /// # Errors
    ///
    /// [`InvalidOptions`].
    pub fn check(&self) -> Result<(), InvalidOptions> {
        let age = self
            .age
            .is_none_or(|age| (AGE_MIN..=AGE_MAX).contains(&age) && age.subsec_nanos() == 0);
        let counts = [self.bytes, self.records].into_iter().flatten().all(|count| count > 0);
        let record = usize::try_from(self.record_bytes_max).unwrap_or(usize::MAX);
        let record = (1..=RECORD_BYTES_MAX).contains(&record);
        let compaction = self.compaction.is_none_or(|compaction| compaction.is_valid());
        if age && counts && record && compaction { Ok(()) } else { Err(InvalidOptions) }
    }

    /// The age in seconds.
    #[internal]
    pub(crate) fn age_seconds(&self) -> Option<u32> {
        self.age.map(seconds)
    }

    /// The shortest duration that the replicated clock must measure for this topic, in seconds.
    #[internal]
    pub(crate) fn shortest_seconds(&self) -> Option<u32> {
        let of_compaction = self.compaction.map(|it| [it.after, it.tombstones_for]);
        let counted = of_compaction.into_iter().flatten().filter(|time| !time.is_zero());
        counted.chain(self.age).map(seconds).min()
    }

    /// Encodes the options as `age s u64 | bytes u64 | records u64 | record bytes max u32 | dirty
    /// percent u8 | after s u64 | tombstones for s u64`. An absent limit is encoded as 0, as are
    /// the last three fields if compaction is off.
    #[internal]
    pub(crate) fn put(&self, out: &mut BytesMut) {
        out.put_u64_le(self.age.map_or(0, |age| age.as_secs()));
        out.put_u64_le(self.bytes.unwrap_or(0));
        out.put_u64_le(self.records.unwrap_or(0));
        out.put_u32_le(self.record_bytes_max);
        out.put_u8(self.compaction.map_or(0, |compaction| compaction.dirty_percent));
        out.put_u64_le(self.compaction.map_or(0, |compaction| compaction.after.as_secs()));
        out.put_u64_le(self.compaction.map_or(0, |compaction| compaction.tombstones_for.as_secs()));
    }

    #[internal]
    pub(crate) fn take(input: &mut Bytes) -> Result<Self, InvalidOptions> {
        let mut limit = || input.try_get_u64_le().map_err(|_| InvalidOptions);
        let age = limit()?;
        let bytes = limit()?;
        let records = limit()?;
        let some = |limit: u64| (limit > 0).then_some(limit);
        let record_bytes_max = input.try_get_u32_le().map_err(|_| InvalidOptions)?;
        let options = Self {
            age: some(age).map(Duration::from_secs),
            bytes: some(bytes),
            records: some(records),
            compaction: Compaction::take(input)?,
            record_bytes_max,
        };
        options.check()?;
        Ok(options)
    }
}

impl Compaction {
    fn is_valid(self) -> bool {
        let is_time = |time: Duration| time <= AGE_MAX && time.subsec_nanos() == 0;
        is_time(self.after)
            && is_time(self.tombstones_for)
            && (1..=100).contains(&self.dirty_percent)
    }

    fn take(input: &mut Bytes) -> Result<Option<Self>, InvalidOptions> {
        // Options written before compaction was introduced end here.
        if input.is_empty() {
            return Ok(None);
        }
        let dirty_percent = input.try_get_u8().map_err(|_| InvalidOptions)?;
        let mut time = || input.try_get_u64_le().map_err(|_| InvalidOptions);
        let after = time()?;
        let tombstones_for = time()?;
        if (dirty_percent, after, tombstones_for) == (0, 0, 0) {
            return Ok(None);
        }
        let [after, tombstones_for] = [after, tombstones_for].map(Duration::from_secs);
        Ok(Some(Self { after, tombstones_for, dirty_percent }))
    }
}

/// Converts to whole seconds, the unit of the replicated clock.
pub fn seconds(time: Duration) -> u32 {
    u32::try_from(time.as_secs()).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The encoded size of options written before compaction was introduced.
    const BEFORE_COMPACTION: usize = 28;

    /// Checks both sides of each limit, because accepted values are replicated permanently.
    #[test]
    fn options_are_checked_on_both_sides() {
        let good = TopicOptions::default();
        let most = u32::try_from(RECORD_BYTES_MAX).unwrap();
        let default = Compaction::default();
        let compacted = |compaction| TopicOptions { compaction: Some(compaction), ..good };
        for options in [
            good,
            TopicOptions { age: Some(AGE_MIN), bytes: Some(1), records: Some(1), ..good },
            TopicOptions { age: Some(AGE_MAX), record_bytes_max: most, ..good },
            TopicOptions { record_bytes_max: 1, ..good },
            compacted(Compaction::default()),
            compacted(Compaction { dirty_percent: 1, tombstones_for: Duration::ZERO, ..default }),
            compacted(Compaction { dirty_percent: 100, after: AGE_MAX, ..default }),
        ] {
            assert_eq!(options.check(), Ok(()), "{options:?}");
            let mut out = BytesMut::new();
            options.put(&mut out);
            let bytes = out.freeze();
            assert_eq!(TopicOptions::take(&mut bytes.clone()), Ok(options));
            for cut in (0..bytes.len()).filter(|cut| *cut != BEFORE_COMPACTION) {
                assert!(TopicOptions::take(&mut bytes.slice(..cut)).is_err(), "cut at {cut}");
            }
            let before = TopicOptions::take(&mut bytes.slice(..BEFORE_COMPACTION));
            assert_eq!(before, Ok(TopicOptions { compaction: None, ..options }));
        }
        for options in [
            TopicOptions { age: Some(Duration::from_millis(1500)), ..good },
            TopicOptions { age: Some(Duration::ZERO), ..good },
            TopicOptions { age: Some(AGE_MAX + AGE_MIN), ..good },
            TopicOptions { bytes: Some(0), ..good },
            TopicOptions { records: Some(0), ..good },
            TopicOptions { record_bytes_max: 0, ..good },
            TopicOptions { record_bytes_max: most + 1, ..good },
            compacted(Compaction { dirty_percent: 0, ..default }),
            compacted(Compaction { dirty_percent: 101, ..default }),
            compacted(Compaction { after: Duration::from_millis(1), ..default }),
            compacted(Compaction { tombstones_for: AGE_MAX + AGE_MIN, ..default }),
        ] {
            assert_eq!(options.check(), Err(InvalidOptions), "{options:?}");
        }
    }
}
