//! The command line: the command definitions and the runtime that every command runs in.
//!
//! Each command has one file in [`commands`], with its arguments and a `run` function, and a row in
//! the [`table`]. It prints through [`Output`], fails with a [`Failure`], and never exits the process itself. The other
//! modules support the commands.

use std::ffi::OsString;
use std::process::ExitCode;
use std::time::Duration;

use anstream::ColorChoice;
use clap::{ArgMatches, CommandFactory, FromArgMatches};
use zmesh::config::{LogFormat, LogSettings, Period};

use arguments::{guesses, help, variables};
use connect::{ClientAccess, Connect};
use output::failure::{Exit, Failure};
use output::{Output, logging, terminal};
use process::interrupt::interrupted;

mod arguments;
mod commands;
mod connect;
mod input;
mod output;
mod process;
mod table;

/// A ZeroMQ mesh for services: messaging without a broker, a store, a log and jobs.
#[derive(Debug, clap::Parser)]
#[command(name = "zmesh", version, disable_help_subcommand = true)]
#[command(subcommand_required = true, arg_required_else_help = true)]
struct Cli {
    #[command(flatten)]
    global: Global,
}

/// Flags shared by all commands.
#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Global options")]
struct Global {
    /// Print JSON, one object per line; errors go to standard error, also as JSON.
    #[arg(long, global = true)]
    json: bool,
    /// When to use colours; `auto` enables them on a terminal unless NO_COLOR is set.
    #[arg(long, global = true, value_name = "WHEN", default_value = "auto")]
    color: Color,
    #[command(flatten)]
    log: LogSettings,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum Color {
    Auto,
    Always,
    Never,
}

/// State passed to every command.
#[derive(Debug)]
pub(crate) struct Context {
    out: Output,
    log: LogSettings,
    matches: ArgMatches,
}

impl Context {
    /// Returns the matches of the running subcommand, which record the source of each value.
    fn command_matches(&self) -> &ArgMatches {
        let mut matches = &self.matches;
        while let Some((_, inner)) = matches.subcommand() {
            matches = inner;
        }
        matches
    }

    /// Starts log output for a command that has no node configuration.
    fn start_log(&self) -> Result<(), Failure> {
        // Suppress warnings about missing links, because the command reports unreachable nodes
        // itself.
        let level = self.log.level.as_deref();
        let level = level.unwrap_or("warn,zmesh::missing_links=error");
        let format = self.log.format.unwrap_or(LogFormat::Text);
        logging::start(level, format, self.ansi(), None)
    }

    /// Whether standard error may use colours.
    fn ansi(&self) -> bool {
        terminal::styled_stderr(self.out.color()).current_choice() != ColorChoice::Never
    }
}

/// Runs the command line `args`, whose first element is the program name.
pub(crate) fn run(args: Vec<OsString>) -> ExitCode {
    let commands = table::all();
    let named = commands.iter().filter(|it| args.iter().any(|arg| it.is_named(arg)));
    let mut command = definition(named);
    // Usage errors occur before the flags are parsed, so detect `--json` by hand.
    let json = args.iter().take_while(|arg| *arg != "--").any(|arg| arg == "--json");
    if let Err(failure) = variables::check(&command) {
        failure.report(json, ColorChoice::Never);
        return failure.exit_code();
    }
    let parse = |command: &mut clap::Command| {
        let matches = command.try_get_matches_from_mut(&args)?;
        let (name, own) = matches.subcommand().expect("a command is required");
        let found = commands.iter().find(|it| it.is_named(name.as_ref()));
        let invocation = found.expect("the table has defined it").parse(own)?;
        Ok((Cli::from_arg_matches(&matches)?, invocation, matches))
    };
    // Only a failure shows the help, or suggests another command.
    let parsed = parse(&mut command).or_else(|_: clap::Error| {
        command = self::command();
        parse(&mut command)
    });
    let (cli, invocation, matches) = match parsed {
        Ok(parsed) => parsed,
        Err(error) => return refuse_usage(&error, guesses::hint(&command, &args, &error), json),
    };
    let color = match cli.global.color {
        Color::Always => ColorChoice::Always,
        Color::Auto => ColorChoice::Auto,
        Color::Never => ColorChoice::Never,
    };
    let json = cli.global.json;
    let out = Output::new(json, color);
    let context = Context { out, log: cli.global.log, matches };
    let result = invocation(&context);
    logging::finish();
    match result.map_err(Failure::concluded) {
        Ok(()) => Exit::Done.into(),
        Err(failure) => {
            failure.report(json, color);
            failure.exit_code()
        }
    }
}

/// Returns the command-line definition with its help.
fn command() -> clap::Command {
    help::lay_out(definition(table::all().iter()))
}

/// Returns the definition of these commands, with the settings common to all arguments applied.
fn definition<'a>(commands: impl Iterator<Item = &'a table::Command>) -> clap::Command {
    fn adapt(command: clap::Command) -> clap::Command {
        let command = command.mut_args(|arg| {
            let duration = arg.get_value_names().is_some_and(|names| names == ["DURATION"]);
            // Hide environment values, so that help is the same everywhere. Parse `-1s` as an
            // invalid duration rather than an unknown flag. Ignore case in values
            // (`--sync Always`).
            let takes_value = arg.get_action().takes_values();
            let hyphen = duration || arg.is_allow_hyphen_values_set();
            arg.hide_env_values(true).allow_hyphen_values(hyphen).ignore_case(takes_value)
        });
        command.mut_subcommands(adapt)
    }
    adapt(Cli::command().subcommands(commands.map(table::Command::define)))
}

/// Reports a clap error. Help and version go to standard output and succeed; anything else is a
/// usage error.
fn refuse_usage(error: &clap::Error, hint: Option<String>, json: bool) -> ExitCode {
    if let Some(hint) = hint {
        let message = usage_message(&error.to_string());
        Failure::new(Exit::Usage, message).next(hint).report(json, ColorChoice::Never);
    } else if json && error.use_stderr() {
        let text = error.to_string();
        let message = usage_message(&text);
        Failure::new(Exit::Usage, message).report(true, ColorChoice::Never);
    } else {
        // Ignore a closed output.
        let _ignored = error.print();
    }
    if error.use_stderr() { Exit::Usage.into() } else { Exit::Done.into() }
}

/// Extracts a one-line error from clap's message, without the usage hints that follow it.
fn usage_message(text: &str) -> String {
    // Without a subcommand, clap prints the full help and no error line.
    let Some(text) = text.strip_prefix("error: ") else {
        return "a subcommand is required".to_owned();
    };
    let lines = text.lines().map(str::trim).take_while(|line| !line.is_empty());
    lines.collect::<Vec<_>>().join(" ")
}

/// Parses a timeout. Zero is rejected because nothing could succeed within it.
fn period_above_zero(text: &str) -> Result<Period, String> {
    match Period::read(text)? {
        Period(Duration::ZERO) => Err("must be longer than 0".to_owned()),
        period => Ok(period),
    }
}
