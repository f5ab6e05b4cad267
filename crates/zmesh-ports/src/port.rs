//! What all ports share: listening, tokens, timeouts, metrics and errors.

pub(crate) mod listen;
#[cfg_attr(
    not(feature = "tcp"),
    expect(dead_code, reason = "the gateway has its own constructors")
)]
pub(crate) mod problem;
pub(crate) mod tokens;
#[cfg_attr(not(feature = "http"), allow(dead_code, reason = "only the gateway reads the counters"))]
pub(crate) mod traffic;
pub(crate) mod write_timeout;
