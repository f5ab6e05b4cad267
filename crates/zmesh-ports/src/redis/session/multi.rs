//! Shell: The transaction of a connection: `WATCH`, the commands that `MULTI` queues, and `EXEC`.

use bytes::{Bytes, BytesMut};

use super::super::channels;
use super::super::outage::OutageStyle;
use super::super::request::{Executor, Request};
use super::super::transaction::MultiState;
use super::{Session, only_reply};
use crate::kv::messages::{QUEUED_PUBLISH, QUEUED_SHARD_PUBLISH};
use crate::kv::redis::batch::{BatchEnd, RedisBatch};
use crate::kv::redis::reply::{Answer, Error, ErrorClass, Reply, require};

const NO_MEMORY: Error = Error::classified(
    ErrorClass::Uncertain,
    "UNCERTAIN the replies exceed the node's memory budget",
);

impl Session<'_> {
    pub(super) async fn watch(&mut self, words: &[Bytes]) -> Answer {
        let mut words = self.state.transaction.keep(self.caller, words)?;
        words[0] = "_watch".into();
        let store = &self.port.store;
        let mut batch = self.batch_of(vec![words]);
        let transaction = &mut self.state.transaction;
        // If `WATCH` fails, fail the transaction too: a pipelining client sends `EXEC` before it
        // sees the error.
        let mut outcome = store
            .run(&mut batch, false, None)
            .await
            .inspect_err(|_| transaction.has_failed = true)?;
        transaction.cluster = transaction.cluster.or_else(|| store.kv.client().cluster());
        transaction.watched.append(&mut outcome.numbered);
        Ok(only_reply(outcome))
    }

    pub(super) fn queue(&mut self, request: Request) -> Answer<()> {
        self.check_queued(request.name, &request.words)?;
        let words = self.state.transaction.keep(self.caller, &request.words)?;
        self.state.transaction.queued.get_or_insert_default().push(Request { words, ..request });
        Ok(())
    }

    /// Runs `EXEC`. The store commands run atomically; the others, such as `PUBLISH`, run
    /// afterwards.
    pub(super) async fn exec(&mut self) -> Answer {
        let queued = self.state.transaction.queued.take().ok_or("ERR EXEC without MULTI")?;
        let mut transaction = std::mem::take(&mut self.state.transaction);
        let watched = std::mem::take(&mut transaction.watched);
        let cluster = transaction.cluster;
        require(
            !transaction.has_failed,
            "EXECABORT Transaction discarded because of previous errors.",
        )?;
        let is_write = queued.iter().any(|it| it.is_write);
        let is_message = |it: &Request| matches!(it.name, "publish" | "spublish");
        // The store follows each `SELECT` too, and commits the messages with the writes.
        let is_stored = |request: &Request| {
            request.executor == Executor::Store
                || request.name == "select"
                || is_write && is_message(request)
        };
        let commands = queued.iter().filter(|it| is_stored(it)).map(stored_words);
        let mut batch = RedisBatch { watched: Some(watched), ..self.batch_of(commands.collect()) };
        let outcome = self.store(&mut batch, is_write, cluster).await?;
        match outcome.end {
            BatchEnd::Conflict => return Ok(Reply::NullArray),
            BatchEnd::Failed(error) if error.class() == ErrorClass::Unavailable => {
                return Err(error);
            }
            BatchEnd::Failed(limit) => {
                return Err(format!(
                    "EXECABORT Transaction discarded because of: {}",
                    limit.text()
                )
                .into());
            }
            BatchEnd::Done | BatchEnd::Writes | BatchEnd::Again | BatchEnd::Blocked(_) => {}
        }
        let mut stored = outcome.replies.into_iter();
        let mut replies = Vec::new();
        for request in &queued {
            let reply = is_stored(request).then(|| stored.next()).flatten();
            replies.push(match request.executor {
                Executor::Store => reply.map(Reply::Encoded).into(),
                Executor::Log | Executor::Port => {
                    let answer = if is_message(request) {
                        let revision = if is_write { outcome.messages_revision } else { 0 };
                        channels::publish(&self.port, &request.words, revision).await
                    } else {
                        self.answer(request.name, &request.words).await
                    };
                    self.keep_reply(&mut transaction, answer)?
                }
            });
        }
        Ok(Reply::Array(replies))
    }

    /// Encodes the reply to a command that the port has run for a transaction.
    fn keep_reply(&self, transaction: &mut MultiState, answer: Answer) -> Answer {
        // A client that gets `LOADING` may repeat the whole transaction, which has committed.
        let nested = |error: Error| match (self.port.outage, error.class()) {
            (OutageStyle::Explicit, _) | (_, ErrorClass::Denied | ErrorClass::Refused) => {
                Ok(Reply::from(error))
            }
            (OutageStyle::AsRedis, ErrorClass::Unavailable | ErrorClass::Uncertain) => {
                Err(Error::formatted(ErrorClass::Uncertain, error.text().to_owned()))
            }
        };
        let mut out = BytesMut::new();
        answer.or_else(nested)?.write(self.state.is_resp3, &mut out);
        match transaction.reserve(self.caller, out.capacity()) {
            Ok(()) => Ok(Reply::Encoded(out.freeze())),
            Err(_) => nested(NO_MEMORY),
        }
    }
}

/// The words with which the store runs a command of a transaction.
fn stored_words(request: &Request) -> Vec<Bytes> {
    let mut words = request.words.clone();
    match request.name {
        "publish" => words[0] = QUEUED_PUBLISH.into(),
        "spublish" => words[0] = QUEUED_SHARD_PUBLISH.into(),
        _ => {}
    }
    words
}
