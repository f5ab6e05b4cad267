//! Leads client commands to the development cluster of their working directory.
//!
//! Development clusters share their name and compete for the same ports, so an address does not
//! identify one, but a running process does. A command therefore dials only the running members.
//!
//! If none runs, it dials all addresses, because the cluster may be starting, or `zmesh serve` may
//! have replaced it after a recovery. It refuses a member of another development cluster there, and
//! warns of any other node.
//!
//! Problems are reported only when a command connects, since many commands never do.

use std::fs;
use std::io::ErrorKind;
use std::net::TcpStream;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use zmesh::__private::ADMIN_TOKEN_FILE;
use zmesh::{Address, Labels};

use super::cluster_file::{ClusterFile, STATE_FILE, running_addresses};
use crate::cli::output::failure::{Exit, Failure};

/// The default directory of a development cluster.
pub(crate) const DEFAULT_DIR: &str = "zmesh-cluster";
/// Label of the nodes that `zmesh cluster start` runs.
pub(crate) const MEMBER_LABEL: &str = "_development";
/// How many entries of the working directory are searched for a cluster with another `--dir`.
const ENTRIES_MAX: usize = 256;
const PROBE_TIMEOUT: Duration = Duration::from_millis(100);

/// What a development cluster means for one command.
#[derive(Clone, Debug, Default)]
pub(crate) enum Development {
    /// The command goes elsewhere, perhaps by mistake. This is the warning.
    Bypassed(String),
    /// The command is meant for a cluster that it cannot select, and dials the default ports. A
    /// development cluster there is another project's. This is the warning.
    Missed(String),
    /// The command goes to the cluster in `dir`.
    Selected { dir: PathBuf, file: ClusterFile },
    /// The command is meant for a cluster whose addresses are unknown.
    Unreadable { exit: Exit, message: String },
    /// There is none, or the command names another cluster.
    #[default]
    Unrelated,
}

impl Development {
    /// Finds the cluster for a command that would otherwise dial `defaults`.
    pub(super) fn find(defaults: &[Address]) -> Self {
        // With the right directory, its token would have led to another cluster.
        let missing_data = super::named_data_directory().filter(|dir| is_no_data_directory(dir));
        if let (Some(dir), None) = (missing_data, named_directory()) {
            let dir = dir.display();
            return Self::Missed(format!(
                "ZMESH_DATA_DIR names {dir}, which is no data directory, so the default address is used"
            ));
        }
        match directory() {
            None => Self::in_other_directory(defaults),
            // A script may export the variable for all its steps, and use `zmesh serve` in some.
            Some(dir) if is_missing(&dir.join(STATE_FILE)) => Self::Missed(format!(
                "ZMESH_CLUSTER_DIR has no cluster in {}, so the default address is used",
                dir.display()
            )),
            Some(dir) => Self::open(dir),
        }
    }

    /// For a command whose `addresses` come from `source`, which the user may have forgotten.
    pub(super) fn overridden(source: &str, addresses: &[Address]) -> Self {
        let Some(Self::Selected { dir, file }) = directory().map(Self::open) else {
            return Self::Unrelated;
        };
        let is_foreign = |address: &&Address| match address {
            // A secure cluster is the usual successor of a development cluster.
            Address::Tcp { key: Some(_), .. } => !running_addresses(&file.nodes).is_empty(),
            Address::Tcp { port, .. } if address.is_local() => {
                let address = Address::tcp("127.0.0.1", *port);
                file.nodes.iter().all(|node| node.address != address)
                    || taken(&file).any(|it| *it == address)
            }
            Address::Inproc { .. } | Address::Ipc { .. } | Address::Tcp { .. } => false,
        };
        addresses.iter().find(is_foreign).map_or(Self::Unrelated, |address| {
            let address = address.clone().with_key(None);
            let dir = dir.display();
            Self::Bypassed(format!(
                "{source} leads to {address}, which is not the development cluster in {dir}"
            ))
        })
    }

    fn open(dir: PathBuf) -> Self {
        let path = dir.join(STATE_FILE);
        if named_directory().is_none() && !is_own(&path) {
            return Self::Bypassed(format!("{} is another user's, and is ignored", path.display()));
        }
        let unreadable = |exit, reason: String| {
            let message = format!("cannot read {}: {reason}", path.display());
            Self::Unreadable { exit, message }
        };
        match fs::read(&path).map(|text| ClusterFile::parse(&dir, &text)) {
            Ok(Ok(file)) if file.nodes.is_empty() => unreadable(Exit::Corrupt, "no nodes".into()),
            Ok(Ok(file)) => Self::Selected { dir, file },
            Ok(Err(error)) => unreadable(Exit::Corrupt, error.to_string()),
            Err(error) => unreadable(Exit::Unreachable, error.to_string()),
        }
    }

    /// Looks for clusters that were started here with `--dir`, of which `defaults` reach none.
    fn in_other_directory(defaults: &[Address]) -> Self {
        let mut found = Self::Unrelated;
        for entry in fs::read_dir(".").into_iter().flatten().flatten().take(ENTRIES_MAX) {
            let Self::Selected { dir, file } = Self::open(entry.path()) else { continue };
            match running_addresses(&file.nodes).first() {
                Some(address) if defaults.contains(address) => return Self::Unrelated,
                Some(_) => {
                    found = Self::Missed(format!(
                        "using the default ports; for the development cluster that runs here: \
                         export ZMESH_CLUSTER_DIR={}",
                        dir.display()
                    ));
                }
                None => {}
            }
        }
        found
    }

    /// The name of the selected cluster, and the addresses to dial.
    pub(super) fn target(&self) -> Option<(String, Vec<Address>)> {
        let Self::Selected { file, .. } = self else { return None };
        let mut addresses = running_addresses(&file.nodes);
        if addresses.is_empty() {
            addresses.extend(file.nodes.iter().map(|node| node.address.clone()));
        }
        Some((file.cluster.clone(), addresses))
    }

    /// The variable that leads a child process to the selected cluster from any directory.
    pub(crate) fn variable(&self) -> Option<(&'static str, PathBuf)> {
        let Self::Selected { dir, .. } = self else { return None };
        Some(("ZMESH_CLUSTER_DIR", std::path::absolute(dir).ok()?))
    }

    /// Warns or fails before the command dials.
    pub(crate) fn check(&self) -> Result<(), Failure> {
        match self {
            Self::Bypassed(warning) | Self::Missed(warning) => tracing::warn!("{warning}"),
            // The running members dial that address, and so the two meshes become one.
            Self::Selected { dir, file } if !running_addresses(&file.nodes).is_empty() => {
                for address in taken(file) {
                    let remedy = start_command(dir);
                    tracing::warn!("another process has {address} of a stopped member: {remedy}");
                }
            }
            Self::Selected { .. } | Self::Unrelated => {}
            Self::Unreadable { exit, message } => {
                return Err(Failure::new(*exit, message).next(
                    "select a development cluster with ZMESH_CLUSTER_DIR, or a node with --connect",
                ));
            }
        }
        Ok(())
    }

    /// Warns or fails if the node that has responded is no member of the selected cluster.
    pub(super) fn check_peer(&self, address: &Address, labels: &Labels) -> Result<(), Failure> {
        let foreign = || {
            let message = format!("another development cluster listens on {address}");
            Failure::new(Exit::Unreachable, message)
        };
        if matches!(self, Self::Missed(_)) && labels.contains_key(MEMBER_LABEL) {
            let next = "correct the variable in the warning, or specify a node with --connect";
            return Err(foreign().next(next));
        }
        let Some(dir) = self.stopped() else { return Ok(()) };
        // The cluster may have started while the command was dialing.
        if let Self::Selected { file, .. } = Self::open(dir.to_owned())
            && running_addresses(&file.nodes).contains(address)
        {
            return Ok(());
        }
        if labels.contains_key(MEMBER_LABEL) {
            return Err(self.explain(foreign()));
        }
        tracing::warn!("the cluster in {} is stopped; using the node at {address}", dir.display());
        Ok(())
    }

    /// Adds to a failure to connect that the selected cluster is stopped, if it is.
    pub(super) fn explain(&self, failure: Failure) -> Failure {
        let Some(dir) = self.stopped() else { return failure };
        failure
            .adding(&format!("the cluster in {} is stopped", dir.display()))
            .next(format!("{}, or specify a node with --connect ADDRESS", start_command(dir)))
    }

    /// The directory of the selected cluster, if none of its recorded processes is running.
    pub(crate) fn stopped(&self) -> Option<&Path> {
        let Self::Selected { dir, file } = self else { return None };
        running_addresses(&file.nodes).is_empty().then_some(dir)
    }
}

/// `ZMESH_CLUSTER_DIR`, or else the nearest cluster in the working directory or above it.
pub(crate) fn directory() -> Option<PathBuf> {
    named_directory().or_else(|| {
        let here = std::env::current_dir().ok()?;
        here.ancestors().map(|it| it.join(DEFAULT_DIR)).find(|it| it.join(STATE_FILE).exists())
    })
}

fn named_directory() -> Option<PathBuf> {
    std::env::var_os("ZMESH_CLUSTER_DIR").filter(|dir| !dir.is_empty()).map(PathBuf::from)
}

fn is_no_data_directory(dir: &Path) -> bool {
    is_missing(&dir.join(zmesh::kv::SERVICE)) && is_missing(&dir.join(ADMIN_TOKEN_FILE))
}

/// A file that cannot be examined, for example for lack of permission, may well exist.
fn is_missing(path: &Path) -> bool {
    fs::metadata(path)
        .is_err_and(|error| matches!(error.kind(), ErrorKind::NotADirectory | ErrorKind::NotFound))
}

/// Another user's file in the working directory could lead commands to that user's cluster.
pub(super) fn is_own(file: &Path) -> bool {
    file.metadata().is_ok_and(|found| found.uid() == rustix::process::geteuid().as_raw())
}

/// The addresses of stopped members on which another process listens.
fn taken(file: &ClusterFile) -> impl Iterator<Item = &Address> {
    let accepts = |socket| TcpStream::connect_timeout(&socket, PROBE_TIMEOUT).is_ok();
    let stopped = file.nodes.iter().filter(|node| node.pid().is_none());
    stopped.filter(move |node| node.socket().is_some_and(accepts)).map(|node| &node.address)
}

fn start_command(dir: &Path) -> String {
    format!("run `zmesh cluster start --dir {}`", dir.display())
}
