//! Links a Lua 5.1 that hashes every byte of a string, as that of Redis does since 7.0.
//!
//! This crate depends on `mlua`, so its library precedes the stock one on the linker's command line,
//! and defines every symbol first. The feature `external` of `mlua-sys` would avoid the second build,
//! but would break programs that enable `vendored` themselves.

use mlua as _;
