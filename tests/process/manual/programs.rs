//! Runs the guide's Rust programs that need a cluster, which doctests only compile.

use std::fmt::Write;
use std::fs;

use super::{PAGES, PrivateNetwork, Session, compiler, docs};

/// The page, line and code of each `rust,no_run` block.
fn programs() -> Vec<(&'static str, usize, String)> {
    let mut programs = Vec::new();
    for &page in PAGES {
        let text = fs::read_to_string(docs().join(page)).unwrap();
        let mut lines = (1..).zip(text.lines());
        while let Some((number, _)) = lines.find(|(_, line)| *line == "```rust,no_run") {
            let code = lines.by_ref().map(|(_, line)| line).take_while(|line| *line != "```");
            programs.push((page, number, code.flat_map(|line| [line, "\n"]).collect()));
        }
    }
    programs
}

/// A reader runs them against one cluster, and some more than once.
#[test]
fn programs_of_the_guide_run_twice_against_one_cluster() {
    // Linking takes longer than compiling, so they share a binary. Its argument selects one.
    let programs = programs();
    let mut source = String::new();
    let mut arms = String::new();
    assert!(!programs.is_empty());
    for (index, (_, _, code)) in programs.iter().enumerate() {
        writeln!(source, "mod p{index} {{\n{code}pub fn run() {{ main().unwrap() }} }}").unwrap();
        write!(arms, r#""{index}" => p{index}::run(), "#).unwrap();
    }
    let argument = "&*std::env::args().nth(1).unwrap()";
    writeln!(source, "fn main() {{ match {argument} {{ {arms}_ => unreachable!() }} }}").unwrap();

    let network = PrivateNetwork::new();
    let mut session = Session::start(&network);
    fs::write(session.work.path().join("programs.rs"), source).unwrap();
    let setup = format!(
        "{} programs.rs && zmesh cluster start && export ZMESH_CONNECT=tcp://127.0.0.1:7700",
        compiler::rustc()
    );
    if let Err(problem) = session.run(0, &setup) {
        panic!("{problem}\n\n{}", session.transcript());
    }
    for round in 1..=2 {
        for (index, (page, line, _)) in programs.iter().enumerate() {
            if let Err(problem) = session.run(1, &format!("./programs {index}")) {
                panic!("docs/{page}:{line}, run {round}: {problem}\n\n{}", session.transcript());
            }
        }
    }
}

#[test]
fn only_the_guide_to_testing_starts_a_test_cluster() {
    for page in PAGES.iter().filter(|page| **page != "guide/testing.md") {
        let text = fs::read_to_string(docs().join(page)).unwrap();
        assert!(!text.contains("TestCluster::"), "docs/{page}: use `zmesh::env::builder`");
    }
}
