//! Has the linker put the functions that a member runs side by side.
//!
//! Linux maps a program in pieces of 64 KiB. A member runs a fifth of the binary, and would keep two thirds of it in
//! memory if those functions were scattered. `update.py` writes their list; an outdated list costs only memory.

use std::env::var;

fn main() {
    println!("cargo::rerun-if-changed=linker/order.ld");
    let is = |name: &str, value: &str| var(name).is_ok_and(|it| it == value);
    // GNU ld and LLD understand the script; others, such as mold, do not.
    let flags = var("CARGO_ENCODED_RUSTFLAGS").unwrap_or_default();
    let is_usual_linker =
        var("RUSTC_LINKER").is_err() && var("MOLD_PATH").is_err() && !flags.contains("link");
    if is("PROFILE", "release")
        && is("TARGET", "x86_64-unknown-linux-gnu")
        && is_usual_linker
        && let Ok(root) = var("CARGO_MANIFEST_DIR")
    {
        println!("cargo::rustc-link-arg-bins=-T{root}/linker/order.ld");
    }
}
