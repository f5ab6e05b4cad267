//! Shell: Asks a listener for its name and key, given only a key of its cluster.
//!
//! A CURVE handshake needs the listener's key in advance, and members get new keys when they are
//! replaced. A lookup is the first round trip of a handshake with the cluster's key: the `WELCOME`
//! has the answer instead of a cookie.
//!
//! Invariant: a cluster's key never authenticates a link.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::id::NodeId;
use crate::keys::{KEY_BYTES, PublicKey};
use crate::transport::Address;
use crate::transport::resolving::resolve;
use crate::transport::zmtp::curve::CurveSession;
use crate::transport::zmtp::{Codec, Item};

/// The timeout for each address of a host.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the name and key of the member that listens at `address`, if it proves that it has the
/// secret of `cluster_key`.
pub async fn look_up(address: &Address, cluster_key: PublicKey) -> Option<(NodeId, PublicKey)> {
    let Address::Tcp { host, port, .. } = address else { return None };
    for candidate in resolve(host, *port).await.ok()? {
        if let Ok(Ok(answer)) = tokio::time::timeout(TIMEOUT, ask(candidate, cluster_key)).await {
            let (key, name) = answer.split_at_checked(KEY_BYTES)?;
            let name = NodeId::new(std::str::from_utf8(name).ok()?).ok()?;
            return Some((name, PublicKey::from_bytes(key).ok()?));
        }
    }
    None
}

async fn ask(address: SocketAddr, cluster_key: PublicKey) -> io::Result<Bytes> {
    let curve = CurveSession::lookup(cluster_key).map_err(io::Error::other)?;
    let mut codec = Codec::new(Some(Bytes::new()), Some(curve), 0);
    let mut buffer = BytesMut::new();
    codec.put_hello(&mut buffer).map_err(io::Error::other)?;
    let mut stream = TcpStream::connect(address).await?;
    stream.write_all_buf(&mut buffer).await?;
    loop {
        match codec.decode(&mut buffer).map_err(io::Error::other)? {
            Some(Item::Command(_, answer)) => return Ok(answer),
            None if stream.read_buf(&mut buffer).await? > 0 => {}
            Some(_) | None => return Err(io::ErrorKind::UnexpectedEof.into()),
        }
    }
}
