//! Shell: Passes the calls of a subject to a ROUTER socket that the node dials.
//!
//! A ROUTER may send to a peer at any time. So each client has connections of its own, and a further
//! message never reaches another client. Each has one call at a time, and ends when it is idle. The
//! connection that the port has dialed carries nothing, and shows that the program is up.

use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};
use zmesh_base::limit::{ZEROMQ_HANDSHAKE_TIMEOUT, ZEROMQ_REQUESTS};

use super::server::{self, WAIT_MAX};
use super::socket_type::ZmqSocketType;
use crate::access::Verb;
use crate::port::ClientStream;
use crate::port::caller::Caller;
use crate::port::listen::{DIAL_TIMEOUT, tune};
use crate::port::problem::Problem;
use crate::port::socket::Ended;
use crate::transport::zmtp::{Codec, WireError};
use crate::zeromq::peer::ZmqPeer;
use crate::zeromq::pools::{ClientId, PoolJob, Reply};
use crate::zeromq::shared::Shared;

/// How long a connection waits for the next call of its client.
const IDLE_MAX: Duration = Duration::from_secs(10);

type Work = (PoolJob, Reply);

/// The connections to one ROUTER.
struct Connections<'a, F> {
    shared: &'a Shared,
    caller: &'a Caller,
    address: String,
    codec: F,
    /// Those that wait for a call; `None` while they are to end instead.
    idle: Mutex<Option<BTreeMap<ClientId, Vec<oneshot::Sender<Work>>>>>,
}

/// Serves the ROUTER until it disconnects or `stop` completes, and then awaits its replies.
pub(super) async fn serve(
    shared: &Shared,
    peer: &mut ZmqPeer<'_>,
    subject: &str,
    codec: impl Fn() -> Result<Codec, WireError>,
    stop: impl Future<Output = ()>,
) -> Result<(), Ended> {
    let pool = shared.pools.join(subject);
    let offer = pool.offer(&shared.node, subject, WAIT_MAX)?;
    let caller = peer.caller;
    let address = peer.address.clone();
    let connections = Connections { shared, caller, address, codec, idle: Mutex::default() };
    let mut running = FuturesUnordered::new();
    let mut changes = caller.changes();
    let mut stop = pin!(stop);
    let ended = loop {
        if changes.take()
            && let Err(denied) = caller.credentials().require(Verb::Serve, subject.as_bytes())
        {
            break Err(denied.into());
        }
        let has_room = running.len() < ZEROMQ_REQUESTS;
        connections.keep_idle(has_room);
        tokio::select! {
            biased;
            () = changes.arrival() => {}
            Some(()) = running.next() => {}
            ended = server::idle(shared, peer) => break Err(ended),
            () = &mut stop => break Ok(()),
            Some(work) = pool.take(|| false), if has_room => {
                running.extend(connections.hand_over(work).map(|work| connections.run(work)));
            }
        }
    };
    drop((offer, pool));
    connections.keep_idle(false);
    while running.next().await.is_some() {}
    ended
}

impl<F: Fn() -> Result<Codec, WireError>> Connections<'_, F> {
    fn keep_idle(&self, keeps: bool) {
        let mut idle = self.idle.lock();
        *idle = keeps.then(|| idle.take().unwrap_or_default());
    }

    /// Gives a call to an idle connection of its client, or returns it.
    fn hand_over(&self, mut work: Work) -> Option<Work> {
        let mut idle = self.idle.lock();
        let Some(own) = idle.as_mut().and_then(|all| all.get_mut(&work.0.client)) else {
            return Some(work);
        };
        while let Some(connection) = own.pop() {
            work = connection.send(work).err()?;
        }
        Some(work)
    }

    /// Runs one connection, beginning with this call.
    async fn run(&self, work: Work) {
        let client = work.0.client.clone();
        let mut unsent = Some(work);
        let _ended = self.connect_and_serve(&client, &mut unsent).await;
        if let Some((_, reply)) = unsent {
            let _caller_left = reply.send(Err(Problem::busy("the ROUTER socket is not connected")));
        }
        if let Some(idle) = &mut *self.idle.lock() {
            idle.retain(|_, own| own.iter().any(|connection| !connection.is_closed()));
        }
    }

    async fn connect_and_serve(&self, client: &ClientId, unsent: &mut Option<Work>) -> Option<()> {
        let stream = timeout(DIAL_TIMEOUT, TcpStream::connect(&self.address)).await.ok()?.ok()?;
        tune(&stream);
        let mut stream = ClientStream::dialed(stream).ok()?;
        stream.wait_for_reader();
        let mut peer = ZmqPeer::new(&mut stream, self.caller, (self.codec)().ok()?);
        timeout(ZEROMQ_HANDSHAKE_TIMEOUT, peer.handshake()).await.ok()?.ok()?;
        loop {
            let (job, reply) = unsent.take()?;
            server::exchange(&mut peer, ZmqSocketType::Router, job, reply).await.ok()?;
            let (connection, mut next) = oneshot::channel();
            self.idle.lock().as_mut()?.entry(client.clone()).or_default().push(connection);
            tokio::select! {
                biased;
                _ended = server::idle(self.shared, &mut peer) => {
                    *unsent = next.try_recv().ok();
                    return None;
                }
                work = &mut next => *unsent = work.ok(),
                () = sleep(IDLE_MAX) => return None,
            }
        }
    }
}
