//! Shell: Sends the message of a socket that knows no subjects and no errors.
//!
//! Such a program expects its message to wait until a peer takes it, and its peer to take any time. So
//! the call has no deadline, and is repeated for as long as it fails without effect.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::sleep;
use zmesh_base::backoff::ExponentialBackoff;
use zmesh_base::limit::STOP_GRACE;
use zmesh_mesh::internals::*;
use zmesh_protocol::payload::Format;

use super::multipart::{CLIENT_HEADER, Multipart};
use super::shared::Shared;
use crate::call::Reply;
use crate::error::{Effect, ErrorCode};
use crate::port::grace;
use crate::port::problem::Problem;

const REPEATS: ExponentialBackoff = ExponentialBackoff::from_millis(5, 250);
/// The failed attempts after which a message is known to wait, which take about five seconds.
const ATTEMPTS_BEFORE_WARNING: u32 = 25;

/// A socket whose messages all have one subject.
#[derive(Clone)]
pub(super) struct BridgedClient {
    subject: Arc<str>,
    id: u64,
}

impl BridgedClient {
    pub(super) fn new(shared: &Shared, subject: &Arc<str>) -> Self {
        Self { subject: Arc::clone(subject), id: shared.node.unique_id() }
    }

    /// Calls the subject until a server has taken the message. Once the port stops, it gives up after
    /// a grace period.
    pub(super) async fn call(
        &self,
        shared: &Shared,
        message: &Multipart,
        stop: &watch::Receiver<()>,
    ) -> Result<Reply, Problem> {
        let subject = &*self.subject;
        let (payload, headers) = message.join();
        let call = shared.node.call_raw(subject, Format::Raw, payload).headers(headers);
        let call = call.header(CLIENT_HEADER, self.id.to_string()).timeout(Duration::MAX);
        let mut cut_off = pin!(grace::cut_off(stop, STOP_GRACE));
        let mut attempts = 0_u32;
        loop {
            let problem = match call.clone().await {
                Ok(reply) => return Ok(reply),
                Err(error) => Problem::from(error),
            };
            if !may_pass(&problem) {
                return Err(problem);
            }
            attempts = attempts.saturating_add(1);
            if attempts == ATTEMPTS_BEFORE_WARNING {
                tracing::warn!(
                    subject,
                    reason = problem.message,
                    "a ZeroMQ message waits for a server"
                );
            }
            tokio::select! {
                biased;
                _ = &mut cut_off => return Err(problem),
                () = sleep(REPEATS.delay(attempts, 0.0)) => {}
            }
        }
    }
}

/// Whether no server has seen the message, and one may take it later.
fn may_pass(problem: &Problem) -> bool {
    use ErrorCode::{InvalidPayload, PayloadTooLarge, Refused};
    let is_final = matches!(problem.code, InvalidPayload | PayloadTooLarge | Refused);
    problem.effect == Effect::None && !is_final
}
