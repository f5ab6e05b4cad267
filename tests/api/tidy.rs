//! Is the project still what ARCHITECTURE.md says it is?
//!
//! Layers import downwards only, no modules need each other, pure modules touch no clock, socket, disk or entropy, every file
//! says what it is for, and every link in the documents leads somewhere.

mod imports;

use std::fs;
use std::path::{Path, PathBuf};

use imports::Imports;

/// Layers from the bottom up. A module may import from its own line and from lines above it.
const LAYERS: &[&[&str]] = &[
    &["error", "id", "mutant", "time", "codec", "cow", "member", "pending", "text"],
    &["keys"],
    &["transport"],
    &["protocol"],
    &["link"],
    &["node"],
    &["site"],
    &["wal"],
    &["consensus"],
    &["replica"],
    &["kv", "log", "publish"],
    &["document"],
    &["host"],
    &["status", "dump", "mirror", "listen", "tcp"],
    &["start"],
    &["testing", "config", "gateway"],
    &["former_names"],
    &["cli", "main", "lib"],
];

/// What a pure file has no business with.
const IMPURE: &[&str] = &[
    "Instant::now",
    "SystemTime::now",
    "tokio::",
    "std::fs",
    "std::net::Tcp",
    "std::thread",
    "std::process",
    "std::env",
    "Uuid::new_v4",
    "fastrand::Rng::new(",
    "zmq::",
];

const BANNED_NAMES: &[&str] = &["utils", "util", "helpers", "common", "misc", "types", "manager"];

fn root() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR"))
}

fn files(folder: &str, ending: &str) -> Vec<(String, String)> {
    let mut found = Vec::new();
    let mut folders = vec![root().join(folder)];
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(&folder).expect("a folder of the project") {
            let path = entry.expect("an entry").path();
            if path.is_dir() {
                folders.push(path);
            } else if path.to_string_lossy().ends_with(ending) {
                let text = fs::read_to_string(&path).expect("text");
                let name =
                    path.strip_prefix(root()).expect("inside").to_string_lossy().into_owned();
                found.push((name, text));
            }
        }
    }
    found.sort();
    found
}

/// The code of a file, without comments and without its tests.
fn code(text: &str) -> String {
    // Single items for tests may stand anywhere; the tests themselves are at the end.
    let tests =
        ["#[cfg(test)]\nmod tests", "#[cfg(test)]\npub(super) mod tests", "#[cfg(test)]\n#[path"];
    let end = tests.iter().filter_map(|tests| text.find(tests)).min().unwrap_or(text.len());
    let code = &text[..end];
    let uncommented = code.lines().filter(|line| !line.trim_start().starts_with("//"));
    uncommented.collect::<Vec<_>>().join("\n")
}

fn is_test(file: &str) -> bool {
    ["/tests.rs", "/tests/", "conformance"].iter().any(|part| file.contains(part))
}

fn layer(module: &str) -> Option<usize> {
    LAYERS.iter().position(|modules| modules.contains(&module))
}

#[test]
fn every_file_says_what_it_is_for() {
    for folder in ["src", "tests", "benches", "examples"] {
        for (file, text) in files(folder, ".rs") {
            assert!(text.starts_with("//!"), "{file} has no header");
        }
    }
}

fn imports() -> Imports {
    let files = files("src", ".rs");
    let code = files.iter().filter(|(file, _)| !is_test(file));
    Imports::read(code.map(|(file, text)| (&file[4..], text.as_str())))
}

#[test]
fn layers_import_downwards_only() {
    for ((from, to), example) in imports().between_neighbours() {
        if let ([from], [to]) = (&from[..], &to[..]) {
            let of = |name| layer(name).unwrap_or_else(|| panic!("{name} belongs to no layer"));
            assert!(of(to) <= of(from), "{to} lies above {from}, but {example}");
        }
    }
}

#[test]
fn no_modules_need_each_other() {
    let circle = imports().circle();
    assert!(circle.is_none(), "a circle of modules: {circle:#?}");
}

/// The two tests above can fail.
#[test]
fn a_circle_of_modules_is_found() {
    let read = |below: &str| {
        let files = [("lib.rs", ""), ("a.rs", "pub use crate::b::c::Thing;"), ("b/mod.rs", "")];
        let files = files.into_iter().chain([("b/c.rs", below), ("d.rs", "use crate::a::Thing;")]);
        Imports::read(files).circle()
    };
    assert_eq!(read("struct Thing;"), None);
    assert_eq!(read("#[cfg(test)] mod tests { use crate::d::Other; }"), None);
    let circle = ["b::c needs d", "d needs b::c"].map(str::to_owned).to_vec();
    assert_eq!(read("fn f() { crate::d::g(); }"), Some(circle));
}

#[test]
fn pure_modules_touch_nothing() {
    for (file, text) in files("src", ".rs") {
        // These say in their first line that they touch the world.
        let shell = text.starts_with("//! Shell:") || file.starts_with("src/cli/");
        if is_test(&file) || shell || file == "src/main.rs" {
            continue;
        }
        let code = code(&text);
        for impure in IMPURE {
            let found = code.replace("transport::libzmq::", "").contains(impure);
            assert!(!found, "{file} mentions {impure}, but its header does not begin with Shell:");
        }
    }
}

#[test]
fn names_say_what_is_in_a_file() {
    for (file, _) in files("src", ".rs") {
        let stem = Path::new(&file).file_stem().expect("a name").to_string_lossy().into_owned();
        assert!(!BANNED_NAMES.contains(&stem.as_str()), "{file}: the name says nothing");
    }
}

#[test]
fn links_in_the_documents_lead_somewhere() {
    let mut documents = files("docs", ".md");
    for name in ["README.md", "ARCHITECTURE.md", "CHANGELOG.md"] {
        documents.push((name.to_owned(), fs::read_to_string(root().join(name)).expect(name)));
    }
    for (document, text) in documents {
        let folder = root().join(&document).parent().expect("a folder").to_path_buf();
        for part in text.split("](").skip(1) {
            let target = part.split([')', '#']).next().unwrap_or_default();
            if target.is_empty() || target.starts_with("http") {
                continue;
            }
            assert!(folder.join(target).exists(), "{document} links to {target}, which is missing");
        }
    }
}

#[test]
fn every_dependency_has_its_reason() {
    let manifest = fs::read_to_string(root().join("Cargo.toml")).expect("Cargo.toml");
    let mut section = "";
    let mut previous = "";
    for line in manifest.lines() {
        if line.starts_with('[') {
            section = line;
        } else if section.ends_with("dependencies]") && line.contains('=') {
            assert!(previous.starts_with('#'), "{line} stands there without a reason");
        }
        previous = line;
    }
}
