//! The flags and the output that `zmesh init` adds to `zmesh serve`.

use std::io::Write;
use std::path::Path;
use std::time::Duration;

use zmesh::serve::Server;

use crate::cli::commands::security::token::{self, Lifetime};
use crate::cli::output::failure::Failure;
use crate::cli::output::{Output, terminal};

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
    pub(super) const fn token_ttl(&self) -> Option<Duration> {
        self.lifetime.ttl.0
    }

    /// Prints the first token and the next steps, if the server has created its cluster.
    pub(super) fn print(&self, server: &Server, out: Output) -> Result<(), Failure> {
        let Some((token, record)) = server.first_token() else { return Ok(()) };
        token::print(token, record, out)?;
        if !out.is_json() {
            self.explain(server);
        }
        Ok(())
    }

    /// Prints the next steps to standard error.
    fn explain(&self, server: &Server) {
        let Some(dir) = server.admin_token_file().and_then(Path::parent) else { return };
        let node = server.node();
        let dir = std::path::absolute(dir).unwrap_or_else(|_| dir.to_owned());
        let name = node.id();
        let dir = dir.display();
        let mut text = format!("created a cluster with the member {name}\n");
        if !self.serve {
            text += &format!("  start it:                 zmesh serve --data-dir {dir}\n");
        }
        text += "  on each other machine:    zmesh serve, with the token in ZMESH_JOIN_TOKEN\n";
        text += &format!("  to administer it here:    export ZMESH_DATA_DIR={dir}\n");
        if node.address().is_some_and(zmesh::Address::is_local) {
            text += "  only this machine can join; for others, choose an address with --bind\n";
        }
        // There is nowhere to report a failure to write to standard error.
        let _ignored = write!(terminal::stderr(), "{text}");
    }
}
