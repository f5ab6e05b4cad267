//! Lays out the help: the commands by task, and for each command a summary with examples.
//!
//! `-h` fits one screen, so it omits the options that all commands share. Of a command with many
//! options, it shows those that its examples use. `--help` omits nothing.

use std::fmt::Write;

use clap::builder::StyledStr;
use clap::{Arg, Command};

/// One command line per line. A command with subcommands shows the first ones that begin with it.
const EXAMPLES: &str = include_str!("examples.txt");
const EXAMPLES_MAX: usize = 4;

/// The most options that a summary lists in full.
const OPTIONS_MAX: usize = 7;

/// The headings of the options that many commands share.
pub(super) const SHARED: [&str; 2] = ["Global options", "Connection"];

/// The top-level commands by task.
pub(super) const TASKS: [(&str, &[&str]); 7] = [
    ("Try", &["demo", "cluster", "bench"]),
    ("Message", &["call", "request", "tick", "publish", "subscribe"]),
    ("Store", &["kv", "doc", "lock", "log"]),
    ("Jobs", &["job"]),
    (
        "Operate",
        &["serve", "init", "config", "status", "peers", "member", "token", "access", "key"],
    ),
    ("Recover", &["backup", "dump", "restore", "mirror", "import", "check", "repair", "recover"]),
    ("Other", &["completions", "version"]),
];

const MAIN_TEMPLATE: &str = "\
{about-with-newline}
{usage-heading} {usage}

{before-help}{options}{after-help}";

const FIRST_STEPS: [&str; 4] = [
    "zmesh demo                    # watch a cluster survive the loss of its leader",
    "zmesh cluster start --ports   # run three members on this machine",
    "zmesh kv set colour green",
    "zmesh job enqueue mails hello",
];

const EXIT_CODES: &str = "\
Exit codes:
  0  success
  1  refused or not found
  2  invalid usage or configuration
  3  unreachable or timed out; nothing was changed
  4  outcome unknown: check before retrying
  5  data corrupt";

/// Adds the list of tasks to the program's help, and a summary to that of each command.
pub(crate) fn lay_out(zmesh: Command) -> Command {
    let heading = *zmesh.get_styles().get_header();
    let name_style = *zmesh.get_styles().get_literal();
    let mut names = StyledStr::new();
    let mut purposes = StyledStr::new();
    // Writing to a string cannot fail.
    let _ = write!(names, "{heading}Commands:{heading:#}");
    for (task, commands) in TASKS {
        let _ = write!(names, "\n  {task:9}{name_style}{}{name_style:#}", commands.join(", "));
        let _ = write!(purposes, "{heading}{task}:{heading:#}");
        for command in commands.iter().filter_map(|name| zmesh.find_subcommand(name)) {
            let name = command.get_name();
            let about = command.get_about().cloned().unwrap_or_default();
            let _ = write!(purposes, "\n  {name_style}{name:13}{name_style:#}{about}");
        }
        purposes.push_str("\n\n");
    }
    let _ = write!(purposes, "{heading}Options:{heading:#}");
    let mut summary = examples_section(&zmesh, &FIRST_STEPS);
    summary
        .push_str("\n\n`zmesh --help` describes all commands, and `zmesh COMMAND -h` one of them.");
    zmesh
        .help_template(MAIN_TEMPLATE)
        .before_help(names)
        .before_long_help(purposes)
        .after_help(summary)
        .after_long_help(EXIT_CODES)
        .mut_args(|arg| arg.hide_short_help(true))
        .mut_subcommands(|command| summarize(command, "zmesh"))
}

fn summarize(command: Command, parent: &str) -> Command {
    let path = format!("{parent} {}", command.get_name());
    let examples = Vec::from_iter(examples(&path).take(EXAMPLES_MAX));
    let is_own_option = |arg: &&Arg| !arg.is_positional() && !is_shared(arg);
    let has_many = command.get_arguments().filter(is_own_option).count() > OPTIONS_MAX;
    let is_in_example = |arg: &Arg| {
        let words = examples.iter().flat_map(|example| example.split(' '));
        words.filter_map(|word| word.strip_prefix("--")).any(|flag| Some(flag) == arg.get_long())
    };

    let mut summary = examples_section(&command, &examples);
    let mut details = summary.clone();
    if let Some(notes) = command.get_after_long_help() {
        let _ = write!(details, "\n\n{notes}");
    }
    let connects = command.get_arguments().any(|arg| arg.get_id() == "connect");
    let shared = if connects { "--connect and --json" } else { "--json" };
    let omitted = if has_many { "many more options" } else { "more details" };
    let _ = write!(summary, "\n\n`--help` has {omitted}, and shared options such as {shared}.");
    command
        .mut_args(|arg| {
            let is_omitted =
                is_shared(&arg) || (has_many && !arg.is_positional() && !is_in_example(&arg));
            arg.hide_short_help(is_omitted)
        })
        .after_help(summary)
        .after_long_help(details)
        .mut_subcommands(|inner| summarize(inner, &path))
}

/// Returns the examples of the command that is typed as `path`, and of its subcommands.
fn examples(path: &str) -> impl Iterator<Item = &'static str> {
    EXAMPLES.lines().filter(move |line| {
        line.strip_prefix(path).is_some_and(|rest| rest.is_empty() || rest.starts_with(' '))
    })
}

fn examples_section(command: &Command, examples: &[&str]) -> StyledStr {
    let heading = command.get_styles().get_header();
    format!("{heading}Examples:{heading:#}\n  {}", examples.join("\n  ")).into()
}

pub(super) fn is_shared(arg: &Arg) -> bool {
    arg.get_help_heading().is_some_and(|heading| SHARED.contains(&heading))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::command;

    const SCREEN_COLUMNS: usize = 100;
    const SCREEN_LINES: usize = 36;

    fn visit(command: &Command, check: &mut impl FnMut(&Command)) {
        check(command);
        for inner in command.get_subcommands().filter(|it| !it.is_hide_set()) {
            visit(inner, check);
        }
    }

    fn built() -> Command {
        let mut zmesh = command().term_width(SCREEN_COLUMNS);
        zmesh.build();
        zmesh
    }

    #[test]
    fn every_command_belongs_to_one_task() {
        let zmesh = command();
        let visible = zmesh.get_subcommands().filter(|it| !it.is_hide_set());
        let mut names = Vec::from_iter(visible.map(Command::get_name));
        let mut listed = TASKS.map(|(_, commands)| commands).concat();
        names.sort_unstable();
        listed.sort_unstable();
        assert_eq!(listed, names);
    }

    #[test]
    fn every_summary_fits_one_screen_and_has_an_example() {
        let mut faults = Vec::new();
        visit(&built(), &mut |command| {
            let summary = command.clone().render_help().to_string();
            if summary.lines().count() > SCREEN_LINES || !summary.contains("Examples:\n  zmesh ") {
                faults.push(summary);
            }
        });
        assert!(faults.is_empty(), "{}", faults.join("\n"));
    }

    #[test]
    fn every_example_is_a_valid_command_line() {
        for example in EXAMPLES.lines().chain(FIRST_STEPS).filter(|line| !line.is_empty()) {
            let words = shlex::split(&example.replace("$PUBLIC_KEY", &"1".repeat(64))).unwrap();
            let words = words.iter().take_while(|word| !["<", ">"].contains(&word.as_str()));
            if let Err(error) = command().try_get_matches_from(words) {
                panic!("{example}\n{error}");
            }
        }
    }

    /// A heading applies to all later arguments, so that a summary could omit a command's own.
    #[test]
    fn shared_headings_have_only_shared_options() {
        let zmesh = built();
        let shared = |command: &Command| {
            let shared = command.get_arguments().filter(|arg| is_shared(arg));
            Vec::from_iter(shared.map(|arg| arg.get_id().clone()))
        };
        let known = shared(zmesh.find_subcommand("peers").unwrap());
        visit(&zmesh, &mut |command| {
            for id in shared(command) {
                assert!(known.contains(&id), "{id} of {:?}", command.get_bin_name());
            }
        });
    }
}
