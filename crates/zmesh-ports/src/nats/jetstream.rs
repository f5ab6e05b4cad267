//! Shell: JetStream on the log. A stream is a topic with a subject index, and a consumer is one of
//! its consumer groups. A message's sequence is its offset plus one, and its subject is its key.
//!
//! The port only translates: nothing here has to survive it, and no port owns a stream or a
//! consumer. The [`service`] takes the messages that a session recognizes by their [`route`] or in
//! the [`catalog`]. The [`appender`] stores publications, a [`dispatcher`] serves each consumer that
//! is in use at this port, and the [`api`] answers all other requests. Each of them acts on behalf
//! of the [`requester`], so the log checks its rights.

mod account;
mod acks;
mod advisories;
mod announcements;
mod api;
mod appender;
mod backend;
mod catalog;
mod consumer_config;
mod descriptions;
mod dispatcher;
mod dispatchers;
mod due_work;
mod error;
mod fuzz;
mod json;
mod monitoring;
mod names;
mod outages;
mod publication;
mod pull;
mod push;
mod readiness;
mod reads;
mod relay;
mod replication;
mod requester;
mod route;
mod schedule;
mod search;
mod service;
mod stored;
mod stream_config;
mod times;
mod turns;
mod workload;

pub(super) use fuzz::fuzz;
pub(super) use requester::{StreamRequester, StreamUser};
pub(super) use service::{JetStream, StreamDestination};
pub(super) use times::format as format_time;
pub(super) use workload::ClientWorkload;
