//! Shell: Who gets the outcome of an operation.

use tokio::sync::oneshot;

use super::core::Reply;
use super::error::ReplicaError;

/// Gets exactly one answer: if it is dropped, that the replica has stopped while it had the operation.
pub(super) struct Ticket(Option<Receiver>);

enum Receiver {
    Channel(oneshot::Sender<Reply>),
    Function(Box<dyn FnOnce(Reply) + Send>),
}

impl Ticket {
    /// A ticket, and its answer for a task that waits.
    pub(super) fn awaited() -> (Self, impl Future<Output = Reply>) {
        let (sender, answer) = oneshot::channel();
        let answer = async { answer.await.unwrap_or_else(|_| stopped()) };
        (Self(Some(Receiver::Channel(sender))), answer)
    }

    /// A ticket whose answer goes to a function, which must not block.
    pub(super) fn calling(function: impl FnOnce(Reply) + Send + 'static) -> Self {
        Self(Some(Receiver::Function(Box::new(function))))
    }

    pub(super) fn answer(mut self, reply: Reply) {
        match self.0.take() {
            // The caller may have stopped waiting.
            Some(Receiver::Channel(sender)) => drop(sender.send(reply)),
            Some(Receiver::Function(function)) => function(reply),
            None => {}
        }
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        if let Some(Receiver::Function(function)) = self.0.take() {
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

    /// A client would otherwise wait until its deadline.
    #[tokio::test]
    async fn ticket_is_answered_once_also_if_it_is_dropped() {
        let (sender, answers) = mpsc::channel();
        let calling = || {
            let sender = sender.clone();
            Ticket::calling(move |reply| sender.send(reply).unwrap())
        };
        calling().answer(Err(ReplicaError::NoQuorum));
        drop(calling());
        assert_eq!(Vec::from_iter(answers.try_iter()), [Err(ReplicaError::NoQuorum), stopped()]);
        let (ticket, answer) = Ticket::awaited();
        drop(ticket);
        assert_eq!(answer.await, stopped());
    }
}
