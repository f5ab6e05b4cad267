//! Everything that differs between operating systems. No other module has a platform `cfg`.
//!
//! A build without default features needs only [`cpu`], [`ipc`] and [`permissions`], which compile
//! everywhere. The modules behind the `system` feature need Unix: each has a Linux version and a
//! portable one for macOS.

pub mod cpu;
#[cfg(feature = "system")]
pub mod fs;
pub mod ipc;
#[cfg(feature = "system")]
pub mod memory;
pub mod permissions;
#[cfg(feature = "system")]
pub mod process;

#[cfg(all(feature = "system", not(unix)))]
compile_error!("only the light library supports this platform: use `default-features = false`");
