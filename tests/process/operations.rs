//! Follows the advice in error messages and the README's operating instructions verbatim on real
//! processes. They must work and lose no acknowledged write.

use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use tempfile::TempDir;
use zmesh::kv::Kv;
use zmesh::replica::Admin;
use zmesh_testkit::PrivateNetwork;
use zmesh_testkit::processes::{DEADLINE, Processes};

/// Maximum length of a chain of advised commands.
const STEPS_MAX: usize = 5;
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Returns a shell command that runs `line` with `zmesh` on the `PATH`.
fn shell(line: &str, dir: &Path) -> Command {
    let program = Path::new(env!("CARGO_BIN_EXE_zmesh"));
    let path = std::env::var("PATH").unwrap();
    let path = format!("{}:{path}", program.parent().unwrap().display());
    let mut command = zmesh_testkit::command("sh");
    command.args(["-c", line]).env("PATH", path).current_dir(dir);
    command
}

fn run_shell(line: &str, dir: &Path) -> Output {
    shell(line, dir).output().unwrap()
}

/// The command in the last `next:` line of a text.
fn advice(text: &str) -> Option<String> {
    let next = text.lines().rev().find(|line| line.trim_start().starts_with("next: "))?;
    next.find("zmesh ").map(|at| next[at..].to_owned())
}

/// Runs the command advised in `text`, then the one that it advises, until a command succeeds.
fn follow(text: &str, dir: &Path) -> Vec<String> {
    let mut done = Vec::new();
    let mut text = text.to_owned();
    while let Some(command) = advice(&text) {
        assert!(done.len() < STEPS_MAX, "the advice does not converge: {done:?}");
        let output = run_shell(&command, dir);
        text = String::from_utf8_lossy(&output.stderr).into_owned();
        done.push(command);
        if output.status.success() {
            return done;
        }
    }
    panic!("after {done:?} there is no advice: {text}");
}

/// Returns the store's WAL segments, oldest first.
fn segments(data_dir: &Path) -> Vec<PathBuf> {
    let files = std::fs::read_dir(data_dir.join("kv")).unwrap().map(|file| file.unwrap().path());
    let mut files: Vec<_> = files.collect();
    files.retain(|file| file.extension().is_some_and(|ending| ending == "wal"));
    files.sort();
    files
}

/// Returns the store's first WAL segment, its content, and the position of `value` in it.
fn find_value(data_dir: &Path, value: &[u8]) -> Option<(PathBuf, Vec<u8>, usize)> {
    let file = segments(data_dir).into_iter().next()?;
    let bytes = std::fs::read(&file).unwrap();
    let at = bytes.windows(value.len()).position(|window| window == value)?;
    Some((file, bytes, at))
}

/// Waits until a member has stored a value: the quorum that acknowledged it may not include that
/// member.
#[expect(clippy::disallowed_methods, reason = "polls, since file changes are not signalled")]
fn wait_until_stored(data_dir: &Path, value: &[u8]) {
    let began = std::time::Instant::now();
    while find_value(data_dir, value).is_none() {
        assert!(began.elapsed() < DEADLINE, "{} never stored the value", data_dir.display());
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Flips a bit in the first value written.
fn damage(data_dir: &Path) {
    let (file, mut bytes, at) = find_value(data_dir, b"green").unwrap();
    bytes[at] ^= 1;
    std::fs::write(file, bytes).unwrap();
}

/// Returns the raft id under which a member votes, or `None` if it is not a voter.
async fn voter_raft_id(kv: &Kv, name: &str) -> Option<String> {
    let roster = Admin::new(kv.client().node(), "kv").members(DEADLINE).await.ok()?;
    let member = roster.member(&name.parse().unwrap()).filter(|member| member.voter)?;
    Some(member.raft_id.clone())
}

/// Waits until a member votes with a raft id other than `before`. Then kills another member, so
/// that the quorum depends on it.
async fn assert_votes_again(processes: &mut Processes, back: usize, before: &str, kv: &Kv) {
    let name = processes.id(back).to_owned();
    let votes = async {
        while voter_raft_id(kv, &name).await.is_none_or(|present| present == before) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    tokio::time::timeout(DEADLINE, votes).await.expect("the member votes again");
    let leader = processes.leader(&zmesh::Node::from(kv.client().node().clone()), None).await;
    let other = (0..3).find(|number| ![leader, back].contains(number)).unwrap();
    processes.kill(other).await;
    kv.set("after", "it").await.expect("the rejoined member completes the quorum");
}

/// A member's file is corrupted. Its error leads to the commands that restore the member, and
/// writes acknowledged before and during the outage are present.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corrupt_member_is_restored_by_following_its_error() {
    let mut processes = Processes::start(3).await;
    let kv = Kv::new(&processes.client("operator", 0).await).with_timeout(DEADLINE);
    kv.set("colour", "green").await.unwrap();
    let before = voter_raft_id(&kv, processes.id(2)).await.unwrap();
    let data_dir = processes.data_dir(2);
    wait_until_stored(&data_dir, b"green");
    processes.kill(2).await;
    kv.set("money", "paid").await.unwrap();
    damage(&data_dir);

    let (code, log) = processes.spawn_in_vain(2).await;
    assert_eq!(code, Some(5), "{log}");
    assert!(
        !log.contains("restore the file"),
        "a member with rolled-back state must not vote: {log}"
    );
    let done = follow(&log, data_dir.parent().unwrap());
    assert!(done.last().unwrap().ends_with("--rejoin --apply"), "{done:?}");
    processes.spawn(2).await;
    assert_votes_again(&mut processes, 2, &before, &kv).await;
    for (key, value) in [("colour", "green"), ("money", "paid"), ("after", "it")] {
        assert_eq!(kv.get(key).await.unwrap().expect("the write was acknowledged").value, value);
    }
}

/// A directory restored from a copy looks intact but lacks what its member has acknowledged since.
/// One flag quarantines it, and the member rejoins instead of voting with stale state.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_restored_from_a_copy_rejoins_without_its_stale_state() {
    let mut processes = Processes::start(3).await;
    let kv = Kv::new(&processes.client("operator", 0).await).with_timeout(DEADLINE);
    kv.set("colour", "green").await.unwrap();
    let before = voter_raft_id(&kv, processes.id(2)).await.unwrap();
    processes.stop(2).await;
    let data_dir = processes.data_dir(2);
    let dir = data_dir.parent().unwrap();
    let name = data_dir.file_name().unwrap().to_str().unwrap();
    assert!(run_shell(&format!("cp -r {name} copy"), dir).status.success());
    processes.spawn(2).await;
    kv.set("money", "paid").await.unwrap();
    processes.kill(2).await;
    assert!(run_shell(&format!("rm -r {name} && mv copy {name}"), dir).status.success());

    let sound = run_shell(&format!("zmesh repair {name} --rejoin --apply"), dir);
    assert!(String::from_utf8_lossy(&sound.stdout).contains("sound; nothing to do"), "{sound:?}");
    // The second run finds a member that has not rejoined yet.
    for _ in 0..2 {
        let done = run_shell(&format!("zmesh repair {name} --rejoin --even-if-sound --apply"), dir);
        assert!(done.status.success(), "{done:?}");
    }
    let checked = run_shell(&format!("zmesh check {name}"), dir);
    assert!(checked.status.success(), "{checked:?}");
    let refused = run_shell(&format!("zmesh recover --force --yes {name} --to recovered"), dir);
    assert!(
        String::from_utf8_lossy(&refused.stderr).contains("not received its data"),
        "{refused:?}"
    );
    assert!(!dir.join("recovered").exists());
    processes.spawn(2).await;
    assert_votes_again(&mut processes, 2, &before, &kv).await;
    assert_eq!(kv.get("money").await.unwrap().expect("the write was acknowledged").value, "paid");
}

/// A cluster started by `zmesh cluster start`, and any background processes started next to it.
struct Local {
    dir: TempDir,
    background: Vec<Child>,
    network: PrivateNetwork,
}

impl Local {
    fn start() -> Self {
        let mut local = Self {
            dir: tempfile::tempdir().unwrap(),
            network: PrivateNetwork::new(),
            background: Vec::new(),
        };
        local.run("zmesh cluster start");
        local
    }

    /// Runs a README command in this cluster's network. A trailing `&` runs it in the background.
    fn run(&mut self, line: &str) -> String {
        if let Some(line) = line.strip_suffix('&') {
            let mut command = shell(&format!("exec {line}"), self.dir.path());
            command.envs(self.network.environment()).stdout(Stdio::null()).stderr(Stdio::null());
            self.background.push(command.process_group(0).spawn().unwrap());
            return String::new();
        }
        let mut command = shell(line, self.dir.path());
        command.envs(self.network.environment());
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
        drop(run_shell("zmesh cluster stop", self.dir.path()));
        for child in &mut self.background {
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
    let all = [first("zmesh dump"), "zmesh restore backup.jsonl"].into_iter().chain(repairs);
    all.map(|line| line.split(" #").next().unwrap().trim_end().to_owned()).collect()
}

/// Runs the README's backup and repair commands in order, each after the failure that it addresses.
/// At the end, all acknowledged writes are present.
#[test]
#[ignore = "full tier: slow"]
fn backups_and_repairs_work_as_documented() {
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
                cluster.background.drain(..).for_each(|mut node| drop((node.kill(), node.wait())));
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
