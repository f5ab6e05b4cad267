//! What `zmesh restore` refuses, keeps and holds, and how it says so.

use super::Run;
use super::nodes::Served;

fn start(commands: &[&str]) -> Served {
    let served = Served::start(&["--data-dir", "data", "--log-groups", "1"]);
    for command in commands {
        assert_eq!(run(&served, command).exit, 0, "{command}");
    }
    served
}

fn run(served: &Served, command: &str) -> Run {
    served.run(&Vec::from_iter(command.split(' ')))
}

#[test]
fn prefix_keeps_newer_keys_unless_it_is_told_to_replace_them() {
    let served =
        start(&["kv set a/1 old", "kv set a/2 old", "dump d", "kv set a/1 new", "kv clear a/2"]);
    let values = || ["a/1", "a/2"].map(|key| run(&served, &format!("kv get {key}")).stdout);
    let restored = run(&served, "restore d --prefix a/ --yes");
    assert!(restored.exit == 0 && restored.stdout.contains("kept 1 keys"), "{restored:?}");
    assert_eq!(values(), ["new", "old"]);
    assert_eq!(run(&served, "restore d --prefix a/ --replace --yes").exit, 0);
    assert_eq!(values(), ["old", "old"]);
}

#[test]
fn resume_is_neither_accepted_nor_suggested_without_an_interrupted_restore() {
    let before =
        ["kv set a/1 v", "kv set voucher v", "log append t r", "dump d", "kv clear voucher"];
    let served = start(&before);
    let too_long =
        format!("restore d --prefix a/ --as {}", "x".repeat(zmesh_commands::kv::KEY_BYTES_MAX));
    for command in ["restore d", "restore d --add", "restore d --resume", &too_long] {
        let refused = run(&served, command);
        assert!(refused.exit != 0 && !refused.stderr.contains("--resume"), "{refused:?}");
    }
    assert_eq!(run(&served, "kv get voucher").exit, 1);
}

#[test]
fn status_shows_a_held_topic_until_the_printed_command_is_run() {
    let served = start(&["log append t r", "dump d", "log delete t --yes"]);
    let release = "log cursors clear t _restored";
    let restored = run(&served, "restore d --topic t");
    assert!(restored.exit == 0 && restored.stderr.contains(release), "{restored:?}");
    assert!(run(&served, "status").stdout.contains(release));
    assert_eq!(run(&served, release).exit, 0);
    assert!(!run(&served, "status").stdout.contains("held"));
}

#[test]
fn queue_that_gets_no_job_back_is_not_held() {
    let served = start(&[]);
    let job = run(&served, "job enqueue q 1 --after 1h").stdout;
    assert_eq!(run(&served, "dump d").exit, 0);
    assert_eq!(run(&served, &format!("job cancel q {}", job.trim())).exit, 0);
    let restored = run(&served, "restore d --topic q");
    assert!(restored.stderr.contains("not restored"), "{restored:?}");
    assert!(!run(&served, "status").stdout.contains("held"), "{restored:?}");
}

/// A dump without keys is accepted by a cluster that has some.
#[test]
fn whole_dump_holds_a_topic_that_returns_to_the_keys_of_its_own_cluster() {
    let served = start(&["log append t r", "dump d", "kv set balance 30", "log delete t --yes"]);
    let restored = run(&served, "restore d --json");
    assert!(restored.exit == 0 && restored.stdout.contains(r#""held":{"t":"#), "{restored:?}");
}

#[test]
fn topic_that_lacks_nothing_keeps_its_options_and_is_not_held() {
    let before = [
        "log append t r",
        "log configure t --records 5 --yes",
        "dump d",
        "log configure t --records 9 --yes",
    ];
    let served = start(&before);
    let topics = run(&served, "log topics --json").stdout;
    assert_eq!(run(&served, "restore d --topic t").exit, 0);
    assert_eq!(run(&served, "log topics --json").stdout, topics);
}
