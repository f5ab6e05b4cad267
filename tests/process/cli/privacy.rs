//! What other users of the machine, and of the network, can see without asking the cluster.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use super::joining::Machines;
use super::*;

fn is_private(path: &Path) -> bool {
    fs::metadata(path).unwrap().permissions().mode() & 0o077 == 0
}

/// The directory and everything in it.
fn tree(dir: &Path) -> Vec<PathBuf> {
    let mut paths = vec![dir.to_owned()];
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() { paths.extend(tree(&path)) } else { paths.push(path) }
    }
    paths
}

#[test]
fn data_directory_is_private_and_an_open_one_is_closed_at_startup() {
    let mut machines = Machines::new();
    machines.init();
    machines.ok("kv set payroll/ada 5000");
    machines.kill("a");
    let data = machines.dir.path().join("a");
    let paths = tree(&data);
    let open = Vec::from_iter(paths.iter().filter(|path| !is_private(path)));
    assert!(open.is_empty(), "{open:?}");

    let replicas = ["kv", "log0"].map(|name| data.join(name));
    for replica in &replicas {
        fs::set_permissions(replica, Permissions::from_mode(0o755)).unwrap();
    }
    machines.serve("a", "");
    assert_eq!(machines.ok("kv get payroll/ada"), "5000");
    assert!(replicas.iter().all(|replica| is_private(replica)));
}

/// The shell creates the file of `> FILE` under the umask.
#[test]
fn file_that_receives_a_secret_becomes_private() {
    let mut machines = Machines::new();
    machines.init();
    let dir = machines.dir.path();
    for line in [
        "init --data-dir other --bind tcp://127.0.0.1:0 --log-groups 1",
        "token create --name orders",
        "access token issue orders",
        "access rotate orders",
        "dump",
    ] {
        let path = dir.join("output");
        let file = File::create(&path).unwrap();
        file.set_permissions(Permissions::from_mode(0o644)).unwrap();
        let mut command = zmesh(dir);
        command.env("ZMESH_DATA_DIR", "a").env("ZMESH_TIMEOUT", "30s");
        let done = command.args(line.split(' ')).stdout(file).output().unwrap();
        assert!(done.status.success(), "{line}: {done:?}");
        assert!(is_private(&path), "{line}");
    }
}

/// `ps` shows arguments to every user.
#[test]
fn secret_as_an_argument_is_refused_with_its_variable() {
    for (line, variable) in [
        ("serve --join-token topsecret", "ZMESH_JOIN_TOKEN"),
        ("kv get colour --join-token=topsecret", "ZMESH_JOIN_TOKEN"),
        ("serve --cluster-secret topsecret", "ZMESH_CLUSTER_SECRET"),
        ("import redis://:topsecret@127.0.0.1:1 redis://127.0.0.1:1", "SOURCE_REDIS_URL"),
        ("import redis://127.0.0.1:1 redis://me:topsecret@127.0.0.1:1", "TARGET_REDIS_URL"),
        ("import unix:///none?pass=topsecret redis://127.0.0.1:1", "SOURCE_REDIS_URL"),
    ] {
        let refused = run(&Vec::from_iter(line.split(' ')));
        assert!(refused.exit == 2 && refused.stderr.contains(variable), "{line}: {refused:?}");
        assert!(!refused.stderr.contains("topsecret"), "{line}: {refused:?}");
    }
}

#[cfg(all(feature = "http", feature = "tcp"))]
#[test]
fn port_for_other_machines_needs_tls_or_the_waiver() {
    let check = |flags: String| {
        run(&Vec::from_iter(format!("config check --require-tokens {flags}").split(' ')))
    };
    for (port, tls) in [
        ("--http 192.0.2.1:7780", "http"),
        ("--redis 192.0.2.1", "redis"),
        ("--nats 192.0.2.1", "nats"),
        ("--nats --nats-websocket 192.0.2.1", "nats"),
        ("--redis 192.0.2.1 --http 127.0.0.1:7780 --http-without-tls", "redis"),
        ("--nats 192.0.2.1 --nats-cert c --nats-key k --nats-tls optional", "nats"),
    ] {
        let refused = check(port.to_owned());
        assert!(refused.exit == 2 && refused.stderr.contains("needs TLS"), "{port}: {refused:?}");
        assert!(refused.stderr.contains(&format!("--{tls}-")), "{port}: {refused:?}");
        if !port.contains("--nats-cert") {
            let waived = check(format!("{port} --allow-plaintext"));
            assert_eq!(waived.exit, 0, "{port}: {waived:?}");
        }
    }
}

/// The refusal precedes every connection, and `.invalid` never resolves.
#[test]
fn import_sends_no_password_in_plaintext_to_another_machine() {
    let dir = tempfile::tempdir().unwrap();
    let mut command = zmesh(dir.path());
    command.env("SOURCE_REDIS_URL", "redis://127.0.0.1:1");
    command.env("TARGET_REDIS_URL", "redis://:topsecret@new.invalid");
    let refused = finish(command.arg("import"));
    assert!(refused.exit == 2 && refused.stderr.contains("--allow-plaintext"), "{refused:?}");
}
