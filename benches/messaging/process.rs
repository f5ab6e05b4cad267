//! The echo server's child process.

use std::io::{self, BufRead, BufReader};
use std::process::{Child, Command, Stdio};

use zmesh::keys::PublicKey;
use zmesh_testkit::bench::usage::Usage;

use crate::{Options, Side};

/// An echo server in a child process, which is killed on drop.
pub(crate) struct Server {
    child: Child,
    address: String,
}

impl Server {
    /// Starts this binary as a server and waits until it listens.
    pub(crate) fn start(side: Side, options: &Options) -> io::Result<Self> {
        Self::spawn(side, options, &[])
    }

    /// Starts a node that accepts only `client`, and enforces this many rules.
    pub(crate) fn start_with_keys(
        options: &Options,
        client: PublicKey,
        rules: usize,
    ) -> io::Result<Self> {
        let client = client.to_string();
        let rules = rules.to_string();
        Self::spawn(Side::Mesh, options, &["--client-key", &client, "--rules", &rules])
    }

    fn spawn(side: Side, options: &Options, arguments: &[&str]) -> io::Result<Self> {
        let mut command = Command::new(std::env::current_exe()?);
        command.args(arguments);
        command.args(["--serve", side.name(), "--transport", &options.transport.to_string()]);
        if let Some(workers) = options.multi_thread {
            command.args(["--multi-thread", &workers.to_string()]);
        }
        // The server exits when its standard input closes, so also when this process is killed.
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let mut address = String::new();
        if let Some(stdout) = child.stdout.take() {
            BufReader::new(stdout).read_line(&mut address)?;
        }
        Ok(Self { child, address: address.trim().to_owned() })
    }

    pub(crate) fn address(&self) -> &str {
        &self.address
    }

    /// The server's resource usage so far.
    pub(crate) fn usage(&self) -> io::Result<Usage> {
        Usage::of(self.child.id())
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // It may have exited already.
        drop(self.child.kill());
        drop(self.child.wait());
    }
}
