//! The flags that set the options and the backoff of a consumer group.

use bytes::Bytes;
use zmesh::config::Period;
use zmesh::log::groups::{Backoff, Group, GroupError, GroupOptions, GroupPolicy};
use zmesh::log::{Error, Refusal};
use zmesh_client::internals::*;
use zmesh_client::log::request;
use zmesh_commands::log::ValidName;
use zmesh_commands::log::consumers::PENDING_MAX;
use zmesh_commands::log::subjects::{GroupDefinition, GroupStart, GroupVerdict};
use zmesh_commands::log::table::{DefineGroup, ListFiltered};

use super::out_of_limits;
use crate::cli::output::failure::Failure;

/// A flag that is not given has its default in a new consumer group, and otherwise changes nothing.
#[derive(Debug, clap::Args)]
pub(super) struct GroupOptionArgs {
    /// Time a consumer has to acknowledge a record before it is redelivered [default: 30s].
    #[arg(long, value_name = "DURATION")]
    ack_timeout: Option<Period>,
    /// Inactivity after which a consumer is considered dead [default: 15s].
    #[arg(long, value_name = "DURATION")]
    session_timeout: Option<Period>,
    /// Maximum deliveries of a record before it becomes a dead letter [default: 5].
    #[arg(long, value_name = "N")]
    tries_max: Option<u32>,
    /// Maximum records in flight; at 1, a record that awaits a retry counts too [default: 4096].
    #[arg(long, value_name = "N")]
    pending_max: Option<u32>,
    /// Maximum in-flight records per consumer [default: 256].
    #[arg(long, value_name = "N")]
    member_pending_max: Option<u32>,
    /// With --pending-max 1, the number of dead letters above which delivery stops [default: 4096].
    #[arg(long, value_name = "N")]
    dead_max: Option<u32>,
    /// Delay before the first retry of a failed delivery [default: 1s].
    #[arg(long, value_name = "DURATION")]
    backoff: Option<Period>,
    /// Growth of the delay with each attempt [default: 2].
    #[arg(long, value_name = "FACTOR")]
    backoff_factor: Option<f64>,
    /// Longest delay [default: 1min, or --backoff if that is longer].
    #[arg(long, value_name = "DURATION")]
    backoff_max: Option<Period>,
    /// Largest fraction by which a delay is lengthened [default: 0.2].
    #[arg(long, value_name = "FRACTION")]
    backoff_jitter: Option<f64>,
}

impl GroupOptionArgs {
    /// Applies the flags to `base`.
    pub(super) fn options(&self, base: GroupOptions) -> Result<GroupOptions, Failure> {
        let counts = format!("1 to {PENDING_MAX}");
        let valid = GroupOptions::default();
        let limits = [
            (
                "--ack-timeout",
                "1s to 24h",
                self.ack_timeout.map(|it| GroupOptions { ack_timeout: it.0, ..valid }),
            ),
            (
                "--session-timeout",
                "1s to 24h",
                self.session_timeout.map(|it| GroupOptions { session_timeout: it.0, ..valid }),
            ),
            (
                "--tries-max",
                "1 or more",
                self.tries_max.map(|it| GroupOptions { tries_max: it, ..valid }),
            ),
            (
                "--pending-max",
                &counts,
                self.pending_max.map(|it| GroupOptions { pending_max: it, ..valid }),
            ),
            (
                "--member-pending-max",
                &counts,
                self.member_pending_max.map(|it| GroupOptions { member_pending_max: it, ..valid }),
            ),
            (
                "--dead-max",
                "0 to 65536",
                self.dead_max.map(|it| GroupOptions { dead_max: it, ..valid }),
            ),
        ];
        for (option, limit, candidate) in limits {
            if candidate.is_some_and(|options| options.check().is_err()) {
                return Err(out_of_limits(option, limit));
            }
        }
        Ok(GroupOptions {
            ack_timeout: self.ack_timeout.map_or(base.ack_timeout, |period| period.0),
            session_timeout: self.session_timeout.map_or(base.session_timeout, |period| period.0),
            tries_max: self.tries_max.unwrap_or(base.tries_max),
            pending_max: self.pending_max.unwrap_or(base.pending_max),
            member_pending_max: self.member_pending_max.unwrap_or(base.member_pending_max),
            dead_max: self.dead_max.unwrap_or(base.dead_max),
        })
    }

    /// Applies the flags to the backoff of `policy`.
    pub(super) fn policy(&self, policy: GroupPolicy) -> Result<GroupPolicy, Failure> {
        let checked = |backoff: Backoff, option, limit| match policy.backoff(backoff).check() {
            Ok(()) => Ok(backoff),
            Err(_) => Err(out_of_limits(option, limit)),
        };
        let mut backoff = self.backoff.map_or(policy.backoff, |it| policy.backoff.initial(it.0));
        backoff = checked(backoff, "--backoff", "0s to 24h")?;
        if let Some(factor) = self.backoff_factor {
            backoff = checked(backoff.factor(factor), "--backoff-factor", "1 to 1000")?;
        }
        if let Some(maximum) = self.backoff_max {
            backoff = checked(backoff.maximum(maximum.0), "--backoff-max", "--backoff to 24h")?;
        }
        if let Some(jitter) = self.backoff_jitter {
            backoff = checked(backoff.jitter(jitter), "--backoff-jitter", "0 to 1")?;
        }
        Ok(policy.backoff(backoff))
    }
}

/// Like [`Group::configure`], but can keep a pending limit above [`PENDING_MAX`]. JetStream sets
/// such limits, and only the definition of a consumer group can carry them.
pub(super) async fn replace(
    group: &Group,
    options: GroupOptions,
    policy: GroupPolicy,
) -> Result<(), GroupError> {
    if options.pending_max <= PENDING_MAX {
        return group.configure(options, policy).await;
    }
    Ok(redefine(group, options, policy).await?)
}

async fn redefine(group: &Group, options: GroupOptions, policy: GroupPolicy) -> Result<(), Error> {
    let topic: ValidName = group.topic().name_bytes().try_into()?;
    let client = group.topic().client().await?;
    let name = Bytes::from(group.name().to_owned());
    let query = ListFiltered { topic: topic.clone(), from: name.clone().try_into()?, limit: 1 };
    let found = request::query(&client, query).await?.pop().filter(|it| it.name == group.name());
    let old = found.ok_or(Refusal::OptionsChanged)?.definition;
    let command = DefineGroup {
        topic,
        group: name.try_into()?,
        start: GroupStart::End,
        definition: GroupDefinition { options, policy, terms: old.terms.clone() }.into(),
        replaces: Some(old.into()),
    };
    match request::command(&client, command).await? {
        GroupVerdict::Defined(_) => Ok(()),
        GroupVerdict::Changed | GroupVerdict::Overlaps | GroupVerdict::TooMany => {
            Err(Refusal::OptionsChanged.into())
        }
    }
}
