//! Shell: Gives each message of a PUSH socket to one server of a subject, in order.

use tokio::sync::watch;

use crate::port::socket::Ended;
use crate::zeromq::decoder::ZmtpInput;
use crate::zeromq::delivery;
use crate::zeromq::multipart::Multipart;
use crate::zeromq::peer::ZmqPeer;
use crate::zeromq::shared::{Shared, outcome};

/// Serves the socket until it disconnects, or until the port stops and no message has arrived.
pub(super) async fn serve(
    shared: &Shared,
    peer: &mut ZmqPeer<'_>,
    subject: &str,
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
        let message = Multipart::of_body(frames);
        let taken = peer.hold_back(delivery::call(shared, subject, &message, &stop)).await;
        peer.caller.traffic().count("push", outcome(&taken), clock.now().saturating_since(started));
        if let Err(problem) = taken {
            shared.warn(peer, "a message of a PUSH socket may be lost", &problem);
        }
    }
}
