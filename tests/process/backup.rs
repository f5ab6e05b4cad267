//! Scheduled backups to a directory, on real processes. `.ci/steps/s3` tests a real S3 server.

use std::fs;
use std::net::TcpListener;
use std::path::Path;
use std::process::Output;

use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use zmesh::keys::Role;
use zmesh::kv::Kv;
use zmesh_testkit::processes::Processes;
use zmesh_testkit::waiting::{DEADLINE, until};

#[cfg(feature = "s3")]
mod s3;

/// An interval within which a test sees only the first scheduled backup.
const RARELY: &str = "--backup-interval=365d";

/// Starts members that back up to `target` and serve metrics.
async fn start(count: usize, target: &Path, flags: &[&str]) -> Processes {
    let own = ["--backup-target", target.to_str().unwrap(), "--http", "127.0.0.1:0"];
    Processes::start_with(count, &[&own, flags].concat()).await
}

async fn zmesh(cluster: Option<&Processes>, args: &[&str]) -> Output {
    let mut command = zmesh_testkit::async_command(zmesh_testkit::binary());
    command.args(args);
    if let Some(cluster) = cluster {
        let addresses = (0..cluster.count()).map(|number| cluster.address(number).to_string());
        command.env("ZMESH_CONNECT", addresses.collect::<Vec<_>>().join(","));
    }
    command.env("ZMESH_TIMEOUT", "60s").output().await.unwrap()
}

/// Returns the standard output of a command that must succeed.
async fn succeeds(cluster: &Processes, args: &[&str]) -> String {
    let output = zmesh(Some(cluster), args).await;
    assert!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

/// Returns the error of a command that must exit with `code`.
async fn fails(cluster: &Processes, args: &[&str], code: i32) -> String {
    let output = zmesh(Some(cluster), args).await;
    let error = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(code), "{args:?}: {error}");
    error
}

async fn backup_now(cluster: &Processes) -> String {
    let taken = succeeds(cluster, &["backup", "now", "--json"]).await;
    serde_json::from_str::<Value>(&taken).unwrap()["name"].as_str().unwrap().to_owned()
}

/// One field of each backup, oldest first.
async fn listed(target: &Path, field: &str) -> Vec<String> {
    let output = zmesh(None, &["backup", "list", "--json", target.to_str().unwrap()]).await;
    let backups = serde_json::Deserializer::from_slice(&output.stdout).into_iter::<Value>();
    backups.map(|backup| backup.unwrap()[field].as_str().unwrap().to_owned()).collect()
}

/// Waits until a member reports a value of a metric that `is_wanted`.
async fn metric(cluster: &Processes, number: usize, name: &str, is_wanted: fn(f64) -> bool) {
    let mut words = cluster.ready_line(number).split_whitespace();
    let address = words.find_map(|word| word.strip_prefix("http=")).unwrap();
    until(name, async || {
        let mut stream = TcpStream::connect(address).await.unwrap();
        let mut text = String::new();
        stream.write_all(b"GET /metrics HTTP/1.0\r\nHost: localhost\r\n\r\n").await.unwrap();
        stream.read_to_string(&mut text).await.unwrap();
        let value = text.lines().find_map(|line| line.strip_prefix(name))?;
        is_wanted(value.trim().parse().unwrap()).then_some(())
    })
    .await;
}

async fn has_backup(cluster: &Processes, number: usize) {
    metric(cluster, number, "zmesh_backup_age_seconds", f64::is_finite).await;
}

#[tokio::test]
async fn replacement_cluster_neither_retires_nor_shadows_the_backups_of_the_lost_one() {
    let dir = tempfile::tempdir().unwrap();
    let target = dir.path().to_str().unwrap();
    let flags = [RARELY, "--backup-keep=2"];
    let mut lost = start(1, dir.path(), &flags).await;
    succeeds(&lost, &["kv", "set", "colour", "green"]).await;
    succeeds(&lost, &["log", "append", "jobs", "one"]).await;
    let older = backup_now(&lost).await;
    succeeds(&lost, &["kv", "set", "colour", "blue"]).await;
    let newer = backup_now(&lost).await;
    lost.kill(0).await;

    let new = start(1, dir.path(), &flags).await;
    succeeds(&new, &["log", "append", "early", "one"]).await;
    let own = [backup_now(&new).await, backup_now(&new).await];
    assert_eq!(listed(dir.path(), "name").await, [&*older, &newer, &own[0], &own[1]]);

    let unsure = fails(&new, &["restore", target, "--merge"], 2).await;
    assert!(unsure.contains(&newer) && unsure.contains(&own[1]), "{unsure}");
    let restored = succeeds(&new, &["restore", target]).await;
    assert_eq!(restored.trim(), format!("restored 1 keys, 1 records of 1 topics from {newer}"));
    succeeds(
        &new,
        &["restore", &format!("file://{target}"), "--merge", "--yes", "--backup", &older],
    )
    .await;
    assert_eq!(succeeds(&new, &["kv", "get", "colour"]).await.trim(), "green");
}

#[tokio::test]
async fn leftovers_are_no_backups_and_are_deleted_unlike_foreign_files() {
    let dir = tempfile::tempdir().unwrap();
    let target = dir.path().to_str().unwrap();
    let mut cluster = start(1, dir.path(), &[RARELY, "--backup-keep=1"]).await;
    has_backup(&cluster, 0).await;
    let first = listed(dir.path(), "name").await.remove(0);
    let dump = dir.path().join(format!("{first}.jsonl"));
    let twin = |year| format!("zmesh-{year}{}", &first["zmesh-2000".len()..]);
    // An intact dump that was not verified is no backup either.
    let foreign = [format!("{first}.jsonl.copy"), "zmesh-notes.json".to_owned()];
    for file in [twin(2004) + ".part", twin(2008) + ".jsonl"].iter().chain(&foreign) {
        fs::copy(&dump, dir.path().join(file)).unwrap();
    }
    assert_eq!(listed(dir.path(), "name").await, [&*first]);
    fails(&cluster, &["restore", target, "--backup", &twin(2008)], 1).await;

    cluster.kill(0).await;
    cluster.spawn(0).await;
    has_backup(&cluster, 0).await;
    assert_eq!(listed(dir.path(), "name").await, [&*first], "the age is from before the restart");
    assert!(succeeds(&cluster, &["status"]).await.contains("backups: the newest is"));

    let second = backup_now(&cluster).await;
    let files = fs::read_dir(dir.path()).unwrap().map(|file| file.unwrap().file_name());
    let mut files: Vec<_> = files.map(|file| file.into_string().unwrap()).collect();
    files.retain(|file| !file.starts_with(&second));
    files.sort();
    assert_eq!(files, foreign);

    let dump = dir.path().join(format!("{second}.jsonl"));
    let text = fs::read_to_string(&dump).unwrap();
    fs::write(&dump, text.replace(r#""cluster":"zmesh""#, r#""cluster":"other""#)).unwrap();
    assert!(fails(&cluster, &["restore", target], 5).await.contains("--backup NAME"));
}

#[tokio::test]
async fn damaged_backup_blocks_only_the_restore_that_might_want_it() {
    let target = tempfile::tempdir().unwrap();
    let cluster = start(1, target.path(), &[]).await;
    has_backup(&cluster, 0).await;
    succeeds(&cluster, &["kv", "set", "colour", "green"]).await;
    let dump = |name: &str| target.path().join(format!("{name}.jsonl"));
    let oldest = backup_now(&cluster).await;
    let intact = backup_now(&cluster).await;
    let newest = backup_now(&cluster).await;
    let restore = ["restore", target.path().to_str().unwrap(), "--prefix=c"];

    fs::remove_file(dump(&oldest)).unwrap();
    std::os::unix::fs::symlink(dump(&oldest), dump(&oldest)).unwrap();
    assert!(succeeds(&cluster, &restore).await.contains(&newest));

    fs::remove_file(dump(&newest)).unwrap();
    assert!(fails(&cluster, &restore, 1).await.contains(&newest));
    succeeds(&cluster, &[&restore[..], &["--backup", &intact]].concat()).await;
}

#[tokio::test]
async fn only_an_administrator_requests_a_backup_and_it_has_the_policy_and_all_keys() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = Processes::start_with_keys(1).await;
    cluster.kill(0).await;
    let [admin, client] =
        ["admin", "client"].map(|it| format!("{}/{it}.key", dir.path().display()));
    for (name, file, role) in [("ops", &admin, Role::Admin), ("billing", &client, Role::Client)] {
        let key = succeeds(&cluster, &["key", "new", file]).await;
        cluster.allow(0, name, role, key.trim().parse().unwrap());
    }
    let target = ("ZMESH_BACKUP_TARGET", dir.path().into());
    cluster.set_environment(0, [target, ("ZMESH_BACKUP_INTERVAL", "365d".into())]);
    cluster.spawn(0).await;
    for command in
        ["kv set salaries/1 high", "access grant billing read invoices/", "access enforce on"]
    {
        let args: Vec<_> = command.split(' ').chain(["--key-file", &admin]).collect();
        succeeds(&cluster, &args).await;
    }

    fails(&cluster, &["backup", "now", "--key-file", &client], 1).await;
    succeeds(&cluster, &["backup", "now", "--key-file", &admin]).await;
    let newest = listed(dir.path(), "name").await.pop().unwrap();
    let dump = fs::read_to_string(dir.path().join(newest + ".jsonl")).unwrap();
    assert!(dump.contains("invoices/") && dump.contains("salaries/1"), "{dump}");
}

#[tokio::test]
async fn unusable_target_is_reported_until_it_is_fixed() {
    let dir = tempfile::tempdir().unwrap();
    let target = dir.path().join("backups");
    fs::write(&target, "a file").unwrap();
    let cluster = start(1, &target, &["--backup-interval=1s"]).await;
    metric(&cluster, 0, "zmesh_backup_age_seconds", f64::is_infinite).await;
    let status = succeeds(&cluster, &["status"]).await;
    assert!(
        status.contains("no verified backup") && status.contains("not a directory"),
        "{status}"
    );
    assert!(fails(&cluster, &["backup", "now"], 1).await.contains("not a directory"));

    fs::remove_file(&target).unwrap();
    has_backup(&cluster, 0).await;
    metric(&cluster, 0, "zmesh_backup_failing", |failing| failing < 1.0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: waits for several intervals and a ghost timeout"]
async fn one_member_takes_the_backups_and_another_continues_when_it_dies() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = start(3, dir.path(), &["--backup-interval=1s", "--backup-keep=999"]).await;
    let last_three_by = async |member: &str| {
        let are_by = async || {
            let members = listed(dir.path(), "member").await;
            members.last_chunk::<3>()?.iter().all(|it| it == member).then_some(())
        };
        until("three backups by one member", are_by).await;
    };
    last_three_by("n1").await;
    let kv = Kv::new(&cluster.client("writer", 1).await).with_timeout(DEADLINE);
    kv.set("colour", "green").await.unwrap();
    for number in 0..3 {
        has_backup(&cluster, number).await;
    }
    cluster.kill(0).await;
    last_three_by("n2").await;

    cluster.kill(1).await;
    metric(&cluster, 2, "zmesh_backup_failing", |failing| failing > 0.0).await;
    has_backup(&cluster, 2).await;
}

#[cfg(feature = "s3")]
#[tokio::test]
async fn hanging_target_times_out_and_does_not_delay_a_stop() {
    // Connections are established, but never accepted.
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let start = async |timeout: &str| {
        let flags = ["--backup-target=s3://bucket", "--http=127.0.0.1:0", timeout];
        let mut cluster = Processes::describe(1, &flags);
        let endpoint = format!("http://{}", silent.local_addr().unwrap());
        let variables = [
            ("AWS_ENDPOINT_URL_S3", endpoint.as_str()),
            ("AWS_ALLOW_HTTP", "true"),
            ("AWS_ACCESS_KEY_ID", "hidden-id"),
            ("AWS_SECRET_ACCESS_KEY", "hidden-key"),
            ("NO_PROXY", "*"),
        ];
        cluster.set_environment(0, variables.map(|(name, value)| (name, value.into())));
        cluster.spawn(0).await;
        cluster
    };
    let mut patient = start("--backup-timeout=1h").await;
    let impatient = start("--backup-timeout=1s").await;
    metric(&impatient, 0, "zmesh_backup_failing", |failing| failing > 0.0).await;
    let log = fs::read_to_string(impatient.log(0)).unwrap();
    assert!(log.contains("cannot read the backups") && !log.contains("hidden"), "{log}");
    succeeds(&patient, &["kv", "set", "colour", "green"]).await;
    patient.stop(0).await;
}

#[tokio::test]
async fn wrong_target_stops_the_start_without_printing_credentials() {
    let mut cluster = Processes::describe(1, &["--backup-target=s3://id:hidden@bucket"]);
    let (code, log) = cluster.spawn_in_vain(0).await;
    assert!(code == Some(2) && log.contains("backup.target") && !log.contains("hidden"), "{log}");
    for command in [&["backup", "list"][..], &["restore"]] {
        let error = fails(&cluster, &[command, &["s3://id:hidden@bucket"]].concat(), 2).await;
        assert!(error.contains("AWS_") && !error.contains("hidden"), "{error}");
    }
}

#[cfg(feature = "s3")]
#[tokio::test]
async fn missing_credentials_stop_the_start() {
    // With a key id and this endpoint, even a broken check could reach nothing else.
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let dir = tempfile::tempdir().unwrap();
    let mut serve = zmesh_testkit::async_command(zmesh_testkit::binary());
    serve.env("AWS_ENDPOINT_URL", format!("https://{}", silent.local_addr().unwrap()));
    serve.env("AWS_ACCESS_KEY_ID", "hidden").arg("serve").arg("--data-dir").arg(dir.path());
    serve.args(["--id=n1", "--bind=tcp://127.0.0.1:0", "--backup-target=s3://bucket"]);
    let output = serve.arg("--exit-with-parent").output().await.unwrap();
    let error = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(2), "{error}");
    assert!(error.contains("AWS_SECRET_ACCESS_KEY") && !error.contains("hidden"), "{error}");
}
