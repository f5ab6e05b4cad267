//! Shell: Delivers the outcome of an operation to its caller.

use tokio::sync::oneshot;

use crate::core::Reply;
use crate::error::ReplicaError;

/// Delivers exactly one reply. If dropped unanswered, it reports that the replica stopped during
/// the operation.
pub struct ReplyTicket(Option<ReplyTarget>);

enum ReplyTarget {
    Channel(oneshot::Sender<Reply>),
    Function(Box<dyn FnOnce(Reply) + Send>),
}

impl ReplyTicket {
    /// Creates a ticket and a future for its reply.
    pub fn awaited() -> (Self, impl Future<Output = Reply>) {
        let (sender, answer) = oneshot::channel();
        let answer = async { answer.await.unwrap_or_else(|_| stopped()) };
        (Self(Some(ReplyTarget::Channel(sender))), answer)
    }

    /// Creates a ticket that passes its reply to a callback, which must not block.
    pub fn calling(function: impl FnOnce(Reply) + Send + 'static) -> Self {
        Self(Some(ReplyTarget::Function(Box::new(function))))
    }

    /// Delivers the reply.
    pub fn answer(mut self, reply: Reply) {
        match self.0.take() {
            // The caller may have stopped waiting.
            Some(ReplyTarget::Channel(sender)) => drop(sender.send(reply)),
            Some(ReplyTarget::Function(function)) => function(reply),
            None => {}
        }
    }
}

impl Drop for ReplyTicket {
    fn drop(&mut self) {
        if let Some(ReplyTarget::Function(function)) = self.0.take() {
            function(stopped());
        }
    }
}

fn stopped() -> Reply {
    Err(ReplicaError::Io { reason: "the replica stopped".into() })
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    /// A dropped ticket must still reply, or its client would wait until the deadline.
    #[tokio::test]
    async fn ticket_is_answered_once_even_if_dropped() {
        let (sender, answers) = mpsc::channel();
        let calling = || {
            let sender = sender.clone();
            ReplyTicket::calling(move |reply| sender.send(reply).unwrap())
        };
        calling().answer(Err(ReplicaError::NoQuorum));
        drop(calling());
        assert_eq!(Vec::from_iter(answers.try_iter()), [Err(ReplicaError::NoQuorum), stopped()]);
        let (ticket, answer) = ReplyTicket::awaited();
        drop(ticket);
        assert_eq!(answer.await, stopped());
    }
}
