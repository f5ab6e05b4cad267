//! Paths in Cargo's target folder.
//!
//! Cargo passes `CARGO_BIN_EXE_zmesh` and `CARGO_TARGET_TMPDIR` only to the tests and benches of
//! the root package, so this crate derives both from the path of the running executable.

use std::path::PathBuf;

/// The folder of the build profile, such as `target/debug`. Test and bench executables are in its
/// `deps` subfolder.
fn profile_dir() -> PathBuf {
    let executable = std::env::current_exe().unwrap();
    executable.ancestors().nth(2).expect("an executable in the target folder").to_owned()
}

/// The `zmesh` binary that Cargo built for the running integration test or bench.
pub fn binary() -> PathBuf {
    let binary = profile_dir().join(format!("zmesh{}", std::env::consts::EXE_SUFFIX));
    assert!(binary.is_file(), "{} is missing: run `cargo build`", binary.display());
    binary
}

/// `target/tmp`, for files that outlive a test.
pub(crate) fn scratch_dir() -> PathBuf {
    let dir = profile_dir().with_file_name("tmp");
    std::fs::create_dir_all(&dir).unwrap();
    dir
}
