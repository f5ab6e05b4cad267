//! Shell: Where programs without zmesh connect: an address, a thread of its own, and a limit for connections.
//!
//! The gateway for HTTP and the protocols over plain TCP have this in common. Each has a thread: however much its
//! clients ask for, no heartbeat of the node waits.

use std::io;
use std::net::{SocketAddr, TcpListener, ToSocketAddrs};
use std::sync::Arc;
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::sync::{Semaphore, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::transport::Address;

pub(crate) mod tokens;
#[cfg_attr(
    not(feature = "http"),
    allow(dead_code, reason = "only the gateway shows what is counted")
)]
pub(crate) mod traffic;
pub(crate) mod write_timeout;

/// Connections that may wait to be accepted. A client that finds no room tries again only after a second.
const BACKLOG: i32 = 4_096;
/// Connections beyond the limit, which get no more than a short answer.
const SPARE_MAX: usize = 16;
/// Time for answers that are under way at the end.
const CLOSING_MAX: Duration = Duration::from_secs(1);
/// Pause after the system refused a connection, such as for want of descriptors.
const PAUSE: Duration = Duration::from_millis(100);

/// Listens and serves, until it is dropped.
#[derive(Debug)]
pub(crate) struct Listening {
    address: SocketAddr,
    stop: watch::Sender<()>,
    stopped: oneshot::Receiver<()>,
}

/// Why nobody listens.
#[derive(Debug)]
pub(crate) enum ListenError {
    /// The address is taken, forbidden, or does not exist here.
    Bind(io::Error),
    /// The system gives no thread, or no timer.
    Start(io::Error),
}

/// Whether a connection is within the limit.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Quota {
    Regular,
    Spare,
}

impl Listening {
    /// Takes connections on a thread called `name`, up to `connections_max` at once. `serve` gets each of them, and
    /// a receiver that changes, or whose sender is gone, when it should end.
    pub(crate) fn start<F>(
        name: &'static str,
        address: &Address,
        connections_max: usize,
        serve: impl Fn(TcpStream, Quota, watch::Receiver<()>) -> F + Send + 'static,
    ) -> Result<Self, ListenError>
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let bound = addresses(address).and_then(|all| TcpListener::bind(&*all));
        let listener = bound.map_err(ListenError::Bind)?;
        rustix::net::listen(&listener, BACKLOG).map_err(|error| ListenError::Bind(error.into()))?;
        listener.set_nonblocking(true).map_err(ListenError::Bind)?;
        let address = listener.local_addr().map_err(ListenError::Bind)?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(ListenError::Start)?;
        let (stop, stopping) = watch::channel(());
        let (ended, stopped) = oneshot::channel();
        let run = move || {
            runtime.block_on(async {
                match tokio::net::TcpListener::from_std(listener) {
                    Ok(listener) => accept(listener, connections_max, stopping, serve).await,
                    Err(error) => tracing::error!(%error, name, "nobody is served"),
                }
            });
            drop(runtime);
            // Nobody may wait for it.
            let _ = ended.send(());
        };
        let thread = std::thread::Builder::new().name(name.to_owned()).spawn(run);
        thread.map_err(ListenError::Start)?;
        Ok(Self { address, stop, stopped })
    }

    /// Where it listens.
    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }

    /// Takes no more connections, and returns when the requests under way are answered, or after a second.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future stops it nevertheless.
    pub(crate) async fn stop(self) {
        let Self { stop, stopped, .. } = self;
        drop(stop);
        let _ended = stopped.await;
    }
}

/// Takes connections until `stop` changes, or its sender is dropped.
async fn accept<F>(
    listener: tokio::net::TcpListener,
    connections_max: usize,
    mut stop: watch::Receiver<()>,
    serve: impl Fn(TcpStream, Quota, watch::Receiver<()>) -> F,
) where
    F: Future<Output = ()> + Send + 'static,
{
    let regular = Arc::new(Semaphore::new(connections_max));
    let spare = Arc::new(Semaphore::new(SPARE_MAX));
    let mut connections = JoinSet::new();
    loop {
        let stream = tokio::select! {
            _ = stop.changed() => break,
            accepted = listener.accept() => match accepted {
                Ok((stream, _)) => stream,
                Err(error) => {
                    tracing::warn!(%error, "cannot take a connection");
                    sleep(PAUSE).await;
                    continue;
                }
            },
            Some(_) = connections.join_next() => continue,
        };
        // Answers are written whole; to wait for more would only delay them.
        let _best_effort = stream.set_nodelay(true);
        let permit = Arc::clone(&regular).try_acquire_owned().map(|it| (Quota::Regular, it));
        let permit = permit.or_else(|_| {
            Arc::clone(&spare).try_acquire_owned().map(|permit| (Quota::Spare, permit))
        });
        // Whoever comes when even these are taken finds the connection closed.
        let Ok((quota, permit)) = permit else { continue };
        let served = serve(stream, quota, stop.clone());
        connections.spawn(async move {
            served.await;
            drop(permit);
        });
    }
    drop(listener);
    let all = async { while connections.join_next().await.is_some() {} };
    let _late = timeout(CLOSING_MAX, all).await;
}

/// The addresses that a name stands for. `*` is every interface.
fn addresses(address: &Address) -> io::Result<Vec<SocketAddr>> {
    match address {
        Address::Tcp { host, port, .. } if host == "*" => {
            Ok(vec![SocketAddr::from(([0_u16; 8], *port)), SocketAddr::from(([0_u8; 4], *port))])
        }
        Address::Tcp { host, port, .. } => Ok((host.as_str(), *port).to_socket_addrs()?.collect()),
        Address::Inproc { .. } | Address::Ipc { .. } => {
            Err(io::Error::other("an address such as 127.0.0.1:7780 is needed"))
        }
    }
}

/// An address as people write it here.
pub(crate) fn host_and_port(address: &Address) -> String {
    address.to_string().trim_start_matches("tcp://").to_owned()
}
