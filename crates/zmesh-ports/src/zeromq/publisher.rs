//! Shell: Publishes the messages of a PUB or PUSH socket, in order.

use bytes::Bytes;
use tokio::sync::watch;

use super::decoder::ZmtpInput;
use super::peer::ZmqPeer;
use super::publication::{self, FramedMessage};
use super::shared::{Shared, outcome};
use crate::port::problem::Problem;
use crate::port::socket::Ended;

/// Serves the socket until it disconnects, or until the port stops and no message has arrived.
pub(super) async fn serve(
    shared: &Shared,
    peer: &mut ZmqPeer<'_>,
    mut stop: watch::Receiver<()>,
) -> Result<(), Ended> {
    let clock = peer.caller.clock();
    peer.flush().await?;
    // A socket may have queued messages for subscribers at other nodes while this one was down.
    zmesh_node::__private::linked(&shared.node).await;
    loop {
        let decoded = tokio::select! {
            biased;
            decoded = peer.next() => decoded?,
            _ = stop.changed() => return Ok(()),
        };
        let ZmtpInput::Message(frames) = decoded else { continue };
        let started = clock.now();
        let published = peer.hold_back(publish(shared, &frames)).await;
        let took = clock.now().saturating_since(started);
        peer.caller.traffic().count("publish", outcome(&published), took);
        if let Err(problem) = published {
            shared.warn(peer, "cannot publish a message of a ZeroMQ socket", &problem);
        }
    }
}

async fn publish(shared: &Shared, frames: &[Bytes]) -> Result<usize, Problem> {
    let FramedMessage { subject, payload, headers } = publication::join(frames);
    let publish = shared.node.publish_raw(&subject, payload);
    Ok(headers.into_iter().fold(publish, |it, (name, value)| it.header(name, value)).await?)
}
