//! `zmesh backup`: lists the scheduled backups in a target, or asks a member to take one. Also
//! finds the backup for `zmesh restore`, and describes the backups for `zmesh status`.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use serde::Serialize;
use uuid::Uuid;
use zmesh::__private::open_backup_target;
use zmesh::Effect;
use zmesh::config::{BackupSettings, Period};
use zmesh::kv::Kv;
use zmesh_base::Wall;
use zmesh_copies::backup::{
    self, Backup, BackupListing, BackupName, BackupPhase, BackupState, BackupTarget, RestoreChoice,
};
use zmesh_node::status::Status;

use super::dump::{QUORUM, QUORUM_TIMEOUT, with_deadline};
use crate::cli::connect::client::Client;
use crate::cli::output::TableRow;
use crate::cli::output::failure::{Exit, Failure};
use crate::cli::{Connect, Context, period_above_zero};

/// Subcommands of `zmesh backup`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// List the verified backups in a target, oldest first. Needs no running cluster.
    List(ListArgs),
    /// Make a member take a backup, and wait until it is verified. If it fails, the next one tries.
    Now(Box<NowArgs>),
}

/// Arguments of `zmesh backup list`.
#[derive(Debug, clap::Args)]
pub(crate) struct ListArgs {
    /// A directory, or s3://BUCKET/PREFIX with credentials in the AWS_* variables.
    // The error of a value parser would repeat a URL with credentials.
    #[arg(env = "ZMESH_BACKUP_TARGET")]
    target: String,
    /// Timeout for each request to S3.
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = period_above_zero)]
    timeout: Period,
}

/// Arguments of `zmesh backup now`.
#[derive(Debug, clap::Args)]
#[command(mut_arg("timeout", |arg| arg.default_value("1h")))]
pub(crate) struct NowArgs {
    #[command(flatten)]
    connect: Connect,
}

/// Runs `zmesh backup`.
pub(crate) async fn run(command: &Command, context: &Context) -> Result<(), Failure> {
    let backups = match command {
        Command::List(args) => {
            let listing = list(&open_backup_target(&args.target, args.timeout.0)?, None)?;
            if listing.backups.is_empty()
                && let Some(name) = listing.rival(None)
            {
                return Err(unreadable(name));
            }
            listing.backups
        }
        Command::Now(args) => {
            let client = Client::connect(&args.connect).await?;
            let taken = now(&client).await;
            client.close().await;
            vec![taken?]
        }
    };
    context.out.table_or_json(&backups.iter().map(Row::of).collect::<Vec<_>>())
}

async fn now(client: &Client) -> Result<Backup, Failure> {
    client.settle().await;
    let members = Kv::new(&client.node).client().replicas();
    let members = members.into_iter().filter_map(|member| {
        let state = BackupState::of(&client.node.peer(member.as_str())?.labels)?;
        Some((state.error.is_some(), member))
    });
    let mut failure = Failure::new(Exit::Refused, "no reachable member has a backup target")
        .next("start the members with --backup-target, or run `zmesh dump FILE`");
    for (_, member) in BTreeSet::from_iter(members) {
        let request = backup::request(&client.node, &member, client.time_left());
        let reply = with_deadline(client, request).await;
        match reply.map_err(|failure| failure.after_changes(&format!("{member} continues")))? {
            Ok(reply) => {
                return serde_json::from_slice(&reply)
                    .map_err(|error| Failure::from_error(Exit::Unknown, &error));
            }
            Err(error) => {
                tracing::warn!(%member, %error, "this member has taken no backup");
                failure = error.into();
            }
        }
    }
    Err(failure)
}

fn list(target: &BackupTarget, name: Option<BackupName>) -> Result<BackupListing, Failure> {
    let failed = |error: io::Error| {
        Failure::new(Exit::Refused, format!("cannot read {}: {error}", target.location()))
    };
    target.backups(name).map_err(failed)
}

fn unreadable(name: BackupName) -> Failure {
    Failure::new(Exit::Refused, format!("the backup {name} is unreadable or incomplete"))
}

/// Returns the backup to restore from `target`: the named one, or else the newest.
pub(crate) async fn find(
    target: &str,
    name: Option<BackupName>,
    is_merge: bool,
    connect: &Connect,
) -> Result<(BackupTarget, Backup), Failure> {
    let target =
        open_backup_target(target, connect.timeout.0.min(BackupSettings::default().timeout().0))?;
    let location = target.location().to_string();
    let listing = list(&target, name)?;
    let mut choice = backup::choose(&listing.backups, None);
    // Only an empty cluster accepts a restore without --merge, so its own backups are not meant.
    if matches!(choice, RestoreChoice::Ambiguous(_)) && !is_merge {
        choice = backup::choose(&listing.backups, cluster_id(connect).await?);
    }
    let rival = match &choice {
        RestoreChoice::Ambiguous(_) => None,
        RestoreChoice::Newest(backup) => listing.rival(Some(backup)),
        RestoreChoice::Nothing => listing.rival(None),
    };
    if let Some(rival) = rival {
        let next =
            "repair its files, or choose another from `zmesh backup list` with --backup NAME";
        return Err(unreadable(rival).next(next));
    }
    match choice {
        RestoreChoice::Ambiguous(newest) => {
            let each = newest.iter().map(|Backup { name, keys, records, .. }| {
                format!("{name} ({keys} keys, {records} records)")
            });
            let each = each.collect::<Vec<_>>().join(", ");
            let message = format!("{location} has backups of several clusters; the newest: {each}");
            Err(Failure::new(Exit::Usage, message).next("choose one with --backup NAME"))
        }
        RestoreChoice::Newest(backup) => Ok((target, backup.clone())),
        RestoreChoice::Nothing => {
            let named = name.map(|name| format!(" {name}")).unwrap_or_default();
            Err(Failure::new(Exit::Refused, format!("{location} has no verified backup{named}"))
                .next(format!("zmesh backup list {location}")))
        }
    }
}

async fn cluster_id(connect: &Connect) -> Result<Option<Uuid>, Failure> {
    let client = Client::connect(connect).await?;
    let kv = Kv::new(&client.node).with_timeout(client.time_left().min(QUORUM_TIMEOUT));
    let cluster = kv.state().await.map(|_| kv.client().cluster());
    client.close().await;
    cluster.map_err(|error| Failure::from_code(error.code(), Effect::None, &error).next(QUORUM))
}

/// Returns the age of the newest backup, and the members that fail to take one.
pub(crate) fn remarks<'a>(statuses: impl Iterator<Item = &'a Status>) -> Vec<String> {
    let states = statuses.filter_map(|status| Some((status, BackupState::of(&status.labels)?)));
    let mut states: Vec<_> = states.collect();
    // The members of other sites have their own backups.
    let voters = |status: &Status| status.running().map(|running| running.voters.clone());
    states.sort_by_key(|(status, _)| voters(status));
    let mut remarks = Vec::new();
    let now_ms = Wall::system().unix_ms();
    for cluster in states.chunk_by(|(one, _), (other, _)| voters(one) == voters(other)) {
        let known = cluster.iter().filter(|(_, state)| state.phase != BackupPhase::Starting);
        if let Some((status, state)) = known.min_by_key(|(_, state)| Reverse(state.newest_ms)) {
            let is_only = cluster.len() == states.len();
            let of = if is_only { String::new() } else { format!(" of {}", status.node) };
            remarks.push(format!("backups{of}: {}", summary(state, now_ms)));
        }
    }
    for (Status { node, .. }, state) in &states {
        remarks.extend(
            (state.phase == BackupPhase::Running).then(|| format!("{node} is taking a backup")),
        );
        remarks.extend(state.error.iter().map(|error| format!("{node} fails to back up: {error}")));
    }
    remarks
}

fn summary(state: &BackupState, now_ms: u64) -> String {
    let interval = Period(Duration::from_millis(state.interval_ms));
    let Some(age) = state.age(now_ms) else {
        return format!("there is no verified backup; one is due every {interval}");
    };
    let overdue = if state.is_overdue(now_ms) { ", which is overdue" } else { "" };
    let age = Period(Duration::from_secs(age.as_secs()));
    format!("the newest is {age} old{overdue}; one is due every {interval}")
}

/// One backup in the table.
#[derive(Debug, Serialize)]
struct Row<'a> {
    #[serde(flatten)]
    backup: &'a Backup,
    /// The id of the cluster.
    cluster: Uuid,
    started: String,
}

impl<'a> Row<'a> {
    fn of(backup: &'a Backup) -> Self {
        let started = humantime::format_rfc3339_millis(backup.name.started()).to_string();
        Self { backup, cluster: backup.name.cluster, started }
    }
}

impl TableRow for Row<'_> {
    const COLUMNS: &'static [&'static str] =
        &["name", "member", "revision", "keys", "topics", "records", "bytes"];

    fn cells(&self) -> Vec<String> {
        let Backup { name, member, revision, bytes, keys, topics, records, .. } = self.backup;
        let counts = [revision, keys, topics, records, bytes].map(ToString::to_string);
        [name.to_string(), member.clone()].into_iter().chain(counts).collect()
    }
}
