//! Shell: The keys of a node, which a new join token replaces, and the file that has the token.

use std::path::Path;
use std::sync::OnceLock;

use zmesh_protocol::join::Token;
use zmesh_transport::keys::{self, KeyPair};
use zmesh_transport::transport::Address;

/// A node's keys, and its address, which contains the public key.
///
/// A node lends out references to both, so a replacement is appended: one for each rotation.
pub(crate) struct OwnKeys {
    pub(crate) keys: Option<KeyPair>,
    pub(crate) address: Option<Address>,
    next: OnceLock<Box<Self>>,
}

impl OwnKeys {
    pub(crate) fn new(keys: Option<KeyPair>, address: Option<Address>) -> Self {
        Self { keys, address, next: OnceLock::new() }
    }

    pub(crate) fn current(&self) -> &Self {
        let mut current = self;
        while let Some(next) = current.next.get() {
            current = next;
        }
        current
    }

    /// Only one task of a node may call this.
    pub(super) fn replace(&self, keys: KeyPair) -> &Self {
        let address = self.address.clone().map(|address| address.with_key(Some(keys.public())));
        self.current().next.get_or_init(|| Box::new(Self::new(Some(keys), address)))
    }
}

/// Reads a join token from a file.
///
/// # Errors
///
/// Why the file has no token. The text never contains a token, even if the path is one.
pub fn read_token_file(file: &Path) -> Result<Token, String> {
    if file.to_string_lossy().contains("zmj_") {
        return Err("expected the name of a file, but found a join token".to_owned());
    }
    let text = keys::read_secret_text(file).map_err(|error| error.to_string())?;
    // `zmesh access rotate` prints the identity's bearer token on the next line.
    let text = text.split_once("\nzmt_").map_or(&text[..], |(join_token, _)| join_token);
    text.parse::<Token>().map_err(|error| format!("{}: {error}", file.display()))
}
