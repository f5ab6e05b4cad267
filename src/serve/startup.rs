//! Shell: Starts the parts of a server in order: keys, node, threads, replicas, ports and backups.

use std::time::Duration;

use tokio::task::JoinSet;
use zmesh_base::future::boxed;
use zmesh_base::platform::memory::cgroup_limit;
use zmesh_commands::kv::command::ceiling::Ceiling;
use zmesh_copies::backup::{BackupTarget, Backups};
use zmesh_mesh::internals::*;
use zmesh_node::status;
use zmesh_protocol::replica::labels::ENROLLS_LABEL;
use zmesh_server::serve::allow_list::AllowListFile;
use zmesh_server::serve::store_ceiling;
use zmesh_server::serve::threads::RaftThreads;

use super::enforcement::Enforcement;
use super::enrollment::{Enrollment, RecordKeeper};
use super::error::{Error, ErrorKind};
use super::files::read_or_generate_keys;
use super::memory::{self, ProcessMemory};
use super::ports::Ports;
use super::{Ending, Server, founding, options};
use crate::access::JoinToken;
use crate::config::{Config, KeysConfig, NodeConfig, PeerAddress};
use crate::host::Host;
use crate::join::Token;
use crate::keys::{KeyPair, read_key_pair};
use crate::{Call, Node, NodeId, Outcome, RegisterError};

/// The subject of the echo handler.
const ECHO: &str = "zmesh.echo";
/// Maximum number of concurrent echo requests.
const ECHOES_MAX: usize = 1_024;
/// Interval between warnings that the node is unprotected.
const REMINDER_INTERVAL: Duration = Duration::from_secs(60);

/// What a server starts from, once it has been admitted to its cluster.
pub(super) struct Startup {
    pub(super) id: NodeId,
    pub(super) config: Config,
    pub(super) enrollment: Option<Enrollment>,
    pub(super) backup_target: Option<BackupTarget>,
    /// Whether the node creates its cluster in this run.
    pub(super) is_founding: bool,
    pub(super) first_token_ttl: Option<Duration>,
}

/// The keys of a node that has any.
struct NodeKeys {
    allow_list: AllowListFile,
    /// `None` unless the node's enrollment supplies its key pair.
    pair: Option<KeyPair>,
}

impl Startup {
    pub(super) async fn run(mut self) -> Result<Server, Error> {
        let (keys, mut keeper) = self.load_keys()?;
        let memory = ProcessMemory::of(&self.config);
        let node = self.start_node(keys.as_ref(), memory)?;
        let enforcement = self.prepare_enforcement(&node)?;
        let mut watchers = JoinSet::new();
        match keys {
            Some(keys) => watchers.spawn(boxed(keys.allow_list.follow(node.clone()))),
            None => watchers.spawn(boxed(warn_if_insecure(self.config.node.clone()))),
        };
        if let Some(memory) = memory {
            watchers.spawn(boxed(memory.watch(cgroup_limit)));
        }
        let ceiling = memory.filter(|_| self.config.replica.is_some()).map(|it| it.plan.store);
        ceiling.into_iter().for_each(|own| store_ceiling::announce(&node, own));
        if self.config.replica.is_some() {
            memory::plan_state(&node, memory, &self.config);
        }
        let threads = self.start_threads(&node)?;
        let host = self.start_host(&node, keeper.is_some())?;
        if let Some(enforcement) = enforcement {
            watchers.spawn(boxed(enforcement.run()));
        }
        // Replicas open their directories when their tasks first run. Yield so that a node whose
        // directory is rejected never reports ready.
        tokio::task::yield_now().await;
        let ports =
            Ports::start(&node, host.as_ref(), &self.config, &options::build(&self.config))?;
        if let Some((host, own)) = host.as_ref().zip(ceiling) {
            store_ceiling::maintain(&node, host.store(), own);
        }
        let mut duties = JoinSet::new();
        if let Some((host, target)) = host.as_ref().zip(self.backup_target.take()) {
            let options = options::backups(&self.config);
            let backups =
                Backups::new(&node, host.store(), !host.log().is_empty(), target, options);
            duties.spawn(boxed(backups.map_err(taken)?.run()));
        }
        let ready = tokio::select! {
            biased;
            error = super::failure(&node, host.as_ref(), &self.config) => Err(error),
            ready = self.get_ready(&node, host.as_ref(), ceiling, keeper.as_mut()) => ready,
        };
        let admin_token_file = keeper.as_ref().and_then(RecordKeeper::administrator_file);
        let mut server = Server {
            duties,
            ports,
            host,
            _threads: threads,
            _watchers: watchers,
            node,
            config: self.config,
            first_token: None,
            admin_token_file: admin_token_file.map(Into::into),
        };
        match ready {
            Ok(first_token) => server.first_token = first_token,
            Err(error) => {
                server.shut_down(Ending::Failed).await;
                return Err(error);
            }
        }
        if let Some(keeper) = keeper {
            server.duties.spawn(boxed(keeper.run(server.node.clone())));
        }
        Ok(server)
    }

    fn load_keys(&self) -> Result<(Option<NodeKeys>, Option<RecordKeeper>), Error> {
        let Self { config, enrollment, .. } = self;
        let Some(files) = &config.node.keys else { return Ok((None, None)) };
        let mut allow_list = AllowListFile::open(&files.allow_list)?;
        allow_list.imply(&PeerAddress::allow_list(&config.node.peers));
        let keeper = enrollment.as_ref().map(|it| it.keeper(config)).transpose()?;
        keeper.iter().for_each(|keeper| allow_list.imply(&keeper.implied()));
        let pair = enrollment.as_ref().map(|it| it.keys(config)).transpose()?.flatten();
        Ok((Some(NodeKeys { allow_list, pair }), keeper))
    }

    fn start_node(
        &self,
        keys: Option<&NodeKeys>,
        memory: Option<ProcessMemory>,
    ) -> Result<Node, Error> {
        let mut builder = options::node(&self.config, &self.id);
        builder = match keys.zip(self.config.node.keys.as_ref()) {
            Some((keys, files)) => {
                let pair = keys.pair.clone().map_or_else(|| key_pair(files), Ok)?;
                builder.keys(pair).allow(keys.allow_list.allowed())
            }
            None => builder.insecure(self.config.node.insecure),
        };
        if let Some(ProcessMemory { plan, .. }) = memory {
            builder = builder.memory_max(usize::try_from(plan.messages).unwrap_or(usize::MAX));
        }
        let node = builder.start()?;
        memory.iter().for_each(|memory| memory.report(&node, &self.config));
        Ok(node)
    }

    /// Without keys every node is a peer, which no rule limits.
    fn prepare_enforcement(&self, node: &Node) -> Result<Option<Enforcement>, Error> {
        let replica = self.config.replica.as_ref().filter(|_| node.keys().is_some());
        replica.map(|replica| Enforcement::prepare(node, replica, self.is_founding)).transpose()
    }

    fn start_threads(&self, node: &Node) -> Result<RaftThreads, Error> {
        let log_groups = self.config.replica.as_ref().map(|replica| replica.log_groups);
        RaftThreads::start(node, self.config.settings().cpu.threads, log_groups).map_err(|error| {
            Error::new(ErrorKind::Start, format!("cannot start a thread: {error}"))
                .with_hint("lower --threads, or raise the limit on processes")
        })
    }

    /// Starts the replicas of a member. An enrolled member makes itself a voter of each service,
    /// also of the program's own, which it must announce before the replicas first run.
    fn start_host(&self, node: &Node, is_enrolled: bool) -> Result<Option<Host>, Error> {
        let Some(replica) = &self.config.replica else { return Ok(None) };
        node.set_system_label(ENROLLS_LABEL, is_enrolled.then(|| "1".to_owned()));
        Ok(Some(Host::start(node, &options::replicas(replica), replica.log_groups)?))
    }

    /// The steps that wait for the replicas. Returns the first token of a new cluster.
    async fn get_ready(
        &self,
        node: &Node,
        host: Option<&Host>,
        ceiling: Option<Ceiling>,
        keeper: Option<&mut RecordKeeper>,
    ) -> Result<Option<(Token, JoinToken)>, Error> {
        if let Some((host, own)) = host.zip(ceiling)
            && let Some(limits) = store_ceiling::contradicted_limits(node, host.store(), own).await
        {
            return Err(memory::contradiction(own, limits));
        }
        let mut first_token = None;
        if let Some(keeper) = keeper {
            if let Some(host) = host.filter(|_| self.is_founding) {
                let issued = founding::found(node, host, keeper, self.first_token_ttl).await?;
                keeper.set_cluster_key(issued.0.cluster_key());
                first_token = Some(issued);
            }
            // A member that has its files must also start on a full disk. The keeper tries again.
            keeper
                .save(node)
                .or_else(|error| if keeper.has_files() { Ok(()) } else { Err(error) })?;
        }
        let store = host.map(Host::store);
        let log = host.map(Host::log).unwrap_or_default();
        status::serve(node, store, log, options::build(&self.config)).map_err(taken)?;
        if host.is_some() {
            zmesh_copies::mirror::serve_requests(node).map_err(taken)?;
        }
        node.on(ECHO).concurrent(ECHOES_MAX).request_call(echo).map_err(taken)?;
        Ok(first_token)
    }
}

/// Reads the node's key pair, or generates it if it is missing from the default path.
fn key_pair(KeysConfig { file, is_named, .. }: &KeysConfig) -> Result<KeyPair, Error> {
    match read_key_pair(file) {
        Err(error) if error.is_missing() && !is_named => Ok(read_or_generate_keys(file)?),
        Err(error) if error.is_missing() => {
            let hint = format!("generate it: zmesh key new {}", file.display());
            Err(Error::from(error).with_hint(hint))
        }
        read => Ok(read?),
    }
}

/// Warns every minute if other machines can reach the node without authentication.
async fn warn_if_insecure(NodeConfig { bind, insecure, .. }: NodeConfig) {
    if insecure && !bind.is_local() {
        loop {
            tokio::time::sleep(REMINDER_INTERVAL).await;
            tracing::warn!(%bind, "accepting unauthenticated connections (node.insecure)");
        }
    }
}

async fn echo(call: Call) -> Outcome {
    Ok((call.format, call.payload))
}

fn taken(error: RegisterError) -> Error {
    Error::new(ErrorKind::Start, error)
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::Arc;

    use super::*;
    use crate::config::Written;

    /// The warning repeats, so that it appears in any recent part of the log output.
    #[tokio::test(start_paused = true)]
    async fn insecure_node_warns_every_minute() {
        let reminders = async |text: &str| {
            let log = tempfile::NamedTempFile::new().unwrap();
            let subscriber = tracing_subscriber::fmt().with_writer(Arc::new(log.reopen().unwrap()));
            let _guard = tracing::subscriber::set_default(subscriber.finish());
            let config = Written::parse(Path::new("zmesh.toml"), text).unwrap().resolve().unwrap();
            tokio::spawn(warn_if_insecure(config.node));
            tokio::time::sleep(REMINDER_INTERVAL * 3 + Duration::from_secs(1)).await;
            let log = std::fs::read_to_string(log.path()).unwrap();
            log.matches("accepting unauthenticated connections (node.insecure)").count()
        };
        let open = "[node]\nbind = \"tcp://192.0.2.1:7700\"\ninsecure = true";
        assert_eq!(reminders("[node]\ninsecure = true").await, 0, "only this machine reaches it");
        assert_eq!(reminders(open).await, 3);
    }
}
