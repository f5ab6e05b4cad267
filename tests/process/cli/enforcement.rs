//! A secure cluster is closed until it is opened, and a revoked token takes its access with it.

use std::fs;
use std::time::Duration;

use zmesh::kv::Kv;
use zmesh_testkit::waiting::{DEADLINE, until};

use super::joining::Machines;
use zmesh_protocol::internals::*;

const WARNING: &str = "NOT ENFORCED";

impl Machines {
    /// Creates a token for the identity `name` in the file `NAME.token`, and returns the warnings.
    fn create_token(&self, name: &str, grants: &[&str]) -> String {
        let mut command = super::zmesh(self.dir.path());
        command.args(["token", "create", "--name", name, "--timeout", "30s"]);
        command.env("ZMESH_DATA_DIR", "a").args(grants.iter().flat_map(|it| ["--grant", it]));
        let created = super::finish(&mut command);
        assert_eq!(created.exit, 0, "{created:?}");
        self.save(&format!("{name}.token"), &created.stdout);
        created.stderr
    }

    fn save(&self, file: &str, secret: &str) {
        zmesh_transport::keys::write_private(&self.dir.path().join(file), secret).unwrap();
    }

    fn token_id(&self, name: &str) -> String {
        let token = zmesh::env::read_join_token(&self.dir.path().join(format!("{name}.token")));
        token.unwrap().applicant().public().to_string()[..12].to_owned()
    }

    /// Starts `a` with an allow-list, and returns the flags of its administrator and of its client.
    fn serve_with_allow_list(&mut self) -> [String; 2] {
        let node = self.ok("key new a/node.key");
        let flags = [("ops", "admin"), ("app", "client")].map(|(name, role)| {
            let key = self.ok(&format!("key new {name}.key"));
            self.ok(&format!("key allow {name} {key} --role {role} --allow-list a/node.allow"));
            format!("--connect {}#{node} --key-file {name}.key", self.address("a"))
        });
        let address = self.address("a");
        self.serve("a", &format!("--id a --bind {address} --log-groups 1 --key-file a/node.key"));
        flags
    }

    async fn eventually(&self, line: &str) {
        until(line, async || (self.run(line).exit == 0).then_some(())).await;
    }
}

#[tokio::test]
async fn service_has_only_the_rights_that_came_with_its_token() {
    let mut machines = Machines::new();
    machines.init();
    assert_eq!(machines.create_token("orders", &["read,write orders/ stock/", "append sales"]), "");
    let orders = "--join-token-file orders.token";
    for allowed in ["kv set orders/1 paid", "kv set stock/tea 3", "log append sales 1"] {
        machines.ok(&format!("{allowed} {orders}"));
    }
    let grant = "zmesh access grant orders read payroll/ada";
    machines.refused(&format!("kv get payroll/ada {orders}"), grant);
    assert!(!machines.ok(&grant["zmesh ".len()..]).contains(WARNING));
    assert!(!machines.ok("status").contains(WARNING));

    assert!(machines.create_token("idle", &[]).contains("zmesh access grant idle"));
    assert!(machines.run("access token issue idle").stderr.contains("zmesh access grant idle"));
    machines.refused("kv set orders/1 void --join-token-file idle.token", "may not write");
    assert_eq!(machines.run("token create --name typo --grant read").exit, 2);
}

#[test]
fn bearer_token_comes_with_its_identity_and_its_rights() {
    let mut machines = Machines::new();
    machines.init();
    machines.ok("access add boss --role admin");
    let issue = |name: &str| {
        let mut command = super::zmesh(machines.dir.path());
        command.env("ZMESH_DATA_DIR", "a").env("ZMESH_TIMEOUT", "30s");
        super::finish(command.args(["access", "token", "issue", name, "--grant", "consume *"]))
    };
    let issued = issue("prometheus");
    assert!(issued.stdout.starts_with("zmt_") && issued.stderr.is_empty(), "{issued:?}");
    machines.ok("access check prometheus consume sales");
    assert_eq!(machines.run("access check prometheus write sales").exit, 1);
    assert_eq!(issue("boss").exit, 2);
}

#[tokio::test]
async fn cluster_on_allow_lists_is_closed_from_its_first_request() {
    let mut machines = Machines::new();
    let [ops, app] = machines.serve_with_allow_list();
    machines.refused(&format!("kv set colour green {app}"), "may not write");
    machines.ok(&format!("access grant app write colour {ops}"));
    machines.eventually(&format!("kv set colour green {app}")).await;
}

#[test]
fn cluster_from_one_secret_is_enforced() {
    let mut machines = Machines::new();
    machines.save("secret", &"x".repeat(32));
    let peer = format!("a@{}", machines.address("a"));
    machines
        .serve("a", &format!("--id a --log-groups 1 --peer {peer} --cluster-secret-file secret"));
    machines.create_token("orders", &[]);
    machines.refused("kv set colour green --join-token-file orders.token", "may not write");
}

/// It has served clients without a policy, as one of an earlier release has.
#[tokio::test]
async fn existing_cluster_stays_open_and_says_so_until_it_is_enforced() {
    let mut machines = Machines::new();
    let address = machines.address("a");
    machines.serve("a", &format!("--id a --bind {address} --log-groups 1"));
    machines.ok(&format!("kv set colour green --connect {address}"));
    machines.kill("a");

    let [ops, app] = machines.serve_with_allow_list();
    machines.ok(&format!("kv set colour blue {app}"));
    assert!(machines.ok(&format!("status {ops}")).contains(WARNING));
    until("the warning", async || machines.log("a").contains("not enforced").then_some(())).await;
    assert!(machines.ok(&format!("access grant app read colour {ops}")).contains(WARNING));
    machines.ok(&format!("kv set colour red {app}"));

    machines.ok(&format!("access enforce on {ops}"));
    let is_refused =
        async || (machines.run(&format!("kv set colour red {app}")).exit == 1).then_some(());
    until("the write is refused", is_refused).await;
    assert_eq!(machines.ok(&format!("kv get colour {app}")), "red");
    assert!(!machines.ok(&format!("status {ops}")).contains(WARNING));
}

#[tokio::test]
async fn restore_opens_a_new_cluster_only_for_the_services_of_an_open_one() {
    let mut machines = Machines::new();
    machines.init();
    machines.create_token("orders", &[]);
    machines.ok("access enforce off");
    machines.ok("kv set colour green");
    machines.ok("dump all.dump");
    machines
        .save("old.token", &fs::read_to_string(machines.dir.path().join("a/admin.token")).unwrap());
    for (flags, is_open) in [("", false), ("--merge", false), ("--keep-tokens old.token", true)] {
        machines.wipe("a");
        machines.init();
        let restored = machines.run(&format!("restore all.dump {flags}"));
        assert_eq!(restored.stderr.contains("enforcement is now OFF"), is_open, "{restored:?}");
        assert_eq!(machines.ok("status").contains(WARNING), is_open, "{restored:?}");
    }
    machines.eventually("kv get colour --join-token-file orders.token").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn revoked_token_ends_the_keys_that_it_admitted_and_a_retired_one_does_not() {
    let mut machines = Machines::new();
    machines.init();
    machines.ok("kv set colour green");
    let names = ["retired", "leaked"];
    let programs = names.map(|name| {
        machines.create_token(name, &["read colour"]);
        let token = zmesh::env::read_join_token(&machines.dir.path().join(format!("{name}.token")));
        let node = zmesh::Node::builder(name).join_token(token.unwrap()).start().unwrap();
        Kv::new(&node).with_timeout(DEADLINE)
    });
    let [retired, leaked] = names
        .map(|name| format!("kv get colour --join-token-file {name}.token --key-file {name}.key"));
    for (program, command) in programs.iter().zip([&retired, &leaked]) {
        program.get("colour").await.unwrap();
        machines.ok(command);
    }

    machines.ok(&format!("token revoke {} --keep-admitted", machines.token_id("retired")));
    machines.ok(&format!("token revoke {}", machines.token_id("leaked")));
    let shut_out = programs[1].clone().with_timeout(Duration::from_secs(1));
    until("the program is shut out", async || shut_out.get("colour").await.err()).await;
    machines.refused(&leaked, "revoked");
    programs[0].get("colour").await.unwrap();
    machines.ok(&retired);
    machines.refused("kv get colour --join-token-file retired.token", "revoked");
}
