//! The steps with which a node gets into its cluster, from its first key to its first vote.

use zmesh::Node;
use zmesh::config::Config;
use zmesh::host::Host;
use zmesh::replica::Admin;

use super::founding::Founding;
use super::{Args, Stop, StopReason};
use crate::cli::Context;
use crate::cli::commands::node::enrollment::{Enrollment, Keeper};
use crate::cli::connect::keyring::Keyring;
use crate::cli::output::failure::Failure;

/// The state of those steps. A node that relies on allow-lists has nothing to do in them.
#[derive(Debug)]
pub(super) struct Joining<'a> {
    enrollment: Option<Enrollment>,
    /// `None` unless the node creates its cluster in this run.
    founding: Option<&'a Founding>,
    keeper: Option<Keeper>,
    context: &'a Context,
}

impl<'a> Joining<'a> {
    /// Resolves the configuration. `founding` has the arguments of `zmesh init`.
    pub(super) fn resolve(
        args: &Args,
        founding: Option<&'a Founding>,
        context: &'a Context,
    ) -> Result<(Config, Self), Failure> {
        let (mut config, enrollment) = args.config.resolve_enrolled(founding.is_some(), context)?;
        let is_founding = enrollment.as_ref().is_some_and(Enrollment::is_founding);
        founding.filter(|_| !is_founding).map(Founding::check_repetition).transpose()?;
        if founding.is_some_and(|it| !it.serve) && context.log.level.is_none() {
            "warn".clone_into(&mut config.log.level);
        }
        let founding = founding.filter(|_| is_founding);
        Ok((config, Self { enrollment, founding, keeper: None, context }))
    }

    /// Presents the join token if the node has yet to, and updates `config` with what the cluster
    /// replies. Returns false if the node was stopped meanwhile.
    pub(super) async fn apply(
        &mut self,
        args: &Args,
        config: &mut Config,
        stop: &mut Stop,
    ) -> Result<bool, Failure> {
        let Some(enrollment) = &self.enrollment else { return Ok(true) };
        let has_joined = tokio::select! {
            applied = enrollment.apply(config) => applied?,
            _ = stop.requested() => return Ok(false),
        };
        if has_joined {
            (*config, self.enrollment) = args.config.resolve_enrolled(false, self.context)?;
        }
        Ok(true)
    }

    /// Loads the node's keys and allow-list, if it has any.
    pub(super) fn keyring(&mut self, config: &Config) -> Result<Option<Keyring>, Failure> {
        let Some(keys) = &config.node.keys else { return Ok(None) };
        let keyring = Keyring::open(keys, &config.node.peers)?;
        let Some(enrollment) = &self.enrollment else { return Ok(Some(keyring)) };
        let keeper = self.keeper.insert(enrollment.keeper(config)?);
        Ok(Some(keyring.enrolled(enrollment.keys(config)?, &keeper.implied())))
    }

    /// Makes a member a voter of each service. It must be called before the replicas first run.
    pub(super) fn enroll(&self, node: &Node, host: Option<&Host>) {
        for (service, _) in
            host.filter(|_| self.keeper.is_some()).iter().flat_map(|it| it.replicas())
        {
            Admin::new(node, service).enroll();
        }
    }

    /// Creates the cluster or writes the node's files. Returns whether the node keeps running.
    pub(super) async fn begin(
        &mut self,
        node: &Node,
        host: Option<&Host>,
    ) -> Result<bool, Failure> {
        match (&mut self.keeper, self.founding.zip(host)) {
            (Some(keeper), Some((founding, host))) => {
                founding.found(node, host, keeper, self.context).await?;
                return Ok(founding.serve);
            }
            (Some(keeper), None) => keeper.save(node)?,
            (None, _) => {}
        }
        Ok(true)
    }

    /// Keeps the node's files and identities current until it should stop.
    pub(super) async fn maintain(&mut self, node: &Node, stop: &mut Stop) -> StopReason {
        let Some(keeper) = &mut self.keeper else { return stop.requested().await };
        tokio::select! {
            reason = stop.requested() => reason,
            never = keeper.run(node) => match never {},
        }
    }
}
