//! Shell: Publishes the messages of a PUB or PUSH socket, in order.
//!
//! Nothing is read while a publication waits for a subscriber: that is the socket's backpressure.

use tokio::sync::watch;

use super::decoder::ZmtpInput;
use super::peer::ZmqPeer;
use super::request::publication;
use super::shared::{Shared, outcome};
use crate::port::socket::Ended;

/// Serves the socket until it disconnects, or until the port stops and no message has arrived.
pub(super) async fn serve(
    shared: &Shared,
    peer: &mut ZmqPeer<'_>,
    mut stop: watch::Receiver<()>,
) -> Result<(), Ended> {
    let clock = peer.caller.clock();
    loop {
        let decoded = tokio::select! {
            biased;
            decoded = peer.next() => decoded?,
            _ = stop.changed() => return Ok(()),
        };
        let ZmtpInput::Message(frames) = decoded else { continue };
        let started = clock.now();
        let published = match publication(&frames) {
            Ok((subject, payload)) => {
                shared.node.publish_raw(subject, payload).await.map_err(Into::into)
            }
            Err(problem) => Err(problem),
        };
        let took = clock.now().saturating_since(started);
        peer.caller.traffic().count("publish", outcome(&published), took);
        if let Err(problem) = published {
            shared.warn(peer, "cannot publish a message of a ZeroMQ socket", &problem);
        }
    }
}
