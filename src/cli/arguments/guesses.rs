//! Hints for a command or a flag that does not exist, but is an ordinary guess.
//!
//! `clap` suggests names with a similar spelling. That misses a command at another level, such as
//! `zmesh enqueue`, and the word of another tool, such as `put` or `--port`.

use std::ffi::OsString;

use clap::Command;
use clap::error::{ContextKind, Error};

use crate::cli::connect::secrets::{CLUSTER_SECRET, JOIN_TOKEN};

/// Words that users take for each other. They apply only among the subcommands of the typed
/// command, because elsewhere a synonym may remove something else.
const SYNONYMS: [&[&str]; 8] = [
    &["list", "ls", "keys", "topics"],
    &["set", "put", "write", "append", "produce", "push"],
    &["get", "read", "show", "cat", "describe", "info"],
    &["delete", "del", "rm", "remove", "clear", "cancel", "revoke"],
    &["create", "add", "incr", "new", "enqueue", "submit"],
    &["job", "queue", "queues", "task", "tasks"],
    &["log", "topic", "stream", "streams"],
    &["requeue", "retry"],
];

/// A command, words that may follow it, and the next step.
const OTHER_WAYS: [(&str, &[&str], &str); 12] = [
    ("zmesh", &["consumer", "consumers"], "see `zmesh log groups`"),
    ("zmesh", &["cron", "schedule"], "see `zmesh log periodic`"),
    ("zmesh", &["del", "rm"], "see `zmesh kv clear` for a key, or `zmesh log delete` for a topic"),
    ("zmesh", &["health", "info", "ping"], "see `zmesh status`"),
    ("zmesh", &["reply"], "serve a subject from a program, and try it with `zmesh call`"),
    ("zmesh", &["snapshot"], "see `zmesh dump`, `zmesh backup` and `zmesh restore`"),
    ("zmesh", &["worker"], "run `zmesh-worker MODULE` for Python, or see `zmesh log consume`"),
    ("zmesh cluster", &["delete", "remove", "rm"], "stop the cluster, then delete its directory"),
    ("zmesh job", &["purge"], "see `zmesh job cancel`, or `zmesh log delete` for a whole queue"),
    ("zmesh job", &["result", "status", "wait"], "see `zmesh job show`, and its --wait"),
    ("zmesh log", &["result"], RESULT_STEP),
    (
        "zmesh mirror",
        &["end", "finish", "stop"],
        "`zmesh mirror promote` ends a mirror and keeps its copy",
    ),
];

const RESULT_STEP: &str = "a job has a result: see `zmesh job enqueue` and `zmesh job show --wait`";

/// Flags with which other tools take an address.
const ADDRESS_FLAGS: [&str; 8] =
    ["--addr", "--address", "--endpoints", "--host", "--listen", "--port", "--server", "--url"];

const SUGGESTIONS_MAX: usize = 5;

/// Returns the next step after `error`, if the command line `args` was an ordinary guess.
pub(crate) fn hint(zmesh: &Command, args: &[OsString], error: &Error) -> Option<String> {
    let mut path = zmesh.get_name().to_owned();
    let mut command = zmesh;
    for word in args.iter().skip(1) {
        if let Some(inner) = command.find_subcommand(word) {
            path = format!("{path} {}", inner.get_name());
            command = inner;
        }
    }
    if let Some(flag) = error.get(ContextKind::InvalidArg) {
        let flag = flag.to_string();
        if path == "zmesh log append" && flag.ends_with("-result") {
            return Some(RESULT_STEP.to_owned());
        }
        return secret_hint(&flag).or_else(|| address_hint(command, &flag).map(str::to_owned));
    }
    let word = error.get(ContextKind::InvalidSubcommand)?.to_string().to_lowercase();
    if word == "help" {
        return Some(format!("see `{path} -h`"));
    }
    let is_it = |it: &&(&str, &[&str], &str)| it.0 == path && it.1.contains(&word.as_str());
    if let Some((_, _, step)) = OTHER_WAYS.iter().find(is_it) {
        return Some((*step).to_owned());
    }
    let synonyms = SYNONYMS.iter().find(|words| words.contains(&word.as_str()));
    let names = command.get_subcommands().map(Command::get_name);
    let meant = names.filter(|name| synonyms.is_some_and(|words| words.contains(name)));
    let mut found = Vec::from_iter(meant.map(|name| format!("{path} {name}")));
    if found.is_empty() {
        found = nearest_commands(command, &path, &word);
    }
    found.truncate(SUGGESTIONS_MAX);
    (!found.is_empty()).then(|| format!("did you mean `{}`?", found.join("` or `")))
}

/// Returns the paths of the commands with this name below `root`, on the first level that has one.
fn nearest_commands(root: &Command, path: &str, name: &str) -> Vec<String> {
    let mut level = vec![(root, path.to_owned())];
    while !level.is_empty() {
        let below = level.iter().flat_map(|(command, path)| {
            command.get_subcommands().map(move |it| (it, format!("{path} {}", it.get_name())))
        });
        level = below.collect();
        let meant = level.iter().filter(|(command, _)| command.get_name() == name);
        let found = Vec::from_iter(meant.map(|(_, path)| path.clone()));
        if !found.is_empty() {
            return found;
        }
    }
    Vec::new()
}

fn secret_hint(flag: &str) -> Option<String> {
    let variable = match flag {
        "--cluster-secret" => CLUSTER_SECRET,
        "--join-token" => JOIN_TOKEN,
        _ => return None,
    };
    Some(format!("other users can see arguments, so set {variable}, or use {flag}-file FILE"))
}

fn address_hint(command: &Command, flag: &str) -> Option<&'static str> {
    let has = |long| command.get_arguments().any(|arg| arg.get_long() == Some(long));
    if !ADDRESS_FLAGS.contains(&flag) {
        None
    } else if has("bind") {
        Some("use --bind tcp://HOST:PORT for the mesh, or --http, --redis or --nats with HOST:PORT")
    } else {
        has("connect").then_some("use --connect tcp://HOST:PORT")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::command;

    #[test]
    fn ordinary_guesses_get_a_hint() {
        for (typed, expected) in [
            ("enqueue mails hello", Some("did you mean `zmesh job enqueue`?")),
            ("log list", Some("did you mean `zmesh log topics`?")),
            ("--json kv write a b", Some("did you mean `zmesh kv set`?")),
            ("KV get a", Some("did you mean `zmesh kv`?")),
            ("cron", Some("see `zmesh log periodic`")),
            ("get a", Some("did you mean `zmesh kv get` or `zmesh doc get`?")),
            ("job revoke", Some("did you mean `zmesh job cancel`?")),
            ("job status mails 1", Some("see `zmesh job show`, and its --wait")),
            ("mirror end --all", Some("`zmesh mirror promote` ends a mirror and keeps its copy")),
            ("log result mails 1", Some(RESULT_STEP)),
            ("log append mails a --result", Some(RESULT_STEP)),
            ("kv help", Some("see `zmesh kv -h`")),
            ("kv get a --port 7700", Some("use --connect tcp://HOST:PORT")),
            ("backup remove", None),
            ("statsu", None),
            ("version --port 1", None),
        ] {
            let args =
                Vec::from_iter(["zmesh"].into_iter().chain(typed.split(' ')).map(Into::into));
            let error = command().try_get_matches_from(&args).unwrap_err();
            assert_eq!(hint(&command(), &args, &error).as_deref(), expected, "{typed}");
        }
    }
}
