//! Combines sorted sequences of rows, in either direction.
//!
//! Pure.

pub(crate) fn directed<T>(
    mut items: impl DoubleEndedIterator<Item = T>,
    is_reverse: bool,
) -> impl Iterator<Item = T> {
    std::iter::from_fn(move || if is_reverse { items.next_back() } else { items.next() })
}

/// Merges two sorted sequences. For equal keys, `upper` wins.
pub(crate) fn merged<'k, T>(
    upper: impl Iterator<Item = (&'k [u8], T)>,
    lower: impl Iterator<Item = (&'k [u8], T)>,
    is_reverse: bool,
) -> impl Iterator<Item = (&'k [u8], T)> {
    let mut upper = upper.peekable();
    let mut lower = lower.peekable();
    std::iter::from_fn(move || {
        let Some(&(next, _)) = upper.peek() else { return lower.next() };
        lower.next_if(|(key, _)| *key == next);
        lower.next_if(|(key, _)| (*key < next) != is_reverse).or_else(|| upper.next())
    })
}
