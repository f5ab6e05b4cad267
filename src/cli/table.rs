//! The table of all commands.
//!
//! Defining the arguments of all commands takes longer than most of them run. So each command is
//! defined separately, and only if the command line may name it.

use std::ffi::OsStr;
use std::pin::Pin;

use clap::{ArgMatches, FromArgMatches};

use super::Context;
use super::commands::copies::{backup, dump, import, mirror, restore};
use super::commands::data::log::mistyped::with_topic_hint;
use super::commands::data::{doc, job, kv, lock, log};
use super::commands::development::{bench, cluster, demo};
use super::commands::messaging::{call, publish, request, subscribe, tick};
use super::commands::node::{config, init, serve};
use super::commands::operations::{member, peers, status};
use super::commands::recovery::{check, recover, repair};
use super::commands::security::{access, key, token};
use super::commands::{completions, version};
use super::output::failure::{Exit, Failure};

/// Returns all commands.
pub(super) fn all() -> Vec<Command> {
    [messaging(), data(), operations(), recovery(), tools()].into_iter().flatten().collect()
}

fn messaging() -> Vec<Command> {
    vec![
        Command::single(
            "call",
            "Call whichever node serves a subject, and print the reply",
            |args, context| wait(call::run(args, context)),
        ),
        Command::single(
            "request",
            "Send a request to a chosen node, and print the reply",
            |args, context| wait(request::run(args, context)),
        ),
        Command::single("tick", "Send a one-way message", |args, context| {
            wait(tick::run(args, context))
        }),
        Command::single(
            "publish",
            "Publish a message to all subscribers of its subject",
            |args, context| wait(publish::run(args, context)),
        ),
        Command::single(
            "subscribe",
            "Subscribe to a subject pattern and print its messages",
            |args, context| wait(subscribe::run(args, context)),
        ),
    ]
}

fn data() -> Vec<Command> {
    vec![
        Command::group(
            "kv",
            "Set, get, list and watch keys in the replicated store",
            |command, context| wait(kv::run(command, context)),
        ),
        Command::group("doc", "Read, edit and watch shared JSON documents", |command, context| {
            wait(doc::run(command, context))
        })
        .with(|it| it.visible_alias("document")),
        Command::single(
            "lock",
            "Run a command under a lock, and terminate it if the lock is lost",
            |args, context| wait(lock::run(args, context)),
        ),
        Command::single(
            "lock-watchdog",
            "Supervise the command of `zmesh lock` (internal)",
            |args: &lock::WatchdogArgs, _| wait(lock::watch(args)),
        )
        .with(|it| it.hide(true)),
        Command::group(
            "log",
            "Append to, read and manage topics and their consumer groups",
            |command, context| wait(with_topic_hint(log::run(command, context), context)),
        ),
        Command::group(
            "job",
            "Enqueue, list, show, cancel and requeue background jobs",
            |command, context| wait(with_topic_hint(job::run(command, context), context)),
        )
        .with(|it| it.alias("jobs")),
    ]
}

fn operations() -> Vec<Command> {
    vec![
        Command::single("serve", "Run a node", |args, context| {
            wait(serve::run(args, None, context))
        })
        .with_own_log(),
        Command::single(
            "init",
            "Create a secure cluster, and print a token with which others join",
            |args, context| wait(init::run(args, context)),
        )
        .with_own_log(),
        Command::group("config", "Validate or print a configuration", config::run),
        Command::single(
            "status",
            "Show the role, lag, peers and warnings of a node",
            |args, context| wait(status::run(args, context)),
        ),
        Command::single("peers", "List the peers of a node", |args, context| {
            wait(peers::run(args, context))
        }),
        Command::group(
            "member",
            "List, add, promote, remove and replace cluster members",
            |command, context| wait(member::run(command, context)),
        ),
        Command::group("token", "Create, list and revoke join tokens", |command, context| {
            wait(token::run(command, context))
        }),
        Command::group(
            "access",
            "Manage identities, permissions and quotas",
            |command, context| wait(access::run(command, context)),
        ),
        Command::group("key", "Generate keys and manage the allow-list", key::run),
    ]
}

fn recovery() -> Vec<Command> {
    vec![
        Command::group(
            "backup",
            "List the scheduled backups, or take one now",
            |command, context| wait(backup::run(command, context)),
        ),
        Command::single(
            "dump",
            "Export the cluster's keys and topics to a text file",
            |args, context| wait(dump::run(args, context)),
        ),
        Command::single(
            "restore",
            "Import a dump or a scheduled backup into a cluster",
            |args, context| wait(restore::run(args, context)),
        ),
        Command::single(
            "mirror",
            "Keep a standby copy of another cluster, or of a topic or keys",
            |args, context| wait(mirror::run(args, context)),
        ),
        Command::single(
            "import",
            "Copy the keys of a running Redis or Valkey, and verify them",
            import::run,
        ),
        Command::single(
            "check",
            "Verify a data directory, or compare the running replicas",
            |args, context| wait(check::run(args, context)),
        ),
        Command::single(
            "repair",
            "Plan the repair of a data directory; repair it with --apply",
            repair::run,
        ),
        Command::single(
            "recover",
            "Rebuild a cluster from one member after the loss of a majority",
            recover::run,
        ),
    ]
}

fn tools() -> Vec<Command> {
    vec![
        Command::single(
            "demo",
            "Start three nodes, kill the leader, and count lost writes",
            |args, context| wait(demo::run(args, context)),
        ),
        Command::group("cluster", "Manage a local development cluster", |command, context| {
            wait(cluster::run(command, context))
        }),
        Command::single(
            "bench",
            "Measure latency, throughput, CPU time and memory",
            |args, context| wait(bench::run(args, context)),
        ),
        Command::single("completions", "Print a shell completion script", completions::run),
        Command::single(
            "version",
            "Print the versions of zmesh and its libraries",
            |_: &version::Args, context| version::run(context),
        ),
    ]
}

/// A command of the first level.
pub(super) struct Command {
    /// Its name and aliases, without arguments.
    head: clap::Command,
    about: &'static str,
    add_arguments: fn(clap::Command) -> clap::Command,
    /// A node sets up log output from its configuration.
    has_own_log: bool,
    parse: Box<Parse>,
}

/// A command with its parsed arguments.
pub(super) type Invocation = Box<dyn FnOnce(&Context) -> Result<(), Failure>>;

type Parse = dyn Fn(&ArgMatches) -> Result<Invocation, clap::Error>;
type Run<A> = fn(&A, &Context) -> Result<(), Failure>;

impl Command {
    fn single<A: clap::Args + 'static>(
        name: &'static str,
        about: &'static str,
        run: Run<A>,
    ) -> Self {
        Self::new(clap::Command::new(name), about, A::augment_args, run)
    }

    fn group<C: clap::Subcommand + 'static>(
        name: &'static str,
        about: &'static str,
        run: Run<C>,
    ) -> Self {
        let head = clap::Command::new(name).subcommand_required(true).arg_required_else_help(true);
        Self::new(head, about, C::augment_subcommands, run)
    }

    fn new<A: FromArgMatches + 'static>(
        head: clap::Command,
        about: &'static str,
        add_arguments: fn(clap::Command) -> clap::Command,
        run: Run<A>,
    ) -> Self {
        let parse = move |matches: &ArgMatches| -> Result<Invocation, clap::Error> {
            let args = A::from_arg_matches(matches)?;
            Ok(Box::new(move |context| run(&args, context)))
        };
        Self { head, about, add_arguments, has_own_log: false, parse: Box::new(parse) }
    }

    fn with(self, change: fn(clap::Command) -> clap::Command) -> Self {
        Self { head: change(self.head), ..self }
    }

    fn with_own_log(self) -> Self {
        Self { has_own_log: true, ..self }
    }

    /// Whether a word is its name or an alias.
    pub(super) fn is_named(&self, word: &OsStr) -> bool {
        word == self.head.get_name() || self.head.get_all_aliases().any(|alias| word == alias)
    }

    /// Returns its definition with all arguments.
    pub(super) fn define(&self) -> clap::Command {
        (self.add_arguments)(self.head.clone()).about(self.about).long_about(None)
    }

    /// Reads the matches of its definition.
    pub(super) fn parse(&self, matches: &ArgMatches) -> Result<Invocation, clap::Error> {
        let run = (self.parse)(matches)?;
        if self.has_own_log {
            return Ok(run);
        }
        Ok(Box::new(|context| context.start_log().and_then(|()| run(context))))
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
