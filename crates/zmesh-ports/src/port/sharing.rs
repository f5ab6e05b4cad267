//! The large values in a port's unsent replies, so that readers of one value share its bytes.
//!
//! Values are matched by content. A value that another node sent, or that was read again after a
//! write to another key, arrives in a new buffer each time. Slow clients would each hold one.
//!
//! Pure.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::Mutex;

use crate::memory::{Budget, Exhausted, Priority};

/// The number of values that can be found again. It bounds the work of a lookup.
const RECENT_MAX: usize = 32;

/// The most recent values that a reply still refers to.
#[derive(Debug, Default)]
pub(super) struct Sharing(Mutex<VecDeque<Weak<Bytes>>>);

impl Sharing {
    /// Returns bytes that are equal to `bytes`, and reserved until their last user drops them.
    pub(super) fn share(
        &self,
        bytes: &Bytes,
        budget: &Budget,
        priority: Priority,
    ) -> Result<Bytes, Exhausted> {
        let mut recent = self.0.lock();
        recent.retain(|value| value.strong_count() > 0);
        let is_equal =
            |value: &Arc<Bytes>| std::ptr::eq(&value[..], &bytes[..]) || **value == *bytes;
        if let Some(value) = recent.iter().filter_map(Weak::upgrade).find(is_equal) {
            return Ok(Bytes::from_owner(Shared(value)));
        }
        let value = Arc::new(budget.try_reserve(bytes.len(), priority)?.attach(bytes.clone()));
        recent.push_front(Arc::downgrade(&value));
        recent.truncate(RECENT_MAX);
        Ok(Bytes::from_owner(Shared(value)))
    }
}

struct Shared(Arc<Bytes>);

impl AsRef<[u8]> for Shared {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_values_are_reserved_once_until_the_last_reader_is_done() {
        let (sharing, budget) = (Sharing::default(), Budget::new(1 << 20));
        let share = |byte| sharing.share(&vec![byte; 1_000].into(), &budget, Priority::Reply);
        let used = || budget.usage(Priority::Reply).used;
        let [one, again, other] = [1, 1, 2].map(|byte| share(byte).unwrap());
        assert_eq!((one.as_ptr(), other[0], used()), (again.as_ptr(), 2, 2_000));
        drop((one, other));
        assert_eq!(used(), 1_000);
        drop(again);
        assert_eq!(used(), 0);
    }
}
