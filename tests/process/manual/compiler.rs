//! Compiles a program of the manual against the libraries that this test was built with.
//!
//! Cargo would build them again for a project of its own, which takes minutes. The target directory
//! may hold several builds of each, so Cargo's fingerprints decide which ones belong together.

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::Value;

/// The crates that the programs may use.
const CRATES: [&str; 4] = ["serde", "serde_json", "tokio", "zmesh"];

/// A shell command that compiles the file which is appended to it.
pub(super) fn rustc() -> String {
    let test = std::env::current_exe().unwrap();
    let deps = test.parent().unwrap();
    let fingerprints = deps.with_file_name(".fingerprint");
    let (name, hash) = test.file_name().unwrap().to_str().unwrap().rsplit_once('-').unwrap();
    let own = fingerprints.join(format!("zmesh-{hash}/test-integration-test-{name}.json"));
    let own: Value = serde_json::from_slice(&fs::read(own).expect("Cargo's fingerprint")).unwrap();

    let mut command =
        format!("rustc --edition 2024 -D warnings -L 'dependency={}'", deps.display());
    for name in CRATES {
        // A dependency is `[package, name, is_public, fingerprint]`.
        let dependency = own["deps"].as_array().unwrap().iter().find(|it| it[1] == name);
        let fingerprint = dependency.and_then(|it| it[3].as_u64()).expect(name);
        let library = deps.join(library(&fingerprints, name, fingerprint));
        command += &format!(" --extern '{name}={}'", library.display());
    }
    command
}

/// The file name of the build of a library that has this fingerprint.
fn library(fingerprints: &Path, name: &str, fingerprint: u64) -> PathBuf {
    let wanted = format!("{:016x}", fingerprint.swap_bytes());
    let is_wanted = |unit: &PathBuf| {
        fs::read_to_string(unit.join(format!("lib-{name}"))).is_ok_and(|found| found == wanted)
    };
    let mut units = fs::read_dir(fingerprints).unwrap().map(|unit| unit.unwrap().path());
    let unit = units.find(is_wanted).unwrap_or_else(|| panic!("{name} has been rebuilt"));
    format!("lib{}.rlib", unit.file_name().unwrap().display()).into()
}
