//! The limits of replicated state: memory, disk, the store, the log and their copies.
//!
//! A change to one that a state machine enforces needs a [feature](crate::feature).

use std::time::Duration;

use super::{DAY, KIB, LimitRow, LimitValue, MIB, MINUTE, limits};

limits! {
    STATE_ROWS:
    "Memory" {
        "keys, values and outbox": "2 GiB, or what the smallest member holds"
            ("`zmesh kv limits --bytes-max`")
            => "`QUOTA_EXCEEDED`, unless eviction frees space. Deletes work, and locks, leased \
             keys and queue consumers have a reserve.";
        "history": "100,000 changes and 256 MiB, or a fifth of what the smallest member holds"
            ("`zmesh kv limits`")
            => "The oldest changes are dropped. A watch that has fallen behind ends with \
             `COMPACTED`.";
        "older history of the keys that Redis clients do not write":
            "half of the history's limits; {} spans of Redis keys" ("`zmesh kv limits`"),
            REDIS_KEY_SPANS: usize = Count(1_024)
            => "The oldest changes are dropped. The spans with the most similar names are \
             joined, and a key between them has only the common history.";
        "watched changes that other traffic has displaced from the history":
            "{}, shared equally by the watched ranges that change; {} for the ranges, about \
             70,000",
            WATCHED_CHANGE_BYTES: usize = Bytes(8 * MIB),
            WATCHED_RANGE_BYTES: usize = Bytes(16 * MIB)
            => "A watch ends with `COMPACTED` if it is further behind its own keys than its \
             share and their latest revision. It reads the keys again.";
        "leases, idempotency keys, topics, consumer groups and scheduled records together":
            "an eighth of a small member, and what the store's limits leave; {} in a program \
             without a memory plan" ("`--memory-max`"),
            UNPLANNED_STATE_BYTES: u64 = Bytes(2 << 30)
            => "New ones fail with `QUOTA_EXCEEDED`, which names the largest part. A consumer \
             group with unfinished records gets no new ones. Each part can always use a \
             sixteenth.";
        "lifetime of an idempotency key":
            "{}; the newest {} of a Raft group stay while there is memory" ("`--idempotency-ttl`"),
            IDEMPOTENCY_TTL: Duration = Time(MINUTE.saturating_mul(10)),
            IDEMPOTENCY_KEYS_KEPT: usize = Count(65_536)
            => "A later repetition is applied again. No key is dropped earlier.";
        "responses kept for retries, per Raft group": "a quarter of that memory, from {} to {}",
            RESPONSE_BYTES_MIN: u64 = Bytes(4 << 20),
            RESPONSE_BYTES_MAX: u64 = Bytes(64 << 20)
            => "The largest are evicted, unless they are pinned. A retry then gets \
             `ALREADY_APPLIED`, and is not applied again.";
        "response that a session pins until its client has it, or for at least a minute":
            "{}; less as the pinned ones approach half of the memory for responses",
            PINNED_RESPONSE_BYTES: usize = Bytes(64 * KIB)
            => "A larger one may be evicted, but a Redis reply is [kept](#redis).";
        "unacknowledged responses per session": "{} and {}; fewer while all sessions hold many"
            ("memory"),
            SESSION_RESPONSES: usize = Count(1_024),
            SESSION_RESPONSE_BYTES: usize = Bytes(256 * KIB)
            => "The client's writes run oldest first, and fail with `SESSION_FULL` at their \
             deadline.";
        "operations waiting for a leader; reads waiting for a quorum": "{} and {}, for each of the two"
            ("`--memory-max`, `replica::Options`"),
            WAITING_OPERATIONS: usize = Count(65_536),
            WAITING_BYTES: usize = Bytes(64 * MIB)
            => "They are refused, and clients retry.";
        "client sessions per Raft group": "{}" ("one for each peer"),
            SESSIONS: usize = Count(4_096)
            => "The longest idle one ends, and its client opens another.";
        "snapshots for dumps and mirrors": "{}, each for {} after its last use",
            PINS: usize = Count(16),
            PIN_TTL: Duration = Time(MINUTE.saturating_mul(30))
            => "The oldest is dropped, and its reader depends on the history.";
        "ports' budgets for requests, replies, subscriptions and unauthenticated clients":
            "19%, 21%, 14% and 2%; subscriptions also get what \
             replies leave of half of theirs"
            => "Requests wait briefly, or are refused. Reads are retried until their deadline, \
             then `BUSY`. Subscriptions act as with a full queue. Unauthenticated clients are \
             refused.";
        "send queues; messages that arrive in parts; handler queues":
            "9% each, and a third of that per peer, but at least the largest payload"
            => "As for a full queue.";
        "operations that replicas hold for clients; proposals and Raft messages":
            "5%; 11%, divided among the replicas" => "`PROPOSALS_FULL`. Raft messages are resent.";
    }
    "Disk" {
        "records of topics":
            "the disk, less a [reserve](../operating/size.md#disk) of about a sixteenth"
            => "Appends fail with `NO_SPACE`. Trim, delete or configure a topic, and the space \
             returns.";
        "other writes": "the disk, less a snapshot"
            => "They fail with `NO_SPACE`. Reads, restarts, deletes, trims and retention still \
             work.";
    }
    "Time" {
        "work of a Raft group between two heartbeats": "a sixteenth of the election timeout"
            ("time per turn; `--election-timeout`") => "The rest waits for the next turn.";
        "slow commands and reads": "one of each at a time, on other threads, from {} rows on"
            ("time per turn"),
            SLOW_ROWS: usize = Count(8_192)
            => "They wait, and fail with `BUSY` at their deadline. Other operations overtake \
             them.";
        "proposals waiting for a quorum": "{} and {}" ("memory; `replica::Options`"),
            PROPOSALS: usize = Count(16_384),
            PROPOSAL_BYTES: usize = Bytes(32 * MIB)
            => "`PROPOSALS_FULL`, which clients retry.";
    }
    "Store" {
        "key": "{}" ("format"),
            KEY_BYTES: usize = Bytes(4 * KIB)
            => "Refused. Use a hash of the key.";
        "value, or results of a transaction": "{}" ("one message"),
            VALUE_BYTES: usize = Bytes(8 * MIB)
            => "Refused. Split the value.";
        "conditions and operations of a transaction, or keys of `set_many`": "{}" ("format"),
            OPERATIONS: usize = Count(128)
            => "Refused. Use several, or a Lua script.";
        "page of keys or events, or keys of `get_many`": "{}; a page also ends after {}"
            ("time per turn"),
            PAGE_ITEMS: u32 = Count(10_000),
            PAGE_BYTES: u32 = Bytes(1 << 20);
        "keys of one `ClearRange` or `clear_prefix` during an upgrade": "{}" ("time per turn"),
            CLEARED_KEYS: usize = Count(4_096)
            => "The result says that more are left. Finish the upgrade.";
        "topics, and deliveries, per branch of a transaction": "{} each" ("format"),
            TRANSACTION_OUTPUTS: usize = Count(1_024)
            => "Refused. The records for one topic count as one batch.";
        "keys of a lease": "{}" ("time per turn: they expire together"),
            LEASE_KEYS: usize = Count(65_536)
            => "`QUOTA_EXCEEDED`. Use another lease, or a TTL.";
        "TTL of a lease": "{} to {}" ("format"),
            LEASE_TTL_MIN: Duration = Time(Duration::from_millis(100)),
            LEASE_TTL_MAX: Duration = Time(DAY.saturating_mul(365))
            => "It is clamped, as the response shows.";
        "feeds": "{}" ("time per write"),
            FEEDS: usize = Count(256)
            => "Refused. Use a shorter prefix for several.";
    }
    "Documents" {
        "document or patch as compact JSON": "{}, nested {} deep" ("format"),
            DOCUMENT_BYTES: usize = Bytes(MIB),
            DOCUMENT_NESTING: usize = Count(100)
            => "Refused. Split the document.";
        "operations of a patch": "{}" ("format"),
            PATCH_OPERATIONS: usize = Count(1_000)
            => "Refused. Replace the enclosing value.";
        "bytes that one patch copies": "those of a document" ("time per turn")
            => "Refused. Use several.";
        "changes of a document that a client keeps": "{} and {}; the store keeps one more"
            ("memory"),
            DOCUMENT_CHANGES: usize = Count(128),
            DOCUMENT_CHANGE_BYTES: usize = Bytes(MIB)
            => "A client that is further behind reads the whole document.";
        "open documents per handle": "{}" ("memory of the client"),
            OPEN_DOCUMENTS: usize = Count(256)
            => "Opening fails. Close some, or use another handle.";
    }
    "Log" {
        "Raft groups": "4, and at most {}" ("`--log-groups`, when the cluster is created"),
            LOG_GROUPS: u16 = Count(16)
            => "Dump and restore into a new cluster.";
        "topics per Raft group": "{}"
            ("time per turn: a snapshot starts with a copy of their list"),
            TOPICS: usize = Count(100_000)
            => "`LOG_LIMIT`. Delete topics, or use keys within one.";
        "cursors": "{} per topic, and {} per Raft group" ("format"),
            TOPIC_CURSORS: usize = Count(1_024),
            CURSORS: usize = Count(100_000)
            => "`LOG_LIMIT`. Delete cursors, or keep offsets in the store.";
        "name of a topic, cursor, consumer group or consumer": "{}" ("format"),
            NAME_BYTES: usize = Bytes(255)
            => "Refused.";
        "record": "1 MiB, and at most {}; its key {}"
            ("one message; `record_bytes_max` of the topic"),
            RECORD_BYTES: usize = Bytes(8 * MIB - KIB),
            RECORD_KEY_BYTES: usize = Bytes(4 * KIB)
            => "`PAYLOAD_TOO_LARGE`. Raise the option.";
        "page of records": "{}, or one larger batch" ("time per turn"),
            RECORD_PAGE_BYTES: u32 = Bytes(4 << 20);
        "page of topics, cursors or scheduled records": "{}" ("time per turn"),
            LOG_PAGE_ROWS: u16 = Count(1_000);
        "age of a topic's records; delay of a scheduled record":
            "at most 100 years; an age at least 1 s" ("format") => "Refused.";
        "headers of a scheduled record": "those of any record, less one for `zmesh-scheduled`"
            ("format") => "Refused.";
        "transactions whose offsets are known, per Raft group": "the last {}" ("memory"),
            LOCATED_TRANSACTIONS: usize = Count(65_536)
            => "The offsets of older ones are unknown. Their records stay.";
        "atomic batch": "{} records, and the largest record's size" ("one message"),
            BATCH_RECORDS: usize = Count(65_536)
            => "Refused. Append several.";
    }
    "Consumer groups" {
        "time to settle a delivery; silence before a consumer is removed":
            "30 s; 15 s; each from {} to {}" ("`ack_timeout`, `session_timeout`"),
            CONSUMER_TIMEOUT_MIN: Duration = Time(Duration::from_secs(1)),
            CONSUMER_TIMEOUT_MAX: Duration = Time(Duration::from_secs(24 * 3600));
        "attempts before a record becomes a dead letter": "5; {} in a named job queue"
            ("`tries_max`"),
            /// The attempts span nearly five hours.
            JOB_ATTEMPTS: u32 = Count(100);
        "retry delay":
            "`initial` 1 s, `factor` 2 (1 to 1,000), `maximum` 1 minute (up to 1 day), `jitter` \
             0.2 (0 to 1)";
        "pending records": "4,096, and 256 per consumer; each at most {}"
            ("`pending_max`, `member_pending_max`"),
            PENDING_RECORDS: u32 = Count(65_536)
            => "New records wait.";
        "keys that an ordered consumer group reads ahead": "6,144";
        "keys with waiting jobs that take turns": "2,048 to 6,144" ("memory")
            => "A further key waits until one of them has none.";
        "period of a rate": "1 ms to 1 day";
        "id that a producer chooses for a job": "200 bytes" => "Refused.";
        "records that a worker prefetches":
            "what it can start in 25 ms, up to half of `member_pending_max`"
            ("`WorkerBuilder::prefetch_max`") => "Those not started within 250 ms are released.";
        "dead letters, and records that wait for a retry":
            "what fits into memory, with [exceptions](queues.md#dead-letters)";
        "traceback of a failed attempt": "its last {}",
            TRACEBACK_BYTES: usize = Bytes(8 * KIB);
        "errors and tracebacks of retried and dead jobs, per consumer group": "{}" ("memory"),
            FAILED_ATTEMPT_BYTES: usize = Bytes(8 * MIB)
            => "The oldest are forgotten. A dead letter keeps its error.";
        "consumer groups":
            "{} per topic and {} per Raft group; with a [subject index](../guide/subjects.md), \
             what fits into memory and a list of 4 MiB",
            TOPIC_CONSUMER_GROUPS: usize = Count(64),
            CONSUMER_GROUPS: usize = Count(10_000);
        "definition of a filtered consumer group or a subject index": "{}; {} patterns per filter"
            ("each append is compared with them"),
            /// Each must fit into a page, with others.
            DEFINITION_BYTES: usize = Bytes(512 * KIB),
            FILTER_PATTERNS: usize = Count(1_024);
        "subjects, recent ids and timers of a [subject index](../internals/subjects.md#paging)":
            "the [memory for topics](#memory)"
            => "Appends fail with `QUOTA_EXCEEDED`. Purge the topic, or lower a limit that \
             removes records.";
        "consumers per consumer group; records per fetch or settlement": "{}; {}",
            CONSUMERS: usize = Count(1_024),
            FETCH_RECORDS: usize = Count(1_024);
    }
    "Backups and mirrors" {
        "dump in S3": "400 GiB" ("the 10,000 parts of an upload")
            => "The backup fails. Use a directory.";
        "requests of `zmesh backup now` that wait on one member": "{}" ("one backup at a time"),
            BACKUP_REQUESTS: usize = Count(16)
            => "Further ones wait for a place.";
        "standbys, dumps and comparisons that read from one member":
            "{}, each for {} after its last request; a dump for {}, unless another begins"
            ("memory: each keeps what the cluster has changed since its cut"),
            COPY_SESSIONS: usize = Count(32),
            COPY_IDLE: Duration = Time(MINUTE),
            DUMP_IDLE: Duration = Time(MINUTE.saturating_mul(30))
            => "Further ones are refused with `BUSY`. All end if the disk becomes full.";
        "response that a standby keeps with an idempotency key": "{}" ("memory of the standby"),
            COPIED_RESPONSE_BYTES: usize = Bytes(KIB)
            => "After a promotion, a retry is not applied again, and gets no response.";
        "time for which a queue keeps consumed records for a mirror of it that has stopped": "{}"
            ("disk of the source"),
            MIRROR_HOLD: Duration = Time(DAY)
            => "The records are discarded, and the mirror resumes after the gap.";
        "wait of a topic for a separate mirror of keys that has no contact": "{}"
            ("three times what a standby process needs to take over"),
            MIRROR_KEYS_WAIT: Duration = Time(Duration::from_secs(30))
            => "The topic continues, and a promotion reports it as `ahead`.";
        "pages of a lagging topic that a mirror of keys searches for scheduled jobs, per commit":
            "{}" ("time per turn"),
            MIRROR_JOB_PAGES: usize = Count(8)
            => "The search continues with the next commit. Until it or the topic has caught up, \
             a promotion reports `may_repeat_jobs`.";
        "record of processed jobs that a mirror of keys copies with each commit": "{}"
            ("time per turn; up to 50,000 records that wait behind blocked keys"),
            MIRROR_JOB_BYTES: usize = Bytes(128 * KIB)
            => "The parts that changed last are copied, and a promotion reports \
             `may_repeat_jobs`. Requeue or drop the dead letters that block keys.";
        "free space of the target's store, for the records that its topics lack": "{}, or a tenth"
            ("memory"),
            MIRROR_FREE_BYTES: u64 = Bytes(64 << 20)
            => "Only the keys are copied, with a warning, and a promotion reports `unmatched`. \
             Raise the store's limit.";
    }
    "Credentials" {
        "access policy": "{}, or about 14,000 running programs; {} are reserved for revocations"
            ("one message"),
            POLICY_BYTES: usize = Bytes(2 * MIB),
            /// A full policy keeps this free, so that it can still be tightened.
            POLICY_RESERVE_BYTES: usize = Bytes(64 * KIB)
            => "Additions fail with `QUOTA_EXCEEDED`, and a program that starts waits for the \
             keys of stopped ones to expire. Revoking and removing still work.";
        "time without a link, after which a program's temporary key is removed":
            "{}; {} once its token is no longer valid, unless the policy is half full"
            ("size of the policy"),
            PROCESS_KEY_IDLE: Duration = Time(Duration::from_secs(30)),
            PROCESS_KEY_IDLE_MAX: Duration = Time(DAY)
            => "The program presents its token again. A key that has a link is never removed.";
        "keys from key files that join tokens give one identity": "{}" ("size of the policy"),
            IDENTITY_KEYS: usize = Count(1_024)
            => "Refused. Run programs without a key file, or `zmesh access rotate` the identity.";
        "key prefix in a rule or quota": "{}",
            RULE_PREFIX_BYTES: usize = Bytes(1_024);
        "different denials audited per second": "{} per member, {} per identity",
            AUDITED_DENIALS: usize = Count(16),
            AUDITED_IDENTITY_DENIALS: usize = Count(4)
            => "The others are counted.";
        "audit topic": "{} unless configured; {} changes are kept while the log is unavailable",
            AUDIT_TOPIC_BYTES: u64 = Bytes(64 << 20),
            AUDIT_JOURNAL_CHANGES: usize = Count(256);
        "presentations of join tokens, per member": "20 a second for each; {} in flight",
            JOIN_APPLICATIONS: usize = Count(64);
        "members named in a join token": "{}",
            JOIN_TOKEN_MEMBERS: usize = Count(9);
    }
}
