//! Shell: The options of a node with their defaults and checks, and the construction of its [`Mesh`].

use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use zmesh_base::{Clock, Incarnation, NodeId, Wall, watch};
use zmesh_protocol::headers::Headers;
use zmesh_protocol::labels::{LABEL_BYTES_MAX, LABELS_MAX, Labels};
use zmesh_transport::keys::{AllowList, KeyPair};
#[cfg(feature = "libzmq")]
use zmesh_transport::transport::libzmq::ZmqTransport;
use zmesh_transport::transport::native::NativeTransport;
use zmesh_transport::transport::{self, Address, InvalidAddress, Transport};

use crate::core::{Core, Settings, system_bytes_max};
use crate::driver::Driver;
use crate::error::StartError;
use crate::link::heartbeat::Heartbeat;
use crate::link::identity::Identity;
use crate::link::send_queue::QueueLimits;
use crate::link::trust::Trust;
use crate::memory::{Memory, QUEUED_MESSAGE_BYTES};
use crate::mesh::{Handle, Mesh};
use crate::message::peer_choice::Filter;
use crate::peers::{PUBLISH_LABEL, publish_label};
use crate::rights::credentials::OwnKeys;
use crate::shared::Shared;
use crate::wire::handshake::CLUSTER_NAME_BYTES_MAX;
use crate::wire::part::PARTS_LABEL;

mod listen;
mod token;

/// The upper bound of the payload limit: one message must fit into memory, and its length into 4
/// bytes.
const PAYLOAD_BYTES_MAX_MAX: usize = 1024 * 1024 * 1024;

/// The transport that `ZMESH_TRANSPORT` selects, unless that is unset or empty.
///
/// # Errors
///
/// The variable names no transport.
pub fn transport_from_env() -> Result<Option<transport::Kind>, StartError> {
    match std::env::var_os("ZMESH_TRANSPORT").unwrap_or_default().to_string_lossy().trim() {
        "" => Ok(None),
        "libzmq" => Ok(Some(transport::Kind::Libzmq)),
        "native" => Ok(Some(transport::Kind::Native)),
        other => Err(StartError::Options(format!(
            "invalid ZMESH_TRANSPORT: {other:?}: expected `native` or `libzmq`"
        ))),
    }
}

/// The settings that the `site` module needs when a node starts.
#[derive(Debug)]
pub struct SiteSettings {
    /// Hubs in the order in which they are tried.
    pub uplinks: Vec<Result<Address, InvalidAddress>>,
    /// Maximum number of nodes that may use this node as their hub.
    pub joined_max: usize,
    /// Which nodes may use this node as their hub.
    pub admits: Filter,
}

impl Default for SiteSettings {
    fn default() -> Self {
        Self { uplinks: Vec::new(), joined_max: 64, admits: Filter::any() }
    }
}

/// What a node starts with.
#[allow(missing_docs, reason = "the methods of `zmesh::Options` document the fields")]
pub struct Options {
    pub id: String,
    pub cluster: String,
    pub bind: Option<Result<Address, InvalidAddress>>,
    pub advertise: Option<Result<Address, InvalidAddress>>,
    pub listens: bool,
    pub seeds: Vec<Result<Address, InvalidAddress>>,
    pub labels: Labels,
    pub heartbeat: Heartbeat,
    pub request_timeout: Duration,
    pub payload_bytes_max: usize,
    pub queue: QueueLimits,
    pub memory_max: Option<usize>,
    pub in_flight_max: usize,
    pub peers_max: usize,
    pub peer_rate: Option<NonZeroU32>,
    pub events_max: usize,
    pub gossip: bool,
    pub seed: Option<u64>,
    pub wall: Wall,
    pub transport: Option<Box<dyn Transport>>,
    pub transport_kind: Option<transport::Kind>,
    pub busy_poll: Option<Duration>,
    pub keys: Option<KeyPair>,
    pub allowed: Option<AllowList>,
    pub insecure: bool,
    pub token: Option<zmesh_protocol::join::Token>,
    pub sites: SiteSettings,
}

impl Options {
    /// The defaults for a node with this id.
    pub fn new(id: String) -> Self {
        Self {
            id,
            cluster: "zmesh".to_owned(),
            bind: None,
            advertise: None,
            listens: false,
            seeds: Vec::new(),
            labels: Labels::new(),
            heartbeat: Heartbeat::default(),
            request_timeout: Duration::from_secs(5),
            payload_bytes_max: 8 * 1024 * 1024,
            queue: QueueLimits {
                messages_max: (64 << 20) / QUEUED_MESSAGE_BYTES,
                bytes_max: 64 << 20,
                total_bytes_max: 1 << 30,
            },
            memory_max: None,
            in_flight_max: 65_536,
            peers_max: 4_096,
            peer_rate: None,
            events_max: 1_024,
            gossip: true,
            seed: None,
            wall: Wall::system(),
            transport: None,
            transport_kind: None,
            busy_poll: None,
            keys: None,
            allowed: None,
            insecure: false,
            token: None,
            sites: SiteSettings::default(),
        }
    }

    /// Builds the bare node and its driver, which the caller must spawn. The caller first
    /// registers its services, so that no peer finds one missing.
    ///
    /// # Errors
    ///
    /// [`StartError`]: the options are invalid, or the address cannot be bound.
    pub fn build(mut self) -> Result<(Mesh, impl Future<Output = ()> + Send), StartError> {
        let runtime = tokio::runtime::Handle::try_current().map_err(|_| StartError::NoRuntime)?;
        let node = NodeId::new(&self.id).map_err(|error| StartError::Options(error.to_string()))?;
        self.check()?;
        // The application is responsible for the security of its own transport.
        self.insecure |= self.transport.is_some();
        self.transport_kind = Some(self.kind());
        let seeds = std::mem::take(&mut self.seeds).into_iter().collect::<Result<Vec<_>, _>>()?;
        // All nodes can share one peer list without putting their own key on their allow-list.
        let own_key = self.keys.as_ref().map(KeyPair::public);
        let is_ours = |seed: &Address| own_key.is_some() && seed.key() == own_key;
        let seeds: Vec<Address> = seeds.into_iter().filter(|seed| !is_ours(seed)).collect();
        let mut rng = self.rng();
        let incarnation = Incarnation::random(&mut rng);
        let options = self.transport_options();
        seeds.iter().try_for_each(|seed| self.trust().may_dial(seed))?;
        let busy_poll = self.busy_poll.unwrap_or_else(|| match &self.transport {
            Some(_) => Duration::ZERO,
            None => self.kind().busy_poll(),
        });
        // libzmq does not report progress on a partially received message, so ask peers to split
        // large messages into parts. Parts also count against a limit for all peers together.
        let wants_parts = self.transport.is_none()
            && (self.kind() == transport::Kind::Libzmq || Memory::wants_parts(self.memory_max));
        let mut transport = match self.transport.take() {
            Some(transport) => transport,
            None => self.make_transport(options),
        };
        transport.allow(Arc::new(self.allowed.clone().unwrap_or_default()));
        transport.tolerate_silence(self.heartbeat.ghost_timeout);
        let address = self.bind_listener(transport.as_mut())?;
        let mut identity = Identity::new(&self.cluster, node.clone(), incarnation);
        identity.address.clone_from(&address);
        identity.labels = std::mem::take(&mut self.labels);
        if identity.labels.len() < LABELS_MAX {
            identity.labels.insert(PUBLISH_LABEL.to_owned(), publish_label(incarnation));
        }
        if wants_parts && identity.labels.len() < LABELS_MAX {
            identity.labels.insert(PARTS_LABEL.to_owned(), "1".to_owned());
        }
        let clock = Clock::start();
        let memory = Memory::new(self.memory_max, system_bytes_max(self.payload_bytes_max));
        let core = self.core(clock, identity, &memory, rng);
        let shared = Arc::new(Shared::new(clock, core, self.events_max, runtime));
        let (finish, finished) = watch::channel(false);
        for seed in seeds {
            shared.with(|core, now| core.connect(now, seed))?;
        }
        tracing::info!(%node, %incarnation, address = address.as_ref().map(tracing::field::display), "node started");
        let attached = Arc::default();
        let memory = Arc::new(memory);
        let own_keys = Arc::new(OwnKeys::new(self.keys.clone(), address));
        let handle = |weak: Option<_>| Handle {
            address_release: weak.as_ref().and_then(|_| transport.address_release()),
            shared: Arc::clone(&shared),
            node: node.clone(),
            incarnation,
            request_timeout: self.request_timeout,
            payload_bytes_max: self.payload_bytes_max,
            wall: self.wall.clone(),
            memory: Arc::clone(&memory),
            own_keys: Arc::clone(&own_keys),
            finished: finished.clone(),
            attached: Arc::clone(&attached),
            weak,
        };
        let handle = Arc::new(handle(Some(Arc::new(handle(None)))));
        let node = Mesh { handle, headers: Headers::new(), behalf: None };
        // A relay that got this only after the handshake would first send no routes.
        if node.is_hidden_service() && node.labels().len() < LABELS_MAX {
            node.set_system_label(crate::peers::RELAYED_LABEL, Some("1".to_owned()));
        }
        let driver = Driver::new(node.weak(), transport, busy_poll, finish);
        Ok((node, driver))
    }

    /// Checks whether the node may dial this address of another site.
    pub(crate) fn may_dial_outside(&self, address: &Address) -> Result<(), StartError> {
        let is_dialed = match &self.transport {
            // The application is responsible for the security of its own transport.
            Some(_) if self.keys.is_none() => Ok(()),
            _ => self.trust().may_dial_outside(address),
        };
        Ok(is_dialed?)
    }

    fn trust(&self) -> Trust {
        match (&self.keys, &self.allowed) {
            (None, _) => Trust::Open { insecure: self.insecure },
            (Some(_), Some(list)) => Trust::Listed(Arc::new(list.clone())),
            (Some(_), None) => Trust::Told,
        }
    }

    fn make_transport(&self, options: transport::Options) -> Box<dyn Transport> {
        let keys = self.keys.clone();
        #[cfg(feature = "libzmq")]
        if self.kind() == transport::Kind::Libzmq {
            return Box::new(ZmqTransport::new(options).with_keys(keys));
        }
        Box::new(NativeTransport::new(options).with_keys(keys))
    }

    fn rng(&self) -> fastrand::Rng {
        match self.seed {
            Some(seed) => fastrand::Rng::with_seed(seed),
            None => fastrand::Rng::with_seed(entropy()),
        }
    }

    fn check(&self) -> Result<(), StartError> {
        let wrong = |text: String| Err(StartError::Options(text));
        if self.kind() == transport::Kind::Libzmq && !cfg!(feature = "libzmq") {
            let text = "this build has only the native transport, so neither ZMESH_TRANSPORT=libzmq \
                        nor inproc addresses work; in Rust, enable the feature `libzmq` of zmesh";
            return wrong(text.to_owned());
        }
        #[cfg(feature = "libzmq")]
        if self.kind() == transport::Kind::Libzmq && !transport::libzmq::version().1 {
            let text = "the linker has preferred a libzmq without the corrections of zmesh: remove the \
                        other libzmq from the build, or use the native transport";
            return wrong(text.to_owned());
        }
        self.check_keys()?;
        if let Err(error) = self.heartbeat.check() {
            return wrong(error.to_string());
        }
        if self.cluster.is_empty() || self.cluster.len() > CLUSTER_NAME_BYTES_MAX {
            return wrong(format!(
                "the cluster name must have 1 to {CLUSTER_NAME_BYTES_MAX} bytes"
            ));
        }
        let long = |text: &str| text.len() > LABEL_BYTES_MAX;
        if self.labels.len() > LABELS_MAX || self.labels.iter().any(|(k, v)| long(k) || long(v)) {
            return wrong(format!("at most {LABELS_MAX} labels of {LABEL_BYTES_MAX} bytes each"));
        }
        if self.payload_bytes_max > PAYLOAD_BYTES_MAX_MAX {
            return wrong(format!(
                "payload_bytes_max is {} and may be at most {PAYLOAD_BYTES_MAX_MAX}",
                self.payload_bytes_max
            ));
        }
        if self.queue.total_bytes_max < self.queue.bytes_max {
            return wrong(format!(
                "the total queue limit of {} bytes is less than the per-peer limit of {}",
                self.queue.total_bytes_max, self.queue.bytes_max
            ));
        }
        if self.queue.messages_max == 0 || self.in_flight_max == 0 || self.peers_max == 0 {
            return wrong("a limit of 0 would refuse everything".to_owned());
        }
        Ok(())
    }

    /// Checks that keys and addresses are consistent.
    fn check_keys(&self) -> Result<(), StartError> {
        let wrong = |text: &str| Err(StartError::Options(text.to_owned()));
        let bind = self.bind.as_ref().and_then(|bind| bind.as_ref().ok());
        match (&self.keys, bind) {
            (None, _) if self.allowed.is_some() => wrong("an allow-list needs keys"),
            (None, Some(bind))
                if !bind.is_local() && !self.insecure && self.transport.is_none() =>
            {
                Err(StartError::Insecure { bind: bind.clone() })
            }
            (None, _) => Ok(()),
            (Some(_), _) if self.insecure => wrong("keys and insecure are mutually exclusive"),
            (Some(_), Some(_)) if self.allowed.is_none() => {
                wrong("a node that listens with keys needs an allow-list")
            }
            (Some(_), _) => Ok(()),
        }
    }

    /// Takes the transport from `ZMESH_TRANSPORT`, unless the program has chosen one.
    ///
    /// # Errors
    ///
    /// The variable names no transport.
    pub fn choose_transport(&mut self) -> Result<transport::Kind, StartError> {
        if self.transport_kind.is_none() && self.transport.is_none() {
            self.transport_kind = transport_from_env()?;
        }
        let kind = self.kind();
        Ok(*self.transport_kind.insert(kind))
    }

    /// The kind of transport that the node will use.
    pub fn kind(&self) -> transport::Kind {
        let addresses = self.bind.iter().chain(&self.seeds).chain(&self.sites.uplinks).flatten();
        self.transport_kind.unwrap_or_else(|| transport::Kind::for_addresses(addresses))
    }

    fn bind_listener(
        &mut self,
        transport: &mut dyn Transport,
    ) -> Result<Option<Address>, StartError> {
        let Some(bind) = self.bind.take() else { return Ok(None) };
        let bound = transport.bind(&bind?)?;
        let advertised = match self.advertise.take().transpose()? {
            Some(advertised) => advertised.with_key(bound.key()),
            None => bound.clone(),
        };
        if advertised.is_dialable() {
            Ok(Some(advertised))
        } else {
            Err(StartError::Advertise { bound })
        }
    }

    fn transport_options(&self) -> transport::Options {
        transport::Options {
            message_bytes_max: system_bytes_max(self.payload_bytes_max) + 4096,
            ..transport::Options::default()
        }
    }

    /// Creates the core, with queue limits that fit into the node's memory.
    fn core<T>(
        &mut self,
        clock: Clock,
        identity: Identity,
        memory: &Memory,
        rng: fastrand::Rng,
    ) -> Core<T> {
        self.queue = memory.fit(self.queue);
        let mut core = Core::new(clock.now(), self.settings(Arc::new(identity)), self.trust(), rng);
        core.charge_replies_to(memory.limited().cloned());
        if self.listens {
            core.hide_service();
        }
        self.await_admission(clock.now(), &mut core);
        core
    }

    fn settings(&self, identity: Arc<Identity>) -> Settings {
        Settings {
            listens: identity.address.is_some(),
            identity,
            heartbeat: self.heartbeat,
            queue: self.queue,
            payload_bytes_max: self.payload_bytes_max,
            in_flight_max: self.in_flight_max,
            peers_max: self.peers_max,
            peer_rate: self.peer_rate,
            gossip: self.gossip,
        }
    }
}

/// A random seed, different in every process.
fn entropy() -> u64 {
    let (high, low) = uuid::Uuid::new_v4().as_u64_pair();
    high ^ low
}
