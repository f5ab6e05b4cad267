//! Shell: Uses a node's join token, and replaces it from its file when the members refuse the node.
//!
//! A rotation also revokes the keys that the old token has admitted, so the node gets new ones.

use std::future::pending;
use std::path::PathBuf;
use std::time::Duration;

use tokio::time::sleep;
use zmesh_mesh::Events;
use zmesh_mesh::internals::*;
use zmesh_mesh::rights::credentials::read_token_file;
use zmesh_protocol::internals::*;
use zmesh_protocol::join::Token;
use zmesh_transport::keys::KeyPair;
use zmesh_transport::transport::Address;

use super::linked_members;
use super::program::stay_admitted;
use super::replacements::follow;
use crate::Node;

/// How often a refused node reads its token file.
const READ_INTERVAL: Duration = Duration::from_secs(1);
/// How often a refused node that presents no token dials.
const REDIAL_INTERVAL: Duration = Duration::from_secs(5);

/// A node's join token, and how the node uses it.
#[derive(Debug)]
pub struct HeldToken {
    /// The token.
    pub token: Token,
    /// The file from which it was read.
    pub file: Option<PathBuf>,
    /// The addresses that the node dials.
    pub seeds: Vec<Address>,
    /// Where the node's keys come from.
    pub keys: KeyOrigin,
}

/// Where the keys of a node with a join token come from.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum KeyOrigin {
    /// The node generates them, and the token admits them.
    Generated,
    /// The application supplies them, so they are never replaced.
    Given,
    /// They are derived from the token, as those of a command are.
    Guest,
}

impl HeldToken {
    /// Keeps `node` admitted and its seeds current, until it stops.
    pub fn maintain(mut self, node: &Node) {
        let weak = node.weak();
        let mut events = node.events();
        node.spawn_task(async move {
            loop {
                let (token, keys) = tokio::select! {
                    biased;
                    () = self.present(&weak, events) => return,
                    renewed = self.renewed(&weak) => renewed,
                };
                events = weak.events();
                self.adopt(&weak, token, keys);
            }
        });
    }

    fn adopt(&mut self, node: &Node, token: Token, keys: Option<KeyPair>) {
        tracing::warn!("this node was refused, and continues with the new token in its file");
        if let Some(keys) = keys {
            node.replace_keys(keys);
        }
        node.introduce(token.members());
        for address in token.members().iter().map(|member| &member.address) {
            if !self.seeds.contains(address) && node.connect(address.clone()).is_ok() {
                self.seeds.push(address.clone());
            }
        }
        // Even before the admission: only refused dials show that the new token is useless too.
        node.dial_now();
        self.token = token;
    }

    /// Never returns.
    async fn present(&self, node: &Node, events: Events) {
        let seeds = async {
            if self.token.cluster_key().is_some() {
                follow(node.weak(), self.token.clone(), self.seeds.clone(), events).await;
            }
        };
        let admission = async {
            if self.keys != KeyOrigin::Guest && self.token.is_redeemable() {
                stay_admitted(node, &self.token, self.keys == KeyOrigin::Generated).await;
            } else {
                redial_while_refused(node).await;
            }
        };
        tokio::join!(seeds, admission);
    }

    /// Waits until the node is refused and the file has another token.
    async fn renewed(&self, node: &Node) -> (Token, Option<KeyPair>) {
        // Reading a pipe again could block.
        let Some(file) = self.file.as_ref().filter(|it| it.is_file()) else {
            return pending().await;
        };
        let mut reported = String::new();
        loop {
            sleep(READ_INTERVAL).await;
            if !is_refused(node) {
                continue;
            }
            let error = match read_token_file(file) {
                Ok(token) if token.applicant().public() == self.token.applicant().public() => {
                    continue;
                }
                Ok(token) => match self.keys_for(&token) {
                    Ok(keys) => return (token, keys),
                    Err(error) => error,
                },
                Err(error) => error,
            };
            if error != reported {
                tracing::warn!(%error, "this node is refused, and cannot use its token file");
                reported = error;
            }
        }
    }

    /// The keys that replace those of the node, if any.
    fn keys_for(&self, token: &Token) -> Result<Option<KeyPair>, String> {
        if token.cluster() != self.token.cluster() {
            return Err(format!("the token is for the mesh {}", token.cluster()));
        }
        match self.keys {
            KeyOrigin::Generated if token.is_redeemable() => {
                KeyPair::generate().map(Some).map_err(|error| error.to_string())
            }
            KeyOrigin::Generated | KeyOrigin::Guest => {
                token.guest().map(Some).ok_or_else(|| "the token is single-use".to_owned())
            }
            KeyOrigin::Given => Ok(None),
        }
    }
}

/// Discovery waits long after a member has ended a link, which would delay the permanent error.
async fn redial_while_refused(node: &Node) {
    loop {
        sleep(REDIAL_INTERVAL).await;
        if is_refused(node) {
            node.dial_now();
        }
    }
}

fn is_refused(node: &Node) -> bool {
    node.is_refused() && linked_members(node).is_empty()
}
