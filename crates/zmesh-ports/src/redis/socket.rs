//! Shell: Reads the commands and writes the replies of one Redis connection.

use std::pin::Pin;

use bytes::Bytes;
use tokio::sync::oneshot;

use super::decoder::{Decoder, Scanned};
use super::outage::OutageStyle;
use crate::kv::redis::reply::{Answer, Error, ErrorClass, Reply};
use crate::memory::Priority;
use crate::port::caller::Caller;
use crate::port::charge::Charge;
use crate::port::problem::Problem;
use crate::port::socket::Ended;
use crate::port::{self, ClientStream};
use crate::replica::until_caller_leaves;

/// The size at which buffered replies should be sent.
const FLUSH_BYTES: usize = 64 << 10;
const DISCONNECTED: Error = Error::classified(
    ErrorClass::Uncertain,
    "UNCERTAIN the port has disconnected this client (it may have been done)",
);

/// Signals that the connection must close, with the error to send to the client, if any.
#[derive(Debug)]
pub(super) struct MustClose(pub(super) Option<Error>);

impl From<Error> for MustClose {
    fn from(error: Error) -> Self {
        Self(Some(error))
    }
}

impl From<Ended> for MustClose {
    fn from(ended: Ended) -> Self {
        match ended {
            Ended::Gone => Self(None),
            Ended::Refused(problem) => Self(Some(problem.into())),
        }
    }
}

/// A client connection.
pub(super) struct RedisSocket<'a> {
    socket: port::socket::Socket<'a>,
    caller: &'a Caller,
    decoder: Decoder,
    /// The least size of the partial command.
    pub(super) wants: usize,
    /// The memory of the decoded commands that have not finished.
    decoded: Charge,
    /// Why a reply was lost. No later reply is sent, since the client would misattribute it.
    lost: Option<Error>,
    outage: OutageStyle,
    /// Completes when the client is killed, which is like a disconnect.
    killed: oneshot::Receiver<()>,
}

impl<'a> RedisSocket<'a> {
    pub(super) fn new(
        stream: &'a mut ClientStream,
        caller: &'a Caller,
        killed: oneshot::Receiver<()>,
        outage: OutageStyle,
    ) -> Self {
        let socket = port::socket::Socket::new(stream, caller);
        let (decoder, decoded) = Default::default();
        Self { socket, caller, decoder, wants: 0, decoded, lost: None, outage, killed }
    }

    /// Returns the next command, if it has fully arrived. `pending` is the memory of the earlier
    /// commands that have not finished.
    pub(super) fn command(&mut self, pending: usize) -> Answer<Option<Vec<Bytes>>> {
        loop {
            match self.decoder.scan(self.socket.input())? {
                Scanned::Command { memory } => {
                    self.decoded.set(self.caller, Priority::Request, pending + memory)?;
                    self.socket.end_request();
                    let words = self.decoder.take(self.socket.input())?;
                    if !words.is_empty() {
                        return Ok(Some(words));
                    }
                }
                Scanned::Wants(bytes) if self.socket.fill_now(bytes) => {}
                Scanned::Wants(bytes) => {
                    self.decoded.set(self.caller, Priority::Request, pending)?;
                    self.wants = bytes;
                    return Ok(None);
                }
            }
        }
    }

    /// Charges the unfinished commands to the share of subscriptions because one of them blocks,
    /// and reserves `bytes` more for its wait.
    pub(super) fn park(&mut self, bytes: usize) -> Result<Charge, Problem> {
        let mut charge = Charge::default();
        charge.set(self.caller, Priority::Subscription, bytes)?;
        self.decoded.set(self.caller, Priority::Subscription, self.decoded.bytes())?;
        self.socket.park()?;
        Ok(charge)
    }

    /// Waits for more of the next command. Cancel safe.
    pub(super) async fn fill(&mut self) -> Result<(), MustClose> {
        tokio::select! {
            biased;
            closed = killed(&mut self.killed) => Err(closed),
            filled = self.socket.fill(self.wants) => Ok(filled?),
        }
    }

    /// Waits until the client disconnects. Further commands are buffered. Cancel safe.
    pub(super) async fn closed(&mut self) -> MustClose {
        tokio::select! {
            closed = killed(&mut self.killed) => closed,
            () = self.socket.closed() => MustClose(None),
        }
    }

    /// Runs the work of a command. It is not retried once the client has disconnected, and is
    /// abandoned if the client is killed, which may be because this member hangs.
    pub(super) async fn attend<T>(
        &mut self,
        work: Pin<&mut impl Future<Output = Answer<T>>>,
    ) -> Answer<T> {
        tokio::select! {
            biased;
            _ = killed(&mut self.killed) => Err(DISCONNECTED),
            answer = until_caller_leaves(self.socket.closed(), work) => answer,
        }
    }

    /// Buffers a reply, unless the memory budget is exhausted.
    pub(super) fn try_write(&mut self, reply: &Reply, is_resp3: bool) -> Result<(), Problem> {
        if self.lost.is_some()
            || matches!(reply, Reply::Encoded(bytes) if self.socket.output().put_if_fitting(bytes))
        {
            return Ok(());
        }
        self.socket.put(|out| reply.emit(is_resp3, out))
    }

    /// Buffers a reply. If the memory budget is exhausted, the next flush closes the connection.
    pub(super) fn write(&mut self, reply: &Reply, is_resp3: bool) {
        if let Err(problem) = self.try_write(reply, is_resp3) {
            self.lost = Some(problem.in_part().into());
        }
    }

    /// Buffers an error as the client should see it, and returns that. Otherwise the next flush
    /// closes the connection.
    pub(super) fn write_error(&mut self, error: Error) -> Option<Error> {
        let shown = self.outage.present(error.clone());
        match &shown {
            Some(shown) => self.write(&shown.clone().into(), false),
            None => _ = self.lost.get_or_insert(error),
        }
        shown
    }

    /// Returns whether there is anything to flush.
    pub(super) fn has_output(&self) -> bool {
        self.socket.unsent() > 0 || self.lost.is_some()
    }

    /// Returns whether to flush before buffering more.
    pub(super) fn is_full(&self) -> bool {
        self.socket.unsent() > FLUSH_BYTES || self.lost.is_some()
    }

    /// Sends the buffered replies.
    pub(super) async fn flush(&mut self) -> Result<(), MustClose> {
        self.send().await?;
        self.lost.clone().map_or(Ok(()), |error| Err(error.into()))
    }

    /// Sends the remaining replies and the reason for closing.
    pub(super) async fn close(mut self, MustClose(error): MustClose) {
        let error = self.lost.take().or(error);
        if self.send().await.is_ok()
            && let Some(error) = error
        {
            self.write_error(error);
            let _gone = self.send().await;
        }
    }

    /// Sends the buffered replies, but does not wait for a client that is killed.
    async fn send(&mut self) -> Result<(), MustClose> {
        tokio::select! {
            biased;
            flushed = self.socket.flush() => Ok(flushed?),
            closed = killed(&mut self.killed) => Err(closed),
        }
    }
}

async fn killed(signal: &mut oneshot::Receiver<()>) -> MustClose {
    if !signal.is_terminated() {
        let _dropped = signal.await;
    }
    MustClose(None)
}
