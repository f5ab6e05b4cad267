//! Deterministic simulations in virtual time: of replicas, of complete clusters with their clients,
//! of routes and of shared documents; and scripted Raft scenarios.

#![expect(clippy::unwrap_used, reason = "`allow-unwrap-in-tests` does not cover helper functions")]

mod ageing;
mod cluster;
mod distant_client;
mod document;
mod full_disk;
mod leaders;
mod replicas;
mod routes;
mod scenarios;
