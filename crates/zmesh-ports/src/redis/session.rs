//! Shell: One Redis connection: its ordered commands, its transaction and its subscriptions.
//!
//! Store commands that arrive together run as one batch. No later command starts before that batch
//! completes.

mod blocking;
mod users;

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::sync::watch;
use tokio::time::sleep;
use uuid::Uuid;
use zmesh_base::feature::Feature;

use super::channels::{self, Channels, Kind, Subscribed};
use super::clients::ClientEntry;
use super::outage::OutageStyle;
use super::request::{self, Executor, Request};
use super::shared::{Handles, Shared};
use super::slow_log::SlowLogEntry;
use super::socket::{MustClose, RedisSocket};
use super::transaction::MultiState;
use super::{all_clients, decoder, info, introspection, replicas, scripts, sentinel, statistics};
use crate::kv::messages::{QUEUED_PUBLISH, QUEUED_SHARD_PUBLISH};
use crate::kv::redis::args::Args;
use crate::kv::redis::batch::{self, BatchEnd, Outcome, RedisBatch};
use crate::kv::redis::commands;
use crate::kv::redis::reply::{Answer, Error, ErrorClass, OK, Reply, require};
use crate::port::caller::Caller;
use crate::port::charge::FREE_BYTES;
use crate::port::credentials::Credentials;
use crate::port::grace::{GRACE, cut_off};
use crate::port::problem::Problem;
use crate::port::{Connection, REQUEST_TIMEOUT};
use crate::time::Time;

/// The size at which a command batch is full.
const BATCH_BYTES: usize = 64 << 10;
/// The commands for which a new batch has space.
const BATCH_COMMANDS: usize = 16;
/// The maximum size of a command from a client that has not authenticated, as in Redis.
const UNAUTHENTICATED_BYTES_MAX: usize = 16 << 10;
/// The commands that the slow log leaves out, because they have a password or wait on purpose.
const UNLOGGED: [&str; 7] = ["acl", "auth", "hello", "wait", "waitaof", "xread", "xreadgroup"];
const QUEUED: Reply = Reply::Status("QUEUED");
const NO_AUTH: Error = Error::new("NOAUTH Authentication required.");
const NO_MEMORY: Error = Error::classified(
    ErrorClass::Uncertain,
    "UNCERTAIN the replies exceed the node's memory budget",
);
/// The error at the connection limit, in the words of Redis.
pub(super) const NO_SLOT: Error = Error::new("ERR max number of clients reached");

/// Serves a connection until it closes.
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
        problem = cut_off(&stop, GRACE) => MustClose(Some(problem.into())),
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
        let (mut unauthenticated_since, mut changes) = (None, self.caller.changes());
        loop {
            if changes.take() && !self.outlives_its_password() {
                self.check_rights()?;
            }
            let is_authenticated = self.is_authenticated();
            unauthenticated_since =
                (!is_authenticated).then(|| unauthenticated_since.unwrap_or_else(|| self.now()));
            // An unauthenticated client times out even if it keeps sending.
            let left = REQUEST_TIMEOUT.saturating_sub(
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
                    || self.socket.wants <= UNAUTHENTICATED_BYTES_MAX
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

    /// Buffers a published message, and those behind it while the buffer has space.
    fn deliver(&mut self, message: Answer) -> Answer<()> {
        self.write(&message?);
        while !self.socket.is_full()
            && let Some(message) = self.state.channels.try_next(self.caller)
        {
            self.write(&message?);
        }
        Ok(())
    }

    /// Buffers the messages that have arrived, including those that wait for the store.
    async fn deliver_held(&mut self) -> Answer<()> {
        if let Some(message) = self.state.channels.try_next(self.caller) {
            self.deliver(message)?;
        }
        let Some((_, last)) = self.state.channels.held() else { return Ok(()) };
        while let Some(message) = self.state.channels.next_held(self.caller, last).await {
            self.write(&message?);
        }
        Ok(())
    }

    fn is_only_subscriber(&self) -> bool {
        !self.state.is_resp3 && self.state.channels.len() > 0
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
            let (mut clients, unix_ms) =
                (self.port.clients.lock(), self.port.node.wall().unix_ms());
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
        let (bytes, is_queued) = (batch::size(&words), self.state.transaction.queued.is_some());
        let request = Request::new(&mut words, &self.port.store);
        let name = request.as_ref().ok().map(|it| it.name);
        let request = request.and_then(|request| self.admit(request));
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

    fn queue(&mut self, request: Request) -> Answer<()> {
        self.check_queued(request.name, &request.words)?;
        let words = self.state.transaction.keep(self.caller, &request.words)?;
        self.state.transaction.queued.get_or_insert_default().push(Request { words, ..request });
        Ok(())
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
        (self.batch_bytes, self.batch_memory) = (0, 0);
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
            let Ok(Outcome { replies, numbered, end, .. }) = outcome else {
                // The store runs a pipeline up to its first denied command, so this is the first.
                if let Some(denial) =
                    outcome.clone().err().filter(|it| it.class() == ErrorClass::Denied)
                {
                    let (denied, _) = (requests.remove(0), batch.commands.remove(0));
                    self.reply(denied.name, denied.is_write, Err(denial), took);
                    self.flush_if_full().await?;
                    continue;
                }
                requests.iter().for_each(|it| {
                    self.reply(it.name, it.is_write, outcome.clone().map(|_| OK), took)
                });
                return self.flush_if_full().await;
            };
            self.port.store.cursors.remember(&numbered);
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

    /// Runs a command that is not batched.
    async fn run(&mut self, request: &Request) -> Result<Answer, MustClose> {
        let (name, args) = (request.name, &mut Args::new(&request.words));
        Ok(match name {
            "xread" | "xreadgroup" => {
                self.socket.flush().await?;
                tokio::select! {
                    answer = self.port.topics.run(self.caller, name, args) => answer,
                    closed = self.socket.closed() => return Err(closed),
                    _ = self.stop.changed() => return Err(MustClose(None)),
                }
            }
            "wait" | "waitaof" => {
                self.socket.flush().await?;
                tokio::select! {
                    answer = replicas::wait(&self.port.store, name, args, true) => answer,
                    closed = self.socket.closed() => return Err(closed),
                    _ = self.stop.changed() => return Err(MustClose(None)),
                }
            }
            _ if request.executor == Executor::Log => {
                self.socket.attend(pin!(self.port.topics.run(self.caller, name, args))).await
            }
            _ if name.ends_with("unsubscribe") => {
                self.deliver_held().await?;
                self.subscribe(name, args.rest()).await
            }
            _ if name.ends_with("subscribe") => self.subscribe(name, args.rest()).await,
            "exec" => self.exec().await,
            "sentinel" => match self.answer(name, &request.words).await {
                // Some clients take null for an unknown name, and ask no other Sentinel.
                Ok(Reply::NullArray) if !self.port.sentinel.has_explicit_errors() => {
                    return Err(MustClose(None));
                }
                answer => answer,
            },
            "watch" => self.watch(&request.words).await,
            "quit" => {
                self.deliver_held().await?;
                self.write(&OK);
                return Err(MustClose(None));
            }
            "ping" | "reset" if self.state.channels.len() > 0 => {
                self.deliver_held().await?;
                self.answer(name, &request.words).await
            }
            _ => self.answer(name, &request.words).await,
        })
    }

    async fn answer(&mut self, name: &str, words: &[Bytes]) -> Answer {
        let (port, args) = (&Arc::clone(&self.port), &mut Args::new(words));
        match name {
            "acl" => self.acl(args),
            "client" if args.flag("REPLY") => {
                self.state.silenced = match args.option(&["ON", "OFF", "SKIP"]) {
                    Some("ON") => 0,
                    Some("OFF") => u64::MAX,
                    // The reply to this command, and the next.
                    Some(_) => self.state.silenced.max(2),
                    None => return Err(Error::SYNTAX),
                };
                Ok(OK)
            }
            "client" if all_clients::is_for_all(words) => {
                all_clients::answer(port, self.id, &self.caller.credentials(), words).await
            }
            "client" => port.clients.lock().answer(self.id, args),
            "command" => introspection::command(args),
            "config" if args.len() == 1 && args.flag("RESETSTAT") => {
                info::reset(port, self.caller.traffic()).await
            }
            "config" => introspection::config(port, args).await,
            "hello" => self.hello(args),
            "info" => Ok(info::info(port, self.caller.traffic(), args.rest()).await),
            "ping" if args.len() > 1 => Err(args.wrong_number()),
            "ping" if self.is_only_subscriber() => {
                Ok(Reply::pair("pong", args.word().cloned().unwrap_or_default()))
            }
            "ping" if self.state.channels.len() == 0 && port.health.is_down() => {
                port.health.check().map(|()| Reply::Status("PONG"))
            }
            "ping" | "echo" => Ok(args.word().map_or(Reply::Status("PONG"), Reply::from)),
            "publish" | "spublish" => channels::publish(port, words, 0).await,
            "wait" | "waitaof" => replicas::wait(&port.store, name, args, false).await,
            "pubsub" => channels::describe(&port.node, args),
            "reset" => {
                self.state = State::default();
                self.caller.sign_out();
                port.clients.lock().get(self.id).reset();
                Ok(Reply::Status("RESET"))
            }
            "role" => Ok(sentinel::role(port).await),
            "script" => scripts::kill(&port.store).await,
            "sentinel" => sentinel::answer(port, self.local_address, args).await,
            "slowlog" => {
                port.require_administrator("SLOWLOG").and_then(|()| port.slow_log.answer(args))
            }
            "time" => {
                let usage = port.store.kv.usage().await;
                let usage = usage.map_err(|error| Problem::from(error).of_read())?;
                let now = usage.unix_ms().unwrap_or_else(|| port.node.wall().unix_ms());
                Ok(Reply::pair((now / 1_000).to_string(), (now % 1_000 * 1_000).to_string()))
            }
            _ => self.change(name, args).map(|()| OK),
        }
    }

    /// Runs a command whose reply is `OK`.
    fn change(&mut self, name: &str, args: &mut Args<'_>) -> Answer<()> {
        let transaction = &mut self.state.transaction;
        match name {
            "auth" => self.authenticate(args.rest())?,
            "multi" => transaction.queued = Some(Vec::new()),
            "discard" if transaction.queued.is_none() => {
                return Err("ERR DISCARD without MULTI".into());
            }
            "discard" | "unwatch" => *transaction = MultiState::default(),
            "select" => self.select(commands::database(args)?),
            "function" => require(args.flag("FLUSH"), args.unknown_subcommand())?,
            // Every node serves both reads and writes.
            _ => debug_assert!(matches!(name, "readonly" | "readwrite")),
        }
        Ok(())
    }

    fn select(&mut self, database: u8) {
        self.state.database = database;
        self.port.clients.lock().get(self.id).database = database;
    }

    /// Subscribes or unsubscribes. Each name gets a confirmation. The last confirmation is
    /// returned, and the earlier ones are written to the output buffer.
    async fn subscribe(&mut self, command: &str, names: &[Bytes]) -> Answer {
        let kind = Kind::of(command);
        let names = if names.is_empty() { self.state.channels.names(kind) } else { names.to_vec() };
        let confirmation = |name: Option<&Bytes>, channels: &Channels| {
            Reply::Push(vec![command.into(), name.into(), channels.count(kind).into()])
        };
        if !command.ends_with("unsubscribe") {
            // A command that is refused for one name subscribes to none.
            let credentials = self.caller.credentials();
            for name in &names {
                if Subscribed::new(&credentials, kind, name)?.is_for_sentinel {
                    self.port.sentinel.reached_at(self.local_address);
                }
            }
        }
        let (mut confirmations, mut result) = (Vec::new(), Ok(()));
        for name in &names {
            let channels = &mut self.state.channels;
            if command.ends_with("unsubscribe") {
                channels.unsubscribe(self.caller, kind, name);
            } else {
                result = channels.subscribe(&self.port, self.caller, kind, name).await;
            }
            if result.is_err() {
                break;
            }
            self.port.clients.lock().get(self.id).is_subscribed = channels.len() > 0;
            confirmations.push(confirmation(Some(name), channels));
        }
        self.state.channels.confirm().await?;
        confirmations.truncate(names.len().saturating_sub(1));
        confirmations.iter().for_each(|confirmation| self.write(confirmation));
        result?;
        if command.ends_with("unsubscribe") {
            self.port.node.announce_subscriptions();
        }
        Ok(confirmation(names.last(), &self.state.channels))
    }

    async fn watch(&mut self, words: &[Bytes]) -> Answer {
        let mut words = self.state.transaction.keep(self.caller, words)?;
        words[0] = "_watch".into();
        let (store, mut batch) = (&self.port.store, self.batch_of(vec![words]));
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

    /// Runs `EXEC`. The store commands run atomically; the others, such as `PUBLISH`, run
    /// afterwards.
    async fn exec(&mut self) -> Answer {
        let queued = self.state.transaction.queued.take().ok_or("ERR EXEC without MULTI")?;
        let mut transaction = std::mem::take(&mut self.state.transaction);
        let (watched, cluster) = (std::mem::take(&mut transaction.watched), transaction.cluster);
        require(
            !transaction.has_failed,
            "EXECABORT Transaction discarded because of previous errors.",
        )?;
        // The store follows each `SELECT` too, unless all select database 0, which works at any
        // feature level.
        let is_select = |request: &Request| request.name == "select";
        let selects =
            self.state.database != 0 || queued.iter().any(|it| is_select(it) && it.words[1] != "0");
        let is_write = queued.iter().any(|it| it.is_write);
        let is_message = |it: &Request| matches!(it.name, "publish" | "spublish");
        let commits_messages = is_write && self.port.store.has(Feature::CommittedMessages);
        let is_stored = |it: &Request| {
            it.executor == Executor::Store
                || selects && is_select(it)
                || commits_messages && is_message(it)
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
            BatchEnd::Done | BatchEnd::Writes | BatchEnd::Again | BatchEnd::Blocked(_) => {
                self.port.store.cursors.remember(&outcome.numbered)
            }
        }
        let (mut stored, mut replies) = (outcome.replies.into_iter(), Vec::new());
        for request in &queued {
            let reply = is_stored(request).then(|| stored.next()).flatten();
            replies.push(match request.executor {
                Executor::Store => reply.map(Reply::Encoded).into(),
                Executor::Log | Executor::Port => {
                    let answer = if is_message(request) {
                        let revision = if commits_messages { outcome.messages_revision } else { 0 };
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
