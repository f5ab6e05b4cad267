//! Reassembles a large envelope from its [parts](crate::wire::part).
//!
//! A link has at most one incomplete envelope. Its parts arrive in order, though other frames may
//! be interleaved.
//!
//! Pure: time enters as `now`.

use std::time::Duration;

use bytes::Bytes;
use zmesh_base::Time;

use crate::wire::part::Part;

/// The incomplete envelope of a link.
#[derive(Debug, Default)]
pub(crate) struct Assembly {
    total: usize,
    /// Offset of the next expected part.
    next: usize,
    /// The bytes received so far; `None` if the envelope was refused.
    buffer: Option<Vec<u8>>,
    /// When we last sent a heartbeat to the sender.
    heartbeat_at: Time,
}

/// The result of adding a part.
#[derive(Debug, Eq, PartialEq)]
pub enum Added {
    /// The envelope is complete.
    Whole(Bytes),
    /// More parts are expected, or the part belongs to a refused envelope.
    More,
    /// There is no capacity for the envelope. Contains the envelope's leading bytes.
    Refused(Bytes),
    /// The part does not follow the previous one.
    Misplaced,
}

impl Assembly {
    /// Adds the next part. If it does not fit, the whole envelope is refused.
    pub(crate) fn add(&mut self, now: Time, part: &Part, fits: bool) -> Added {
        if part.at == 0 {
            *self =
                Self { total: part.total, next: 0, buffer: Some(Vec::new()), heartbeat_at: now };
        } else if (part.at, part.total) != (self.next, self.total) {
            *self = Self::default();
            return Added::Misplaced;
        }
        self.next = part.end();
        if !fits && let Some(buffer) = self.buffer.take() {
            let begin = if buffer.is_empty() { part.bytes.clone() } else { buffer.into() };
            return Added::Refused(begin);
        }
        let Some(buffer) = &mut self.buffer else { return Added::More };
        if buffer.capacity() - buffer.len() < part.bytes.len() {
            // Grow with the bytes received, not with the announced size, and never beyond that
            // size.
            buffer
                .reserve_exact((part.total - buffer.len()).min(buffer.len().max(part.bytes.len())));
        }
        buffer.extend_from_slice(&part.bytes);
        if part.is_last() {
            Added::Whole(std::mem::take(self).buffer.unwrap_or_default().into())
        } else {
            Added::More
        }
    }

    /// Whether at least `after` has passed since the last heartbeat to the sender. If so, restarts
    /// the interval.
    pub(crate) fn is_due(&mut self, now: Time, after: Duration) -> bool {
        let is_due = now.saturating_since(self.heartbeat_at) >= after;
        if is_due {
            self.heartbeat_at = now;
        }
        is_due
    }

    /// Number of buffered bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.buffer.as_ref().map_or(0, Vec::len)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::part::PART_BYTES_MAX;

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
    fn parts_are_reassembled_without_excess_memory() {
        let (envelope, parts) = parts(7, 5 * PART_BYTES_MAX + 1);
        let mut assembly = Assembly::default();
        for part in &parts[..5] {
            assert_eq!(assembly.add(at(0), part, true), Added::More);
            let capacity = assembly.buffer.as_ref().unwrap().capacity();
            assert!(capacity <= envelope.len().min(2 * part.end()), "{capacity}");
        }
        assert_eq!(assembly.bytes(), 5 * PART_BYTES_MAX);
        assert_eq!(assembly.add(at(0), &parts[5], true), Added::Whole(envelope));
        assert_eq!(assembly.bytes(), 0);
    }

    /// An envelope is refused once, however many parts it has, and the next envelope is unaffected.
    #[test]
    fn refused_envelope_takes_no_memory() {
        let (_, refused) = parts(1, 3 * PART_BYTES_MAX);
        let mut assembly = Assembly::default();
        for full_at in [0, PART_BYTES_MAX] {
            let add = |part: &Part| assembly.add(at(0), part, part.at != full_at);
            let results: Vec<Added> = refused.iter().map(add).collect();
            let begin = refused[0].bytes.clone();
            let expected = match full_at {
                0 => [Added::Refused(begin), Added::More, Added::More],
                _ => [Added::More, Added::Refused(begin), Added::More],
            };
            assert_eq!(results, expected);
            assert_eq!(assembly.bytes(), 0);
        }
        let (envelope, single) = parts(2, 9);
        assert_eq!(assembly.add(at(0), &single[0], true), Added::Whole(envelope));
    }

    /// A missing part, or a part of another envelope, invalidates the envelope.
    #[test]
    fn misplaced_part_discards_the_envelope() {
        let (_, first) = parts(1, 3 * PART_BYTES_MAX);
        let (_, other) = parts(2, 4 * PART_BYTES_MAX);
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

    /// A fast transfer needs no heartbeats; a slow one gets them at the requested interval.
    #[test]
    fn sender_gets_periodic_heartbeats() {
        let (_, parts) = parts(1, 9 * PART_BYTES_MAX);
        let mut assembly = Assembly::default();
        let mut heartbeats = Vec::new();
        for (second, part) in (10..).zip(&parts[..8]) {
            assembly.add(at(second), part, true);
            if assembly.is_due(at(second), Duration::from_secs(3)) {
                heartbeats.push(second);
            }
        }
        assert_eq!(heartbeats, [13, 16]);
    }
}
