//! Shell: One Redis connection: its ordered commands, its transaction and its subscriptions.
//!
//! Store commands that arrive together run as one batch. No later command starts before that batch
//! completes.
//!
//! This file reads commands, batches them and writes their replies. `unbatched` runs all other
//! commands, with `multi` for transactions, `subscriber` for channels and `users` for passwords.
//! `blocking` retries a command that waits for a key, and `flushing` guards the keys of other clients.

mod blocking;
mod flushing;
mod multi;
mod subscriber;
mod unbatched;
mod users;

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::watch;
use tokio::time::sleep;
use uuid::Uuid;
use zmesh_base::erased;
use zmesh_base::limit::{PORT_REQUEST_TIMEOUT, REDIS_UNAUTHENTICATED_BYTES, STOP_GRACE};
use zmesh_mesh::internals::*;

use super::channels::Channels;
use super::clients::ClientEntry;
use super::request::{self, Executor, Request};
use super::shared::{Handles, Shared};
use super::slow_log::SlowLogEntry;
use super::socket::{MustClose, RedisSocket};
use super::transaction::MultiState;
use super::{decoder, scripts, statistics};
use crate::kv::redis::batch::{self, BatchEnd, Outcome, RedisBatch};
use crate::kv::redis::reply::{Answer, Error, ErrorClass, OK, Reply, require};
use crate::port::Connection;
use crate::port::caller::Caller;
use crate::port::charge::FREE_BYTES;
use crate::port::credentials::Credentials;
use crate::port::grace::cut_off;
use crate::time::Time;

/// The size at which a command batch is full.
const BATCH_BYTES: usize = 64 << 10;
/// The commands for which a new batch has space.
const BATCH_COMMANDS: usize = 16;
/// The commands that the slow log leaves out, because they have a password or wait on purpose.
const UNLOGGED: [&str; 7] = ["acl", "auth", "hello", "wait", "waitaof", "xread", "xreadgroup"];
const QUEUED: Reply = Reply::Status("QUEUED");
const NO_AUTH: Error = Error::new("NOAUTH Authentication required.");
/// The error at the connection limit, in the words of Redis.
pub(super) const NO_SLOT: Error = Error::new("ERR max number of clients reached");

/// Serves a connection until it closes.
#[erased]
pub(super) async fn serve(handles: &Handles, Connection { stream, caller, stop }: Connection<'_>) {
    let Ok(local_address) = stream.local_address() else { return };
    let (registered, killed) =
        ClientEntry::new(&handles.own.clients, stream.address(), local_address);
    let mut session = Session {
        handles,
        port: handles.of(Credentials::default().identity()),
        caller,
        id: registered.id,
        local_address,
        socket: RedisSocket::new(stream, caller, killed, handles.own.outage),
        stop: stop.clone(),
        state: State::default(),
        batch: Vec::new(),
        batch_bytes: 0,
        batch_memory: 0,
    };
    let closed = tokio::select! {
        biased;
        Err(closed) = session.serve_requests() => closed,
        problem = cut_off(&stop, STOP_GRACE) => MustClose(Some(problem.into())),
    };
    drop((registered, session.state));
    session.socket.close(closed).await;
}

struct Session<'a> {
    handles: &'a Handles,
    /// The handles of the identity with which the client last authenticated.
    port: Arc<Shared>,
    caller: &'a Caller,
    id: u64,
    local_address: SocketAddr,
    socket: RedisSocket<'a>,
    stop: watch::Receiver<()>,
    state: State,
    /// Store commands that have not been sent yet.
    batch: Vec<Request>,
    /// Their size when encoded, and the memory of their decoded form.
    batch_bytes: usize,
    batch_memory: usize,
}

/// The connection state that `RESET` clears.
#[derive(Default)]
struct State {
    is_resp3: bool,
    database: u8,
    credentials: Option<Credentials>,
    transaction: MultiState,
    channels: Channels,
    /// How many more replies `CLIENT REPLY` discards.
    silenced: u64,
}

impl State {
    /// Counts a command's reply, and returns whether the client wants it.
    fn wants(&mut self, reply: &Reply) -> bool {
        let is_wanted = self.silenced == 0 || matches!(reply, Reply::Push(_));
        self.silenced = self.silenced.saturating_sub(1);
        is_wanted
    }
}

impl Session<'_> {
    async fn serve_requests(&mut self) -> Result<std::convert::Infallible, MustClose> {
        let mut unauthenticated_since = None;
        let mut changes = self.caller.changes();
        loop {
            if changes.take() && !self.outlives_its_password() {
                self.check_rights()?;
            }
            let is_authenticated = self.is_authenticated();
            unauthenticated_since =
                (!is_authenticated).then(|| unauthenticated_since.unwrap_or_else(|| self.now()));
            // An unauthenticated client times out even if it keeps sending.
            let left = PORT_REQUEST_TIMEOUT.saturating_sub(
                unauthenticated_since.map_or(Duration::ZERO, |since| self.now() - since),
            );
            require(!left.is_zero(), NO_AUTH)?;
            let next = self.socket.command(self.batch_memory);
            self.enter(matches!(next, Ok(Some(_))) || self.socket.wants > FREE_BYTES)?;
            if let Ok(Some(words)) = next {
                self.dispatch(words).await?;
                continue;
            }
            let had_batch = !self.batch.is_empty();
            self.run_batch().await?;
            next?;
            if had_batch || self.socket.has_output() {
                // A batch or a flush may also read further commands, so check the input again.
                self.socket.flush().await?;
                continue;
            }
            require(
                is_authenticated
                    || self.socket.wants <= REDIS_UNAUTHENTICATED_BYTES
                        && self.state.channels.len() == 0,
                NO_AUTH,
            )?;
            tokio::select! {
                () = changes.arrival() => {}
                filled = self.socket.fill() => filled?,
                message = self.state.channels.next(self.caller) => self.deliver(message)?,
                () = sleep(left), if !is_authenticated => return Err(NO_AUTH.into()),
                _ = self.stop.changed() => return Err(MustClose(None)),
            }
        }
    }

    fn now(&self) -> Time {
        self.port.node.clock().now()
    }

    fn write(&mut self, reply: &Reply) {
        self.socket.write(reply, self.state.is_resp3);
    }

    /// Writes the reply to a command and records its metrics.
    fn reply(&mut self, name: &'static str, is_write: bool, answer: Answer, took: Duration) {
        self.caller.traffic().count(name, self.write_answer(is_write, answer), took);
    }

    /// Writes the reply to a command, and returns its outcome. An error replaces a reply that the
    /// memory budget does not allow.
    fn write_answer(&mut self, is_write: bool, answer: Answer) -> &'static str {
        let reply = answer.unwrap_or_else(Reply::from);
        let is_wanted = self.state.wants(&reply);
        let error = if let Reply::Error(error) = reply {
            error
        } else if is_wanted && let Err(problem) = self.socket.try_write(&reply, self.state.is_resp3)
        {
            Error::from(if is_write { problem.in_part() } else { problem })
        } else {
            let Some(text) = stored_error(&reply) else { return "ok" };
            self.port.statistics.lock().count_error(text);
            return "refused";
        };
        let shown = is_wanted.then(|| self.socket.write_error(error.clone())).flatten();
        self.port.statistics.lock().count_error(shown.as_ref().unwrap_or(&error).text().as_bytes());
        if error.class() == ErrorClass::Uncertain { "unknown" } else { "refused" }
    }

    fn log_if_slow(&self, words: &[Bytes], others: usize, took: Duration) {
        if self.port.slow_log.is_slow(took) {
            let mut clients = self.port.clients.lock();
            let unix_ms = self.port.node.wall().unix_ms();
            let own = clients.get(self.id);
            let client = [own.address.clone(), own.name.clone()];
            self.port.slow_log.record(SlowLogEntry { words, others, unix_ms, took, client });
        }
    }

    async fn flush_if_full(&mut self) -> Result<(), MustClose> {
        if self.socket.is_full() { self.socket.flush().await } else { Ok(()) }
    }

    /// Checks that a command is allowed in the current state.
    fn admit(&self, request: Request) -> Answer<Request> {
        let name = request.name;
        require(
            self.is_authenticated() || matches!(name, "auth" | "hello" | "quit" | "reset"),
            NO_AUTH,
        )?;
        if self.is_only_subscriber()
            && !name.ends_with("subscribe")
            && !matches!(name, "ping" | "quit" | "reset")
        {
            let allowed = "only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this context";
            return Err(format!("ERR Can't execute '{name}': {allowed}").into());
        }
        if self.state.transaction.queued.is_some() && request.is_forbidden_in_transaction() {
            return Err(format!("ERR Command '{name}' not allowed inside a transaction").into());
        }
        Ok(request)
    }

    async fn dispatch(&mut self, mut words: Vec<Bytes>) -> Result<(), MustClose> {
        let bytes = batch::size(&words);
        let is_queued = self.state.transaction.queued.is_some();
        let request = Request::new(&mut words);
        let name = request.as_ref().ok().map(|it| it.name);
        let mut request = request.and_then(|request| self.admit(request));
        if request.as_ref().is_ok_and(|it| self.may_take_other_keys(it)) {
            request = Box::pin(flushing::require_sparing(&self.port.store)).await.and(request);
        }
        let is_batched =
            !is_queued && request.as_ref().is_ok_and(|it| it.executor == Executor::Store);
        if !is_batched || self.batch_bytes + bytes > BATCH_BYTES {
            self.run_batch().await?;
        }
        match request {
            Ok(request) if is_batched => {
                self.batch_bytes += bytes;
                self.batch_memory += decoder::memory(request.words.len());
                if self.batch.capacity() == 0 {
                    self.batch.reserve(BATCH_COMMANDS);
                }
                self.batch.push(request);
            }
            Ok(request)
                if !is_queued || matches!(request.name, "exec" | "discard" | "quit" | "reset") =>
            {
                let started = self.now();
                // Box the future, or every idle connection would reserve memory for the largest
                // command.
                let answer = Box::pin(self.run(&request)).await?;
                let is_write =
                    request.is_write || matches!(request.name, "exec" | "publish" | "spublish");
                let took = self.now() - started;
                if is_logged(&request) {
                    self.log_if_slow(&request.words, 0, took);
                }
                self.reply(request.name, is_write, answer, took);
            }
            request => match request.and_then(|request| self.queue(request)) {
                Ok(()) if self.state.wants(&QUEUED) => self.write(&QUEUED),
                Ok(()) => {}
                Err(error) => {
                    self.state.transaction.has_failed |= is_queued;
                    if let Some(name) = name.or_else(|| Some(request::signature(&words)?.0)) {
                        self.port.statistics.lock().count_rejected(name);
                    }
                    self.reply(statistics::INVALID, false, Err(error), Duration::ZERO);
                }
            },
        }
        self.flush_if_full().await
    }

    fn batch_of(&self, commands: Vec<Vec<Bytes>>) -> RedisBatch {
        let database = Some(self.state.database).filter(|database| *database != 0);
        RedisBatch { is_resp3: self.state.is_resp3, database, commands, ..RedisBatch::default() }
    }

    /// Runs a batch on the store. It is not retried once the client has disconnected.
    async fn store(
        &mut self,
        batch: &mut RedisBatch,
        is_write: bool,
        of: Option<Uuid>,
    ) -> Answer<Outcome> {
        self.socket.attend(pin!(scripts::run(&self.port, batch, is_write, of))).await
    }

    async fn run_batch(&mut self) -> Result<(), MustClose> {
        let mut requests = std::mem::take(&mut self.batch);
        let mut batch =
            self.batch_of(requests.iter_mut().map(|it| std::mem::take(&mut it.words)).collect());
        self.batch_bytes = 0;
        self.batch_memory = 0;
        // The store ends a batch at each refusal. Sending all later commands again every time would
        // make a pipeline to a full store take log space in proportion to the square of its length.
        let mut window = requests.len();
        while !requests.is_empty() {
            let started = self.now();
            let mut later = batch.commands.split_off(window.min(requests.len()));
            let is_write = requests.iter().take(window).any(|it| it.is_write);
            let outcome = self.store(&mut batch, is_write, None).await;
            batch.commands.append(&mut later);
            let took = self.now() - started;
            let others = outcome.as_ref().map_or(0, |it| it.replies.len().saturating_sub(1));
            self.log_if_slow(&batch.commands[0], others, took);
            let Ok(Outcome { replies, end, .. }) = outcome else {
                // The store runs a pipeline up to its first denied command, so this is the first.
                if let Some(denial) =
                    outcome.clone().err().filter(|it| it.class() == ErrorClass::Denied)
                {
                    let denied = requests.remove(0);
                    batch.commands.remove(0);
                    self.reply(denied.name, denied.is_write, Err(denial), took);
                    self.flush_if_full().await?;
                    continue;
                }
                requests.iter().for_each(|it| {
                    self.reply(it.name, it.is_write, outcome.clone().map(|_| OK), took)
                });
                return self.flush_if_full().await;
            };
            let done = replies.len().min(requests.len());
            window = if done == 0 { window } else { 2 * done };
            batch.commands.drain(..done);
            let mut tally = self.caller.traffic().batch(took);
            for (number, (request, reply)) in (1..).zip(requests.drain(..done).zip(replies)) {
                let mut answer = Ok(Reply::Encoded(reply));
                if let (BatchEnd::Blocked(blocked), true) = (&end, number == done) {
                    tally.flush();
                    answer = Box::pin(self.wait(&request, blocked)).await?.unwrap_or(answer);
                    self.port.clients.lock().get(self.id).unblock = None;
                }
                tally.count(request.name, self.write_answer(request.is_write, answer));
            }
            drop(tally);
            self.flush_if_full().await?;
        }
        Ok(())
    }
}

/// Whether the slow log may have a command that the port has run.
fn is_logged(request: &Request) -> bool {
    let is_secret = |word: &Bytes| {
        ["masterauth", "primaryauth", "requirepass"]
            .iter()
            .any(|it| word.eq_ignore_ascii_case(it.as_bytes()))
    };
    !(UNLOGGED.contains(&request.name)
        || (request.name == "config" && request.words.iter().any(is_secret)))
}

/// The text of an error with which the store has replied.
fn stored_error(reply: &Reply) -> Option<&[u8]> {
    if let Reply::Encoded(bytes) = reply { bytes.strip_prefix(b"-") } else { None }
}

fn only_reply(mut outcome: Outcome) -> Reply {
    outcome.replies.pop().map(Reply::Encoded).into()
}
