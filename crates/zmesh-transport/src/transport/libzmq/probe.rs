//! Shell: Probes whether the server at an address sends any data.
//!
//! libzmq reports two cases identically: a listener that could not read our first message, and a
//! connection that was closed without any data. The first is a permanent failure. The second is
//! temporary: a proxy does it while its backend starts.

use std::io;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use zmesh_base::platform::ipc;

use crate::transport::Address;

/// The probe timeout.
const WAIT: Duration = Duration::from_secs(3);
/// The first bytes of every ZMTP connection.
const SIGNATURE: [u8; 10] = [0xff, 0, 0, 0, 0, 0, 0, 0, 0, 0x7f];

/// Whether the server at `address` sends at least one byte in response to the ZMTP signature.
pub(super) async fn responds(address: Address) -> bool {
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
