//! `zmesh config`: inspects a configuration without starting a node. Also loads the [`Config`] for
//! every command that needs one.

use std::path::PathBuf;

use zmesh::config::{Config, Settings, Size, Written};
use zmesh::serve::{PreparedServer, Server, ServerBuilder};

use crate::cli::Context;
use crate::cli::connect::secrets::{SecretArgs, TokenArgs};
use crate::cli::output::failure::Failure;
use crate::cli::output::logging;

/// The sources of a configuration: a file, the environment and flags.
#[derive(Debug, clap::Args)]
pub(crate) struct ConfigArgs {
    /// Configuration file in TOML; environment variables and flags override it.
    #[arg(long, env = "ZMESH_CONFIG", value_name = "FILE")]
    config: Option<PathBuf>,
    #[command(flatten)]
    join: JoinArgs,
    #[command(flatten)]
    settings: Settings,
}

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Joining")]
struct JoinArgs {
    #[command(flatten)]
    token: TokenArgs,
    #[command(flatten)]
    secret: SecretArgs,
}

impl ConfigArgs {
    /// Merges the sources, and adds the node's way into its cluster.
    pub(super) fn builder(&self, context: &Context) -> Result<ServerBuilder, Failure> {
        let mut settings = self.settings.clone();
        settings.log = context.log.clone();
        let written = Written::from_args(settings, context.command_matches());
        let builder = Server::builder(match &self.config {
            Some(path) => written.or(Written::read(path)?),
            None => written,
        });
        let builder = self.join.secret.add_to(builder)?;
        Ok(self.join.token.add_to(builder, context.command_matches()))
    }
}

/// Validates the configuration, including the data directory and the log filter.
pub(super) fn prepare(builder: ServerBuilder) -> Result<PreparedServer, Failure> {
    let prepared = builder.prepare()?;
    logging::check(&prepared.config().log.level)?;
    Ok(prepared)
}

/// Subcommands of `zmesh config`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Validate the configuration and show how much memory its queues can use.
    Check(ConfigArgs),
    /// Print every effective value and its origin, as a valid configuration file.
    Print(ConfigArgs),
}

/// Runs `zmesh config`.
pub(crate) fn run(command: &Command, context: &Context) -> Result<(), Failure> {
    let (Command::Check(args) | Command::Print(args)) = command;
    let prepared = prepare(args.builder(context)?)?;
    let config = prepared.config();
    match command {
        Command::Check(_) => check(config, context),
        Command::Print(_) if context.out.is_json() => context.out.json(&config.to_json()),
        Command::Print(_) => context.out.text(&config.to_toml()),
    }
}

fn check(config: &Config, context: &Context) -> Result<(), Failure> {
    let queues = config.limits.queue_bytes_total_max();
    if context.out.is_json() {
        return context.out.json(&serde_json::json!({
            "ok": true,
            "queue_bytes_total_max": queues,
            "warnings": config.warnings,
        }));
    }
    context.out.text(&format!(
        "ok: queues hold at most {} ({} to and from each of {} peers)",
        Size(queues),
        Size(config.limits.queue_bytes_max),
        config.limits.peers_max,
    ))?;
    config.warnings.iter().try_for_each(|warning| context.out.text(&format!("warning: {warning}")))
}
