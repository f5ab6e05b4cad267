//! Puts a large envelope together from the [parts](crate::protocol::part) in which it arrives.
//!
//! One link has at most one unfinished envelope: parts of one follow each other, though other frames may come in
//! between.
//!
//! Pure: time enters as `now`.

use std::time::Duration;

use bytes::Bytes;

use crate::protocol::part::Part;
use crate::time::Time;

/// The unfinished envelope of a link.
#[derive(Debug, Default)]
pub(crate) struct Assembly {
    total: usize,
    /// Where the next part begins.
    next: usize,
    /// What has come; nothing if the envelope is refused.
    kept: Option<Vec<u8>>,
    /// When the sender was last told that we live.
    told: Time,
}

/// What a part means.
#[derive(Debug, Eq, PartialEq)]
#[doc(hidden)]
pub enum Added {
    /// The envelope is complete.
    Whole(Bytes),
    /// More has to come, or it belongs to an envelope that was refused.
    More,
    /// There is no room for the envelope, which begins with these bytes.
    Refused(Bytes),
    /// The part does not follow the one before.
    Misplaced,
}

impl Assembly {
    /// Takes the next part. If it does not fit, the whole envelope is refused.
    pub(crate) fn add(&mut self, now: Time, part: &Part, fits: bool) -> Added {
        if part.at == 0 {
            *self = Self { total: part.total, next: 0, kept: Some(Vec::new()), told: now };
        } else if (part.at, part.total) != (self.next, self.total) {
            *self = Self::default();
            return Added::Misplaced;
        }
        self.next = part.end();
        if !fits && let Some(kept) = self.kept.take() {
            let begin = if kept.is_empty() { part.bytes.clone() } else { kept.into() };
            return Added::Refused(begin);
        }
        let Some(kept) = &mut self.kept else { return Added::More };
        if kept.capacity() - kept.len() < part.bytes.len() {
            // Memory grows with what has come, not with what the sender has announced, and not beyond that.
            kept.reserve_exact((part.total - kept.len()).min(kept.len().max(part.bytes.len())));
        }
        kept.extend_from_slice(&part.bytes);
        match part.is_last() {
            true => Added::Whole(std::mem::take(self).kept.unwrap_or_default().into()),
            false => Added::More,
        }
    }

    /// Whether it is time to tell the sender that we live, after so long.
    pub(crate) fn is_due(&mut self, now: Time, after: Duration) -> bool {
        let is_due = now.saturating_since(self.told) >= after;
        if is_due {
            self.told = now;
        }
        is_due
    }

    /// Bytes that it keeps.
    pub(crate) fn bytes(&self) -> usize {
        self.kept.as_ref().map_or(0, Vec::len)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::part::PART_BYTES_MAX;

    fn at(seconds: u64) -> Time {
        Time::from_start(Duration::from_secs(seconds))
    }

    fn parts(byte: u8, bytes: usize) -> (Bytes, Vec<Part>) {
        let envelope = Bytes::from(vec![byte; bytes]);
        let starts = (0..bytes).step_by(PART_BYTES_MAX);
        let parts = starts.map(|start| Part::of(&envelope, start)).collect();
        (envelope, parts)
    }

    #[test]
    fn parts_become_the_whole_in_no_more_memory() {
        let (envelope, parts) = parts(7, 5 * PART_BYTES_MAX + 1);
        let mut assembly = Assembly::default();
        for part in &parts[..5] {
            assert_eq!(assembly.add(at(0), part, true), Added::More);
            let capacity = assembly.kept.as_ref().unwrap().capacity();
            assert!(capacity <= envelope.len().min(2 * part.end()), "{capacity}");
        }
        assert_eq!(assembly.bytes(), 5 * PART_BYTES_MAX);
        assert_eq!(assembly.add(at(0), &parts[5], true), Added::Whole(envelope));
        assert_eq!(assembly.bytes(), 0);
    }

    /// A refusal is one, however many parts there are, and the next envelope has its own chance.
    #[test]
    fn refused_envelope_takes_no_memory() {
        let (_, refused) = parts(1, 3 * PART_BYTES_MAX);
        let mut assembly = Assembly::default();
        for full_at in [0, PART_BYTES_MAX] {
            let add = |part: &Part| assembly.add(at(0), part, part.at != full_at);
            let said: Vec<Added> = refused.iter().map(add).collect();
            let begin = refused[0].bytes.clone();
            let expected = match full_at {
                0 => [Added::Refused(begin), Added::More, Added::More],
                _ => [Added::More, Added::Refused(begin), Added::More],
            };
            assert_eq!(said, expected);
            assert_eq!(assembly.bytes(), 0);
        }
        let (envelope, single) = parts(2, 9);
        assert_eq!(assembly.add(at(0), &single[0], true), Added::Whole(envelope));
    }

    /// What has a hole, or a piece of something else, is no envelope.
    #[test]
    fn part_out_of_its_place_ends_the_envelope() {
        let ((_, first), (_, other)) = (parts(1, 3 * PART_BYTES_MAX), parts(2, 4 * PART_BYTES_MAX));
        for wrong in [&first[2], &first[1], &other[1]] {
            let mut assembly = Assembly::default();
            if wrong != &first[1] {
                assert_eq!(assembly.add(at(0), &first[0], true), Added::More);
            }
            assert_eq!(assembly.add(at(0), wrong, true), Added::Misplaced);
            assert_eq!(assembly.bytes(), 0);
            assert_eq!(assembly.add(at(0), &first[1], true), Added::Misplaced);
        }
    }

    /// A quick message needs no signs of life, and a slow one gets them at the pace that is asked for.
    #[test]
    fn sender_is_told_at_times() {
        let (_, parts) = parts(1, 9 * PART_BYTES_MAX);
        let mut assembly = Assembly::default();
        let mut told = Vec::new();
        for (second, part) in (10..).zip(&parts[..8]) {
            assembly.add(at(second), part, true);
            if assembly.is_due(at(second), Duration::from_secs(3)) {
                told.push(second);
            }
        }
        assert_eq!(told, [13, 16]);
    }
}
