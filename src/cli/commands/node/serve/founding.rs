//! Gives a new cluster its first identities and its first join token.
//!
//! The node's record is written last, so an interrupted `zmesh init` can simply be repeated.

use std::io::Write;
use std::time::Duration;

use zmesh::host::Host;
use zmesh::join::{self, Terms};
use zmesh::keys::Role;
use zmesh::{Clock, Node};

use crate::cli::Context;
use crate::cli::commands::node::enrollment::Keeper;
use crate::cli::commands::security::access::failed;
use crate::cli::commands::security::token::{self, Lifetime};
use crate::cli::output::failure::{Exit, Failure};
use crate::cli::output::terminal;

/// The time that the new cluster has for each step.
const STEP_TIMEOUT: Duration = Duration::from_secs(30);
/// The pause before the next attempt, while the members agree on their feature level.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// What `zmesh init` does besides running the node.
#[derive(Debug, clap::Args)]
pub(crate) struct Founding {
    /// Keep running as the first member, like `zmesh serve`; also if the cluster already exists.
    #[arg(long)]
    pub(super) serve: bool,
    #[command(flatten)]
    lifetime: Lifetime,
}

impl Founding {
    /// Fails unless there is something to do in a data directory that has a cluster.
    pub(super) fn check_repetition(&self) -> Result<(), Failure> {
        if self.serve {
            Ok(())
        } else {
            Err(Failure::new(Exit::Usage, "the data directory already has a cluster")
                .next("start it with `zmesh serve`; `zmesh token create` prints further tokens"))
        }
    }

    /// Gives a new cluster its first identities and its first token.
    pub(super) async fn found(
        &self,
        node: &Node,
        host: &Host,
        keeper: &mut Keeper,
        context: &Context,
    ) -> Result<(), Failure> {
        for (_, replica) in host.replicas() {
            let ready = replica.ready(STEP_TIMEOUT).await;
            ready.map_err(|error| Failure::from_error(Exit::Unreachable, &error))?;
        }
        let clock = Clock::start();
        let deadline = clock.now() + STEP_TIMEOUT;
        while let Err(error) = keeper.add_identities(node, STEP_TIMEOUT).await {
            if clock.now() >= deadline {
                return Err(failed(&error));
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        let terms = Terms::new(Role::Peer, self.lifetime.ttl.0);
        let issued = join::issue(node, &terms, STEP_TIMEOUT).await;
        let (token, record) = issued.map_err(|error| failed(&error))?;
        keeper.save(node)?;
        token::print(&token, &record, context.out)?;
        if !context.out.is_json() {
            self.explain(node, keeper);
        }
        Ok(())
    }

    /// Prints the next steps to standard error.
    fn explain(&self, node: &Node, keeper: &Keeper) {
        let Some(dir) = keeper.administrator_file().and_then(|file| file.parent()) else { return };
        let dir = std::path::absolute(dir).unwrap_or_else(|_| dir.to_owned());
        let (name, dir) = (node.id(), dir.display());
        let mut text = format!("created a cluster with the member {name}\n");
        if !self.serve {
            text += &format!("  start it:                 zmesh serve --data-dir {dir}\n");
        }
        text += "  on each other machine:    zmesh serve --join-token TOKEN\n";
        text += &format!("  to administer it here:    export ZMESH_DATA_DIR={dir}\n");
        if node.address().is_some_and(zmesh::Address::is_local) {
            text += "  only this machine can join; for others, choose an address with --bind\n";
        }
        // There is nowhere to report a failure to write to standard error.
        let _ignored = write!(terminal::stderr(), "{text}");
    }
}
