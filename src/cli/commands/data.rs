//! Commands that read and write keys, documents, locks, jobs and topics.

pub(crate) mod doc;
pub(crate) mod job;
pub(crate) mod kv;
pub(crate) mod lock;
pub(crate) mod log;
