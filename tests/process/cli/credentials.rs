//! Credentials over the life of a cluster: revocation, rotation, new members and restores, with the
//! mistakes of a tired operator.

use std::fs;

use serde_json::Value;
use zmesh_testkit::waiting::until;

use super::joining::Machines;
use zmesh_protocol::internals::*;

impl Machines {
    fn write(&self, file: &str, text: &str) {
        fs::write(self.dir.path().join(file), text).unwrap();
    }

    /// Whether the cluster accepts a token. Reading the rules needs none.
    fn works(&self, token: &str) -> bool {
        self.run(&format!("access rules ZMESH_JOIN_TOKEN={token} --timeout 10s")).exit == 0
    }

    async fn stops_working(&self, token: &str) {
        until("the token is refused", async || (!self.works(token)).then_some(())).await;
    }

    /// Starts a cluster of these members, with one key in its store.
    async fn start(&mut self, others: &[&'static str]) {
        let token = self.init();
        others.iter().for_each(|name| self.join(name, &token, ""));
        self.voters(1 + others.len()).await;
        self.ok("kv set colour green");
    }
}

async fn one_member() -> Machines {
    let mut machines = Machines::new();
    machines.start(&[]).await;
    machines
}

#[tokio::test]
async fn neither_readmission_nor_a_file_nor_a_merge_revives_a_token() {
    let machines = one_member().await;
    let leaked = machines.ok("token create --name reports --ttl 90d");
    machines.ok("access token issue reports");
    machines.write("saved.json", &machines.ok("access show"));
    machines.ok("dump all.dump");
    machines.ok("access revoke reports");
    machines.refused("token create --name reports", "zmesh access add reports");
    machines.ok("access add reports");
    let new = machines.ok("token create --name reports");
    machines.refused("access apply saved.json", "--force");
    machines.ok("access apply saved.json --force");
    assert!(machines.works(&new) && !machines.works(&leaked));

    machines.ok("access remove reports");
    machines.ok("restore all.dump --merge --yes");
    assert_eq!(machines.ok("access token list --json"), "");
    assert!(!machines.works(&leaked));
}

#[tokio::test]
async fn change_that_has_no_effect_says_so() {
    let machines = one_member().await;
    machines.ok("access add brief --ttl 1ms");
    assert!(machines.run("access add brief").stderr.contains("has expired"));
    machines.ok("access quota --prefix cache/ --bytes 1MiB");
    assert!(machines.run("access quota --prefix cahce/ --remove").stderr.contains("no such quota"));
    assert!(!machines.run("access quota --prefix cache/ --remove").stderr.contains("no such"));
}

#[tokio::test]
async fn change_of_a_role_names_the_join_tokens_that_it_affects() {
    let machines = one_member().await;
    let token = machines.ok("token create --name orders");
    assert!(machines.run("access add orders --role admin").stderr.contains("no longer works"));
    machines.stops_working(&token).await;
    let refused = machines.run(&format!(
        "kv get colour ZMESH_JOIN_TOKEN={token} --timeout 5s --connect {},{}",
        machines.address("a"),
        machines.address("b")
    ));
    assert!(refused.stderr.contains("is revoked"), "{refused:?}");
    assert!(machines.run("access add orders --role client").stderr.contains("works again"));
    assert_eq!(machines.run("access add orders --ttl 9d").stderr, "");
}

#[tokio::test]
async fn restore_names_the_credentials_that_it_leaves_out() {
    let mut machines = one_member().await;
    for name in ["orders", "reports"] {
        machines.ok(&format!("token create --name {name}"));
    }
    machines.ok("access add billing");
    machines.ok("access token issue billing");
    machines.ok("dump all.dump");
    let old_admin = fs::read_to_string(machines.dir.path().join("a/admin.token")).unwrap();
    machines.write("old.token", &old_admin);
    machines.wipe("a");
    machines.init();
    machines.ok("access add orders --role admin");
    machines.ok("access add billing");
    let stderr = machines.run("restore all.dump --keep-tokens old.token").stderr;
    let is_named = |name| stderr.contains(&format!("credentials of {name} are not restored"));
    assert_eq!(["orders", "billing", "reports"].map(is_named), [true, true, false], "{stderr}");
}

#[tokio::test]
async fn rules_file_shows_its_differences_and_leaves_credentials_alone() {
    let machines = one_member().await;
    let token = machines.ok("token create --name orders");
    machines.ok("access grant orders read colour");
    machines.ok("access quota --identity orders --rate 100");
    machines.ok("access enforce off");
    let rules = machines.ok("access show --rules");
    machines.ok("access add later");
    machines.ok("access grant later read other/");
    machines.write("rules.json", &format!("\u{feff}{}", rules.replace("false", "true")));
    let applied = machines.ok("access apply rules.json");
    assert!(applied.starts_with("enforce on\nwithdraw later read other/*\nOK"), "{applied}");
    assert_eq!(machines.ok("access apply rules.json --dry-run"), "");
    machines.ok(&format!("kv get colour ZMESH_JOIN_TOKEN={token}"));
    assert!(machines.ok("access list").contains("later"));
}

#[tokio::test]
async fn rotation_keeps_the_rules_and_ends_old_credentials_after_the_overlap() {
    let machines = one_member().await;
    let first = machines.ok("token create --name orders --ttl never");
    machines.ok("access token issue orders");
    machines.ok("access grant orders read colour");
    let rotate = |more: &str| {
        let rotated: Value =
            serde_json::from_str(&machines.ok(&format!("access rotate orders --json {more}")))
                .unwrap();
        assert!(rotated["bearer_token"].is_string());
        rotated["join_token"].as_str().unwrap().to_owned()
    };
    let second = rotate("--overlap 1h");
    let with_key_file = format!("{first} --key-file old.key");
    assert!(machines.works(&first) && machines.works(&second) && machines.works(&with_key_file));
    let status = machines.ok("status");
    assert!(!status.contains("expires"), "a replaced token needs no rotation: {status}");

    let third = rotate("--overlap 1s");
    for old in [first, second, with_key_file] {
        machines.stops_working(&old).await;
    }
    machines.ok(&format!("kv get colour ZMESH_JOIN_TOKEN={third}"));
    assert_eq!(machines.ok("access token list --json").lines().count(), 1);
}

#[tokio::test]
async fn typos_and_the_last_administrator_are_refused_unless_forced() {
    let machines = one_member().await;
    let unknown_key = machines.ok("key new unknown.key");
    for typo in [
        "grant odrers read x",
        "quota --identity odrers --rate 1",
        &format!("revoke {unknown_key}"),
    ] {
        machines.refused(&format!("access {typo}"), "does not know");
    }
    machines.ok("access grant odrers read x --force odrers");
    for mistake in [
        "revoke operator",
        "remove operator",
        "add operator --role client",
        "add operator --ttl 1h",
    ] {
        machines.refused(&format!("access {mistake}"), "last administrator");
    }
    machines.refused("access revoke operator --force a", "--force operator");
    machines.refused("access revoke a", "would lose its quorum");
    // The link may close before the response arrives.
    let forced = machines.run("access revoke operator --force operator --timeout 2s");
    assert!(matches!(forced.exit, 0 | 4), "{forced:?}");
    let is_out = async || machines.run("access list").stderr.contains("revoked").then_some(());
    until("the operator is locked out", is_out).await;
}

#[tokio::test]
async fn administrator_replaces_its_own_token() {
    let mut machines = one_member().await;
    let old = fs::read_to_string(machines.dir.path().join("a/admin.token")).unwrap();
    // A bearer token for the console neither stands in for the key, nor limits its successor.
    machines.ok("access token issue operator --ttl 1d");
    let new = machines.ok("access rotate operator --timeout 3s");
    assert_eq!(Vec::from_iter(new.lines().map(|token| &token[..4])), ["zmj_", "zmt_"]);
    machines.stops_working(old.trim()).await;
    machines.write("a/admin.token", &new);
    let of_peer = machines.ok("token create --role peer");
    machines.join("b", &of_peer, "");
    machines.voters(2).await;
}

/// Its revocation would cut the mirror off, and so never reach the standby.
#[tokio::test]
async fn standby_lacks_the_rotated_token_with_which_its_mirror_reads_the_source() {
    let source = one_member().await;
    let mut standby = Machines::new();
    standby.init();
    let rotated = source.ok("access rotate operator --timeout 3s");
    source.write("a/admin.token", &rotated);
    source.ok("token create --name orders");
    standby.write("source.token", &rotated);
    let mut mirror = tokio::process::Command::from(super::zmesh(standby.dir.path()));
    mirror.args(
        "mirror --all --from-token-file source.token --join-token-file a/admin.token".split(' '),
    );
    let _mirror = mirror.kill_on_drop(true).spawn().unwrap();
    until("the key is copied", async || (standby.run("kv get colour").exit == 0).then_some(()))
        .await;
    let tokens = [&source, &standby].map(|it| it.ok("token list --json"));
    let named =
        tokens.each_ref().map(|it| ["\"orders\"", "\"admin\""].map(|word| it.contains(word)));
    assert_eq!(named, [[true, true], [true, false]], "{tokens:?}");

    source.ok("access rotate operator --overlap 1h");
    source.ok("kv set later 1");
    until("the rotation is copied", async || (standby.run("kv get later").exit == 0).then_some(()))
        .await;
    assert!(!standby.ok("token list --json").contains("\"admin\""), "it has the next token");
}

#[tokio::test]
async fn mirror_of_a_cluster_fails_without_the_token_of_an_administrator() {
    let source = one_member().await;
    let mut standby = Machines::new();
    standby.init();
    standby.write("source.token", &source.ok("token create --name orders"));
    let run =
        standby.run("mirror --all --from-token-file source.token --join-token-file a/admin.token");
    let names_the_step =
        run.stderr.contains("administrator of the source") && run.stderr.contains("admin.token");
    assert!(run.exit == 1 && names_the_step, "{run:?}");
    assert_eq!(standby.ok("mirror status").trim(), "no mirrors");
}

/// A target that enforces no rules lets a client do all that a mirror does, except copy the policy.
#[tokio::test]
async fn mirror_with_the_token_of_a_client_leaves_an_open_target_writable() {
    let source = one_member().await;
    let mut standby = Machines::new();
    standby.init();
    standby.write("source.token", &source.ok("token create --role admin --name mirror"));
    standby.write("client.token", &standby.ok("token create --name orders"));
    standby.ok("access enforce off");
    let run =
        standby.run("mirror --all --from-token-file source.token --join-token-file client.token");
    assert!(run.exit == 1 && run.stderr.contains("administrator of the target"), "{run:?}");
    standby.ok("kv set colour green");
}

#[tokio::test]
async fn standby_drops_the_key_with_which_a_later_mirror_reads_the_source() {
    let source = one_member().await;
    let mut standby = Machines::new();
    standby.init();
    let file = source.dir.path().join("a/admin.token");
    let key = zmesh::env::read_join_token(&file).unwrap().guest().unwrap().public().to_string();
    let own = source.ok("token create --role admin --name mirror");
    for (token, is_copied) in [(own, true), (fs::read_to_string(file).unwrap(), false)] {
        standby.write("source.token", &token);
        let mut mirror = tokio::process::Command::from(super::zmesh(standby.dir.path()));
        mirror.args(
            "mirror --all --from-token-file source.token --join-token-file a/admin.token"
                .split(' '),
        );
        let _mirror = mirror.kill_on_drop(true).spawn().unwrap();
        source.ok(&format!("kv set {is_copied} 1"));
        until("the copy", async || {
            (standby.run(&format!("kv get {is_copied}")).exit == 0).then_some(())
        })
        .await;
        assert_eq!(standby.ok("access show").contains(&key), is_copied);
    }
}

#[tokio::test]
async fn token_is_reported_while_the_members_leave_its_addresses() {
    let mut machines = Machines::new();
    let of_peer = machines.init();
    machines.ok("token create --name orders --ttl 90d");
    machines.ok("kv set colour green");
    let reports = async |machines: &Machines, members: &str| {
        let remark = format!("of orders has the address of {members}");
        until(&remark, async || machines.run("status").stdout.contains(&remark).then_some(()))
            .await;
    };
    ["b", "c"].into_iter().for_each(|name| machines.join(name, &of_peer, ""));
    machines.voters(3).await;
    reports(&machines, "only one member").await;
    let admin = || zmesh::env::read_join_token(&machines.dir.path().join("a/admin.token")).unwrap();
    until("admin.token has all", async || (admin().members().len() == 3).then_some(())).await;
    machines.ok("member remove a");
    machines.kill("a");
    reports(&machines, "no member").await;

    assert!(machines.works(&machines.ok("access rotate orders --overlap 1h")));
    let is_quiet = async || (!machines.ok("status").contains("of orders")).then_some(());
    until("the end of the warning", is_quiet).await;
}

#[tokio::test]
async fn rules_file_changes_only_what_it_mentions() {
    let machines = one_member().await;
    machines.ok("access add orders");
    machines.ok("access quota --identity orders --rate 100");
    let apply = |text: &str| {
        machines.write("rules.json", text);
        machines.run("access apply rules.json")
    };
    let granted = apply("# The shop\n{\"rules\": [\"orders read,write o/\"]}").stdout;
    assert!(granted.starts_with("grant orders read o/*\ngrant orders write o/*\nOK"), "{granted}");
    assert_eq!(apply("{}").exit, 2);
    let opened = apply(r#"{"enforced": false}"#).stdout;
    assert!(opened.starts_with("enforce off\nOK") && opened.contains("NOT ENFORCED"), "{opened}");
}

#[tokio::test]
async fn join_token_outlives_the_first_key_of_its_identity() {
    let machines = one_member().await;
    let token = machines.ok("token create --name orders");
    machines.ok(&format!("access add orders --key {}", machines.ok("key new orders.key")));
    assert!(machines.works(&token));
}

#[tokio::test]
async fn wrong_name_of_a_member_takes_no_quorum_away() {
    let mut machines = Machines::new();
    machines.start(&["b", "c"]).await;
    machines.refused("access remove b", "running member");
    machines.refused("access revoke b", "running member");
    machines.kill("c");
    let key = machines.ok("key show b/node.key");
    for mistake in ["remove b", "revoke b", &format!("revoke {key}"), "add b --role client"] {
        machines.refused(&format!("access {mistake}"), "would lose its quorum");
    }
    let is_missed =
        async || machines.ok("status").contains("a has no link to these members: c").then_some(());
    until("c is missed", is_missed).await;
    machines.ok("member remove c");
    machines.ok("access remove c");
    machines.ok("kv set colour blue");
    until("c is not missed", async || (!machines.ok("status").contains("linked to")).then_some(()))
        .await;
}

#[tokio::test]
async fn denied_commands_say_so_and_have_no_effect() {
    let machines = one_member().await;
    let token = machines.ok("token create --name shop");
    machines.ok("access grant shop* publish,subscribe shop.>");
    machines.ok("access grant shop* append events");
    let node = machines.ok("key show a/node.key");
    let key = machines.ok("key new shop.key");
    machines.ok(&format!("key allow shop2 {key} --allow-list a/node.allow"));
    let of_file = format!("--connect {}#{node} --key-file shop.key", machines.address("a"));
    for flags in [of_file, format!("ZMESH_JOIN_TOKEN={token}")] {
        let allowed =
            async || (machines.run(&format!("publish shop.open {flags}")).exit == 0).then_some(());
        until("the key is allowed", allowed).await;
        machines.refused(&format!("publish payroll.run now --keep events {flags}"), "may not");
        machines.refused(&format!("subscribe payroll.> {flags}"), "may not");
        assert!(!machines.ok("log topics").contains("events"));
    }
}

#[tokio::test]
#[ignore = "full tier: restarts many members"]
async fn tokens_outlive_all_members_and_a_restore() {
    let mut machines = Machines::new();
    machines.start(&["b", "c"]).await;
    let token = machines.ok("token create --name orders --ttl 90d");
    machines.ok("access grant orders read colour");
    let with_key_file = format!("{token} --key-file orders.key");
    let old_admin = fs::read_to_string(machines.dir.path().join("a/admin.token")).unwrap();
    machines.write("old.token", &old_admin);
    let admin = "--join-token-file old.token";
    for (name, times) in [("c", 2), ("b", 2), ("a", 1)] {
        machines.wipe(name);
        machines.ok(&format!("access remove {name} {admin}"));
        let of_peer = machines.ok(&format!("token create --role peer --single-use {admin}"));
        machines.join(name, &of_peer, "");
        machines.promoted(name, times).await;
    }
    assert!(machines.works(&token) && machines.works(&with_key_file));
    let program = zmesh::Node::builder("program")
        .bind("tcp://127.0.0.1:0")
        .join_token(token.parse().unwrap());
    let kv = zmesh::kv::Kv::new(&program.start().unwrap());
    until("a program finds the members", async || kv.get("colour").await.ok()).await;

    let newer = machines.ok(&format!("token create --name reports {admin}"));
    let key_of =
        |token: &str| token.trim().parse::<zmesh::join::Token>().unwrap().cluster_key().unwrap();
    assert_ne!(key_of(&newer), key_of(&token), "former members know the old key");
    machines.ok(&format!("dump all.dump {admin}"));
    ["a", "b", "c"].into_iter().for_each(|name| machines.wipe(name));
    machines.init();
    machines.refused(
        "restore all.dump --keep-tokens a/admin.token",
        "administrator of the old cluster",
    );
    let restored = machines.run("restore all.dump --keep-tokens old.token");
    assert!(
        restored.stderr.contains("credentials of orders (client; keys: 1, join tokens: 1)"),
        "{restored:?}"
    );
    for token in [token, newer, with_key_file] {
        until("the token works", async || machines.works(&token).then_some(())).await;
    }
    until("the running program finds the new cluster", async || kv.get("colour").await.ok()).await;

    machines.wipe("a");
    machines.init();
    assert!(!machines.run("restore all.dump --without-credentials").stderr.contains("revived"));
    assert!(
        machines.ok("access list --json").contains(r#""name":"orders","role":"client","keys":[]"#)
    );
}

#[tokio::test]
#[ignore = "full tier: restarts many members"]
async fn name_returns_to_a_cluster_from_one_secret() {
    let mut machines = Machines::new();
    let peers = ["a", "b", "c"].map(|name| format!("{name}@{}", machines.address(name))).join(",");
    let flags = |name: &str| {
        format!("--id {name} --log-groups 1 --peer {peers} ZMESH_CLUSTER_SECRET={}", "x".repeat(32))
    };
    ["a", "b", "c"].into_iter().for_each(|name| machines.serve(name, &flags(name)));
    machines.voters(3).await;
    until("the store knows that the keys are derived", async || {
        machines.log("a").contains("derive from the secret keys=3").then_some(())
    })
    .await;
    machines.ok("member remove c");
    machines.wipe("c");
    machines.refused("access revoke c", "change the secret");
    machines.ok("access remove c");
    machines.serve("c", &flags("c"));
    machines.voters(3).await;
}

#[tokio::test]
#[ignore = "full tier: restarts many members"]
async fn member_repeats_a_revocation_that_a_recovery_has_lost() {
    let mut machines = Machines::new();
    machines.start(&["b", "c"]).await;
    let leaked = machines.ok("token create --name reports");
    machines.ok("kv set colour green --acks all");
    machines.kill("c");
    machines.ok("access revoke reports");
    let revoked = || {
        fs::read_to_string(machines.dir.path().join("b/node.policy"))
            .unwrap()
            .contains(r#""role":"revoked""#)
    };
    until("b has saved the policy", async || revoked().then_some(())).await;
    machines.kill("b");
    fs::copy(machines.dir.path().join("a/admin.token"), machines.dir.path().join("old.token"))
        .unwrap();
    machines.kill("a");

    machines.ok("recover c --to recovered --force --yes");
    fs::remove_dir_all(machines.dir.path().join("c")).unwrap();
    fs::rename(machines.dir.path().join("recovered"), machines.dir.path().join("c")).unwrap();
    machines.serve("c", "");
    until("the recovery has lost it", async || machines.works(&leaked).then_some(())).await;
    for replica in ["kv", "log0"] {
        fs::remove_dir_all(machines.dir.path().join("b").join(replica)).unwrap();
    }
    machines.serve("b", "");
    machines.stops_working(&leaked).await;
}

/// The pure model of `zmesh-protocol` has far more steps. This one has the real commands and members.
#[tokio::test]
#[ignore = "full tier: restarts many members"]
async fn random_commands_keep_the_quorum_and_every_promise() {
    let seed = std::env::var("ZMESH_SEED").map_or(1, |seed| seed.parse().unwrap());
    let mut machines = Machines::new();
    let mut rng = fastrand::Rng::with_seed(seed);
    machines.start(&["b", "c"]).await;
    machines.kill("c");
    // A merge leaves an enforced policy with clients alone.
    machines.ok("access enforce off");
    machines.write("saved.json", &machines.ok("access show"));
    machines.ok("dump all.dump");
    let mut valid = Vec::<(&str, String)>::new();
    let mut revoked = Vec::new();
    for _ in 0..40 {
        let name = rng.choice(["a", "b", "operator", "orders", "reports"]).unwrap();
        let service = rng.choice(["orders", "reports"]).unwrap();
        let (line, owner) = match rng.u8(..12) {
            0..3 => (format!("token create --name {service}"), service),
            3 => (format!("access rotate {service}"), service),
            4 | 5 => (format!("access {} {name}", rng.choice(["revoke", "remove"]).unwrap()), name),
            6 | 7 => (format!("access add {service}"), ""),
            8 => ("access apply saved.json --force".to_owned(), ""),
            9 => ("restore all.dump --merge --yes".to_owned(), ""),
            10 => {
                machines.write("saved.json", &machines.ok("access show"));
                fs::remove_file(machines.dir.path().join("all.dump")).unwrap();
                ("dump all.dump".to_owned(), "")
            }
            _ => {
                let member = rng.choice(["a", "b"]).unwrap();
                machines.kill(member);
                machines.serve(member, "");
                ("kv get colour".to_owned(), "")
            }
        };
        let run = machines.run(&line);
        eprintln!("{line}: {}", run.exit);
        if run.exit == 0 && line.starts_with("access") {
            revoked
                .extend(valid.extract_if(.., |(name, _)| *name == owner).map(|(_, token)| token));
        }
        valid.extend(run.stdout.starts_with("zmj_").then(|| (owner, run.stdout.trim().to_owned())));
        machines.ok("kv set colour green");
        if let Some((_, token)) = rng.choice(&valid) {
            until("a valid token works", async || machines.works(token).then_some(())).await;
        }
        if let Some(token) = rng.choice(&revoked) {
            machines.stops_working(token).await;
        }
    }
    assert!(!revoked.is_empty() && revoked.iter().all(|token| !machines.works(token)));
}
