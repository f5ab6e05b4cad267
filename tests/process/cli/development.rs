//! The development cluster: its client ports, and how commands find it and no other.

use std::fs;
use std::net::TcpListener;
use std::process::Command;

use serde_json::Value;
use tempfile::TempDir;
use zmesh_testkit::PrivateNetwork;

use super::{Run, finish, zmesh};

/// A machine with the projects `a` and `b`. Dropping it stops their clusters.
struct Machine {
    home: TempDir,
    network: PrivateNetwork,
}

impl Machine {
    fn new() -> Self {
        let home = tempfile::tempdir().unwrap();
        for dir in ["a", "b/src"] {
            fs::create_dir_all(home.path().join(dir)).unwrap();
        }
        Self { home, network: PrivateNetwork::new() }
    }

    /// Words such as `ZMESH_NAME=VALUE` in `line` are variables.
    fn command(&self, dir: &str, line: &str) -> Command {
        let (variables, args): (Vec<_>, Vec<_>) =
            line.split_whitespace().partition(|word| word.starts_with("ZMESH_"));
        let mut command = zmesh(&self.home.path().join(dir));
        command.envs(self.network.environment()).env("ZMESH_TIMEOUT", "90s");
        command.envs(variables.iter().map(|it| it.split_once('=').unwrap())).args(args);
        command
    }

    #[track_caller]
    fn exits(&self, exit: i32, dir: &str, line: &str) -> Run {
        let run = finish(&mut self.command(dir, line));
        assert_eq!(run.exit, exit, "{line}: {run:?}");
        run
    }

    #[track_caller]
    fn run(&self, dir: &str, line: &str) -> Run {
        self.exits(0, dir, line)
    }

    #[track_caller]
    fn start(&self, dir: &str, flags: &str) -> Run {
        self.run(dir, &format!("cluster start --timeout 90s {flags}"))
    }

    fn occupy(&self, port: u16) -> TcpListener {
        TcpListener::bind(self.network.address(port)).unwrap()
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        for dir in ["a/zmesh-cluster", "b/zmesh-cluster", "b/other"] {
            drop(self.command(".", "cluster stop --timeout 1ms --dir").arg(dir).output());
        }
    }
}

fn records(run: &Run) -> Vec<Value> {
    run.stdout.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

#[track_caller]
fn assert_says(run: &Run, text: &str) {
    assert!(run.stderr.contains(text), "expected {text:?} in {run:?}");
}

#[test]
fn commands_use_the_cluster_of_their_directory() {
    let machine = Machine::new();
    machine.start("a", "--nodes 1");
    assert_says(&machine.start("b", "--nodes 1 --cluster shop"), "export ZMESH_CONNECT=");
    machine.run("a", "kv set owner a");
    assert_eq!(machine.run("b", "kv set owner b").stderr, "");
    let addresses = machine.run("b/src", "cluster addresses").stdout;
    for (dir, settings, owner) in [
        (".", "", "a"),
        ("b/src", "", "b"),
        ("a", "ZMESH_CLUSTER_DIR=../b/zmesh-cluster", "b"),
        ("b", "--connect tcp://127.0.0.1:7700", "a"),
        ("b", &format!("--cluster shop ZMESH_CONNECT={addresses}"), "b"),
    ] {
        let run = machine.run(dir, &format!("kv get owner {settings}"));
        assert_eq!((&*run.stdout, &*run.stderr), (owner, ""), "{dir}: {settings}");
    }
    for stale in ["ZMESH_CONNECT=tcp://127.0.0.1:7700", "ZMESH_CLUSTER=zmesh"] {
        let run = machine.run("b", &format!("kv get owner {stale}"));
        assert_eq!(run.stdout, "a");
        assert_says(&run, "is not the development cluster in");
    }
}

#[test]
fn stopped_cluster_is_not_confused_with_the_one_on_its_ports() {
    let machine = Machine::new();
    machine.start("a", "--nodes 1");
    machine.run("a", "kv set owner a");
    machine.run("a", "cluster stop");
    machine.run("a", "cluster status");
    machine.exits(1, "a", "cluster addresses");
    assert_says(&machine.exits(3, "a", "kv get owner --timeout 50ms"), "is stopped");

    machine.start("b", "--nodes 1");
    for line in ["kv set owner a", "mirror --all --from tcp://127.0.0.1:7800"] {
        assert_says(&machine.exits(3, "a", line), "another development cluster");
    }
    let stale = machine.exits(1, "a", "kv get owner ZMESH_CONNECT=tcp://127.0.0.1:7700");
    assert_says(&stale, "is not the development cluster in");

    assert_says(&machine.start("a", ""), "moves to other ports");
    assert_eq!(machine.run("a", "kv get owner").stdout, "a");
    machine.exits(1, "b", "kv get owner");
}

#[test]
fn copy_of_a_running_cluster_is_a_cluster_of_its_own() {
    let machine = Machine::new();
    machine.start("a", "--nodes 1");
    machine.run("a", "kv set owner a");
    let mut copy = zmesh_testkit::command("cp");
    copy.args(["-a", "a/zmesh-cluster", "b"]).current_dir(machine.home.path());
    assert_eq!(finish(&mut copy).exit, 0);
    assert_says(&machine.exits(3, "b", "kv set owner b"), "another development cluster");
    machine.run("b", "cluster stop");
    assert_eq!(machine.run("a", "kv get owner").stdout, "a");
}

#[test]
fn cluster_with_a_name_of_its_own_says_what_programs_need() {
    let machine = Machine::new();
    assert_says(&machine.start("a", "--nodes 1 --cluster shop"), "export ZMESH_CLUSTER=shop");
}

#[test]
fn child_of_a_command_keeps_its_cluster_in_any_directory() {
    let machine = Machine::new();
    let _other = machine.occupy(7_702);
    assert_says(&machine.start("a", "--nodes 1"), "the default ports were in use");
    machine.run("a", "log append jobs one");
    for (key, parent) in [("locked", "lock nightly"), ("consumed", "log consume jobs g --count 1")]
    {
        let script = format!(r#"cd / && "$0" kv set {key} yes"#);
        let mut command = machine.command("a", parent);
        finish(command.args(["--", "sh", "-c", &script]).arg(zmesh_testkit::binary()));
        assert_eq!(machine.run("a", &format!("kv get {key}")).stdout, "yes");
    }
}

/// The manual's recovery ends in this state.
#[test]
fn node_that_replaces_a_stopped_cluster_is_used_with_a_warning() {
    let machine = Machine::new();
    machine.start("a", "--nodes 1");
    machine.run("a", "cluster stop");
    let mut serve = machine.command("a", "serve --exit-with-parent --log-level off");
    let piped = std::process::Stdio::piped;
    let mut node = serve.stdin(piped()).stdout(piped()).spawn().unwrap();
    assert_says(&machine.run("a", "peers"), "is stopped; using the node at");
    node.wait().unwrap();
}

#[test]
fn cluster_moves_when_a_killed_member_has_lost_its_port() {
    let machine = Machine::new();
    machine.start("a", "");
    machine.run("a", "cluster kill n1");
    machine.run("a", "kv set owner a");
    let _other = machine.occupy(7_700);
    assert_says(&machine.run("a", "kv get owner"), "another process has tcp://127.0.0.1:7700");

    let nodes = records(&machine.start("a", "--json"));
    assert!(nodes.iter().all(|it| !it["address"].as_str().unwrap().contains(":770")), "{nodes:?}");
    assert_eq!(machine.run("a", "kv get owner").stdout, "a");
}

#[test]
fn cluster_in_another_directory_is_pointed_out() {
    let machine = Machine::new();
    machine.start("a", "--nodes 1");
    assert_says(&machine.start("b", "--nodes 1 --dir other"), "export ZMESH_CLUSTER_DIR=");
    assert_says(&machine.exits(3, "b", "peers"), "export ZMESH_CLUSTER_DIR=./other");
}

#[test]
fn mistyped_directory_reaches_no_other_development_cluster() {
    let machine = Machine::new();
    machine.start("a", "--nodes 1");
    machine.run("a", "kv set owner a");
    let run = machine.exits(3, "b", "kv clear owner ZMESH_CLUSTER_DIR=empty");
    assert_says(&run, "ZMESH_CLUSTER_DIR has no cluster");
    for project in ["a", "b"] {
        let run = machine.exits(3, project, "kv clear owner ZMESH_DATA_DIR=prdo");
        assert_says(&run, "ZMESH_DATA_DIR names prdo");
        let run = machine.exits(3, project, "kv clear owner ZMESH_DATA_DIR=..");
        assert_says(&run, "which is no data directory");
    }
    assert_eq!(machine.run("a", "kv get owner").stdout, "a");

    // A directory that cannot be entered may have a cluster. Permissions would not stop root.
    std::os::unix::fs::symlink("cycle", machine.home.path().join("b/cycle")).unwrap();
    assert_says(&machine.exits(3, "b", "kv get owner ZMESH_CLUSTER_DIR=cycle"), "cannot read");
}

#[test]
fn unreadable_cluster_does_not_lead_to_the_default_ports() {
    let machine = Machine::new();
    let dir = machine.home.path().join("a/zmesh-cluster");
    fs::create_dir(&dir).unwrap();
    for text in ["{", r#"{"cluster":"zmesh","nodes":[]}"#] {
        fs::write(dir.join("cluster.json"), text).unwrap();
        assert_says(&machine.exits(5, "a", "peers"), "cluster.json");
    }
    let explicit = machine.exits(3, "a", "peers --connect tcp://127.0.0.1:7700 --timeout 50ms");
    assert_says(&explicit, "no node responded");
}

#[cfg(all(feature = "http", feature = "tcp"))]
mod ports {
    use std::io::{Read, Write};
    use std::net::{SocketAddr, TcpStream};

    use serde_json::json;

    use super::{Machine, Value, assert_says, records};
    use crate::cli::COMMAND_TIMEOUT;

    /// Asserts that each port of a node speaks its protocol.
    fn assert_serves(machine: &Machine, node: &Value) {
        let exchanges: [(&str, &[u8], &[u8]); 4] = [
            ("http", b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n", b"HTTP/1.1 200"),
            ("nats", b"", b"INFO "),
            ("redis", b"ECHO hi\r\n", b"$2\r\nhi"),
            ("zmq", b"\xff\0\0\0\0\0\0\0\0\x7f", b"\xff"),
        ];
        for (name, request, expected) in exchanges {
            let address: SocketAddr = node["ports"][name].as_str().unwrap().parse().unwrap();
            let mut stream = TcpStream::connect(machine.network.address(address.port())).unwrap();
            stream.set_read_timeout(Some(COMMAND_TIMEOUT)).unwrap();
            stream.write_all(request).unwrap();
            let mut reply = vec![0; expected.len()];
            stream.read_exact(&mut reply).unwrap();
            assert_eq!(reply, expected, "{name}");
        }
    }

    #[test]
    fn every_member_opens_its_ports_beside_a_redis() {
        let machine = Machine::new();
        let _redis = machine.occupy(6_379);
        let started = machine.start("a", "--ports --json");
        assert_says(&started, "port 6379 is in use, so n1 serves redis on");
        let nodes = records(&started);
        assert_eq!(nodes.len(), 3);
        assert_eq!(nodes[1]["ports"]["redis"], "127.0.0.1:6380");
        nodes.iter().for_each(|node| assert_serves(&machine, node));

        machine.run("a", "cluster kill n1");
        let table = machine.run("a", "cluster status").stdout;
        assert!(table.contains("http://127.0.0.1:7781") && !table.contains(":7780"), "{table}");
        let restarted = records(&machine.start("a", "--ports --json"));
        assert_eq!(restarted[0]["ports"], nodes[0]["ports"]);
        assert_eq!(restarted[1]["pid"], nodes[1]["pid"]);
    }

    #[test]
    fn existing_cluster_opens_remembers_and_closes_its_ports() {
        let machine = Machine::new();
        let plain = machine.start("a", "--nodes 1 ZMESH_HTTP=127.0.0.1:8080");
        assert_says(&plain, "ignores ZMESH_HTTP: --ports");
        assert!(machine.start("a", "--ports").stdout.contains("nats://127.0.0.1:4222"));

        machine.run("a", "cluster stop");
        let _nats = machine.occupy(4_222);
        let restarted = machine.start("a", "--json");
        assert_says(&restarted, "port 4222 is in use");
        assert_serves(&machine, &records(&restarted)[0]);

        assert_eq!(records(&machine.start("a", "--ports=false --json"))[0]["ports"], json!({}));
        assert!(TcpStream::connect(machine.network.address(6_379)).is_err());
    }
}
