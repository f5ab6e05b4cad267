//! The limits of replicated state: each with its reason, what happens at it, and the way out.
//!
//! `docs/reference/limits.md` is generated from this table. A limit follows from a resource or from
//! a format, or it has a setting. A change to one that a state machine enforces needs a
//! [feature](crate::feature).
//!
//! Pure.

use std::time::Duration;

const KIB: usize = 1 << 10;
const MIB: usize = 1 << 20;
const MINUTE: Duration = Duration::from_secs(60);
const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// One row of the table.
#[derive(Clone, Copy, Debug)]
pub struct LimitRow {
    /// The heading under which it is listed.
    pub area: &'static str,
    /// What is limited.
    pub what: &'static str,
    /// The text of the value, in which each `{}` stands for one of the constants.
    pub value: &'static str,
    /// The constants.
    pub constants: &'static [LimitValue],
    /// The resource, format or setting from which it follows.
    pub reason: &'static str,
    /// What happens at the limit, and the way out.
    pub outcome: &'static str,
}

/// The value of a constant, with its unit.
#[derive(Clone, Copy, Debug)]
pub enum LimitValue {
    /// A size in bytes.
    Bytes(u64),
    /// A number of things.
    Count(u64),
    /// A duration.
    Time(Duration),
}

macro_rules! limits {
    ($($area:literal {
        $($what:literal: $value:literal $(, $name:ident: $type:ty = $unit:ident($number:expr))*
            => $reason:literal, $outcome:literal;)*
    })*) => {
        $($($(
            #[doc = concat!("A limit on: ", $what, ".")]
            pub const $name: $type = $number;
        )*)*)*

        /// All limits, by area.
        pub const TABLE: &[LimitRow] = &[$($(LimitRow {
            area: $area,
            what: $what,
            value: $value,
            constants: &[$(limits!(@value $unit $name),)*],
            reason: $reason,
            outcome: $outcome,
        },)*)*];
    };
    (@value Time $name:ident) => { LimitValue::Time($name) };
    (@value $unit:ident $name:ident) => { LimitValue::$unit($name as u64) };
}

limits! {
    "Memory" {
        "keys, values and outbox": "2 GiB, or what the smallest member holds"
            => "memory; `zmesh kv limits --bytes-max`",
            "`QUOTA_EXCEEDED`, unless eviction frees space. Deletes work, and locks, leased keys and \
             queue consumers have a reserve.";
        "history": "100,000 changes and 256 MiB, or a fifth of what the smallest member holds"
            => "memory; `zmesh kv limits`",
            "The oldest changes are dropped. A watch that has fallen behind ends with `COMPACTED`.";
        "older history of the keys that Redis clients do not write":
            "half of the history's limits; {} spans of Redis keys",
            REDIS_KEY_SPANS: usize = Count(1_024)
            => "memory; `zmesh kv limits`",
            "The oldest changes are dropped. The spans with the most similar names are joined, and \
             a key between them has only the common history.";
        "watched changes that other traffic has displaced from the history":
            "{}, shared equally by the watched ranges that change; {} for the ranges, about 70,000",
            WATCHED_CHANGE_BYTES: usize = Bytes(8 * MIB),
            WATCHED_RANGE_BYTES: usize = Bytes(16 * MIB)
            => "memory",
            "A watch ends with `COMPACTED` if it is further behind its own keys than its share and \
             their latest revision. It reads the keys again.";
        "leases, idempotency keys, topics, consumer groups and scheduled records together":
            "an eighth of a small member, and what the store's limits leave; {} in a program \
             without a memory plan",
            UNPLANNED_STATE_BYTES: u64 = Bytes(2 << 30)
            => "memory; `--memory-max`",
            "New ones fail with `QUOTA_EXCEEDED`, which names the largest part. A consumer group with \
             unfinished records gets no new ones. Each part can always use a sixteenth.";
        "lifetime of an idempotency key": "{}; the newest {} of a Raft group stay while there is memory",
            IDEMPOTENCY_TTL: Duration = Time(MINUTE.saturating_mul(10)),
            IDEMPOTENCY_KEYS_KEPT: usize = Count(65_536)
            => "memory; `--idempotency-ttl`",
            "A later repetition is applied again. No key is dropped earlier.";
        "responses kept for retries, per Raft group": "a quarter of that memory, from {} to {}",
            RESPONSE_BYTES_MIN: u64 = Bytes(4 << 20),
            RESPONSE_BYTES_MAX: u64 = Bytes(64 << 20)
            => "memory",
            "The largest are evicted, unless they are pinned. A retry then gets `ALREADY_APPLIED`, and is \
             not applied again.";
        "response that a session pins until its client has it, or for at least a minute":
            "{}; less as the pinned ones approach half of the memory for responses",
            PINNED_RESPONSE_BYTES: usize = Bytes(64 * KIB)
            => "memory",
            "A larger one may be evicted, but a Redis reply is [kept](#redis).";
        "unacknowledged responses per session": "{} and {}; fewer while all sessions hold many",
            SESSION_RESPONSES: usize = Count(1_024),
            SESSION_RESPONSE_BYTES: usize = Bytes(256 * KIB)
            => "memory; `SessionLimits`",
            "The client's writes run oldest first, and fail with `SESSION_FULL` at their deadline.";
        "operations waiting for a leader; reads waiting for a quorum": "{} and {}; as many",
            WAITING_OPERATIONS: usize = Count(65_536),
            WAITING_BYTES: usize = Bytes(64 * MIB)
            => "memory; `--memory-max`, `replica::Options`", "They are refused, and clients retry.";
        "client sessions per Raft group": "{}",
            SESSIONS: usize = Count(4_096)
            => "one for each peer",
            "The longest idle one ends, and its client opens another.";
        "snapshots for dumps and mirrors": "{}, each for {} after its last use",
            PINS: usize = Count(16),
            PIN_TTL: Duration = Time(MINUTE.saturating_mul(30))
            => "memory",
            "The oldest is dropped, and its reader depends on the history.";
    }
    "Disk" {
        "records of topics": "the disk, less a [reserve](../operating/size.md#disk) of about a sixteenth"
            => "disk",
            "Appends fail with `NO_SPACE`. Trim, delete or configure a topic, and the space returns.";
        "other writes": "the disk, less a snapshot"
            => "disk",
            "They fail with `NO_SPACE`. Reads, restarts, deletes, trims and retention still work.";
    }
    "Time" {
        "work of a Raft group between two heartbeats": "a sixteenth of the election timeout"
            => "time per turn; `--election-timeout`",
            "The rest waits for the next turn.";
        "slow commands and reads": "one of each at a time, on other threads, from {} rows on",
            SLOW_ROWS: usize = Count(8_192)
            => "time per turn",
            "They wait, and fail with `BUSY` at their deadline. Other operations overtake them.";
        "proposals waiting for a quorum": "{} and {}",
            PROPOSALS: usize = Count(16_384),
            PROPOSAL_BYTES: usize = Bytes(32 * MIB)
            => "memory; `replica::Options`",
            "`PROPOSALS_FULL`, which clients retry.";
    }
    "Store" {
        "key": "{}", KEY_BYTES: usize = Bytes(4 * KIB)
            => "format", "The write is refused. Use a hash of the key.";
        "value, or results of a transaction": "{}", VALUE_BYTES: usize = Bytes(8 * MIB)
            => "one message", "The write is refused. Split the value.";
        "conditions and operations of a transaction, or keys of `set_many`": "{}",
            OPERATIONS: usize = Count(128)
            => "format", "The transaction is refused. Use several, or a Lua script.";
        "page of keys or events, or keys of `get_many`": "{}; a page also ends after {}",
            PAGE_ITEMS: u32 = Count(10_000),
            PAGE_BYTES: u32 = Bytes(1 << 20)
            => "time per turn", "The client asks for the next page.";
        "keys of one `ClearRange` or `clear_prefix` in a transaction": "{}",
            CLEARED_KEYS: usize = Count(4_096)
            => "time per turn",
            "The result says that more are left. [Other range deletes](../guide/store.md#deleting-a-range) have \
             no limit.";
        "topics, and deliveries, per branch of a transaction": "{} each",
            TRANSACTION_OUTPUTS: usize = Count(1_024)
            => "format", "The transaction is refused. The records for one topic count as one batch.";
        "keys of a lease": "{}", LEASE_KEYS: usize = Count(65_536)
            => "time per turn: they expire together", "`QUOTA_EXCEEDED`. Use another lease, or a TTL.";
        "TTL of a lease": "{} to {}",
            LEASE_TTL_MIN: Duration = Time(Duration::from_millis(100)),
            LEASE_TTL_MAX: Duration = Time(DAY.saturating_mul(365))
            => "format", "It is clamped, as the response shows.";
        "feeds": "{}", FEEDS: usize = Count(256)
            => "time per write", "The feed is refused. Use a shorter prefix for several.";
    }
    "Redis" {
        "string, element, member, or field with its value": "that of a value"
            => "one message", "The command is refused.";
        "work of a command, transaction or script":
            "{} million steps, each about one element; a script also has {} of CPU time for each million",
            REDIS_WORK_MILLIONS: u32 = Count(50),
            SCRIPT_TIME_PER_MILLION: Duration = Time(Duration::from_millis(200))
            => "other writes wait for it; `CONFIG SET work-limit MILLIONS`",
            "It changes nothing, and `ZmeshRedisLimit` fires. Single commands that delete have no limit.";
        "memory of a command, transaction or script":
            "3/4 of the store's limit plus 3/2 of its free space, and at least four values; for Lua's values, half of the limit, or up to {} if the memory for replies has that",
            LUA_BYTES_MIN: usize = Bytes(64 * MIB)
            => "memory; `--memory-max`", "As for work, but it applies to commands that delete too. Deleting a key or a range needs little.";
        "command, transaction or reply; a script's calls and reply together":
            "two fifths of the store's limit, and at least a value"
            => "memory; `--memory-max`",
            "As for work. At its port, it must also fit into the [budget](protocol-limits.md#memory).";
        "replies to writes that members keep until their ports have them":
            "those that no session [pins](#memory); together a quarter of the store's limit or two \
             values, and one more; three sizes of small replies have a reserve of {} each",
            SPOOL_RESERVE_BYTES: usize = Bytes(MIB)
            => "memory; `--memory-max`", "A command with such a reply waits, and changes nothing meanwhile. Those that a dead port leaves behind expire.";
        "time for which members keep such a reply, or a command that is larger than a value": "{}, not counting outages",
            SPOOL_TTL: Duration = Time(MINUTE)
            => "memory", "The command fails with `LOADING`, or its connection closes.";
        "outage through which a port waits for a pop, script, transaction or write to a whole collection that may have been applied": "{}",
            OUTAGE_MAX: Duration = Time(MINUTE.saturating_mul(60))
            => "a cluster may never return", "The connection closes, and what a pop has removed is lost.";
        "collection that is packed into one row": "{} elements and {}",
            PACK_ELEMENTS: usize = Count(128),
            PACK_BYTES: usize = Bytes(2 * KIB)
            => "time per write", "It gets a row for each element, and keeps those if it shrinks.";
    }
    "Log" {
        "Raft groups": "4, and at most {}", LOG_GROUPS: u16 = Count(16)
            => "`--log-groups`, when the cluster is created", "Dump and restore into a new cluster.";
        "topics per Raft group": "{}", TOPICS: usize = Count(100_000)
            => "time per turn: a snapshot starts with a copy of their list",
            "`LOG_LIMIT`. Delete topics, or use keys within one.";
        "cursors": "{} per topic, and {} per Raft group",
            TOPIC_CURSORS: usize = Count(1_024),
            CURSORS: usize = Count(100_000)
            => "format", "`LOG_LIMIT`. Delete cursors, or keep offsets in the store.";
        "name of a topic, cursor, consumer group or consumer": "{}", NAME_BYTES: usize = Bytes(255)
            => "format", "It is refused.";
        "record": "1 MiB, and at most {}; its key {}",
            RECORD_BYTES: usize = Bytes(8 * MIB - KIB),
            RECORD_KEY_BYTES: usize = Bytes(4 * KIB)
            => "one message; `record_bytes_max` of the topic", "`PAYLOAD_TOO_LARGE`. Raise the option.";
        "page of records": "{}, or one larger batch", RECORD_PAGE_BYTES: u32 = Bytes(4 << 20)
            => "time per turn", "The client asks for the next page.";
        "page of topics, cursors or scheduled records": "{}", LOG_PAGE_ROWS: u16 = Count(1_000)
            => "time per turn", "The client asks for the next page.";
        "age of a topic's records; delay of a scheduled record": "at most 100 years; an age at least 1 s"
            => "format", "It is refused.";
        "headers of a scheduled record": "those of any record, less one for `zmesh-scheduled`"
            => "format", "The record is refused.";
        "transactions whose offsets are known, per Raft group": "the last {}",
            LOCATED_TRANSACTIONS: usize = Count(65_536)
            => "memory", "The offsets of older ones are unknown. Their records stay.";
        "errors and tracebacks of a consumer group's jobs that are retried or dead": "{}",
            FAILED_ATTEMPT_BYTES: usize = Bytes(8 * MIB)
            => "memory", "Those of the oldest jobs are forgotten. A dead letter keeps its error.";
        "atomic batch": "{} records, and the largest record's size", BATCH_RECORDS: usize = Count(65_536)
            => "one message", "It is refused. Append several.";
    }
    "Backups and mirrors" {
        "dump in S3": "400 GiB" => "the 10,000 parts of an upload", "The backup fails. Use a directory.";
        "requests of `zmesh backup now` that wait on one member": "{}",
            BACKUP_REQUESTS: usize = Count(16)
            => "one backup at a time", "Further ones wait for a place.";
        "standbys, dumps and comparisons that read from one member":
            "{}, each for {} after its last request; a dump for {}, unless another begins",
            COPY_SESSIONS: usize = Count(32),
            COPY_IDLE: Duration = Time(MINUTE),
            DUMP_IDLE: Duration = Time(MINUTE.saturating_mul(30))
            => "memory: each keeps what the cluster has changed since its cut",
            "Further ones are refused with `BUSY`. All end if the disk becomes full.";
        "response that a standby keeps with an idempotency key": "{}",
            COPIED_RESPONSE_BYTES: usize = Bytes(KIB)
            => "memory of the standby", "After a promotion, a retry is not applied again, and gets no response.";
        "time for which a queue keeps consumed records for a mirror of it that has stopped": "{}",
            MIRROR_HOLD: Duration = Time(DAY)
            => "disk of the source", "The records are discarded, and the mirror resumes after the gap.";
        "wait of a topic for a separate mirror of keys that has no contact": "{}",
            MIRROR_KEYS_WAIT: Duration = Time(Duration::from_secs(30))
            => "three times what a standby process needs to take over",
            "The topic goes on, and a promotion reports it as `ahead`.";
        "pages of a lagging topic that a mirror of keys searches for scheduled jobs, per commit": "{}",
            MIRROR_JOB_PAGES: usize = Count(8)
            => "time per turn",
            "The search continues with the next commit. Until it or the topic has caught up, a promotion \
             reports `may_repeat_jobs`.";
        "record of processed jobs that a mirror of keys copies with each commit": "{}",
            MIRROR_JOB_BYTES: usize = Bytes(128 * KIB)
            => "time per turn; up to 50,000 records that wait behind blocked keys",
            "The parts that changed last are copied, and a promotion reports `may_repeat_jobs`. Requeue or \
             drop the dead letters that block keys.";
        "free space of the target's store, for the records that its topics lack": "{}, or a tenth",
            MIRROR_FREE_BYTES: u64 = Bytes(64 << 20)
            => "memory",
            "Only the keys are copied, with a warning, and a promotion reports `unmatched`. Raise the \
             store's limit.";
    }
    "Credentials" {
        "access policy": "{}, or about 14,000 running programs", POLICY_BYTES: usize = Bytes(2 * MIB)
            => "one message",
            "Additions fail with `QUOTA_EXCEEDED`, and a program that starts waits for the keys of stopped \
             ones to expire. Revoking and removing still work.";
        "time without a link, after which a program's temporary key is removed":
            "{}; {} once its token is no longer valid, unless the policy is half full",
            PROCESS_KEY_IDLE: Duration = Time(Duration::from_secs(30)),
            PROCESS_KEY_IDLE_MAX: Duration = Time(DAY)
            => "size of the policy",
            "The program presents its token again. A key that has a link is never removed.";
        "keys from key files that join tokens give one identity": "{}", IDENTITY_KEYS: usize = Count(1_024)
            => "size of the policy",
            "Further ones are refused. Run programs without a key file, or `zmesh access rotate` the identity.";
    }
    "Documents" {
        "document or patch as compact JSON": "{}, nested {} deep",
            DOCUMENT_BYTES: usize = Bytes(MIB),
            DOCUMENT_NESTING: usize = Count(100)
            => "format", "The change is refused. Split the document.";
        "operations of a patch": "{}", PATCH_OPERATIONS: usize = Count(1_000)
            => "format", "The patch is refused. Replace the enclosing value.";
        "bytes that one patch copies": "those of a document"
            => "time per turn", "The patch is refused. Use several.";
        "changes of a document that a client keeps": "{} and {}; the store keeps one more",
            DOCUMENT_CHANGES: usize = Count(128),
            DOCUMENT_CHANGE_BYTES: usize = Bytes(MIB)
            => "memory", "A client that is further behind reads the whole document.";
        "open documents per handle": "{}", OPEN_DOCUMENTS: usize = Count(256)
            => "memory of the client", "Opening fails. Close some, or use another handle.";
    }
}
