//! Shell: writes keys and allow-lists to files.
//!
//! A file is replaced atomically: written under another name, synced, renamed, and its directory
//! synced.

use std::fs::File;
use std::io::Write;
use std::path::Path;

use zeroize::Zeroizing;
use zmesh_base::platform::permissions::create_private_dir;

use super::file::{KeyFileError, read_allow_list_text};
use super::{AllowList, Allowed, KeyPair, PublicKey, Role};

/// Writes a key pair to a new file that only its owner can read.
///
/// # Errors
///
/// [`KeyFileError`]: the file already exists, in which case it is unchanged, or it cannot be written.
pub fn write_key_pair(path: &Path, pair: &KeyPair) -> Result<(), KeyFileError> {
    let mut text = Zeroizing::new(format!(
        "# Anyone who has the secret key can act as its owner: keep this file private.\n\
         public {}\nsecret ",
        pair.public()
    ));
    for byte in Zeroizing::new(pair.secret().to_bytes()).iter() {
        text.push_str(&format!("{byte:02x}"));
    }
    text.push('\n');
    replace(path, text.as_bytes(), false)
}

/// Creates or replaces a file that only its owner can read.
///
/// # Errors
///
/// [`KeyFileError`]: the file cannot be written.
pub fn write_private(path: &Path, text: &str) -> Result<(), KeyFileError> {
    replace(path, text.as_bytes(), true)
}

/// Adds or replaces the entries for these keys in an allow-list, creating the file if it is
/// missing. Other lines and comments are preserved, but the file is rewritten as UTF-8 with Unix
/// line endings.
///
/// # Errors
///
/// [`KeyFileError`]: the list cannot be read or written, or has an invalid line; the file is unchanged. An invalid line does not prevent revoking a key.
pub fn put_in_allow_list(
    path: &Path,
    entries: &[(PublicKey, Allowed)],
) -> Result<(), KeyFileError> {
    let io = |source| KeyFileError::io(path, source);
    let directory = directory(path);
    create_private_dir(directory).map_err(io)?;
    // Serialize concurrent edits; otherwise one of them would be lost.
    let directory = File::open(directory).map_err(io)?;
    directory.lock().map_err(io)?;
    let mut text = match read_allow_list_text(path) {
        Err(error) if error.is_missing() => ALLOW_LIST_HEAD.to_owned(),
        read => read?,
    };
    if entries.iter().any(|(_, allowed)| allowed.role != Role::Revoked) {
        let invalid = |source| KeyFileError::AllowList { path: path.to_owned(), source };
        text.parse::<AllowList>().map_err(invalid)?;
    }
    for (key, allowed) in entries {
        text = with_line(&text, key, &allowed.line(key));
    }
    replace(path, text.as_bytes(), true)
}

const ALLOW_LIST_HEAD: &str = "\
# NAME ROLE KEY [UNTIL], the role being peer, admin, client or revoked. A node that runs follows
# within a second.
";

/// Replaces all lines for `key` with `new`, at the position of the first one or else at the end.
fn with_line(text: &str, key: &PublicKey, new: &str) -> String {
    let is_about = |line: &str| {
        let content = line.split('#').next().unwrap_or_default();
        content.split_whitespace().nth(2).and_then(|word| word.parse().ok()) == Some(*key)
    };
    let position = text.lines().position(is_about);
    let mut lines: Vec<&str> = text.lines().filter(|line| !is_about(line)).collect();
    lines.insert(position.unwrap_or(lines.len()), new);
    lines.join("\n") + "\n"
}

fn replace(path: &Path, bytes: &[u8], overwrite: bool) -> Result<(), KeyFileError> {
    let write = || {
        let directory = directory(path);
        create_private_dir(directory)?;
        // A temporary file is created with owner-only permissions.
        let mut file = tempfile::NamedTempFile::new_in(directory)?;
        file.write_all(bytes)?;
        file.as_file().sync_all()?;
        if overwrite {
            file.persist(path)?
        } else {
            file.persist_noclobber(path)?
        };
        File::open(directory)?.sync_all()
    };
    write().map_err(|source| KeyFileError::io(path, source))
}

fn directory(path: &Path) -> &Path {
    match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        Some(_) | None => Path::new("."),
    }
}
