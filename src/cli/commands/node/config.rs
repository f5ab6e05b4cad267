//! `zmesh config`: inspects a configuration without starting a node. Also loads the [`Config`] for
//! every command that needs one.

use std::path::PathBuf;

use zmesh::config::{
    BackupSettings, Config, CpuSettings, MemorySettings, PortsSettings, Settings, Size, Written,
};

use super::enrollment::{Enrollment, JoinArgs};
use crate::cli::Context;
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
    #[command(flatten)]
    memory: MemorySettings,
    #[command(flatten)]
    cpu: CpuSettings,
    #[command(flatten)]
    ports: PortsSettings,
    #[command(flatten)]
    backup: BackupSettings,
}

impl ConfigArgs {
    /// Merges the sources and validates the result, including the data directory and the log
    /// filter.
    pub(crate) fn resolve(&self, context: &Context) -> Result<Config, Failure> {
        self.resolve_enrolled(false, context).map(|(config, _)| config)
    }

    /// Like [`resolve`](Self::resolve), and also returns how the node gets into its cluster, unless
    /// it relies on allow-lists. `is_founder` means that it creates the cluster.
    pub(crate) fn resolve_enrolled(
        &self,
        is_founder: bool,
        context: &Context,
    ) -> Result<(Config, Option<Enrollment>), Failure> {
        let mut settings = self.settings.clone();
        settings.log = context.log.clone();
        let written = Written::from_args(settings, context.command_matches());
        let written = written.with_memory(self.memory.clone()).with_ports(self.ports.clone());
        let written = written.with_backup(self.backup.clone()).with_cpu(self.cpu.clone());
        let mut written = match &self.config {
            Some(path) => written.or(Written::read(path)?),
            None => written,
        };
        let matches = context.command_matches();
        let enrollment = self.join.complete(written.settings_mut(), is_founder, matches)?;
        let config = written.resolve()?;
        config.check_disk()?;
        logging::check(&config.log.level)?;
        Ok((config, enrollment))
    }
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
    match command {
        Command::Check(args) => check(&args.resolve(context)?, context),
        Command::Print(args) => {
            let config = args.resolve(context)?;
            if context.out.is_json() {
                context.out.json(&config.to_json())
            } else {
                context.out.text(&config.to_toml())
            }
        }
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
