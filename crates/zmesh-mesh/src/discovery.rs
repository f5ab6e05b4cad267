//! Peer discovery: which addresses a node dials, and which peers it gossips about.
//!
//! One address is enough to find the whole mesh: peers gossip the nodes they are linked to, and
//! every node dials every address that it learns. Addresses from the application (seeds) are dialed
//! forever. Any other address is dropped once it has been both unreachable and absent from gossip
//! for [`FORGET_AFTER`]. While no seed answers, the last lost links are the only way back into the
//! mesh, so their addresses are kept. A node that has stopped in order may only be down for maintenance.
//!
//! A node gossips only about nodes that it is linked to. So dead nodes disappear from the gossip
//! after the ghost timeout (the timeout for a silent peer), and stale entries cannot circulate
//! forever.
//!
//! Pure: time enters as `now`, effects leave through [`Discovery::poll_output`]. Invariants: an
//! address is dialed at most once between its `Dial` and its `HangUp`; we dial neither our own
//! address nor our own id; gossip adds at most [`TARGETS_MAX`] addresses.

pub(crate) mod gossip;

use std::collections::VecDeque;
use std::time::Duration;

use zmesh_base::{NodeId, SmallMap, SmallSet, Time, earliest};
use zmesh_transport::keys::PublicKey;
use zmesh_transport::transport::Address;

use crate::link::identity::PeerInfo;
use crate::link::trust::{NotDialed, Trust};
use crate::wire::handshake::RefuseReason;
use crate::wire::system::{KNOWN_PEERS_MAX, KnownPeer, KnownPeers};

/// Maximum number of addresses kept; only seeds may exceed it.
pub const TARGETS_MAX: usize = 1_024;
/// How long a gossiped address is kept while it is unreachable and absent from gossip.
pub const FORGET_AFTER: Duration = Duration::from_secs(60);
/// How many lost addresses are kept beyond that. One that answers leads to all others.
const WAYS_BACK_MAX: usize = 16;
/// The time between two gossip messages when nothing has changed.
const GOSSIP_INTERVAL: Duration = Duration::from_secs(10);
/// With many peers, the peers are split into at most this many parts, and each periodic gossip
/// round goes to one part. This limits the traffic, which grows with the square of the number of
/// peers. Each peer still gets gossip within [`FORGET_AFTER`].
const PARTS_MAX: usize = 4;
/// Minimum number of peers in one gossip round.
const PART_PEERS: usize = 16;
/// How long changes are batched into one gossip message.
const GOSSIP_DEBOUNCE: Duration = Duration::from_millis(100);
/// The most handshakes that gossip keeps under way, so that a busy node dials more slowly. One that
/// takes longer than the wait stops counting, because its address may be dead. This paces the
/// CPU time of handshakes and refuses nothing: further addresses are dialed as these end.
const HANDSHAKES_MAX: usize = 32;
const HANDSHAKE_WAIT: Duration = Duration::from_millis(500);
/// How long to wait for a lost node to return at the same address before trying another address.
const RETURN_WAIT: Duration = Duration::from_secs(5);
/// Delay before redialing an address that refused us, or whose node is linked by another address.
const REDIAL_WAIT: Duration = Duration::from_secs(30);

/// A node's view of the addresses of other nodes. The [module](self) describes the protocol.
#[derive(Debug)]
pub struct Discovery {
    node: NodeId,
    address: Option<Address>,
    /// Whether gossiped addresses are dialed too, or only seeds.
    dials_gossiped: bool,
    trust: Trust,
    rng: fastrand::Rng,
    targets: SmallMap<Address, DialTarget>,
    /// Addresses in other sites, whose nodes do not join this site.
    outside: SmallSet<Address>,
    /// Addresses removed by the user, which must not be relearned from gossip.
    avoided: SmallSet<Address>,
    /// Peers we are linked to, in either direction or both.
    linked: SmallMap<NodeId, LinkedTarget>,
    /// What we gossip about those of them that listen. Thousands of others may only dial.
    entries: SmallMap<NodeId, KnownPeer>,
    gossip_at: Option<Time>,
    /// Whether anything changed since gossip was last sent to all peers. If not, `turn` selects
    /// which part of the peers gets the next round.
    has_changes: bool,
    turn: usize,
    /// The earliest time at which work is due. It is computed once per input, because the driver
    /// polls it in every loop iteration.
    wake_at: Option<Time>,
    outputs: VecDeque<Output>,
}

impl Discovery {
    /// Starts without peers. `node` and `address` are our own: they are never dialed.
    pub fn new(node: NodeId, address: Option<Address>, rng: fastrand::Rng) -> Self {
        Self {
            node,
            address,
            dials_gossiped: true,
            trust: Trust::Open { insecure: true },
            rng,
            targets: SmallMap::new(),
            outside: SmallSet::new(),
            avoided: SmallSet::new(),
            linked: SmallMap::new(),
            entries: SmallMap::new(),
            gossip_at: None,
            has_changes: false,
            turn: 0,
            wake_at: None,
            outputs: VecDeque::new(),
        }
    }

    /// Dials only seeds. Our peers are still gossiped to other nodes.
    #[must_use]
    pub fn seeds_only(mut self) -> Self {
        self.dials_gossiped = false;
        self
    }

    /// Dials only addresses that `trust` allows.
    #[must_use]
    pub fn trusting(mut self, trust: Trust) -> Self {
        self.trust = trust;
        self
    }

    /// Handles one input; its effects are read with [`Self::poll_output`].
    pub fn handle(&mut self, now: Time, input: Input) {
        match input {
            Input::AddOutside { address } => {
                self.outside.insert(address.clone());
                self.add_seed(now, address);
            }
            Input::AddSeed { address } => {
                self.outside.remove(&address);
                self.add_seed(now, address);
            }
            Input::Address(address) => self.set_address(now, address),
            Input::Changed { peer } => self.changed(now, &peer),
            Input::GaveUp { address, reason } => self.gave_up(now, &address, reason),
            Input::Heard(known) => {
                if !self.merge_gossip(now, known) && self.wake_at.is_none_or(|at| now < at) {
                    // Nothing changed, which is true of nearly all gossip in a large mesh.
                    return;
                }
            }
            Input::Joined { dialed, peer } => self.joined(now, dialed, &peer),
            Input::Left { dialed, node } => self.left(now, dialed, &node),
            Input::RemoveSeed { address } => {
                self.remove(&address);
                self.avoided.insert(address);
            }
            Input::Timeout => {}
            Input::Trust(trust) => self.set_trust(now, trust),
        }
        self.act(now);
    }

    /// Returns the next effect. Effects must be performed in this order.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// When [`Input::Timeout`] is due.
    #[inline]
    pub fn poll_timeout(&self) -> Option<Time> {
        self.wake_at
    }

    /// The addresses that are dialed, linked or not.
    pub fn dialed(&self) -> impl Iterator<Item = &Address> {
        let dialed = self.targets.iter().filter(|(_, target)| target.state.is_dialed());
        dialed.map(|(address, _)| address)
    }

    /// The keys of the addresses that are dialed, or will be.
    pub fn keys(&self) -> impl Iterator<Item = PublicKey> {
        self.targets.keys().filter_map(Address::key)
    }

    /// Whether this address is a seed that does not lead back to this node.
    pub fn is_seed(&self, address: &Address) -> bool {
        self.targets.get(address).is_some_and(DialTarget::is_wanted)
    }

    /// Whether this address is dialed to reach another site.
    pub fn is_outside(&self, address: &Address) -> bool {
        self.outside.contains(address)
    }

    /// Whether the application has removed this address.
    pub fn is_avoided(&self, address: &Address) -> bool {
        self.avoided.contains(address)
    }

    /// Whether the application has named an address that may lead to another node of this site.
    pub fn has_seeds(&self) -> bool {
        self.seeds().next().is_some()
    }

    fn seeds(&self) -> impl Iterator<Item = &DialTarget> {
        let targets = self.targets.iter();
        let seeds =
            targets.filter(|(address, target)| target.is_wanted() && !self.is_outside(address));
        seeds.map(|(_, seed)| seed)
    }

    /// Records that the node which has just left this address has stopped in order.
    pub fn said_goodbye(&mut self, address: &Address) {
        if let Some(target) = self.targets.get_mut(address) {
            target.has_stopped = true;
        }
    }

    /// The gossip entry for a node that we are linked to.
    pub fn known(&self, node: &NodeId) -> Option<&KnownPeer> {
        self.entries.get(node)
    }

    /// The gossip entries of all nodes that we are linked to.
    pub fn entries(&self) -> impl Iterator<Item = &KnownPeer> {
        self.entries.values()
    }

    /// The seeds that neither have a link nor lead to a node that is linked by another address.
    pub fn unlinked(&self) -> Vec<Address> {
        let is_missing = |target: &DialTarget| {
            target.is_wanted() && !target.state.is_linked() && !target.is_reached(&self.linked)
        };
        let targets = self.targets.iter().filter(|(_, target)| is_missing(target));
        targets.map(|(address, _)| address.clone()).collect()
    }

    /// Whether an address that gossip has named leads to no linked node.
    pub fn has_unlinked_finds(&self) -> bool {
        self.targets.values().any(|target| {
            let is_open = !matches!(target.state, State::Linked | State::Ourselves);
            !target.seed && is_open && !target.is_reached(&self.linked)
        })
    }

    fn add_seed(&mut self, now: Time, address: Address) {
        self.avoided.remove(&address);
        let ourselves = self.is_ours(&address);
        let target = self.targets.entry(address).or_insert_with(|| DialTarget::new(now));
        target.seed = true;
        match &mut target.state {
            state if ourselves => *state = State::Ourselves,
            State::Waiting { dial_at } => *dial_at = now,
            State::Dialed { .. } | State::Linked | State::Ourselves => {}
        }
    }

    /// Whether an address is known to be our own. An alias of our address is detected only by
    /// dialing it.
    pub fn is_ours(&self, address: &Address) -> bool {
        leads_to(self.address.as_ref(), address)
    }

    fn set_address(&mut self, now: Time, address: Option<Address>) {
        self.address = address;
        for (address, target) in &mut self.targets {
            if leads_to(self.address.as_ref(), address) {
                if target.state.is_dialed() {
                    self.outputs.push_back(Output::HangUp { address: address.clone() });
                }
                target.state = State::Ourselves;
            } else if matches!(target.state, State::Ourselves) {
                target.state = State::Waiting { dial_at: now };
            }
        }
    }

    /// Disconnects from addresses that the new policy forbids, and dials those that it allows.
    fn set_trust(&mut self, now: Time, trust: Trust) {
        self.trust = trust;
        for (address, target) in &mut self.targets {
            let is_outside = self.outside.contains(address);
            match (may_dial(&self.trust, address, is_outside), &mut target.state) {
                (Err(_), state) if state.is_dialed() => {
                    *state = State::Waiting { dial_at: now + REDIAL_WAIT };
                    self.outputs.push_back(Output::HangUp { address: address.clone() });
                }
                (Ok(()), State::Waiting { dial_at }) => *dial_at = now,
                (Ok(()) | Err(_), _) => {}
            }
        }
    }

    /// Merges received gossip; returns whether any of it was new.
    fn merge_gossip(&mut self, now: Time, known: KnownPeers) -> bool {
        let mut is_new = false;
        for peer in known.peers.into_iter().take(KNOWN_PEERS_MAX) {
            is_new |= self.learn(now, peer.node, peer.address);
        }
        is_new
    }

    /// Merges one gossip entry; returns whether it was new.
    fn learn(&mut self, now: Time, node: NodeId, address: Address) -> bool {
        let ourselves = node == self.node || self.is_ours(&address);
        if !self.dials_gossiped
            || ourselves
            || !address.is_dialable()
            || self.trust.may_dial(&address).is_err()
            || self.avoided.contains(&address)
        {
            return false;
        }
        if let Some(target) = self.targets.get_mut(&address) {
            target.mentioned = now;
            // Gossip does not change the node name of a seed or of a linked address.
            let may_differ = !target.state.is_linked() && !target.seed;
            let is_other = may_differ && target.node.as_ref() != Some(&node);
            if is_other {
                target.node = Some(node);
            }
            return is_other;
        }
        if self.targets.len() >= TARGETS_MAX {
            return false;
        }
        let target = DialTarget { node: Some(node), ..DialTarget::new(now) };
        self.targets.insert(address, target);
        debug_assert!(self.targets.len() <= TARGETS_MAX, "only seeds exceed the limit");
        true
    }

    fn joined(&mut self, now: Time, dialed: Option<Address>, peer: &PeerInfo) {
        match dialed {
            Some(address) => {
                self.hang_up_duplicates(now, &address, &peer.node);
                let target = self.targets.entry(address).or_insert_with(|| DialTarget::new(now));
                target.node = Some(peer.node.clone());
                target.state = State::Linked;
                target.lost = None;
                target.has_stopped = false;
                self.linked.entry(peer.node.clone()).or_default().up = true;
            }
            None => self.linked.entry(peer.node.clone()).or_default().down = true,
        }
        self.changed(now, peer);
        // Gossip even if the new peer cannot be dialed, because it needs to learn about the other
        // nodes. But not in this step: it would drop gossip that precedes its `Welcome`.
        self.gossip_soon(now);
        self.gossip_at = self.gossip_at.max(Some(now + Duration::from_millis(1)));
    }

    fn gossip_soon(&mut self, now: Time) {
        self.has_changes = true;
        self.gossip_at = earliest(self.gossip_at, Some(now + GOSSIP_DEBOUNCE));
    }

    /// Closes all links to `node` except the newest, at `address`. The node's listener has already
    /// switched to the newest link.
    fn hang_up_duplicates(&mut self, now: Time, address: &Address, node: &NodeId) {
        for (duplicate, target) in &mut self.targets {
            let same = target.node.as_ref() == Some(node) && duplicate != address;
            // Keep dialing a seed that is not linked, because it may now lead to a different node.
            let dialed =
                if target.seed { target.state.is_linked() } else { target.state.is_dialed() };
            if same && dialed {
                target.state = State::Waiting { dial_at: now + REDIAL_WAIT };
                self.outputs.push_back(Output::HangUp { address: duplicate.clone() });
            }
        }
    }

    fn changed(&mut self, now: Time, peer: &PeerInfo) {
        if !self.linked.contains_key(&peer.node) {
            return;
        }
        let address = peer.address.clone();
        let entry = address.filter(|address| self.trust.may_dial(address).is_ok()).map(|address| {
            KnownPeer { node: peer.node.clone(), incarnation: peer.incarnation, address }
        });
        if self.known(&peer.node) == entry.as_ref() {
            return;
        }
        match &entry {
            Some(entry) => self.entries.insert(peer.node.clone(), entry.clone()),
            None => self.entries.remove(&peer.node),
        };
        if let Some(entry) = entry {
            self.learn(now, entry.node, entry.address);
            self.gossip_soon(now);
        }
    }

    fn left(&mut self, now: Time, dialed: Option<Address>, node: &NodeId) {
        if dialed.is_some() {
            self.hold_back(now, node);
        }
        let Some(linked) = self.linked.get_mut(node) else { return };
        match dialed {
            Some(address) => {
                // This may be a closed duplicate link, in which case the newer one is still up.
                if let Some(target) = self.targets.get_mut(&address)
                    && target.state.is_linked()
                {
                    target.state = State::Dialed { since: now };
                    target.lost = Some(now);
                }
                let up = |target: &DialTarget| {
                    target.node.as_ref() == Some(node) && target.state.is_linked()
                };
                linked.up = self.targets.values().any(up);
            }
            None => linked.down = false,
        }
        if !linked.up && !linked.down {
            self.linked.remove(node);
            self.entries.remove(node);
        }
    }

    /// Delays dialing the other addresses of a node that just left, because it usually returns at
    /// the same address.
    fn hold_back(&mut self, now: Time, node: &NodeId) {
        for target in self.targets.values_mut() {
            if let (State::Waiting { dial_at }, Some(there)) = (&mut target.state, &target.node)
                && there == node
            {
                *dial_at = (*dial_at).max(now + RETURN_WAIT);
            }
        }
    }

    fn gave_up(&mut self, now: Time, address: &Address, reason: Option<RefuseReason>) {
        let Some(target) = self.targets.get_mut(address) else { return };
        if reason == Some(RefuseReason::Itself) {
            target.state = State::Ourselves;
        } else if target.state.is_dialed() {
            // If the transport closed the link, retry sooner: one side may be about to add the
            // other's key to its allow-list.
            let wait = if reason.is_some() { REDIAL_WAIT } else { RETURN_WAIT };
            target.state = State::Waiting { dial_at: now + wait };
        }
        self.outputs.push_back(Output::HangUp { address: address.clone() });
    }

    fn remove(&mut self, address: &Address) {
        if let Some(target) = self.targets.remove(address)
            && target.state.is_dialed()
        {
            self.outputs.push_back(Output::HangUp { address: address.clone() });
        }
    }

    /// Does all work that is due, and computes the next wake-up time.
    fn act(&mut self, now: Time) {
        self.forget(now);
        let paced = self.dial(now);
        self.gossip(now);
        let due = |target: &DialTarget| match target.state {
            State::Waiting { dial_at } if !target.is_reached(&self.linked) => {
                Some(if target.seed { dial_at } else { dial_at.max(paced) })
            }
            State::Dialed { .. } | State::Linked | State::Ourselves | State::Waiting { .. } => None,
        };
        let targets = self.targets.values();
        let next = targets.map(|target| earliest(due(target), target.forget_at()));
        self.wake_at = next.fold(self.gossip_at, earliest);
    }

    fn forget(&mut self, now: Time) {
        let over = |target: &DialTarget| target.forget_at().is_some_and(|at| now >= at);
        if self.targets.values().any(over) && self.is_stranded() {
            self.keep_ways_back(now);
        }
        let targets = self.targets.iter().filter(|(_, target)| over(target));
        let forgotten: Vec<_> = targets.map(|(address, _)| address.clone()).collect();
        for address in &forgotten {
            self.remove(address);
        }
    }

    /// Postpones the forgetting of the addresses whose links were lost last.
    fn keep_ways_back(&mut self, now: Time) {
        // The first node of a mesh has no seed, and is not cut off while others dial it.
        let is_cut_off = self.linked.is_empty() || self.has_seeds();
        let mut lost = Vec::new();
        for target in self.targets.values_mut() {
            let is_lost = target.lost.is_some() && !target.is_reached(&self.linked);
            if is_lost && !target.seed && (is_cut_off || !target.has_stopped) {
                lost.push(target);
            }
        }
        lost.sort_by_key(|target| target.lost);
        for target in lost.into_iter().rev().take(WAYS_BACK_MAX) {
            target.mentioned = now;
        }
    }

    /// Whether no seed connects this node to the mesh.
    fn is_stranded(&self) -> bool {
        !self.seeds().any(|seed| seed.is_reached(&self.linked))
    }

    /// Dials what is due. Returns the time until which further gossiped addresses wait, unless a
    /// handshake completes.
    fn dial(&mut self, now: Time) -> Time {
        let ends = self.targets.values().filter_map(|target| target.state.handshake_end());
        let mut under_way = Vec::from_iter(ends.filter(|end| now < *end));
        for (address, target) in &mut self.targets {
            let State::Waiting { dial_at } = target.state else { continue };
            let is_paced = !target.seed && under_way.len() >= HANDSHAKES_MAX;
            if now < dial_at || is_paced || target.is_reached(&self.linked) {
                continue;
            }
            let is_outside = self.outside.contains(address);
            if may_dial(&self.trust, address, is_outside).is_err() {
                target.state = State::Waiting { dial_at: now + REDIAL_WAIT };
            } else {
                target.state = State::Dialed { since: now };
                under_way.push(now + HANDSHAKE_WAIT);
                self.outputs.push_back(Output::Dial { address: address.clone() });
            }
        }
        if under_way.len() < HANDSHAKES_MAX {
            return Time::ZERO;
        }
        under_way.into_iter().min().unwrap_or(Time::ZERO)
    }

    fn gossip(&mut self, now: Time) {
        if self.gossip_at.is_none_or(|at| now < at) {
            return;
        }
        let mut peers = Vec::from_iter(self.entries().cloned());
        if peers.is_empty() {
            self.gossip_at = None;
            return;
        }
        self.gossip_at = Some(now + GOSSIP_INTERVAL.mul_f64(0.75 + self.rng.f64() / 2.0));
        // Not all peers fit in one message. A new random sample each round eventually covers them
        // all.
        if peers.len() > KNOWN_PEERS_MAX {
            self.rng.shuffle(&mut peers);
            peers.truncate(KNOWN_PEERS_MAX);
        }
        let part = self.next_part();
        self.outputs.push_back(Output::Tell { known: KnownPeers { peers }, part });
    }

    fn next_part(&mut self) -> Part {
        let of = if std::mem::take(&mut self.has_changes) {
            1
        } else {
            (self.linked.len() / PART_PEERS).clamp(1, PARTS_MAX)
        };
        self.turn = self.turn.wrapping_add(1);
        Part { number: self.turn % of, of }
    }
}

fn may_dial(trust: &Trust, address: &Address, is_outside: bool) -> Result<(), NotDialed> {
    if is_outside { trust.may_dial_outside(address) } else { trust.may_dial(address) }
}

/// Whether `address` leads to the node listening at `ours`: same host and port, or same key.
fn leads_to(ours: Option<&Address>, address: &Address) -> bool {
    let Some(ours) = ours else { return false };
    match (ours, address) {
        (Address::Tcp { host, port, key }, Address::Tcp { host: other, port: at, key: of }) => {
            port == at && host.eq_ignore_ascii_case(other) || key.is_some() && key == of
        }
        (ours, address) => ours == address,
    }
}

/// A subset of the peers: those whose index in the full list, modulo `of`, is `number`.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Part {
    /// The index of this part.
    pub number: usize,
    /// The number of parts.
    pub of: usize,
}

impl Part {
    /// The peers that belong to this part.
    pub fn choose<T>(self, all: impl Iterator<Item = T>) -> impl Iterator<Item = T> {
        all.skip(self.number).step_by(self.of)
    }
}

/// An input to [`Discovery`]. `dialed` is the address we dialed; `None` for a peer that dialed us.
#[derive(Clone, Debug)]
pub enum Input {
    /// The application wants a link to this address, which belongs to another site.
    AddOutside {
        /// The address.
        address: Address,
    },
    /// The application wants a link to this address.
    AddSeed {
        /// The address.
        address: Address,
    },
    /// Our own address changed.
    Address(Option<Address>),
    /// A joined peer announced a new address or new labels.
    Changed {
        /// The peer.
        peer: PeerInfo,
    },
    /// A link failed permanently: the dialer returned [`crate::link::dialer::Output::GiveUp`], or the
    /// transport closed the link.
    GaveUp {
        /// The address that was dialed.
        address: Address,
        /// The reason for the refusal; `None` if the transport closed the link.
        reason: Option<RefuseReason>,
    },
    /// A joined peer sent its list of known peers.
    Heard(KnownPeers),
    /// A link is up.
    Joined {
        /// The address that was dialed.
        dialed: Option<Address>,
        /// The peer that joined.
        peer: PeerInfo,
    },
    /// A link is down.
    Left {
        /// The address that was dialed.
        dialed: Option<Address>,
        /// The node that left.
        node: NodeId,
    },
    /// The user no longer wants a link to this address.
    RemoveSeed {
        /// The address.
        address: Address,
    },
    /// The time returned by [`Discovery::poll_timeout`] has been reached.
    Timeout,
    /// The addresses that may be dialed have changed.
    Trust(Trust),
}

/// An effect requested by [`Discovery`].
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Output {
    /// Open a link to this address, and keep it until `HangUp`.
    Dial {
        /// The address.
        address: Address,
    },
    /// End the link to this address, if there is one: stop its dialer, then close it.
    HangUp {
        /// The address.
        address: Address,
    },
    /// Send gossip to a subset of the joined peers.
    Tell {
        /// The peer list to send.
        known: KnownPeers,
        /// The recipients.
        part: Part,
    },
}

#[derive(Debug, Default)]
struct LinkedTarget {
    up: bool,
    down: bool,
}

#[derive(Debug)]
struct DialTarget {
    seed: bool,
    /// The node at this address, learned from the handshake or else from gossip.
    node: Option<NodeId>,
    mentioned: Time,
    /// When its link ended, and whether that was with a goodbye.
    lost: Option<Time>,
    has_stopped: bool,
    state: State,
}

#[derive(Debug)]
enum State {
    /// Dialed, but the link is not up.
    Dialed { since: Time },
    /// A link is up.
    Linked,
    /// The address leads back to this node. It is remembered so that it is not dialed again.
    Ourselves,
    /// There is no link. The address is dialed at `dial_at`, unless its node is linked by another
    /// address.
    Waiting { dial_at: Time },
}

impl State {
    fn is_dialed(&self) -> bool {
        matches!(self, Self::Dialed { .. } | Self::Linked)
    }

    fn is_linked(&self) -> bool {
        matches!(self, Self::Linked)
    }

    /// Until when the address counts as a handshake under way.
    fn handshake_end(&self) -> Option<Time> {
        let Self::Dialed { since } = self else { return None };
        Some(*since + HANDSHAKE_WAIT)
    }
}

impl DialTarget {
    fn new(now: Time) -> Self {
        Self {
            seed: false,
            node: None,
            mentioned: now,
            lost: None,
            has_stopped: false,
            state: State::Waiting { dial_at: now },
        }
    }

    fn is_wanted(&self) -> bool {
        self.seed && !matches!(self.state, State::Ourselves)
    }

    /// Whether the node at this address is linked by another address.
    fn is_reached(&self, linked: &SmallMap<NodeId, LinkedTarget>) -> bool {
        self.node.as_ref().and_then(|node| linked.get(node)).is_some_and(|linked| linked.up)
    }

    /// When the address is dropped; `None` for a seed and for a link that is up.
    fn forget_at(&self) -> Option<Time> {
        let unlinked_since = match self.state {
            State::Dialed { since } => since,
            State::Ourselves | State::Waiting { .. } => self.mentioned,
            State::Linked => return None,
        };
        (!self.seed).then(|| unlinked_since.max(self.mentioned) + FORGET_AFTER)
    }
}

#[cfg(test)]
mod tests;
