//! Publishers and subscribers under seeded faults, compared with the model of the guarantee.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::sleep;
use zmesh::Node;
use zmesh::route::Filter;
use zmesh_testkit::publications::{Published, Seen, publish};

use super::machine::address;
use super::pauses::Setup;
use super::world::{RelayFault, RouteKind, World};
use super::{SECOND, seeds, simulate};

/// One subscription has both, so that the order across its patterns is checked too.
const SUBJECTS: [&str; 2] = ["event.common", "event.rare"];
const RELAYS: [&str; 3] = ["n1", "n2", "n3"];
const MIB: usize = 1 << 20;
/// Nodes meet again within this time after a fault.
const RECOVERY: Duration = Duration::from_secs(25);

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Fault {
    /// The subscriber reads nothing.
    Hang,
    /// The subscriber is cut off from all nodes.
    Outage,
    /// The same, and a publisher runs from start to end meanwhile.
    OutageWithScript,
    /// The same, after many clients have come and gone, and with 2 MiB of messages.
    OutageAfterClients,
    /// The same, and a large message then crosses a slow link.
    OutageOnSlowLink,
    /// The same, with more messages than a publisher keeps.
    OutageWithFlood,
    /// Only the link between the publisher and the subscriber is cut.
    Cut,
    RelayKilled,
    /// A publisher runs from start to end in a healthy mesh.
    Script,
}

const FAULTS: [Fault; 9] = [
    Fault::Hang,
    Fault::Outage,
    Fault::OutageWithScript,
    Fault::OutageAfterClients,
    Fault::OutageOnSlowLink,
    Fault::OutageWithFlood,
    Fault::Cut,
    Fault::RelayKilled,
    Fault::Script,
];

struct Publisher {
    node: Node,
    published: Published,
}

impl Publisher {
    async fn publish(&mut self, bytes: usize) {
        let number = self.published.count;
        let subject = SUBJECTS[usize::from(number % 7 == 3)];
        publish(&self.node, subject, number, bytes).await;
        self.published.count += 1;
    }

    /// Publishes a few small messages four times a second.
    async fn trickle(&mut self, time: Duration) {
        for step in 0..time.as_millis() / 250 {
            for _ in 0..=step % 3 * 3 {
                self.publish(8).await;
            }
            sleep(SECOND / 4).await;
        }
    }
}

struct Run {
    world: World,
    rng: fastrand::Rng,
    names: Vec<String>,
    seen: Arc<Mutex<Vec<Seen>>>,
    scripts: Vec<Published>,
}

impl Run {
    async fn new(seed: u64) -> Self {
        let world = World::empty(seed, RouteKind::Direct);
        (1..=3).for_each(|port| world.start_relay(port));
        let names = RELAYS.map(str::to_owned).into();
        let rng = fastrand::Rng::with_seed(seed);
        let mut run = Self { world, rng, names, seen: Arc::default(), scripts: Vec::new() };
        let subscriber = run.start("subscriber").await;
        let mut events = subscriber.subscribe(SUBJECTS[0]).await.unwrap();
        events.add(SUBJECTS[1]).await.unwrap();
        let seen = Arc::clone(&run.seen);
        tokio::spawn(async move {
            while let Some(item) = events.next().await.transpose() {
                seen.lock().push(Seen::of(item));
            }
        });
        // It gets only some messages of the same ticks.
        let mut member = subscriber.subscribe(SUBJECTS[1]).group("workers").await.unwrap();
        tokio::spawn(async move { while member.next().await != Ok(None) {} });
        sleep(SECOND * 3).await;
        run
    }

    /// Starts a node in any of the ways, and returns when it has its first link.
    async fn start(&mut self, name: &str) -> Node {
        let setup = self.rng.choice([Setup::Dials, Setup::Listens, Setup::Binds]).unwrap();
        let port = 10 + u16::try_from(self.names.len()).unwrap();
        self.names.push(name.to_owned());
        let node = self.world.start(name, &[], |it| {
            setup.apply(it.connect(address(1)).connect(address(2)).queue(10_000, 8 * MIB), port)
        });
        node.wait_for_peers(&Filter::any(), 1, SECOND).await.unwrap();
        node
    }

    async fn publisher(&mut self, name: &str) -> Publisher {
        let published = Published { from: name.to_owned(), ..Published::default() };
        Publisher { node: self.start(name).await, published }
    }

    async fn script(&mut self, is_subscriber_away: bool) {
        let mut script = self.publisher(&format!("script-{}", self.scripts.len())).await;
        if is_subscriber_away {
            self.isolate_subscriber();
            script.published.unaware_after = Some(self.seen.lock().len());
        }
        script.publish(8).await;
        assert_eq!(script.node.flush(SECOND).await, []);
        script.node.stop().await;
        self.scripts.push(script.published);
    }

    async fn clients_come_and_go(&mut self) {
        for _ in 0..20 {
            let client = self.start(&format!("client-{}", self.names.len())).await;
            let _reports = client.subscribe("reports").await.unwrap();
            sleep(SECOND / 2).await;
            client.stop().await;
        }
    }

    fn isolate_subscriber(&self) {
        let subscriber = self.world.machine("subscriber");
        for other in self.names.iter().filter(|name| *name != "subscriber") {
            subscriber.partition(&self.world.machine(other), &self.world.network);
        }
    }

    async fn inject(&mut self, fault: Fault, publisher: &mut Publisher) {
        let time = SECOND * self.rng.u32(5..20);
        let first = publisher.published.count;
        match fault {
            Fault::Hang => self.world.machine("subscriber").hang(time),
            Fault::Cut => {
                let subscriber = self.world.machine("subscriber");
                subscriber.partition(&self.world.machine("publisher"), &self.world.network);
            }
            Fault::RelayKilled => {
                let relay = self.rng.choice(RELAYS).unwrap();
                let killed = self.world.disturb_relay(relay, RelayFault::Killed);
                tokio::join!(killed, publisher.trickle(SECOND));
            }
            Fault::Script => self.script(false).await,
            Fault::OutageAfterClients => {
                self.clients_come_and_go().await;
                self.isolate_subscriber();
            }
            Fault::Outage
            | Fault::OutageOnSlowLink
            | Fault::OutageWithFlood
            | Fault::OutageWithScript => self.isolate_subscriber(),
        }
        publisher.trickle(time).await;
        match fault {
            Fault::OutageWithScript => self.script(true).await,
            Fault::OutageAfterClients => {
                for _ in 0..20 {
                    publisher.publish(MIB / 10).await;
                }
            }
            Fault::OutageOnSlowLink => {
                self.world.network.set_rate(1_000_000);
                publisher.publish(3 * MIB).await;
            }
            Fault::OutageWithFlood => {
                for _ in 0..40 {
                    publisher.publish(MIB).await;
                }
                // The newest 28 MiB are within the limit.
                publisher.published.over_limit.push(first..publisher.published.count - 28);
            }
            Fault::Cut | Fault::Hang | Fault::Outage | Fault::RelayKilled | Fault::Script => {}
        }
        self.world.network.heal();
        // Without later messages, only the publisher's own notice reveals a loss.
        if self.rng.bool() {
            publisher.trickle(SECOND * 3).await;
        }
        sleep(RECOVERY).await;
        self.world.network.set_rate(u32::MAX);
    }
}

/// Returns how the run with these faults differs from the model.
async fn run(seed: u64, faults: &[Fault]) -> Result<(), String> {
    let mut run = Run::new(seed).await;
    let mut publisher = run.publisher("publisher").await;
    publisher.trickle(SECOND).await;
    for fault in faults {
        run.inject(*fault, &mut publisher).await;
    }
    let named = publisher.node.flush(SECOND).await;
    let seen = run.seen.lock();
    run.scripts.iter().chain([&publisher.published]).try_for_each(|it| it.check(&seen))?;
    let has_missed = seen.iter().any(|it| matches!(it, Seen::Missed(..)));
    if named.len() == usize::from(has_missed) {
        Ok(())
    } else {
        Err(format!("flush named {named:?}"))
    }
}

fn check(runs: impl Iterator<Item = (u64, Vec<Fault>)>) {
    let wrong = Vec::from_iter(runs.filter_map(|(seed, faults)| {
        let difference = simulate(run(seed, &faults)).err()?;
        Some(format!("seed {seed}, {faults:?}: {difference}"))
    }));
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn each_fault_keeps_the_guarantee() {
    check(
        seeds().flat_map(|seed| (0..).zip(FAULTS).map(move |(at, it)| (seed * 9 + at, vec![it]))),
    );
}

#[test]
fn sequences_of_faults_keep_the_guarantee() {
    check(seeds().map(|seed| {
        let mut rng = fastrand::Rng::with_seed(seed);
        (seed, Vec::from_iter((0..4).filter_map(|_| rng.choice(FAULTS))))
    }));
}
