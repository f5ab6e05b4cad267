//! Shell: Passes the calls of a subject to a REP, ROUTER or PULL socket, one at a time.
//!
//! The socket sees no frame of ours, so only the order tells which request a reply belongs to. After
//! a caller has given up, the connection therefore stays busy until that reply, or is closed.

use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::sleep;
use zmesh_base::limit::ZEROMQ_BRIDGE_WAIT;
use zmesh_protocol::payload::Format;

use super::socket_type::ZmqSocketType;
use crate::access::Verb;
use crate::call::Answer;
use crate::error::{Effect, ErrorCode};
use crate::port::problem::Problem;
use crate::port::socket::Ended;
use crate::zeromq::decoder::ZmtpInput;
use crate::zeromq::multipart::Multipart;
use crate::zeromq::peer::ZmqPeer;
use crate::zeromq::pools::{PoolJob, Reply};
use crate::zeromq::shared::{Shared, outcome};

/// How long a call waits for the sockets of one node before it tries another.
pub(super) const WAIT_MAX: Duration = Duration::from_secs(1);

/// Serves the socket until it disconnects, or until `stop` completes and no reply is outstanding.
pub(super) async fn serve(
    shared: &Shared,
    peer: &mut ZmqPeer<'_>,
    subject: &str,
    socket_type: ZmqSocketType,
    stop: impl Future<Output = ()>,
) -> Result<(), Ended> {
    let pool = shared.pools.join(subject);
    let _offer = pool.offer(&shared.node, subject, WAIT_MAX)?;
    let mut changes = peer.caller.changes();
    let mut stop = pin!(stop);
    loop {
        // A socket that does not read gets no further call.
        peer.flush().await?;
        // A pool also holds the calls that have reached the offers of other identities.
        if changes.take() {
            peer.caller.credentials().require(Verb::Serve, subject.as_bytes())?;
        }
        // Input is first, so that no call goes to a socket whose disconnect has arrived.
        let (job, reply) = tokio::select! {
            biased;
            () = changes.arrival() => continue,
            ended = idle(shared, peer) => return Err(ended),
            () = &mut stop => return Ok(()),
            Some(taken) = pool.take(|| false) => taken,
        };
        exchange(peer, socket_type, job, reply).await?;
    }
}

/// Reads from a socket that owes no reply, until it ends. Cancel safe.
pub(super) async fn idle(shared: &Shared, peer: &mut ZmqPeer<'_>) -> Ended {
    loop {
        match peer.next().await {
            Ok(ZmtpInput::Message(_)) => {
                let problem = Problem::invalid("a bridge takes one reply for each request");
                shared.warn(peer, "ignored a message of a ZeroMQ server", &problem);
            }
            Ok(_) => {}
            Err(ended) => return ended,
        }
    }
}

/// Sends a call to the socket, and its reply to the caller.
pub(super) async fn exchange(
    peer: &mut ZmqPeer<'_>,
    socket_type: ZmqSocketType,
    job: PoolJob,
    mut reply: Reply,
) -> Result<(), Ended> {
    let clock = peer.caller.clock();
    let started = clock.now();
    let PoolJob { format, message: Multipart { envelope, body }, .. } = job;
    let envelope = match socket_type {
        ZmqSocketType::Pull => Vec::new(),
        ZmqSocketType::Router => envelope,
        ZmqSocketType::Dealer | ZmqSocketType::Push | ZmqSocketType::Rep | ZmqSocketType::Req => {
            vec![Bytes::new()]
        }
    };
    let answer = match peer.put_converted(&envelope, format, body) {
        Err(problem) => Err(problem),
        Ok(()) if socket_type == ZmqSocketType::Pull => Ok(Answer::new(Format::Raw, "null")),
        Ok(()) => match receive(peer, &mut reply).await {
            Ok(frames) => Ok(answer_of(frames, &envelope)),
            Err(ended) => {
                let message = "the ZeroMQ server disconnected before it replied";
                let lost = Problem::new(ErrorCode::PeerLost, Effect::Unknown, message);
                let _caller_left = reply.send(Err(lost));
                return Err(ended);
            }
        },
    };
    peer.caller.traffic().count("serve", outcome(&answer), clock.now().saturating_since(started));
    let _caller_left = reply.send(answer);
    Ok(())
}

/// Waits for the next message, which is the reply.
async fn receive(peer: &mut ZmqPeer<'_>, reply: &mut Reply) -> Result<Vec<Bytes>, Ended> {
    let receiving = async {
        loop {
            if let ZmtpInput::Message(frames) = peer.next().await? {
                return Ok(frames);
            }
        }
    };
    let abandoned = async {
        reply.closed().await;
        sleep(ZEROMQ_BRIDGE_WAIT).await;
    };
    tokio::select! {
        frames = receiving => frames,
        () = abandoned => {
            let message = format!("it has not replied {ZEROMQ_BRIDGE_WAIT:?} after its caller gave up");
            Err(Problem::new(ErrorCode::RequestTimeout, Effect::Unknown, message).into())
        }
    }
}

/// A ROUTER need not repeat the envelope of the request, and its caller then gets none either.
fn answer_of(mut frames: Vec<Bytes>, envelope: &[Bytes]) -> Answer {
    let (payload, headers) = if frames.len() > envelope.len() && frames.starts_with(envelope) {
        Multipart::of_body(frames.split_off(envelope.len())).join()
    } else {
        Multipart { envelope: Vec::new(), body: frames }.join()
    };
    Answer::new(Format::Raw, payload).with_headers(headers)
}
