//! Shell: The commands that are not batched, because the port or the log answers them.

use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use zmesh_base::erased;
use zmesh_mesh::internals::*;

use super::super::request::{Executor, Request};
use super::super::socket::MustClose;
use super::super::transaction::MultiState;
use super::super::{all_clients, channels, info, introspection, replicas, scripts, sentinel};
use super::{Session, State};
use crate::kv::redis::args::Args;
use crate::kv::redis::commands;
use crate::kv::redis::reply::{Answer, Error, OK, Reply, require};
use crate::port::problem::Problem;

impl Session<'_> {
    /// Runs a command that is not batched.
    pub(super) async fn run(&mut self, request: &Request) -> Result<Answer, MustClose> {
        let name = request.name;
        let args = &mut Args::new(&request.words);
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

    #[erased]
    pub(super) async fn answer(&mut self, name: &str, words: &[Bytes]) -> Answer {
        let port = &Arc::clone(&self.port);
        let args = &mut Args::new(words);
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
}
