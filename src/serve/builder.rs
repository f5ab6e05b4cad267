//! Shell: The steps before a server's node starts: completing its settings, and joining a cluster.

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use zmesh_copies::backup::{BackupTarget, Location};

use super::Server;
use super::enrollment::{Enrollment, Entitlement, TokenSource};
use super::error::{Error, ErrorKind};
use super::startup::Startup;
use crate::NodeId;
use crate::config::{Config, Written};

/// Configures a [`Server`], and chooses how it gets into its cluster.
///
/// With none of these methods, the node uses the keys, the allow-list and the members in its
/// settings, or what its data directory records of a cluster that it has created or joined.
///
/// With one of them, the data directory defaults to `zmesh-data` and a member's name to the host
/// name. The exception is a node with a join token, a key file and no data directory, which joins
/// without becoming a member.
#[must_use = "a builder does nothing until it is started"]
pub struct ServerBuilder {
    settings: Written,
    entitlement: Entitlement,
    first_token_ttl: Option<Duration>,
}

impl ServerBuilder {
    pub(super) fn new(settings: Written) -> Self {
        Self { settings, entitlement: Entitlement::default(), first_token_ttl: None }
    }

    /// Creates a secure cluster with this node as its first member, like `zmesh init --serve`,
    /// unless the data directory already has a cluster.
    ///
    /// The cluster's [first token](Server::first_token) expires after `token_ttl`, if there is one.
    pub fn create_cluster(mut self, token_ttl: Option<Duration>) -> Self {
        self.entitlement.is_founder = true;
        self.first_token_ttl = token_ttl;
        self
    }

    /// Joins the cluster that has issued the [token](crate::join::Token::reveal) with this text.
    ///
    /// A node that has joined before does not read the token, so it restarts even if the token has
    /// expired.
    pub fn join_token(mut self, text: impl Into<String>) -> Self {
        self.entitlement.token = Some(TokenSource::Text(text.into()));
        self
    }

    /// Like [`join_token`](Self::join_token), with a file that contains the token. The file need
    /// not exist once the node has joined.
    pub fn join_token_file(mut self, file: impl Into<PathBuf>) -> Self {
        self.entitlement.token = Some(TokenSource::File(file.into()));
        self
    }

    /// Derives the keys of all members from a secret that they share: random text of at least 32
    /// characters. The setting `node.peers` must name every member, including this one.
    pub fn cluster_secret(mut self, secret: &str) -> Self {
        self.entitlement.set_secret(secret);
        self
    }

    /// Completes and validates the settings, without starting anything or changing any file.
    ///
    /// # Errors
    ///
    /// An [`Error`] of the kind `Settings`, `Credentials` or `Unreachable`.
    pub fn prepare(self) -> Result<PreparedServer, Error> {
        let (config, enrollment) = self.resolve()?;
        Ok(PreparedServer { id: config.node_id(), config, enrollment, builder: self })
    }

    /// [Prepares](Self::prepare) the server, logs the [warnings](Config::warnings) about its
    /// settings, and [starts](PreparedServer::start) it.
    ///
    /// # Errors
    ///
    /// The errors of those two steps.
    ///
    /// # Cancel safety
    ///
    /// As [`PreparedServer::start`].
    pub async fn start(self) -> Result<Server, Error> {
        let prepared = self.prepare()?;
        for warning in &prepared.config.warnings {
            tracing::warn!("{warning}");
        }
        prepared.start().await
    }

    fn resolve(&self) -> Result<(Config, Option<Enrollment>), Error> {
        let mut written = self.settings.clone();
        let transport = &mut written.settings_mut().node.transport;
        if transport.is_none() {
            *transport = zmesh_mesh::options::transport_from_env()?;
        }
        let enrollment = self.entitlement.complete(written.settings_mut())?;
        let config = written.resolve()?;
        config.check_disk()?;
        Ok((config, enrollment))
    }
}

impl fmt::Debug for ServerBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ServerBuilder").field("settings", &self.settings).finish_non_exhaustive()
    }
}

/// A server whose settings are valid, for a program that needs them before the server starts.
#[derive(Debug)]
#[must_use = "a prepared server does nothing until it is started"]
pub struct PreparedServer {
    id: NodeId,
    config: Config,
    enrollment: Option<Enrollment>,
    builder: ServerBuilder,
}

impl PreparedServer {
    /// Returns the name that the node will have.
    pub const fn id(&self) -> &NodeId {
        &self.id
    }

    /// Returns the configuration. Joining a cluster may add its members and its number of Raft
    /// groups.
    pub const fn config(&self) -> &Config {
        &self.config
    }

    /// Returns whether starting will create a cluster: that was
    /// [asked for](ServerBuilder::create_cluster), and the data directory has none.
    pub fn creates_cluster(&self) -> bool {
        self.enrollment.as_ref().is_some_and(Enrollment::is_founding)
    }

    /// Starts the server, and returns once it accepts requests.
    ///
    /// It does not wait for a leader, so that members can start in any order. A node that has yet
    /// to present its join token waits for as long as the cluster is unreachable.
    ///
    /// # Errors
    ///
    /// The [`Error`] says what has failed. Whatever had started is stopped.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future is like dropping the [`Server`]. Starting again resumes an interrupted
    /// join or creation.
    pub async fn start(mut self) -> Result<Server, Error> {
        let backup_target = self.check_environment()?;
        self.join().await?;
        self.launch(backup_target).await
    }

    /// Like [`start`](Self::start), but returns `None` if `shutdown` completes while the node waits
    /// to be admitted. The later steps have deadlines, and are not interrupted.
    ///
    /// # Errors
    ///
    /// As [`start`](Self::start).
    ///
    /// # Cancel safety
    ///
    /// As [`start`](Self::start).
    pub async fn start_unless(mut self, shutdown: impl Future) -> Result<Option<Server>, Error> {
        let backup_target = self.check_environment()?;
        tokio::select! {
            biased;
            joined = self.join() => joined?,
            _ = shutdown => return Ok(None),
        }
        self.launch(backup_target).await.map(Some)
    }

    /// Opens the backup target without contacting it, because its outage must not keep a member
    /// down. Also raises the limit of open files.
    fn check_environment(&self) -> Result<Option<BackupTarget>, Error> {
        let settings = &self.config.settings().backup;
        let open = |target| open_backup_target(target, settings.timeout().0);
        let target = settings.target.as_deref().map(open).transpose()?;
        #[cfg(feature = "libzmq")]
        zmesh_transport::transport::libzmq::check_descriptors();
        #[cfg(not(feature = "libzmq"))]
        zmesh_base::platform::process::raise_descriptor_limit();
        Ok(target)
    }

    /// Presents the join token if the node has yet to, and adopts what the cluster replies.
    async fn join(&mut self) -> Result<(), Error> {
        if let Some(enrollment) = &self.enrollment
            && enrollment.apply(&self.config).await?
        {
            (self.config, self.enrollment) = self.builder.resolve()?;
        }
        Ok(())
    }

    async fn launch(self, backup_target: Option<BackupTarget>) -> Result<Server, Error> {
        let is_founding = self.creates_cluster();
        let first_token_ttl = self.builder.first_token_ttl;
        let Self { id, config, enrollment, .. } = self;
        Startup { id, config, enrollment, backup_target, is_founding, first_token_ttl }.run().await
    }
}

/// Checks the address and the credentials of a backup target, without contacting it.
///
/// # Errors
///
/// One of them is invalid.
pub fn open_backup_target(target: &str, timeout: Duration) -> Result<BackupTarget, Error> {
    let invalid = |why: String| Error::new(ErrorKind::Settings, format!("backup target: {why}"));
    let location = target.parse::<Location>().map_err(|why| invalid(why.to_owned()))?;
    BackupTarget::open(location, timeout).map_err(|error| invalid(error.to_string()))
}
