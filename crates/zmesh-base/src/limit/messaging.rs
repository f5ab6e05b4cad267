//! The limits of messaging between nodes: links, calls, publish/subscribe and sites.

use std::time::Duration;

use super::{KIB, LimitRow, LimitValue, MIB, limits};

limits! {
    MESSAGING_ROWS:
    "Messaging" {
        "publications that count as one message in a send queue": "{}",
            /// A publisher that waits for one node delays all its subscribers. So this many
            /// publications count as one message, and with the default limits small ones can fill
            /// the bytes of a queue.
            PUBLICATIONS_PER_MESSAGE: usize = Count(32);
        "replies that wait for a full send queue": "those of the running handlers"
            => "While those for other peers exceed `--queue-total`, the caller gets \
             `HANDLER_ERROR`.";
        "concurrent requests per `serve` handler": "{}",
            HANDLER_REQUESTS: usize = Count(1_024);
        "unacknowledged `tick_wait` messages of one subject": "{} for a slow handler, and {} for a fast one",
            UNACKNOWLEDGED_TICKS_MIN: u32 = Count(64),
            /// Enough to keep the receiver busy while acknowledgements are in transit.
            UNACKNOWLEDGED_TICKS_MAX: u32 = Count(4_096);
        "headers of a message or record": "{} and {}; {} per name",
            HEADERS: usize = Count(64),
            HEADER_BYTES: usize = Bytes(8 * KIB),
            HEADER_NAME_BYTES: usize = Bytes(255);
        "a handler's error message": "{}",
            HANDLER_ERROR_BYTES: usize = Bytes(1_024)
            => "It is truncated.";
        "inbound connections, native transport": "{}, of which {} in the handshake",
            /// Further ones are closed immediately.
            INBOUND_CONNECTIONS: usize = Count(16_384),
            INBOUND_HANDSHAKES: usize = Count(256);
    }
    "Calls" {
        "patterns that one node serves": "{}, counting pattern, tag and 11 bytes",
            /// The full list must fit into one message.
            SERVED_PATTERN_BYTES: usize = Bytes(4 * MIB);
        "servers that one node knows": "{}",
            KNOWN_SERVERS: usize = Count(500_000);
        "wait for the first link":
            "the call's deadline; 1.2 s after the start without an address to dial";
        "wait for further links before a subject counts as not served":
            "0.4 s after a join; at most 2 s after the first";
        "wait for a node's announcement or confirmation": "1 s";
        "wait before an idempotent call goes to a second server":
            "{}, or a third of its timeout if shorter",
            HEDGE_DELAY: Duration = Time(Duration::from_secs(1));
        "unread replies of a stream": "two batches at each end, each {} or one reply",
            STREAM_BATCH_BYTES: u32 = Bytes(256 * 1024);
        "wait for each reply of a stream": "the request deadline" ("`Calling::timeout`");
    }
    "Publish/subscribe" {
        "queue of a subscription": "64 MiB, counting about 200 bytes more per message" ("`Subscribe::queue`");
        "subscriptions per node": "about 130,000, and at most {}"
            ("one message, counting pattern, queue group and 43 bytes; `--payload-max`"),
            SUBSCRIPTIONS: usize = Count(200_000);
        "subscriptions served by one publisher": "{}",
            SERVED_SUBSCRIPTIONS: usize = Count(500_000);
        "pattern; queue group name": "{}; {}",
            SUBJECT_BYTES: usize = Bytes(255),
            QUEUE_GROUP_BYTES: usize = Bytes(255);
        "time for which a publisher tracks a disconnected subscriber": "{}",
            DISCONNECTED_SUBSCRIBER_TTL: Duration = Time(Duration::from_secs(300))
            => "A possible gap is reported.";
        "unacknowledged messages of a publisher, each counted once plus about 100 bytes per node":
            "{}, or less under a memory budget" ("grows with a `queue_total` above 1 GiB"),
            PUBLISHER_POOL_BYTES: usize = Bytes(32 * MIB)
            => "Publishing waits for linked nodes, up to the ghost timeout. Then a sixteenth is \
                evicted.";
        "wait of publications for a joining node's subscriptions":
            "1 s; in the publisher's first 10 s, that for every 10,000 subscriptions";
        "wait for an unresponsive node when subscribing": "1 s" ("`Subscribe::timeout`");
    }
    "Sites" {
        "uplinks of a hub": "64" ("`--uplinks-max`");
        "forwarding hops": "{}",
            HOPS: u8 = Count(8);
        "unacknowledged bytes to one relayed node": "{}; more wait in its send queue",
            TUNNEL_WINDOW_BYTES: usize = Bytes(4 * MIB);
        "requests in flight that are forwarded without a tunnel":
            "{} per link and {} in total; then `BUSY`",
            /// A site that calls a slow site must leave capacity for the others.
            LINK_FORWARDED_REQUESTS: usize = Count(4_096),
            FORWARDED_REQUESTS: usize = Count(16_384);
        "nodes reachable through one neighbor": "{}",
            NEIGHBOR_ROUTES: usize = Count(10_000);
        "wait for a hub before the next is tried": "{}",
            HUB_DIAL_TIMEOUT: Duration = Time(Duration::from_secs(3));
    }
}
