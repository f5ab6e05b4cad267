//! The limits of the ports, and of the files that a server reads.
//!
//! The store enforces some of those of Redis. A change to one of these needs a
//! [feature](crate::feature).

use std::time::Duration;

use super::{KIB, LimitRow, LimitValue, MIB, MINUTE, limits};

limits! {
    PORTS_ROWS:
    "All ports" {
        "authenticated connections": "{} for HTTP, {} for each other port",
            HTTP_CONNECTIONS: usize = Count(2_048),
            PORT_CONNECTIONS: usize = Count(10_000)
            => "The next client's first request fails.";
        "other connections, such as health probes":
            "the [unused part](../internals/ports.md#connections) of that, plus {}",
            SPARE_CONNECTIONS: usize = Count(256)
            => "The oldest is closed with an error.";
        "TLS handshake; not reading a response, even while sending": "{}; {}",
            TLS_HANDSHAKE_TIMEOUT: Duration = Time(Duration::from_secs(10)),
            PORT_WRITE_TIMEOUT: Duration = Time(Duration::from_secs(30))
            => "Disconnected.";
        "time to send a request, or to authenticate to Redis": "{}",
            /// From the first byte of a request to its last.
            PORT_REQUEST_TIMEOUT: Duration = Time(Duration::from_secs(60))
            => "Disconnected; 408 in HTTP.";
        "idle plain TCP connection": "{}",
            TCP_IDLE_TIMEOUT: Duration = Time(Duration::from_secs(10 * 60))
            => "Disconnected.";
        "requests and replies beyond 4 KiB":
            "the [budgets](#memory); a request [counts several \
             times](../internals/ports.md#reservations)"
            => "A request waits up to 5 s, then gets `BUSY` and is disconnected. An error replaces \
             a reply. [HTTP](#http) and [NATS](#nats) differ.";
    }
    "Stopping" {
        "request, or call to a ZeroMQ or NATS worker": "{}",
            /// As long as for a request that a handler of the node has received.
            STOP_GRACE: Duration = Time(Duration::from_secs(3))
            => "`SHUTTING_DOWN`, with an unknown effect unless it is a known read. A worker's \
             caller gets `PEER_LOST`.";
        "HTTP or ZeroMQ wait for a lock, delivery or record; event stream; blocked Redis command":
            "{}",
            /// Shorter, because such a wait may take minutes.
            STOP_WAIT_GRACE: Duration = Time(Duration::from_millis(200))
            => "`SHUTTING_DOWN`. The last two are closed, so that the client continues at \
             another node.";
    }
    "HTTP" {
        "watches and subscriptions; topic streams": "{}; {}",
            /// These streams share their event data.
            HTTP_STREAMS: usize = Count(1_536),
            /// Each of these reads independently.
            HTTP_TOPIC_STREAMS: usize = Count(64)
            => "503, or the event `problem` for a browser.";
        "URL and headers": "{}, within {}",
            /// A much larger request is not read in full.
            HTTP_HEADER_BYTES: usize = Bytes(32 * KIB),
            /// Also the idle timeout.
            HTTP_HEADERS_TIMEOUT: Duration = Time(Duration::from_secs(30))
            => "431, or disconnected.";
        "request body": "{}",
            /// The largest value in base64, plus a margin.
            HTTP_BODY_BYTES: usize = Bytes(16 * MIB)
            => "413.";
        "tags in `If-Match` or `If-None-Match`": "{}",
            /// Each may become a condition of one transaction.
            HTTP_CONDITION_TAGS: usize = Count(64)
            => "400.";
        "elements of a JSON payload": "{}, nested 127 deep",
            PAYLOAD_ELEMENTS: u64 = Count(1 << 20)
            => "400.";
        "all request bodies; all unsent responses and events": "the [budgets](#memory)"
            => "503, for a body after up to 5 s; 413 or 502 if it can never fit. A stream ends \
             with `problem`.";
        "buffered changes per watch": "{}, plus one change",
            HTTP_WATCH_BYTES: u32 = Bytes(64 << 10)
            => "It catches up from the history.";
        "buffered messages per subscription": "64 MiB"
            => "The oldest are dropped and reported as `missed`.";
        "wait for a reply, lock or delivery": "{}",
            HTTP_WAIT: Duration = Time(Duration::from_secs(300))
            => "400.";
        "records per consumer group fetch": "{}",
            HTTP_FETCH_RECORDS: u32 = Count(100);
        "topics, consumer groups and cursors in `/metrics` and the console": "{} each",
            /// It bounds the cardinality of the series.
            REPORTED_ROWS: usize = Count(1_000)
            => "The rest are omitted.";
        "nodes in the console": "{}, of which {} have figures, and {} that have left",
            CONSOLE_NODES: usize = Count(2_000),
            CONSOLE_SURVEYED_NODES: usize = Count(512),
            CONSOLE_LEFT_NODES: usize = Count(256)
            => "Members come first.";
        "links in the console's picture of the mesh": "{}",
            CONSOLE_LINKS: usize = Count(10_000)
            => "The busiest are shown, and all of a selected node.";
        "actions in the consoles of one node, in ten minutes": "{}",
            CONSOLE_ACTIONS: usize = Count(4_096)
            => "`BUSY`, because the node remembers each for its retries.";
        "served subjects in a node's status": "{}",
            STATUS_SUBJECTS: usize = Count(100)
            => "The rest are omitted.";
        "graphs of the console": "{} series of one hour" ("12 MB"),
            CONSOLE_SERIES: usize = Count(8_192)
            => "Further figures have no graph.";
    }
    "Redis" {
        "key": "that of the [store](#store); 12 or 13 bytes less outside the first of the 16 databases";
        "command": "{}, as in Redis; {} if blocking, {} inline, {} before authentication",
            REDIS_COMMAND_BYTES: usize = Bytes(512 * MIB),
            /// The outcome of a blocking command includes the command and its keys.
            REDIS_BLOCKING_BYTES: usize = Bytes(MIB),
            /// As in Redis.
            REDIS_INLINE_BYTES: usize = Bytes(64 * KIB),
            /// As in Redis.
            REDIS_UNAUTHENTICATED_BYTES: usize = Bytes(16 * KIB);
        "channel name": "255 bytes as an encoded subject; 243 for a shard channel";
        "string, element, member, or field with its value": "that of a value" ("one message")
            => "Refused.";
        "work of a command, transaction or script":
            "{} million steps, each about one element; a script also has {} of CPU time for each \
             million" ("other writes wait for it; `CONFIG SET work-limit MILLIONS`"),
            REDIS_WORK_MILLIONS: u32 = Count(50),
            SCRIPT_TIME_PER_MILLION: Duration = Time(Duration::from_millis(200))
            => "It changes nothing, and `ZmeshRedisLimit` fires. Single commands that delete \
             have no limit.";
        "memory of a command, transaction or script":
            "3/4 of the store's limit plus 3/2 of its free space, and at least four values; for \
             Lua's values, half of the limit, or up to {} if the memory for replies has that"
            ("`--memory-max`"),
            LUA_BYTES_MIN: usize = Bytes(64 * MIB)
            => "As for work, but it applies to commands that delete too. Deleting a key or a \
             range needs little.";
        "command, transaction or reply; a script's calls and reply together":
            "two fifths of the store's limit, and at least a value" ("`--memory-max`")
            => "As for work. At its port, it must also fit into the [budget](#memory).";
        "replies to writes that members keep until their ports have them":
            "together a quarter of the store's limit or the size of two values, plus one reply. \
             [Pinned](#memory) ones do not count, and three classes of small ones have a reserve \
             of {} each"
            ("`--memory-max`"),
            SPOOL_RESERVE_BYTES: usize = Bytes(MIB)
            => "A command with such a reply waits, and changes nothing meanwhile. Those that a \
             dead port leaves behind expire.";
        "time for which members keep such a reply, or a command that is larger than a value":
            "{}, not counting outages" ("memory"),
            SPOOL_TTL: Duration = Time(MINUTE)
            => "The command fails with `LOADING`, or its connection closes.";
        "collection that is packed into one row": "{} elements and {}" ("time per write"),
            PACK_ELEMENTS: usize = Count(128),
            PACK_BYTES: usize = Bytes(2 * KIB)
            => "It gets a row for each element, and keeps those if it shrinks.";
        "time until a command fails": "60 s"
            => "With `--redis-explicit-errors` it is 5 s. A pop, script, transaction or write to a \
             whole collection then fails only after 5 s without a leader.";
        "outage through which a port waits for a pop, script, transaction or write to a whole \
             collection that may have been applied": "{}" ("a cluster may never return"),
            OUTAGE_MAX: Duration = Time(MINUTE.saturating_mul(60))
            => "The connection closes, and what a pop has removed is lost.";
        "time of a script before waiting ones go first": "{}",
            SCRIPT_TRIAL_TIME: Duration = Time(Duration::from_millis(50));
        "memory of a script beyond 1 MiB, including garbage":
            "the leader's [budget](#memory) for replies; a larger script may use half of the \
             store's limit" => "It waits up to 60 s, then `BUSY`.";
        "nesting of JSON, MessagePack or a script's reply": "{}",
            /// Each level takes space on the native stack.
            SCRIPT_NESTING: usize = Count(128);
        "cached scripts":
            "{} and an additional eighth of the store's limit, from 256 KiB to 16 MiB",
            CACHED_SCRIPTS: usize = Count(2_048)
            => "The oldest are evicted, those of `SCRIPT LOAD` last and never by `EVAL`.";
        "pipeline of a client that reads nothing meanwhile":
            "{}, within two thirds of the budget for requests",
            PIPELINE_BACKLOG_BYTES: usize = Bytes(64 * MIB)
            => "After 2 s, the rest is discarded, and `BUSY` follows the last reply.";
        "entries of the slow log": "128, and at most {}" ("`CONFIG SET slowlog-max-len`"),
            /// At this length, the entries take up to 20 MiB.
            REDIS_SLOW_LOG_ENTRIES: i64 = Count(4_096);
        "lag of a subscriber": "{}, counting about 200 bytes more per message",
            /// Redis's 32 MB, plus a margin for the overhead that a queue counts for each message.
            REDIS_LAG_BYTES: usize = Bytes(40 * MIB)
            => "Disconnected.";
    }
    "NATS" {
        "message with its headers; control line": "1 MiB (`--nats-payload-max`); {}",
            /// Without the line break, as in `nats-server`.
            NATS_LINE_BYTES: usize = Bytes(4_096)
            => "Disconnected.";
        "subject, after percent-encoding; queue group": "255 bytes each" => "Refused.";
        "subscriptions, not counting inboxes":
            "as for [one node](#publishsubscribe)" => "Refused.";
        "percent-encoded headers and reply subject of a message that leaves the port":
            "8 KiB, unless it goes to an inbox"
            => "Only the port's own clients get it, and the publisher gets an error.";
        "lag of a client": "{}",
            /// As in `nats-server`.
            NATS_LAG_BYTES: usize = Bytes(64 * MIB)
            => "Disconnected.";
        "call of a handler": "{}",
            /// A NATS request has no deadline of its own.
            NATS_CALL_TIMEOUT: Duration = Time(Duration::from_secs(60))
            => "Error 504.";
        "requests of a client under a policy whose replies need no rule": "the latest {}",
            NATS_PERMITTED_REPLIES: usize = Count(16_384)
            => "The reply needs a rule for its inbox.";
        "time to send a message, including a wait for the budget":
            "60 s; a large one may stall for 2 s while others wait"
            => "Disconnected, with an error after which clients reconnect.";
        "time to authenticate; unanswered pings": "{}; {}",
            /// Until the first operation of the client.
            NATS_CONNECT_TIMEOUT: Duration = Time(Duration::from_secs(10)),
            /// As in `nats-server`.
            NATS_UNANSWERED_PINGS: u8 = Count(2)
            => "Disconnected.";
        "request that opens a WebSocket": "{}, {} headers, 10 s",
            /// A browser sends all cookies of the host.
            WEBSOCKET_REQUEST_BYTES: usize = Bytes(32 * KIB),
            WEBSOCKET_HEADERS: usize = Count(100)
            => "Disconnected.";
        "consumers of a stream, including ephemeral ones and watchers":
            "about 35,000; each slows its writes" ("[memory for topics](#memory)") => "Refused.";
        "configuration of a stream or consumer": "that of a [subject index](#consumer-groups)"
            => "Refused.";
        "pending messages of a consumer": "`max_ack_pending`" ("memory for topics")
            => "New messages wait.";
        "outage through which a port waits for messages that it may have taken for a consumer":
            "as for [Redis](#redis)"
            => "They return after `ack_wait`; a consumer without acknowledgements misses them.";
        "publications and requests (about 3 KiB each) of a connection that wait for the log":
            "2 MiB; {} once none has finished for 0.1 s"
            ("half of the budget for requests, three quarters for all connections: about 5,000 and \
             7,500 requests in a member of 512 MiB"),
            /// As in a stream's queue in `nats-server`.
            NATS_BACKLOG_BYTES: usize = Bytes(128 * MIB)
            => "Its further messages wait.";
        "headers of a stored message": "{}",
            /// As in `nats-server`.
            NATS_STORED_HEADER_BYTES: usize = Bytes(65_535)
            => "Refused.";
        "batch of a direct get": "{}",
            NATS_DIRECT_GET_BYTES: usize = Bytes(4 * MIB)
            => "It ends, and reports what remains.";
    }
    "ZeroMQ" {
        "message, counting 128 bytes more per frame":
            "{}; the payload limit for publications and calls",
            /// It exceeds the limits of the mesh and the store, so that those refuse a request
            /// without costing the connection.
            ZEROMQ_MESSAGE_BYTES: usize = Bytes(16 * MIB)
            => "Disconnected; a request gets an error first.";
        "handshake": "{}",
            ZEROMQ_HANDSHAKE_TIMEOUT: Duration = Time(Duration::from_secs(10))
            => "Disconnected.";
        "requests in flight per socket": "{}, or 16 MiB",
            ZEROMQ_REQUESTS: usize = Count(256)
            => "Further ones are not read. Heartbeats continue.";
        "wait for a reply or record": "{}",
            ZEROMQ_WAIT: Duration = Time(Duration::from_secs(300))
            => "`INVALID_PAYLOAD`.";
        "page of keys or records": "about {} and {}",
            ZEROMQ_PAGE_ITEMS: u32 = Count(1_000),
            ZEROMQ_PAGE_BYTES: u32 = Bytes(1 << 20);
        "patterns per worker; its concurrency": "{}; {}",
            ZEROMQ_WORKER_PATTERNS: usize = Count(64),
            ZEROMQ_WORKER_CONCURRENCY: usize = Count(1_024)
            => "Logged; the worker serves nothing.";
        "calls that wait for a worker, per pattern and node": "{}, each for half of its timeout",
            ZEROMQ_WAITING_CALLS: usize = Count(10_000)
            => "Tried elsewhere, then `BUSY`.";
        "time for a stopping node to pass on the messages of its bridges": "{}",
            ZEROMQ_BRIDGE_STOP: Duration = Time(Duration::from_secs(8))
            => "The rest is lost, and that is logged.";
        "wait of a bridge for a reply after its caller has left, and for a server after its client has closed": "{}",
            ZEROMQ_BRIDGE_WAIT: Duration = Time(Duration::from_secs(30))
            => "The server is disconnected; the client's requests are dropped.";
        "queued messages per SUB socket": "64 MiB"
            => "The oldest are dropped and counted.";
    }
    "Files" {
        "configuration file; allow-list; token or password file": "{}; {}; {}",
            CONFIG_FILE_BYTES: u64 = Bytes(1024 * 1024),
            ALLOW_LIST_BYTES: usize = Bytes(8 * MIB),
            TOKEN_FILE_BYTES: u64 = Bytes(64 << 10);
    }
}
