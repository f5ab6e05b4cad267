//! Runs every command that the guides, their reference pages and the operator manual print.
//!
//! Each page gets one bash session in an empty directory and a private network, with the binary on
//! `PATH` and none of the developer's settings. Its blocks are handled in order:
//!
//! - In a `console` block, `$ ` starts a command and a trailing `\` continues it. The command must
//!   exit with 0. Lines below it, if any, are its standard output; `...` matches any text, and the
//!   amount of white space is ignored.
//! - A `toml` block whose first line is `# NAME.toml` is written to that file.
//! - `rust` blocks are doctests, and `rust,no_run` blocks need a cluster: see [`programs`].
//!   `python` and `js` blocks are run by the suites in `tests/python`, and `text` blocks are
//!   diagrams. `shell` and `shell-session` blocks need several machines, and are run by
//!   `tests/python/deploy` and `tests/python/packages`. Any other block fails the test.

mod compiler;
mod programs;
mod tutorial;

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, Receiver};
use std::time::Duration;

use tempfile::TempDir;
use zmesh_testkit::PrivateNetwork;

/// How long one command may take.
const DEADLINE: Duration = Duration::from_secs(90);

/// The commands that build zmesh. The scripts in `.ci` run them.
const BUILD_COMMANDS: [&str; 5] = [
    "cargo run -- demo",
    "cargo test",
    r#"cargo install --locked --git "$ZMESH_REPOSITORY" zmesh"#,
    "cargo install --locked --path . --profile dist --features dist",
    "cargo build -p zmesh --profile dist --features dist",
];

/// Stops the development clusters in the current directory, whose nodes leave the process group.
const STOP_CLUSTERS: &str =
    r#"for dir in */; do [ -d "$dir/n1" ] && zmesh cluster stop --dir "$dir"; done"#;

/// Declares one test for each page, and the list of the pages that have one.
macro_rules! pages {
    ($($(#[$attribute:meta])* $test:ident: $page:literal,)+) => {
        const PAGES: &[&str] = &[$($page),+];
        $(
            #[test]
            $(#[$attribute])*
            fn $test() {
                run_page($page);
            }
        )+
    };
}

pages! {
    guide_consumer_groups: "guide/consumer-groups.md",
    guide_documents: "guide/documents.md",
    guide_embedding: "guide/embedding.md",
    guide_locks: "guide/locks.md",
    guide_messaging: "guide/messaging.md",
    guide_publish_subscribe: "guide/publish-subscribe.md",
    guide_nats: "guide/nats.md",
    guide_outbox: "guide/outbox.md",
    guide_pipelines: "guide/pipelines.md",
    guide_celery: "guide/celery.md",
    guide_python: "guide/python.md",
    guide_python_servers: "guide/python-servers.md",
    guide_jetstream: "guide/jetstream.md",
    guide_jobs: "guide/jobs.md",
    guide_redis: "guide/redis.md",
    guide_store: "guide/store.md",
    guide_subjects: "guide/subjects.md",
    guide_testing: "guide/testing.md",
    guide_topics: "guide/topics.md",
    guide_zeromq: "guide/zeromq.md",
    guide_zeromq_bridges: "guide/zeromq-bridges.md",
    guide_zeromq_patterns: "guide/zeromq-patterns.md",
    operating_access: "operating/access.md",
    operating_allow_lists: "operating/allow-lists.md",
    operating_backup: "operating/backup.md",
    #[ignore = "full tier: restarts many members"]
    operating_cluster: "operating/cluster.md",
    operating_configure: "operating/configure.md",
    operating_development: "operating/development.md",
    operating_install: "operating/install.md",
    operating_mirrors: "operating/mirrors.md",
    #[ignore = "full tier: needs curl"]
    operating_monitor: "operating/monitor.md",
    operating_production: "operating/production.md",
    operating_secure: "operating/secure.md",
    operating_sites: "operating/sites.md",
    operating_size: "operating/size.md",
    #[ignore = "full tier: restarts many members"]
    operating_troubleshoot: "operating/troubleshoot.md",
    #[ignore = "full tier: restarts many members"]
    operating_upgrade: "operating/upgrade.md",
    readme: "../README.md",
    reference_messaging: "reference/messaging.md",
    reference_outbox: "reference/outbox.md",
    reference_publish_subscribe: "reference/publish-subscribe.md",
    reference_queues: "reference/queues.md",
    reference_rust: "reference/rust.md",
    reference_store: "reference/store.md",
}

/// One thing that a page asks its reader to do.
#[derive(Debug, PartialEq)]
enum Step {
    Run { line: usize, command: String, output: String },
    Write { name: String, text: String },
}

fn docs() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("docs")
}

fn read_steps(page: &str) -> Vec<Step> {
    let text = fs::read_to_string(docs().join(page)).expect("the page exists");
    let mut steps = parse(&text).unwrap_or_else(|error| panic!("docs/{page}:{error}"));
    if ["operating/install.md", "../README.md"].contains(&page) {
        steps.retain(|step| match step {
            Step::Run { command, .. } => !BUILD_COMMANDS.contains(&command.as_str()),
            Step::Write { .. } => true,
        });
    }
    steps
}

/// The steps of a page, or the line number and reason of a block that would not be run.
fn parse(text: &str) -> Result<Vec<Step>, String> {
    let mut steps = Vec::new();
    let mut lines = (1..).zip(text.lines());
    while let Some((number, line)) = lines.next() {
        let line = line.trim_start();
        if line.starts_with("$ ") || line.starts_with("~~~") {
            return Err(format!("{number}: commands belong in a console block"));
        }
        let Some(language) = line.strip_prefix("```") else { continue };
        let block: Vec<_> = lines.by_ref().take_while(|(_, line)| line.trim() != "```").collect();
        let has_prompt = block.iter().any(|(_, line)| line.trim_start().starts_with("$ "));
        match language {
            "console" => steps.extend(parse_console(&block)?),
            "toml" => steps.extend(parse_file(&block)),
            "js" | "python" | "rust" | "rust,no_run" | "shell" | "shell-session" | "text"
                if !has_prompt => {}
            _ => return Err(format!("{number}: no test runs this `{language}` block")),
        }
    }
    Ok(steps)
}

fn parse_console(block: &[(usize, &str)]) -> Result<Vec<Step>, String> {
    let mut steps = Vec::new();
    for &(line, text) in block {
        if let Some(command) = text.strip_prefix("$ ") {
            steps.push(Step::Run { line, command: command.to_owned(), output: String::new() });
            continue;
        }
        let Some(Step::Run { command, output, .. }) = steps.last_mut() else {
            return Err(format!("{line}: a console block starts with `$ `"));
        };
        let target = if command.ends_with('\\') { command } else { output };
        target.push('\n');
        target.push_str(text);
    }
    Ok(steps)
}

fn parse_file(block: &[(usize, &str)]) -> Option<Step> {
    let title = block.first()?.1.strip_prefix("# ");
    let name = title.filter(|name| name.ends_with(".toml") && !name.contains([' ', '/']))?;
    let text = block.iter().flat_map(|&(_, line)| [line, "\n"]).collect();
    Some(Step::Write { name: name.to_owned(), text })
}

/// Whether `actual` is the output that a page shows.
fn is_shown(shown: &str, actual: &str) -> bool {
    let normalize = |text: &str| text.split_whitespace().collect::<Vec<_>>().join(" ");
    let shown = normalize(shown);
    let actual = normalize(actual);
    let Some((head, tail)) = shown.split_once("...") else { return shown == actual };
    let (middle, end) = tail.rsplit_once("...").unwrap_or(("", tail));
    let rest = actual.strip_prefix(head.trim()).and_then(|rest| rest.strip_suffix(end.trim()));
    let mut parts = middle.split("...").map(str::trim);
    rest.and_then(|rest| parts.try_fold(rest, |rest, part| Some(rest.split_once(part)?.1)))
        .is_some()
}

/// A bash command with the environment of a reader who has just installed zmesh.
fn bash(dir: &Path) -> Command {
    let binaries = Path::new(env!("CARGO_BIN_EXE_zmesh")).parent().expect("it is in a directory");
    let path = std::env::var("PATH").expect("PATH is set");
    let mut command = zmesh_testkit::command("bash");
    command.current_dir(dir).env("PATH", format!("{}:{path}", binaries.display()));
    command
}

/// The shell of one page. Dropping it ends every process that the page started.
struct Session {
    shell: Child,
    /// The exit code of each command. It disconnects when the last process has ended.
    exit_codes: Receiver<String>,
    work: TempDir,
    /// Standard output and error of each command, by its line number.
    captured: TempDir,
}

impl Session {
    fn start(network: &PrivateNetwork) -> Self {
        let work = tempfile::tempdir().expect("a temporary directory");
        let captured = tempfile::tempdir().expect("a temporary directory");
        let mut command = bash(work.path());
        // The default timeout is for an optimized build on a machine that is not overloaded.
        command.envs(network.environment()).env("ZMESH_TIMEOUT", "30s");
        command.env("CAPTURED", captured.path()).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut shell = command.process_group(0).spawn().expect("bash starts");
        let stdout = BufReader::new(shell.stdout.take().expect("it is piped"));
        let (sender, exit_codes) = mpsc::channel();
        std::thread::spawn(move || {
            stdout.lines().map_while(Result::ok).try_for_each(|line| sender.send(line))
        });
        let mut session = Self { shell, exit_codes, work, captured };
        // Every process inherits descriptor 9, which keeps the pipe open while it lives. The trap
        // cleans up if the test itself is killed.
        session.send("set -o pipefail; exec 9>&1");
        session.send(&format!("trap '{STOP_CLUSTERS} >/dev/null 2>&1; kill -KILL 0' EXIT"));
        session
    }

    fn send(&mut self, script: &str) {
        let stdin = self.shell.stdin.as_mut().expect("it is piped");
        writeln!(stdin, "{script}").expect("bash reads its input");
    }

    /// Starts the command of a line.
    fn enter(&mut self, line: usize, command: &str) {
        let files = format!(r#">"$CAPTURED/{line:04}.out" 2>"$CAPTURED/{line:04}.err""#);
        self.send(&format!("{{ {command}\n}} </dev/null {files}; echo $?"));
    }

    /// Runs the command of a line and returns its standard output.
    fn run(&mut self, line: usize, command: &str) -> Result<String, String> {
        self.enter(line, command);
        let code = self
            .exit_codes
            .recv_timeout(DEADLINE)
            .map_err(|error| format!("no result: {error}"))?;
        if code != "0" {
            return Err(format!("exit code {code}"));
        }
        let output = self.captured.path().join(format!("{line:04}.out"));
        fs::read_to_string(output).map_err(|error| error.to_string())
    }

    /// The last lines that each command has printed, background nodes included.
    fn transcript(&self) -> String {
        let mut tail = bash(self.captured.path());
        let output = tail.args(["-c", "tail -n 20 $(find . -type f -size +0 | sort)"]).output();
        String::from_utf8_lossy(&output.expect("bash starts").stdout).into_owned()
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        // The shell has not been reaped, so the id of its process group cannot have been reused.
        let script = format!("kill -KILL -- -{}; {STOP_CLUSTERS}", self.shell.id());
        drop(bash(self.work.path()).args(["-c", &script]).output());
        drop(self.shell.wait());
        // The network and the directories must outlive the processes.
        while self.exit_codes.recv_timeout(DEADLINE).is_ok() {}
    }
}

fn run_page(page: &str) {
    let steps = read_steps(page);
    if !steps.iter().any(|step| matches!(step, Step::Run { .. })) {
        return;
    }
    let network = PrivateNetwork::new();
    let mut session = Session::start(&network);
    for step in steps {
        match step {
            Step::Write { name, text } => {
                fs::write(session.work.path().join(name), text).expect("the file is written");
            }
            Step::Run { line, command, output } => {
                let problem = match session.run(line, &command) {
                    Ok(actual) if output.is_empty() || is_shown(&output, &actual) => continue,
                    Ok(actual) => format!("the page shows:{output}\nthe output is:\n{actual}"),
                    Err(problem) => problem,
                };
                panic!("docs/{page}:{line}: $ {command}\n{problem}\n\n{}", session.transcript());
            }
        }
    }
}

#[test]
fn every_page_has_a_test() {
    for folder in ["guide", "operating"] {
        for file in fs::read_dir(docs().join(folder)).unwrap() {
            let page = format!("{folder}/{}", file.unwrap().file_name().to_str().unwrap());
            assert!(PAGES.contains(&page.as_str()), "add docs/{page} to `pages!`");
            // Pages of the full tier are at least parsed.
            read_steps(&page);
        }
    }
}

#[test]
fn commands_that_would_not_run_are_rejected() {
    for page in [
        "```sh\nzmesh version\n```",
        "```\nzmesh version\n```",
        "```text\n$ zmesh version\n```",
        "```console\nzmesh version\n```",
        "1. Run:\n   ```console\n   $ zmesh version\n   ```",
        "    $ zmesh version",
    ] {
        assert!(parse(page).is_err(), "{page}");
    }
}

#[test]
fn output_is_compared_with_wildcards() {
    assert!(is_shown("OK revision ...", "OK revision 4\n"));
    assert!(is_shown("...\nkv n4 ...\n...", " kv   n1  leader\n kv   n4  voter\n"));
    assert!(!is_shown("green", "green\nblue\n"));
    assert!(!is_shown("... b ... a ...", "a b"));
    assert!(!is_shown("ab...bc", "abc"));
}

#[test]
fn failure_inside_a_pipeline_is_reported() {
    assert_eq!(
        Session::start(&PrivateNetwork::new()).run(1, "false | cat"),
        Err("exit code 1".to_owned())
    );
}

/// A page names the ports on which the developer's own servers listen.
#[test]
fn page_neither_reaches_nor_collides_with_a_server_of_the_machine() {
    let server = std::net::TcpListener::bind("0.0.0.0:0").unwrap();
    let port = server.local_addr().unwrap().port();
    let network = PrivateNetwork::new();
    let mut session = Session::start(&network);
    assert!(session.run(1, &format!("(: </dev/tcp/localhost/{port})")).is_err());
    session.run(2, &format!("zmesh serve --bind tcp://127.0.0.1:{port} &")).unwrap();
    session.run(3, &format!("zmesh peers --connect tcp://127.0.0.1:{port} --timeout 60s")).unwrap();
    server.set_nonblocking(true).unwrap();
    assert!(server.accept().is_err(), "the server got a connection");
}
