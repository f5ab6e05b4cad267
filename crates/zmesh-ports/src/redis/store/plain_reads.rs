//! Gives equal reads from different connections equal batches.
//!
//! A batch carries the port's time and a random seed. Equal batches are evaluated once, and if the
//! reply is large, sent once. Pure.

use crate::kv::redis::batch::RedisBatch;

/// Commands that can have a large reply, and that neither write nor use the seed.
const PLAIN_READS: &[&str] = &[
    "get", "mget", "getrange", "hget", "hmget", "hgetall", "hvals", "lindex", "lrange", "smembers",
    "zrange", "xrange",
];
/// The precision of the time in such a batch. The store has its own clock, and ignores it.
const TIME_STEP_MS: u64 = 10_000;

/// Whether a batch has only plain reads.
pub(super) fn are_all(batch: &RedisBatch) -> bool {
    let is_plain =
        |name: &[u8]| PLAIN_READS.iter().any(|plain| name.eq_ignore_ascii_case(plain.as_bytes()));
    batch.commands.iter().all(|words| words.first().is_some_and(|name| is_plain(name)))
}

/// The time and the seed of a batch of plain reads.
pub(super) const fn time_and_seed(now: u64) -> (u64, u64) {
    (now - now % TIME_STEP_MS, 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_random_command_keeps_the_seed_of_its_batch() {
        let after_get = |name: &'static str| {
            let commands = vec![vec!["GET".into(), "k".into()], vec![name.into(), "k".into()]];
            are_all(&RedisBatch { commands, ..RedisBatch::default() })
        };
        assert!(after_get("HGetAll") && !after_get("srandmember"));
    }
}
