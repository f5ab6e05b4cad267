//! Runs the scheduled backups of `zmesh serve`.

use std::convert::Infallible;

use zmesh::Node;
use zmesh::config::Config;
use zmesh::host::Host;
use zmesh_server::backup::{BackupOptions, BackupTarget, Backups};

use crate::cli::commands::copies::backup::open;
use crate::cli::output::failure::{Exit, Failure};

/// Checks the configured target without contacting it: its outage must not keep a member down.
pub(super) fn target(config: &Config) -> Result<Option<BackupTarget>, Failure> {
    let settings = config.backup();
    settings.target.as_deref().map(|target| open(target, settings.timeout().0)).transpose()
}

/// Returns a future that takes the backups until it is dropped.
pub(super) fn start(
    node: &Node,
    host: Option<&Host>,
    target: Option<BackupTarget>,
    config: &Config,
) -> Result<impl Future<Output = Infallible> + use<>, Failure> {
    let settings = config.backup();
    let options = BackupOptions {
        mesh: config.node.cluster.clone(),
        interval: settings.interval().0,
        keep: usize::try_from(settings.keep()).unwrap_or(usize::MAX),
        timeout: settings.timeout().0,
    };
    let backups = host.zip(target).map(|(host, target)| Backups::new(node, host, target, options));
    let backups =
        backups.transpose().map_err(|error| Failure::from_error(Exit::Refused, &error))?;
    Ok(async move {
        match backups {
            Some(backups) => backups.run().await,
            None => std::future::pending().await,
        }
    })
}
