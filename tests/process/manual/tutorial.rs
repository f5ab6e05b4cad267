//! Follows the tutorial in Rust, in three terminals. `python/tests/test_tutorial.py` does the same
//! in Python.
//!
//! The words after a block's opening fence, which readers do not see, say how it is used:
//!
//! - `rust` or `python` anywhere: only in that language. `terminal=N`: where; the default is 1.
//! - `console`: commands, as in the rest of the manual. One whose output starts with `error:` must
//!   fail and print that. In terminals 2 and 3, one with output may keep running, until a line `^C`.
//! - `text`: what the command that runs in the terminal prints next.
//! - Any other block is a file, whose first line is a comment with its path.

#![expect(clippy::disallowed_methods, reason = "it polls the output of real processes")]

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process_group};

use super::{DEADLINE, PrivateNetwork, Session, bash, compiler, docs, is_shown};

/// Stands in for Cargo, and compiles only the reader's file. `COMPILE` is the command for that.
const CARGO: &str = r#"#!/usr/bin/env bash
set -e
[ "$*" = build ] && exit
[ "$*" = "run -q --bin $4" ]
[ "target/$4" -nt "src/bin/$4.rs" ] || COMPILE "src/bin/$4.rs" --out-dir target
exec "target/$4"
"#;

/// A shell, and the command that was entered last.
struct Terminal {
    session: Session,
    commands: usize,
    is_running: bool,
    timeout: Duration,
}

impl Terminal {
    fn enter(&mut self, command: &str) -> Result<(), String> {
        if self.is_running && self.exit_code()? != "0" {
            return Err("the command before has failed".to_owned());
        }
        self.commands += 1;
        self.is_running = true;
        self.session.enter(self.commands, command);
        Ok(())
    }

    fn exit_code(&mut self) -> Result<String, String> {
        self.is_running = false;
        self.session.exit_codes.recv_timeout(self.timeout).map_err(|it| format!("no result: {it}"))
    }

    fn printed(&self, stream: &str) -> String {
        let file = self.session.captured.path().join(format!("{:04}.{stream}", self.commands));
        fs::read_to_string(file).unwrap_or_default()
    }

    /// Waits until the command has ended, and compares its output.
    fn finishes(&mut self, shown: &str) -> Result<(), String> {
        let code = self.exit_code()?;
        let is_error = shown.starts_with("error:");
        let actual = self.printed(if is_error { "err" } else { "out" });
        if (code != "0") != is_error || !(shown.is_empty() || is_shown(shown, &actual)) {
            return Err(format!("the page shows:\n{shown}\nexit code {code}, after:\n{actual}"));
        }
        Ok(())
    }

    /// Waits until the command has printed this, whether or not it then ends.
    fn prints(&mut self, shown: &str) -> Result<(), String> {
        let began = Instant::now();
        while !is_shown(shown, &self.printed("out")) {
            if !self.is_running || began.elapsed() > self.timeout {
                return Err(format!("the output is not:\n{shown}"));
            }
            if let Ok(code) = self.session.exit_codes.recv_timeout(Duration::from_millis(20)) {
                self.is_running = false;
                if code != "0" {
                    return Err(format!("exit code {code}"));
                }
            }
        }
        Ok(())
    }

    fn interrupt(&mut self) -> Result<(), String> {
        if !self.is_running {
            return Err("nothing is running".to_owned());
        }
        kill_process_group(Pid::from_child(&self.session.shell), Signal::INT).unwrap();
        let code = self.exit_code()?;
        ["0", "130"]
            .contains(&code.as_str())
            .then_some(())
            .ok_or_else(|| format!("exit code {code}"))
    }
}

struct Reader {
    terminals: [Terminal; 3],
    /// The directory `shop`, which the reader creates beside a checkout.
    shop: PathBuf,
}

impl Reader {
    fn new(network: &PrivateNetwork, has_real_cargo: bool) -> Self {
        let timeout = if has_real_cargo { 20 * DEADLINE } else { DEADLINE };
        let open = |()| Terminal {
            session: Session::start(network),
            commands: 0,
            is_running: false,
            timeout,
        };
        let mut terminals = [(); 3].map(open);
        let home = terminals[0].session.work.path().to_owned();
        symlink(env!("CARGO_MANIFEST_DIR"), home.join("zmesh")).unwrap();
        // A test that runs in the background ignores SIGINT, which its children would inherit.
        let mut setup = format!("cd '{}'; trap : INT; unset CARGO_TARGET_DIR; ", home.display());
        if has_real_cargo {
            // The network has no registry, and the build of this test has fetched every crate.
            setup += r#"cargo() { env --default-signal=INT cargo --offline "$@"; }"#;
        } else {
            let script = home.join("cargo");
            fs::write(&script, CARGO.replace("COMPILE", &compiler::rustc())).unwrap();
            fs::set_permissions(&script, fs::Permissions::from_mode(0o755)).unwrap();
            setup +=
                &format!(r#"cargo() {{ env --default-signal=INT '{}' "$@"; }}"#, script.display());
        }
        terminals.iter_mut().for_each(|terminal| terminal.session.send(&setup));
        Self { terminals, shop: home.join("shop") }
    }

    fn follow(&mut self, fence: &str, lines: &[&str]) -> Result<(), String> {
        let words: Vec<_> = fence.split(' ').collect();
        if words.contains(&"python") {
            return Ok(());
        }
        let number = words.iter().find_map(|word| word.strip_prefix("terminal="));
        let index = number.map_or(0, |number| number.parse::<usize>().unwrap() - 1);
        let terminal = &mut self.terminals[index];
        match words[0] {
            "console" => {
                for step in lines.chunk_by(|_, next| !next.starts_with("$ ")) {
                    if step == ["^C"] {
                        terminal.interrupt()?;
                        continue;
                    }
                    terminal.enter(step[0].strip_prefix("$ ").ok_or("expected a command")?)?;
                    let shown = step[1..].join("\n");
                    if index == 0 || shown.is_empty() {
                        terminal.finishes(&shown)?;
                    } else {
                        terminal.prints(&shown)?;
                    }
                }
                Ok(())
            }
            "text" => terminal.prints(&format!("...{}", lines.join("\n"))),
            "rust" | "toml" => {
                let (_, path) = lines[0].split_once(' ').ok_or("expected a file name")?;
                fs::write(self.shop.join(path), lines.join("\n")).map_err(|error| error.to_string())
            }
            _ => Err("no test runs this block".to_owned()),
        }
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        drop(bash(&self.shop).args(["-c", "zmesh cluster stop"]).output());
    }
}

fn follow_tutorial(has_real_cargo: bool) {
    let files = fs::read_dir(docs().join("tutorial")).unwrap();
    let mut pages: Vec<_> = files.map(|file| file.unwrap().path()).collect();
    pages.sort_by_key(|page| (!page.ends_with("README.md"), page.clone()));

    let network = PrivateNetwork::new();
    let mut reader = Reader::new(&network, has_real_cargo);
    for page in pages {
        let text = fs::read_to_string(&page).unwrap();
        let mut lines = (1..).zip(text.lines());
        while let Some((number, fence)) = lines.find(|(_, line)| line.starts_with("```")) {
            let block = lines.by_ref().map(|(_, line)| line).take_while(|line| *line != "```");
            if let Err(problem) = reader.follow(&fence[3..], &block.collect::<Vec<_>>()) {
                let transcripts = reader.terminals.each_ref().map(|it| it.session.transcript());
                panic!("{}\n{}:{number}: {problem}", transcripts.join("\n"), page.display());
            }
        }
    }
}

#[test]
fn tutorial_runs_as_printed() {
    follow_tutorial(false);
}

/// Only this run shows that the printed `Cargo.toml` has all that the programs need.
#[test]
#[ignore = "full tier: builds the light library"]
fn tutorial_runs_with_cargo() {
    follow_tutorial(true);
}
