//! Links a libzmq that has CURVE, timers on the monotonic clock, and the corrections in `unity.sh`.
//!
//! The `zmq` crate builds libzmq 4.3.4 without these, and Cargo ignores the `[patch]` of a dependency.
//! This crate depends on `zmq`, so its library precedes the stock one on the linker's command line. It
//! is one object file, which the first use of any symbol brings in whole. A program that also uses
//! `zmq` itself gets the same library.

use zmq as _;
