//! Compiles and runs the Rust code of the README and the manual as doctests.
//!
//! Programs that need a cluster are marked `no_run`; `tests/process/manual` runs those.

macro_rules! pages {
    ($($name:ident: $path:literal,)+) => {
        $(#[doc = include_str!($path)]
        mod $name {})+
    };
}

pages! {
    readme: "../README.md",
    consumer_groups: "../docs/guide/consumer-groups.md",
    documents: "../docs/guide/documents.md",
    embedding: "../docs/guide/embedding.md",
    locks: "../docs/guide/locks.md",
    messaging: "../docs/guide/messaging.md",
    outbox: "../docs/guide/outbox.md",
    publish_subscribe: "../docs/guide/publish-subscribe.md",
    store: "../docs/guide/store.md",
    testing: "../docs/guide/testing.md",
    topics: "../docs/guide/topics.md",
    zeromq_patterns: "../docs/guide/zeromq-patterns.md",
    reference_messaging: "../docs/reference/messaging.md",
    reference_publish_subscribe: "../docs/reference/publish-subscribe.md",
    reference_rust: "../docs/reference/rust.md",
    reference_store: "../docs/reference/store.md",
}
