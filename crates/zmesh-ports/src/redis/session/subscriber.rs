//! Shell: The subscriptions of a connection, and the delivery of their messages.

use bytes::Bytes;
use zmesh_base::erased;
use zmesh_node::internals::*;

use super::super::channels::{Channels, Kind, Subscribed};
use super::Session;
use crate::kv::redis::reply::{Answer, Reply};

impl Session<'_> {
    /// Subscribes or unsubscribes. Each name gets a confirmation. The last confirmation is
    /// returned, and the earlier ones are written to the output buffer.
    #[erased]
    pub(super) async fn subscribe(&mut self, command: &str, names: &[Bytes]) -> Answer {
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
        let mut confirmations = Vec::new();
        let mut result = Ok(());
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

    /// Buffers a published message, and those behind it while the buffer has space.
    pub(super) fn deliver(&mut self, message: Answer) -> Answer<()> {
        self.write(&message?);
        while !self.socket.is_full()
            && let Some(message) = self.state.channels.try_next(self.caller)
        {
            self.write(&message?);
        }
        Ok(())
    }

    /// Buffers the messages that have arrived, including those that wait for the store.
    pub(super) async fn deliver_held(&mut self) -> Answer<()> {
        if let Some(message) = self.state.channels.try_next(self.caller) {
            self.deliver(message)?;
        }
        let Some((_, last)) = self.state.channels.held() else { return Ok(()) };
        while let Some(message) = self.state.channels.next_held(self.caller, last).await {
            self.write(&message?);
        }
        Ok(())
    }

    pub(super) fn is_only_subscriber(&self) -> bool {
        !self.state.is_resp3 && self.state.channels.len() > 0
    }
}
