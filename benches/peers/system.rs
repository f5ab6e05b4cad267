//! A running system with its clients, behind one interface for all systems.

use std::collections::{BTreeMap, BTreeSet};

use tokio::task::JoinSet;
use zmesh::transport::Kind;

use super::cases::{Case, Operation, Peer, Setup};
use super::connection::{Certificate, Endpoint};
use super::servers::{Servers, version};
use super::{etcd, floor, jobs, nats, redis, zmesh_peer};

/// The number of concurrent writes that create the keys for reads.
const FILLERS: usize = 64;

/// What the systems need from this machine.
pub(crate) struct Environment {
    /// The version of each server program that is installed.
    pub(crate) versions: BTreeMap<&'static str, String>,
    /// `None` if `openssl` is not installed.
    certificate: Option<Certificate>,
    transport: Kind,
}

impl Environment {
    /// Looks for the programs that `peers` need, and reports those that are missing.
    pub(crate) fn find(peers: impl Iterator<Item = Peer>, transport: Kind) -> Self {
        let peers = Vec::from_iter(peers);
        let syncs = peers.iter().any(|it| matches!(it, Peer::JetstreamKv | Peer::JetstreamSynced));
        let needed: BTreeSet<_> =
            peers.into_iter().map(programs).filter(|names| !names.is_empty()).collect();
        let find = |names: &[&'static str]| {
            let found = names.iter().find_map(|name| Some((*name, version(name)?)));
            let found = found.filter(|(_, version)| !(syncs && is_outdated_nats(version)));
            if found.is_none() {
                eprintln!("{} is not installed, or too old; skipping what needs it", names[0]);
            }
            found
        };
        let versions = needed.into_iter().filter_map(find).collect();
        let certificate = find(&["openssl"]).map(|_| Certificate::generate());
        Self { versions, certificate, transport }
    }

    /// The installed server program of `peer`.
    fn program(&self, peer: Peer) -> Option<&'static str> {
        programs(peer).iter().copied().find(|name| self.versions.contains_key(name))
    }
}

/// The programs that can serve `peer`, in order of preference.
fn programs(peer: Peer) -> &'static [&'static str] {
    match peer {
        Peer::Etcd => &["etcd"],
        Peer::Jetstream | Peer::JetstreamKv | Peer::JetstreamSynced | Peer::Nats => {
            &["nats-server"]
        }
        Peer::Valkey | Peer::ValkeyWaiting => &["valkey-server", "redis-server"],
        Peer::Floor
        | Peer::NatsPort
        | Peer::Ordered
        | Peer::ReadsLast
        | Peer::RedisPort
        | Peer::Relayed
        | Peer::Unencrypted
        | Peer::Zmesh => &[],
    }
}

pub(crate) struct System {
    pub(crate) peer: Peer,
    /// Where clients connect, unless they are zmesh nodes.
    endpoint: Option<Endpoint>,
    members: Option<zmesh_peer::Cluster>,
    _servers: Option<Servers>,
}

impl System {
    /// Starts a new cluster. Returns `None` if a program is missing.
    pub(crate) async fn start(peer: Peer, setup: Setup, environment: &Environment) -> Option<Self> {
        let is_encrypted = setup == Setup::Deployed && peer != Peer::Unencrypted;
        let tls = if is_encrypted { Some(environment.certificate.as_ref()?) } else { None };
        let other = |(servers, endpoint)| (Some(endpoint), None, Some(servers));
        let (endpoint, members, _servers) = match peer {
            Peer::Etcd => other(Servers::etcd(environment.program(peer)?, tls).await),
            Peer::Floor => (None, None, None),
            Peer::Jetstream | Peer::JetstreamKv | Peer::JetstreamSynced | Peer::Nats => {
                other(Servers::nats(environment.program(peer)?, tls, peer).await)
            }
            Peer::NatsPort
            | Peer::Ordered
            | Peer::ReadsLast
            | Peer::RedisPort
            | Peer::Relayed
            | Peer::Unencrypted
            | Peer::Zmesh => {
                let members = zmesh_peer::Cluster::start(peer, environment.transport, tls).await;
                (members.endpoint(peer, tls), Some(members), None)
            }
            Peer::Valkey | Peer::ValkeyWaiting => {
                other(Servers::valkey(environment.program(peer)?, tls).await)
            }
        };
        if matches!(peer, Peer::Nats | Peer::NatsPort) {
            nats::respond(endpoint.clone().unwrap()).await;
        }
        Some(Self { peer, endpoint, members, _servers })
    }

    /// Creates the slots of a case, and the keys that it reads.
    pub(crate) async fn prepare(&self, case: &Case, keys: u64) -> Vec<Slot> {
        if case.operation.reads() && self.peer != Peer::Floor {
            let fill = |(first, mut slot): (u64, Slot)| async move {
                for key in (first..keys).step_by(FILLERS) {
                    slot.run(Operation::Set, || key).await;
                }
            };
            let slots = (0..).zip(self.slots(Operation::Set, FILLERS, 1).await);
            slots.map(fill).collect::<JoinSet<()>>().join_all().await;
        }
        self.slots(case.operation, case.in_flight, case.connections).await
    }

    /// Stops the servers, and deletes their data.
    pub(crate) async fn stop(self) {
        if let Some(members) = self.members {
            members.stop().await;
        }
    }

    async fn slots(&self, operation: Operation, count: usize, connections: usize) -> Vec<Slot> {
        // There is one job queue, with one set of workers.
        let connections = if operation == Operation::Job { 1 } else { connections };
        let mut slots: Vec<Slot> = Vec::with_capacity(count);
        for number in 0..count {
            let shared = number.checked_sub(connections).and_then(|other| slots[other].share());
            slots.push(match shared {
                Some(slot) => slot,
                None => self.connect(operation).await,
            });
        }
        slots
    }

    async fn connect(&self, operation: Operation) -> Slot {
        let peer = self.peer;
        let is_job = operation == Operation::Job;
        let endpoint = || self.endpoint.as_ref().unwrap();
        match peer {
            Peer::Etcd => Slot::Etcd(etcd::Slot::connect(endpoint()).await.unwrap()),
            Peer::Floor => Slot::Floor(floor::Slot::start()),
            Peer::Jetstream | Peer::JetstreamSynced if is_job => {
                Slot::Jobs(jobs::Slot::jetstream(endpoint()).await)
            }
            Peer::Jetstream
            | Peer::JetstreamKv
            | Peer::JetstreamSynced
            | Peer::Nats
            | Peer::NatsPort => Slot::Nats(nats::Slot::connect(endpoint()).await.unwrap()),
            Peer::Relayed => Slot::Zmesh(self.members.as_ref().unwrap().connect_relayed().await),
            Peer::Ordered | Peer::Unencrypted | Peer::Zmesh => {
                let slot = self.members.as_ref().unwrap().connect().await;
                if is_job {
                    Slot::Jobs(jobs::Slot::zmesh(&slot.node, peer == Peer::Ordered).await)
                } else {
                    Slot::Zmesh(slot)
                }
            }
            Peer::ReadsLast | Peer::RedisPort | Peer::Valkey | Peer::ValkeyWaiting => {
                Slot::Redis(redis::Slot::connect(endpoint(), peer).await.unwrap())
            }
        }
    }
}

/// Whether this is a `nats-server` before 2.10, such as Debian 12 has, which cannot sync every write.
fn is_outdated_nats(version: &str) -> bool {
    let minor = version.strip_prefix("nats-server: v2.").and_then(|rest| rest.split('.').next());
    minor.is_some_and(|minor| minor.len() == 1)
}

/// One logical client, which runs operations sequentially.
#[expect(clippy::large_enum_variant, reason = "there are only a few hundred slots")]
pub(crate) enum Slot {
    Etcd(etcd::Slot),
    Floor(floor::Slot),
    Jobs(jobs::Slot),
    Nats(nats::Slot),
    Redis(redis::Slot),
    Zmesh(zmesh_peer::Slot),
}

impl Slot {
    /// Runs one operation. `key` chooses each of its keys.
    pub(crate) async fn run(&mut self, operation: Operation, mut key: impl FnMut() -> u64) {
        match self {
            Self::Etcd(slot) => slot.run(operation, key).await,
            Self::Floor(slot) => slot.run(operation).await,
            Self::Jobs(slot) => slot.run(key()).await,
            Self::Nats(slot) => slot.run(operation, key()).await,
            Self::Redis(slot) => slot.run(operation, key).await,
            Self::Zmesh(slot) => slot.run(operation, key).await,
        }
    }

    /// Another slot on the same connection, if that can be shared.
    fn share(&self) -> Option<Self> {
        match self {
            Self::Etcd(slot) => Some(Self::Etcd(slot.clone())),
            Self::Jobs(slot) => Some(Self::Jobs(slot.clone())),
            Self::Nats(slot) => Some(Self::Nats(slot.clone())),
            Self::Zmesh(slot) => Some(Self::Zmesh(slot.clone())),
            Self::Floor(_) | Self::Redis(_) => None,
        }
    }
}
