//! What was typed, or is set in the environment, as it was meant: lists with blanks around their items or a comma
//! at the end, and variables from a file that was saved by Windows, whose lines end in a carriage return.
//!
//! `clap` cuts lists into items, and reads variables, before anybody could look at them. So this comes first. No
//! process can safely change its own environment; ours starts itself anew with the right one, and then finds
//! nothing to change.

use std::collections::{BTreeMap, BTreeSet};
use std::env;
use std::ffi::{OsStr, OsString};
use std::os::unix::process::CommandExt;
use std::process::Command;

/// The arguments with their lists in order, and the environment as well.
pub(super) fn tidy(command: &clap::Command, args: Vec<OsString>) -> Vec<OsString> {
    let lists = Lists::of(command);
    let variables: Vec<_> = env::vars_os()
        .filter_map(|(name, value)| Some((lists.variable(&name, value.to_str()?)?, name)))
        .collect();
    if !variables.is_empty() {
        start_again(&args, variables);
    }
    lists.arguments(args)
}

/// Returns only if it fails; then `clap` says what is wrong with a variable.
fn start_again(args: &[OsString], variables: Vec<(String, OsString)>) {
    let (Ok(program), Some((name, rest))) = (env::current_exe(), args.split_first()) else {
        return;
    };
    let mut command = Command::new(program);
    command.arg0(name).args(rest);
    for (value, name) in variables {
        match value.is_empty() {
            true => command.env_remove(name),
            false => command.env(name, value),
        };
    }
    let _failed = command.exec();
}

/// Flags that take a list, and all variables with whether they do.
#[derive(Debug, Default)]
struct Lists {
    flags: BTreeSet<String>,
    variables: BTreeMap<OsString, bool>,
}

impl Lists {
    fn of(command: &clap::Command) -> Self {
        let mut lists = Self::default();
        lists.add(command);
        lists
    }

    fn add(&mut self, command: &clap::Command) {
        for arg in command.get_arguments() {
            let is_list = arg.get_value_delimiter() == Some(',');
            let flag = arg.get_long().filter(|_| is_list);
            self.flags.extend(flag.map(|name| format!("--{name}")));
            self.variables.extend(arg.get_env().map(|name| (name.to_owned(), is_list)));
        }
        command.get_subcommands().for_each(|command| self.add(command));
    }

    /// What a variable has to be, if it is something else.
    fn variable(&self, name: &OsStr, value: &str) -> Option<String> {
        let tidy = match self.variables.get(name)? {
            true => list(value),
            false => value.trim().to_owned(),
        };
        (tidy != value).then_some(tidy)
    }

    /// The arguments, up to those of another program.
    fn arguments(&self, args: Vec<OsString>) -> Vec<OsString> {
        let (mut is_list, mut is_ours) = (false, true);
        let tidy = |arg: OsString| {
            is_ours &= arg != "--";
            let Some(text) = arg.to_str().filter(|_| is_ours) else { return arg };
            if std::mem::take(&mut is_list) {
                return list(text).into();
            }
            is_list = self.flags.contains(text);
            match text.split_once('=') {
                Some((flag, value)) if self.flags.contains(flag) => {
                    format!("{flag}={}", list(value)).into()
                }
                Some(_) | None => arg,
            }
        };
        args.into_iter().map(tidy).collect()
    }
}

/// A list without what is not an item.
fn list(text: &str) -> String {
    let items = text.split(',').map(str::trim).filter(|item| !item.is_empty());
    items.collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lists() -> Lists {
        Lists::of(&super::super::command())
    }

    /// `clap` finds mistakes in the definition only when it is used.
    #[test]
    fn definition_of_the_command_line_is_sound() {
        super::super::command().debug_assert();
    }

    /// Lists are pasted from mails and made by scripts.
    #[test]
    fn lists_have_their_items_and_nothing_else() {
        let args = |args: &[&str]| args.iter().map(OsString::from).collect::<Vec<_>>();
        for (typed, meant) in [
            (
                &["--connect", " tcp://a:1, tcp://b:1,\r"][..],
                &["--connect", "tcp://a:1,tcp://b:1"][..],
            ),
            (&["--peer=tcp://a:1 ,,"], &["--peer=tcp://a:1"]),
            (&["--members", "a, b", "--id", "a, "], &["--members", "a,b", "--id", "a, "]),
            (&["lock", "x", "--", "--members", "a, b"], &["lock", "x", "--", "--members", "a, b"]),
        ] {
            assert_eq!(lists().arguments(args(typed)), args(meant));
        }
    }

    /// A file of variables that was saved by Windows; one that is in order costs no second start.
    #[test]
    fn variables_lose_what_stands_around_them() {
        let tidy = |name: &str, value| lists().variable(OsStr::new(name), value);
        assert_eq!(
            tidy("ZMESH_CONNECT", "tcp://a:1, tcp://b:1,\r").unwrap(),
            "tcp://a:1,tcp://b:1"
        );
        assert_eq!(tidy("ZMESH_TIMEOUT", "5s\r").unwrap(), "5s");
        for (name, value) in
            [("ZMESH_PEERS", "tcp://a:1,tcp://b:1"), ("ZMESH_KEY_FILE", "/a, b"), ("HOME", "/a ")]
        {
            assert_eq!(tidy(name, value), None);
        }
    }
}
