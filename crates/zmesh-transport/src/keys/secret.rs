//! Secrets from which keys are derived, and the proof that somebody owns a key.
//!
//! Pure, except for generating a secret. A derived secret reveals nothing about its parent or its
//! siblings.

use std::fmt;

use crypto_box::SalsaBox;
use crypto_box::aead::AeadInPlace;
use zeroize::Zeroizing;

use super::{InvalidKey, KEY_BYTES, KeyPair, PublicKey};

/// 256 secret bits. They are wiped from memory when dropped, and never printed.
#[derive(Clone)]
pub struct Secret(Zeroizing<[u8; KEY_BYTES]>);

impl Secret {
    /// Generates a secret from the system's random number generator.
    ///
    /// # Errors
    ///
    /// [`InvalidKey::NoRandomness`]: the generator is unavailable.
    pub fn generate() -> Result<Self, InvalidKey> {
        let mut bytes = Zeroizing::new([0; KEY_BYTES]);
        getrandom::fill(&mut *bytes).map_err(|it| InvalidKey::NoRandomness(it.to_string()))?;
        Ok(Self(bytes))
    }

    /// The secret with these bytes.
    pub fn from_bytes(bytes: &[u8; KEY_BYTES]) -> Self {
        Self(Zeroizing::new(*bytes))
    }

    /// Hashes random text of any length into a secret. The hash is fast, so a password will not do.
    pub fn from_text(text: &str) -> Self {
        Self(Zeroizing::new(hash("text", text.as_bytes())))
    }

    /// The secret as bytes.
    pub fn as_bytes(&self) -> &[u8; KEY_BYTES] {
        &self.0
    }

    /// Derives the secret for one purpose.
    #[must_use]
    pub fn derive(&self, purpose: &str) -> Self {
        Self(Zeroizing::new(hash(purpose, self.as_bytes())))
    }

    /// Derives the key pair for one purpose.
    #[expect(clippy::missing_panics_doc, reason = "no input is known whose hash is zero")]
    pub fn key_pair(&self, purpose: &str) -> KeyPair {
        KeyPair::from_secret(self.derive(purpose).as_bytes()).expect("a hash is not all zeros")
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}

/// Shows the owner of one key that the sender owns another: the tag of an empty NaCl box between
/// the two. It is valid only together with the key of one join token.
#[derive(Clone, Copy, Debug, serde::Deserialize, serde::Serialize)]
pub struct Proof([u8; 16]);

impl Proof {
    /// Proves to the owner of `to` that the sender owns `keys`.
    #[expect(clippy::missing_panics_doc, reason = "an empty message can always be sealed")]
    pub fn new(keys: &KeyPair, to: &PublicKey, token: &PublicKey) -> Self {
        let tag = between(keys, to).encrypt_in_place_detached(&nonce(token).into(), b"", &mut []);
        Self(tag.expect("an empty message can be sealed").into())
    }

    /// Whether the owner of `from` has made this proof for the owner of `keys`.
    pub fn is_from(&self, from: &PublicKey, keys: &KeyPair, token: &PublicKey) -> bool {
        let nonce = nonce(token).into();
        let tag = self.0.into();
        between(keys, from).decrypt_in_place_detached(&nonce, b"", &mut [], &tag).is_ok()
    }
}

pub(super) fn between(ours: &KeyPair, theirs: &PublicKey) -> SalsaBox {
    SalsaBox::new(&crypto_box::PublicKey::from(*theirs.as_bytes()), ours.secret())
}

/// The prefix differs from those of CurveZMQ. A nonce is repeated only for the same, empty message.
fn nonce(token: &PublicKey) -> [u8; 24] {
    let mut nonce = [0; 24];
    nonce[..8].copy_from_slice(b"JOIN----");
    nonce[8..].copy_from_slice(&token.as_bytes()[..16]);
    nonce
}

/// No purpose contains a zero byte, so different arguments give different inputs.
fn hash(purpose: &str, input: &[u8]) -> [u8; KEY_BYTES] {
    let mut hasher = hmac_sha256::Hash::new();
    [b"zmesh ", purpose.as_bytes(), &[0], input].iter().for_each(|part| hasher.update(part));
    hasher.finalize()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Members derive each other's keys, also across releases.
    #[test]
    fn derivation_is_stable_and_separates_purposes() {
        let secret = Secret::from_text("example");
        assert_eq!(secret.derive("a").as_bytes()[..4], [239, 166, 129, 202]);
        assert_ne!(secret.key_pair("a").public(), secret.key_pair("b").public());
        assert_eq!(format!("{secret:?}"), "Secret(..)");
    }

    #[test]
    fn proof_holds_only_for_its_owner_recipient_and_token() {
        let [owner, member, token, other] = [(); 4].map(|()| KeyPair::generate().unwrap());
        let proof = Proof::new(&owner, &member.public(), &token.public());
        assert!(proof.is_from(&owner.public(), &member, &token.public()));
        assert!(!proof.is_from(&other.public(), &member, &token.public()));
        assert!(!proof.is_from(&owner.public(), &other, &token.public()));
        assert!(!proof.is_from(&owner.public(), &member, &other.public()));
    }
}
