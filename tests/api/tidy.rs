//! Checks the project rules that ARCHITECTURE.md states.
//!
//! Cargo enforces the layers between crates; these tests enforce those within a crate. They also
//! check that pure modules do no I/O, that platform code stays in one module, that every file has a
//! header, and that links in the documentation resolve.

mod declarations;
mod documents;
mod features;
mod imports;

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use imports::Imports;

/// Top-level modules, lowest layer first. A module may import from its own layer and lower ones.
const LAYERS: &[&[&str]] = &[
    &["error", "id", "mutant", "time", "codec", "cow", "member", "pending", "platform", "text"],
    &["backoff", "feature", "limit", "memory", "origin", "polling", "tier", "timestamp", "watch"],
    &["account", "future", "keys", "layout"],
    &["erased", "expand"],
    &["transport"],
    &["wal"],
    &["consensus"],
    &["replica"],
    &["access", "call", "document", "jobs", "join", "levels", "link", "publish", "route", "site"],
    &["kv", "log", "restriction"],
    &["cuts", "relay"],
    &["held_jobs", "scheduler"],
    &["host"],
    &["feed_repair", "policy_copy", "proxy", "subjects"],
    &["backup", "dump", "mirror", "port"],
    &["nats", "redis", "simple", "zeromq"],
    &["tcp"],
    &["values"],
    &["testing", "config", "env", "http"],
    &["serve"],
    &["__private"],
    &["cli", "main"],
];

/// The same for `zmesh-replica`, whose modules share names with those of other crates.
const REPLICA_LAYERS: &[&[&str]] = &[
    &["applied_log", "inspection", "options", "preparation"],
    &["machine"],
    &["hashes", "sessions"],
    &["disk", "status"],
    &["setup"],
    &["core"],
    &["turn"],
    &["driver"],
    &["__private"],
];

/// The crates whose modules have no order beyond the absence of cycles.
const WITHOUT_LAYERS: &[&str] = &["client", "log", "member", "mesh", "node", "protocol", "store"];

/// The crates that run in simulations.
const SIMULATED: &[&str] =
    &["client", "copies", "log", "member", "mesh", "node", "replica", "server", "store"];

/// Signs of I/O, which a pure module must not contain.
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

/// Signs of code for a particular platform.
const PLATFORM: &[&str] = &["target_os", "target_vendor", "(unix)", "(windows)", "os::linux"];

const BANNED_NAMES: &[&str] =
    &["utils", "util", "helpers", "common", "misc", "types", "manager", "mod"];

fn root() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR"))
}

/// The path and text of each file under `folder` with this suffix.
fn files(folder: &str, suffix: &str) -> Vec<(String, String)> {
    let mut found = Vec::new();
    let mut folders = vec![root().join(folder)];
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(&folder).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() && !path.ends_with("target") {
                folders.push(path);
            } else if path.to_string_lossy().ends_with(suffix) {
                let name = path.strip_prefix(root()).unwrap().to_string_lossy().into_owned();
                found.push((name, fs::read_to_string(&path).unwrap()));
            }
        }
    }
    found.sort();
    found
}

fn rust_files() -> impl Iterator<Item = (String, String)> {
    let folders = ["src", "crates", "tests", "benches", "examples"];
    folders.into_iter().flat_map(|folder| files(folder, ".rs"))
}

/// The `src` folder of each published crate.
fn source_folders() -> impl Iterator<Item = String> {
    let manifests = files("crates", "Cargo.toml").into_iter().map(|(path, _)| path);
    let published = manifests.filter(|path| !path.contains("testkit"));
    published.map(|path| path.replace("Cargo.toml", "src")).chain(["src".to_owned()])
}

/// The source files under `folder`, without tests.
fn sources(folder: &str) -> Vec<(String, String)> {
    let is_test =
        |file: &str| ["/tests.rs", "/tests/", "conformance"].iter().any(|it| file.contains(it));
    files(folder, ".rs").into_iter().filter(|(file, _)| !is_test(file)).collect()
}

fn simulated_sources() -> impl Iterator<Item = (String, String)> {
    SIMULATED.iter().flat_map(|name| sources(&format!("crates/zmesh-{name}/src")))
}

/// The code of a file, without comments and without the test module at its end.
fn code(text: &str) -> String {
    let tests = ["#[cfg(test)]\nmod tests", "#[cfg(test)]\npub(super) mod tests"];
    let end = tests.iter().filter_map(|tests| text.find(tests)).min().unwrap_or(text.len());
    let uncommented = text[..end].lines().filter(|line| !line.trim_start().starts_with("//"));
    uncommented.collect::<Vec<_>>().join("\n")
}

/// The import graph of the crate whose sources are in `folder`.
fn read_imports(folder: &str) -> Imports {
    let files = sources(folder);
    Imports::read(files.iter().map(|(file, text)| (&file[folder.len() + 1..], text.as_str())))
}

/// The import graph of each published crate.
static IMPORTS: LazyLock<Vec<Imports>> =
    LazyLock::new(|| source_folders().map(|folder| read_imports(&folder)).collect());

/// A program that inherits the developer's settings may reach the developer's servers.
#[test]
fn tests_start_programs_without_the_developers_settings() {
    for (file, text) in files("tests/process", ".rs") {
        assert!(!text.contains("Command::new("), "{file}: use `zmesh_testkit::command`");
    }
}

/// tokio picks a branch of an unbiased `select!`, and the order in which a watch channel wakes its
/// receivers, with a generator that a simulation cannot seed.
#[test]
fn simulated_code_uses_no_randomness_of_tokio() {
    for (file, text) in simulated_sources() {
        let code = code(&text);
        let is_biased = |branches: &str| branches.trim_start().starts_with("biased;");
        assert!(code.split("select! {").skip(1).all(is_biased), "{file}: add `biased;`");
        let is_import = |line: &str| line.starts_with("use tokio::sync") && line.contains("watch");
        assert!(!code.lines().any(is_import), "{file}: use `zmesh_base::watch`");
    }
}

/// A task that is spawned in another way outlives its node, or runs on its caller's runtime.
#[test]
fn background_tasks_start_with_spawn_task() {
    // The drivers and the handlers of a node and of its replicas must finish their work at a stop,
    // and so must a worker and a pinned view, which have something to give back.
    let exempt = [
        "/zmesh-mesh/src/drain.rs",
        "/zmesh-mesh/src/handler/",
        "/zmesh-mesh/src/lifecycle.rs",
        "/zmesh-mesh/src/shared",
        "/zmesh-node/src/builder.rs",
        "/disk/",
        "/driver/slow_work.rs",
        "/placement.rs",
        "/fast_path.rs",
        "/consumers/worker.rs",
        "/whole/read.rs",
        "/cuts/held.rs",
    ];
    let signs =
        ["tokio::spawn(", "node.spawn(", "node().spawn(", "runtime.spawn(", "runtime().spawn("];
    for (file, text) in simulated_sources() {
        let code: String = code(&text).split_whitespace().collect();
        let found = signs.iter().find(|sign| code.contains(*sign));
        let is_exempt = exempt.iter().any(|it| file.contains(it));
        assert!(found.is_none() || is_exempt, "{file}: use `spawn_task` or a `LeaderTask`");
    }
}

/// A hidden item is still public, so users could come to depend on it.
#[test]
fn nothing_is_hidden_but_private_modules() {
    for (file, text) in source_folders().flat_map(|folder| sources(&folder)) {
        let code = code(&text).replace("#[doc(hidden)]\npub mod __private", "");
        let is_hiding = code.contains("doc(hidden)") && !file.contains("zmesh-derive");
        assert!(!is_hiding, "{file}: do not export the item, or mark the method `#[internal]`");
    }
}

#[test]
fn every_file_says_what_it_is_for() {
    for (file, text) in rust_files() {
        assert!(text.starts_with("//!"), "{file} has no header");
    }
}

#[test]
fn layers_import_downwards_only() {
    for (folder, imports) in source_folders().zip(&*IMPORTS) {
        if WITHOUT_LAYERS.iter().any(|name| folder == format!("crates/zmesh-{name}/src")) {
            continue;
        }
        let layers = if folder.contains("zmesh-replica") { REPLICA_LAYERS } else { LAYERS };
        let layer = |name: &String| {
            let layer = layers.iter().position(|modules| modules.contains(&name.as_str()));
            layer.unwrap_or_else(|| panic!("{name} belongs to no layer"))
        };
        for ((from, to), example) in imports.between_siblings() {
            if let ([from], [to]) = (&from[..], &to[..]) {
                assert!(layer(to) <= layer(from), "{to} is above {from}, but {example}");
            }
        }
    }
}

#[test]
fn no_modules_need_each_other() {
    let benches = files("benches", "/main.rs");
    let benches = benches.iter().map(|(file, _)| file.trim_end_matches("/main.rs"));
    let others = ["crates/zmesh-testkit/src", "python/rust"].into_iter().chain(benches);
    let others = others.map(|folder| (folder.to_owned(), read_imports(folder).cycle()));
    let published = source_folders().zip(&*IMPORTS).map(|(folder, imports)| {
        // Each folder of the mesh adds the methods of its topic to `Core` and `Mesh`.
        let is_mesh = folder.contains("zmesh-mesh");
        let cycle =
            if is_mesh { imports.cycle_of_files(&["core", "mesh"]) } else { imports.cycle() };
        (folder, cycle)
    });
    for (folder, cycle) in published.chain(others) {
        assert!(cycle.is_none(), "modules of {folder} form a cycle: {cycle:#?}");
    }
}

/// Shows that the two tests above can fail.
#[test]
fn a_cycle_of_modules_is_found() {
    let read = |below: &str| {
        let files = [("lib.rs", ""), ("a.rs", "pub use crate::b::c::Thing;"), ("b.rs", "")];
        let files = files.into_iter().chain([("b/c.rs", below), ("d.rs", "use crate::a::Thing;")]);
        Imports::read(files).cycle()
    };
    assert_eq!(read("struct Thing;"), None);
    assert_eq!(read("#[cfg(test)] mod tests { use crate::d::Other; }"), None);
    let cycle = ["b::c needs d", "d needs b::c"].map(str::to_owned).to_vec();
    assert_eq!(read("fn f() { crate::d::g(); }"), Some(cycle));
}

/// Shows that the rule for the mesh can fail.
#[test]
fn a_cycle_of_files_is_found() {
    let files = [("lib.rs", ""), ("a/b.rs", "use crate::c::C;"), ("c.rs", "use crate::a::b::B;")];
    let imports = Imports::read(files.into_iter());
    assert!(imports.cycle_of_files(&[]).is_some());
    assert_eq!(imports.cycle_of_files(&["c"]), None);
}

#[test]
fn pure_modules_touch_nothing() {
    for (file, text) in source_folders().flat_map(|folder| sources(&folder)) {
        // Public modules keep the marker out of their documentation.
        let is_shell = text.starts_with("//! Shell:") || text.contains("\n// Shell:");
        if is_shell || file.starts_with("src/cli") || file == "src/main.rs" {
            continue;
        }
        let code = code(&text).replace("transport::libzmq::", "");
        let found = IMPURE.iter().find(|impure| code.contains(*impure));
        assert_eq!(found, None, "{file} does I/O, but its header does not start with `Shell:`");
    }
}

/// Adding a caller's `Duration::MAX` to an `Instant` panics, whereas `Time` saturates.
#[test]
fn deadlines_are_not_computed_with_instants() {
    for (file, text) in source_folders().flat_map(|folder| sources(&folder)) {
        let is_test = file.contains("/conformance") || file.contains("testkit");
        assert!(is_test || !code(&text).contains("Instant::now() +"), "{file}: use a `Clock`");
    }
}

#[test]
fn platform_code_is_in_one_module() {
    for (file, text) in source_folders().flat_map(|folder| sources(&folder)) {
        let code = code(&text);
        let found = PLATFORM.iter().find(|sign| code.contains(*sign));
        assert!(found.is_none() || file.contains("/src/platform"), "{file} has {found:?}");
    }
}

/// Text that bypasses `terminal` could carry other people's escape sequences to a terminal.
#[test]
fn commands_write_through_the_terminal_module() {
    // The watchdog's standard output is a pipe to its parent.
    let exempt = ["src/cli/output/terminal.rs", "src/cli/commands/data/lock/watchdog.rs"];
    for (file, text) in sources("src").iter().filter(|(file, _)| !exempt.contains(&file.as_str())) {
        let code = code(text);
        let signs = ["io::stdout()", "io::stderr()", "print!", "println!"];
        assert_eq!(signs.iter().find(|sign| code.contains(*sign)), None, "{file}");
    }
}

#[test]
fn names_say_what_is_in_a_file() {
    for (file, text) in rust_files() {
        let stem = Path::new(&file).file_stem().unwrap().to_string_lossy().into_owned();
        assert!(!BANNED_NAMES.contains(&stem.as_str()), "{file}: the name says nothing");
        assert!(!text.contains("\n#[path"), "{file}: share code through zmesh-testkit");
    }
}

/// A dependency that is inherited from the workspace has its reason there.
#[test]
fn every_dependency_has_its_reason() {
    let workspace = fs::read_to_string(root().join("Cargo.toml")).unwrap();
    for manifest in
        files("crates", "Cargo.toml").into_iter().map(|(_, text)| text).chain([workspace])
    {
        let mut section = "";
        let mut previous = "";
        for line in manifest.lines() {
            let is_exempt = line.contains("workspace = true")
                || line.starts_with('#')
                || line.starts_with("zmesh-");
            if line.starts_with('[') {
                section = line;
            } else if section.ends_with("dependencies]") && line.contains('=') && !is_exempt {
                assert!(previous.starts_with('#'), "{line} has no reason");
            }
            previous = line;
        }
    }
}
