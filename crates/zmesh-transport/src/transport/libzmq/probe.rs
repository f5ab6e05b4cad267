//! Shell: Finds out whether anybody speaks at an address.
//!
//! libzmq reports alike that a listener could not read our first message, which is hopeless, and that a
//! connection was closed without a word. A forwarder does the latter while the program behind it starts.

use std::io;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use zmesh_base::platform::ipc;

use crate::transport::Address;

/// How long an answer may take.
const WAIT: Duration = Duration::from_secs(3);
/// With this every connection of ZMTP begins.
const SIGNATURE: [u8; 10] = [0xff, 0, 0, 0, 0, 0, 0, 0, 0, 0x7f];

/// Whether a byte comes from whoever takes connections at `address`.
pub(super) async fn speaks(address: Address) -> bool {
    let answer = async {
        match address {
            Address::Inproc { .. } => Ok(false),
            Address::Ipc { path } => ask(ipc::connect(&path).await?).await,
            Address::Tcp { host, port, .. } => ask(TcpStream::connect((host, port)).await?).await,
        }
    };
    matches!(tokio::time::timeout(WAIT, answer).await, Ok(Ok(true)))
}

async fn ask(mut stream: impl AsyncRead + AsyncWrite + Unpin) -> io::Result<bool> {
    stream.write_all(&SIGNATURE).await?;
    Ok(stream.read(&mut [0]).await? > 0)
}
