//! What errors advise, and what the README says about running a cluster, done word by word on real
//! processes: it helps, and loses nothing that was acknowledged.

use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use serde_json::Value;
use tempfile::TempDir;
use zmesh::kv::Kv;
use zmesh::replica::Admin;
use zmesh_testkit::processes::{DEADLINE, Processes};

/// Commands that one piece of advice may lead to, one after the other.
const STEPS_MAX: usize = 5;
const LOOK_AGAIN: Duration = Duration::from_millis(50);

/// A command line as somebody types it who reads it.
fn shell(line: &str, dir: &Path) -> Command {
    let program = Path::new(env!("CARGO_BIN_EXE_zmesh"));
    let path = std::env::var("PATH").unwrap();
    let path = format!("{}:{path}", program.parent().unwrap().display());
    let mut command = Command::new("sh");
    command.args(["-c", line]).env("PATH", path).current_dir(dir);
    command
}

fn type_in(line: &str, dir: &Path) -> Output {
    shell(line, dir).output().unwrap()
}

/// The command in the last `next:` line of a text.
fn advice(text: &str) -> Option<String> {
    let next = text.lines().rev().find(|line| line.trim_start().starts_with("next: "))?;
    next.find("zmesh ").map(|at| next[at..].to_owned())
}

/// Does what a text advises, and then what that advises, until nothing more is to be done.
fn follow(text: &str, dir: &Path) -> Vec<String> {
    let mut done = Vec::new();
    let mut text = text.to_owned();
    while let Some(command) = advice(&text) {
        assert!(done.len() < STEPS_MAX, "it leads nowhere: {done:?}");
        let output = type_in(&command, dir);
        text = String::from_utf8_lossy(&output.stderr).into_owned();
        done.push(command);
        if output.status.success() {
            return done;
        }
    }
    panic!("after {done:?} there is no advice: {text}");
}

/// The files of the store's log, oldest first.
fn segments(data_dir: &Path) -> Vec<PathBuf> {
    let files = std::fs::read_dir(data_dir.join("kv")).unwrap().map(|file| file.unwrap().path());
    let mut files: Vec<_> = files.collect();
    files.retain(|file| file.extension().is_some_and(|ending| ending == "wal"));
    files.sort();
    files
}

/// The first file of the store's log, its content, and where a value is in it.
fn find_value(data_dir: &Path, value: &[u8]) -> Option<(PathBuf, Vec<u8>, usize)> {
    let file = segments(data_dir).into_iter().next()?;
    let bytes = std::fs::read(&file).unwrap();
    let at = bytes.windows(value.len()).position(|window| window == value)?;
    Some((file, bytes, at))
}

/// Waits until a member has a value: the majority that has confirmed it may be one without this member.
#[expect(clippy::disallowed_methods, reason = "nothing tells when a file has changed")]
fn wait_until_stored(data_dir: &Path, value: &[u8]) {
    let began = std::time::Instant::now();
    while find_value(data_dir, value).is_none() {
        assert!(began.elapsed() < DEADLINE, "{} does not get it", data_dir.display());
        std::thread::sleep(LOOK_AGAIN);
    }
}

/// Turns a bit in what was written first.
fn damage(data_dir: &Path) {
    let (file, mut bytes, at) = find_value(data_dir, b"green").unwrap();
    bytes[at] ^= 1;
    std::fs::write(file, bytes).unwrap();
}

/// Which directory of a member the others count, if it votes.
async fn directory(kv: &Kv, name: &str) -> Option<String> {
    let roster = Admin::new(kv.client().node(), "kv").members(DEADLINE).await.ok()?;
    let member = roster.member(&name.parse().unwrap()).filter(|member| member.voter)?;
    Some(member.raft_id.clone())
}

/// Waits until a member votes with another directory than `before`: with another member dead there is
/// a majority only with it.
async fn votes_again(processes: &mut Processes, back: usize, before: &str, kv: &Kv) {
    let name = processes.id(back).to_owned();
    let votes = async {
        while directory(kv, &name).await.is_none_or(|present| present == before) {
            tokio::time::sleep(LOOK_AGAIN).await;
        }
    };
    tokio::time::timeout(DEADLINE, votes).await.expect("it votes again");
    let leader = processes.leader(kv.client().node(), None).await;
    let other = (0..3).find(|number| ![leader, back].contains(number)).unwrap();
    processes.kill(other).await;
    kv.set("after", "it").await.expect("there is a majority with it");
}

/// A file of a member rots. Its error leads to the commands that bring it back, and what was
/// acknowledged while it was down, and before, is there.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damaged_member_comes_back_by_what_its_error_advises() {
    let mut processes = Processes::start(3).await;
    let kv = Kv::new(&processes.client("operator", 0).await).with_timeout(DEADLINE);
    kv.set("colour", "green").await.unwrap();
    let before = directory(&kv, processes.id(2)).await.unwrap();
    let data_dir = processes.data_dir(2);
    wait_until_stored(&data_dir, b"green");
    processes.kill(2).await;
    kv.set("money", "paid").await.unwrap();
    damage(&data_dir);

    let (code, log) = processes.spawn_in_vain(2).await;
    assert_eq!(code, Some(5), "{log}");
    assert!(!log.contains("restore the file"), "who goes back in time must not vote: {log}");
    let done = follow(&log, data_dir.parent().unwrap());
    assert!(done.last().unwrap().ends_with("--rejoin --apply"), "{done:?}");
    processes.spawn(2).await;
    votes_again(&mut processes, 2, &before, &kv).await;
    for (key, value) in [("colour", "green"), ("money", "paid"), ("after", "it")] {
        assert_eq!(kv.get(key).await.unwrap().expect("it was acknowledged").value, value);
    }
}

/// A directory that comes from a copy looks sound and lacks what its member has confirmed since. It is
/// put aside on one word, and the member takes its place again instead of voting with the past.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_restored_from_a_copy_takes_its_place_again_without_its_past() {
    let mut processes = Processes::start(3).await;
    let kv = Kv::new(&processes.client("operator", 0).await).with_timeout(DEADLINE);
    kv.set("colour", "green").await.unwrap();
    let before = directory(&kv, processes.id(2)).await.unwrap();
    processes.stop(2).await;
    let data_dir = processes.data_dir(2);
    let (dir, name) = (data_dir.parent().unwrap(), data_dir.file_name().unwrap().to_str().unwrap());
    assert!(type_in(&format!("cp -r {name} copy"), dir).status.success());
    processes.spawn(2).await;
    kv.set("money", "paid").await.unwrap();
    processes.kill(2).await;
    assert!(type_in(&format!("rm -r {name} && mv copy {name}"), dir).status.success());

    let sound = type_in(&format!("zmesh repair {name} --rejoin --apply"), dir);
    assert!(String::from_utf8_lossy(&sound.stdout).contains("sound; nothing to do"), "{sound:?}");
    // The second time it finds a member that has not come back yet.
    for _ in 0..2 {
        let done = type_in(&format!("zmesh repair {name} --rejoin --even-if-sound --apply"), dir);
        assert!(done.status.success(), "{done:?}");
    }
    let checked = type_in(&format!("zmesh check {name}"), dir);
    assert!(checked.status.success(), "{checked:?}");
    let refused = type_in(&format!("zmesh recover --force --yes {name} --to recovered"), dir);
    assert!(
        String::from_utf8_lossy(&refused.stderr).contains("not received its data"),
        "{refused:?}"
    );
    assert!(!dir.join("recovered").exists());
    processes.spawn(2).await;
    votes_again(&mut processes, 2, &before, &kv).await;
    assert_eq!(kv.get("money").await.unwrap().expect("it was acknowledged").value, "paid");
}

/// A cluster as `zmesh cluster start` makes it in a directory, and what was started beside it.
struct Local {
    dir: TempDir,
    address: String,
    beside: Vec<Child>,
}

impl Local {
    fn start() -> Self {
        let mut local =
            Self { dir: tempfile::tempdir().unwrap(), address: String::new(), beside: Vec::new() };
        local.run("zmesh cluster start");
        let status = local.run("zmesh cluster status --json");
        let first: Value = serde_json::from_str(status.lines().next().unwrap()).unwrap();
        local.address = first["address"].as_str().unwrap().to_owned();
        local
    }

    /// Does what the README says, at the addresses that this cluster has; what ends with `&` goes on.
    fn run(&mut self, line: &str) -> String {
        let line = line.replace("tcp://127.0.0.1:7704", "tcp://127.0.0.1:0");
        let line = line.replace("tcp://127.0.0.1:7700", &self.address);
        let mut command = shell(&line, self.dir.path());
        if !self.address.is_empty() {
            command.env("ZMESH_CONNECT", &self.address);
        }
        if let Some(line) = line.strip_suffix('&') {
            let mut command = shell(&format!("exec {line}"), self.dir.path());
            command.stdout(Stdio::null()).stderr(Stdio::null());
            self.beside.push(command.process_group(0).spawn().unwrap());
            return String::new();
        }
        let output = command.env("ZMESH_TIMEOUT", "60s").output().unwrap();
        assert!(output.status.success(), "{line}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    fn data_dir(&self, node: &str) -> PathBuf {
        self.dir.path().join(format!("zmesh-cluster/{node}/data"))
    }
}

impl Drop for Local {
    fn drop(&mut self) {
        drop(type_in("zmesh cluster stop", self.dir.path()));
        for child in &mut self.beside {
            drop((child.kill(), child.wait()));
        }
    }
}

/// The commands of the manual that back up, restore, repair, replace and recover.
fn procedures() -> Vec<String> {
    let backup = include_str!("../../docs/operating/backup.md");
    let repair = include_str!("../../docs/operating/troubleshoot.md");
    let (_, repair) = repair
        .split_once(
            "
## Repair, replace and recover
",
        )
        .expect("the heading");
    let commands = |page: &'static str| page.lines().filter_map(|line| line.strip_prefix("$ "));
    let first = |verb: &str| commands(backup).find(|it| it.starts_with(verb)).expect(verb);
    let verbs = ["zmesh repair", "zmesh serve", "zmesh member", "zmesh recover"];
    let repairs = commands(repair).filter(|it| verbs.iter().any(|verb| it.starts_with(verb)));
    let all = [first("zmesh dump"), first("zmesh restore")].into_iter().chain(repairs);
    all.map(|line| line.split(" #").next().unwrap().trim_end().to_owned()).collect()
}

/// Everything that the README says about backups and repairs, in its order, each after the trouble that
/// it is for. At the end everything is there that was acknowledged.
#[test]
fn backups_and_repairs_go_as_the_readme_says() {
    let _ports = zmesh_testkit::default_ports();
    let mut cluster = Local::start();
    cluster.run("zmesh kv set colour green");
    cluster.run("zmesh log append jobs one two three");
    wait_until_stored(&cluster.data_dir("n3"), b"green");
    for command in procedures() {
        match command.as_str() {
            restore if restore.starts_with("zmesh restore") => {
                let mut other = Local::start();
                let dump = cluster.dir.path().join("backup.jsonl");
                std::fs::copy(dump, other.dir.path().join("backup.jsonl")).unwrap();
                other.run(restore);
                assert_eq!(other.run("zmesh kv get colour"), "green");
                assert_eq!(other.run("zmesh log read jobs"), "one\ntwo\nthree\n");
            }
            repair if repair.starts_with("zmesh repair") => {
                cluster.run("zmesh cluster kill n3");
                if !repair.contains("--even-if-sound") {
                    damage(&cluster.data_dir("n3"));
                }
                cluster.run(repair);
                cluster.run("zmesh cluster start");
            }
            replace if replace.starts_with("zmesh member replace") => {
                cluster.run("zmesh cluster kill n3");
                cluster.run(replace);
                let members = cluster.run("zmesh member list");
                assert!(members.contains("n4") && !members.contains("n3"), "{members}");
            }
            recover if recover.starts_with("zmesh recover") => {
                cluster.run("zmesh kv set money paid");
                wait_until_stored(&cluster.data_dir("n1"), b"paid");
                cluster.run("zmesh cluster stop");
                cluster.beside.drain(..).for_each(|mut node| drop((node.kill(), node.wait())));
                cluster.run(recover);
            }
            other => drop(cluster.run(other)),
        }
    }
    for (key, value) in [("colour", "green"), ("money", "paid")] {
        assert_eq!(cluster.run(&format!("zmesh kv get {key}")), value);
    }
    assert_eq!(cluster.run("zmesh log read jobs"), "one\ntwo\nthree\n");
}
