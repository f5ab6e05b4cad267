//! Tests of the library: nodes and clusters in this process, wire formats, storage, fuzz targets
//! and project rules.
//!
//! These tests share one process. A test that measures or changes process-wide state must call
//! [`zmesh_testkit::rerun_in_own_process`].

#![expect(clippy::unwrap_used, reason = "`allow-unwrap-in-tests` does not cover helper functions")]

mod acks;
mod batches;
mod call;
mod compaction;
mod consumers;
mod damaged_replicas;
mod document;
mod dump;
mod env;
mod failover;
mod feature_levels;
mod fuzz;
mod group_changes;
mod handlers;
mod hostile_mesh;
mod hostile_wire;
mod http;
mod join;
mod kv;
mod leader_tasks;
mod lifecycle;
mod limits;
mod log;
mod members;
mod memory;
mod merging;
mod mesh;
mod metrics;
mod mirror;
mod nats;
mod outbox;
mod permissions;
mod policy;
mod port_rights;
mod ports;
mod publish;
mod publish_outages;
mod queues;
mod raft_groups;
mod rebuilt;
mod redis;
mod relays;
mod replica;
mod scheduled;
mod serve;
mod sessions;
mod shapes;
mod sites;
mod storage;
mod subjects;
mod sync_modes;
mod tcp;
mod tick_windows;
mod tidy;
mod transports;
mod waits;
mod whole_keys;
mod wire;
mod worker;
mod zeromq;
