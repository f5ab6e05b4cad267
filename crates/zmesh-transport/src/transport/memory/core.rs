//! The network between memory transports: connections, messages in transit, and faults.
//!
//! Pure: time is passed in as `now` and randomness derives from a seed, so the same calls produce
//! the same events. The caller must call [`Core::handle`] no later than [`Core::next_deadline`].
//!
//! Invariant: a link has a connection exactly between its `Ready` and its `NotReady` event, and
//! messages in transit on a connection are lost with it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use zmesh_base::SmallMap;

use super::{Faults, Station};
use crate::time::Time;
use crate::transport::report::Reports;
use crate::transport::{
    Address, BindError, Counters, DialError, Event, LinkId, Options, Report, Route, RoutingId,
    SendError,
};

/// How long a link stays ready after a direction is cut, simulating the ZMTP heartbeat timeout.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(3);
/// How often a receiver is notified that a message is in transit.
const REPORT_INTERVAL: Duration = Duration::from_millis(500);
/// The first ephemeral port.
const PORT_FIRST: u16 = 49_152;

/// The state of a network.
pub(super) struct Core {
    rng: fastrand::Rng,
    pub(super) faults: Faults,
    /// The bandwidth of each direction in bytes per second, if limited.
    pub(super) rate: Option<u32>,
    cuts: BTreeSet<(Station, Station)>,
    stations: SmallMap<Station, MemoryNode>,
    connections: BTreeMap<u64, Connection>,
    timers: BTreeMap<(Time, u64), Timer>,
    touched: BTreeSet<Station>,
    numbers: u64,
    port_next: u16,
}

struct MemoryNode {
    options: Options,
    listener: Option<Address>,
    links: SmallMap<LinkId, MemoryLink>,
    downstream: BTreeMap<RoutingId, u64>,
    inbox: VecDeque<Item>,
    reports: Reports,
    counters: Counters,
}

struct MemoryLink {
    address: Address,
    routing_id: RoutingId,
    connections: u16,
    /// The id of the connection, if the link is ready.
    connection: Option<u64>,
    /// Whether a connection attempt is in progress.
    connecting: bool,
}

/// An inbox item waiting to be polled.
struct Item {
    /// The connection that the item arrived on, and whether the item travelled towards the
    /// listener.
    over: Option<(u64, bool)>,
    payload: QueuedEvent,
}

/// An event or report. They share one queue so that reports stay ordered after earlier events.
enum QueuedEvent {
    Event(Event),
    Report(Report),
}

impl Item {
    fn is_event(&self, of: impl Fn(&Event) -> bool) -> bool {
        matches!(&self.payload, QueuedEvent::Event(event) if of(event))
    }
}

struct Connection {
    dialer: Station,
    link: LinkId,
    listener: Station,
    routing_id: RoutingId,
    up: Pipe,
    down: Pipe,
}

/// One direction of a connection.
#[derive(Default)]
struct Pipe {
    in_transit: VecDeque<Bytes>,
    last_due: Time,
    /// Messages accepted for sending and not yet polled by the receiver.
    held: usize,
    /// Whether the sender has received `SendError::Full`.
    full: bool,
    /// Whether a `Timer::Arriving` is scheduled for this direction.
    reports: bool,
}

enum Timer {
    Arriving { connection: u64, up: bool },
    Connect { dialer: Station, link: LinkId },
    Deliver { connection: u64, up: bool },
    Silence { connection: u64 },
}

impl Core {
    /// A network without stations, with every random choice drawn from `seed`.
    pub(super) fn new(seed: u64) -> Self {
        Self {
            rng: fastrand::Rng::with_seed(seed),
            faults: Faults::default(),
            rate: None,
            cuts: BTreeSet::new(),
            stations: SmallMap::new(),
            connections: BTreeMap::new(),
            timers: BTreeMap::new(),
            touched: BTreeSet::new(),
            numbers: 0,
            port_next: PORT_FIRST,
        }
    }

    /// Adds a station.
    pub(super) fn join(&mut self, options: Options) -> Station {
        let station = Station(self.number());
        let node = MemoryNode {
            options,
            listener: None,
            links: SmallMap::new(),
            downstream: BTreeMap::new(),
            inbox: VecDeque::new(),
            reports: Reports::default(),
            counters: Counters::default(),
        };
        self.stations.insert(station, node);
        station
    }

    /// Removes a station and all its connections.
    pub(super) fn leave(&mut self, now: Time, station: Station) {
        self.unbind(now, station);
        let links: Option<Vec<LinkId>> =
            self.stations.get(&station).map(|node| node.links.keys().copied().collect());
        for link in links.unwrap_or_default() {
            self.hang_up(station, link);
        }
        self.stations.remove(&station);
    }

    /// Starts listening on a station.
    pub(super) fn bind(
        &mut self,
        now: Time,
        station: Station,
        address: &Address,
    ) -> Result<Address, BindError> {
        let address = self.with_port(address);
        let taken = self.listener(&address).is_some();
        let Some(node) = self.stations.get_mut(&station) else {
            return Err(BindError::Refused { address, reason: "the station has left".into() });
        };
        if let Some(bound) = &node.listener {
            return Err(BindError::AlreadyBound(bound.clone()));
        }
        if taken {
            return Err(BindError::Refused { address, reason: "the address is in use".into() });
        }
        node.listener = Some(address.clone());
        self.connect_all(now);
        Ok(address)
    }

    /// Stops a station's listener and closes every connection to it.
    pub(super) fn unbind(&mut self, now: Time, station: Station) {
        let Some(node) = self.stations.get_mut(&station) else { return };
        node.listener = None;
        let gone: Vec<u64> = std::mem::take(&mut node.downstream).into_values().collect();
        let is_upstream = |event: &Event| match event {
            Event::Message { route, .. } | Event::Writable { route } => {
                matches!(route, Route::Upstream(_))
            }
            Event::Closed { .. } | Event::NotReady { .. } | Event::Ready { .. } => true,
        };
        node.inbox.retain(|item| item.is_event(is_upstream));
        for connection in gone {
            self.lose(now, connection);
        }
    }

    /// Opens a link.
    pub(super) fn dial(
        &mut self,
        now: Time,
        station: Station,
        link: LinkId,
        address: &Address,
        routing_id: RoutingId,
    ) -> Result<(), DialError> {
        let refused =
            |reason: &str| DialError::Refused { address: address.clone(), reason: reason.into() };
        if !address.is_dialable() {
            return Err(refused("a wildcard is for binding only"));
        }
        let node =
            self.stations.get_mut(&station).ok_or_else(|| refused("the station has left"))?;
        if node.links.contains_key(&link) {
            return Err(refused("the link already exists"));
        }
        let address = address.clone();
        let new =
            MemoryLink { address, routing_id, connections: 0, connection: None, connecting: false };
        node.links.insert(link, new);
        self.connect(now, station, link);
        Ok(())
    }

    /// Closes a link and discards its pending events.
    pub(super) fn hang_up(&mut self, station: Station, link: LinkId) {
        let Some(node) = self.stations.get_mut(&station) else { return };
        let Some(removed) = node.links.remove(&link) else { return };
        let is_of_link = |event: &Event| match event {
            Event::Closed { link: of, .. }
            | Event::NotReady { link: of }
            | Event::Ready { link: of } => *of == link,
            Event::Message { route, .. } | Event::Writable { route } => {
                *route == Route::Upstream(link)
            }
        };
        node.inbox.retain(|item| !item.is_event(is_of_link));
        if let Some(connection) = removed.connection {
            self.close(connection);
        }
    }

    /// Accepts a message for sending.
    pub(super) fn send(
        &mut self,
        now: Time,
        station: Station,
        route: Route,
        message: &Bytes,
    ) -> Result<(), SendError> {
        let node = self.stations.get_mut(&station).ok_or(SendError::NotConnected)?;
        let bytes = message.len();
        let max = node.options.message_bytes_max;
        if bytes > max {
            return Err(SendError::TooLarge { bytes, max });
        }
        let (id, up) = match route {
            Route::Downstream(peer) => (node.downstream.get(&peer).copied(), false),
            Route::Upstream(link) => (node.links.get(&link).and_then(|link| link.connection), true),
        };
        let id = id.ok_or(SendError::NotConnected)?;
        let limit = usize::try_from(node.options.queue_messages_max).unwrap_or(usize::MAX).max(1);
        let connection = self.connections.get_mut(&id).ok_or(SendError::NotConnected)?;
        let direction = connection.direction(up);
        if direction.held >= limit {
            direction.full = true;
            return Err(SendError::Full);
        }
        node.counters.sent += 1;
        let delay = self.delay();
        let transmit_time = self
            .rate
            .map_or(Duration::ZERO, |rate| Duration::from_secs_f64(bytes as f64 / f64::from(rate)));
        if let Some(connection) = self.connections.get_mut(&id) {
            let direction = connection.direction(up);
            direction.held += 1;
            direction.in_transit.push_back(message.clone());
            // Never overtake the preceding message.
            direction.last_due = direction.last_due.max(now + delay) + transmit_time;
            let due = direction.last_due;
            let reports = std::mem::replace(&mut direction.reports, !transmit_time.is_zero());
            self.at(due, Timer::Deliver { connection: id, up });
            if !transmit_time.is_zero() && !reports {
                self.at(now + REPORT_INTERVAL, Timer::Arriving { connection: id, up });
            }
        }
        self.handle(now);
        Ok(())
    }

    /// Does all work that is due at `now`.
    pub(super) fn handle(&mut self, now: Time) {
        while let Some(entry) = self.timers.first_entry()
            && entry.key().0 <= now
        {
            match entry.remove() {
                Timer::Arriving { connection, up } => self.report_arriving(now, connection, up),
                Timer::Connect { dialer, link } => self.finish_connecting(dialer, link),
                Timer::Deliver { connection, up } => self.deliver(connection, up),
                Timer::Silence { connection } => self.heartbeat_timeout(now, connection),
            }
        }
    }

    /// When [`Core::handle`] has to be called.
    pub(super) fn next_deadline(&self) -> Option<Time> {
        self.timers.first_key_value().map(|((due, _), _)| *due)
    }

    /// The next event of a station.
    pub(super) fn next_event(&mut self, station: Station) -> Option<Event> {
        let node = self.stations.get_mut(&station)?;
        let (over, event) = loop {
            match node.inbox.pop_front()? {
                Item { over, payload: QueuedEvent::Event(event) } => break (over, event),
                Item { payload: QueuedEvent::Report(report), .. } => node.reports.push(report),
            }
        };
        if let Event::Message { .. } = &event {
            node.counters.received += 1;
        }
        if let Some((connection, up)) = over {
            self.release(connection, up);
        }
        Some(event)
    }

    /// The next report of a station.
    pub(super) fn next_report(&mut self, station: Station) -> Option<Report> {
        self.stations.get_mut(&station)?.reports.next()
    }

    /// The stations that got events since the last call.
    pub(super) fn take_touched(&mut self) -> BTreeSet<Station> {
        std::mem::take(&mut self.touched)
    }

    /// The counters of a station.
    pub(super) fn counters(&self, station: Station) -> Counters {
        self.stations.get(&station).map(|node| node.counters).unwrap_or_default()
    }

    /// Drops all traffic from one station to another.
    pub(super) fn cut(&mut self, now: Time, from: Station, to: Station) {
        self.cuts.insert((from, to));
        let between = |connection: &Connection| {
            let ends = (connection.dialer, connection.listener);
            ends == (from, to) || ends == (to, from)
        };
        let affected: Vec<u64> = (self.connections.iter())
            .filter(|(_, connection)| between(connection))
            .map(|(id, _)| *id)
            .collect();
        for connection in affected {
            self.at(now + HEARTBEAT_TIMEOUT, Timer::Silence { connection });
        }
    }

    /// Removes all cuts.
    pub(super) fn heal(&mut self, now: Time) {
        self.cuts.clear();
        self.connect_all(now);
    }

    fn number(&mut self) -> u64 {
        self.numbers += 1;
        self.numbers
    }

    fn at(&mut self, due: Time, timer: Timer) {
        let number = self.number();
        self.timers.insert((due, number), timer);
    }

    fn delay(&mut self) -> Duration {
        let least = self.faults.delay_min;
        let most = self.faults.delay_max;
        least + most.saturating_sub(least).mul_f64(self.rng.f64())
    }

    fn with_port(&mut self, address: &Address) -> Address {
        match address {
            Address::Tcp { host, port: 0, .. } => {
                let port = self.port_next;
                self.port_next = port.checked_add(1).unwrap_or(PORT_FIRST);
                Address::tcp(host.clone(), port)
            }
            Address::Inproc { .. } | Address::Ipc { .. } | Address::Tcp { .. } => address.clone(),
        }
    }

    /// The listener at `address`.
    fn listener(&self, address: &Address) -> Option<Station> {
        let leads_to = |bound: &Address| match (bound, address) {
            (Address::Tcp { port: bound_port, .. }, Address::Tcp { port, .. })
                if !bound.is_dialable() =>
            {
                bound_port == port
            }
            (bound, address) => bound == address,
        };
        let mut stations = self.stations.iter();
        stations.find(|(_, node)| node.listener.as_ref().is_some_and(leads_to)).map(|(id, _)| *id)
    }

    fn is_cut(&self, a: Station, b: Station) -> bool {
        self.cuts.contains(&(a, b)) || self.cuts.contains(&(b, a))
    }

    fn report(&mut self, station: Station, over: Option<(u64, bool)>, event: Event) {
        self.enqueue(station, Item { over, payload: QueuedEvent::Event(event) });
    }

    fn enqueue(&mut self, station: Station, item: Item) {
        if let Some(node) = self.stations.get_mut(&station) {
            node.inbox.push_back(item);
            self.touched.insert(station);
        }
    }

    /// Starts connecting every link that is not connected.
    fn connect_all(&mut self, now: Time) {
        let waiting: Vec<(Station, LinkId)> = (self.stations.iter())
            .flat_map(|(station, node)| node.links.iter().map(|(id, link)| (*station, *id, link)))
            .filter(|(_, _, link)| link.connection.is_none())
            .map(|(station, id, _)| (station, id))
            .collect();
        for (station, link) in waiting {
            self.connect(now, station, link);
        }
    }

    fn connect(&mut self, now: Time, dialer: Station, link: LinkId) {
        let delay = self.delay();
        let node = self.stations.get_mut(&dialer);
        let Some(entry) = node.and_then(|node| node.links.get_mut(&link)) else { return };
        if !std::mem::replace(&mut entry.connecting, true) {
            self.at(now + delay, Timer::Connect { dialer, link });
            self.handle(now);
        }
    }

    fn finish_connecting(&mut self, dialer: Station, link: LinkId) {
        let node = self.stations.get_mut(&dialer);
        let Some(entry) = node.and_then(|node| node.links.get_mut(&link)) else { return };
        entry.connecting = false;
        let address = entry.address.clone();
        let listener = self.listener(&address).filter(|it| !self.is_cut(dialer, *it));
        let Some(listener) = listener else {
            let reason = "nothing is listening".to_owned();
            let report = Report::DialFailed { link, reason };
            return self.enqueue(dialer, Item { over: None, payload: QueuedEvent::Report(report) });
        };
        let id = self.number();
        let node = self.stations.get_mut(&dialer);
        let Some(entry) = node.and_then(|node| node.links.get_mut(&link)) else { return };
        let routing_id = match entry.connections {
            0 => entry.routing_id,
            number => entry.routing_id.for_connection(number),
        };
        entry.connections = entry.connections.wrapping_add(1);
        entry.connection = Some(id);
        if let Some(node) = self.stations.get_mut(&listener) {
            node.downstream.insert(routing_id, id);
            node.counters.accepted += 1;
        }
        let up = Pipe::default();
        let down = Pipe::default();
        let connection = Connection { dialer, link, listener, routing_id, up, down };
        self.connections.insert(id, connection);
        self.report(dialer, None, Event::Ready { link });
    }

    fn deliver(&mut self, id: u64, up: bool) {
        let Some(connection) = self.connections.get_mut(&id) else { return };
        let (from, to) = connection.ends(up);
        let route = connection.route(up);
        let Some(message) = connection.direction(up).in_transit.pop_front() else { return };
        let lost = self.cuts.contains(&(from, to)) || self.rng.f64() < self.faults.loss;
        let Some(node) = self.stations.get_mut(&to) else { return };
        let too_large = message.len() > node.options.message_bytes_max;
        node.counters.dropped_malformed += u64::from(too_large);
        if lost || too_large {
            self.release(id, up);
        } else {
            self.report(to, Some((id, up)), Event::Message { route, sender: None, message });
        }
    }

    /// Sends the receiver a `Report::Arriving` and schedules the next one, while messages are in
    /// transit.
    fn report_arriving(&mut self, now: Time, id: u64, up: bool) {
        let Some(connection) = self.connections.get_mut(&id) else { return };
        let (from, to) = connection.ends(up);
        let route = connection.route(up);
        let direction = connection.direction(up);
        direction.reports = direction.last_due > now;
        if direction.reports {
            if !self.cuts.contains(&(from, to)) {
                let report = Report::Arriving { route };
                self.enqueue(to, Item { over: None, payload: QueuedEvent::Report(report) });
            }
            self.at(now + REPORT_INTERVAL, Timer::Arriving { connection: id, up });
        }
    }

    /// Frees one queue slot, and notifies the sender if it was blocked.
    fn release(&mut self, id: u64, up: bool) {
        let Some(connection) = self.connections.get_mut(&id) else { return };
        let (from, _) = connection.ends(up);
        let route = connection.route(!up);
        let direction = connection.direction(up);
        direction.held -= 1;
        if std::mem::take(&mut direction.full) {
            self.report(from, None, Event::Writable { route });
        }
    }

    /// Handles a heartbeat timeout: drops the connection unless the network has healed.
    fn heartbeat_timeout(&mut self, now: Time, id: u64) {
        let Some(connection) = self.connections.get(&id) else { return };
        if self.is_cut(connection.dialer, connection.listener) {
            self.lose(now, id);
        }
    }

    /// Closes a connection and reconnects its link.
    fn lose(&mut self, now: Time, id: u64) {
        let Some(Connection { dialer, link, .. }) = self.close(id) else { return };
        let node = self.stations.get_mut(&dialer);
        if let Some(entry) = node.and_then(|node| node.links.get_mut(&link)) {
            entry.connection = None;
            self.report(dialer, None, Event::NotReady { link });
            self.connect(now, dialer, link);
        }
    }

    fn close(&mut self, id: u64) -> Option<Connection> {
        let connection = self.connections.remove(&id)?;
        let peer = connection.routing_id;
        if let Some(node) = self.stations.get_mut(&connection.listener)
            && node.downstream.remove(&peer).is_some()
        {
            let report = Report::Disconnected { peer };
            self.enqueue(
                connection.listener,
                Item { over: None, payload: QueuedEvent::Report(report) },
            );
        }
        Some(connection)
    }
}

impl Connection {
    fn direction(&mut self, up: bool) -> &mut Pipe {
        if up { &mut self.up } else { &mut self.down }
    }

    /// The sender and the receiver.
    fn ends(&self, up: bool) -> (Station, Station) {
        if up { (self.dialer, self.listener) } else { (self.listener, self.dialer) }
    }

    /// The route of the connection as the receiver sees it.
    fn route(&self, up: bool) -> Route {
        if up { Route::Downstream(self.routing_id) } else { Route::Upstream(self.link) }
    }
}
