//! A caller and a server, the nodes between them, and what happens to those.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::sleep;
use zmesh::transport::memory::{Faults, Network};
use zmesh::{Builder, Node};

use super::machine::{Machine, address};

/// The port of a server that listens. The relays `n1` to `n4` have the ports 1 to 4.
const SERVER: u16 = 10;
/// The size of a send queue, which is small so that little data fills it.
pub(super) const QUEUE_BYTES: usize = 256 << 10;

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum RouteKind {
    Direct,
    /// Both only dial.
    OneRelay,
    /// The server listens at an address that nobody can dial.
    Nat,
    /// Each can dial only two of the relays, as behind a load balancer.
    TwoRelays,
    /// `n1` and `n2` are gateways to the hubs `n3` and `n4`.
    Sites,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum RelayFault {
    Healthy,
    Draining,
    Killed,
    Hung,
    /// It hangs for longer than the ghost timeout.
    Ghost,
    /// It lags, and then drains.
    Lagging,
}

pub(super) struct World {
    pub(super) network: Network,
    kind: RouteKind,
    rng: Mutex<fastrand::Rng>,
    nodes: Mutex<BTreeMap<String, (Node, Machine)>>,
}

impl World {
    pub(super) fn empty(seed: u64, kind: RouteKind) -> Self {
        let network = Network::new(seed);
        let delay_min = Duration::from_millis(1);
        let delay_max = Duration::from_millis(3);
        network.set_faults(Faults { delay_min, delay_max, loss: 0.0 });
        Self { network, kind, rng: fastrand::Rng::with_seed(seed).into(), nodes: Mutex::default() }
    }

    pub(super) async fn new(seed: u64, kind: RouteKind) -> Self {
        let world = Self::empty(seed, kind);
        for port in 1..=4 {
            world.start_relay(port);
            sleep(Duration::from_secs(1)).await;
        }
        // Both gateways join at first, and one of them then stands by.
        sleep(Duration::from_secs(if kind == RouteKind::Sites { 15 } else { 0 })).await;
        let blocked: [&[u16]; 2] = match kind {
            RouteKind::Nat => [&[SERVER], &[]],
            RouteKind::TwoRelays => [&[3, 4], &[1, 2]],
            RouteKind::Direct | RouteKind::OneRelay | RouteKind::Sites => [&[], &[]],
        };
        let listens = matches!(kind, RouteKind::Direct | RouteKind::Nat);
        world.start("caller", blocked[0], |it| it.connect(address(1)).connect(address(2)));
        world.start("server", blocked[1], |it| {
            if listens { it.bind(address(SERVER)) } else { it }
                .connect(address(3))
                .connect(address(4))
        });
        sleep(Duration::from_secs(3)).await;
        world
    }

    pub(super) fn start(
        &self,
        name: &str,
        blocked: &[u16],
        set: impl Fn(Builder) -> Builder,
    ) -> Node {
        let machine = Machine::new(&self.network, blocked);
        let builder = Node::builder(name).seed(self.rng.lock().u64(..)).queue(10_000, QUEUE_BYTES);
        let node = set(builder.transport(machine.clone())).start().unwrap();
        self.nodes.lock().insert(name.to_owned(), (node.clone(), machine));
        node
    }

    pub(super) fn start_relay(&self, port: u16) {
        let (peers, hubs): (&[u16], &[u16]) = match (self.kind == RouteKind::Sites, port) {
            (true, ..=2) => (&[1, 2], &[3, 4]),
            (true, _) => (&[3, 4], &[]),
            (false, _) => (&[1, 2, 3, 4], &[]),
        };
        let blocked = Vec::from_iter((self.kind == RouteKind::Nat).then_some(SERVER));
        self.start(&format!("n{port}"), &blocked, |builder| {
            let builder = hubs.iter().copied().map(address).fold(builder, Builder::uplink);
            peers.iter().copied().map(address).fold(builder.bind(address(port)), Builder::connect)
        });
    }

    pub(super) fn node(&self, name: &str) -> Node {
        self.nodes.lock()[name].0.clone()
    }

    pub(super) fn machine(&self, name: &str) -> Machine {
        self.nodes.lock()[name].1.clone()
    }

    /// Applies a fault to the first relay of each end in turn.
    pub(super) async fn disturb(&self, fault: RelayFault) {
        for (from, to) in [("caller", "server"), ("server", "caller")] {
            let pause = self.rng.lock().u64(500..1_500);
            sleep(Duration::from_millis(pause)).await;
            let route = self.node(from).reachable().into_iter().find(|it| it.node.as_str() == to);
            let name = route.map_or_else(|| "n1".to_owned(), |it| it.via.to_string());
            self.disturb_relay(&name, fault).await;
            sleep(Duration::from_secs(5)).await;
        }
    }

    pub(super) async fn disturb_relay(&self, name: &str, fault: RelayFault) {
        let machine = self.machine(name);
        match fault {
            RelayFault::Healthy => return,
            RelayFault::Hung => return machine.hang(Duration::from_secs(4)),
            RelayFault::Ghost => return machine.hang(Duration::from_secs(13)),
            RelayFault::Draining => {}
            RelayFault::Killed => machine.kill(),
            RelayFault::Lagging => {
                machine.lag(Duration::from_millis(200));
                sleep(Duration::from_secs(1)).await;
            }
        }
        self.node(name).drain(Duration::from_secs(3)).await;
        machine.kill();
        self.start_relay(name[1..].parse().unwrap());
    }
}
