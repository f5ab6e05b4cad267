//! Keys: how a node proves its identity, and which other nodes it accepts.
//!
//! The page of `zmesh::keys` describes it for users.

use std::fmt;
use std::str::FromStr;

pub(crate) mod allow;
mod file;
pub(crate) mod sealed;
mod secret;
#[cfg(feature = "write-keys")]
mod write;

pub use allow::{ALLOW_LIST_BYTES_MAX, AllowList, Allowed, InvalidAllowList, Role};
pub use file::{
    KeyFileError, read_allow_list, read_key_pair, read_secret_text, read_sound_allow_list,
};
pub use secret::{Proof, Secret};
#[cfg(feature = "write-keys")]
pub use write::{put_in_allow_list, write_key_pair, write_private};

/// The length of a public or secret key.
pub const KEY_BYTES: usize = 32;

/// The public half of a [`KeyPair`], by which others identify its owner.
///
/// # Examples
///
/// ```
/// # use zmesh_transport as zmesh;
/// use zmesh::keys::{KeyPair, PublicKey};
/// let public = KeyPair::generate()?.public();
/// assert_eq!(public.to_string().parse::<PublicKey>()?, public);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Copy, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub struct PublicKey([u8; KEY_BYTES]);

impl PublicKey {
    /// The key with these bytes.
    ///
    /// # Errors
    ///
    /// [`InvalidKey`]: there are not 32 bytes, all of them are zero, or the key is [weak](InvalidKey::Weak).
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, InvalidKey> {
        let bytes = key_bytes(bytes)?;
        if is_weak(&bytes) { Err(InvalidKey::Weak) } else { Ok(Self(bytes)) }
    }

    /// The key as bytes.
    pub const fn as_bytes(&self) -> &[u8; KEY_BYTES] {
        &self.0
    }
}

impl fmt::Display for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (words, _) = self.0.as_chunks();
        words.iter().try_for_each(|word| write!(f, "{:016x}", u64::from_be_bytes(*word)))
    }
}

impl fmt::Debug for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl FromStr for PublicKey {
    type Err = InvalidKey;

    fn from_str(text: &str) -> Result<Self, InvalidKey> {
        Self::from_bytes(&*from_hex(text)?)
    }
}

impl serde::Serialize for PublicKey {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> serde::Deserialize<'de> for PublicKey {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
    }
}

/// A secret key and its public half. The secret is wiped from memory when the last clone is
/// dropped, and never printed.
#[derive(Clone)]
pub struct KeyPair {
    secret: crypto_box::SecretKey,
    public: PublicKey,
}

impl KeyPair {
    /// Generates a key pair from the system's random number generator.
    ///
    /// # Errors
    ///
    /// [`InvalidKey::NoRandomness`]: the generator is unavailable.
    pub fn generate() -> Result<Self, InvalidKey> {
        let mut secret = zeroize::Zeroizing::new([0; KEY_BYTES]);
        getrandom::fill(&mut *secret)
            .map_err(|error| InvalidKey::NoRandomness(error.to_string()))?;
        Self::from_secret(&*secret)
    }

    /// Derives the key pair from a secret key.
    ///
    /// # Errors
    ///
    /// [`InvalidKey`]: the input is not 32 bytes long, or is all zeros.
    pub fn from_secret(secret: &[u8]) -> Result<Self, InvalidKey> {
        let secret = crypto_box::SecretKey::from(key_bytes(secret)?);
        let public = PublicKey(*secret.public_key().as_bytes());
        Ok(Self { secret, public })
    }

    /// The public half.
    pub const fn public(&self) -> PublicKey {
        self.public
    }

    /// The secret key, for the encryption code.
    pub(crate) const fn secret(&self) -> &crypto_box::SecretKey {
        &self.secret
    }
}

impl fmt::Debug for KeyPair {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KeyPair").field("public", &self.public).finish_non_exhaustive()
    }
}

/// Why a key is invalid.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidKey {
    /// Not 64 hexadecimal digits.
    #[error("a key has 64 hexadecimal digits")]
    Digits,
    /// The system's random number generator is unavailable.
    #[error("the system's random number generator failed: {0}")]
    NoRandomness(String),
    /// The key is one of the few low-order points of Curve25519. No secret key produces it, and
    /// anyone can read data encrypted for it.
    #[error("this is a weak key and would protect nothing")]
    Weak,
    /// All bytes are zero, which is not a valid key.
    #[error("a key must not be all zeros")]
    Zeros,
}

/// Whether a public key is a low-order point, which yields the same shared secret with every secret
/// key. This is the same check as in libsodium.
fn is_weak(public: &[u8; KEY_BYTES]) -> bool {
    let mut point = *public;
    // Curve25519 ignores the highest bit.
    point[KEY_BYTES - 1] &= 0x7f;
    let ends_in_ones = point[1..KEY_BYTES - 1].iter().all(|byte| *byte == 0xff);
    // Check 0, 1 and p - 1, and also p and p + 1, which are non-canonical encodings of 0 and 1.
    let is_small = point[0] <= 1 && point[1..].iter().all(|byte| *byte == 0);
    let is_prime =
        (0xec..=0xee).contains(&point[0]) && ends_in_ones && point[KEY_BYTES - 1] == 0x7f;
    is_small || is_prime || SMALL_ORDER.contains(&point)
}

/// The two points of order 8.
const SMALL_ORDER: [[u8; KEY_BYTES]; 2] = [
    [
        0xe0, 0xeb, 0x7a, 0x7c, 0x3b, 0x41, 0xb8, 0xae, 0x16, 0x56, 0xe3, 0xfa, 0xf1, 0x9f, 0xc4,
        0x6a, 0xda, 0x09, 0x8d, 0xeb, 0x9c, 0x32, 0xb1, 0xfd, 0x86, 0x62, 0x05, 0x16, 0x5f, 0x49,
        0xb8, 0x00,
    ],
    [
        0x5f, 0x9c, 0x95, 0xbc, 0xa3, 0x50, 0x8c, 0x24, 0xb1, 0xd0, 0xb1, 0x55, 0x9c, 0x83, 0xef,
        0x5b, 0x04, 0x44, 0x5c, 0xc4, 0x58, 0x1c, 0x8e, 0x86, 0xd8, 0x22, 0x4e, 0xdd, 0xd0, 0x9f,
        0x11, 0x57,
    ],
];

fn key_bytes(bytes: &[u8]) -> Result<[u8; KEY_BYTES], InvalidKey> {
    let bytes: [u8; KEY_BYTES] = bytes.try_into().map_err(|_| InvalidKey::Digits)?;
    if bytes == [0; KEY_BYTES] { Err(InvalidKey::Zeros) } else { Ok(bytes) }
}

fn from_hex(text: &str) -> Result<zeroize::Zeroizing<[u8; KEY_BYTES]>, InvalidKey> {
    let digits = text.as_bytes();
    if digits.len() != 2 * KEY_BYTES || !digits.iter().all(u8::is_ascii_hexdigit) {
        return Err(InvalidKey::Digits);
    }
    let mut bytes = zeroize::Zeroizing::new([0; KEY_BYTES]);
    for (at, byte) in bytes.iter_mut().enumerate() {
        *byte =
            u8::from_str_radix(&text[2 * at..2 * at + 2], 16).map_err(|_| InvalidKey::Digits)?;
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests;
