//! Shell: reads keys and allow-lists from files.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use zeroize::Zeroizing;
use zmesh_base::platform::permissions;

use super::{ALLOW_LIST_BYTES_MAX, AllowList, InvalidAllowList, InvalidKey, KeyPair, PublicKey};
use crate::text;

/// More than any key file has.
const KEY_FILE_BYTES_MAX: u64 = 4 << 10;

/// Reads a key pair.
///
/// # Errors
///
/// [`KeyFileError`]: the file cannot be read, is open to others than its owner, or holds no pair.
pub fn read_key_pair(path: &Path) -> Result<KeyPair, KeyFileError> {
    let error = |reason| KeyFileError::Key { path: path.to_owned(), reason };
    let mut file = File::open(path).map_err(|source| KeyFileError::io(path, source))?;
    let metadata = file.metadata().map_err(|source| KeyFileError::io(path, source))?;
    if let Some(mode) = permissions::open_to_others(&metadata) {
        return Err(KeyFileError::Open { path: path.to_owned(), mode });
    }
    let bytes = Zeroizing::new(read_bytes(&mut file, path, KEY_FILE_BYTES_MAX)?);
    let text = Zeroizing::new(text::decode_any(&bytes));
    parse_pair(&text).map_err(|reason| error(reason.to_owned()))
}

fn parse_pair(text: &str) -> Result<KeyPair, &'static str> {
    let (mut public, mut secret) = (None, None);
    for line in text.lines().map(str::trim) {
        match line.split_once(char::is_whitespace).map(|(name, key)| (name, key.trim_start())) {
            _ if line.is_empty() || line.starts_with('#') => {}
            Some(("public", key)) if public.is_none() => {
                public = Some(key.parse::<PublicKey>().map_err(|_| "`public` is no key")?);
            }
            Some(("secret", key)) if secret.is_none() => {
                secret = Some(super::from_hex(key).map_err(|_| "`secret` is no key")?);
            }
            _ => return Err("a line is neither `public KEY` nor `secret KEY`, or there twice"),
        }
    }
    let (public, secret) = public.zip(secret).ok_or("it needs `public KEY` and `secret KEY`")?;
    let pair = KeyPair::from_secret(&*secret).map_err(|_| "`secret` is nobody's key")?;
    match pair.public() == public {
        true => Ok(pair),
        false => Err("`public` is not the key that belongs to `secret`: are they swapped?"),
    }
}

/// Reads an allow-list.
///
/// # Errors
///
/// [`KeyFileError`]: the file cannot be read, or a line of it cannot be understood.
pub fn read_allow_list(path: &Path) -> Result<AllowList, KeyFileError> {
    let text = read_allow_list_text(path)?;
    text.parse().map_err(|source| KeyFileError::AllowList { path: path.to_owned(), source })
}

/// Reads what is [sound](AllowList::read_sound) of an allow-list, and says which lines are wrong.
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
    Ok(text::decode_any(&read_bytes(&mut file, path, ALLOW_LIST_BYTES_MAX as u64)?))
}

fn read_bytes(file: &mut File, path: &Path, bytes_max: u64) -> Result<Vec<u8>, KeyFileError> {
    // Room for all of it, so that no part of a secret is left where a shorter buffer was.
    let length = file.metadata().map_or(0, |found| found.len()).min(bytes_max);
    let mut bytes = Vec::with_capacity(usize::try_from(length).unwrap_or(0) + 1);
    let read = file.take(bytes_max + 1).read_to_end(&mut bytes);
    match read.map_err(|source| KeyFileError::io(path, source))? as u64 > bytes_max {
        true => Err(KeyFileError::TooLarge { path: path.to_owned(), bytes_max }),
        false => Ok(bytes),
    }
}

/// What is wrong with a file of keys.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum KeyFileError {
    /// A line of an allow-list cannot be understood.
    #[error("{path}: {source}", path = path.display())]
    AllowList {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        source: InvalidAllowList,
    },
    /// The system refused.
    #[error("{path}: {source}", path = path.display())]
    Io {
        /// The file.
        path: PathBuf,
        /// In its words.
        source: io::Error,
    },
    /// It holds no key pair.
    #[error("{path}: {reason}", path = path.display())]
    Key {
        /// The file.
        path: PathBuf,
        /// For people; never a part of a key.
        reason: String,
    },
    /// No new pair could be made.
    #[error("no new key: {0}")]
    New(#[from] InvalidKey),
    /// Others than its owner may read or write the secret.
    #[error("{path} is open to others (mode {mode:03o}): chmod 600 it", path = path.display())]
    Open {
        /// The file.
        path: PathBuf,
        /// Its permissions.
        mode: u32,
    },
    /// It is larger than any such file.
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

    /// Whether the file is not there.
    pub fn is_missing(&self) -> bool {
        matches!(self, Self::Io { source, .. } if source.kind() == io::ErrorKind::NotFound)
    }
}
