//! Shell: Gives each message of a PUSH socket to one server of a subject, in order.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::sleep;
use zmesh_base::limit::ZEROMQ_BRIDGE_STOP;

use crate::error::Effect;
use crate::port::grace;
use crate::port::problem::Problem;
use crate::port::socket::Ended;
use crate::zeromq::decoder::ZmtpInput;
use crate::zeromq::delivery::BridgedClient;
use crate::zeromq::multipart::Multipart;
use crate::zeromq::peer::ZmqPeer;
use crate::zeromq::shared::{Shared, outcome};

/// How long a port that stops waits for a socket that neither sends nor disconnects.
const SILENCE_MAX: Duration = Duration::from_secs(1);

/// Serves the socket until it disconnects. A port that stops makes it do so, and passes on what it has sent.
pub(super) async fn serve(
    shared: &Shared,
    peer: &mut ZmqPeer<'_>,
    client: &BridgedClient,
    stop: watch::Receiver<()>,
) -> Result<(), Ended> {
    let passed = tokio::select! {
        passed = pass_on(shared, peer, client, stop.clone()) => passed,
        problem = grace::cut_off(&stop, ZEROMQ_BRIDGE_STOP) => Err(problem.into()),
    };
    if let Err(Ended::Refused(problem)) = &passed {
        shared.warn(peer, "the remaining messages of a PUSH socket are lost", problem);
    }
    passed
}

async fn pass_on(
    shared: &Shared,
    peer: &mut ZmqPeer<'_>,
    client: &BridgedClient,
    mut stop: watch::Receiver<()>,
) -> Result<(), Ended> {
    let clock = peer.caller.clock();
    let mut is_stopping = false;
    loop {
        let decoded = tokio::select! {
            biased;
            _ = stop.changed(), if !is_stopping => {
                is_stopping = true;
                let _gone = peer.half_close().await;
                continue;
            }
            decoded = peer.next() => decoded?,
            () = async { sleep(SILENCE_MAX).await }, if is_stopping => return Ok(()),
        };
        let ZmtpInput::Message(frames) = decoded else { continue };
        let started = clock.now();
        let taken = peer.hold_back(client.call(shared, &Multipart::of_body(frames), &stop)).await;
        peer.caller.traffic().count("push", outcome(&taken), clock.now().saturating_since(started));
        match taken {
            Ok(_) => {}
            // No server has room, so the later messages would wait in vain too.
            Err(problem @ Problem { effect: Effect::None, .. }) if stop.has_changed().is_err() => {
                return Err(problem.into());
            }
            Err(problem) => shared.warn(peer, "a message of a PUSH socket may be lost", &problem),
        }
    }
}
