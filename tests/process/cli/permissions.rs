//! Permission errors for ports and directories, warnings about unencrypted links, and allow-list
//! reloading.

use std::fs::{self, File, Permissions};
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;

use rustix::process::geteuid;

use super::nodes::failed;
use super::*;

/// The conventional id of the unprivileged user `nobody`.
const NOBODY: u32 = 65_534;
/// A port that requires privileges.
const PRIVILEGED: u16 = 7;

/// Returns `zmesh serve` as a non-root user who cannot write to `dir`.
fn unprivileged_node(dir: &Path) -> Command {
    let set_mode = |path: &Path, mode| fs::set_permissions(path, Permissions::from_mode(mode));
    let mut command = if geteuid().is_root() {
        // The build directory may be readable only by root. Copy in a separate process: a
        // concurrent test could pass our open write descriptor to a child, which would make the
        // copy unexecutable.
        let copy = dir.join("zmesh");
        let copied =
            zmesh_testkit::command("cp").arg(env!("CARGO_BIN_EXE_zmesh")).arg(&copy).status();
        assert!(copied.unwrap().success());
        let mut command = without_settings(copy, dir);
        command.uid(NOBODY).gid(NOBODY);
        command
    } else {
        zmesh(dir)
    };
    set_mode(dir, 0o555).unwrap();
    command.args(["serve", "--id", "a", "--log-level", "off"]);
    command
}

/// An unprivileged user cannot bind a well-known port.
#[test]
#[ignore = "needs privileged ports, which containers lack"]
fn privileged_port_is_refused_with_a_remedy() {
    let dir = tempfile::tempdir().unwrap();
    let address = format!("tcp://127.0.0.1:{PRIVILEGED}");
    let stderr = format!(
        "error: cannot bind {address}: Permission denied (os error 13)\n  \
         next: ports below 1024 need privileges: choose another with --bind\n"
    );
    let refused = finish(unprivileged_node(dir.path()).args(["--bind", &address]));
    assert_eq!(refused, failed(2, &stderr));
}

/// A read-only directory is detected at startup, not at the first write.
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

/// A node that listens on all interfaces without encryption warns about it.
#[test]
fn insecure_node_warns_in_its_log_output_and_status() {
    let dir = tempfile::tempdir().unwrap();
    // The port was just free, and no other test binds a specific ephemeral port.
    let port = TcpListener::bind("0.0.0.0:0").unwrap().local_addr().unwrap().port();
    let bind = format!("tcp://0.0.0.0:{port}");
    let address = format!("tcp://127.0.0.1:{port}");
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

/// A revoked key is refused however an editor has saved the list. An invalid line admits no key,
/// locks out no other key, and is reported.
#[test]
fn running_node_reloads_its_allow_list_and_reports_invalid_lines() {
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
    let warning = "a: its allow-list has 1 invalid lines, starting at line 2: ";
    while !status("ops.key").stdout.contains(warning) {}
    write(line("revoked") + &admin);
    while status("ops.key").stdout.contains("allow-list") {}
    drop(node.stdin.take());
    assert!(node.wait().unwrap().success());
}
