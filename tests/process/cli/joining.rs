//! `zmesh init`, `zmesh token`, and members that join with a token or share a secret.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};

use serde_json::Value;
use zmesh_testkit::processes::Processes;
use zmesh_testkit::waiting::until;

use super::{Run, finish, zmesh};
use zmesh_protocol::internals::*;

/// The machines `a` to `d`. Each has a port, and a data directory of its name.
pub(super) struct Machines {
    pub(super) dir: tempfile::TempDir,
    ports: Processes,
    running: BTreeMap<&'static str, Child>,
}

impl Machines {
    pub(super) fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let ports = Processes::describe(4, &[]);
        Self { dir, ports, running: BTreeMap::new() }
    }

    /// Creates and starts a cluster on `a`, and returns its first token.
    pub(super) fn init(&mut self) -> String {
        let init = self.run(&format!("init --log-groups 1 {}", self.flags("a")));
        assert_eq!(init.exit, 0, "{init:?}");
        self.serve("a", "");
        init.stdout.trim().to_owned()
    }

    pub(super) fn address(&self, name: &str) -> String {
        self.ports.address("abcd".find(name).unwrap()).to_string()
    }

    pub(super) fn flags(&self, name: &str) -> String {
        format!("--id {name} --data-dir {name} --bind {}", self.address(name))
    }

    pub(super) fn join(&mut self, name: &'static str, token: &str, more: &str) {
        let address = self.address(name);
        self.serve(name, &format!("--id {name} --bind {address} ZMESH_JOIN_TOKEN={token} {more}"));
    }

    pub(super) fn serve(&mut self, name: &'static str, flags: &str) {
        let log = self.dir.path().join(format!("{name}.log"));
        let mut command = zmesh(self.dir.path());
        command.args(["serve", "--exit-with-parent", "--data-dir", name]);
        add_words(&mut command, flags).stdin(Stdio::piped()).stdout(Stdio::piped());
        command.stderr(File::options().create(true).append(true).open(&log).unwrap());
        let mut child = command.spawn().unwrap();
        let mut ready = String::new();
        BufReader::new(child.stdout.take().unwrap()).read_line(&mut ready).unwrap();
        self.running.insert(name, child);
        assert!(ready.starts_with("ready"), "{}", self.log(name));
    }

    pub(super) fn kill(&mut self, name: &str) {
        let mut child = self.running.remove(name).unwrap();
        child.kill().unwrap();
        child.wait().unwrap();
    }

    pub(super) fn wipe(&mut self, name: &str) {
        self.kill(name);
        fs::remove_dir_all(self.dir.path().join(name)).unwrap();
    }

    pub(super) fn log(&self, name: &str) -> String {
        fs::read_to_string(self.dir.path().join(format!("{name}.log"))).unwrap()
    }

    /// Runs a command as the operator on `a` does.
    pub(super) fn run(&self, line: &str) -> Run {
        let mut command = zmesh(self.dir.path());
        command.env("ZMESH_DATA_DIR", "a").env("ZMESH_TIMEOUT", "30s");
        finish(add_words(&mut command, line))
    }

    pub(super) fn ok(&self, line: &str) -> String {
        let run = self.run(line);
        assert_eq!(run.exit, 0, "{line}: {run:?}\n{}", self.log("a"));
        run.stdout.trim().to_owned()
    }

    pub(super) fn refused(&self, line: &str, reason: &str) {
        let run = self.run(line);
        assert!(run.exit == 1 && run.stderr.contains(reason), "{run:?}");
    }

    /// Waits until a machine has been promoted in both Raft groups for the `times`th time.
    pub(super) async fn promoted(&self, name: &str, times: usize) {
        let count = || self.log(name).matches("has become a voter").count();
        until("the new disk votes", async || (count() == 2 * times).then_some(())).await;
    }

    /// Waits until both Raft groups have this many voters, all of which answer.
    pub(super) async fn voters(&self, count: usize) {
        let is_voter = |row: &Value| row["voter"] == true && row["active"] != false;
        until("the members vote", async || {
            let list = self.run("member list --json --timeout 5s").stdout;
            let rows = list.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
            (rows.filter(is_voter).count() == 2 * count).then_some(())
        })
        .await;
    }
}

/// Adds the words of a line as arguments, and each `ZMESH_NAME=value` among them as a variable.
fn add_words<'a>(command: &'a mut Command, line: &str) -> &'a mut Command {
    for word in line.split_whitespace() {
        match word.split_once('=').filter(|(name, _)| name.starts_with("ZMESH_")) {
            Some((name, value)) => command.env(name, value),
            None => command.arg(word),
        };
    }
    command
}

impl Drop for Machines {
    fn drop(&mut self) {
        Vec::from_iter(self.running.keys().copied()).into_iter().for_each(|name| self.kill(name));
    }
}

#[tokio::test]
async fn newcomer_becomes_a_voter_and_restarts_without_a_valid_token() {
    let mut machines = Machines::new();
    let token = machines.init();
    machines.join("b", &token, "--transport libzmq");
    machines.voters(2).await;
    machines.ok(&format!("token revoke {token}"));
    machines.kill("b");
    machines.join("b", &token, "");
    machines.ok("kv set colour green");

    let config = machines.ok(&format!("config print --data-dir new ZMESH_JOIN_TOKEN={token}"));
    let admin = fs::read_to_string(machines.dir.path().join("a/admin.token")).unwrap();
    for text in [config, machines.log("a"), machines.log("b"), machines.ok("status --all --json")] {
        assert!(!text.contains(&token[4..40]) && !text.contains(&admin[4..40]), "{text}");
    }
    let again = machines.run(&format!("init {}", machines.flags("a")));
    assert!(again.exit == 2 && again.stderr.contains("already has a cluster"), "{again:?}");
}

#[tokio::test]
async fn commands_with_a_token_add_nothing_to_the_policy() {
    let mut machines = Machines::new();
    machines.init();
    let token = machines.ok("token create --name deploy");
    machines.ok("access grant * read,write colour");
    let before = machines.ok("access show");
    machines.ok(&format!("kv set colour green ZMESH_JOIN_TOKEN={token}"));
    machines.refused(&format!("token create ZMESH_JOIN_TOKEN={token}"), "REFUSED");
    assert_eq!(machines.ok("access show"), before);

    let once = machines.ok("token create --name laptop --single-use");
    machines.ok(&format!("kv get colour ZMESH_JOIN_TOKEN={once} --key-file one.key"));
    machines
        .refused(&format!("kv get colour ZMESH_JOIN_TOKEN={once} --key-file two.key"), "been used");
    assert!(machines.ok("token list").ends_with("used"));
    machines.ok(&format!("token revoke {once} --keep-admitted"));
    machines.ok(&format!("kv get colour ZMESH_JOIN_TOKEN={once} --key-file one.key"));
    machines.ok(&format!("token revoke {token}"));
    machines.refused(&format!("kv get colour ZMESH_JOIN_TOKEN={token}"), "revoked");
}

#[tokio::test]
async fn expired_token_and_wrong_names_are_refused() {
    let mut machines = Machines::new();
    let token = machines.init();
    let bound = machines.ok("token create --role peer --name c");
    let expired = machines.ok("token create --role peer --ttl 1ms");
    let serve = |name: &str, token: &str| {
        let address = machines.address("b");
        format!("serve --id {name} --data-dir b --bind {address} ZMESH_JOIN_TOKEN={token}")
    };
    machines.refused(&serve("a", &token), "the name a is taken");
    machines.refused(&serve("operator", &token), "the name operator is taken");
    machines.refused(&serve("b", &bound), "for another name");
    machines.refused(&serve("b", &expired), "has expired");
    machines.refused("token create --role admin --name operator", "is taken");
}

#[test]
fn errors_do_not_quote_secrets() {
    for line in [
        "serve ZMESH_JOIN_TOKEN=zmj_topsecret",
        "serve --join-token-file zmj_topsecret",
        "serve ZMESH_CLUSTER_SECRET=topsecret",
        "serve --cluster-secret-file topsecret",
        "kv get colour ZMESH_JOIN_TOKEN=topsecret",
    ] {
        let dir = tempfile::tempdir().unwrap();
        let run = finish(add_words(&mut zmesh(dir.path()), line));
        assert!(run.exit == 2 && !run.stderr.contains("topsecret"), "{line}: {run:?}");
    }
}

#[tokio::test]
#[ignore = "full tier: restarts many members"]
async fn tokens_work_without_the_first_member_and_members_restart_with_their_directory() {
    let mut machines = Machines::new();
    let first = machines.init();
    machines.join("b", &first, "");
    machines.join("c", &first, "");
    machines.voters(3).await;
    let once = machines.ok("token create --role peer --single-use");
    machines.kill("a");
    machines.join("d", &once, "");
    machines.voters(3).await;
    machines.ok("member remove a");
    machines.ok("access remove a");
    machines.ok("kv set colour green");

    // The first token has only the address of `a`.
    let key = machines.ok("key show b/node.key");
    machines.wipe("c");
    machines.ok("access remove c");
    machines.join("c", &first, &format!("--peer b@{}#{key}", machines.address("b")));
    machines.promoted("c", 2).await;

    ["b", "c", "d"].into_iter().for_each(|name| machines.kill(name));
    ["d", "c", "b"].into_iter().for_each(|name| machines.serve(name, ""));
    assert_eq!(machines.ok("kv get colour"), "green");
}

#[tokio::test]
#[ignore = "full tier: restarts many members"]
async fn members_with_one_secret_form_a_cluster_and_replace_lost_disks() {
    let mut machines = Machines::new();
    let peers = ["a", "b", "c"].map(|name| format!("{name}@{}", machines.address(name))).join(",");
    let flags = |name: &str, secret: &str| {
        format!(
            "--id {name} --log-groups 1 --peer {peers} ZMESH_CLUSTER_SECRET={}",
            secret.repeat(32)
        )
    };
    ["a", "b", "c"].into_iter().for_each(|name| machines.serve(name, &flags(name, "x")));
    machines.voters(3).await;
    machines.ok("kv set colour green");
    let token = machines.ok("token create");
    machines.ok("access grant * read colour");
    for (name, times) in [("a", 1), ("b", 1), ("c", 1), ("a", 2)] {
        machines.wipe(name);
        machines.serve(name, &flags(name, "x"));
        machines.promoted(name, times).await;
    }
    assert_eq!(machines.ok(&format!("kv get colour ZMESH_JOIN_TOKEN={token}")), "green");

    let old = fs::read_to_string(machines.dir.path().join("a/admin.token")).unwrap();
    ["a", "b", "c"].into_iter().for_each(|name| machines.kill(name));
    ["a", "b", "c"].into_iter().for_each(|name| machines.serve(name, &flags(name, "y")));
    assert_eq!(machines.ok("kv get colour"), "green");
    let key = old.parse::<zmesh::join::Token>().unwrap().guest().unwrap().public().to_string();
    until("the old secret is revoked", async || {
        let policy: Value = serde_json::from_str(&machines.ok("access show --json")).unwrap();
        policy["revoked_keys"].as_array()?.contains(&key.as_str().into()).then_some(())
    })
    .await;
}

/// The dump's policy has the keys of the lost members and of the lost administrator.
#[tokio::test]
#[ignore = "full tier: restarts many members"]
async fn new_cluster_stays_usable_after_the_restore_of_an_old_one() {
    let mut machines = Machines::new();
    let token = machines.init();
    machines.join("b", &token, "");
    machines.voters(2).await;
    machines.ok("kv set colour green");
    machines.ok("access grant * read colour");
    machines.ok("dump all.dump");
    ["a", "b"].into_iter().for_each(|name| machines.wipe(name));

    let token = machines.init();
    machines.join("b", &token, "");
    machines.voters(2).await;
    machines.ok("restore all.dump");
    let of_client = machines.ok("token create");
    assert_eq!(machines.ok(&format!("kv get colour ZMESH_JOIN_TOKEN={of_client}")), "green");
}

/// Starts `a` with the restricted identity `red`, and returns the flags of its commands.
fn with_tenant(machines: &mut Machines) -> String {
    machines.init();
    let node = machines.ok("key show a/node.key");
    let key = machines.ok("key new red.key");
    machines.ok(&format!("access add red --key {key}"));
    machines.ok("access grant red read,write red/");
    machines.ok("access grant red subscribe red.>");
    format!("--connect {}#{node} --key-file red.key", machines.address("a"))
}

#[test]
fn restricted_identity_clears_its_prefix_and_leaves_no_rules_behind() {
    let mut machines = Machines::new();
    let red = with_tenant(&mut machines);
    machines.ok(&format!("kv set red/a 1 {red}"));
    assert!(machines.ok(&format!("kv clear --prefix red/ {red}")).ends_with("1 keys cleared"));
    let dump = machines.run(&format!("dump --prefix blue {red}")).stderr;
    assert!(dump.matches("REFUSED").count() == 1 && dump.contains("you may read"), "{dump}");

    machines.ok("access grant red* read common/");
    machines.ok("access quota --identity red --bytes 4KiB");
    machines.ok("access remove red");
    let policy = machines.ok("access show");
    assert!(
        policy.contains("common/") && !policy.contains("red/") && !policy.contains(" 4096"),
        "{policy}"
    );
    let audit = machines.ok("access audit");
    assert!(audit.contains("by operator") && !audit.contains("by cli-"), "{audit}");
}

#[tokio::test]
async fn running_command_says_that_its_key_is_revoked() {
    let mut machines = Machines::new();
    let red = with_tenant(&mut machines);
    let mut watch = zmesh(machines.dir.path());
    watch.args(format!("kv watch --prefix red/ --timeout 30s {red}").split(' '));
    let log = || File::options().create(true).append(true).open(machines.dir.path().join("b.log"));
    let child = watch.stdout(log().unwrap()).stderr(log().unwrap()).spawn().unwrap();
    machines.running.insert("b", child);
    until("the watch runs", async || {
        machines.ok("kv set red/a seen");
        machines.log("b").contains("seen").then_some(())
    })
    .await;
    machines.ok("access revoke red");
    let is_told = || machines.log("b").contains("no longer accepts this key");
    until("the refusal is logged", async || is_told().then_some(())).await;
    let audit = machines.ok("access audit");
    assert!(!audit.contains("unknown may not"), "{audit}");
}
