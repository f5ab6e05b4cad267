//! Shell: Configures a node, and starts it with its built-in services: the access policy, sites,
//! publishing, calls and the status.

use std::num::NonZeroU32;
use std::path::{Path, PathBuf};
use std::time::Duration;

use zmesh_base::{Wall, internals};
use zmesh_mesh::link::heartbeat::Heartbeat;
use zmesh_mesh::link::send_queue::QueueLimits;
use zmesh_mesh::message::peer_choice::Filter;
use zmesh_mesh::options::Options;
use zmesh_mesh::rights::credentials::read_token_file;
use zmesh_mesh::{StartError, call, site};
use zmesh_protocol::join::Token;
use zmesh_transport::keys::{AllowList, KeyPair};
use zmesh_transport::transport::{self, Address, InvalidAddress, Transport};

use crate::join::renewal::{HeldToken, KeyOrigin};
use crate::node::Node;
use crate::{access, publish, status};

/// The configuration of a node. See [`Node`] for an example.
#[must_use = "a builder does nothing until it is started"]
pub struct Builder {
    pub(crate) options: Options,
    policy_file: Option<PathBuf>,
    token_file: Option<PathBuf>,
}

impl Node {
    /// Configures a node with this id; [`Builder::start`] starts it.
    pub fn builder(id: impl Into<String>) -> Builder {
        Builder { options: Options::new(id.into()), policy_file: None, token_file: None }
    }
}

#[internals]
impl Builder {
    /// The name of the node's mesh [default: `zmesh`]. Nodes with different cluster names refuse
    /// each other.
    pub fn cluster(mut self, name: impl Into<String>) -> Self {
        self.options.cluster = name.into();
        self
    }

    /// The address to listen on, such as `tcp://127.0.0.1:7700` [default: do not listen]. Port 0
    /// selects any free port.
    pub fn bind(mut self, address: impl IntoAddress) -> Self {
        self.options.bind = Some(address.into_address());
        self
    }

    /// The address advertised to peers [default: the bound address]. Required when the bound
    /// address is a wildcard.
    pub fn advertise(mut self, address: impl IntoAddress) -> Self {
        self.options.advertise = Some(address.into_address());
        self
    }

    /// Adds an address to dial. One address is enough: gossip finds the rest of the mesh.
    ///
    /// All nodes can be given the same list: each skips its own address, even under an alias.
    ///
    /// A node that only dials is linked to the nodes that [listen](Self::listen). It
    /// reaches others like itself through one of those, which costs a further hop.
    /// [`unlinked`](zmesh_mesh::Mesh::unlinked) reports which addresses have no link, and why.
    pub fn connect(mut self, address: impl IntoAddress) -> Self {
        self.options.seeds.push(address.into_address());
        self
    }

    /// A label to announce to peers, which can filter by it.
    pub fn label(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.options.labels.insert(name.into(), value.into());
        self
    }

    /// The heartbeat settings, which determine when a silent peer is considered dead
    /// [default: [`Heartbeat::balanced`]].
    pub fn heartbeat(mut self, heartbeat: Heartbeat) -> Self {
        self.options.heartbeat = heartbeat;
        self
    }

    /// How long an idle node keeps polling before it sleeps
    /// [default: 200 µs with a [native](transport::Kind::Native) transport, else zero, which
    /// disables busy polling].
    ///
    /// The node polls only on a current-thread runtime, where no other thread waits on its sockets,
    /// and only while most messages arrive within the limit. Other tasks run between polls. Time
    /// that a replica on the node spends waiting for a fast disk does not count towards the limit.
    /// A larger limit avoids the wake-up for slower replies too, but keeps a CPU busy while the
    /// node waits for them.
    pub fn busy_poll(mut self, limit: Duration) -> Self {
        self.options.busy_poll = Some(limit);
        self
    }

    /// How long a request waits for its reply, unless it sets its own timeout [default: 5 s].
    pub fn request_timeout(mut self, timeout: Duration) -> Self {
        self.options.request_timeout = timeout;
        self
    }

    /// The maximum payload size, in both directions [default: 8 MiB; at most 1 GiB]. With a larger
    /// limit, one message may block a link for longer and use more memory. Use the same limit on
    /// all nodes.
    pub fn payload_bytes_max(mut self, bytes: usize) -> Self {
        self.options.payload_bytes_max = bytes;
        self
    }

    /// The maximum number of messages and bytes queued for sending to one peer
    /// [default: 131,072 and 64 MiB]. The same limits apply separately to that peer's messages
    /// queued for local handlers. With larger limits, a slow peer or handler costs more memory.
    /// With smaller limits, bursts are refused sooner.
    pub fn queue(mut self, messages_max: usize, bytes_max: usize) -> Self {
        self.options.queue = QueueLimits { messages_max, bytes_max, ..self.options.queue };
        self
    }

    /// The maximum number of bytes queued for sending to all peers together [default: 1 GiB]. The
    /// same limit applies separately to messages queued for local handlers. With a larger limit,
    /// many slow peers cost more memory. With a smaller limit, they block messages to other peers
    /// sooner.
    pub fn queue_total(mut self, bytes_max: usize) -> Self {
        self.options.queue.total_bytes_max = bytes_max;
        self
    }

    /// The memory that the node may use for messages, in bytes [default: no overall limit].
    ///
    /// A little over half of it is the node's [budget](zmesh_mesh::Mesh::budget). The limits of the send
    /// queues, the handler queues and the queues of replicas are lowered to fit into the rest, but
    /// each can always hold the largest payload. The data of replicas is not included.
    ///
    /// Large values that were read from the store or the log count for as long as the program
    /// holds them. When the budget is exhausted, reads of more fail with
    /// [`ErrorCode::Busy`](zmesh_base::error::ErrorCode::Busy), and subscriptions treat their queues as
    /// full. One that makes publishers wait instead queues a quarter of the subscriptions' budget
    /// for each.
    pub fn memory_max(mut self, bytes: usize) -> Self {
        self.options.memory_max = Some(bytes);
        self
    }

    /// The maximum number of outgoing requests in flight [default: 65,536].
    pub fn in_flight_max(mut self, requests: usize) -> Self {
        self.options.in_flight_max = requests;
        self
    }

    /// The maximum number of peers that may dial this node [default: 4,096]; more are refused.
    pub fn peers_max(mut self, peers: usize) -> Self {
        self.options.peers_max = peers;
        self
    }

    /// The maximum number of requests and ticks that a peer may send per second on one link, which
    /// is also the burst size [default: no limit]. Further requests are answered with `BUSY`;
    /// further ticks are dropped and counted. Messages between members of replicated services have
    /// no limit.
    pub fn peer_rate(mut self, per_second: Option<NonZeroU32>) -> Self {
        self.options.peer_rate = per_second;
        self
    }

    /// Whether to dial addresses that peers announce or gossip [default: yes]. If not, the node
    /// dials only the configured addresses.
    pub fn gossip(mut self, gossip: bool) -> Self {
        self.options.gossip = gossip;
        self
    }

    /// Makes random choices repeatable [default: seeded by the system]. For tests and simulations.
    pub fn seed(mut self, seed: u64) -> Self {
        self.options.seed = Some(seed);
        self
    }

    /// The wall clock, for record timestamps and the store's time [default: the system clock]. For
    /// simulations.
    #[internal]
    pub(crate) fn wall(mut self, wall: Wall) -> Self {
        self.options.wall = wall;
        self
    }

    /// Which transport to use [default: that of `ZMESH_TRANSPORT`; without it native, or libzmq if
    /// an address given here is `inproc`].
    /// Nodes with different transports interoperate.
    pub fn transport_kind(mut self, kind: transport::Kind) -> Self {
        self.options.transport_kind = Some(kind);
        self
    }

    /// Uses this transport, overriding [`Builder::transport_kind`].
    pub fn transport(mut self, transport: impl Transport + 'static) -> Self {
        self.options.transport = Some(Box::new(transport));
        self
    }

    /// The keys of this node [default: none]. With keys every link is encrypted, and every address
    /// that the node dials must contain the key of its listener: `tcp://HOST:PORT#KEY`.
    pub fn keys(mut self, keys: KeyPair) -> Self {
        self.options.keys = Some(keys);
        self
    }

    /// The allow-list of a node with keys: which keys may connect, and their roles [default: none].
    /// With a list, the node dials only keys that have the peer role. Without a list, it dials the
    /// configured addresses and the addresses learned from those peers. [`allow`](zmesh_mesh::Mesh::allow) replaces
    /// the list.
    pub fn allow(mut self, allowed: AllowList) -> Self {
        self.options.allowed = Some(allowed);
        self
    }

    /// Allows a node without keys to listen where other machines can reach it, and to dial them
    /// [default: no]. Anyone on the network between them can then read, change and forge every
    /// message.
    pub fn insecure(mut self, insecure: bool) -> Self {
        self.options.insecure = insecure;
        self
    }

    /// Makes a service listen, so that its callers reach it in one hop [default: no].
    ///
    /// Unless it has a [`bind`](Self::bind) address, the node takes a free port of the interface that
    /// leads to the nodes it dials. Callers use a relay while they cannot dial that, and
    /// [`Mesh::reachable`](zmesh_mesh::Mesh::reachable) tells them why. In a secure cluster, they
    /// learn the address only if the identity of the node's [token](Self::join_token) is discoverable.
    ///
    /// The start resolves the host names of those nodes. If none can be resolved, or no interface
    /// leads there, the node logs a warning and only dials.
    pub fn listen(mut self, listens: bool) -> Self {
        self.options.listens = listens;
        self
    }

    /// Joins the cluster that has issued this token, which supplies the name of the mesh and the
    /// addresses and keys of its members.
    ///
    /// The node presents the token in the background, and then connects with its own
    /// [key](Self::keys). [`Mesh::unlinked`](zmesh_mesh::Mesh::unlinked) and the log output report
    /// a refusal. A key that was admitted once stays valid after the token has expired. Without
    /// keys the node generates some, and so needs a valid token at every start.
    ///
    /// The node gets the token's identity, and is never a peer. If it listens, it accepts the
    /// identities of the cluster's access policy.
    ///
    /// # Examples
    ///
    /// ```
    /// # fn example(text: &str) -> Result<(), Box<dyn std::error::Error>> {
    /// let node = zmesh::Node::builder("orders-1").join_token(text.parse()?).start()?;
    /// # Ok(()) }
    /// ```
    pub fn join_token(mut self, token: Token) -> Self {
        token.cluster().clone_into(&mut self.options.cluster);
        self.options.token = Some(token);
        self.token_file = None;
        self
    }

    /// Like [`join_token`](Self::join_token), with the token in a file.
    ///
    /// While the members refuse the node, it rereads the file every second, so a rotation needs no
    /// restart. With a new token it replaces its keys, unless they came from [`keys`](Self::keys).
    ///
    /// # Errors
    ///
    /// [`StartError::Options`]: the file cannot be read, or has no token.
    pub fn join_token_file(mut self, file: impl AsRef<Path>) -> Result<Self, StartError> {
        self = self.join_token(read_token_file(file.as_ref()).map_err(StartError::Options)?);
        // The program may change its working directory.
        self.token_file = std::path::absolute(file).ok();
        Ok(self)
    }

    /// Adds a hub: a node in another site that this node dials. Other sites reach this node and its
    /// site through the hub.
    ///
    /// With several hubs, the next is tried when one is lost or refuses. All nodes of a site may be
    /// given the same hubs: one node connects and the others stand by. [`uplink`](zmesh_mesh::Mesh::uplink) reports the
    /// state.
    ///
    /// Do not also pass a hub to [`connect`](Self::connect): that would merge the two sites.
    pub fn uplink(mut self, hub: impl IntoAddress) -> Self {
        self.options.sites.uplinks.push(hub.into_address());
        self
    }

    /// The maximum number of nodes that may use this node as their hub [default: 64]. Further nodes
    /// are refused and referred to other hubs. With 0, this node is never a hub.
    pub fn uplinks_max(mut self, nodes: usize) -> Self {
        self.options.sites.joined_max = nodes;
        self
    }

    /// Which nodes may use this node as their hub [default: all that may connect].
    pub fn admit_uplinks(mut self, filter: &Filter) -> Self {
        self.options.sites.admits = filter.clone();
        self
    }

    /// The file in which the node keeps its last copy of the access policy [default: none, or in the
    /// data directory of its replicas]. With it, the node applies the policy from its start, even if
    /// no member is reachable. Whoever can write the file decides who may connect.
    pub fn policy_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.policy_file = Some(path.into());
        self
    }

    /// Starts the node on the current tokio runtime.
    ///
    /// Returns once the node is listening; links to peers come up in the background.
    ///
    /// # Errors
    ///
    /// [`StartError`]: nothing was started. Outside a tokio runtime it is
    /// [`NoRuntime`](StartError::NoRuntime).
    pub fn start(self) -> Result<Node, StartError> {
        let Self { mut options, policy_file, token_file } = self;
        let transport = options.choose_transport()?;
        options.choose_address();
        let token = options.apply_token()?;
        let sites = std::mem::take(&mut options.sites);
        let hubs = site::hubs(&options, &sites)?;
        let (mesh, driver) = options.build()?;
        let node = Node::from(mesh);
        let handled = access::start_service(&node, policy_file)
            .and_then(|()| site::start_service(&node, hubs, sites))
            .and_then(|()| publish::start_service(&node))
            .and_then(|()| call::start_service(&node))
            .and_then(|()| status::serve_default(&node, transport));
        debug_assert!(handled.is_ok(), "no other handler is registered for these subjects");
        // On another thread, the driver could answer a peer before a service has its handlers. The
        // peer would conclude that this node lacks the service, and never ask again.
        tokio::spawn(driver);
        if let Some((token, is_temporary, seeds)) = token {
            let keys = if is_temporary { KeyOrigin::Generated } else { KeyOrigin::Given };
            HeldToken { token, file: token_file, seeds, keys }.maintain(&node);
        }
        Ok(node)
    }
}

impl std::fmt::Debug for Builder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Builder").field("id", &self.options.id).finish_non_exhaustive()
    }
}

/// A value that can be converted to an [`Address`].
pub trait IntoAddress {
    /// Converts the value to an address.
    ///
    /// # Errors
    ///
    /// [`InvalidAddress`]: the value is not a valid address.
    fn into_address(self) -> Result<Address, InvalidAddress>;
}

impl IntoAddress for Address {
    fn into_address(self) -> Result<Address, InvalidAddress> {
        Ok(self)
    }
}

impl IntoAddress for &Address {
    fn into_address(self) -> Result<Address, InvalidAddress> {
        Ok(self.clone())
    }
}

impl IntoAddress for &str {
    fn into_address(self) -> Result<Address, InvalidAddress> {
        self.parse()
    }
}

impl IntoAddress for String {
    fn into_address(self) -> Result<Address, InvalidAddress> {
        self.parse()
    }
}
