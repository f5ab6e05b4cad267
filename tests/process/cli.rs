//! The command line: its exact output and the exit codes that scripts rely on.

use std::io::{Read, Write};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use zmesh::config::Settings;

mod bench;
mod call;
mod consume;
mod credentials;
mod destructive;
mod development;
mod directories;
mod documents;
mod enforcement;
#[cfg(target_os = "linux")]
mod escapes;
mod exhaustion;
mod expiry;
mod jobs;
mod joining;
mod keys;
mod limits;
mod log;
mod members;
#[cfg(all(target_os = "linux", feature = "http", feature = "tcp"))]
mod memory;
#[cfg(feature = "tcp")]
mod nats;
mod nodes;
mod permissions;
mod privacy;
mod publish;
mod restore;
mod sites;
mod store;
mod subjects;
#[cfg(feature = "tcp")]
mod tcp;
#[cfg(target_os = "linux")]
mod terminal;
#[cfg(all(feature = "http", feature = "tcp"))]
mod values;
#[cfg(feature = "tcp")]
mod zeromq;

/// Time limit for a command, far above what any needs even on a busy machine.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(120);

/// The result of one run of `zmesh`.
#[derive(Debug, PartialEq)]
struct Run {
    exit: i32,
    stdout: String,
    stderr: String,
}

/// Returns a command for the binary in `dir`, with all `ZMESH_` variables removed.
fn zmesh(dir: &Path) -> Command {
    without_settings(zmesh_testkit::binary(), dir)
}

fn without_settings(program: impl AsRef<std::ffi::OsStr>, dir: &Path) -> Command {
    let mut command = zmesh_testkit::command(program);
    command.current_dir(dir).env("NO_COLOR", "1").stdin(Stdio::null());
    command
}

/// Runs a command to completion. Kills it on timeout, so that a hang fails the test.
fn finish(command: &mut Command) -> Run {
    let child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let process = Pid::from_child(&child);
    let (ended, wait) = mpsc::channel::<()>();
    let guard = thread::spawn(move || {
        if wait.recv_timeout(COMMAND_TIMEOUT) == Err(RecvTimeoutError::Timeout) {
            kill_process(process, Signal::KILL).ok();
        }
    });
    let output = child.wait_with_output().unwrap();
    drop(ended);
    guard.join().unwrap();
    Run {
        exit: output.status.code().expect("zmesh exits without being killed by a signal"),
        stdout: String::from_utf8(output.stdout).unwrap(),
        stderr: String::from_utf8(output.stderr).unwrap(),
    }
}

fn run(args: &[&str]) -> Run {
    let dir = tempfile::tempdir().unwrap();
    finish(zmesh(dir.path()).args(args))
}

/// Runs `zmesh config check` with `text` as the content of `zmesh.toml`.
fn check_file(text: &[u8], args: &[&str]) -> Run {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("zmesh.toml"), text).unwrap();
    finish(zmesh(dir.path()).args(["config", "check", "--config", "zmesh.toml"]).args(args))
}

fn usage(message: &str) -> Run {
    Run { exit: 2, stdout: String::new(), stderr: message.to_owned() }
}

/// The top-level help lists every command and the exit codes.
#[test]
fn help_goes_to_stdout_and_lists_every_command() {
    let help = run(&["--help"]);
    assert_eq!((help.exit, help.stderr.as_str()), (0, ""));
    for word in [
        "serve",
        "demo",
        "cluster",
        "kv",
        "doc",
        "lock",
        "log",
        "member",
        "mirror",
        "request",
        "tick",
        "publish",
        "subscribe",
        "peers",
        "status",
        "check",
        "repair",
        "recover",
        "dump",
        "restore",
        "config",
        "completions",
        "version",
    ] {
        assert!(help.stdout.contains(&format!("\n  {word} ")), "{word} is not in the help");
    }
    assert!(help.stdout.ends_with(
        "Exit codes:
  0  success
  1  refused or not found
  2  invalid usage or configuration
  3  unreachable or timed out; nothing was changed
  4  outcome unknown: check before retrying
  5  data corrupt
"
    ));
}

/// A script must notice that no command was given.
#[test]
fn missing_command_is_a_usage_error() {
    let none = run(&[]);
    assert_eq!((none.exit, none.stdout.as_str()), (2, ""));
    assert!(none.stderr.contains("Usage: zmesh [OPTIONS] <COMMAND>"), "{}", none.stderr);
}

/// Users need to know the default of every `serve` option to choose a value.
#[test]
fn every_setting_of_serve_documents_its_default() {
    let help = run(&["serve", "--help"]).stdout;
    let (_, settings) = help.split_once("Node:").unwrap();
    let (settings, _) = settings.split_once("Global options:").unwrap();
    let options: Vec<_> = settings.split("\n      --").skip(1).collect();
    // The log output options are global.
    let groups = Settings::KEYS.iter().filter(|(group, _)| *group != "log");
    let settings: usize = groups.map(|(_, keys)| keys.len()).sum();
    assert_eq!(options.len(), settings, "options of serve");
    for option in options {
        // Lines are wrapped to the terminal, so a phrase may be split anywhere.
        let words: Vec<_> = option.split_whitespace().collect();
        let text = words.join(" ");
        assert!(text.contains("[default: "), "--{text}");
        assert!(text.contains("[env: ZMESH_"), "--{text}");
    }
}

/// CURVE and the monotonic clock come from `zmesh-libzmq`; this detects a build without it.
#[test]
fn version_names_the_libraries() {
    let version = env!("CARGO_PKG_VERSION");
    let commit = option_env!("ZMESH_COMMIT");
    let text = commit.unwrap_or("unknown");
    let json = serde_json::json!(commit);
    assert_eq!(
        run(&["version"]),
        Run {
            exit: 0,
            stdout: format!(
                "zmesh     {version}\nlibzmq    4.3.5\nlibsodium linked\ncurve     yes\ncommit    {text}\n"
            ),
            stderr: String::new(),
        }
    );
    assert_eq!(
        run(&["version", "--json"]).stdout,
        format!(
            "{{\"zmesh\":\"{version}\",\"libzmq\":\"4.3.5\",\"libsodium\":\"linked\",\"curve\":true,\"commit\":{json}}}\n"
        )
    );
    assert_eq!(run(&["--version"]).stdout, format!("zmesh {version}\n"));
}

/// Each kind of typo gets a specific error, before any node is contacted.
#[test]
fn wrong_flags_and_values_are_refused() {
    for (args, message) in [
        (
            ["serve", "--bnid", "tcp://a:1"].as_slice(),
            "error: unexpected argument '--bnid' found

  tip: a similar argument exists: '--bind'

Usage: zmesh serve --bind <ADDRESS>

For more information, try '--help'.
",
        ),
        (
            &["serve", "--bind"],
            "error: a value is required for '--bind <ADDRESS>' but none was supplied

For more information, try '--help'.
",
        ),
        (
            &["serve", "--bind", "tcp://127.0.0.1:65536"],
            "error: invalid value 'tcp://127.0.0.1:65536' for '--bind <ADDRESS>': invalid address \
             \"tcp://127.0.0.1:65536\": the port must be 0 to 65535 or *

For more information, try '--help'.
",
        ),
        (
            &["serve", "--peer", "tcp://::1:7700"],
            "error: invalid value 'tcp://::1:7700' for '--peer <ADDRESS>': invalid address \
             \"tcp://::1:7700\": an IPv6 address must be in brackets

For more information, try '--help'.
",
        ),
        (
            &["serve", "--sync", "sometimes"],
            "error: invalid value 'sometimes' for '--sync <MODE>': expected `always`, `interval` or \
             `never`

For more information, try '--help'.
",
        ),
        (
            &["config", "check", "--ghost-timeout", "-1s"],
            "error: invalid value '-1s' for '--ghost-timeout <DURATION>': expected a duration such \
             as `250ms`, `2s` or `1m 30s`

For more information, try '--help'.
",
        ),
        (
            &["kv", "get", "key", "--timeout", "0s"],
            "error: invalid value '0s' for '--timeout <DURATION>': must be longer than 0

For more information, try '--help'.
",
        ),
        (
            &["config", "check", "--log-level", "zmesh=loud"],
            "error: log level \"zmesh=loud\": error parsing level filter: expected \
             one of \"off\", \"error\", \"warn\", \"info\", \"debug\", \"trace\", or a number 0-5
  next: use error, warn, info, debug, trace, or a filter such as info,zmesh=debug
",
        ),
    ] {
        assert_eq!(run(args), usage(message), "{args:?}");
    }
}

/// Peer lists are typed by hand and copied between nodes, which causes typical mistakes.
#[test]
fn invalid_peer_lists_are_refused() {
    for (args, message) in [
        (
            ["--peer", "tcp://b:1", "--peer", "tcp://b:1"].as_slice(),
            "error: node.peers (--peer): tcp://b:1 is listed twice\n",
        ),
        (
            &["--peer", "tcp://b:0"],
            "error: node.peers (--peer): tcp://b:0 is not a dialable host and port\n",
        ),
        (
            &["--bind", "tcp://*:7700"],
            "error: node.bind (--bind): tcp://*:7700 listens on every interface, so peers need an \
             address to dial: set node.advertise (--advertise)\n",
        ),
        (
            &["--bind", "tcp://0.0.0.0:7700", "--advertise", "tcp://a:7700"],
            "error: node.bind (--bind): other machines can reach tcp://0.0.0.0:7700, so this node \
             needs keys: generate them (zmesh key new FILE) and set node.key_file (--key-file), or \
             disable encryption with node.insecure (--insecure)\n",
        ),
        (
            &["--id", "a", "--data-dir", "d", "--members", "a,b,a"],
            "error: replica.members (--members): a is listed twice\n",
        ),
    ] {
        let args = [&["config", "check"], args].concat();
        assert_eq!(run(&args), usage(message), "{args:?}");
        let serve = [&["serve"], &args[2..]].concat();
        assert_eq!(run(&serve), usage(message), "serve must check what `config check` checks");
    }
}

/// Incompatible timeouts would show up as flapping peers.
#[test]
fn incompatible_settings_are_refused() {
    for (args, message) in [
        (
            ["--ping-interval", "0s"].as_slice(),
            "error: heartbeat.ping_interval (--ping-interval): must be longer than 0\n",
        ),
        (
            &["--ghost-timeout", "3s"],
            "error: heartbeat.ghost_timeout (--ghost-timeout): 3s is less than \
             2 x heartbeat.ping_interval, which is 2s (default)\n",
        ),
        (
            &["--id", "a", "--data-dir", "d", "--heartbeat-interval", "300ms"],
            "error: replica.heartbeat_interval (--heartbeat-interval): 300ms is more than 1/3 of \
             replica.election_timeout, which is 300ms (default)\n",
        ),
        (
            &["--id", "a", "--data-dir", "d", "--peer", "tcp://127.0.0.1:7701"],
            "error: replica.members (default): a replica with peers must list the cluster's \
             members, including itself: set replica.members (--members); to join an existing \
             cluster, set replica.join (--join)\n",
        ),
    ] {
        let args = [&["config", "check"], args].concat();
        assert_eq!(run(&args), usage(message), "{args:?}");
    }
}

/// Any invalid configuration file yields a line number or a reason.
#[test]
fn configuration_files_are_read_or_refused_with_a_reason() {
    let ok = Run {
        exit: 0,
        stdout: "ok: queues hold at most 2GiB (64MiB to and from each of 4096 peers)\n".to_owned(),
        stderr: String::new(),
    };
    assert_eq!(check_file(b"", &[]), ok, "an empty file gives the defaults");
    assert_eq!(check_file(b"\xef\xbb\xbf[node]\nid = \"a\"\n", &[]), ok, "byte order mark");
    let utf16 = "\u{feff}[node]\r\nid = \"a\"\r\n".encode_utf16().flat_map(u16::to_le_bytes);
    assert_eq!(check_file(&utf16.collect::<Vec<_>>(), &[]), ok, "as PowerShell saves it");
    for (text, message) in [
        (
            b"[heartbeat]\npingg_interval = \"1s\"\n".as_slice(),
            "zmesh.toml:2: unknown key `heartbeat.pingg_interval`, did you mean `ping_interval`?",
        ),
        (
            b"[node]\nzebra = 1\n",
            "zmesh.toml:2: unknown key `node.zebra`\n  next: see `zmesh config print` for all keys",
        ),
        (b"[node]\nid = \"a\"\nid = \"b\"\n", "zmesh.toml:3: duplicate key"),
        (
            b"[node]\nid = 7\n",
            "zmesh.toml:2: node.id: invalid type: integer `7`, expected a string",
        ),
        (b"\x7fELF\x02\x01\x01\0\xff", "zmesh.toml: not UTF-8 text (byte 8)"),
        (b"\xff\xfe[\0n\0", "zmesh.toml:1: unclosed table, expected `]`"),
    ] {
        assert_eq!(check_file(text, &[]), usage(&format!("error: {message}\n")));
    }
    assert_eq!(
        run(&["config", "check", "--config", "absent.toml"]),
        usage("error: absent.toml: cannot be read: No such file or directory (os error 2)\n"),
    );
}

/// A disk image passed by mistake must be refused by its size, without being read.
#[test]
fn huge_configuration_file_is_refused_unread() {
    let dir = tempfile::tempdir().unwrap();
    let file = std::fs::File::create(dir.path().join("huge")).unwrap();
    file.set_len(1 << 30).unwrap();
    let run = finish(zmesh(dir.path()).args(["config", "check", "--config", "huge"]));
    assert_eq!(run, usage("error: huge: exceeds the 1MiB configuration size limit\n"));
}

/// A data directory that is a file is detected before anything starts.
#[test]
fn data_directory_that_is_a_file_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("data"), "").unwrap();
    for command in [["config", "check"].as_slice(), &["serve"]] {
        let args = [command, &["--id", "a", "--data-dir", "data"]].concat();
        assert_eq!(
            finish(zmesh(dir.path()).args(args)),
            usage("error: replica.data_dir (--data-dir): data is not a directory\n"),
        );
    }
}

/// Flags override the environment, which overrides the file. Each value shows its origin.
#[test]
fn sources_override_each_other_and_show_their_origin() {
    let dir = tempfile::tempdir().unwrap();
    let text = "[node]\nid = \"file\"\ncluster = \"file\"\nlabels = { zone = \"1\" }\n\
        [heartbeat]\npreset = \"efficient\"\n[log]\nlevel = \"debug\"\n";
    std::fs::write(dir.path().join("zmesh.toml"), text).unwrap();
    let mut command = zmesh(dir.path());
    command.args(["config", "print", "--id", "flag", "--log-level", "warn"]);
    command.env("ZMESH_CONFIG", "zmesh.toml").env("ZMESH_CLUSTER", "env").env("ZMESH_ID", "env");
    let printed = finish(&mut command);
    assert_eq!((printed.exit, printed.stderr.as_str()), (0, ""));
    let lines: Vec<_> = printed.stdout.lines().collect();
    for line in [
        "id = \"flag\" # --id",
        "cluster = \"env\" # ZMESH_CLUSTER",
        "bind = \"tcp://127.0.0.1:7700\" # default",
        "# key_file is not set",
        "peers = [] # default",
        "labels = { \"zone\" = \"1\" } # zmesh.toml:4",
        "preset = \"efficient\" # zmesh.toml:6",
        "ping_interval = \"10s\" # preset efficient",
        "handshake_timeout = \"5s\" # default",
        "payload_max = \"8MiB\" # default",
        "queue_messages = 10000 # default",
        "# log_groups is not set",
        "# without_tls is not set",
        "level = \"warn\" # --log-level",
        "format = \"text\" # default",
    ] {
        assert!(lines.contains(&line), "{line} is not in {}", printed.stdout);
    }
    let keys = Settings::KEYS.iter().flat_map(|(group, keys)| {
        std::iter::once(format!("[{group}]")).chain(keys.iter().map(|key| (*key).to_owned()))
    });
    let found = lines.iter().filter(|line| !line.is_empty()).map(|line| {
        let line = line.trim_start_matches("# ");
        line.split_once(' ').map_or(line, |(key, _)| key).to_owned()
    });
    assert_eq!(found.collect::<Vec<_>>(), keys.collect::<Vec<_>>(), "each setting has its line");
    std::fs::write(dir.path().join("again.toml"), &printed.stdout).unwrap();
    let again = finish(zmesh(dir.path()).args(["config", "print", "--config", "again.toml"]));
    assert_eq!(again.exit, 0, "the output is a valid configuration: {}", again.stderr);
}

/// A warning is printed but does not fail the check.
#[test]
fn questionable_configuration_passes_with_a_warning() {
    let run = check_file(b"", &["--id", "a", "--data-dir", "d", "--members", "a,b"]);
    assert_eq!((run.exit, run.stderr.as_str()), (0, ""));
    assert!(
        run.stdout.ends_with("warning: 2 members tolerate the loss of 0, the same as 1\n"),
        "{}",
        run.stdout
    );
}

/// With `--json`, usage and configuration errors have the same structure.
#[test]
fn errors_are_json_with_the_json_flag() {
    for (args, message) in [
        (["status", "--json", "--nope"].as_slice(), "unexpected argument '--nope' found"),
        (
            &["--json", "config", "check", "--ping-interval", "0s"],
            "heartbeat.ping_interval (--ping-interval): must be longer than 0",
        ),
    ] {
        let run = run(args);
        assert_eq!((run.exit, run.stdout.as_str()), (2, ""), "{args:?}");
        let object: Value = serde_json::from_str(&run.stderr).unwrap();
        let expected = serde_json::json!({
            "error": { "message": message, "next": null, "code": null, "exit": 2 }
        });
        assert_eq!(object, expected);
    }
}

/// Each shell gets a completion script that contains the commands.
#[test]
fn completions_exist_for_each_shell() {
    for shell in ["bash", "zsh", "fish"] {
        let run = run(&["completions", shell]);
        assert_eq!((run.exit, run.stderr.as_str()), (0, ""), "{shell}");
        for word in ["serve", "demo", "cluster", "status", "ping-interval"] {
            assert!(run.stdout.contains(word), "{word} is not in the script for {shell}");
        }
    }
}

/// `zmesh completions zsh | head -1` exits silently when the pipe is closed.
#[test]
fn closed_pipe_is_not_an_error() {
    let dir = tempfile::tempdir().unwrap();
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    let mut command = zmesh(dir.path());
    command.args(["completions", "zsh"]).stdout(writer).stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();
    let mut stderr = String::new();
    child.stderr.take().unwrap().read_to_string(&mut stderr).unwrap();
    assert_eq!((child.wait().unwrap().code(), stderr.as_str()), (Some(0), ""));
}

/// Output to a full disk is reported as a failure.
#[test]
#[cfg(target_os = "linux")]
fn output_that_cannot_be_written_is_an_error() {
    let dir = tempfile::tempdir().unwrap();
    let full = std::fs::File::options().write(true).open("/dev/full").unwrap();
    let output = zmesh(dir.path()).arg("version").stdout(full).output().unwrap();
    assert_eq!(output.status.code(), Some(1));
    let stderr = String::from_utf8(output.stderr).unwrap();
    let expected = "error: cannot write the output: No space left on device (os error 28)\n";
    assert_eq!(stderr, expected);
}

/// Without a cluster, the error names the command that starts one.
#[test]
fn cluster_commands_without_a_cluster_explain_how_to_start_one() {
    for command in [["status"].as_slice(), &["stop"], &["kill", "n1"]] {
        let run = run(&[&["cluster"], command].concat());
        assert_eq!(
            run,
            Run {
                exit: 1,
                stdout: String::new(),
                stderr: "error: there is no cluster in zmesh-cluster\n  \
                    next: start one: zmesh cluster start, or specify its directory with --dir DIR\n"
                    .to_owned(),
            }
        );
    }
}

/// A foreign or corrupt file is not mistaken for a cluster.
#[test]
fn damaged_cluster_file_is_refused_and_kept() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("cluster.json");
    std::fs::File::create(&path).unwrap().write_all(b"{\"cluster\":").unwrap();
    let run = finish(zmesh(dir.path()).args(["cluster", "start", "--dir", "."]));
    assert_eq!(
        run,
        Run {
            exit: 5,
            stdout: String::new(),
            stderr: "error: cannot parse ./cluster.json: EOF while parsing a value at \
                line 1 column 11\n"
                .to_owned(),
        }
    );
    assert_eq!(std::fs::read(&path).unwrap(), b"{\"cluster\":");
}
