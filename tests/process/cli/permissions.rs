//! What a node has no right to: ports, directories; and what it says when others have every right to
//! it, since its links are not encrypted.

use std::fs::{self, File, Permissions};
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;

use rustix::process::geteuid;

use super::nodes::failed;
use super::*;

/// Who has no rights beyond those of everybody: `nobody`, where it has a name.
const NOBODY: u32 = 65_534;
/// Below the ports that everybody may listen on, if there are any such.
const PRIVILEGED: u16 = 7;

/// `zmesh serve` for somebody who is not root, and who may write nothing in `dir`.
fn unprivileged_node(dir: &Path) -> Command {
    let set_mode = |path: &Path, mode| fs::set_permissions(path, Permissions::from_mode(mode));
    let mut command = match geteuid().is_root() {
        false => zmesh(dir),
        true => {
            // The build may lie where only root can read. Another process copies it: what this one has
            // open for writing, a test beside it may pass on to a child, and then nobody can run it.
            let copy = dir.join("zmesh");
            let copied = Command::new("cp").arg(env!("CARGO_BIN_EXE_zmesh")).arg(&copy).status();
            assert!(copied.unwrap().success());
            let mut command = without_settings(Command::new(copy), dir);
            command.uid(NOBODY).gid(NOBODY);
            command
        }
    };
    set_mode(dir, 0o555).unwrap();
    command.args(["serve", "--id", "a", "--log-level", "off"]);
    command
}

/// The ports of well-known services, for somebody without the right to them.
#[test]
fn privileged_port_is_refused_with_a_remedy() {
    let first_free = fs::read_to_string("/proc/sys/net/ipv4/ip_unprivileged_port_start");
    if first_free.is_ok_and(|port| port.trim().parse::<u16>().unwrap() <= PRIVILEGED) {
        return eprintln!("skipped: everybody may listen on every port here");
    }
    let dir = tempfile::tempdir().unwrap();
    let address = format!("tcp://127.0.0.1:{PRIVILEGED}");
    let stderr = format!(
        "error: cannot bind {address}: Permission denied (os error 13)\n  \
         next: ports below 1024 need privileges: choose another with --bind\n"
    );
    let refused = finish(unprivileged_node(dir.path()).args(["--bind", &address]));
    assert_eq!(refused, failed(2, &stderr));
}

/// A directory that cannot be written is found at the start, not at the first write.
#[test]
fn read_only_data_directory_is_refused_with_a_remedy() {
    let dir = tempfile::tempdir().unwrap();
    fs::create_dir(dir.path().join("data")).unwrap();
    fs::set_permissions(dir.path().join("data"), Permissions::from_mode(0o555)).unwrap();
    let mut command = unprivileged_node(dir.path());
    let refused = finish(command.args(["--bind", "tcp://127.0.0.1:0", "--data-dir", "data"]));
    let stderr = "error: data/log-groups.new: Permission denied (os error 13)\n  \
        next: the node needs write access to its --data-dir: check the owner and permissions\n";
    assert_eq!(refused, failed(1, stderr));
}

/// Whoever looks at a node that listens to everybody without encryption is told.
#[test]
fn open_node_says_so_in_its_log_and_status() {
    let dir = tempfile::tempdir().unwrap();
    // Free a moment ago; nobody else asks for one in between, as all others are given theirs.
    let port = TcpListener::bind("0.0.0.0:0").unwrap().local_addr().unwrap().port();
    let (bind, address) = (format!("tcp://0.0.0.0:{port}"), format!("tcp://127.0.0.1:{port}"));
    let log = dir.path().join("log");
    let mut serve = zmesh(dir.path());
    serve.args(["serve", "--id", "a", "--exit-with-parent", "--log-level", "warn", "--insecure"]);
    serve.args(["--bind", &bind, "--advertise", &address]).stdin(Stdio::piped());
    let mut node = serve.stderr(File::create(&log).unwrap()).spawn().unwrap();
    let status = |args: &[&str]| {
        let connect = ["--connect", &address, "--timeout", "20s"];
        let status = finish(zmesh(dir.path()).arg("status").args(connect).args(args));
        assert_eq!((status.exit, status.stderr.as_str()), (0, ""));
        status.stdout
    };
    let table = status(&[]);
    assert!(table.ends_with("\na listens without encryption (--insecure)\n"), "{table}");
    let json: Value = serde_json::from_str(&status(&["--json"])).unwrap();
    assert_eq!((&json["insecure"], &json["encrypted"]), (&true.into(), &false.into()));
    let logged = fs::read_to_string(log).unwrap();
    let line = format!(
        "{bind} is open to other machines: links are neither encrypted nor authenticated \
         (node.insecure)"
    );
    assert!(logged.contains(&line), "{logged}");
    drop(node.stdin.take());
    assert!(node.wait().unwrap().success());
}

/// A key that was taken back is out, whatever the editor has made of the list; and a mistake in the list lets
/// nobody in, locks nobody else out, and can be seen.
#[test]
fn running_node_follows_its_allow_list_and_tells_its_mistakes() {
    let dir = tempfile::tempdir().unwrap();
    let zmesh_in = |args: &[&str]| finish(zmesh(dir.path()).args(args));
    let key = |name: &str| zmesh_in(&["key", "new", name]).stdout.trim_end().to_owned();
    let [_node, app, ops] = ["node.key", "app.key", "ops.key"].map(key);
    let args = ["--key-file", "node.key", "--allow-list", "node.allow"];
    let write = |text: String| fs::write(dir.path().join("node.allow"), text).unwrap();
    let line = |role: &str| format!("\u{feff}# people\r\napp {role} {app}\r\n");
    let admin = format!("ops admin {ops}\r\n");
    write(line("client") + &admin);
    let (mut node, _stdout, ready) = nodes::serve(dir.path(), "a", "tcp://127.0.0.1:0", &args);
    let (_, address) = ready.trim_end().split_once("address=").unwrap();
    let status = |key: &str| {
        zmesh_in(&["status", "--connect", address, "--key-file", key, "--timeout", "20s"])
    };
    assert_eq!(status("app.key").exit, 0);
    for wrong in ["revoked", "revokd"] {
        write(line(wrong) + &admin);
        while status("app.key").exit == 0 {}
        let seen = status("ops.key");
        assert_eq!(seen.exit, 0, "{}", seen.stderr);
        write(line("client") + &admin);
        while status("app.key").exit != 0 {}
    }
    write(line("revokd") + &admin);
    let told = "a: its allow-list has 1 invalid lines, starting at line 2: ";
    while !status("ops.key").stdout.contains(told) {}
    write(line("revoked") + &admin);
    while status("ops.key").stdout.contains("allow-list") {}
    drop(node.stdin.take());
    assert!(node.wait().unwrap().success());
}
