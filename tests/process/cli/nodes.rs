//! Commands against running nodes: output and exit codes.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

use super::{Run, finish, run, zmesh};

/// A `zmesh serve` process on a Unix socket in a private directory, which avoids port conflicts.
pub(crate) struct Served {
    pub(crate) dir: tempfile::TempDir,
    child: Child,
    stdout: BufReader<ChildStdout>,
    ready: String,
}

impl Served {
    /// Starts a node called `a` and waits until it is ready.
    pub(crate) fn start(args: &[&str]) -> Self {
        Self::start_in(tempfile::tempdir().unwrap(), args)
    }

    pub(crate) fn start_in(dir: tempfile::TempDir, args: &[&str]) -> Self {
        let (child, stdout, ready) = serve(dir.path(), "a", "ipc://socket", args);
        Self { dir, child, stdout, ready }
    }

    /// Returns the value after the prefix `name` in the node's ready line.
    pub(crate) fn ready_field(&self, name: &str) -> &str {
        let mut words = self.ready.split_whitespace();
        words.find_map(|word| word.strip_prefix(name)).unwrap_or_else(|| panic!("{}", self.ready))
    }

    /// Returns the next line of the node's standard output, as JSON.
    pub(crate) fn printed(&mut self) -> Value {
        let mut line = String::new();
        self.stdout.read_line(&mut line).unwrap();
        serde_json::from_str(&line).unwrap()
    }

    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Returns the node's working directory.
    pub(crate) fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Runs a client command against the node.
    pub(crate) fn run(&self, args: &[&str]) -> Run {
        finish(&mut self.command(args))
    }

    /// Runs a client command that is expected to retry until `timeout`.
    pub(crate) fn run_within(&self, timeout: &str, args: &[&str]) -> Run {
        finish(&mut self.command_within(timeout, args))
    }

    pub(crate) fn command(&self, args: &[&str]) -> Command {
        self.command_within("20s", args)
    }

    pub(crate) fn command_within(&self, timeout: &str, args: &[&str]) -> Command {
        let mut command = zmesh(self.dir.path());
        command.args(args).args(["--connect", "ipc://socket", "--timeout", timeout]);
        command
    }

    /// Runs a command that prints one line of JSON, and parses it.
    pub(crate) fn json(&self, args: &[&str]) -> Value {
        let run = self.run(&[args, &["--json"]].concat());
        assert_eq!((run.exit, run.stderr.as_str()), (0, ""), "{args:?}");
        serde_json::from_str(&run.stdout).unwrap()
    }

    /// Kills the node and returns its directory.
    pub(crate) fn kill(mut self) -> tempfile::TempDir {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
        self.dir
    }

    /// Stops the node with SIGTERM and returns its exit code and directory.
    pub(crate) fn stop(mut self) -> (Option<i32>, tempfile::TempDir) {
        let pid = Pid::from_raw(i32::try_from(self.pid()).unwrap()).unwrap();
        kill_process(pid, Signal::TERM).unwrap();
        (self.child.wait().unwrap().code(), self.dir)
    }
}

/// Starts a node in `dir` and, once it is ready, returns it with its stdout and ready line.
pub(crate) fn serve(
    dir: &Path,
    id: &str,
    bind: &str,
    args: &[&str],
) -> (Child, BufReader<ChildStdout>, String) {
    let mut command = zmesh(dir);
    command.args(["serve", "--id", id, "--exit-with-parent", "--log-level", "warn"]);
    // Some tests read and search whole segments. A flag takes precedence.
    command.env("ZMESH_SEGMENT_BYTES", "4MiB");
    start(command.args(["--bind", bind]).args(args))
}

fn start(command: &mut Command) -> (Child, BufReader<ChildStdout>, String) {
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut stdout = BufReader::new(child.stdout.take().unwrap());
    let mut ready = String::new();
    stdout.read_line(&mut ready).unwrap();
    (child, stdout, ready)
}

pub(crate) fn done(stdout: &str) -> Run {
    Run { exit: 0, stdout: stdout.to_owned(), stderr: String::new() }
}

pub(crate) fn failed(exit: i32, stderr: &str) -> Run {
    Run { exit, stdout: String::new(), stderr: stderr.to_owned() }
}

/// Log output to a full disk or a closed pipe is dropped without affecting the node.
#[test]
fn node_keeps_running_when_its_log_output_fails() {
    let full = std::fs::File::options().write(true).open("/dev/full").unwrap();
    let (reader, unread) = std::io::pipe().unwrap();
    drop(reader);
    for log in [Stdio::from(full), Stdio::from(unread)] {
        let dir = tempfile::tempdir().unwrap();
        let mut command = zmesh(dir.path());
        command.args(["serve", "--id", "a", "--exit-with-parent", "--log-level", "debug"]);
        command.args(["--bind", "ipc://socket", "--data-dir", "data"]).stderr(log);
        let (child, stdout, ready) = start(&mut command);
        let served = Served { dir, child, stdout, ready };
        assert_eq!(served.run(&["kv", "set", "colour", "green"]).exit, 0);
        assert_eq!(served.stop().0, Some(0));
    }
}

/// The basic workflow. Scripts rely on `get` printing exactly the bytes of the value.
#[test]
fn keys_are_set_read_and_cleared() {
    let served = Served::start(&["--data-dir", "data"]);
    assert_eq!(served.ready, "ready node=a address=ipc://socket\n");
    let run = |args: &[&str]| served.run(args);

    // The feature level agreement takes two log entries, and each write takes one.
    assert_eq!(run(&["kv", "set", "colour", "red"]), done("OK revision 5\n"));
    assert_eq!(run(&["kv", "set", "colour", "green"]), done("OK revision 6\n"));
    assert_eq!(run(&["kv", "get", "colour"]), done("green"));
    assert_eq!(
        served.json(&["kv", "get", "colour"]),
        json!({
            "key": "colour", "value": "green", "encoding": "utf-8",
            "revision": 6, "created": 5, "version": 2,
        })
    );
    assert_eq!(run(&["kv", "get", "--stale", "colour"]), done("green"));
    assert_eq!((run(&["kv", "get", ""]).exit, run(&["kv", "set", "", "x"]).exit), (2, 2));
    let absent = failed(1, "error: NOT_FOUND: taste has no value\n");
    assert_eq!(run(&["kv", "get", "taste"]), absent);

    let mut command = served.command(&["kv", "set", "bytes", "-", "--json"]);
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
    child.stdin.take().unwrap().write_all(b"\xff\0\n").unwrap();
    assert_eq!(child.wait().unwrap().code(), Some(0));
    let output = served.command(&["kv", "get", "bytes"]).output().unwrap();
    assert_eq!(output.stdout, b"\xff\0\n");
    let found = served.json(&["kv", "get", "bytes"]);
    assert_eq!((&found["value"], &found["encoding"]), (&json!("/wAK"), &json!("base64")));

    assert_eq!(run(&["kv", "clear", "colour"]), done("OK revision 8\n"));
    assert_eq!(run(&["kv", "get", "colour"]).exit, 1);

    // A restart loses nothing.
    let (exit, dir) = served.stop();
    assert_eq!(exit, Some(0), "SIGTERM stops a node gracefully");
    let again = Served::start_in(dir, &["--data-dir", "data"]);
    assert_eq!(again.json(&["kv", "get", "bytes"]), found);
}

/// Checks the output format of `status` and `peers`, which other programs parse.
#[test]
fn status_and_peers_describe_the_node() {
    let served = Served::start(&["--data-dir", "data", "--label", "role=store"]);
    assert_eq!(served.run(&["kv", "set", "k", "v"]).exit, 0);
    let status = served.json(&["status"]);
    for (pointer, value) in [
        ("/node", json!("a")),
        ("/cluster", json!("zmesh")),
        ("/address", json!("ipc://socket")),
        ("/labels/role", json!("store")),
        ("/encrypted", json!(false)),
        ("/insecure", json!(false)),
        ("/sync", json!("always")),
        ("/replica/phase", json!("running")),
        ("/replica/role", json!("leader")),
        ("/replica/leader", json!("a")),
        ("/replica/commit", json!(5)),
        ("/replica/applied", json!(5)),
        ("/replica/voters", json!(["a"])),
        ("/replica/followers", json!([])),
        ("/drops/ticks_refused_full", json!(0)),
    ] {
        assert_eq!(status.pointer(pointer), Some(&value), "{pointer} of {status}");
    }
    let table = served.run(&["status"]).stdout;
    let mut lines = table.lines();
    let columns: Vec<_> = lines.next().unwrap().split_whitespace().collect();
    let titles = "NODE ROLE TERM LEADER COMMIT APPLIED IN SYNC LAG PEERS DROPS UP";
    assert_eq!(columns.join(" "), titles);
    let cells: Vec<_> = lines.next().unwrap().split_whitespace().collect();
    assert_eq!(&cells[..2], ["a", "leader"]);

    // The command itself is a peer but is not listed.
    let peers = served.run(&["peers"]);
    assert_eq!(peers, done(" NODE  ADDRESS  DIRECTION  ROUTE  QUEUED  IN FLIGHT  LABELS\n"));
}

/// An isolated node reports which links are missing and why, both as text and as JSON.
#[test]
fn missing_links_are_listed_with_their_cause() {
    // A peer list shared by all nodes includes the node's own address.
    let served = Served::start(&["--peer", "ipc://nobody,ipc://socket"]);
    let table = "\n NODE  NOT LINKED TO  CAUSE\n \
                 a     ipc://nobody   nothing is listening (connection refused)\n";
    let peers = format!(" NODE  ADDRESS  DIRECTION  ROUTE  QUEUED  IN FLIGHT  LABELS\n{table}");
    assert_eq!(served.run(&["peers"]), done(&peers));
    let status = served.run(&["status"]).stdout;
    assert!(status.ends_with(table), "{status}");
    let cause = "nothing is listening (connection refused)";
    let unlinked = json!([{ "address": "ipc://nobody", "cause": cause }]);
    let status = served.json(&["status"]);
    assert_eq!((&status["unlinked"], &status["peers"]), (&unlinked, &json!([])));
    let peer = served.json(&["peers"]);
    assert_eq!((&peer["unlinked"], &peer["directions"]), (&json!(cause), &json!([])));
}

/// JSON requests get JSON replies, raw requests get raw replies, and failures give a reason.
#[test]
fn requests_are_answered_or_fail_with_a_reason() {
    let served = Served::start(&["--label", "role=echo"]);
    let run = |args: &[&str]| served.run(args);
    let payload = r#"{"a":[1,-2,0.5,null,"x"]}"#;
    assert_eq!(run(&["request", "zmesh.echo", payload]), done(&format!("{payload}\n")));
    assert_eq!(run(&["request", "zmesh.echo", "--raw", "{no json"]), done("{no json"));
    assert_eq!(run(&["request", "zmesh.echo", "7", "--to", "a"]), done("7\n"));
    assert_eq!(run(&["request", "zmesh.echo", "--any", "role=echo"]), done("null\n"));
    let all = run(&["request", "zmesh.echo", "7", "--all", ""]);
    assert_eq!(all, done("{\"node\":\"a\",\"reply\":7}\n"));

    let nobody = failed(
        1,
        "error: NO_HANDLER: a: no handler for math.sum\n  \
         next: check the subject; use `zmesh call`, or select a node with --to NAME\n",
    );
    assert_eq!(run(&["request", "math.sum", "[1]"]), nobody);
    let invalid = run(&["request", "zmesh.echo", "{a:1}"]);
    assert_eq!(invalid.exit, 2);
    assert!(
        invalid.stderr.starts_with("error: the payload is not valid JSON: "),
        "{}",
        invalid.stderr
    );
    let absent = finish(
        zmesh(served.dir.path())
            .args(["request", "zmesh.echo", "--to", "b", "--timeout", "200ms"])
            .args(["--connect", "ipc://socket"]),
    );
    let stderr = "error: node b is not in the mesh; joined within 200ms: a\n  \
        next: see `zmesh peers` for names and labels, or increase --timeout\n";
    assert_eq!(absent, failed(3, stderr));
    let header = run(&["request", "zmesh.echo", "7", "--header", "a=b", "--header", "c: d"]);
    assert_eq!(header, done("7\n"));
    let header = run(&["request", "zmesh.echo", "7", "--header", "a b=c"]);
    assert!(header.exit == 2 && header.stderr.contains("header name \"a b\""), "{header:?}");
    let system = run(&["request", "_mesh.status"]);
    assert_eq!(system.exit, 2, "system subjects are reserved: {}", system.stderr);
}

/// A command that exits right after sending must still deliver its tick.
#[test]
fn tick_arrives_although_its_sender_exits_immediately() {
    let mut served = Served::start(&["--print", "metrics.>"]);
    for (args, line) in [
        (["metrics.cpu", "{\"load\":0.5}"].as_slice(), json!({ "load": 0.5 })),
        (&["metrics.disk.used", "--raw", "plenty"], json!("plenty")),
        (&["metrics.odd", "--all", ""], Value::Null),
    ] {
        let sent = served.run(&[&["tick"], args].concat());
        assert_eq!(sent, done("sent to a\n"));
        let printed = served.printed();
        assert_eq!((&printed["subject"], &printed["payload"]), (&json!(args[0]), &line));
    }
}

/// Earlier releases ignored these settings, so a command still works with invalid ones.
#[test]
fn command_reads_the_ghost_timeout_and_only_warns_of_an_invalid_one() {
    let served = Served::start(&[]);
    let run =
        finish(served.command(&["request", "zmesh.echo", "1"]).env("ZMESH_GHOST_TIMEOUT", "1s"));
    assert_eq!(run.exit, 0);
    assert!(run.stderr.contains("ghost_timeout is 1s and must be at least two pings"), "{run:?}");
}

/// Commands fail within their timeout, with exit code 3 and the addresses that were tried.
#[test]
fn unreachable_node_is_reported_in_time() {
    let nobody =
        |args: &[&str]| run(&[args, &["--connect", "ipc://nobody", "--timeout", "100ms"]].concat());
    for args in [
        ["kv", "get", "k"].as_slice(),
        &["kv", "set", "k", "v"],
        &["status"],
        &["peers"],
        &["request", "a.b"],
        &["tick", "a.b"],
        &["bench", "get"],
    ] {
        let stderr = "error: no node responded at ipc://nobody within 100ms: nothing is listening \
            (connection refused)\n  next: start a node (zmesh serve), or specify one with --connect ADDRESS\n";
        assert_eq!(nobody(args), failed(3, stderr), "{args:?}");
    }
}

/// The refusal of a node in another mesh is reported immediately.
#[test]
fn refusal_by_another_mesh_is_reported() {
    let served = Served::start(&[]);
    let stderr = "error: ipc://socket refused: the node belongs to another cluster\n  \
        next: set the mesh name with --cluster; if the mesh uses keys, use HOST:PORT#KEY and --key-file, or --join-token-file\n";
    for args in [["kv", "get", "k"].as_slice(), &["bench", "get"]] {
        let other = served.run(&[args, &["--cluster", "other"]].concat());
        assert_eq!(other, failed(1, stderr), "{args:?}");
    }
}

/// A mesh without a replica has no store, which differs from an empty store.
#[test]
fn mesh_without_a_replica_has_no_store() {
    let served = Served::start(&[]);
    let none = finish(
        zmesh(served.dir.path())
            .args(["kv", "get", "k", "--timeout", "300ms"])
            .args(["--connect", "ipc://socket"]),
    );
    let stderr = "error: NO_REPLICA: no node that runs a replica was found within 300ms\n  \
        next: start one: zmesh serve --id NAME --data-dir DIR\n";
    assert_eq!(none, failed(3, stderr));
}

/// A cluster that has not formed differs from one that lost its quorum: more nodes must be started.
#[test]
fn unformed_cluster_reports_the_missing_members() {
    let served = Served::start(&["--data-dir", "data", "--members", "a,b,c"]);
    let forming = finish(
        zmesh(served.dir.path())
            .args(["kv", "set", "k", "v", "--timeout", "1s"])
            .args(["--connect", "ipc://socket"]),
    );
    let stderr = "error: NOT_FORMED: the cluster has not formed: waiting for b, c; \
        nothing was written\n  \
        next: start the missing nodes; the cluster forms once all members have started\n";
    assert_eq!(forming, failed(3, stderr));
}

/// A port may become free, so its exit code invites a retry.
#[test]
fn port_or_directory_of_another_process_is_refused() {
    let holder = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = format!("tcp://{}", holder.local_addr().unwrap());
    let taken = run(&["serve", "--bind", &address, "--log-level", "off"]);
    let stderr = format!(
        "error: cannot bind {address}: Address already in use (os error 98)\n  \
         next: stop the process that listens there, or choose another address with --bind\n"
    );
    assert_eq!(taken, failed(3, &stderr));

    let served = Served::start(&["--data-dir", "data"]);
    let serve = |dir: &Path, args: &[&str]| {
        let bind = ["serve", "--bind", "ipc://other", "--log-level", "off", "--data-dir", "data"];
        finish(zmesh(dir).args(bind).args(args))
    };
    let locked = failed(
        2,
        "error: data/kv is in use by another process\n  \
         next: check --id, --members and --data-dir (data)\n",
    );
    assert_eq!(serve(served.dir.path(), &["--id", "a"]), locked);

    let (_, dir) = served.stop();
    let foreign = failed(
        2,
        "error: the data directory belongs to node a, not to b\n  \
         next: check --id, --members and --data-dir (data)\n",
    );
    assert_eq!(serve(dir.path(), &["--id", "b"]), foreign);
}

/// The previous process may be slow to exit.
#[test]
fn client_port_that_is_still_held_exits_with_a_code_for_a_retry() {
    let holder = TcpListener::bind("127.0.0.1:0").unwrap();
    let held = holder.local_addr().unwrap().to_string();
    for flag in ["--http", "--redis"] {
        let failed = run(&["serve", "--bind", "tcp://127.0.0.1:0", flag, &held]);
        assert_eq!(failed.exit, 3, "{failed:?}");
    }
}

/// After a bit flip in acknowledged data, the node must neither start nor repair the file.
#[test]
fn corrupt_wal_stops_the_node_with_a_dedicated_exit_code() {
    let served = Served::start(&["--data-dir", "data"]);
    for key in ["a", "b", "c"] {
        assert_eq!(served.run(&["kv", "set", key, "value"]).exit, 0);
    }
    let (_, dir) = served.stop();
    let segment = segment(&dir.path().join("data/kv"));
    let mut bytes = std::fs::read(&segment).unwrap();
    let at = bytes.windows(5).position(|window| window == b"value").unwrap();
    bytes[at] ^= 1;
    std::fs::write(&segment, &bytes).unwrap();

    let args = ["serve", "--id", "a", "--bind", "ipc://other", "--data-dir", "data"];
    let run = finish(zmesh(dir.path()).args(args).args(["--log-level", "off"]));
    assert_eq!((run.exit, run.stdout.as_str()), (5, ""), "{}", run.stderr);
    assert!(run.stderr.starts_with("error: CORRUPT: "), "{}", run.stderr);
    let next = "\n  next: list the damage and the repair options: zmesh repair data\n";
    assert!(run.stderr.ends_with(next), "{}", run.stderr);
    assert_eq!(std::fs::read(&segment).unwrap(), bytes, "the file was changed");
}

/// A data directory is refused if it was created for another number of Raft groups, or if it
/// directly contains replica files, as in early versions.
#[test]
fn incompatible_data_directory_is_refused() {
    let served = Served::start(&["--data-dir", "data", "--log-groups", "2"]);
    let status = served.json(&["status"]);
    assert_eq!(status["log"].as_array().unwrap().len(), 2, "{status}");
    assert_eq!(status["log"][1]["phase"], "running");
    assert_eq!(status["labels"]["_log.groups"], "2");
    let table = served.run(&["status"]).stdout;
    assert!(table.contains("LOG GROUP  ROLE"), "{table}");
    let (_, dir) = served.stop();
    let serve = || {
        let args = ["serve", "--id", "a", "--bind", "ipc://other", "--log-level", "off"];
        finish(zmesh(dir.path()).args(args).args(["--data-dir", "data"]))
    };
    let other = failed(
        2,
        "error: data was created for 2 log groups, not 4: the number cannot change\n  \
         next: use --log-groups 2, or another --data-dir\n",
    );
    assert_eq!(serve(), other);

    for file in std::fs::read_dir(dir.path().join("data/kv")).unwrap() {
        let path = file.unwrap().path();
        std::fs::rename(&path, dir.path().join("data").join(path.file_name().unwrap())).unwrap();
    }
    let old = serve();
    assert_eq!((old.exit, old.stdout.as_str()), (2, ""));
    let text = "error: data has a replica's files at the top level: move them to data/kv (stop ";
    assert!(old.stderr.starts_with(text), "{}", old.stderr);
}

/// Returns the only WAL segment in `dir`.
pub(crate) fn segment(dir: &Path) -> PathBuf {
    let files = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let mut logs: Vec<_> =
        files.filter(|path| path.extension().is_some_and(|it| it == "wal")).collect();
    assert_eq!(logs.len(), 1, "{logs:?}");
    logs.remove(0)
}

/// Starts a local cluster, kills its leader, restarts it and stops it, each with a separate
/// command.
#[test]
fn local_cluster_survives_the_loss_of_its_leader() {
    let network = zmesh_testkit::PrivateNetwork::new();
    let zmesh = |dir: &Path| {
        let mut command = zmesh(dir);
        command.envs(network.environment());
        command
    };
    let dir = tempfile::tempdir().unwrap();
    let cluster = |args: &[&str]| -> Vec<Value> {
        let run = finish(zmesh(dir.path()).args(["cluster"]).args(args).arg("--json"));
        assert_eq!(run.exit, 0, "{args:?}: {}", run.stderr);
        run.stdout.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    };
    let states = |nodes: &[Value]| -> Vec<String> {
        nodes.iter().map(|node| node["state"].as_str().unwrap().to_owned()).collect()
    };
    let _stop = StopCluster(dir.path());
    let nodes = cluster(&["start"]);
    assert_eq!(states(&nodes), ["running"; 3]);
    let leads = |node: &&Value| node["status"]["replica"]["role"] == "leader";
    let leader = nodes.iter().find(leads).expect("start waits for a leader");
    let addresses: Vec<_> = nodes.iter().map(|node| node["address"].as_str().unwrap()).collect();
    let addresses = addresses.join(",");
    let kv = |args: &[&str]| {
        let connect = ["--connect", &addresses, "--timeout", "20s"];
        finish(zmesh(dir.path()).arg("kv").args(args).args(connect))
    };
    assert_eq!(kv(&["set", "colour", "green"]).exit, 0);

    assert_eq!(cluster(&["kill", "leader"]), [json!({ "killed": leader["node"] })]);
    assert_eq!(kv(&["get", "colour"]), done("green"));
    let stopped = cluster(&["status"]).into_iter().find(|node| node["state"] == "stopped");
    assert_eq!(stopped.expect("the killed node is stopped")["node"], leader["node"]);

    assert_eq!(states(&cluster(&["start"])), ["running"; 3]);
    assert_eq!(states(&cluster(&["stop"])), ["stopped"; 3]);

    // A closed stdout must not stop the nodes, and a cluster directory still works after it is
    // moved.
    std::fs::rename(dir.path().join("zmesh-cluster"), dir.path().join(MOVED)).unwrap();
    let mut start = zmesh(dir.path());
    start.args(["cluster", "start", "--dir", MOVED]).stdout(Stdio::piped()).stderr(Stdio::null());
    let mut child = start.spawn().unwrap();
    drop(child.stdout.take());
    child.wait().unwrap();
    let two: Vec<_> = (0..2).map(|_| cluster(&["status", "--dir", MOVED])).collect();
    assert!(two.iter().all(|nodes| states(nodes) == ["running"; 3]), "{two:?}");
    assert_eq!(kv(&["get", "colour"]), done("green"));
}

const MOVED: &str = "moved";

/// Stops the cluster on drop, so that no process outlives the test even if it fails.
struct StopCluster<'a>(&'a Path);

impl Drop for StopCluster<'_> {
    fn drop(&mut self) {
        for dir in ["zmesh-cluster", MOVED] {
            drop(zmesh(self.0).args(["cluster", "stop", "--dir", dir]).output());
        }
    }
}
