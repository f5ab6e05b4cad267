//! Shell: reads keys and allow-lists from files.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use zeroize::Zeroizing;
use zmesh_base::platform::permissions;

use super::{ALLOW_LIST_BYTES_MAX, AllowList, InvalidAllowList, InvalidKey, KeyPair, PublicKey};
use crate::text;

/// An upper bound on the size of a key file.
const KEY_FILE_BYTES_MAX: u64 = 4 << 10;
/// An upper bound on the size of a join token or a cluster secret.
const SECRET_FILE_BYTES_MAX: u64 = 16 << 10;

/// Reads a key pair.
///
/// # Errors
///
/// [`KeyFileError`]: the file cannot be read, is accessible to other users, or contains no valid key pair.
pub fn read_key_pair(path: &Path) -> Result<KeyPair, KeyFileError> {
    let error = |reason| KeyFileError::Key { path: path.to_owned(), reason };
    let mut file = File::open(path).map_err(|source| KeyFileError::io(path, source))?;
    let metadata = file.metadata().map_err(|source| KeyFileError::io(path, source))?;
    if let Some(mode) = permissions::open_to_others(&metadata) {
        return Err(KeyFileError::Open { path: path.to_owned(), mode });
    }
    let bytes = Zeroizing::new(read_bytes(&mut file, path, KEY_FILE_BYTES_MAX)?);
    let text = Zeroizing::new(text::decode_lossy(&bytes));
    parse_pair(&text).map_err(|reason| error(reason.to_owned()))
}

/// Reads a file with one token or secret. Its mode is not checked, because orchestrators choose it.
///
/// # Errors
///
/// [`KeyFileError`]: the file cannot be read, or is not text.
pub fn read_secret_text(path: &Path) -> Result<Zeroizing<String>, KeyFileError> {
    let mut file = File::open(path).map_err(|source| KeyFileError::io(path, source))?;
    let bytes = Zeroizing::new(read_bytes(&mut file, path, SECRET_FILE_BYTES_MAX)?);
    match text::decode(&bytes) {
        Ok(text) => Ok(Zeroizing::new(text)),
        Err(error) => Err(KeyFileError::Key { path: path.to_owned(), reason: error.to_string() }),
    }
}

fn parse_pair(text: &str) -> Result<KeyPair, &'static str> {
    let mut public = None;
    let mut secret = None;
    for line in text.lines().map(str::trim) {
        match line.split_once(char::is_whitespace).map(|(name, key)| (name, key.trim_start())) {
            _ if line.is_empty() || line.starts_with('#') => {}
            Some(("public", key)) if public.is_none() => {
                public = Some(key.parse::<PublicKey>().map_err(|_| "`public` is not a valid key")?);
            }
            Some(("secret", key)) if secret.is_none() => {
                secret = Some(super::from_hex(key).map_err(|_| "`secret` is not a valid key")?);
            }
            _ => return Err("a line is neither `public KEY` nor `secret KEY`, or is duplicated"),
        }
    }
    let (public, secret) =
        public.zip(secret).ok_or("the file needs `public KEY` and `secret KEY`")?;
    let pair = KeyPair::from_secret(&*secret).map_err(|_| "`secret` is not a usable key")?;
    if pair.public() == public {
        Ok(pair)
    } else {
        Err("`public` is not the key that belongs to `secret`: are they swapped?")
    }
}

/// Reads an allow-list.
///
/// # Errors
///
/// [`KeyFileError`]: the file cannot be read, or has an invalid line.
pub fn read_allow_list(path: &Path) -> Result<AllowList, KeyFileError> {
    let text = read_allow_list_text(path)?;
    text.parse().map_err(|source| KeyFileError::AllowList { path: path.to_owned(), source })
}

/// Reads the [valid lines](AllowList::read_sound) of an allow-list, and returns errors for the
/// others.
///
/// # Errors
///
/// [`KeyFileError`]: the file cannot be read.
pub fn read_sound_allow_list(
    path: &Path,
) -> Result<(AllowList, Vec<InvalidAllowList>), KeyFileError> {
    Ok(AllowList::read_sound(&read_allow_list_text(path)?))
}

pub(super) fn read_allow_list_text(path: &Path) -> Result<String, KeyFileError> {
    let mut file = File::open(path).map_err(|source| KeyFileError::io(path, source))?;
    let bytes = read_bytes(&mut file, path, ALLOW_LIST_BYTES_MAX as u64)?;
    // An invalid byte spoils only its line. Refusing the file would keep revoked keys valid.
    Ok(text::decode_lossy(&bytes))
}

fn read_bytes(file: &mut File, path: &Path, bytes_max: u64) -> Result<Vec<u8>, KeyFileError> {
    // Allocate the full size up front, so that no reallocation leaves a copy of the secret behind.
    let length = file.metadata().map_or(0, |found| found.len()).min(bytes_max);
    let mut bytes = Vec::with_capacity(usize::try_from(length).unwrap_or(0) + 1);
    let read = file.take(bytes_max + 1).read_to_end(&mut bytes);
    if read.map_err(|source| KeyFileError::io(path, source))? as u64 > bytes_max {
        Err(KeyFileError::TooLarge { path: path.to_owned(), bytes_max })
    } else {
        Ok(bytes)
    }
}

/// Why a key file or allow-list cannot be read or written.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum KeyFileError {
    /// An allow-list has an invalid line.
    #[error("{path}: {source}", path = path.display())]
    AllowList {
        /// The file.
        path: PathBuf,
        /// The error in that line.
        source: InvalidAllowList,
    },
    /// An I/O operation failed.
    #[error("{path}: {source}", path = path.display())]
    Io {
        /// The file.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The file contains no valid key pair or secret.
    #[error("{path}: {reason}", path = path.display())]
    Key {
        /// The file.
        path: PathBuf,
        /// A human-readable reason. It never includes key material.
        reason: String,
    },
    /// A new key pair could not be generated.
    #[error("cannot generate a key: {0}")]
    New(#[from] InvalidKey),
    /// Users other than the owner can access the secret key.
    #[error("{path} is accessible to other users (mode {mode:03o}): chmod 600 it", path = path.display())]
    Open {
        /// The file.
        path: PathBuf,
        /// The file's permission bits.
        mode: u32,
    },
    /// The file exceeds the size limit.
    #[error("{path} is larger than {bytes_max} bytes", path = path.display())]
    TooLarge {
        /// The file.
        path: PathBuf,
        /// The limit.
        bytes_max: u64,
    },
}

impl KeyFileError {
    pub(super) fn io(path: &Path, source: io::Error) -> Self {
        Self::Io { path: path.to_owned(), source }
    }

    /// Whether the file does not exist.
    pub fn is_missing(&self) -> bool {
        matches!(self, Self::Io { source, .. } if source.kind() == io::ErrorKind::NotFound)
    }
}
