//! A secret key that only the owner of another key can read.
//!
//! Pure, except for generating the sender's key. That key is used once, so the nonce is constant.

use crypto_box::aead::AeadInPlace;
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use super::secret::between;
use super::{InvalidKey, KEY_BYTES, KeyPair, PublicKey};

const NONCE: [u8; 24] = *b"SEALED-KEY--------------";

/// A NaCl box with a secret key, from a key that was generated for it.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct SealedKey(PublicKey, [u8; KEY_BYTES], [u8; 16]);

impl SealedKey {
    /// Encrypts the secret of `keys` for the owner of `to`.
    ///
    /// # Errors
    ///
    /// [`InvalidKey::NoRandomness`]: the generator is unavailable.
    #[expect(clippy::missing_panics_doc, reason = "32 bytes can always be sealed")]
    pub fn new(keys: &KeyPair, to: &PublicKey) -> Result<Self, InvalidKey> {
        let sender = KeyPair::generate()?;
        let mut bytes = keys.secret().to_bytes();
        let tag = between(&sender, to).encrypt_in_place_detached(&NONCE.into(), b"", &mut bytes);
        Ok(Self(sender.public(), bytes, tag.expect("32 bytes can be sealed").into()))
    }

    /// Decrypts the key pair; `None` if it was sealed for another key.
    pub fn open(&self, keys: &KeyPair) -> Option<KeyPair> {
        let from_sender = between(keys, &self.0);
        let mut bytes = Zeroizing::new(self.1);
        from_sender
            .decrypt_in_place_detached(&NONCE.into(), b"", &mut *bytes, &self.2.into())
            .ok()?;
        KeyPair::from_secret(&*bytes).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_recipient_opens_it() {
        let [secret, recipient, other] = [(); 3].map(|()| KeyPair::generate().unwrap());
        let sealed = SealedKey::new(&secret, &recipient.public()).unwrap();
        assert_ne!(sealed.1, secret.secret().to_bytes());
        assert_eq!(sealed.open(&recipient).unwrap().public(), secret.public());
        assert!(sealed.open(&other).is_none());
    }
}
