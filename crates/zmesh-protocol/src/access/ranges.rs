//! Sets of keys or topics, as ranges that are found by binary search.
//!
//! Pure. Invariant: the ranges of a set are sorted, and neither overlap nor touch.

use bytes::Bytes;

/// A half-open range of names in byte order.
#[derive(Clone, Debug, Default, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub struct Span {
    /// The inclusive start.
    pub start: Bytes,
    /// The exclusive end; empty means unbounded.
    pub end: Bytes,
}

impl Span {
    pub(super) fn prefix(prefix: &str) -> Self {
        let mut end = prefix.as_bytes().to_vec();
        // UTF-8 has no byte 0xff.
        if let Some(last) = end.last_mut() {
            *last += 1;
        }
        Self { start: Bytes::copy_from_slice(prefix.as_bytes()), end: end.into() }
    }

    pub(super) fn one(name: &str) -> Self {
        Self { start: Bytes::copy_from_slice(name.as_bytes()), end: format!("{name}\0").into() }
    }
}

/// A set of names.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Ranges(Vec<Span>);

impl Ranges {
    /// The union of the spans.
    pub fn new(mut spans: Vec<Span>) -> Self {
        spans.sort();
        let mut merged: Vec<Span> = Vec::new();
        for span in spans {
            match merged.last_mut() {
                Some(last) if reaches(&last.end, &span.end) => {}
                Some(last) if span.start <= last.end => last.end = span.end,
                Some(_) | None => merged.push(span),
            }
        }
        Self(merged)
    }

    /// The spans of the set, in order.
    pub fn spans(&self) -> &[Span] {
        &self.0
    }

    /// Whether the name is in the set.
    pub fn contains(&self, name: &[u8]) -> bool {
        self.after(name).first().is_some_and(|span| &span.start[..] <= name)
    }

    /// Whether every name from `start` to `end` is in the set.
    pub fn covers(&self, start: &[u8], end: &[u8]) -> bool {
        let covers = |span: &Span| &span.start[..] <= start && reaches(&span.end, end);
        !is_before(start, end) || self.after(start).first().is_some_and(covers)
    }

    /// The parts of the set from `start` to `end`, in order.
    pub fn within(&self, start: &[u8], end: &[u8]) -> impl Iterator<Item = Span> {
        let spans = if is_before(start, end) { self.after(start) } else { &[] };
        spans.iter().take_while(move |span| is_before(&span.start, end)).map(move |span| Span {
            start: Bytes::copy_from_slice(start.max(&span.start[..])),
            end: Bytes::copy_from_slice(if reaches(&span.end, end) { end } else { &span.end[..] }),
        })
    }

    /// The ranges that end after `name`.
    fn after(&self, name: &[u8]) -> &[Span] {
        &self.0[self.0.partition_point(|span| !is_before(name, &span.end))..]
    }
}

fn is_before(name: &[u8], end: &[u8]) -> bool {
    end.is_empty() || name < end
}

/// Whether a range that ends at `end` extends at least to the end `other`.
fn reaches(end: &[u8], other: &[u8]) -> bool {
    end.is_empty() || !other.is_empty() && other <= end
}
