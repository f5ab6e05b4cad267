//! Shell: Accepts TCP connections from clients without a zmesh node, on a dedicated thread and up
//! to a connection limit.
//!
//! The HTTP gateway and the plain TCP protocols share this code. Each has its own thread, so client
//! load never delays the node's heartbeats.

use std::io;
use std::net::{SocketAddr, TcpListener, ToSocketAddrs};
use std::sync::Arc;
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::sync::{Semaphore, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::transport::Address;

/// The listen backlog. If it is full, a client's TCP stack retries only after a second.
const BACKLOG: i32 = 4_096;
/// The number of connections allowed beyond the limit. They get only a short response.
const SPARE_MAX: usize = 16;
/// The grace period for in-flight responses at shutdown.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(1);
/// The delay after `accept` fails, for example for lack of file descriptors.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// A running listener. Dropping it stops the listener.
#[derive(Debug)]
pub(crate) struct Listening {
    address: SocketAddr,
    stop: watch::Sender<()>,
    stopped: oneshot::Receiver<()>,
}

/// An error starting a listener.
#[derive(Debug)]
pub(crate) enum ListenError {
    /// The address is in use, not permitted, or not local.
    Bind(io::Error),
    /// The thread or its runtime could not be created.
    Start(io::Error),
}

/// Whether a connection is within the limit.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Quota {
    Regular,
    Spare,
}

impl Listening {
    /// Accepts up to `connections_max` concurrent connections on a thread called `name`. `serve`
    /// gets each connection, and a receiver that changes or closes at shutdown.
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
                    Err(error) => tracing::error!(%error, name, "cannot start the listener"),
                }
            });
            drop(runtime);
            // The receiver may have been dropped.
            let _ = ended.send(());
        };
        let thread = std::thread::Builder::new().name(name.to_owned()).spawn(run);
        thread.map_err(ListenError::Start)?;
        Ok(Self { address, stop, stopped })
    }

    /// Returns the listen address.
    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }

    /// Stops accepting connections and waits up to one second for in-flight requests.
    ///
    /// # Cancel safety
    ///
    /// The listener stops even if the future is dropped.
    pub(crate) async fn stop(self) {
        let Self { stop, stopped, .. } = self;
        drop(stop);
        let _ended = stopped.await;
    }
}

/// Accepts connections until `stop` changes or its sender is dropped.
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
                    tracing::warn!(%error, "cannot accept a connection");
                    sleep(RETRY_DELAY).await;
                    continue;
                }
            },
            Some(_) = connections.join_next() => continue,
        };
        // Responses are written whole, so Nagle's algorithm would only delay them.
        let _best_effort = stream.set_nodelay(true);
        let permit = Arc::clone(&regular).try_acquire_owned().map(|it| (Quota::Regular, it));
        let permit = permit.or_else(|_| {
            Arc::clone(&spare).try_acquire_owned().map(|permit| (Quota::Spare, permit))
        });
        // If the spare slots are also in use, close the connection.
        let Ok((quota, permit)) = permit else { continue };
        let served = serve(stream, quota, stop.clone());
        connections.spawn(async move {
            served.await;
            drop(permit);
        });
    }
    drop(listener);
    let all = async { while connections.join_next().await.is_some() {} };
    let _late = timeout(SHUTDOWN_GRACE, all).await;
}

/// Resolves an address. The host `*` means every interface.
fn addresses(address: &Address) -> io::Result<Vec<SocketAddr>> {
    match address {
        Address::Tcp { host, port, .. } if host == "*" => {
            Ok(vec![SocketAddr::from(([0_u16; 8], *port)), SocketAddr::from(([0_u8; 4], *port))])
        }
        Address::Tcp { host, port, .. } => Ok((host.as_str(), *port).to_socket_addrs()?.collect()),
        Address::Inproc { .. } | Address::Ipc { .. } => {
            Err(io::Error::other("a TCP address such as 127.0.0.1:7780 is required"))
        }
    }
}

/// Formats an address as `host:port`.
pub(crate) fn host_and_port(address: &Address) -> String {
    address.to_string().trim_start_matches("tcp://").to_owned()
}
