//! Digests of the parts of a cluster's state, by which a copy is compared with its source.
//!
//! Pure. Equal parts have equal digests in every build.

use std::collections::BTreeMap;

use zmesh_protocol::codec::Wire;

/// The part of the access rules.
pub const RULES: &str = "access rules";

/// The SHA-1 hashes of named parts. They detect faults, not forgery.
#[derive(Clone, Default)]
pub struct PartDigests(BTreeMap<String, sha1_smol::Sha1>);

/// Takes the contents of one part.
pub struct PartHasher<'a>(&'a mut sha1_smol::Sha1);

impl PartDigests {
    /// A part exists from the first call for its name on.
    pub fn part(&mut self, name: &str) -> PartHasher<'_> {
        if !self.0.contains_key(name) {
            self.0.insert(name.to_owned(), sha1_smol::Sha1::new());
        }
        PartHasher(self.0.get_mut(name).expect("it was just inserted"))
    }

    /// Removes the parts, and returns their digests.
    pub fn take(&mut self) -> impl Iterator<Item = (String, u128)> + use<> {
        std::mem::take(&mut self.0).into_iter().map(|(name, hash)| (name, shortened(&hash)))
    }
}

impl PartHasher<'_> {
    pub fn bytes(self, bytes: &[u8]) -> Self {
        self.0.update(&(bytes.len() as u64).to_le_bytes());
        self.0.update(bytes);
        self
    }

    pub fn numbers(self, numbers: &[u64]) -> Self {
        numbers.iter().for_each(|number| self.0.update(&number.to_le_bytes()));
        self
    }

    pub fn value(self, value: &impl Wire) -> Self {
        self.bytes(&value.to_bytes())
    }
}

/// The digest of some byte strings.
pub fn digest_of(contents: &[&[u8]]) -> u128 {
    let mut hash = sha1_smol::Sha1::new();
    contents.iter().fold(PartHasher(&mut hash), |hasher, bytes| hasher.bytes(bytes));
    shortened(&hash)
}

fn shortened(hash: &sha1_smol::Sha1) -> u128 {
    let bytes = hash.digest().bytes();
    u128::from_le_bytes(std::array::from_fn(|at| bytes[at]))
}
