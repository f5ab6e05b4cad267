//! The command line: the command definitions and the runtime that every command runs in.
//!
//! Each command has one file in [`commands`], with its arguments and a `run` function. It prints
//! through [`Output`], fails with a [`Failure`], and never exits the process itself. The other
//! modules support the commands.

use std::ffi::OsString;
use std::pin::Pin;
use std::process::ExitCode;
use std::time::Duration;

use anstream::ColorChoice;
use clap::{ArgMatches, CommandFactory, FromArgMatches};
use zmesh::config::{LogFormat, LogSettings, Period};

use arguments::{guesses, help, variables};
use commands::copies::{backup, dump, import, mirror, restore};
use commands::data::log::mistyped::with_topic_hint;
use commands::data::{doc, job, kv, lock, log};
use commands::development::{bench, cluster, demo};
use commands::messaging::{call, publish, request, subscribe, tick};
use commands::node::{config, init, serve};
use commands::operations::{member, peers, status};
use commands::recovery::{check, recover, repair};
use commands::security::{access, key, token};
use commands::{completions, version};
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

/// A ZeroMQ mesh for services: messaging without a broker, a store, a log and jobs.
#[derive(Debug, clap::Parser)]
#[command(name = "zmesh", version, arg_required_else_help = true, disable_help_subcommand = true)]
struct Cli {
    #[command(flatten)]
    global: Global,
    #[command(subcommand)]
    command: Command,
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

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Run a node.
    Serve(serve::Args),
    /// Create a secure cluster, and print a token with which others join.
    Init(init::Args),
    /// Create, list and revoke join tokens.
    #[command(subcommand)]
    Token(token::Command),
    /// Start three nodes, kill the leader, and count lost writes.
    Demo(demo::Args),
    /// Measure latency, throughput, CPU time and memory.
    Bench(bench::Args),
    /// Manage a local development cluster.
    #[command(subcommand)]
    Cluster(cluster::Command),
    /// Set, get, list and watch keys in the replicated store.
    #[command(subcommand)]
    Kv(kv::Command),
    /// Read, edit and watch shared JSON documents.
    #[command(subcommand, visible_alias = "document")]
    Doc(doc::Command),
    /// Run a command under a lock, and terminate it if the lock is lost.
    Lock(lock::Args),
    /// Supervise the command of `zmesh lock` (internal).
    #[command(hide = true)]
    LockWatchdog(lock::WatchdogArgs),
    /// List, add, promote, remove and replace cluster members.
    #[command(subcommand)]
    Member(member::Command),
    /// Enqueue, list, show, cancel and requeue background jobs.
    #[command(subcommand, alias = "jobs")]
    Job(job::Command),
    /// Append to, read and manage topics and their consumer groups.
    #[command(subcommand)]
    Log(log::Command),
    /// Keep a standby copy of another cluster, or of a topic or keys.
    Mirror(mirror::Args),
    /// Generate keys and manage the allow-list.
    #[command(subcommand)]
    Key(key::Command),
    /// Manage identities, permissions and quotas.
    #[command(subcommand)]
    Access(access::Command),
    /// Call whichever node serves a subject, and print the reply.
    Call(call::Args),
    /// Send a request to a chosen node, and print the reply.
    Request(request::Args),
    /// Send a one-way message.
    Tick(tick::Args),
    /// Publish a message to all subscribers of its subject.
    Publish(publish::Args),
    /// Subscribe to a subject pattern and print its messages.
    Subscribe(subscribe::Args),
    /// List the peers of a node.
    Peers(peers::Args),
    /// Show the role, lag, peers and warnings of a node.
    Status(status::Args),
    /// Verify a data directory, or compare the running replicas.
    Check(check::Args),
    /// Plan the repair of a data directory; repair it with --apply.
    Repair(repair::Args),
    /// Rebuild a cluster from one member after the loss of a majority.
    Recover(recover::Args),
    /// Export the cluster's keys and topics to a text file.
    Dump(dump::Args),
    /// Import a dump or a scheduled backup into a cluster.
    Restore(restore::Args),
    /// Copy the keys of a running Redis or Valkey, and verify them.
    Import(import::Args),
    /// List the scheduled backups, or take one now.
    #[command(subcommand)]
    Backup(backup::Command),
    /// Validate or print a configuration.
    #[command(subcommand)]
    Config(config::Command),
    /// Print a shell completion script.
    Completions(completions::Args),
    /// Print the versions of zmesh and its libraries.
    Version,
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
    let mut command = definition();
    // Usage errors occur before the flags are parsed, so detect `--json` by hand.
    let json = args.iter().take_while(|arg| *arg != "--").any(|arg| arg == "--json");
    if let Err(failure) = variables::check(&command) {
        failure.report(json, ColorChoice::Never);
        return failure.exit_code();
    }
    let parse = |command: &mut clap::Command| {
        let matches = command.try_get_matches_from_mut(&args)?;
        Ok((Cli::from_arg_matches(&matches)?, matches))
    };
    // Laying out the help takes longer than most commands, and only a failure shows it.
    let parsed = parse(&mut command).or_else(|_: clap::Error| {
        command = self::command();
        parse(&mut command)
    });
    let (cli, matches) = match parsed {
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
    let result = dispatch(&cli.command, &context);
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
    help::lay_out(definition())
}

/// Returns the command-line definition, with the settings common to all arguments applied.
fn definition() -> clap::Command {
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
    adapt(Cli::command())
}

fn dispatch(command: &Command, context: &Context) -> Result<(), Failure> {
    match command {
        // A node sets up log output from its configuration.
        Command::Init(_) | Command::Serve(_) => {}
        Command::Access(_)
        | Command::Bench(_)
        | Command::Check(_)
        | Command::Cluster(_)
        | Command::Completions(_)
        | Command::Config(_)
        | Command::Demo(_)
        | Command::Doc(_)
        | Command::Key(_)
        | Command::Dump(_)
        | Command::Import(_)
        | Command::Job(_)
        | Command::Kv(_)
        | Command::Lock(_)
        | Command::LockWatchdog(_)
        | Command::Log(_)
        | Command::Member(_)
        | Command::Mirror(_)
        | Command::Peers(_)
        | Command::Publish(_)
        | Command::Recover(_)
        | Command::Repair(_)
        | Command::Call(_)
        | Command::Request(_)
        | Command::Restore(_)
        | Command::Backup(_)
        | Command::Status(_)
        | Command::Subscribe(_)
        | Command::Tick(_)
        | Command::Token(_)
        | Command::Version => context.start_log()?,
    }
    match command {
        Command::Access(command) => wait(access::run(command, context)),
        Command::Bench(args) => wait(bench::run(args, context)),
        Command::Check(args) => wait(check::run(args, context)),
        Command::Cluster(command) => wait(cluster::run(command, context)),
        Command::Completions(args) => completions::run(args, context),
        Command::Config(command) => config::run(command, context),
        Command::Demo(args) => wait(demo::run(args, context)),
        Command::Doc(command) => wait(doc::run(command, context)),
        Command::Import(args) => import::run(args, context),
        Command::Init(args) => wait(init::run(args, context)),
        Command::Job(command) => wait(with_topic_hint(job::run(command, context), context)),
        Command::Key(command) => key::run(command, context),
        Command::Kv(command) => wait(kv::run(command, context)),
        Command::Lock(args) => wait(lock::run(args, context)),
        Command::LockWatchdog(args) => wait(lock::watch(args)),
        Command::Log(command) => wait(with_topic_hint(log::run(command, context), context)),
        Command::Member(command) => wait(member::run(command, context)),
        Command::Mirror(args) => wait(mirror::run(args, context)),
        Command::Peers(args) => wait(peers::run(args, context)),
        Command::Dump(args) => wait(dump::run(args, context)),
        Command::Restore(args) => wait(restore::run(args, context)),
        Command::Backup(command) => wait(backup::run(command, context)),
        Command::Publish(args) => wait(publish::run(args, context)),
        Command::Recover(args) => recover::run(args, context),
        Command::Repair(args) => repair::run(args, context),
        Command::Call(args) => wait(call::run(args, context)),
        Command::Request(args) => wait(request::run(args, context)),
        Command::Serve(args) => wait(serve::run(args, None, context)),
        Command::Status(args) => wait(status::run(args, context)),
        Command::Subscribe(args) => wait(subscribe::run(args, context)),
        Command::Tick(args) => wait(tick::run(args, context)),
        Command::Token(command) => wait(token::run(command, context)),
        Command::Version => version::run(context),
    }
}

/// Runs a command on a current-thread runtime.
fn wait(command: impl Future<Output = Result<(), Failure>>) -> Result<(), Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    match runtime {
        // Box the future, or the runtime's loop is monomorphized for each command.
        Ok(runtime) => runtime.block_on::<Pin<Box<dyn Future<Output = _>>>>(Box::pin(command)),
        Err(error) => {
            let message = format!("cannot start the runtime: {error}");
            Err(Failure::new(Exit::Refused, message).next("raise the open file limit"))
        }
    }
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
