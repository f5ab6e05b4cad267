//! Shell: The settings that follow from a join token.

use zmesh_base::Time;
use zmesh_protocol::internals::*;
use zmesh_protocol::join::{Contact, Token};
use zmesh_transport::internals::*;
use zmesh_transport::keys::{KeyPair, Role};
use zmesh_transport::transport::Address;

use super::Options;
use crate::core::Core;
use crate::error::StartError;

impl Options {
    /// Completes the keys, addresses and allow-list from the token. Returns the token, whether
    /// the node's key was generated for this start, and the addresses that the node dials.
    ///
    /// # Errors
    ///
    /// [`StartError::Options`]: the links cannot be encrypted, or no key could be generated.
    pub fn apply_token(&mut self) -> Result<Option<(Token, bool, Vec<Address>)>, StartError> {
        let Some(token) = self.token.clone() else { return Ok(None) };
        if self.transport.is_some() || self.insecure {
            let text = "a join token needs encrypted links on the native or the libzmq transport";
            return Err(StartError::Options(text.to_owned()));
        }
        let is_temporary = self.keys.is_none();
        if is_temporary {
            let keys = token.guest().filter(|_| !token.is_redeemable());
            let keys = keys.map_or_else(KeyPair::generate, Ok);
            self.keys = Some(keys.map_err(|error| StartError::Options(error.to_string()))?);
        }
        // An address without a key is looked up, as one whose member was replaced.
        for seed in self.seeds.iter_mut().flatten().filter(|seed| seed.key().is_none()) {
            *seed = seed.clone().with_key(token.cluster_key());
        }
        self.seeds.extend(token.members().iter().map(|member| Ok(member.address.clone())));
        let seeds = self.seeds.iter().flatten().cloned().collect();
        if self.bind.is_some() || self.allowed.is_some() {
            // The allow-list has no key for such an address until it has been looked up.
            let is_unknown =
                |seed: &Address| seed.key().is_some() && seed.key() == token.cluster_key();
            self.seeds.retain(|seed| !seed.as_ref().is_ok_and(is_unknown));
            self.allowed.get_or_insert_default().imply_all(&Contact::allow_list(token.members()));
        }
        Ok(Some((token, is_temporary, seeds)))
    }

    /// Prepares the core of a node with a token, before it gets any address.
    pub(super) fn await_admission<T>(&self, now: Time, core: &mut Core<T>) {
        if let Some(token) = &self.token {
            core.introduce(now, &Contact::allow_list(token.members()));
            if token.role() == Role::Client {
                core.hide_service();
            }
            core.hold_dialing(now, token.is_redeemable());
        }
    }
}
