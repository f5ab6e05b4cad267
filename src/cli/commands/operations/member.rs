//! `zmesh member`: manages the membership of the replicated services.
//!
//! A node is a member of either all services of its cluster or none, so each change is applied to
//! one service after another. Every change is idempotent: a command that stopped halfway is
//! completed by running it again.

use std::time::Duration;

use clap::parser::ValueSource;
use serde::Serialize;
use serde_json::json;
use zmesh::replica::{Admin, ClientError, Roster, RosterMember};
use zmesh::{Effect, ErrorCode, NodeId};
use zmesh_base::member::FollowerState;

use crate::cli::connect::client::Client;
use crate::cli::output::TableRow;
use crate::cli::output::failure::{Exit, Failure, note_change};
use crate::cli::output::progress::ProgressMeter;
use crate::cli::{Connect, Context};

/// Maximum lag, in entries, at which a member counts as caught up. Under load, the lag is never
/// zero.
const LAG_MAX: u64 = 1_000;
/// The polls within which a member must receive all that was committed before them, to count as
/// caught up. Entries may have any size, so their number is not enough.
const ROUND_POLLS: u32 = 5;
/// Interval between polls of a member's progress.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Time to wait for a new node to appear in the mesh, unless `--timeout` is given. The default of
/// that flag allows for catching up, which is too long to wait for a mistyped name.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(5);
/// The suggested next step when a command stopped halfway.
const AGAIN: &str = "see `zmesh member list`, and run the command again: completed steps are kept";

/// Subcommands of `zmesh member`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// List the members of every service and their replication progress.
    List(ListArgs),
    /// Add a node started with `serve --join` as a learner, and wait until it has caught up.
    Add(AddArgs),
    /// Promote a learner that has caught up to voter.
    Promote(NodeArgs),
    /// Remove a member permanently; its data directory cannot be reused.
    Remove(NodeArgs),
    /// Replace a member with a new node: add, catch up, promote, remove.
    Replace(ReplaceArgs),
    /// Transfer leadership to a voter.
    Transfer(TransferArgs),
}

/// Arguments of `zmesh member list`.
#[derive(Debug, clap::Args)]
pub(crate) struct ListArgs {
    #[command(flatten)]
    connect: Connect,
}

/// Arguments of `zmesh member add`.
#[derive(Debug, clap::Args)]
#[command(mut_arg("timeout", |arg| arg.default_value("10m")))]
pub(crate) struct AddArgs {
    /// Name of the node to add.
    node: NodeId,
    /// Promote the node to voter once it has caught up.
    #[arg(long)]
    promote: bool,
    #[command(flatten)]
    discovery: NewNodeWait,
    #[command(flatten)]
    connect: Connect,
}

/// Arguments of `zmesh member promote` and `remove`.
#[derive(Debug, clap::Args)]
#[command(mut_arg("timeout", |arg| arg.default_value("30s")))]
pub(crate) struct NodeArgs {
    /// Name of the member.
    node: NodeId,
    #[command(flatten)]
    connect: Connect,
}

/// Arguments of `zmesh member replace`.
#[derive(Debug, clap::Args)]
#[command(mut_arg("timeout", |arg| arg.default_value("10m")))]
pub(crate) struct ReplaceArgs {
    /// Member to remove; it need not be running.
    old: NodeId,
    /// Node that replaces it.
    new: NodeId,
    #[command(flatten)]
    discovery: NewNodeWait,
    #[command(flatten)]
    connect: Connect,
}

/// Arguments of `zmesh member transfer`.
#[derive(Debug, clap::Args)]
#[command(mut_arg("timeout", |arg| arg.default_value("30s")))]
pub(crate) struct TransferArgs {
    /// Voter to transfer leadership to.
    node: NodeId,
    /// Transfer only this service, such as `kv` [default: all].
    #[arg(long, value_name = "NAME")]
    service: Option<String>,
    #[command(flatten)]
    connect: Connect,
}

/// The limit on waiting for a new node, besides the command's timeout. This field must precede
/// [`Connect`], whose parser consumes `--timeout`.
#[derive(Clone, Copy, Debug)]
struct NewNodeWait(Duration);

impl clap::FromArgMatches for NewNodeWait {
    fn from_arg_matches(matches: &clap::ArgMatches) -> Result<Self, clap::Error> {
        let is_default = matches.value_source("timeout") == Some(ValueSource::DefaultValue);
        Ok(Self(if is_default { DISCOVERY_TIMEOUT } else { Duration::MAX }))
    }

    fn update_from_arg_matches(&mut self, matches: &clap::ArgMatches) -> Result<(), clap::Error> {
        Self::from_arg_matches(matches).map(|parsed| *self = parsed)
    }
}

impl clap::Args for NewNodeWait {
    fn augment_args(command: clap::Command) -> clap::Command {
        command
    }

    fn augment_args_for_update(command: clap::Command) -> clap::Command {
        command
    }
}

/// Runs `zmesh member`.
pub(crate) async fn run(command: &Command, context: &Context) -> Result<(), Failure> {
    let connect = match command {
        Command::Add(args) => &args.connect,
        Command::List(args) => &args.connect,
        Command::Promote(args) | Command::Remove(args) => &args.connect,
        Command::Replace(args) => &args.connect,
        Command::Transfer(args) => &args.connect,
    };
    let client = Client::connect(connect).await?;
    let done = match ServiceAdmins::find(&client, context).await {
        Ok(members) => members.run(command).await,
        Err(failure) => Err(failure),
    };
    client.close().await;
    done
}

/// Admin clients for the services of the mesh.
struct ServiceAdmins<'a> {
    client: &'a Client,
    context: &'a Context,
    services: Vec<Admin>,
}

/// One membership change.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum MembershipStep {
    Add,
    Promote,
    Remove,
    Transfer,
}

impl MembershipStep {
    /// Returns the member's state after this step.
    const fn result(self) -> &'static str {
        match self {
            Self::Add => "learner",
            Self::Promote => "voter",
            Self::Remove => "removed",
            Self::Transfer => "leader",
        }
    }

    const fn name(self) -> &'static str {
        match self {
            Self::Add => "add",
            Self::Promote => "promote",
            Self::Remove => "remove",
            Self::Transfer => "transfer to",
        }
    }
}

impl<'a> ServiceAdmins<'a> {
    /// Finds the services that run in the mesh.
    async fn find(client: &'a Client, context: &'a Context) -> Result<Self, Failure> {
        client.settle().await;
        let services = Admin::services(&client.node);
        if services.is_empty() {
            let message = "no node runs a replica of a formed cluster";
            return Err(Failure::coded(Exit::Unreachable, ErrorCode::NoReplica, message)
                .next("see `zmesh status --all`: a cluster forms when all of its members are up"));
        }
        let services = services.iter().map(|service| Admin::new(&client.node, service)).collect();
        Ok(Self { client, context, services })
    }

    async fn run(mut self, command: &Command) -> Result<(), Failure> {
        match command {
            Command::Add(args) => self.add(&args.node, args.promote, args.discovery).await,
            Command::List(_) => self.list().await,
            Command::Promote(args) => self.each(MembershipStep::Promote, &args.node).await,
            Command::Remove(args) => self.remove(&args.node).await,
            Command::Replace(args) => self.replace(args).await,
            Command::Transfer(args) => {
                if let Some(service) = &args.service {
                    self.services.retain(|admin| admin.service() == service);
                    if self.services.is_empty() {
                        let message = format!("no node runs a service called {service}");
                        return Err(Failure::new(Exit::Refused, message)
                            .next("see `zmesh member list` for the services"));
                    }
                }
                self.each(MembershipStep::Transfer, &args.node).await
            }
        }
    }

    async fn list(&self) -> Result<(), Failure> {
        let mut rows = Vec::new();
        for roster in self.rosters().await? {
            let leader = roster.leader.clone();
            rows.extend(roster.members.into_iter().map(|member| Row {
                service: roster.service.clone(),
                leads: leader.as_ref() == Some(&member.node),
                member,
            }));
        }
        self.context.out.table_or_json(&rows)
    }

    async fn add(&self, node: &NodeId, promote: bool, limit: NewNodeWait) -> Result<(), Failure> {
        self.wait_for_node(node, limit).await?;
        self.each(MembershipStep::Add, node).await?;
        self.catch_up(node).await?;
        if promote { self.each(MembershipStep::Promote, node).await } else { Ok(()) }
    }

    async fn remove(&self, node: &NodeId) -> Result<(), Failure> {
        let rosters = self.rosters().await?;
        if rosters.iter().all(|roster| roster.member(node).is_none()) {
            return Err(unknown(node));
        }
        // Its leader would refuse too, but only after the node has left the earlier services.
        let needs_it = |it: &&Roster| it.members.iter().all(|it| !it.voter || it.node == *node);
        if let Some(Roster { service, .. }) = rosters.iter().find(needs_it) {
            let message = format!("{node} is the only voter of {service}; nothing was changed");
            return Err(Failure::coded(Exit::Unreachable, ErrorCode::QuorumAtRisk, message)
                .next("add another voter first: zmesh member add NODE --promote"));
        }
        self.each(MembershipStep::Remove, node).await?;
        self.print_text(&format!(
            "stop {node} if it is running: its data directory cannot be reused"
        ))
    }

    async fn replace(&self, args: &ReplaceArgs) -> Result<(), Failure> {
        let ReplaceArgs { old, new, discovery, .. } = args;
        if old == new {
            let message = "a member cannot replace itself";
            return Err(Failure::new(Exit::Usage, message)
                .next("give the new node another name, and its own empty directory"));
        }
        let old_is_member = self.is_member(old).await?;
        if !old_is_member && !self.is_member(new).await? {
            return Err(unknown(old));
        }
        self.add(new, true, *discovery).await?;
        if old_is_member {
            self.remove(old).await
        } else {
            self.print_text(&format!("{old} was already removed"))
        }
    }

    /// Waits until the node appears in the mesh with a replica of every service.
    async fn wait_for_node(
        &self,
        node: &NodeId,
        NewNodeWait(limit): NewNodeWait,
    ) -> Result<(), Failure> {
        let within = limit.min(self.client.time_left());
        let runs = async {
            while !self.services.iter().all(|service| service.runs(node)) {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        if tokio::time::timeout(within, runs).await.is_ok() {
            return Ok(());
        }
        let lacking = self.services.iter().filter(|service| !service.runs(node));
        let lacking: Vec<_> = lacking.map(Admin::service).collect();
        let message =
            format!("{node} is not in the mesh, or has no replica of {}", lacking.join(", "));
        let next = format!(
            "start it: zmesh serve --id {node} --join --data-dir DIR --peer ADDRESS (DIR must be \
             empty)"
        );
        Err(Failure::coded(Exit::Refused, ErrorCode::MemberUnknown, message).next(next))
    }

    async fn is_member(&self, node: &NodeId) -> Result<bool, Failure> {
        Ok(self.rosters().await?.iter().any(|roster| roster.member(node).is_some()))
    }

    async fn rosters(&self) -> Result<Vec<Roster>, Failure> {
        let mut rosters = Vec::new();
        for service in &self.services {
            let roster = service.members(self.client.time_left()).await;
            rosters.push(roster.map_err(|error| failed(service.service(), &error, Effect::None))?);
        }
        Ok(rosters)
    }

    /// Applies a change to each service in turn, stopping at the first failure.
    async fn each(&self, step: MembershipStep, node: &NodeId) -> Result<(), Failure> {
        for (number, service) in self.services.iter().enumerate() {
            let left = self.client.time_left();
            let done = match step {
                MembershipStep::Add => service.add_learner(node, left).await,
                MembershipStep::Promote => service.promote(node, left).await,
                MembershipStep::Remove => service.remove(node, left).await,
                MembershipStep::Transfer => service.transfer(node, left).await,
            };
            match done {
                Ok(_) => self.report(service.service(), node, step)?,
                // An earlier run removed the node from this service, then failed at a later
                // service.
                Err(error)
                    if step == MembershipStep::Remove
                        && error.code() == ErrorCode::MemberUnknown =>
                {
                    self.report(service.service(), node, step)?;
                }
                Err(error) => return Err(self.stopped(step, node, number, &error)),
            }
        }
        Ok(())
    }

    /// Builds an error that lists the services where the change was and was not applied.
    fn stopped(
        &self,
        step: MembershipStep,
        node: &NodeId,
        number: usize,
        error: &ClientError,
    ) -> Failure {
        let names = |services: &[Admin]| {
            let names: Vec<_> = services.iter().map(Admin::service).collect();
            names.join(", ")
        };
        let failure = failed(self.services[number].service(), error, error.effect());
        let mut known = format!("{} {node}: ", step.name());
        let before = &self.services[..number];
        let after = &self.services[number + 1..];
        if before.is_empty() && after.is_empty() {
            return failure;
        }
        known.push_str(&if before.is_empty() {
            "done for no service".to_owned()
        } else {
            format!("done for {}", names(before))
        });
        if !after.is_empty() {
            known.push_str(&format!(", not tried for {}", names(after)));
        }
        failure.adding(&known)
    }

    /// Waits until a member has nearly caught up, showing its progress.
    async fn catch_up(&self, node: &NodeId) -> Result<(), Failure> {
        for service in &self.services {
            let mut progress = ProgressMeter::new(self.context.out);
            let name = service.service();
            let mut round = PollRound::default();
            loop {
                if self.client.time_left().is_zero() {
                    let message =
                        format!("{node} has not caught up with {name} yet; replication continues");
                    return Err(Failure::coded(Exit::Unreachable, ErrorCode::MemberLags, message)
                        .next("run the command again to keep waiting, or increase --timeout"));
                }
                // Errors are retried on the next poll.
                let roster = service.members(self.client.time_left()).await;
                if let Ok(roster) = roster
                    && show_progress(&roster, node, &mut round, &mut progress)
                {
                    break;
                }
                tokio::time::sleep(POLL_INTERVAL.min(self.client.time_left())).await;
            }
        }
        Ok(())
    }

    fn report(&self, service: &str, node: &NodeId, step: MembershipStep) -> Result<(), Failure> {
        note_change();
        let state = step.result();
        if self.context.out.is_json() {
            let record = json!({ "service": service, "node": node, "state": state });
            self.context.out.json(&record)
        } else {
            self.context.out.text(&format!("{service}: {node} {state}"))
        }
    }

    /// Prints a message, unless the output is JSON.
    fn print_text(&self, text: &str) -> Result<(), Failure> {
        if self.context.out.is_json() { Ok(()) } else { self.context.out.text(text) }
    }
}

/// A member's attempt to reach a commit index within [`ROUND_POLLS`].
#[derive(Debug, Default)]
struct PollRound {
    target: u64,
    polls_left: u32,
}

impl PollRound {
    /// Takes the result of a poll, and returns whether the member has reached the target in time.
    fn is_complete(&mut self, commit: u64, lag: u64) -> bool {
        if self.polls_left == 0 {
            *self = Self { target: commit, polls_left: ROUND_POLLS };
        }
        self.polls_left -= 1;
        commit.saturating_sub(lag) >= self.target
    }
}

/// Shows a member's progress, and returns whether it has caught up.
fn show_progress(
    roster: &Roster,
    node: &NodeId,
    round: &mut PollRound,
    progress: &mut ProgressMeter,
) -> bool {
    let Some(member) = roster.member(node) else { return false };
    if member.voter {
        return true;
    }
    // Only the leader tracks progress, so there is nothing to show without a leader.
    let Some(follower) = member.progress else { return false };
    if follower.snapshot_bytes_total > 0 {
        let what = format!("{}: snapshot to {node}, bytes", roster.service);
        progress.set(&what, follower.snapshot_bytes, follower.snapshot_bytes_total);
    } else {
        let what = format!("{}: entries on {node}", roster.service);
        progress.set(&what, roster.commit.saturating_sub(follower.lag), roster.commit);
    }
    let is_near = round.is_complete(roster.commit, follower.lag) && follower.lag <= LAG_MAX;
    is_near && follower.active && follower.state == FollowerState::Replicating
}

fn unknown(node: &NodeId) -> Failure {
    let message = format!("{node} is not a member");
    Failure::coded(Exit::Refused, ErrorCode::MemberUnknown, message).next("see `zmesh member list`")
}

/// Converts a client error, adding a suggested next step.
fn failed(service: &str, error: &ClientError, effect: Effect) -> Failure {
    let code = error.code();
    // `Failure` already prints the code in front of the message.
    let message = if let ClientError::Refused { message, .. }
    | ClientError::Unknown { message, .. } = error
    {
        format!("{service}: {message}")
    } else {
        format!("{service}: {error}")
    };
    let failure = Failure::coded(Exit::of(code, effect), code, message);
    failure.next(if code == ErrorCode::QuorumAtRisk {
        "restore the unresponsive members first"
    } else if code == ErrorCode::MemberExists {
        "check the node's --id and --data-dir; only if the member's own directory is lost, remove \
         the member first"
    } else if code == ErrorCode::NotVoter {
        "promote it first"
    } else {
        AGAIN
    })
}

/// One member of one service in the table.
#[derive(Debug, Serialize)]
struct Row {
    service: String,
    leads: bool,
    #[serde(flatten)]
    member: RosterMember,
}

impl TableRow for Row {
    const COLUMNS: &'static [&'static str] =
        &["service", "node", "role", "lag", "state", "directory"];

    fn cells(&self) -> Vec<String> {
        let role = match (self.leads, self.member.voter) {
            (true, _) => "leader",
            (false, true) => "voter",
            (false, false) => "learner",
        };
        let dash = || "-".to_owned();
        let (lag, state) = match self.member.progress {
            Some(follower) if !follower.active => (follower.lag.to_string(), "silent".to_owned()),
            Some(follower) => {
                let state = match follower.state {
                    FollowerState::Probing => "probing",
                    FollowerState::Replicating => "replicating",
                    FollowerState::Snapshot => "snapshot",
                };
                (follower.lag.to_string(), state.to_owned())
            }
            None => (dash(), dash()),
        };
        let service = self.service.clone();
        let node = self.member.node.to_string();
        vec![service, node, role.to_owned(), lag, state, self.member.raft_id.clone()]
    }
}
