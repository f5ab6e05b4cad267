//! Shell: One Redis connection: its ordered commands, its transaction and its subscriptions.
//!
//! Store commands that arrive together run as one batch. No later command starts before that batch
//! completes.

use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::sleep;
use uuid::Uuid;

use super::channels::{self, Channels};
use super::decoder::COMMAND_BYTES_MAX;
use super::port::Port;
use super::request::{Executor, Request};
use super::socket::{Closed, Socket};
use super::{clients, introspection, scripts};
use crate::kv::redis::args::Args;
use crate::kv::redis::batch::{self, Batch, Blocked, End, Outcome};
use crate::kv::redis::reply::{Answer, Error, OK, Reply, require};
use crate::port::listen::Quota;
use crate::port::problem::Problem;
use crate::simple::connection::{REQUEST_TIMEOUT, SMALL_BYTES};
use crate::time::Time;

/// The size at which a command batch is full, and at which buffered replies are flushed.
const BATCH_BYTES: usize = 64 << 10;
const NO_AUTH: Error = Error::new("NOAUTH Authentication required.");

/// Serves a connection until it closes.
pub(crate) async fn serve(
    port: Arc<Port>,
    stream: TcpStream,
    quota: Quota,
    stop: watch::Receiver<()>,
) {
    let address = stream.peer_addr().map(|it| it.to_string()).unwrap_or_default();
    let socket = Socket::new(stream, &port.memory, port.node.clock());
    let Some(_open) = port.traffic.admit(quota) else {
        return socket.close(Error::new("ERR max number of clients reached").into()).await;
    };
    let id = port.clients.lock().add(address);
    let mut session = Session {
        port: &port,
        id,
        socket,
        stop,
        state: State::default(),
        batch: Vec::new(),
        batch_bytes: 0,
    };
    let Err(closed) = session.serve_requests().await;
    port.clients.lock().remove(id);
    drop(session.state);
    session.socket.close(closed).await;
}

struct Session<'a> {
    port: &'a Port,
    id: u64,
    socket: Socket<'a>,
    stop: watch::Receiver<()>,
    state: State,
    /// Store commands that have not been sent yet.
    batch: Vec<Request>,
    batch_bytes: usize,
}

/// The connection state that `RESET` clears.
#[derive(Default)]
struct State {
    is_resp3: bool,
    password: Option<zeroize::Zeroizing<Vec<u8>>>,
    transaction: Transaction,
    channels: Channels,
}

#[derive(Default)]
struct Transaction {
    watched: Vec<(u64, Bytes)>,
    /// The cluster that the watched versions belong to.
    cluster: Option<Uuid>,
    /// The commands queued since `MULTI`.
    queued: Option<Vec<Request>>,
    has_failed: bool,
    bytes: usize,
}

impl Transaction {
    /// Counts command arguments against the transaction's size limit, and copies them so that they
    /// do not pin the input buffer until `EXEC`.
    fn keep(&mut self, words: &[Bytes]) -> Answer<Vec<Bytes>> {
        self.bytes += batch::size(words) + size_of_val(words);
        require(self.bytes <= COMMAND_BYTES_MAX, "ERR a transaction has at most 8 MiB")?;
        Ok(words.iter().map(|word| Bytes::copy_from_slice(word)).collect())
    }
}

impl Session<'_> {
    async fn serve_requests(&mut self) -> Result<std::convert::Infallible, Closed> {
        let mut unauthenticated_since = None;
        loop {
            let is_authenticated = self.is_authenticated();
            unauthenticated_since =
                (!is_authenticated).then(|| unauthenticated_since.unwrap_or_else(|| self.now()));
            // An unauthenticated client times out even if it keeps sending.
            let left = REQUEST_TIMEOUT.saturating_sub(
                unauthenticated_since.map_or(Duration::ZERO, |since| self.now() - since),
            );
            require(!left.is_zero(), NO_AUTH)?;
            let next = self.socket.command();
            if let Ok(Some(words)) = next {
                self.dispatch(words).await?;
                continue;
            }
            self.run_batch().await?;
            next?;
            if !self.socket.out.is_empty() {
                // Flushing may also read further commands, so check the input again.
                self.socket.flush().await?;
                continue;
            }
            require(
                is_authenticated
                    || self.socket.unread() < SMALL_BYTES && self.state.channels.len() == 0,
                NO_AUTH,
            )?;
            self.socket.kept = self.state.transaction.bytes.min(COMMAND_BYTES_MAX);
            tokio::select! {
                filled = self.socket.fill() => filled?,
                messages = self.state.channels.next() => for message in messages {
                    self.write(&message?);
                },
                () = sleep(left), if !is_authenticated => return Err(NO_AUTH.into()),
                _ = self.stop.changed() => return Err(Closed(None)),
            }
        }
    }

    /// Returns whether the client's password is still valid, or none is required.
    fn is_authenticated(&self) -> bool {
        self.port
            .passwords
            .as_ref()
            .is_none_or(|all| self.state.password.as_ref().is_some_and(|it| all.has(it)))
    }

    fn is_only_subscriber(&self) -> bool {
        !self.state.is_resp3 && self.state.channels.len() > 0
    }

    fn now(&self) -> Time {
        self.port.node.clock().now()
    }

    fn write(&mut self, reply: &Reply) {
        reply.write(self.state.is_resp3, &mut self.socket.out);
    }

    /// Writes the reply to a command and records its metrics.
    fn reply(&mut self, name: &'static str, answer: Answer, took: Duration) {
        let start = self.socket.out.len();
        self.write(&answer.unwrap_or_else(Reply::from));
        let outcome = match &self.socket.out[start..] {
            reply if reply.starts_with(b"-UNCERTAIN") => "unknown",
            [b'-', ..] => "refused",
            _ => "ok",
        };
        self.port.traffic.count(name, outcome, took);
    }

    async fn flush_if_full(&mut self) -> Result<(), Closed> {
        if self.socket.out.len() > BATCH_BYTES { self.socket.flush().await } else { Ok(()) }
    }

    /// Resolves a command, and checks that it is allowed in the current state.
    fn admit(&self, words: Vec<Bytes>) -> Answer<Request> {
        let request = Request::new(words, &self.port.store)?;
        let name = request.name;
        require(
            self.is_authenticated() || matches!(name, "auth" | "hello" | "quit" | "reset"),
            NO_AUTH,
        )?;
        if self.is_only_subscriber()
            && !name.ends_with("subscribe")
            && !matches!(name, "ping" | "quit" | "reset")
        {
            let allowed = "only (P)SUBSCRIBE / (P)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this context";
            return Err(format!("ERR Can't execute '{name}': {allowed}").into());
        }
        if self.state.transaction.queued.is_some() && request.is_forbidden_in_transaction() {
            return Err(format!("ERR Command '{name}' not allowed inside a transaction").into());
        }
        Ok(request)
    }

    async fn dispatch(&mut self, words: Vec<Bytes>) -> Result<(), Closed> {
        let (bytes, is_queued) = (batch::size(&words), self.state.transaction.queued.is_some());
        let request = self.admit(words);
        let is_batched =
            !is_queued && request.as_ref().is_ok_and(|it| it.executor == Executor::Store);
        if !is_batched || self.batch_bytes + bytes > BATCH_BYTES {
            self.run_batch().await?;
        }
        match request {
            Ok(request) if is_batched => {
                self.batch_bytes += bytes;
                self.batch.push(request);
            }
            Ok(request)
                if !is_queued || matches!(request.name, "exec" | "discard" | "quit" | "reset") =>
            {
                let started = self.now();
                // Box the future, or every idle connection would reserve memory for the largest
                // command.
                let answer = Box::pin(self.run(&request)).await?;
                self.reply(request.name, answer, self.now() - started);
            }
            request => match request.and_then(|request| self.queue(request)) {
                Ok(()) => self.write(&Reply::Status("QUEUED")),
                Err(error) => {
                    self.state.transaction.has_failed |= is_queued;
                    self.reply("invalid", Err(error), Duration::ZERO);
                }
            },
        }
        self.flush_if_full().await
    }

    fn queue(&mut self, request: Request) -> Answer<()> {
        let words = self.state.transaction.keep(&request.words)?;
        self.state.transaction.queued.get_or_insert_default().push(Request { words, ..request });
        Ok(())
    }

    fn batch_of(&self, commands: Vec<Vec<Bytes>>) -> Batch {
        Batch { is_resp3: self.state.is_resp3, commands, ..Batch::default() }
    }

    async fn run_batch(&mut self) -> Result<(), Closed> {
        let (mut requests, port) = (std::mem::take(&mut self.batch), self.port);
        let mut batch =
            self.batch_of(requests.iter_mut().map(|it| std::mem::take(&mut it.words)).collect());
        self.batch_bytes = 0;
        while !requests.is_empty() {
            let started = self.now();
            let outcome =
                port.store.run(&mut batch, requests.iter().any(|it| it.is_write), None).await;
            let took = self.now() - started;
            let Ok(Outcome { replies, numbered, end }) = outcome else {
                requests
                    .iter()
                    .for_each(|it| self.reply(it.name, outcome.clone().map(|_| OK), took));
                break;
            };
            port.store.remember_cursors(&numbered);
            let done = replies.len().min(requests.len());
            batch.commands.drain(..done);
            for (number, (request, reply)) in (1..).zip(requests.drain(..done).zip(replies)) {
                let mut answer = Ok(Reply::Encoded(reply));
                if let (End::Blocked(blocked), true) = (&end, number == done) {
                    answer =
                        Box::pin(self.wait(blocked, request.is_write)).await?.unwrap_or(answer);
                    port.clients.lock().get(self.id).is_blocked = false;
                }
                self.reply(request.name, answer, took);
            }
            self.flush_if_full().await?;
        }
        Ok(())
    }

    /// Retries a blocked command whenever its keys change. Returns `None` on timeout. A timeout or
    /// disconnect never cancels an attempt that is already in flight.
    async fn wait(&mut self, blocked: &Blocked, is_write: bool) -> Result<Option<Answer>, Closed> {
        self.socket.flush().await?;
        let (port, mut batch) = (self.port, self.batch_of(vec![blocked.words.clone()]));
        self.socket.kept = self.state.transaction.bytes
            + batch::size(&blocked.words)
            + 8 * size_of_val(&*blocked.keys);
        let (waiter, mut expired) = (
            port.waiters.join(blocked),
            std::pin::pin!(sleep(Duration::from_millis(blocked.millis))),
        );
        loop {
            match port.store.run(&mut batch, is_write, None).await {
                Ok(Outcome { end: End::Blocked(_), .. }) => {
                    port.clients.lock().get(self.id).is_blocked = true
                }
                outcome => return Ok(Some(outcome.map(only_reply))),
            }
            tokio::select! {
                biased;
                closed = self.socket.closed() => return Err(closed),
                _ = self.stop.changed() => return Err(Closed(None)),
                () = &mut expired, if blocked.millis > 0 => return Ok(None),
                () = waiter.woken.notified() => {}
            }
        }
    }

    /// Runs a command that is not batched.
    async fn run(&mut self, request: &Request) -> Result<Answer, Closed> {
        let (name, args) = (request.name, &mut Args::new(&request.words));
        Ok(match name {
            "xread" | "xreadgroup" => {
                self.socket.flush().await?;
                tokio::select! {
                    answer = self.port.topics.run(name, args) => answer,
                    closed = self.socket.closed() => return Err(closed),
                    _ = self.stop.changed() => return Err(Closed(None)),
                }
            }
            _ if request.executor == Executor::Log => self.port.topics.run(name, args).await,
            _ if name.ends_with("subscribe") => self.subscribe(name, args.rest()).await,
            "exec" => self.exec().await,
            "watch" => self.watch(&request.words).await,
            "quit" => {
                self.write(&OK);
                return Err(Closed(None));
            }
            _ => self.answer(name, args).await,
        })
    }

    async fn answer(&mut self, name: &str, args: &mut Args<'_>) -> Answer {
        let port = self.port;
        match name {
            "client" => port.clients.lock().answer(self.id, args),
            "command" => introspection::command(args),
            "config" => introspection::config(port, args).await,
            "hello" => self.hello(args),
            "info" => Ok(introspection::info(port, args.rest()).await),
            "ping" if args.len() > 1 => Err(args.wrong_number()),
            "ping" if self.is_only_subscriber() => {
                Ok(Reply::pair("pong", args.word().cloned().unwrap_or_default()))
            }
            "ping" | "echo" => Ok(args.word().map_or(Reply::Status("PONG"), Reply::from)),
            "publish" => channels::publish(&port.node, args).await,
            "pubsub" => channels::describe(&port.node, args),
            "reset" => {
                self.state = State::default();
                Ok(Reply::Status("RESET"))
            }
            "script" => scripts::manage(args),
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
            "discard" | "unwatch" => *transaction = Transaction::default(),
            "select" => require(args.integer()? == 0, "ERR DB index is out of range")?,
            "function" => require(args.flag("FLUSH"), args.unknown_subcommand())?,
            // Every node serves both reads and writes.
            _ => debug_assert!(matches!(name, "readonly" | "readwrite")),
        }
        Ok(())
    }

    fn authenticate(&mut self, words: &[Bytes]) -> Answer<()> {
        let (is_default, password) = match words {
            [_] if self.port.passwords.is_none() => return Err(
                "ERR AUTH <password> called without any password configured for the default user."
                    .into(),
            ),
            [password] => (true, password),
            [user, password] => (user == "default", password),
            _ => return Err(Error::SYNTAX),
        };
        let is_right =
            is_default && self.port.passwords.as_ref().is_none_or(|all| all.has(password));
        require(is_right, "WRONGPASS invalid username-password pair or user is disabled.")?;
        self.state.password = self.port.passwords.as_ref().map(|_| password.to_vec().into());
        Ok(())
    }

    fn hello(&mut self, args: &mut Args<'_>) -> Answer {
        let (version, mut name) = (args.optional(Args::integer)?, None);
        require(matches!(version, None | Some(2 | 3)), "NOPROTO unsupported protocol version")?;
        while let Some(option) = args.option(&["AUTH", "SETNAME"]) {
            match option {
                "AUTH" => self.authenticate(args.words(2)?)?,
                _ => name = Some(clients::name(args.word()?)?),
            }
        }
        args.end()?;
        require(self.is_authenticated(), NO_AUTH)?;
        if let Some(name) = name {
            self.port.clients.lock().get(self.id).name = name;
        }
        self.state.is_resp3 = version.map_or(self.state.is_resp3, |version| version == 3);
        Ok(introspection::hello(self.id, self.state.is_resp3))
    }

    /// Subscribes or unsubscribes. Each name gets a confirmation. The last confirmation is
    /// returned, and the earlier ones are written to the output buffer.
    async fn subscribe(&mut self, command: &str, names: &[Bytes]) -> Answer {
        let is_pattern = command.starts_with('p');
        let names =
            if names.is_empty() { self.state.channels.names(is_pattern) } else { names.to_vec() };
        let confirmation = |name: Option<&Bytes>, channels: &Channels| {
            Reply::Push(vec![command.into(), name.into(), channels.len().into()])
        };
        for (number, name) in (1..).zip(&names) {
            match command.ends_with("unsubscribe") {
                true => self.state.channels.unsubscribe(is_pattern, name),
                false => self.state.channels.subscribe(&self.port.node, is_pattern, name).await?,
            }
            if number < names.len() {
                self.write(&confirmation(Some(name), &self.state.channels));
            }
        }
        Ok(confirmation(names.last(), &self.state.channels))
    }

    async fn watch(&mut self, words: &[Bytes]) -> Answer {
        let mut words = self.state.transaction.keep(words)?;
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
        let Transaction { watched, cluster, has_failed, .. } =
            std::mem::take(&mut self.state.transaction);
        require(!has_failed, "EXECABORT Transaction discarded because of previous errors.")?;
        let commands =
            queued.iter().filter(|it| it.executor == Executor::Store).map(|it| it.words.clone());
        let mut batch = Batch { watched: Some(watched), ..self.batch_of(commands.collect()) };
        let outcome =
            self.port.store.run(&mut batch, queued.iter().any(|it| it.is_write), cluster).await?;
        match outcome.end {
            End::Conflict => return Ok(Reply::NullArray),
            End::Failed(limit) => {
                return Err(format!(
                    "EXECABORT Transaction discarded because of: {}",
                    limit.text()
                )
                .into());
            }
            End::Done | End::Writes | End::Again | End::Blocked(_) => {
                self.port.store.remember_cursors(&outcome.numbered)
            }
        }
        let (mut stored, mut out) = (
            outcome.replies.into_iter(),
            BytesMut::from(format!("*{}\r\n", queued.len()).as_str()),
        );
        for request in &queued {
            let answer = match request.executor {
                Executor::Store => Ok(stored.next().map(Reply::Encoded).into()),
                Executor::Log | Executor::Port if out.len() > 2 * COMMAND_BYTES_MAX => {
                    Err("ERR the replies are too large".into())
                }
                Executor::Log | Executor::Port => {
                    self.answer(request.name, &mut Args::new(&request.words)).await
                }
            };
            answer.unwrap_or_else(Reply::from).write(self.state.is_resp3, &mut out);
        }
        Ok(Reply::Encoded(out.freeze()))
    }
}

fn only_reply(mut outcome: Outcome) -> Reply {
    outcome.replies.pop().map(Reply::Encoded).into()
}
