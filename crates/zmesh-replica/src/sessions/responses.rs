//! The responses that are kept for retries, within one limit for all clients.
//!
//! A small response stays with the id of its command. Larger ones are kept here. A response may be
//! the only copy of what its command has removed, so half of the limit is for *pinned* responses,
//! which stay until their client has them or has given up. The others are evicted when the limit is
//! exceeded. The id stays, so that a retry learns that it was applied.
//!
//! Pure and deterministic.

use bytes::Bytes;

use crate::cow::Map;

/// The largest response that stays with its id.
pub(super) const INLINE_BYTES_MAX: usize = 64;
/// The bytes charged for a response in addition to its content.
const ENTRY_BYTES: u64 = 128;

/// The response of a command, as its id refers to it.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) enum KeptResponse {
    Inline(Bytes),
    /// It has this size, and is in the [`ResponseCache`] unless it was evicted.
    Cached(usize),
}

/// The large responses. Clones share their data.
#[derive(Clone, Debug, Default)]
pub(super) struct ResponseCache {
    /// By the log index of their commands.
    responses: Map<u64, Bytes>,
    /// The order of eviction: the [rank] and the index of each response that is not pinned.
    order: Map<(u64, u64), ()>,
    bytes: u64,
    pinned_bytes: u64,
}

impl KeptResponse {
    /// The size of the response.
    pub(super) fn size(&self) -> usize {
        match self {
            Self::Cached(bytes) => *bytes,
            Self::Inline(response) => response.len(),
        }
    }

    /// The memory that it takes outside the cache.
    pub(super) fn inline_bytes(&self) -> usize {
        match self {
            Self::Cached(_) => 0,
            Self::Inline(response) => response.len(),
        }
    }
}

impl ResponseCache {
    /// Keeps the response of the command at `index`, and evicts others beyond `bytes_max`.
    pub(super) fn keep(
        &mut self,
        index: u64,
        response: Bytes,
        is_pinned: bool,
        bytes_max: u64,
    ) -> KeptResponse {
        let size = response.len();
        if size <= INLINE_BYTES_MAX {
            return KeptResponse::Inline(response);
        }
        // Each name of a key brings the same response.
        self.evict(index);
        // The newest response is kept regardless of its size.
        self.shrink_to(bytes_max.saturating_sub(cost(&response)).max(bytes_max / 2));
        self.insert(index, response, is_pinned);
        KeptResponse::Cached(size)
    }

    pub(super) fn insert(&mut self, index: u64, response: Bytes, is_pinned: bool) {
        self.bytes += cost(&response);
        if is_pinned {
            self.pinned_bytes += cost(&response);
        } else {
            self.order.insert((rank(&response), index), ());
        }
        self.responses.insert(index, response);
    }

    /// Removes the response of the command at `index`, whose id is being dropped.
    pub(super) fn release(&mut self, index: u64, kept: &KeptResponse) {
        if matches!(kept, KeptResponse::Cached(_)) {
            self.evict(index);
        }
    }

    /// Evicts the largest responses, so that one of them does not displace a thousand others.
    pub(super) fn shrink_to(&mut self, bytes_max: u64) {
        while self.bytes > bytes_max {
            let Some(&((_, index), ())) = self.order.iter().next() else { break };
            self.evict(index);
        }
    }

    /// Evicts the responses of the commands up to `index`.
    pub(super) fn evict_through(&mut self, index: u64) {
        while let Some(oldest) = self.oldest().filter(|oldest| *oldest <= index) {
            self.evict(oldest);
        }
    }

    /// The response of the command at `index`, unless it was evicted.
    pub(super) fn get(&self, index: u64, kept: &KeptResponse) -> Option<Bytes> {
        match kept {
            KeptResponse::Cached(_) => self.responses.get(&index).cloned(),
            KeptResponse::Inline(response) => Some(response.clone()),
        }
    }

    pub(super) fn oldest(&self) -> Option<u64> {
        self.responses.iter().next().map(|(index, _)| *index)
    }

    /// The responses with their indexes, and whether each is pinned.
    pub(super) fn iter(&self) -> impl Iterator<Item = (u64, &Bytes, bool)> {
        let is_pinned = |index, response| !self.order.contains_key(&(rank(response), index));
        self.responses.iter().map(move |(index, it)| (*index, it, is_pinned(*index, it)))
    }

    pub(super) fn len(&self) -> usize {
        self.responses.len()
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn pinned_bytes(&self) -> u64 {
        self.pinned_bytes
    }

    fn evict(&mut self, index: u64) {
        if let Some((_, response)) = self.responses.remove(&index) {
            self.bytes -= cost(&response);
            if self.order.remove(&(rank(&response), index)).is_none() {
                self.pinned_bytes -= cost(&response);
            }
        }
        debug_assert!(self.pinned_bytes <= self.bytes, "pinned responses count in the total");
        debug_assert!(self.order.len() <= self.len(), "only cached responses await eviction");
    }
}

impl PartialEq for ResponseCache {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

impl Eq for ResponseCache {}

fn cost(response: &Bytes) -> u64 {
    response.len() as u64 + ENTRY_BYTES
}

/// Equal for responses of about the same size, and lower for larger ones.
fn rank(response: &Bytes) -> u64 {
    // One rank spans a factor of four, such as 256 to 1,023 bytes. Its oldest is evicted first.
    u64::from((response.len() as u64).leading_zeros() / 2)
}
