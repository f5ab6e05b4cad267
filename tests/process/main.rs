//! Tests that start the `zmesh` binary.
//!
//! Start it with [`zmesh_testkit::command`]. A test that uses fixed or default ports needs a
//! [`zmesh_testkit::PrivateNetwork`].

#![expect(clippy::unwrap_used, reason = "`allow-unwrap-in-tests` does not cover helper functions")]

mod axis;
mod backup;
mod cli;
mod clients;
mod cluster;
mod demo;
mod document;
mod kv;
mod linearizable;
mod manual;
mod matrix;
mod operations;
mod otlp;
mod publishing;
mod security;
mod threads;
